//! Wire format of heartbeats: small fixed-layout packets that announce that a node incarnation is alive and
//! list the peers whose heartbeats it receives.
//!
//! Further fields may precede the authentication tag. Readers skip unknown fields, so that a node with a newer
//! release never appears dead.
//!
//! | bytes | field (little endian) |
//! |---|---|
//! | 1 | version |
//! | 1 | path: index of the address pair, as numbered by the sender |
//! | 2 | node number |
//! | 8 | ID of the authentication key |
//! | 4 | incarnation |
//! | 8 | sequence number |
//! | 1 | flags: in sync, workers running |
//! | 1 | number of peer entries |
//! | 12 | sessions owned, slots used, capacity |
//! | 8 | digest of the cluster view |
//! | 9 each | peer entries: node number, incarnation, age in ms, flags (in sync, mutually reachable, owed restored sessions) |
//! | 8 | time of the newest known event, in Unix ms |
//! | 1 | number of group advertisements |
//! | 14 each | group, claim number, active node (number, incarnation), reason and manual flag, priority, health penalty |
//! | 8 | heartbeat interval and detection time of the sender's policy, in ms |
//! | 4 | newest policy revision known to be committed |
//! | 1 | number of forwarding advertisements |
//! | 17 each | node number, and the fields of [`ForwardingAdvert`] |
//! | 16 | authentication tag |
//!
//! The code that holds the keys computes and verifies the tag. This module only encodes and decodes, and does
//! not allocate.

use crate::forwarding_advert::{FORWARDING_ADVERT_BYTES, ForwardingAdvert};
use crate::groups::{ADVERT_BYTES, GroupAdvert};
use arrayvec::ArrayVec;
use tidegate_dataplane::group::GROUPS_MAX;
use tidegate_dataplane::session::owner::{NODES_MAX, NodeIncarnation};

/// New fields do not change the version. They are added before the authentication tag, and existing fields never
/// move.
const HEARTBEAT_VERSION: u8 = 2;
/// Length of the fixed fields before the peer list, in bytes.
const HEADER_BYTES: usize = 46;
/// Length of one entry in the peer list, in bytes.
const PEER_ENTRY_BYTES: usize = 9;
/// Length of the fields between the peer list and the group list, in bytes.
const PRE_GROUP_LIST_FIELDS_BYTES: usize = 9;
/// Length of the fields between the group list and the forwarding advertisements, in bytes.
const FIELDS_AFTER_GROUPS_BYTES: usize = 13;
/// Length of the authentication tag (a truncated HMAC).
pub const AUTH_TAG_BYTES: usize = 16;
/// Maximum length of a received heartbeat.
pub const MAX_RECEIVED_HEARTBEAT_BYTES: usize = 1_024;
/// Maximum length of a heartbeat that this release sends.
pub const MAX_SENT_HEARTBEAT_BYTES: usize = HEADER_BYTES
    + NODES_MAX * PEER_ENTRY_BYTES
    + PRE_GROUP_LIST_FIELDS_BYTES
    + GROUPS_MAX * ADVERT_BYTES
    + FIELDS_AFTER_GROUPS_BYTES
    + NODES_MAX * FORWARDING_ADVERT_BYTES
    + AUTH_TAG_BYTES;
/// Maximum number of heartbeat paths (address pairs) between two nodes.
pub const MAX_HEARTBEAT_PATHS: usize = 64;

const FLAG_IN_SYNC: u8 = 1;
/// Bit in the heartbeat's own flags.
const FLAG_WORKERS_OK: u8 = 2;
/// Bits in the flags of a peer entry.
const FLAG_MUTUALLY_REACHABLE: u8 = 2;
const FLAG_OWED_RESTORED_SESSIONS: u8 = 4;

/// The header fields that the transport needs for authentication and replay protection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatHeader {
    /// Index of the address pair, below [`MAX_HEARTBEAT_PATHS`].
    pub path_index: u8,
    /// ID of the authentication key.
    pub key_id: u64,
    /// Increases with each heartbeat of a process. A heartbeat has the same number on all paths.
    pub sequence: u64,
}

