//! Plausibility checks for the replication records received from a peer.

use super::{BatchReaderConfig, RejectReason, dictionary::NameDictionary};
use crate::replication::record::{
    WireClaim, WireDeletion, WireIdleQuery, WireNatEndpoints, WirePinhole, WireRetainedTimeout, WireSession,
    WireTuple,
};
use crate::replication::shard::ReceivedBatchItem;
use tidegate_dataplane::addr::{Addr, Tuple, is_icmp_query_port, proto};
use tidegate_dataplane::engine::IdleQuery;
use tidegate_dataplane::packet::is_martian_v4;
use tidegate_dataplane::packet::is_routable_multicast;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::record::{DirectionState, SessionId};
use tidegate_dataplane::session::replica::{
    DeletionRecord, NatEndpoints, PinholeRecord, RetainedIdleTimeout, SessionOrigin, SessionRecord,
};
use tidegate_dataplane::session::tcp::track_flag;
use tidegate_dataplane::session::uplink::SessionPath;
use tidegate_dataplane::time::Now;
use tidegate_rules::timeouts::TIMEOUT_S_MAX;

/// Tolerance when comparing ages between nodes. A record can be queued in transit, and the ages in it do not
/// advance meanwhile.
const RECORD_AGE_TOLERANCE_MS: u64 = 10_000;
/// The longest time that a record is assumed to wait behind a resync.
const RECORD_DELAY_MAX_MS: u64 = 120_000;
/// Upper bound for the lifetime of a session: ten years, longer than any node's uptime.
const MAX_SESSION_AGE_MS: u64 = 10 * 365 * 86_400_000;
/// Upper bound for a session's average packet rate: 100 million packets per second.
const MAX_PACKETS_PER_MS: u64 = 100_000;
/// Minimum and maximum size of an IP packet: a bare IPv4 header, and an IPv6 header with a 65,535-byte
/// payload.
const PACKET_BYTES_RANGE: (u64, u64) = (20, 65_575);
/// Largest window that TCP can advertise (RFC 7323 section 2.3).
const MAX_TCP_WINDOW: u32 = 65_535 << 14;

/// Validates the records of one stream and converts them from their wire form.
#[derive(Debug)]
pub(super) struct RecordValidator {
    sender: NodeIncarnation,
    local_incarnation: NodeIncarnation,
    sender_uptime_ms: u64,
    link_up_at: Now,
    now: Now,
}

impl RecordValidator {
    pub(super) fn new(config: &BatchReaderConfig) -> Self {
        let BatchReaderConfig { sender, local_incarnation, sender_uptime_ms, link_up_at, .. } = *config;
        RecordValidator { sender, local_incarnation, sender_uptime_ms, link_up_at, now: link_up_at }
    }

    pub(super) fn set_now(&mut self, now: Now) {
        self.now = now;
    }

