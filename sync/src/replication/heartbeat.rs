//! Wire format of heartbeats: small fixed-layout packets that announce that a node incarnation is alive and
//! list the peers whose heartbeats it receives.
//!
//! Version 1 has no fields other than those in the table. From version 2, which is used from cluster format
//! 1, further fields may precede the authentication tag. Readers skip unknown fields, so that a node with a
//! newer release never appears dead.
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
//! | 9 each | peer entries: node number, incarnation, age in ms, flags (in sync, mutually reachable) |
//! | 8 | since format 1: time of the newest known event, in Unix ms |
//! | 1 | since format 1: number of group advertisements |
//! | 14 each | since format 1: group, claim number, active node (number, incarnation), cause and manual flag, priority, health penalty |
//! | 8 | added later in format 1: heartbeat interval and detection time of the sender's policy, in ms |
//! | 4 | since release 0.4.0: newest policy revision known to be committed |
//! | 16 | authentication tag |
//!
//! The code that holds the keys computes and verifies the tag. This module only encodes and decodes, and does
//! not allocate.

use crate::format::Format;
use crate::groups::{ADVERT_BYTES, GroupAdvert};
use arrayvec::ArrayVec;
use tidegate_dataplane::group::GROUPS_MAX;
use tidegate_dataplane::session::owner::{Boot, NODES_MAX};

/// Heartbeat version in cluster format 0. The packet length must match the contents exactly.
const VERSION_EXACT: u8 = 1;
/// Heartbeat version from cluster format 1. The packet may be longer than its known fields: new fields are
/// added before the authentication tag, and existing fields never move.
const VERSION_OPEN: u8 = 2;
/// Length of the fixed fields before the peer list, in bytes.
const HEAD: usize = 46;
/// Length of one entry in the peer list, in bytes.
const HEARD: usize = 9;
/// Length of the fields between the peer list and the group list, in bytes.
const GROUPS_HEAD: usize = 9;
/// Length of the fields between the group list and the authentication tag, in bytes.
const TAIL: usize = 12;
/// Length of the authentication tag (a truncated HMAC).
pub const SEAL_BYTES: usize = 16;
/// Maximum length of a received heartbeat.
pub const PACKET_BYTES_MAX: usize = 1_024;
/// Maximum length of a heartbeat that this release sends.
pub const HEARTBEAT_BYTES_MAX: usize =
    HEAD + NODES_MAX * HEARD + GROUPS_HEAD + GROUPS_MAX * ADVERT_BYTES + TAIL + SEAL_BYTES;
/// Maximum number of heartbeat paths (address pairs) between two nodes.
pub const PATHS_MAX: usize = 64;

const IN_SYNC: u8 = 1;
/// Bit in the heartbeat's own flags.
const WORKERS_OK: u8 = 2;
/// Bit in the flags of a peer entry.
const MUTUAL: u8 = 2;

/// The header fields that the transport needs for authentication and replay protection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatCover {
    /// Index of the address pair, below [`PATHS_MAX`].
    pub path: u8,
    /// ID of the authentication key.
    pub key: u64,
    /// Increases with each heartbeat of a process. A heartbeat has the same number on all paths.
    pub sequence: u64,
}

/// The state that a node advertises to its peers many times per second.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Heartbeat {
    /// The sender's node number and incarnation.
    pub from: Boot,
    /// Whether the sender has all the sessions that it would need after a failover.
    pub in_sync: bool,
    /// Whether all the sender's workers are running. If not, the sender counts as down regardless of the
    /// other fields.
    pub workers_ok: bool,
    /// Number of sessions that the sender owns.
    pub owned: u32,
    /// Used slots in the sender's session table.
    pub used: u32,
    /// Total slots in the sender's session table.
    pub capacity: u32,
    /// Digest of the sender's cluster view.
    pub view: u64,
    /// Peers whose heartbeats the sender receives directly and whose workers are running, with at most one
    /// incarnation per node.
    pub heard: ArrayVec<HeardNode, NODES_MAX>,
    /// Time of the newest entry in the event journal that the sender knows of, in Unix ms. 0 if not
    /// advertised.
    pub latest_ms: u64,
    /// Redundancy group advertisements.
    pub groups: ArrayVec<GroupAdvert, GROUPS_MAX>,
    /// Heartbeat timers of the sender's policy. `None` from older releases.
    pub pace: Option<Pace>,
    /// Newest policy revision that the sender knows to be committed. 0 if there is none or it is not
    /// advertised.
    pub policy: u32,
}

/// The heartbeat timers of a node's policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pace {
    /// Interval between heartbeats.
    pub interval_ms: u32,
    /// Time without heartbeats after which a peer is declared dead.
    pub detection_ms: u32,
}