/// The state that a node advertises to its peers many times per second.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Heartbeat {
    /// The sender's node number and incarnation.
    pub sender: NodeIncarnation,
    /// Whether the sender has all the sessions that it would need after a failover.
    pub in_sync: bool,
    /// Whether all the sender's workers are running. If not, the sender counts as down regardless of the
    /// other fields.
    pub workers_ok: bool,
    /// Number of sessions that the sender owns.
    pub owned_sessions: u32,
    /// Used slots in the sender's session table.
    pub used_slots: u32,
    /// Total slots in the sender's session table.
    pub session_capacity: u32,
    /// Digest of the sender's cluster view.
    pub view_digest: u64,
    /// Peers whose heartbeats the sender receives directly and whose workers are running, with at most one
    /// incarnation per node.
    pub seen_peers: ArrayVec<SeenPeer, NODES_MAX>,
    /// Time of the newest entry in the event journal that the sender knows of, in Unix ms. 0 if not
    /// advertised.
    pub latest_journal_event_unix_ms: u64,
    /// Redundancy group advertisements.
    pub group_adverts: ArrayVec<GroupAdvert, GROUPS_MAX>,
    /// Heartbeat timers of the sender's policy, if it advertises them.
    pub timers: Option<HeartbeatTimers>,
    /// Newest policy revision that the sender knows to be committed. 0 if there is none or it is not
    /// advertised.
    pub policy_revision: u32,
    /// The advertisements of the sender and of the nodes that it reaches directly, by node number.
    pub forwarding_adverts: ArrayVec<(u16, ForwardingAdvert), NODES_MAX>,
}

/// The heartbeat timers of a node's policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatTimers {
    /// Interval between heartbeats.
    pub interval_ms: u32,
    /// Time without heartbeats after which a peer is declared dead.
    pub detection_ms: u32,
}

/// An entry in a heartbeat's peer list: a node whose heartbeats the sender receives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SeenPeer {
    /// The peer's node number and incarnation.
    pub incarnation: NodeIncarnation,
    /// Time since the sender received the peer's latest heartbeat.
    pub last_heartbeat_age_ms: u16,
    /// Whether the peer advertised that it is in sync.
    pub in_sync: bool,
    /// Whether the peer reported that it also receives the sender's heartbeats.
    pub mutually_reachable: bool,
    /// Whether the sender has saved or restored sessions that the peer has yet to receive.
    pub is_owed_restored_sessions: bool,
}

/// A heartbeat decoding error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HeartbeatError {
    /// The packet is too short or too long, or its length does not match its peer list.
    #[error("the heartbeat has an invalid length of {0} bytes")]
    InvalidLength(usize),
    #[error("the heartbeat has unknown version {0}")]
    UnknownVersion(u8),
    /// A field has an impossible value.
    #[error("the heartbeat reports {0}")]
    InvalidField(&'static str),
}

impl Heartbeat {
    /// Returns a heartbeat of `sender` with all other fields empty.
    pub fn new(sender: NodeIncarnation) -> Heartbeat {
        Heartbeat {
            sender,
            in_sync: false,
            workers_ok: false,
            owned_sessions: 0,
            used_slots: 0,
            session_capacity: 0,
            view_digest: 0,
            seen_peers: ArrayVec::new(),
            latest_journal_event_unix_ms: 0,
            group_adverts: ArrayVec::new(),
            timers: None,
            policy_revision: 0,
            forwarding_adverts: ArrayVec::new(),
        }
    }