    pub(super) fn validate_session<A>(
        &self,
        tuple: Tuple,
        record: &WireSession<A>,
        names: &NameDictionary,
    ) -> Result<(Tuple, ReceivedBatchItem), RejectReason> {
        let WireSession {
            header,
            tracking_by_direction,
            seen_directly_by_direction: directions_seen_by_sender,
            superseded_session,
            parent_session,
            nat_endpoints,
            packet_and_byte_counts,
            ..
        } = *record;
        let id = SessionId::from(header.id);
        let (idle_ms, age_ms) = (header.idle_ms.get(), header.ms_since_creation.get());
        if u64::from(idle_ms) > age_ms.saturating_add(RECORD_AGE_TOLERANCE_MS) || age_ms > MAX_SESSION_AGE_MS
        {
            return Err(RejectReason::InvalidAge);
        }
        self.check_age_against_uptime(id, age_ms)?;
        if superseded_session == Some(id) || parent_session.is_some_and(|parent| parent.id == id) {
            return Err(RejectReason::InvalidSessionId);
        }
        // A child session, such as an FTP data connection, must be TCP like its parent, so the parent's ports
        // cannot be 0. The parent has the same hosts, so the record carries no addresses for it.
        if parent_session.is_some_and(|p| tuple.protocol != proto::TCP || p.src_and_dst_ports.contains(&0)) {
            return Err(RejectReason::InvalidTuple);
        }
        let nat_endpoints = nat_endpoints
            .map(|nat_endpoints| self::validate_nat_tuple(&nat_endpoints, &tuple))
            .transpose()?;
        let seen_flags_valid = tuple.protocol == proto::TCP || directions_seen_by_sender == [false; 2];
        if !seen_flags_valid
            || !tracking_by_direction
                .iter()
                .all(|direction_state| is_valid_tcp_state(direction_state, tuple.protocol))
        {
            return Err(RejectReason::InvalidTcpState);
        }
        let (forwarded_packets, forwarded_bytes) = validate_counters(packet_and_byte_counts, age_ms)?;
        let path: SessionPath = match record.uplink {
            Some(bytes) => SessionPath::from_bytes(bytes).ok_or(RejectReason::InvalidUplink)?,
            None => SessionPath::UNKNOWN,
        };
        let [from, to] = header.zone_name_indices;
        let origin = SessionOrigin {
            id,
            tuple,
            ingress_zones: [names.resolve_zone(from.get())?, names.resolve_zone(to.get())?],
            rule: names.resolve_rule(header.rule_name_index.get())?,
            application: names.resolve_application(header.application_name_index.get())?,
            policy_revision: header.policy_revision.get(),
            superseded_session,
            alg_parent: parent_session,
            nat_endpoints,
        };
        Ok((
            tuple,
            ReceivedBatchItem::Session(SessionRecord {
                origin,
                direction_states: tracking_by_direction,
                directions_seen_by_sender,
                idle_ms,
                age_ms,
                forwarded_packets,
                forwarded_bytes,
                path,
                is_dormant: false,
            }),
        ))
    }

    pub(super) fn validate_deletion<A>(
        &self,
        tuple: Tuple,
        record: &WireDeletion<A>,
        claim: Option<WireClaim>,
    ) -> Result<(Tuple, ReceivedBatchItem), RejectReason> {
        let reason =
            *EndReason::ALL.get(usize::from(record.reason)).ok_or(RejectReason::UnknownDeletionReason)?;
        let decode_claim = |claim: WireClaim| {
            claim.decode().filter(|claim| claim.reason() == reason).ok_or(RejectReason::UnknownDeletionReason)
        };
        let claim = claim.map(decode_claim).transpose()?;
        if !record
            .tcp_state_flags
            .iter()
            .all(|track_flags| are_valid_tcp_tracking_flags(*track_flags, tuple.protocol))
        {
            return Err(RejectReason::InvalidTcpState);
        }
        let (id, idle_ms, tcp_tracking_flags) =
            (record.id.into(), record.idle_ms.get(), record.tcp_state_flags);
        Ok((
            tuple,
            ReceivedBatchItem::Deletion(DeletionRecord {
                id,
                tuple,
                reason,
                claim,
                idle_ms,
                tcp_tracking_flags,
            }),
        ))
    }

    /// Validates an expected data connection (ALG pinhole). Returns the control session's tuple, because the
    /// pinhole belongs to that session's shard.
    pub(super) fn validate_pinhole(
        &self,
        record: &WirePinhole,
        names: &NameDictionary,
    ) -> Result<(Tuple, ReceivedBatchItem), RejectReason> {
        let tuple = validate_dual_stack_tuple(&record.tuple)?;
        if tuple.protocol != proto::TCP {
            return Err(RejectReason::InvalidTuple);
        }
        let [from, to] = record.zone_dictionary_indices;
        let pinhole = PinholeRecord {
            control_session_id: record.control_session_id.into(),
            tuple,
            ingress_zones: [names.resolve_zone(from.get())?, names.resolve_zone(to.get())?],
            server_connects_to_client: record.server_connects_to_client != 0,
            expected_dst_port: record.expected_dst_port.get(),
            announcement_end_tcp_seq: record.announcement_end_tcp_seq.get(),
            remaining_lifetime_ms: record.remaining_ms.get(),
        };
        Ok((tuple, ReceivedBatchItem::Pinhole(pinhole)))
    }

