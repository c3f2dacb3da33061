//! Handshake processing. One step costs as much as a hundred data packets, so the caller runs one step at a
//! time between packets.

use super::super::keys::Keys;
use super::super::message::{INITIATION, INITIATION_NOISE, Kind, RESPONSE, RESPONSE_NOISE, index};
use super::super::record::Ends;
use super::{Device, PeerId, Wires};
use crate::drops::TunnelDrop;
use tidegate_dataplane::time::Now;

/// An initiator rekeys when it sends with keys of this age (REKEY_AFTER_TIME, section 6.2), or up to
/// `RENEW_SPREAD_MS` earlier. The jitter is needed because all keys have the same age after a takeover.
const RENEW_MS: u64 = 120_000;
const RENEW_SPREAD_MS: u32 = 30_000;
/// Minimum interval between handshake responses to one peer.
const RESPONSE_EVERY_MS: u64 = 20;

impl Device {
    /// Returns true if [`Device::work`] has a handshake step to run.
    pub fn has_work(&self) -> bool {
        !(self.responses.is_empty()
            && self.initiations.is_empty()
            && self.lines.iter().all(|line| line.is_empty()))
    }

    /// Runs one handshake step. Responses to this node's initiations have priority, so that initiations are
    /// never sent faster than their responses are processed.
    pub fn work(&mut self, now: Now, wires: &mut impl Wires) {
        if let Some((ends, response)) = self.responses.pop_front() {
            return self.finish(ends, &response, now, wires).unwrap_or_else(|why| wires.dropped(why));
        }
        self.is_turn_of_calls = !self.is_turn_of_calls || self.initiations.is_empty();
        if self.is_turn_of_calls
            && let Some(id) = self.next_to_call()
        {
            return self.initiate(id, now, wires);
        }
        if let Some((ends, initiation)) = self.initiations.pop_front()
            && let Err(why) = self.respond(ends, &initiation, now, wires)
        {
            self.load.in_vain(now);
            wires.dropped(why);
        }
    }

    fn next_to_call(&mut self) -> Option<PeerId> {
        loop {
            let id = self.lines.iter_mut().find_map(|line| line.pop_front())?;
            // Skip stale entries: the peer may have responded, or may have been served from the other queue.
            if self.peer(id).and_then(|peer| peer.call.as_mut()?.line.take()).is_some() {
                return Some(id);
            }
        }
    }

    fn draw<const N: usize>(&mut self) -> [u8; N] {
        let mut bytes = [0; N];
        (self.entropy)(&mut bytes);
        bytes
    }

    /// Returns a random unused session index. A fixed index would let observers track a roaming device across
    /// networks.
    fn free_index(&mut self) -> u32 {
        let mut index = u32::from_le_bytes(self.draw());
        while self.by_index.contains_key(&index) {
            index = index.wrapping_add(1);
        }
        index
    }

    fn initiate(&mut self, id: PeerId, now: Now, wires: &mut impl Wires) {
        let (index, ephemeral, jitter) = (self.free_index(), self.draw(), u32::from_le_bytes(self.draw()));
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        let mut message = [0; INITIATION];
        Kind::Initiation.write(&[index], &mut message);
        let sent = peer.way_to_call().and_then(|ends| {
            let (to, timestamp) = (peer.settings.public_key, self.floor.timestamp(now));
            let initiated = self.own.initiate(&to, timestamp, ephemeral, &mut message[INITIATION_NOISE])?;
            peer.finish(&mut message, now);
            self.counts.calls += u64::from(wires.send(ends, &message));
            Some((index, Box::new(initiated)))
        });
        peer.unanswered_since.get_or_insert(now);
        if let Some(call) = &mut peer.call {
            call.sent = sent;
            call.tried(now, jitter);
        }
        self.settle(id, now);
    }

    /// Processes a handshake response. A valid response cannot be a replay, so its source address becomes the
    /// peer's endpoint.
    fn finish(
        &mut self,
        ends: Ends,
        response: &[u8; RESPONSE],
        now: Now,
        wires: &mut impl Wires,
    ) -> Result<(), TunnelDrop> {
        let indexes = [index(response, 1), index(response, 0)];
        let id = self.called(indexes[0]).ok_or(TunnelDrop::NoKeys)?;
        let renew_at = Now(now.0 + RENEW_MS - u64::from(u32::from_le_bytes(self.draw()) % RENEW_SPREAD_MS));
        let peer = self.peer(id).ok_or(TunnelDrop::NoKeys)?;
        let (_, initiated) =
            peer.call.as_mut().and_then(|call| call.sent.as_mut()).ok_or(TunnelDrop::NoKeys)?;
        let agreed = initiated.finish(&peer.settings.preshared_key, &response[RESPONSE_NOISE]);
        let keys = agreed.and_then(|agreed| Keys::new(&agreed, indexes, now, Some(renew_at)));
        peer.keys.initiated(keys.ok_or(TunnelDrop::Unauthentic)?);
        peer.heard(ends, false, now);
        self.counts.calls_answered += 1;
        // The responder does not send with the new keys until it has received a message that uses them.
        self.keep_alive(id, now, wires);
        self.begin_with_keys(id, now, wires);
        Ok(())
    }

    /// Sends a response to the source address of an initiation. Does not update the peer's endpoint, because
    /// an attacker may have captured and delayed the initiation.
    fn respond(
        &mut self,
        ends: Ends,
        initiation: &[u8; INITIATION],
        now: Now,
        wires: &mut impl Wires,
    ) -> Result<(), TunnelDrop> {
        let (indexes, ephemeral) = ([self.free_index(), index(initiation, 0)], self.draw());
        let heard = self.own.hear(&initiation[INITIATION_NOISE], ephemeral).ok_or(TunnelDrop::Unauthentic)?;
        let id = *self.by_key.get(&heard.from).ok_or(TunnelDrop::UnknownPeer)?;
        let peer = self.peer(id).ok_or(TunnelDrop::UnknownPeer)?;
        if heard.timestamp <= peer.timestamp {
            return Err(TunnelDrop::Replayed);
        }
        if !peer.responses.may(RESPONSE_EVERY_MS, now) {
            return Err(TunnelDrop::UnderLoad);
        }
        peer.timestamp = heard.timestamp;
        let mut response = [0; RESPONSE];
        Kind::Response.write(&indexes, &mut response);
        let agreed = heard.respond(&peer.settings.preshared_key, &mut response[RESPONSE_NOISE]);
        let keys = agreed.and_then(|agreed| Keys::new(&agreed, indexes, now, None));
        peer.keys.responded(keys.ok_or(TunnelDrop::Unauthentic)?);
        peer.finish(&mut response, now);
        self.counts.responses += u64::from(wires.send(ends, &response));
        self.settle(id, now);
        self.write_record(id, now);
        Ok(())
    }
}