/// An entry in a heartbeat's peer list: a node whose heartbeats the sender receives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeardNode {
    /// The peer's node number and incarnation.
    pub it: Boot,
    /// Time since the sender received the peer's latest heartbeat.
    pub age_ms: u16,
    /// Whether the peer advertised that it is in sync.
    pub in_sync: bool,
    /// Whether the peer reported that it also receives the sender's heartbeats.
    pub mutual: bool,
}

/// A heartbeat decoding error.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HeartbeatError {
    /// The packet is too short or too long, or its length does not match its peer list.
    #[error("the heartbeat has an invalid length of {0} bytes")]
    Length(usize),
    #[error("the heartbeat has unknown version {0}")]
    Version(u8),
    /// A field has an impossible value.
    #[error("the heartbeat reports {0}")]
    Absurd(&'static str),
}

impl Heartbeat {
    /// Returns a heartbeat of `from` with all other fields empty.
    pub fn of(from: Boot) -> Heartbeat {
        Heartbeat {
            from,
            in_sync: false,
            workers_ok: false,
            owned: 0,
            used: 0,
            capacity: 0,
            view: 0,
            heard: ArrayVec::new(),
            latest_ms: 0,
            groups: ArrayVec::new(),
            pace: None,
            policy: 0,
        }
    }

    /// Encodes the heartbeat for the cluster format `agreed`, omitting the fields that this format lacks.
    /// Returns the packet length, including the authentication tag at the end, which the caller must fill in.
    pub fn write(&self, cover: HeartbeatCover, agreed: Format, to: &mut [u8; HEARTBEAT_BYTES_MAX]) -> usize {
        let version = if agreed == Format::FIRST { VERSION_EXACT } else { VERSION_OPEN };
        let mut at = 0;
        let mut put = |bytes: &[u8]| {
            to[at..at + bytes.len()].copy_from_slice(bytes);
            at += bytes.len();
        };
        put(&[version, cover.path]);
        put(&self.from.node.to_le_bytes());
        put(&cover.key.to_le_bytes());
        put(&self.from.boot.to_le_bytes());
        put(&cover.sequence.to_le_bytes());
        put(&[flags(self.in_sync, IN_SYNC) | flags(self.workers_ok, WORKERS_OK), self.heard.len() as u8]);
        for number in [self.owned, self.used, self.capacity] {
            put(&number.to_le_bytes());
        }
        put(&self.view.to_le_bytes());
        for heard in &self.heard {
            put(&heard.it.node.to_le_bytes());
            put(&heard.it.boot.to_le_bytes());
            put(&heard.age_ms.to_le_bytes());
            put(&[flags(heard.in_sync, IN_SYNC) | flags(heard.mutual, MUTUAL)]);
        }
        if version != VERSION_EXACT {
            put(&self.latest_ms.to_le_bytes());
            put(&[self.groups.len() as u8]);
            self.groups.iter().for_each(|advert| put(&advert.write()));
            let Pace { interval_ms, detection_ms } =
                self.pace.unwrap_or(Pace { interval_ms: 0, detection_ms: 0 });
            put(&interval_ms.to_le_bytes());
            put(&detection_ms.to_le_bytes());
            put(&self.policy.to_le_bytes());
        }
        at + SEAL_BYTES
    }

    /// Parses the header of an unauthenticated packet, and returns the claimed sender's node number and the
    /// transport fields. Fails on an invalid version, length or path number.
    pub fn cover(bytes: &[u8]) -> Result<(u16, HeartbeatCover), HeartbeatError> {
        let length = HeartbeatError::Length(bytes.len());
        if bytes.len() < HEAD + SEAL_BYTES || bytes.len() > PACKET_BYTES_MAX {
            return Err(length);
        }
        let known = HEAD + usize::from(bytes[25]) * HEARD + SEAL_BYTES;
        let fits = match bytes[0] {
            0 => return Err(HeartbeatError::Version(0)),
            VERSION_EXACT => bytes.len() == known,
            VERSION_OPEN.. => bytes.len() >= known,
        };
        if !fits {
            return Err(length);
        }
        if usize::from(bytes[1]) >= PATHS_MAX {
            return Err(HeartbeatError::Absurd("an invalid path number"));
        }
        let mut it = Bytes(&bytes[2..]);
        let node = it.u16();
        let key = it.u64();
        it.u32();
        Ok((node, HeartbeatCover { path: bytes[1], key, sequence: it.u64() }))
    }

