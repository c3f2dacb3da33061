//! Steers IP fragments to the worker that handles their flow.
//!
//! A non-first fragment has no ports, so its flow is unknown. Each datagram therefore has a *home* worker,
//! chosen by a keyed hash of its addresses and IP identification. The home worker checks each fragment
//! against the others and annotates the frame with the ports of the first fragment. The frame is then
//! processed like any other packet, by the flow's worker.
//!
//! A frame without an annotation is handed only to its home worker, and an annotated frame only to its flow's
//! worker, so handovers cannot loop.

use crate::addr::{Key, Tuple};
use crate::drops::DropReason;
use crate::engine::book::way::NoWay;
use crate::engine::packet_context::Work;
use crate::engine::shard_of;
use crate::engine::{Book, Forwarder, Frame, Verdict};
use crate::fragment::{DatagramKey, FragmentCache, FragmentCheck, FragmentNote, Settled};
use crate::names::ZoneId;
use crate::packet::{FragmentPiece, L4, Packet};
use crate::time::Now;
use tidegate_rules::Action;

impl Forwarder {
    /// Returns the tuple of the fragment's datagram, or the verdict if the fragment must be handed over,
    /// queued or dropped.
    #[cold]
    pub(in crate::engine) fn fragment_tuple<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &mut F,
        packet: &Packet,
        piece: &FragmentPiece,
        zone: ZoneId,
        now: Now,
    ) -> Result<Tuple, Verdict> {
        let note = match frame.note() {
            Some(note) => note,
            None => {
                let note = self.check_fragment(book, packet, piece, zone, now)?;
                frame.set_note(note);
                note
            }
        };
        let FragmentNote { src_port, dst_port, protocol } = note;
        Ok(Tuple { src_port, dst_port, protocol, ..packet.tuple })
    }

    fn check_fragment(
        &mut self,
        book: &mut Book,
        packet: &Packet,
        piece: &FragmentPiece,
        zone: ZoneId,
        now: Now,
    ) -> Result<FragmentNote, Verdict> {
        let datagram = DatagramKey::new(packet, piece, zone);
        let hash = book.sessions.hash(&Key {
            low: datagram.src,
            high: datagram.dst,
            low_port: (datagram.id >> 16) as u16,
            high_port: datagram.id as u16,
            protocol: datagram.protocol,
        });
        let home = shard_of(hash, book.config.shards);
        if home != book.config.shard {
            return Err(Verdict::Handover(home));
        }
        let first = (packet.l4_info != L4::LaterFragment).then_some(FragmentNote {
            src_port: packet.tuple.src_port,
            dst_port: packet.tuple.dst_port,
            protocol: packet.tuple.protocol,
        });
        match self.fragments.check(&datagram, hash, piece, first, now) {
            FragmentCheck::Forward(note) => Ok(note),
            FragmentCheck::Await { datagram, until } => Err(Verdict::AwaitFragment { datagram, until }),
            FragmentCheck::Drop(reason) => Err(Verdict::Drop(reason)),
        }
    }

    /// Handles a non-first fragment that has no session. The fragment is parked if a peer may still replicate
    /// the session. Otherwise it waits for neighbour resolution, like the first fragment, if its next hop is
    /// unresolved and the policy permits the flow. In any other case it is dropped. It is not logged or
    /// counted as a rule hit, because the first fragment was.
    pub(in crate::engine) fn stray_fragment<F: Frame>(
        &mut self,
        book: &mut Book,
        frame: &F,
        w: &Work,
        now: Now,
    ) -> Verdict {
        if self.park(book, frame, w, DropReason::FragmentUntracked, now) {
            return Verdict::Consumed;
        }
        let untracked = Verdict::Drop(DropReason::FragmentUntracked);
        let Err(NoWay::Await(verdict)) = book.resolve(&w.route_key(), w.hash) else { return untracked };
        let Verdict::AwaitNeighbour { port, .. } = verdict else { return untracked };
        let (Some(policy), Some(to)) = (&book.policy, book.routes.zone_behind(port, w.route_key().dst))
        else {
            return untracked;
        };
        let permitted = policy.evaluate_dnat(w.zone, to, &w.tuple, w.is_dnat()).action == Action::Permit;
        if permitted { verdict } else { untracked }
    }

    /// Returns the next datagram whose queued fragments can now be forwarded or must be dropped. After each
    /// batch, call this until it returns `None`.
    pub fn next_settled(&mut self) -> Option<Settled> {
        self.fragments.next_settled()
    }

    /// Returns the fragment cache, for statistics.
    pub fn fragments(&self) -> &FragmentCache {
        &self.fragments
    }
}