    pub(super) fn validate_retained_timeout(
        &self,
        record: &WireRetainedTimeout,
    ) -> Result<(Tuple, ReceivedBatchItem), RejectReason> {
        let (tuple, timeout_ms) = (validate_dual_stack_tuple(&record.tuple)?, record.timeout_ms.get());
        if timeout_ms != u32::MAX && timeout_ms > TIMEOUT_S_MAX * 1000 {
            return Err(RejectReason::InvalidAge);
        }
        Ok((
            tuple,
            ReceivedBatchItem::RetainedTimeout(RetainedIdleTimeout {
                id: record.id.into(),
                tuple,
                timeout_ms,
            }),
        ))
    }

    pub(super) fn validate_idle_query(&self, record: &WireIdleQuery) -> Result<IdleQuery, RejectReason> {
        let tuple = validate_dual_stack_tuple(&record.tuple)?;
        Ok(IdleQuery { id: record.id.into(), tuple, idle_ms: record.idle_ms.get() })
    }

    /// Checks a session's age against the uptime of the node that created it, if that is the sender or this
    /// node. A session from the current incarnation cannot be older than the uptime, and a session from an
    /// earlier incarnation cannot be younger.
    fn check_age_against_uptime(&self, id: SessionId, created_age_ms: u64) -> Result<(), RejectReason> {
        let creator = NodeIncarnation { node: id.origin_node, incarnation: id.incarnation };
        let uptime_at_link_up_ms = if id.origin_node == self.sender.node {
            self.sender_uptime_ms
        } else if id.origin_node == self.local_incarnation.node {
            self.link_up_at.0
        } else {
            return Ok(());
        };
        let is_current_incarnation = creator == self.sender || creator == self.local_incarnation;
        let uptime_ms = uptime_at_link_up_ms.saturating_add(self.now.ms_since(self.link_up_at));
        let is_plausible = if is_current_incarnation {
            created_age_ms <= uptime_ms.saturating_add(RECORD_AGE_TOLERANCE_MS)
        } else {
            // On a slow link, a record may have waited since the link came up.
            let delay_ms =
                self.now.ms_since(self.link_up_at).clamp(RECORD_AGE_TOLERANCE_MS, RECORD_DELAY_MAX_MS);
            created_age_ms.saturating_add(delay_ms) >= uptime_ms
        };
        if is_plausible { Ok(()) } else { Err(RejectReason::InvalidSessionId) }
    }
}

pub(super) fn validate_ipv4_tuple(wire: &WireTuple<[u8; 4]>) -> Result<Tuple, RejectReason> {
    let (src, dst) = (Addr::from_v4(wire.src), Addr::from_v4(wire.dst));
    if is_martian_v4(wire.src) || is_martian_v4(wire.dst) && !is_multicast_flow(wire, dst) {
        return Err(RejectReason::InvalidTuple);
    }
    build_tuple(wire, src, dst)
}

pub(super) fn validate_ipv6_tuple(wire: &WireTuple<[u8; 16]>) -> Result<Tuple, RejectReason> {
    let (src, dst) = (Addr::from_v6(wire.src), Addr::from_v6(wire.dst));
    let is_martian = |addr: Addr| {
        let top = addr.0 >> 32;
        top == 0 || top == 0xffff || addr.0 >> 118 == 0xfe80 >> 6 || addr.0 >> 120 == 0xff
    };
    if is_martian(src) || is_martian(dst) && (dst.is_v4() || !is_multicast_flow(wire, dst)) {
        return Err(RejectReason::InvalidTuple);
    }
    build_tuple(wire, src, dst)
}

/// Validates a session's NAT tuple. An IPv6 session has one only with NAT64.
fn validate_nat_tuple(wire: &WireNatEndpoints, private: &Tuple) -> Result<NatEndpoints, RejectReason> {
    let WireNatEndpoints { src, dst, src_port, dst_port } = *wire;
    let protocol: u8 = if private.src.is_v4() { private.protocol } else { proto::in_ipv4(private.protocol) };
    let public = validate_ipv4_tuple(&WireTuple { src, dst, src_port, dst_port, protocol })?;
    let is_translatable: bool = private.src.is_v4()
        || matches!(protocol, proto::TCP | proto::UDP | proto::ICMP) && !private.dst.is_multicast();
    NatEndpoints::from_tuple(&public).filter(|_| is_translatable).ok_or(RejectReason::InvalidTuple)
}

