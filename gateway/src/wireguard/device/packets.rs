//! The data path: encrypts outgoing packets and processes datagrams that arrive on the gateway's UDP port. It
//! does not allocate while session keys are available.

use super::super::call::{Call, Line};
use super::super::load::Admission;
use super::super::message::{Kind, index};
use super::super::record::Ends;
use super::{Device, PeerId, Wires};
use crate::datagram::{addresses, without_padding};
use crate::drops::TunnelDrop;
use crate::too_big::host_unreachable;
use std::net::IpAddr;
use tidegate_dataplane::time::Now;

/// Maximum number of packets that wait for session keys, per peer and in total. Further packets are dropped.
const STAGED_OF_PEER_MAX: usize = 64;
const STAGED_MAX: usize = 16_384;
/// Maximum number of queued handshake responses. Further responses are dropped, and the initiations are
/// retransmitted.
const RESPONSES_MAX: usize = 4_096;
/// Minimum interval, per unreachable peer, between ICMP errors about packets for that peer.
const ERROR_EVERY_MS: u64 = 10;
/// Minimum interval between initiations to an address to which a peer may have moved. Anyone who has captured
/// one of the peer's messages can trigger such an initiation.
const MOVED_EVERY_MS: u64 = 1_000;
/// Minimum interval between keepalives to a peer that has not switched to its new keys.
const REMINDER_EVERY_MS: u64 = 100;

fn count(traffic: &mut (u64, u64), packet: &[u8]) {
    *traffic = (traffic.0 + 1, traffic.1 + packet.len() as u64);
}

impl Device {
    /// Returns the peer whose allowed prefixes contain the address.
    #[inline]
    fn owner(&self, address: IpAddr) -> Option<PeerId> {
        let (_, (prefix, id)) = self.by_prefix.range(..=address).next_back()?;
        prefix.contains(&address).then_some(*id)
    }

    /// Sends an IP packet to the peer whose allowed prefixes contain its destination. Returns false if there
    /// is no such peer. A result of true does not mean that the packet was sent: it may be queued or dropped.
    pub fn send(&mut self, packet: &[u8], now: Now, wires: &mut impl Wires) -> bool {
        let Some(id) = addresses(packet).and_then(|(_, dst)| self.owner(dst)) else { return false };
        match self.serves {
            true => self.send_to(id, packet, now, wires),
            false => wires.dropped(TunnelDrop::NoTunnel),
        }
        true
    }

    #[inline]
    fn send_to(&mut self, id: PeerId, packet: &[u8], now: Now, wires: &mut impl Wires) {
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        if packet.len() > peer.settings.mtu.into() {
            // The engine has not yet been updated with a reduced `mtu`.
            return wires.dropped(TunnelDrop::TooBig);
        }
        let Some((ends, message)) = peer.seal(packet, now, &mut self.sealed) else {
            return self.stage(id, packet, now, wires);
        };
        if !wires.send(ends, message) {
            return wires.dropped(TunnelDrop::WorkerFull);
        }
        count(&mut peer.traffic[1], packet);
        count(&mut self.traffic[1], packet);
    }

    pub(super) fn keep_alive(&mut self, id: PeerId, now: Now, wires: &mut impl Wires) {
        let peer = self.peers.get_mut(id).and_then(Option::as_mut);
        if let Some((ends, message)) = peer.and_then(|peer| peer.seal(&[], now, &mut self.sealed)) {
            wires.send(ends, message);
        }
    }

    /// Starts a handshake and queues the packet until keys are available. Drops the packet if the peer is
    /// unreachable or the queue is full.
    #[cold]
    fn stage(&mut self, id: PeerId, packet: &[u8], now: Now, wires: &mut impl Wires) {
        self.call(id, now);
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        if peer.is_gone(now) {
            self.refuse(id, packet, now, wires);
        } else if peer.staged.len() < STAGED_OF_PEER_MAX && self.staged < STAGED_MAX {
            peer.staged.push(packet.to_vec());
            self.staged += 1;
        } else {
            wires.dropped(TunnelDrop::NoTunnel);
        }
    }

    /// Drops a packet for an unreachable peer and replies with a rate-limited ICMP host unreachable. The
    /// error is delivered as if the peer had sent it, so that the firewall session forwards it to the sender.
    pub(super) fn refuse(&mut self, id: PeerId, packet: &[u8], now: Now, wires: &mut impl Wires) {
        wires.dropped(TunnelDrop::NoTunnel);
        if self.peer(id).is_some_and(|peer| peer.errors.may(ERROR_EVERY_MS, now))
            && let Some(error) = host_unreachable(packet)
        {
            wires.deliver(id, &error);
        }
    }

    pub(super) fn take_staged(&mut self, id: PeerId) -> Vec<Vec<u8>> {
        let staged = self.peer(id).map(|peer| std::mem::take(&mut peer.staged)).unwrap_or_default();
        self.staged -= staged.len();
        staged
    }

    /// Starts using new sending keys: ends the handshake attempt, marks the peer for replication and sends
    /// the queued packets.
    pub(super) fn begin_with_keys(&mut self, id: PeerId, now: Now, wires: &mut impl Wires) {
        if let Some(peer) = self.peer(id) {
            (peer.call, peer.unanswered_since) = (None, None);
        }
        self.settle(id, now);
        self.write_record(id, now);
        self.take_staged(id).iter().for_each(|packet| self.send_to(id, packet, now, wires));
    }

