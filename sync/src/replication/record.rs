//! Fixed-layout, little-endian records for the bulk of replication traffic: sessions, deletions and idle
//! queries.
//!
//! A session record has a header and a tuple, followed by optional parts selected by the header's flags: the
//! TCP state of each direction that has more than flag bits, the closing session that this one replaced, the
//! parent session and the NAT tuple. Then come 32-bit or 64-bit counters. The record of a session that is
//! pinned to an uplink ends with that uplink. All flags are in use, so the item's tag marks such a record.

use super::frame::FrameError;
use tidegate_dataplane::session::record::{DirectionState, SessionId};
use tidegate_dataplane::session::replica::{DeletionClaim, ParentSession, PolicyVersion};
use tidegate_dataplane::session::uplink::SessionPath;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

/// Wire format of a [`SessionId`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WireSessionId {
    pub(super) origin_node: U16,
    pub(super) origin_incarnation: U32,
    pub(super) counter: U64,
}

impl From<SessionId> for WireSessionId {
    fn from(id: SessionId) -> Self {
        WireSessionId {
            origin_node: id.origin_node.into(),
            origin_incarnation: id.incarnation.into(),
            counter: id.creation_time_and_serial.into(),
        }
    }
}

impl From<WireSessionId> for SessionId {
    fn from(id: WireSessionId) -> Self {
        SessionId {
            origin_node: id.origin_node.get(),
            incarnation: id.origin_incarnation.get(),
            creation_time_and_serial: id.counter.get(),
        }
    }
}

/// Wire format of a 5-tuple. `A` is a 4-byte IPv4 or 16-byte IPv6 address.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WireTuple<A> {
    pub(super) src: A,
    pub(super) dst: A,
    pub(super) src_port: U16,
    pub(super) dst_port: U16,
    pub(super) protocol: u8,
}

/// The fixed header of a session record. Zones, rule and application are indices into the stream's name
/// dictionary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WireSessionHeader {
    pub(super) id: WireSessionId,
    pub(super) zone_name_indices: [U16; 2],
    pub(super) rule_name_index: U32,
    pub(super) application_name_index: U16,
    pub(super) policy_revision: U32,
    pub(super) idle_ms: U32,
    pub(super) ms_since_creation: U64,
    /// TCP state bits of the original and reply directions.
    pub(super) tcp_state_flags: [u8; 2],
    /// Bitmask of [`flag`] values, filled in by [`WireSession::write`].
    pub(super) flags: u8,
}

/// Header flags of a session record. They mark the optional parts and carry boolean fields.
mod flag {
    /// The TCP state of the original direction follows.
    pub(super) const HAS_ORIGINAL_TCP_STATE: u8 = 1;
    /// The TCP state of the reply direction follows.
    pub(super) const TCP_STATE_REPLY: u8 = 2;
    /// The ID of the closing session with the same tuple that this one replaced follows.
    pub(super) const HAS_SUPERSEDED_SESSION_ID: u8 = 4;
    /// The counters have 64 bits instead of 32.
    pub(super) const COUNTERS_ARE_64_BIT: u8 = 8;
    /// The sending node itself sees packets of the original direction.
    pub(super) const SEEN_ORIGINAL: u8 = 16;
    /// The sending node itself sees packets of the reply direction.
    pub(super) const SEEN_REPLY: u8 = 32;
    /// An ALG opened the session, and its parent follows.
    pub(super) const HAS_PARENT: u8 = 64;
    /// The session uses NAT, and its translated tuple follows. With this flag, all eight bits are in use.
    pub(super) const HAS_NAT: u8 = 128;
}

/// The TCP state of one direction, except for the state bits, which are in the header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
struct WireTcpState {
    sequence_and_window_state: [U32; 5],
    mss: U16,
    window_scale_plus_1: u8,
}