    /// Decodes a packet whose authentication tag the caller has verified. Fails if the packet is malformed or
    /// a field has an impossible value.
    pub fn read(bytes: &[u8]) -> Result<Heartbeat, HeartbeatError> {
        Heartbeat::cover(bytes)?;
        let mut it = Bytes(&bytes[2..]);
        let node = it.u16();
        it.u64();
        let boot = it.u32();
        it.u64();
        let (flags, count) = (it.u8(), it.u8());
        let (owned, used, capacity) = (it.u32(), it.u32(), it.u32());
        let view = it.u64();
        if owned > used || used > capacity {
            return Err(HeartbeatError::Absurd("more sessions than slots"));
        }
        let mut heard = ArrayVec::new();
        for _ in 0..count {
            let node = Boot { node: it.u16(), boot: it.u32() };
            let (age_ms, flags) = (it.u16(), it.u8());
            let repeated = heard.iter().any(|h: &HeardNode| h.it.node == node.node);
            if repeated || node.node == 0 {
                return Err(HeartbeatError::Absurd("an invalid list of nodes"));
            }
            let one =
                HeardNode { it: node, age_ms, in_sync: flags & IN_SYNC != 0, mutual: flags & MUTUAL != 0 };
            heard.try_push(one).map_err(|_| HeartbeatError::Length(bytes.len()))?;
        }
        let (in_sync, workers_ok) = (flags & IN_SYNC != 0, flags & WORKERS_OK != 0);
        let from = Boot { node, boot };
        // Exclude the tag, so that fields that an older release omits read as 0.
        it.0 = it.0.get(..it.0.len() - SEAL_BYTES).unwrap_or_default();
        let latest_ms = it.u64();
        let groups = read_groups(&mut it)?;
        let pace = Pace { interval_ms: it.u32(), detection_ms: it.u32() };
        let pace = Some(pace).filter(|pace| pace.interval_ms > 0 && pace.detection_ms > 0);
        let policy = it.u32();
        Ok(Heartbeat {
            from,
            in_sync,
            workers_ok,
            owned,
            used,
            capacity,
            view,
            heard,
            latest_ms,
            groups,
            pace,
            policy,
        })
    }

    /// Returns true if the heartbeat's peer list contains this incarnation.
    pub fn hears(&self, it: Boot) -> bool {
        self.heard.iter().any(|h| h.it == it)
    }
}

fn read_groups(it: &mut Bytes<'_>) -> Result<ArrayVec<GroupAdvert, GROUPS_MAX>, HeartbeatError> {
    let absurd = HeartbeatError::Absurd("an invalid list of groups");
    let mut groups = ArrayVec::<GroupAdvert, GROUPS_MAX>::new();
    for _ in 0..it.u8() {
        let advert = GroupAdvert::read(it.take()).ok_or(absurd)?;
        if groups.iter().any(|known| known.group == advert.group) {
            return Err(absurd);
        }
        groups.try_push(advert).map_err(|_| absurd)?;
    }
    Ok(groups)
}

fn flags(set: bool, bit: u8) -> u8 {
    if set { bit } else { 0 }
}

/// A cursor that reads little-endian integers from a length-checked packet. Reads past the end return 0.
struct Bytes<'a>(&'a [u8]);

impl Bytes<'_> {
    fn take<const N: usize>(&mut self) -> [u8; N] {
        match self.0.split_first_chunk::<N>() {
            Some((head, rest)) => {
                self.0 = rest;
                *head
            }
            None => [0; N],
        }
    }

    fn u8(&mut self) -> u8 {
        self.take::<1>()[0]
    }

    fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.take())
    }

    fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.take())
    }

    fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.take())
    }
}

/// Replay protection for one key: the highest sequence number received on each path.
#[derive(Clone, Debug)]
pub struct Newest([u64; PATHS_MAX]);

impl Default for Newest {
    fn default() -> Self {
        Newest([0; PATHS_MAX])
    }
}

