//! Heartbeats: small packets of a fixed layout that say "this boot of this node is alive", and whom it hears.
//!
//! Version 1 ends where this table ends. From version 2 on, which a cluster of format 1 speaks, more may stand before the
//! seal: readers skip what they do not know, so that a newer release never looks dead.
//!
//! | bytes | what (little endian) |
//! |---|---|
//! | 1 | version |
//! | 1 | path: number of the pair of addresses that it takes, as its sender counts them |
//! | 2 | node |
//! | 8 | name of the key that the seal is made with |
//! | 4 | boot |
//! | 8 | sequence |
//! | 1 | flags: in sync, workers run |
//! | 1 | how many nodes it hears |
//! | 12 | sessions owned, slots used, capacity |
//! | 8 | digest of its view |
//! | 9 each | nodes that it hears: node, boot, age in ms, flags (in sync, mutual) |
//! | 8 | since format 1: time of the newest event that it knows of, in Unix ms |
//! | 1 | since format 1: of how many groups it says something |
//! | 14 each | since format 1: group, number of the claim, holder (node, boot), why and whether by hand, priority, trouble |
//! | 8 | later in format 1: interval between heartbeats and time of detection by its policy, in ms |
//! | 4 | since release 0.4.0: newest policy revision that it knows to be agreed on |
//! | 16 | seal |
//!
//! The seal is made and checked where the keys are; here is only the layout. Nothing is allocated.

use crate::format::Format;
use crate::groups::{ADVERT_BYTES, GroupAdvert};
use arrayvec::ArrayVec;
use tidegate_dataplane::group::GROUPS_MAX;
use tidegate_dataplane::session::owner::{Boot, NODES_MAX};

/// Version of the layout in a cluster of format 0: as long as it says.
const VERSION_EXACT: u8 = 1;
/// Version since format 1: at least as long. Later fields are added before the seal, and none is ever moved.
const VERSION_OPEN: u8 = 2;
/// Bytes before the list of nodes.
const HEAD: usize = 46;
/// Bytes of one node in the list.
const HEARD: usize = 9;
/// Bytes before the list of groups.
const GROUPS_HEAD: usize = 9;
/// Bytes behind the list of groups.
const TAIL: usize = 12;
/// Bytes of the seal.
pub const SEAL_BYTES: usize = 16;
/// Longest heartbeat that is read.
pub const PACKET_BYTES_MAX: usize = 1_024;
/// Longest heartbeat that is written.
pub const HEARTBEAT_BYTES_MAX: usize =
    HEAD + NODES_MAX * HEARD + GROUPS_HEAD + GROUPS_MAX * ADVERT_BYTES + TAIL + SEAL_BYTES;
/// Most pairs of addresses between two nodes.
pub const PATHS_MAX: usize = 64;

const IN_SYNC: u8 = 1;
/// In the heartbeat's flags.
const WORKERS_OK: u8 = 2;
/// In the flags of a node that is heard.
const MUTUAL: u8 = 2;

/// What the way of a heartbeat needs to know; its content is of no interest there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeartbeatCover {
    /// Which pair of addresses it takes: below [`PATHS_MAX`].
    pub path: u8,
    /// Name of the key.
    pub key: u64,
    /// Grows from each heartbeat of a process to its next; the same on all paths.
    pub sequence: u64,
}

/// What a node says of itself many times a second.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Heartbeat {
    /// Who.
    pub from: Boot,
    /// Whether it holds all that it needs to take over.
    pub in_sync: bool,
    /// Whether all its workers run; if not it is down, whatever else it says.
    pub workers_ok: bool,
    /// Sessions that it owns.
    pub owned: u32,
    /// Slots of its table in use.
    pub used: u32,
    /// Slots of its table.
    pub capacity: u32,
    /// Digest of its view.
    pub view: u64,
    /// Nodes whose own heartbeats it hears, at most one boot of each.
    pub heard: ArrayVec<HeardNode, NODES_MAX>,
    /// Time of the newest event that it knows of, in Unix ms; 0: it does not say.
    pub latest_ms: u64,
    /// What it says of redundancy groups.
    pub groups: ArrayVec<GroupAdvert, GROUPS_MAX>,
    /// What its policy says of heartbeats; an older release does not tell.
    pub pace: Option<Pace>,
    /// Newest policy revision that it knows to be agreed on; 0: none, or it does not say.
    pub policy: u32,
}

/// How often a node's policy has heartbeats said, and how long a silence is a death, both in ms.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pace {
    /// From one to the next.
    pub interval_ms: u32,
    /// The longest silence.
    pub detection_ms: u32,
}

/// A node that another one hears.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HeardNode {
    /// Which.
    pub it: Boot,
    /// How long ago the newest heartbeat came.
    pub age_ms: u16,
    /// Its own word.
    pub in_sync: bool,
    /// Whether it hears the one who tells this, by its own word.
    pub mutual: bool,
}

/// Why bytes are no heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum HeartbeatError {
    /// Too short, too long, or not as long as its list says.
    #[error("the heartbeat has an invalid length of {0} bytes")]
    Length(usize),
    /// Another layout.
    #[error("the heartbeat has unknown version {0}")]
    Version(u8),
    /// A value that cannot be.
    #[error("the heartbeat reports {0}")]
    Absurd(&'static str),
}

impl Heartbeat {
    /// Of a node that says nothing of itself yet.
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

    /// Writes all but the seal, whose place is at the end, for a cluster of that format; the whole length.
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

    /// Reads the cover of a packet: who says that it sent it, by which key and way. Nothing is proven yet.
    ///
    /// # Errors
    /// It is none, or not as long as it says.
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

    /// Reads the content of a packet whose cover was read and whose seal is right.
    ///
    /// # Errors
    /// It holds what cannot be.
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
        // What an older release does not say reads as 0.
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

    /// Whether it says that it hears that boot.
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

/// Reads numbers from bytes whose length was checked; what is not there reads as 0.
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

/// What has come by each path under one key: an old heartbeat said again proves nothing.
#[derive(Clone, Debug)]
pub struct Newest([u64; PATHS_MAX]);

impl Default for Newest {
    fn default() -> Self {
        Newest([0; PATHS_MAX])
    }
}

impl Newest {
    /// Whether a heartbeat is newer than all before it by that path; and how many in between are missing.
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
                // Format 0 has no place for groups, nor for what came later.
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
        // Demand the exact length, or a known version, and a newer node looks dead.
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
        // Every length but the right one, every first byte but the version.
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
        // A count that the length does not bear, also one whose product would be huge.
        assert_eq!(changed(25, 255), Err(HeartbeatError::Length(length)));
        // owned > used; a node twice; node 0.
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
        // The same one by another path is no replay.
        assert_eq!(admit(1, 5), Some(0));
        assert_eq!(admit(0, 9), Some(3));
        assert_eq!(admit(0, 0), None);
        assert_eq!(admit(PATHS_MAX as u8, 10), None);
    }
}