/// Wire format of a [`tidegate_dataplane::session::replica::SessionRecord`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WireSession<A> {
    pub(super) header: WireSessionHeader,
    pub(super) tuple: WireTuple<A>,
    pub(super) tracking_by_direction: [DirectionState; 2],
    pub(super) seen_directly_by_direction: [bool; 2],
    pub(super) superseded_session: Option<SessionId>,
    pub(super) parent_session: Option<ParentSession>,
    pub(super) nat_endpoints: Option<WireNatEndpoints>,
    /// Packet counts of both directions, then byte counts of both directions.
    pub(super) packet_and_byte_counts: [u64; 4],
    /// The encoded [`SessionPath`], if it is known.
    pub(super) uplink: Option<[u8; SessionPath::ENCODED_LEN]>,
}

/// Addresses and ports of the original direction after NAT.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WireNatEndpoints {
    pub(super) src: [u8; 4],
    pub(super) dst: [u8; 4],
    pub(super) src_port: U16,
    pub(super) dst_port: U16,
}

/// Wire format of a [`ParentSession`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
struct WireParent {
    id: WireSessionId,
    control_session_ports: [U16; 2],
    server_connects_to_client: u8,
}

/// Wire format of an expected data connection, or ALG pinhole
/// ([`tidegate_dataplane::session::replica::PinholeRecord`]). IPv4 addresses are IPv4-mapped, and zones are
/// indices into the stream's name dictionary.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WirePinhole {
    pub(super) control_session_id: WireSessionId,
    pub(super) tuple: WireTuple<[u8; 16]>,
    pub(super) zone_dictionary_indices: [U16; 2],
    pub(super) expected_dst_port: U16,
    pub(super) announcement_end_tcp_seq: U32,
    pub(super) remaining_ms: U32,
    pub(super) server_connects_to_client: u8,
}

/// Wire format of the idle timeout that a session retains from an earlier policy
/// ([`tidegate_dataplane::session::replica::RetainedIdleTimeout`]). IPv4 addresses are IPv4-mapped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WireRetainedTimeout {
    pub(super) id: WireSessionId,
    pub(super) tuple: WireTuple<[u8; 16]>,
    pub(super) timeout_ms: U32,
}

/// Wire format of a session deletion ([`tidegate_dataplane::session::replica::DeletionRecord`]).
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WireDeletion<A> {
    pub(super) id: WireSessionId,
    pub(super) tuple: WireTuple<A>,
    pub(super) reason: u8,
    pub(super) idle_ms: U32,
    pub(super) tcp_state_flags: [u8; 2],
}

/// Wire format of an idle query ([`tidegate_dataplane::engine::IdleQuery`]). IPv4 addresses are IPv4-mapped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WireIdleQuery {
    pub(super) id: WireSessionId,
    pub(super) tuple: WireTuple<[u8; 16]>,
    pub(super) idle_ms: U32,
}

/// Wire format of a [`tidegate_dataplane::session::replica::SessionSummary`]. IPv4 addresses are IPv4-mapped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WireSummary {
    pub(super) id: WireSessionId,
    pub(super) tuple: WireTuple<[u8; 16]>,
    pub(super) state_flags: [u8; 2],
}

/// Wire format of a [`DeletionClaim`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, FromBytes, IntoBytes, Unaligned, Immutable, KnownLayout)]
#[repr(C)]
pub(super) struct WireClaim {
    kind: u8,
    revision: U32,
    lists_raft_index: U64,
}

impl From<DeletionClaim> for WireClaim {
    fn from(claim: DeletionClaim) -> Self {
        let (kind, revision, lists_raft_index): (u8, u32, u64) = match claim {
            DeletionClaim::UnconfirmedExpiry => (1, 0, 0),
            DeletionClaim::UplinkLoss => (2, 0, 0),
            DeletionClaim::PolicyDenial(version) => (3, version.revision, version.lists_raft_index),
            DeletionClaim::Displacement => (4, 0, 0),
            DeletionClaim::IdleDisplacement => (5, 0, 0),
            DeletionClaim::Edge(version) => (6, version.revision, version.lists_raft_index),
        };
        WireClaim { kind, revision: revision.into(), lists_raft_index: lists_raft_index.into() }
    }
}