    /// Encodes the heartbeat. Returns the packet length, including the authentication tag at the end, which the
    /// caller must fill in.
    pub fn encode(&self, header: HeartbeatHeader, buffer: &mut [u8; MAX_SENT_HEARTBEAT_BYTES]) -> usize {
        let mut at = 0;
        let mut put = |bytes: &[u8]| {
            buffer[at..at + bytes.len()].copy_from_slice(bytes);
            at += bytes.len();
        };
        put(&[HEARTBEAT_VERSION, header.path_index]);
        put(&self.sender.node.to_le_bytes());
        put(&header.key_id.to_le_bytes());
        put(&self.sender.incarnation.to_le_bytes());
        put(&header.sequence.to_le_bytes());
        put(&[
            flag_if(self.in_sync, FLAG_IN_SYNC) | flag_if(self.workers_ok, FLAG_WORKERS_OK),
            self.seen_peers.len() as u8,
        ]);
        for number in [self.owned_sessions, self.used_slots, self.session_capacity] {
            put(&number.to_le_bytes());
        }
        put(&self.view_digest.to_le_bytes());
        for peer in &self.seen_peers {
            put(&peer.incarnation.node.to_le_bytes());
            put(&peer.incarnation.incarnation.to_le_bytes());
            put(&peer.last_heartbeat_age_ms.to_le_bytes());
            put(&[flag_if(peer.in_sync, FLAG_IN_SYNC)
                | flag_if(peer.is_owed_restored_sessions, FLAG_OWED_RESTORED_SESSIONS)
                | flag_if(peer.mutually_reachable, FLAG_MUTUALLY_REACHABLE)]);
        }
        put(&self.latest_journal_event_unix_ms.to_le_bytes());
        put(&[self.group_adverts.len() as u8]);
        self.group_adverts.iter().for_each(|advert| put(&advert.to_bytes()));
        let HeartbeatTimers { interval_ms, detection_ms } =
            self.timers.unwrap_or(HeartbeatTimers { interval_ms: 0, detection_ms: 0 });
        put(&interval_ms.to_le_bytes());
        put(&detection_ms.to_le_bytes());
        put(&self.policy_revision.to_le_bytes());
        put(&[self.forwarding_adverts.len() as u8]);
        self.forwarding_adverts.iter().for_each(|(node, advert)| put(&advert.to_bytes(*node)));
        at + AUTH_TAG_BYTES
    }

    /// Parses the header of an unauthenticated packet, and returns the claimed sender's node number and the
    /// transport fields. Fails on an invalid version, length or path number.
    pub fn parse_header(bytes: &[u8]) -> Result<(u16, HeartbeatHeader), HeartbeatError> {
        let length_error = HeartbeatError::InvalidLength(bytes.len());
        if bytes.len() < HEADER_BYTES + AUTH_TAG_BYTES || bytes.len() > MAX_RECEIVED_HEARTBEAT_BYTES {
            return Err(length_error);
        }
        if bytes[0] == 0 {
            return Err(HeartbeatError::UnknownVersion(0));
        }
        if bytes.len() < HEADER_BYTES + usize::from(bytes[25]) * PEER_ENTRY_BYTES + AUTH_TAG_BYTES {
            return Err(length_error);
        }
        if usize::from(bytes[1]) >= MAX_HEARTBEAT_PATHS {
            return Err(HeartbeatError::InvalidField("an invalid path number"));
        }
        let mut reader = ByteReader(&bytes[2..]);
        let node = reader.read_u16();
        let key_id = reader.read_u64();
        reader.read_u32();
        Ok((node, HeartbeatHeader { path_index: bytes[1], key_id, sequence: reader.read_u64() }))
    }