impl Newest {
    /// Accepts a heartbeat that is newer than all earlier ones on its path: records its sequence number and
    /// returns how many heartbeats were skipped. Returns `None` for a replay or an invalid path.
    pub fn admit(&mut self, cover: HeartbeatCover) -> Option<u64> {
        let newest = self.0.get_mut(usize::from(cover.path))?;
        if cover.sequence <= *newest {
            return None;
        }
        let missing = if *newest == 0 { 0 } else { cover.sequence - *newest - 1 };
        *newest = cover.sequence;
        Some(missing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::groups::{Claim, HolderChange};
    use tidegate_dataplane::group::GroupId;

    fn full() -> Heartbeat {
        let heard = |n: u16| HeardNode {
            it: Boot { node: n + 1, boot: u32::from(n) * 7 },
            age_ms: n * 100,
            in_sync: n.is_multiple_of(2),
            mutual: n.is_multiple_of(3),
        };
        let advert = |n: u8| {
            let claim = Claim { number: u32::from(n), holder: None, why: HolderChange::Unable, manual: true };
            GroupAdvert { group: GroupId(n), claim, priority: n, trouble: 0 }
        };
        Heartbeat {
            from: Boot { node: 300, boot: 9 },
            in_sync: true,
            workers_ok: false,
            owned: 5,
            used: 6,
            capacity: 7,
            view: u64::MAX - 1,
            heard: (0..NODES_MAX as u16).map(heard).collect(),
            latest_ms: 1 << 41,
            groups: (1..=GROUPS_MAX as u8).map(advert).collect(),
            pace: Some(Pace { interval_ms: 20, detection_ms: 100 }),
            policy: 70_000,
        }
    }

    const COVER: HeartbeatCover = HeartbeatCover { path: 63, key: 0x1122_3344_5566_7788, sequence: 1 << 40 };

    #[test]
    fn heartbeats_are_read_as_written() {
        let mut few = full();
        few.heard.truncate(2);
        (few.in_sync, few.workers_ok) = (false, true);
        for it in [full(), few] {
            for format in [Format::FIRST, Format::NEWEST] {
                let mut bytes = [0; HEARTBEAT_BYTES_MAX];
                let length = it.write(COVER, format, &mut bytes);
                assert_eq!(Heartbeat::cover(&bytes[..length]), Ok((300, COVER)));
                // Format 0 carries neither groups nor the fields added later.
                let (latest_ms, groups, pace, policy) = match format {
                    Format::FIRST => (0, ArrayVec::new(), None, 0),
                    _ => (it.latest_ms, it.groups.clone(), it.pace, it.policy),
                };
                assert_eq!(
                    Heartbeat::read(&bytes[..length]),
                    Ok(Heartbeat { latest_ms, groups, pace, policy, ..it.clone() })
                );
            }
        }
    }

    #[test]
    fn what_a_later_release_adds_is_skipped() {
        // Fails if the reader requires an exact length or a known version, which would make a newer node
        // appear dead.
        let it = full();
        let mut bytes = [0; HEARTBEAT_BYTES_MAX];
        let length = it.write(COVER, Format::NEWEST, &mut bytes);
        let (known, seal) = bytes[..length].split_at(length - SEAL_BYTES);
        let mut later = [known, &[0xee; 40], seal].concat();
        assert_eq!(Heartbeat::read(&later), Ok(it.clone()));
        later[0] = 9;
        assert_eq!(Heartbeat::read(&later), Ok(it));
        later.resize(PACKET_BYTES_MAX + 1, 0);
        assert_eq!(Heartbeat::read(&later), Err(HeartbeatError::Length(PACKET_BYTES_MAX + 1)));
    }

    #[test]
    fn what_cannot_be_is_refused_and_nothing_panics() {
        let mut bytes = [0; HEARTBEAT_BYTES_MAX];
        let length = full().write(COVER, Format::FIRST, &mut bytes);
        // Any wrong length is rejected, as is an invalid version.
        for short in 0..length {
            assert!(Heartbeat::read(&bytes[..short]).is_err(), "{short}");
        }
        assert!(Heartbeat::read(&[&bytes[..length], &[0]].concat()).is_err());
        let changed = |at: usize, to: u8| {
            let mut changed = bytes;
            changed[at] = to;
            Heartbeat::read(&changed[..length])
        };
        assert_eq!(changed(0, 0), Err(HeartbeatError::Version(0)));
        assert_eq!(changed(1, 64), Err(HeartbeatError::Absurd("an invalid path number")));
        // A peer count that does not match the length, even one that implies a huge list.
        assert_eq!(changed(25, 255), Err(HeartbeatError::Length(length)));
        // Invalid contents: owned > used, a duplicate node, and node 0.
        assert_eq!(changed(26, 9), Err(HeartbeatError::Absurd("more sessions than slots")));
        assert_eq!(changed(HEAD, 2), Err(HeartbeatError::Absurd("an invalid list of nodes")));
        assert_eq!(changed(HEAD, 0), Err(HeartbeatError::Absurd("an invalid list of nodes")));
    }

    #[test]
    fn an_old_one_is_refused_on_its_path_only() {
        let mut newest = Newest::default();
        let mut admit = |path, sequence| newest.admit(HeartbeatCover { path, key: 0, sequence });
        assert_eq!(admit(0, 5), Some(0));
        assert_eq!(admit(0, 5), None);
        assert_eq!(admit(0, 4), None);
        // The same sequence number on another path is not a replay.
        assert_eq!(admit(1, 5), Some(0));
        assert_eq!(admit(0, 9), Some(3));
        assert_eq!(admit(0, 0), None);
        assert_eq!(admit(PATHS_MAX as u8, 10), None);
    }
}