impl WireClaim {
    /// Returns `None` if the kind is unknown.
    pub(super) fn decode(self) -> Option<DeletionClaim> {
        let version =
            PolicyVersion { revision: self.revision.get(), lists_raft_index: self.lists_raft_index.get() };
        match self.kind {
            1 => Some(DeletionClaim::UnconfirmedExpiry),
            2 => Some(DeletionClaim::UplinkLoss),
            3 => Some(DeletionClaim::PolicyDenial(version)),
            4 => Some(DeletionClaim::Displacement),
            5 => Some(DeletionClaim::IdleDisplacement),
            6 => Some(DeletionClaim::Edge(version)),
            _ => None,
        }
    }
}

/// Reads a fixed-layout record from the front of `bytes` and advances the slice past it.
pub(super) fn read_record<T: FromBytes>(bytes: &mut &[u8]) -> Result<T, FrameError> {
    let (value, rest) = T::read_from_prefix(bytes).map_err(|_| FrameError::Truncated)?;
    *bytes = rest;
    Ok(value)
}

impl<A: FromBytes + IntoBytes + Unaligned + Immutable> WireSession<A> {
    /// Appends the tag and the encoded record to `buffer`.
    pub(super) fn write(&self, tag: u8, buffer: &mut Vec<u8>) {
        let WireSession {
            header,
            tuple,
            tracking_by_direction,
            seen_directly_by_direction,
            superseded_session,
            parent_session,
            nat_endpoints,
            packet_and_byte_counts,
            uplink,
        } = self;
        let has_sequence_state = |state: &DirectionState| {
            *state
                != (DirectionState {
                    tcp_tracking_flags: state.tcp_tracking_flags,
                    ..DirectionState::default()
                })
        };
        let needs_wide_counters = packet_and_byte_counts.iter().any(|n| u32::try_from(*n).is_err());
        let flags = (u8::from(has_sequence_state(&tracking_by_direction[0])) * flag::HAS_ORIGINAL_TCP_STATE)
            | (u8::from(has_sequence_state(&tracking_by_direction[1])) * flag::TCP_STATE_REPLY)
            | (u8::from(seen_directly_by_direction[0]) * flag::SEEN_ORIGINAL)
            | (u8::from(seen_directly_by_direction[1]) * flag::SEEN_REPLY)
            | (u8::from(superseded_session.is_some()) * flag::HAS_SUPERSEDED_SESSION_ID)
            | (u8::from(parent_session.is_some()) * flag::HAS_PARENT)
            | (u8::from(nat_endpoints.is_some()) * flag::HAS_NAT)
            | (u8::from(needs_wide_counters) * flag::COUNTERS_ARE_64_BIT);
        buffer.push(tag);
        buffer.extend_from_slice(
            WireSessionHeader {
                flags,
                tcp_state_flags: [
                    tracking_by_direction[0].tcp_tracking_flags,
                    tracking_by_direction[1].tcp_tracking_flags,
                ],
                ..*header
            }
            .as_bytes(),
        );
        buffer.extend_from_slice(tuple.as_bytes());
        for (direction_state, flag) in
            tracking_by_direction.iter().zip([flag::HAS_ORIGINAL_TCP_STATE, flag::TCP_STATE_REPLY])
        {
            if flags & flag != 0 {
                buffer.extend_from_slice(encode_tcp_state(direction_state).as_bytes());
            }
        }
        if let Some(id) = superseded_session {
            buffer.extend_from_slice(WireSessionId::from(*id).as_bytes());
        }
        if let Some(ParentSession { id, src_and_dst_ports, server_connects_to_client }) = *parent_session {
            let record = WireParent {
                id: id.into(),
                control_session_ports: src_and_dst_ports.map(U16::new),
                server_connects_to_client: server_connects_to_client.into(),
            };
            buffer.extend_from_slice(record.as_bytes());
        }
        if let Some(nat_endpoints) = nat_endpoints {
            buffer.extend_from_slice(nat_endpoints.as_bytes());
        }
        if needs_wide_counters {
            buffer.extend_from_slice(packet_and_byte_counts.map(U64::new).as_bytes());
        } else {
            buffer.extend_from_slice(packet_and_byte_counts.map(|n| U32::new(n as u32)).as_bytes());
        }
        if let Some(uplink) = uplink {
            buffer.extend_from_slice(uplink);
        }
    }

