//! Packet loss and delay between members, injected by drills.
//!
//! | Module | Contents |
//! |---|---|
//! | `socket` | A quinn runtime whose sockets apply the impairment to QUIC packets |
//! | `heartbeats` | The queue of delayed heartbeats |
//!
//! Raft messages, session records and heartbeats all pass through this module, so a partition isolates a
//! member completely. An impairment expires at its own deadline, even if the requester has disappeared.

mod heartbeats;
mod socket;

pub(crate) use heartbeats::LateHeartbeats;
pub(crate) use socket::ImpairedRuntime;

use arc_swap::ArcSwapOption;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Loss or delay applied to the packets exchanged with some members, for a limited time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Impairment {
    /// Addresses of the affected members. An empty list matches all members.
    pub peers: Vec<IpAddr>,
    /// Drop all packets from the affected members.
    pub stops_in: bool,
    /// Drop all packets to the affected members.
    pub stops_out: bool,
    /// Percentage of packets dropped at random, in each direction.
    pub loss_percent: u8,
    /// Delay added to packets sent to the affected members.
    pub delay: Duration,
    /// The start time. It may be in the future, so that the response to the drill request can be sent before
    /// packets are dropped.
    pub from: Instant,
    /// The time at which the impairment expires.
    pub until: Instant,
}

/// The verdict for an outgoing packet: send, drop or delay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PacketFate {
    Leaves,
    Lost,
    LeavesAfter(Duration),
}

/// The node's current impairment, if any. Shared by all of the node's sockets to other members.
#[derive(Default, Debug)]
pub struct Impairments(ArcSwapOption<Impairment>);

impl Impairments {
    /// Replaces the current impairment. `None` clears it.
    pub fn set(&self, impairment: Option<Impairment>) {
        self.0.store(impairment.map(Arc::new));
    }

    /// Returns the impairment that currently applies to packets to and from `address`, if any.
    fn of(&self, address: IpAddr) -> Option<Arc<Impairment>> {
        let address = address.to_canonical();
        let concerns = |it: &Arc<Impairment>| {
            (it.peers.is_empty() || it.peers.contains(&address))
                && (it.from..it.until).contains(&Instant::now())
        };
        // In the common case with no impairment, this is one atomic load and no clock read.
        self.0.load().as_ref().filter(|it| concerns(it)).cloned()
    }

    /// Returns true if an impairment is set, even one that has expired or not started yet. Packets must then
    /// be checked individually.
    fn is_any(&self) -> bool {
        self.0.load().is_some()
    }

    /// Returns the verdict for a packet sent to `to`.
    pub(crate) fn fate(&self, to: IpAddr) -> PacketFate {
        match self.of(to) {
            None => PacketFate::Leaves,
            Some(it) if it.stops_out || it.draws_loss() => PacketFate::Lost,
            Some(it) if it.delay.is_zero() => PacketFate::Leaves,
            Some(it) => PacketFate::LeavesAfter(it.delay),
        }
    }

    /// Returns true if a packet from `from` should be delivered, or false if it should be dropped.
    pub(crate) fn lets_in(&self, from: IpAddr) -> bool {
        self.of(from).is_none_or(|it| !it.stops_in && !it.draws_loss())
    }
}

impl Impairment {
    fn draws_loss(&self) -> bool {
        self.loss_percent > 0 && rand::random_range(0..100) < self.loss_percent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    fn cut(peers: &[&str]) -> Impairment {
        Impairment {
            peers: peers.iter().map(|it| it.parse().unwrap()).collect(),
            stops_in: false,
            stops_out: true,
            loss_percent: 0,
            delay: Duration::ZERO,
            from: Instant::now(),
            until: Instant::now() + LONG,
        }
    }

    #[test]
    fn a_cut_is_for_whom_and_which_way_it_says_and_ends_by_itself() {
        let (impairments, [a, b]) =
            (Impairments::default(), ["10.0.0.1", "10.0.0.2"].map(|it| it.parse().unwrap()));
        assert_eq!((impairments.fate(a), impairments.lets_in(a)), (PacketFate::Leaves, true));
        impairments.set(Some(cut(&["10.0.0.1"])));
        assert_eq!((impairments.fate(a), impairments.lets_in(a)), (PacketFate::Lost, true));
        // A dual-stack socket reports the address in IPv4-mapped form.
        assert_eq!(impairments.fate("::ffff:10.0.0.1".parse().unwrap()), PacketFate::Lost);
        assert_eq!(impairments.fate(b), PacketFate::Leaves);
        impairments.set(Some(Impairment { stops_in: true, stops_out: false, ..cut(&[]) }));
        assert_eq!((impairments.fate(b), impairments.lets_in(b)), (PacketFate::Leaves, false));
        for (from, until) in
            [(Instant::now(), Instant::now()), (Instant::now() + LONG, Instant::now() + LONG)]
        {
            impairments.set(Some(Impairment { from, until, ..cut(&[]) }));
            assert_eq!(impairments.fate(a), PacketFate::Leaves);
        }
    }

    #[test]
    fn loss_takes_its_share_and_delay_delays() {
        let (impairments, a) = (Impairments::default(), "10.0.0.1".parse().unwrap());
        let some = Impairment { stops_out: false, loss_percent: 30, delay: LONG, ..cut(&[]) };
        impairments.set(Some(some));
        let fates: Vec<PacketFate> = (0..2_000).map(|_| impairments.fate(a)).collect();
        let lost = fates.iter().filter(|fate| **fate == PacketFate::Lost).count();
        // The range extends about ten standard deviations on each side of the mean.
        assert!((400..800).contains(&lost), "{lost} of 2000 at 30 %");
        assert!(fates.iter().all(|fate| matches!(fate, PacketFate::Lost | PacketFate::LeavesAfter(LONG))));
    }
}