    /// Processes a UDP datagram, decrypting it in place. `ends` holds the datagram's local and remote
    /// addresses. Initiations and responses are queued for [`Device::work`].
    pub fn receive(&mut self, ends: Ends, datagram: &mut [u8], now: Now, wires: &mut impl Wires) {
        let taken = match Kind::of(datagram) {
            _ if !self.serves => Err(TunnelDrop::NoKeys),
            Some(Kind::Data) => self.take_data(ends, datagram, now, wires),
            Some(Kind::Initiation) => self.take_initiation(ends, datagram, now, wires),
            Some(Kind::Response) => self.take_response(ends, datagram),
            Some(Kind::CookieReply) => self.take_cookie(datagram, now),
            None => Err(TunnelDrop::Malformed),
        };
        taken.unwrap_or_else(|why| wires.dropped(why));
    }

    #[inline]
    fn take_data(
        &mut self,
        ends: Ends,
        message: &mut [u8],
        now: Now,
        wires: &mut impl Wires,
    ) -> Result<(), TunnelDrop> {
        let index = index(message, 0);
        let id = *self.by_index.get(&index).ok_or(TunnelDrop::NoKeys)?;
        let peer = self.peer(id).ok_or(TunnelDrop::NoKeys)?;
        let Some(keys) = peer.keys.named(index, now) else {
            self.remind(id, (ends, index), now, wires);
            return Err(TunnelDrop::NoKeys);
        };
        let padded = keys.open(message)?;
        let has_moved = peer.heard(ends, !padded.is_empty(), now);
        let is_confirmed = peer.keys.confirm(index);
        if !peer.inherited.is_empty() && (is_confirmed || peer.call.is_none()) {
            self.inherit(id, Vec::new(), now);
        }
        if is_confirmed {
            self.begin_with_keys(id, now, wires);
        } else if has_moved {
            self.write_record(id, now);
        }
        if padded.is_empty() {
            return Ok(());
        }
        let packet = without_padding(padded).ok_or(TunnelDrop::Malformed)?;
        let (src, _) = addresses(packet).ok_or(TunnelDrop::Malformed)?;
        if self.owner(src) != Some(id) {
            return Err(TunnelDrop::ForeignSource);
        }
        if !wires.deliver(id, packet) {
            return Err(TunnelDrop::WorkerFull);
        }
        count(&mut self.traffic[0], packet);
        self.peer(id).into_iter().for_each(|peer| count(&mut peer.traffic[0], packet));
        Ok(())
    }

    /// Handles a data message for keys that another node held, by sending a keepalive or starting a
    /// handshake. The message cannot be authenticated, so it does not change the peer's endpoint. Only a
    /// valid response to an initiation sent to the new address does.
    #[cold]
    fn remind(&mut self, id: PeerId, (ends, index): (Ends, u32), now: Now, wires: &mut impl Wires) {
        let Some(peer) = self.peer(id).filter(|peer| peer.inherited.contains(&index) && peer.can_be_called())
        else {
            return;
        };
        if peer.call.is_none() && peer.keys.sending(now).is_some() {
            // The first message with the new keys was lost or is still in flight.
            if peer.reminders.may(REMINDER_EVERY_MS, now) {
                self.keep_alive(id, now, wires);
            }
        } else if peer.ends == Some(ends) {
            self.call(id, now);
        } else if peer.moves.may(MOVED_EVERY_MS, now) {
            peer.call.get_or_insert_with(|| Call::at_takeover(now)).moved_to = Some(ends);
            self.line_up(id, Line::First);
        }
    }

    fn take_initiation(
        &mut self,
        ends: Ends,
        message: &[u8],
        now: Now,
        wires: &mut impl Wires,
    ) -> Result<(), TunnelDrop> {
        if !self.macs.has_mac1(message) {
            return Err(TunnelDrop::Unauthentic);
        }
        match self.load.admit((message, ends.remote), self.initiations.len(), now, &mut self.entropy) {
            Admission::Read => {
                self.initiations.push_back((ends, message.try_into().map_err(|_| TunnelDrop::Malformed)?));
                return Ok(());
            }
            Admission::Cookie(cookie, nonce) => {
                let reply = self.macs.cookie_reply(message, cookie, &nonce);
                self.counts.cookies += u64::from(reply.is_some_and(|reply| wires.send(ends, &reply)));
            }
            Admission::Drop => {}
        }
        Err(TunnelDrop::UnderLoad)
    }

    /// Queues a handshake response. No cookie is required even under load, because the response must carry
    /// the index of a pending initiation.
    fn take_response(&mut self, ends: Ends, message: &[u8]) -> Result<(), TunnelDrop> {
        self.called(index(message, 1)).ok_or(TunnelDrop::NoKeys)?;
        if !self.macs.has_mac1(message) {
            return Err(TunnelDrop::Unauthentic);
        }
        if self.responses.len() >= RESPONSES_MAX {
            return Err(TunnelDrop::UnderLoad);
        }
        self.responses.push_back((ends, message.try_into().map_err(|_| TunnelDrop::Malformed)?));
        Ok(())
    }

    /// Returns the peer whose latest outgoing initiation has the given sender index.
    pub(super) fn called(&self, index: u32) -> Option<PeerId> {
        let id = *self.by_index.get(&index)?;
        let (sent, _) = self.peers.get(id)?.as_ref()?.call.as_ref()?.sent.as_ref()?;
        (*sent == index).then_some(id)
    }

    fn take_cookie(&mut self, reply: &[u8], now: Now) -> Result<(), TunnelDrop> {
        let id = *self.by_index.get(&index(reply, 0)).ok_or(TunnelDrop::NoKeys)?;
        let peer = self.peer(id).ok_or(TunnelDrop::NoKeys)?;
        let is_new = peer.take_cookie(reply, now).ok_or(TunnelDrop::Unauthentic)?;
        if let Some(call) = peer.call.as_mut().filter(|_| is_new) {
            call.hurry(now);
        }
        Ok(())
    }
}
