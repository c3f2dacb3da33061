//! The data path: encrypts outgoing packets and processes datagrams that arrive on the gateway's UDP port. It
//! does not allocate while session keys are available.

use super::super::ecn::{NOT_ECT, apply_outer_codepoint, read_codepoint};
use super::super::handshake_attempt::{HandshakeAttempt, InitiationPriority, PendingInitiation};
use super::super::load::InitiationVerdict;
use super::super::message::{MessageType, read_session_index};
use super::super::record::UdpEndpoints;
use super::{Device, DeviceOutput, PeerId};
use crate::datagram::{src_and_dst_addresses, strip_padding};
use crate::drops::TunnelDropReason;
use crate::too_big::build_host_unreachable;
use std::net::IpAddr;
use tidegate_dataplane::time::Now;

/// Maximum number of packets that wait for session keys, per peer and in total. Further packets are dropped.
const MAX_STAGED_PACKETS_PER_PEER: usize = 64;
const MAX_STAGED_PACKETS_TOTAL: usize = 16_384;
/// Maximum number of queued handshake responses. Further responses are dropped, and the initiations are
/// retransmitted.
const MAX_QUEUED_HANDSHAKE_RESPONSES: usize = 4_096;
/// Minimum interval, per unreachable peer, between ICMP errors about packets for that peer.
const MIN_ICMP_ERROR_INTERVAL_MS: u64 = 10;
/// Minimum interval between initiations to an address to which a peer may have moved. Anyone who has captured
/// one of the peer's messages can trigger such an initiation.
const MIN_ROAMING_INITIATION_INTERVAL_MS: u64 = 1_000;
/// Minimum interval between keepalives to a peer that has not switched to its new keys.
const STALE_KEY_KEEPALIVE_INTERVAL_MS: u64 = 100;

fn count_packet(traffic: &mut (u64, u64), packet: &[u8]) {
    *traffic = (traffic.0 + 1, traffic.1 + packet.len() as u64);
}

impl Device {
    /// Returns the peer whose allowed prefixes contain the address.
    #[inline]
    pub(super) fn peer_for_address(&self, address: IpAddr) -> Option<PeerId> {
        let (_, (prefix, id)) = self.peer_by_allowed_prefix.range(..=address).next_back()?;
        prefix.contains(&address).then_some(*id)
    }

    /// Sends an IP packet to the peer whose allowed prefixes contain its destination. Returns false if there
    /// is no such peer. A result of true does not mean that the packet was sent: it may be queued or dropped.
    pub fn send_packet(&mut self, packet: &[u8], now: Now, output: &mut impl DeviceOutput) -> bool {
        let Some(id) = src_and_dst_addresses(packet).and_then(|(_, dst)| self.peer_for_address(dst)) else {
            return false;
        };
        match self.is_active {
            true => self.send_to_peer(id, packet, now, output),
            false => output.count_drop(TunnelDropReason::NoTunnel),
        }
        true
    }

    #[inline]
    fn send_to_peer(&mut self, id: PeerId, packet: &[u8], now: Now, output: &mut impl DeviceOutput) {
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        if packet.len() > peer.settings.mtu.into() {
            // The engine has not yet been updated with a reduced `mtu`.
            return output.count_drop(TunnelDropReason::TooBig);
        }
        let Some((endpoints, message)) = peer.encrypt(packet, now, &mut self.encrypt_buffer) else {
            return self.stage_packet(id, packet, now, output);
        };
        if !output.send_datagram(endpoints, read_codepoint(packet), message) {
            return output.count_drop(TunnelDropReason::WorkerQueueFull);
        }
        count_packet(&mut peer.rx_tx_packets_and_bytes[1], packet);
        count_packet(&mut self.rx_tx_packets_and_bytes[1], packet);
    }

    pub(super) fn send_keepalive(&mut self, id: PeerId, now: Now, output: &mut impl DeviceOutput) {
        let peer = self.peers.get_mut(id).and_then(Option::as_mut);
        if let Some((endpoints, message)) =
            peer.and_then(|peer| peer.encrypt(&[], now, &mut self.encrypt_buffer))
        {
            output.send_datagram(endpoints, NOT_ECT, message);
        }
    }

    /// Starts a handshake and queues the packet until keys are available. Drops the packet if the peer is
    /// unreachable or the queue is full.
    #[cold]
    fn stage_packet(&mut self, id: PeerId, packet: &[u8], now: Now, output: &mut impl DeviceOutput) {
        self.request_handshake(id, now);
        let Some(peer) = self.peers.get_mut(id).and_then(Option::as_mut) else { return };
        if peer.is_unreachable(now) {
            self.drop_with_host_unreachable(id, packet, now, output);
        } else if peer.staged_packets.len() < MAX_STAGED_PACKETS_PER_PEER
            && self.staged_packet_count < MAX_STAGED_PACKETS_TOTAL
        {
            peer.staged_packets.push(packet.to_vec());
            self.staged_packet_count += 1;
        } else {
            output.count_drop(TunnelDropReason::NoTunnel);
        }
    }