    /// Decodes a packet whose authentication tag the caller has verified. Fails if the packet is malformed or
    /// a field has an impossible value.
    pub fn decode(bytes: &[u8]) -> Result<Heartbeat, HeartbeatError> {
        Heartbeat::parse_header(bytes)?;
        let mut reader = ByteReader(&bytes[2..]);
        let node = reader.read_u16();
        reader.read_u64();
        let incarnation = reader.read_u32();
        reader.read_u64();
        let (flags, count) = (reader.read_u8(), reader.read_u8());
        let (owned_sessions, used_slots, session_capacity) =
            (reader.read_u32(), reader.read_u32(), reader.read_u32());
        let view_digest = reader.read_u64();
        if owned_sessions > used_slots || used_slots > session_capacity {
            return Err(HeartbeatError::InvalidField("more sessions than slots"));
        }
        let mut seen_peers = ArrayVec::new();
        for _ in 0..count {
            let peer = NodeIncarnation { node: reader.read_u16(), incarnation: reader.read_u32() };
            let (last_heartbeat_age_ms, flags) = (reader.read_u16(), reader.read_u8());
            let repeated = seen_peers.iter().any(|h: &SeenPeer| h.incarnation.node == peer.node);
            if repeated || peer.node == 0 {
                return Err(HeartbeatError::InvalidField("an invalid list of nodes"));
            }
            let entry = SeenPeer {
                incarnation: peer,
                last_heartbeat_age_ms,
                in_sync: flags & FLAG_IN_SYNC != 0,
                mutually_reachable: flags & FLAG_MUTUALLY_REACHABLE != 0,
                is_owed_restored_sessions: flags & FLAG_OWED_RESTORED_SESSIONS != 0,
            };
            seen_peers.try_push(entry).map_err(|_| HeartbeatError::InvalidLength(bytes.len()))?;
        }
        let (in_sync, workers_ok) = (flags & FLAG_IN_SYNC != 0, flags & FLAG_WORKERS_OK != 0);
        let sender = NodeIncarnation { node, incarnation };
        // Exclude the tag, so that missing fields read as 0.
        reader.0 = reader.0.get(..reader.0.len() - AUTH_TAG_BYTES).unwrap_or_default();
        let latest_journal_event_unix_ms = reader.read_u64();
        let group_adverts = read_group_adverts(&mut reader)?;
        let timers = HeartbeatTimers { interval_ms: reader.read_u32(), detection_ms: reader.read_u32() };
        let timers = Some(timers).filter(|timers| timers.interval_ms > 0 && timers.detection_ms > 0);
        let policy_revision = reader.read_u32();
        let forwarding_adverts = (0..reader.read_u8())
            .take(NODES_MAX)
            .map(|_| ForwardingAdvert::from_bytes(reader.read_array()))
            .collect();
        Ok(Heartbeat {
            forwarding_adverts,
            sender,
            in_sync,
            workers_ok,
            owned_sessions,
            used_slots,
            session_capacity,
            view_digest,
            seen_peers,
            latest_journal_event_unix_ms,
            group_adverts,
            timers,
            policy_revision,
        })
    }

    /// Returns true if the heartbeat's peer list contains this incarnation.
    pub fn lists_peer(&self, incarnation: NodeIncarnation) -> bool {
        self.seen_peers.iter().any(|h| h.incarnation == incarnation)
    }
}

fn read_group_adverts(
    reader: &mut ByteReader<'_>,
) -> Result<ArrayVec<GroupAdvert, GROUPS_MAX>, HeartbeatError> {
    let invalid = HeartbeatError::InvalidField("an invalid list of groups");
    let mut groups = ArrayVec::<GroupAdvert, GROUPS_MAX>::new();
    for _ in 0..reader.read_u8() {
        let advert = GroupAdvert::from_bytes(reader.read_array()).ok_or(invalid)?;
        if groups.iter().any(|known| known.group_id == advert.group_id) {
            return Err(invalid);
        }
        groups.try_push(advert).map_err(|_| invalid)?;
    }
    Ok(groups)
}

fn flag_if(set: bool, bit: u8) -> u8 {
    if set { bit } else { 0 }
}

/// A cursor that reads little-endian integers from a length-checked packet. Reads past the end return 0.
struct ByteReader<'a>(&'a [u8]);

impl ByteReader<'_> {
    fn read_array<const N: usize>(&mut self) -> [u8; N] {
        match self.0.split_first_chunk::<N>() {
            Some((head, rest)) => {
                self.0 = rest;
                *head
            }
            None => [0; N],
        }
    }

    fn read_u8(&mut self) -> u8 {
        self.read_array::<1>()[0]
    }

    fn read_u16(&mut self) -> u16 {
        u16::from_le_bytes(self.read_array())
    }

    fn read_u32(&mut self) -> u32 {
        u32::from_le_bytes(self.read_array())
    }

    fn read_u64(&mut self) -> u64 {
        u64::from_le_bytes(self.read_array())
    }
}

/// Replay protection for one key: the highest sequence number received on each path.
#[derive(Clone, Debug)]
pub struct ReplayFilter([u64; MAX_HEARTBEAT_PATHS]);