    /// Decodes the record that follows the tag, and advances `bytes` past it. `is_pinned` is true if the tag
    /// says that the record ends with an uplink.
    pub(super) fn read(bytes: &mut &[u8], is_pinned: bool) -> Result<Self, FrameError> {
        let header: WireSessionHeader = read_record(bytes)?;
        let has_flag = |flag: u8| header.flags & flag != 0;
        let tuple = read_record(bytes)?;
        let mut tracking_by_direction = header.tcp_state_flags.map(|track_flags| DirectionState {
            tcp_tracking_flags: track_flags,
            ..DirectionState::default()
        });
        for (direction_state, flag) in
            tracking_by_direction.iter_mut().zip([flag::HAS_ORIGINAL_TCP_STATE, flag::TCP_STATE_REPLY])
        {
            if has_flag(flag) {
                *direction_state = decode_tcp_state(direction_state.tcp_tracking_flags, read_record(bytes)?);
            }
        }
        let superseded_session = if has_flag(flag::HAS_SUPERSEDED_SESSION_ID) {
            Some(read_record::<WireSessionId>(bytes)?.into())
        } else {
            None
        };
        let parent_session =
            if has_flag(flag::HAS_PARENT) { Some(decode_parent(read_record(bytes)?)) } else { None };
        let nat_endpoints = if has_flag(flag::HAS_NAT) { Some(read_record(bytes)?) } else { None };
        let packet_and_byte_counts = if has_flag(flag::COUNTERS_ARE_64_BIT) {
            read_record::<[U64; 4]>(bytes)?.map(U64::get)
        } else {
            read_record::<[U32; 4]>(bytes)?.map(|n| u64::from(n.get()))
        };
        let uplink: Option<[u8; SessionPath::ENCODED_LEN]> =
            if is_pinned { Some(read_record(bytes)?) } else { None };
        let seen_directly_by_direction = [has_flag(flag::SEEN_ORIGINAL), has_flag(flag::SEEN_REPLY)];
        Ok(WireSession {
            header,
            tuple,
            tracking_by_direction,
            seen_directly_by_direction,
            superseded_session,
            parent_session,
            nat_endpoints,
            packet_and_byte_counts,
            uplink,
        })
    }
}

impl<A: IntoBytes + Unaligned + Immutable> WireDeletion<A> {
    /// Appends the tag and the encoded record to `buffer`.
    pub(super) fn write(&self, tag: u8, buffer: &mut Vec<u8>) {
        buffer.push(tag);
        buffer.extend_from_slice(self.as_bytes());
    }
}

fn decode_parent(
    WireParent { id, control_session_ports, server_connects_to_client }: WireParent,
) -> ParentSession {
    ParentSession {
        id: id.into(),
        src_and_dst_ports: control_session_ports.map(U16::get),
        server_connects_to_client: server_connects_to_client != 0,
    }
}

fn encode_tcp_state(state: &DirectionState) -> WireTcpState {
    WireTcpState {
        sequence_and_window_state: [
            state.seq_max,
            state.ack_max,
            state.window_right_edge,
            state.window_max,
            state.isn,
        ]
        .map(U32::new),
        mss: state.mss.into(),
        window_scale_plus_1: state.window_scale_plus_1,
    }
}

fn decode_tcp_state(track_flags: u8, record: WireTcpState) -> DirectionState {
    let [seq_max, ack_max, window_right_edge, window_max, isn] =
        record.sequence_and_window_state.map(U32::get);
    let (mss, window_scale_plus_1) = (record.mss.get(), record.window_scale_plus_1);
    DirectionState {
        seq_max,
        ack_max,
        window_right_edge,
        window_max,
        isn,
        mss,
        tcp_tracking_flags: track_flags,
        window_scale_plus_1,
    }
}