    /// Drops a packet for an unreachable peer and replies with a rate-limited ICMP host unreachable. The
    /// error is delivered as if the peer had sent it, so that the firewall session forwards it to the sender.
    pub(super) fn drop_with_host_unreachable(
        &mut self,
        id: PeerId,
        packet: &[u8],
        now: Now,
        output: &mut impl DeviceOutput,
    ) {
        output.count_drop(TunnelDropReason::NoTunnel);
        if self
            .peer_mut(id)
            .is_some_and(|peer| peer.icmp_error_throttle.try_acquire(MIN_ICMP_ERROR_INTERVAL_MS, now))
            && let Some(error) = build_host_unreachable(packet)
        {
            output.deliver_decrypted(id, &error);
        }
    }

    pub(super) fn take_staged_packets(&mut self, id: PeerId) -> Vec<Vec<u8>> {
        let staged =
            self.peer_mut(id).map(|peer| std::mem::take(&mut peer.staged_packets)).unwrap_or_default();
        self.staged_packet_count -= staged.len();
        staged
    }

    /// Starts using new sending keys: ends the handshake attempt, marks the peer for replication and sends
    /// the queued packets.
    pub(super) fn on_session_established(&mut self, id: PeerId, now: Now, output: &mut impl DeviceOutput) {
        if let Some(peer) = self.peer_mut(id) {
            (peer.handshake_attempt, peer.initiation_unanswered_since) = (None, None);
            peer.latest_handshake = peer.keys.current().map(|keys| keys.created_at);
        }
        self.refresh_indexes_and_tunnel_state(id, now);
        self.mark_record_modified_locally(id, now);
        self.take_staged_packets(id).iter().for_each(|packet| self.send_to_peer(id, packet, now, output));
    }

    /// Processes a UDP datagram, decrypting it in place. `endpoints` holds the datagram's local and remote
    /// addresses, and `ecn` the ECN bits of its IP header. Initiations and responses are queued for
    /// [`Device::take_handshake_job`].
    pub fn receive_datagram(
        &mut self,
        endpoints: UdpEndpoints,
        ecn: u8,
        datagram: &mut [u8],
        now: Now,
        output: &mut impl DeviceOutput,
    ) {
        let result = match MessageType::from_datagram(datagram) {
            _ if !self.is_active => Err(TunnelDropReason::NoKeys),
            Some(MessageType::TransportData) => self.receive_data(endpoints, ecn, datagram, now, output),
            Some(MessageType::Initiation) => self.receive_initiation(endpoints, datagram, now, output),
            Some(MessageType::Response) => self.receive_response(endpoints, datagram),
            Some(MessageType::CookieReply) => self.receive_cookie_reply(datagram, now),
            None => Err(TunnelDropReason::Malformed),
        };
        result.unwrap_or_else(|reason| output.count_drop(reason));
    }

    #[inline]
    fn receive_data(
        &mut self,
        endpoints: UdpEndpoints,
        ecn: u8,
        message: &mut [u8],
        now: Now,
        output: &mut impl DeviceOutput,
    ) -> Result<(), TunnelDropReason> {
        let receiver_index = read_session_index(message, 0);
        let id = *self.peer_by_session_index.get(&receiver_index).ok_or(TunnelDropReason::NoKeys)?;
        let peer = self.peer_mut(id).ok_or(TunnelDropReason::NoKeys)?;
        let Some(keys) = peer.keys.find_by_receiver_index(receiver_index, now) else {
            self.handle_data_for_predecessor_keys(id, endpoints, receiver_index, now, output);
            return Err(TunnelDropReason::NoKeys);
        };
        let padded = keys.decrypt(message)?;
        let has_roamed = peer.on_authenticated_message(endpoints, !padded.is_empty(), now);
        let is_confirmed = peer.keys.promote_next_keys_if_used(receiver_index);
        if !peer.inherited_session_indexes.is_empty() && (is_confirmed || peer.handshake_attempt.is_none()) {
            self.set_inherited_session_indexes(id, Vec::new(), now);
        }
        if is_confirmed {
            self.on_session_established(id, now, output);
        } else if has_roamed {
            self.mark_record_modified_locally(id, now);
        }
        if padded.is_empty() {
            return Ok(());
        }
        apply_outer_codepoint(ecn, padded);
        let packet = strip_padding(padded).ok_or(TunnelDropReason::Malformed)?;
        let (src, _) = src_and_dst_addresses(packet).ok_or(TunnelDropReason::Malformed)?;
        if self.peer_for_address(src) != Some(id) {
            return Err(TunnelDropReason::SourceNotAllowed);
        }
        if !output.deliver_decrypted(id, packet) {
            return Err(TunnelDropReason::WorkerQueueFull);
        }
        count_packet(&mut self.rx_tx_packets_and_bytes[0], packet);
        self.peer_mut(id)
            .into_iter()
            .for_each(|peer| count_packet(&mut peer.rx_tx_packets_and_bytes[0], packet));
        Ok(())
    }