/// Returns true for a non-TCP tuple whose destination is a routed multicast group, as in the template session
/// of a multicast flow (J13). Only the original direction can have such a destination.
fn is_multicast_flow<A>(wire: &WireTuple<A>, dst: Addr) -> bool {
    is_routable_multicast(dst) && wire.protocol != proto::TCP
}

/// Validates a tuple of either address family, with IPv4 encoded as IPv4-mapped IPv6 addresses.
pub(super) fn validate_dual_stack_tuple(wire: &WireTuple<[u8; 16]>) -> Result<Tuple, RejectReason> {
    let WireTuple { src_port, dst_port, protocol, .. } = *wire;
    match (Addr::from_v6(wire.src).to_v4(), Addr::from_v6(wire.dst).to_v4()) {
        (Some(src), Some(dst)) => validate_ipv4_tuple(&WireTuple { src, dst, src_port, dst_port, protocol }),
        _ => validate_ipv6_tuple(wire),
    }
}

/// Builds a tuple, accepting only the combinations of protocol and ports that the packet parser accepts.
fn build_tuple<A>(wire: &WireTuple<A>, src: Addr, dst: Addr) -> Result<Tuple, RejectReason> {
    let (src_port, dst_port, protocol) = (wire.src_port.get(), wire.dst_port.get(), wire.protocol);
    let ports_valid = match protocol {
        proto::TCP | proto::SCTP => src_port != 0 && dst_port != 0,
        proto::UDP => dst_port != 0 || src_port != 0,
        proto::ICMP | proto::ICMPV6 => {
            src.is_v4() == (protocol == proto::ICMP)
                && [src_port, dst_port].into_iter().any(|port| is_icmp_query_port(protocol, port))
        }
        _ => src_port == 0 && dst_port == 0,
    };
    if !ports_valid || (src == dst && src_port == dst_port) {
        return Err(RejectReason::InvalidTuple);
    }
    Ok(Tuple { src, dst, src_port, dst_port, protocol })
}

fn are_valid_tcp_tracking_flags(track_flags: u8, protocol: u8) -> bool {
    let allowed_flags = if protocol == proto::TCP {
        track_flag::CONNECTION_STATE_FLAGS_MASK | track_flag::FRAGMENTED_SEGMENT_SEEN
    } else {
        track_flag::PICKED_UP_MIDSTREAM
    };
    track_flags & !allowed_flags == 0
}

fn is_valid_tcp_state(direction_state: &DirectionState, protocol: u8) -> bool {
    let flags_only = DirectionState {
        tcp_tracking_flags: direction_state.tcp_tracking_flags,
        ..DirectionState::default()
    };
    are_valid_tcp_tracking_flags(direction_state.tcp_tracking_flags, protocol)
        && direction_state.window_scale_plus_1 <= 15
        && direction_state.window_max <= MAX_TCP_WINDOW
        && (protocol == proto::TCP || *direction_state == flags_only)
}

fn validate_counters(
    [p0, p1, b0, b1]: [u64; 4],
    session_age_ms: u64,
) -> Result<([u64; 2], [u64; 2]), RejectReason> {
    let max_packets =
        session_age_ms.saturating_add(RECORD_AGE_TOLERANCE_MS).saturating_mul(MAX_PACKETS_PER_MS);
    let is_plausible = |packets: u64, bytes: u64| {
        packets <= max_packets
            && bytes >= packets.saturating_mul(PACKET_BYTES_RANGE.0)
            && bytes <= packets.saturating_mul(PACKET_BYTES_RANGE.1)
    };
    if is_plausible(p0, b0) && is_plausible(p1, b1) {
        Ok(([p0, p1], [b0, b1]))
    } else {
        Err(RejectReason::InvalidCounters)
    }
}