impl Default for ReplayFilter {
    fn default() -> Self {
        ReplayFilter([0; MAX_HEARTBEAT_PATHS])
    }
}

impl ReplayFilter {
    /// Accepts a heartbeat that is newer than all earlier ones on its path: records its sequence number and
    /// returns how many heartbeats were skipped. Returns `None` for a replay or an invalid path.
    pub fn accept_and_count_skipped(&mut self, header: HeartbeatHeader) -> Option<u64> {
        let newest = self.0.get_mut(usize::from(header.path_index))?;
        if header.sequence <= *newest {
            return None;
        }
        let skipped = if *newest == 0 { 0 } else { header.sequence - *newest - 1 };
        *newest = header.sequence;
        Some(skipped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::{ActiveNodeClaim, ClaimReason};
    use tidegate_dataplane::group::GroupId;

    fn full_heartbeat() -> Heartbeat {
        let seen_peer = |n: u16| SeenPeer {
            incarnation: NodeIncarnation { node: n + 1, incarnation: u32::from(n) * 7 },
            last_heartbeat_age_ms: n * 100,
            in_sync: n.is_multiple_of(2),
            mutually_reachable: n.is_multiple_of(3),
            is_owed_restored_sessions: n % 4 == 1,
        };
        let advert = |n: u8| {
            let winning_claim = ActiveNodeClaim {
                sequence_number: u32::from(n),
                active_node: None,
                reason: ClaimReason::UnableToServe,
                is_manual_switchover: true,
            };
            GroupAdvert {
                group_id: GroupId(n),
                winning_claim,
                priority: n,
                health_penalty: 0,
                sharing: Default::default(),
            }
        };
        Heartbeat {
            sender: NodeIncarnation { node: 300, incarnation: 9 },
            in_sync: true,
            workers_ok: false,
            owned_sessions: 5,
            used_slots: 6,
            session_capacity: 7,
            view_digest: u64::MAX - 1,
            seen_peers: (0..NODES_MAX as u16).map(seen_peer).collect(),
            latest_journal_event_unix_ms: 1 << 41,
            group_adverts: (1..=GROUPS_MAX as u8).map(advert).collect(),
            timers: Some(HeartbeatTimers { interval_ms: 20, detection_ms: 100 }),
            policy_revision: 70_000,
            forwarding_adverts: ArrayVec::new(),
        }
    }

    const HEADER: HeartbeatHeader =
        HeartbeatHeader { path_index: 63, key_id: 0x1122_3344_5566_7788, sequence: 1 << 40 };

    #[test]
    fn heartbeats_round_trip() {
        let mut few_peers = full_heartbeat();
        few_peers.seen_peers.truncate(2);
        (few_peers.in_sync, few_peers.workers_ok) = (false, true);
        for heartbeat in [full_heartbeat(), few_peers] {
            let mut bytes = [0; MAX_SENT_HEARTBEAT_BYTES];
            let length = heartbeat.encode(HEADER, &mut bytes);
            assert_eq!(Heartbeat::parse_header(&bytes[..length]), Ok((300, HEADER)));
            assert_eq!(Heartbeat::decode(&bytes[..length]), Ok(heartbeat));
        }
    }

    #[test]
    fn forwarding_adverts_round_trip() {
        let advert = ForwardingAdvert {
            missing_default_routes: 2,
            minor_failures: 5,
            fitness: 1,
            essential_ports_down: 2,
            default_routes: 3,
            failed_replication_links: 4,
            is_active_for_a_group: true,
            unreplicated_peers: 0x0506,
            ports_down: 1 << 63 | 7,
        };
        let forwarding_adverts = (300..).take(NODES_MAX).map(|node| (node, advert)).collect();
        let sent = Heartbeat { forwarding_adverts, ..full_heartbeat() };
        let mut bytes = [0; MAX_SENT_HEARTBEAT_BYTES];
        let length = sent.encode(HEADER, &mut bytes);
        assert_eq!(Heartbeat::decode(&bytes[..length]), Ok(sent));
    }

    /// Fails if the sender of a shorter heartbeat appears dead, or if its tag is taken for a field.
    #[test]
    fn missing_fields_are_empty() {
        let mut bytes = [0; MAX_SENT_HEARTBEAT_BYTES];
        full_heartbeat().encode(HEADER, &mut bytes);
        let short = [&bytes[..HEADER_BYTES + NODES_MAX * PEER_ENTRY_BYTES], &[0xee; AUTH_TAG_BYTES]].concat();
        let expected = Heartbeat {
            latest_journal_event_unix_ms: 0,
            group_adverts: ArrayVec::new(),
            timers: None,
            policy_revision: 0,
            ..full_heartbeat()
        };
        assert_eq!(Heartbeat::decode(&short), Ok(expected));
    }

    #[test]
    fn fields_from_later_release_are_skipped() {
        // Fails if the reader requires an exact length or a known version, which would make a newer node
        // appear dead.
        let heartbeat = full_heartbeat();
        let mut bytes = [0; MAX_SENT_HEARTBEAT_BYTES];
        let length = heartbeat.encode(HEADER, &mut bytes);
        let (known, tag) = bytes[..length].split_at(length - AUTH_TAG_BYTES);
        let mut extended = [known, &[0xee; 40], tag].concat();
        assert_eq!(Heartbeat::decode(&extended), Ok(heartbeat.clone()));
        extended[0] = 9;
        assert_eq!(Heartbeat::decode(&extended), Ok(heartbeat));
        extended.resize(MAX_RECEIVED_HEARTBEAT_BYTES + 1, 0);
        assert_eq!(
            Heartbeat::decode(&extended),
            Err(HeartbeatError::InvalidLength(MAX_RECEIVED_HEARTBEAT_BYTES + 1))
        );
    }

    #[test]
    fn invalid_heartbeats_are_rejected() {
        let mut bytes = [0; MAX_SENT_HEARTBEAT_BYTES];
        let length = full_heartbeat().encode(HEADER, &mut bytes);
        // A packet without room for its peer list is rejected, as is an invalid version.
        for short in 0..HEADER_BYTES + NODES_MAX * PEER_ENTRY_BYTES + AUTH_TAG_BYTES {
            assert!(Heartbeat::decode(&bytes[..short]).is_err(), "{short}");
        }
        let decode_with_byte = |at: usize, value: u8| {
            let mut changed = bytes;
            changed[at] = value;
            Heartbeat::decode(&changed[..length])
        };
        assert_eq!(decode_with_byte(0, 0), Err(HeartbeatError::UnknownVersion(0)));
        assert_eq!(decode_with_byte(1, 64), Err(HeartbeatError::InvalidField("an invalid path number")));
        // A peer count that does not match the length, even one that implies a huge list.
        assert_eq!(decode_with_byte(25, 255), Err(HeartbeatError::InvalidLength(length)));
        // Invalid contents: owned > used, a duplicate node, and node 0.
        assert_eq!(decode_with_byte(26, 9), Err(HeartbeatError::InvalidField("more sessions than slots")));
        assert_eq!(
            decode_with_byte(HEADER_BYTES, 2),
            Err(HeartbeatError::InvalidField("an invalid list of nodes"))
        );
        assert_eq!(
            decode_with_byte(HEADER_BYTES, 0),
            Err(HeartbeatError::InvalidField("an invalid list of nodes"))
        );
    }

    #[test]
    fn replays_are_rejected_per_path() {
        let mut filter = ReplayFilter::default();
        let mut accept = |path_index, sequence| {
            filter.accept_and_count_skipped(HeartbeatHeader { path_index, key_id: 0, sequence })
        };
        assert_eq!(accept(0, 5), Some(0));
        assert_eq!(accept(0, 5), None);
        assert_eq!(accept(0, 4), None);
        // The same sequence number on another path is not a replay.
        assert_eq!(accept(1, 5), Some(0));
        assert_eq!(accept(0, 9), Some(3));
        assert_eq!(accept(0, 0), None);
        assert_eq!(accept(MAX_HEARTBEAT_PATHS as u8, 10), None);
    }
}