    /// Handles a data message for keys that another node held, by sending a keepalive or starting a
    /// handshake. The message cannot be authenticated, so it does not change the peer's endpoint. Only a
    /// valid response to an initiation sent to the new address does.
    #[cold]
    fn handle_data_for_predecessor_keys(
        &mut self,
        id: PeerId,
        endpoints: UdpEndpoints,
        receiver_index: u32,
        now: Now,
        output: &mut impl DeviceOutput,
    ) {
        let Some(peer) = self
            .peer_mut(id)
            .filter(|peer| peer.inherited_session_indexes.contains(&receiver_index) && peer.can_initiate())
        else {
            return;
        };
        if peer.handshake_attempt.is_none() && peer.keys.sending_keys(now).is_some() {
            // The first message with the new keys was lost or is still in flight.
            if peer.pre_takeover_key_keepalive_throttle.try_acquire(STALE_KEY_KEEPALIVE_INTERVAL_MS, now) {
                self.send_keepalive(id, now, output);
            }
        } else if peer.endpoints == Some(endpoints) {
            self.request_handshake(id, now);
        } else if peer.roaming_initiation_throttle.try_acquire(MIN_ROAMING_INITIATION_INTERVAL_MS, now) {
            peer.handshake_attempt
                .get_or_insert_with(|| HandshakeAttempt::for_takeover(now))
                .endpoint_override = Some(endpoints);
            self.enqueue_initiation(id, InitiationPriority::High);
        }
    }

    fn receive_initiation(
        &mut self,
        endpoints: UdpEndpoints,
        message: &[u8],
        now: Now,
        output: &mut impl DeviceOutput,
    ) -> Result<(), TunnelDropReason> {
        if !self.mac_keys.has_valid_mac1(message) {
            return Err(TunnelDropReason::AuthenticationFailed);
        }
        match self.handshake_load.evaluate_initiation(
            message,
            endpoints.remote,
            self.received_initiations.len(),
            now,
            &mut self.entropy,
        ) {
            InitiationVerdict::Process => {
                self.received_initiations
                    .push_back((endpoints, message.try_into().map_err(|_| TunnelDropReason::Malformed)?));
                return Ok(());
            }
            InitiationVerdict::SendCookieReply(cookie, nonce) => {
                let reply = self.mac_keys.build_cookie_reply(message, cookie, &nonce);
                self.handshake_counts.cookie_replies_sent +=
                    u64::from(reply.is_some_and(|reply| output.send_datagram(endpoints, NOT_ECT, &reply)));
            }
            InitiationVerdict::Drop => {}
        }
        Err(TunnelDropReason::UnderLoad)
    }

    /// Queues a handshake response. No cookie is required even under load, because the response must carry
    /// the index of a pending initiation, and each initiation admits only a few responses.
    fn receive_response(&mut self, endpoints: UdpEndpoints, message: &[u8]) -> Result<(), TunnelDropReason> {
        let sender_index: u32 = read_session_index(message, 1);
        self.pending_initiation(sender_index).ok_or(TunnelDropReason::NoKeys)?;
        if !self.mac_keys.has_valid_mac1(message) {
            return Err(TunnelDropReason::AuthenticationFailed);
        }
        if self.received_responses.len() >= MAX_QUEUED_HANDSHAKE_RESPONSES
            || !self.pending_initiation(sender_index).is_some_and(|(_, pending)| pending.try_admit_response())
        {
            return Err(TunnelDropReason::UnderLoad);
        }
        self.received_responses
            .push_back((endpoints, message.try_into().map_err(|_| TunnelDropReason::Malformed)?));
        Ok(())
    }

    /// Returns the unanswered initiation with the given sender index, and the peer to which it was sent.
    pub(super) fn pending_initiation(
        &mut self,
        sender_index: u32,
    ) -> Option<(PeerId, &mut PendingInitiation)> {
        let id: PeerId = *self.peer_by_session_index.get(&sender_index)?;
        let pending: &mut PendingInitiation =
            self.peer_mut(id)?.handshake_attempt.as_mut()?.pending_initiation.as_mut()?;
        (pending.sender_index == sender_index).then_some((id, pending))
    }

    fn receive_cookie_reply(&mut self, reply: &[u8], now: Now) -> Result<(), TunnelDropReason> {
        let id =
            *self.peer_by_session_index.get(&read_session_index(reply, 0)).ok_or(TunnelDropReason::NoKeys)?;
        let peer = self.peer_mut(id).ok_or(TunnelDropReason::NoKeys)?;
        let is_new = peer.consume_cookie_reply(reply, now).ok_or(TunnelDropReason::AuthenticationFailed)?;
        if let Some(attempt) = peer.handshake_attempt.as_mut().filter(|_| is_new) {
            attempt.retry_now(now);
        }
        Ok(())
    }
}
