//! Replication, the engine's part: what changed here and must be replicated, and what others send
//! (`docs/internals/replication.md`).
//!
//! | file | holds |
//! |---|---|
//! | `log`, `tombs` | the change log and the tombstones, two bounded rings |
//! | `side` | what is known of a session beside the table's lines |
//! | `sending` | what is logged, and how it is read out again |
//! | `apply`, `collide`, `ends` | what peers send: copies, two births of one tuple, ends |
//! | `rights` | whether a session that is not here may be taken from the node that sends it |
//! | `early` | words that come before the birth that they belong to |
//! | `kept` | timeouts that sessions keep from an earlier policy |
//! | `ageing` | who ends what when nobody sends any more, and the question before |
//! | `resync` | walks: what this node owns, what vanished there, the last records of a dead peer |
//! | `verify` | what copies must agree in, as sums and as fields |
//!
//! Nothing here encodes, sends or waits; names are numbers of this process.

mod ageing;
mod apply;
mod collide;
mod counters;
mod early;
mod ends;
mod kept;
mod log;
mod resync;
mod rights;
mod sending;
mod side;
mod tombs;
mod verify;

pub(in crate::engine) use ageing::QUIET_PER_MS;
pub use ageing::Question;
pub use counters::ReplicationCounters;
#[cfg(feature = "corrupt")]
pub use verify::Corruption;
pub use verify::{SessionFields, VERIFY_BUCKETS, VerifySums};

use crate::engine::{Book, hot_flag};
use crate::session::copy::EndNote;
use crate::session::owner::{Boot, ClusterView};
use crate::session::record::SessionId;
use crate::session::tcp::Claims;
use crate::table::{SlotId, TableError};
use early::Early;
use log::ChangeLog;
use resync::LastChanges;
use side::Sides;
use std::sync::Arc;
use tombs::Tombs;

/// A peer's place in this process, `0..PEERS_MAX`: given out by the node, stays with one node number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Peer(pub u8);

/// An age that was sent is older by the way that it took: closer than this, two are the same packet.
const TRANSIT_MARGIN_MS: u32 = 250;

/// Most peers: all nodes of a cluster but this one.
pub const PEERS_MAX: usize = crate::session::owner::NODES_MAX - 1;

impl Peer {
    /// Its bit in a set of peers.
    fn bit(self) -> u16 {
        1u16.checked_shl(u32::from(self.0)).unwrap_or(0)
    }
}

/// Sizes of what replication keeps, and when it sends. A 0 is filled in.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicationConfig {
    /// Entries of the change log, 4 bytes each. A peer that falls further behind gets a resync.
    pub log_entries: u32,
    /// Tombstones of this node's decisions, and as many of others', about 112 bytes each.
    pub tombstones: u32,
    /// A session that has been quiet for so long may stay so: others hear what it did last.
    pub quiet_ms: u32,
}

impl ReplicationConfig {
    fn filled(self, capacity: u32) -> Self {
        let or = |n: u32, default: u32| if n == 0 { default } else { n };
        ReplicationConfig {
            log_entries: or(self.log_entries, capacity.saturating_mul(2).clamp(8_192, 1 << 22)),
            tombstones: or(self.tombstones, (capacity / 4).clamp(4_096, 1 << 18)),
            quiet_ms: or(self.quiet_ms, 500),
        }
    }
}

/// Memory beside the session table that replication needs.
pub struct ReplicationMemory(Sides);

impl ReplicationMemory {
    /// For a table of that capacity.
    ///
    /// # Errors
    /// When the system does not have it.
    pub fn new(capacity: u32) -> Result<ReplicationMemory, TableError> {
        Ok(ReplicationMemory(Sides::try_new(capacity)?))
    }

    /// The same, resident. That takes a while: no worker should wait for it, nor later for each page.
    ///
    /// # Errors
    /// Likewise.
    pub fn resident(capacity: u32) -> Result<ReplicationMemory, TableError> {
        let memory = ReplicationMemory::new(capacity)?;
        memory.0.make_resident()?;
        Ok(memory)
    }
}

/// What the log says next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change {
    /// A session of this slot has news: [`Book::copy`] reads it.
    Session(SlotId),
    /// A session ended. Its age is counted to now.
    End(EndNote),
}

/// The reader's cursor is older than the log: it needs a resync.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the peer needs a resync: it has fallen behind, and the session change log no longer contains the \
     changes that it missed"
)]
pub struct FellOut;

/// What became of something that a peer has sent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Applied {
    /// A session (or its end) that was not known here.
    New,
    /// It added to what was known.
    Merged,
    /// It was known, or of no use.
    Unchanged,
    /// It is not allowed: no effect.
    Refused(Refusal),
    /// The table is full: the peer's sessions are not all here.
    NoRoom,
    /// This node knows better: its own copy, or the end, is logged for everybody.
    Answered,
}

/// Why something that a peer has sent is not taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// A session that its origin, which is there, will tell itself.
    BirthOfAnother,
    /// A session of this very boot that was never made here.
    NeverMade,
    /// Values that no honest node sends.
    Absurd(&'static str),
    /// An end by age from a node that does not own the session.
    NotOwner,
    /// A session of another shard of this node.
    WrongShard,
    /// A session that the policy in force here keeps to its node.
    NotSynced,
    /// Replication is off.
    NotReplicating,
}

impl Refusal {
    /// The stable name, for counters.
    pub fn name(self) -> &'static str {
        match self {
            Refusal::BirthOfAnother => "birth_of_another",
            Refusal::NeverMade => "never_made",
            Refusal::Absurd(_) => "absurd",
            Refusal::NotOwner => "not_owner",
            Refusal::WrongShard => "wrong_shard",
            Refusal::NotSynced => "not_synced",
            Refusal::NotReplicating => "not_replicating",
        }
    }
}

/// All that an engine holds for replication once it is on.
pub(in crate::engine) struct SessionReplication {
    log: ChangeLog,
    /// Ends that others sent, so that a late copy cannot bring the dead back.
    foreign: Tombs,
    sides: Sides,
    questions: Vec<(SlotId, SessionId)>,
    echo: Option<LastChanges>,
    early: Early,
    /// Peers whose present boot is alive in the view.
    alive: u16,
    /// Sessions younger than this are not sent (`[replication] min_age_s`).
    min_age_ms: u64,
    /// See [`ReplicationConfig::quiet_ms`].
    quiet_ms: u32,
    /// Peers that sent births of others that were alive then, and whose.
    refused: arrayvec::ArrayVec<(Peer, Boot), REFUSED_MAX>,
    wishes: u16,
    /// Something was logged that the sweep of an earlier resync must not take for vanished.
    marks: [Option<(u32, u64)>; PEERS_MAX],
}

impl SessionReplication {
    /// Packets and bytes of each wing that other nodes forwarded.
    pub(in crate::engine) fn others(&self, slot: SlotId) -> ([u64; 2], [u64; 2]) {
        self.sides.others(slot)
    }

    /// What segments of a TCP session claim that fitted nothing.
    pub(in crate::engine) fn claims(&self, slot: SlotId) -> &Claims {
        self.sides.claims(slot)
    }

    /// The same, writable.
    #[inline]
    pub(super) fn claims_mut(&mut self, slot: SlotId) -> &mut Claims {
        self.sides.claims_mut(slot)
    }
}

/// Refused births that are remembered, by teller and origin.
const REFUSED_MAX: usize = 32;

impl Book {
    /// Turns replication on, once: from here on changes are logged, and side lines exist. Sessions that
    /// are there already are sent by the next resync. `memory` is for a table of this capacity.
    pub(in crate::engine) fn enable_replication(
        &mut self,
        config: ReplicationConfig,
        memory: ReplicationMemory,
    ) {
        if self.replication.is_some() {
            return;
        }
        let config = config.filled(self.sessions.capacity());
        let ReplicationMemory(mut sides) = memory;
        for (slot, hot) in (0u32..).map(SlotId).zip(self.sessions.hot_lines()) {
            sides.set_sent_ms(slot, hot.last_seen_ms);
        }
        self.replication = Some(Box::new(SessionReplication {
            log: ChangeLog::new(config.log_entries, config.tombstones),
            foreign: Tombs::new(config.tombstones),
            sides,
            questions: Vec::with_capacity(ageing::QUESTIONS_MAX),
            echo: None,
            early: Early::new(),
            alive: 0,
            min_age_ms: 0,
            quiet_ms: config.quiet_ms,
            refused: arrayvec::ArrayVec::new(),
            wishes: 0,
            marks: [None; PEERS_MAX],
        }));
        self.set_detection();
        self.set_min_age();
    }

    /// Whether replication is on.
    pub fn is_replicating(&self) -> bool {
        self.replication.is_some()
    }

    /// Whether all nodes of the cluster understand what came after release 0.1.0. Until then none of it is sent: a data
    /// connection that FTP announced ends with its node, and who joins does not learn which timeouts sessions keep.
    pub fn set_peers_read_format_1(&mut self, understood: bool) {
        self.peers_read_format_1 = understood;
    }

    /// Whether a node of the cluster takes every ICMP query for a ping, as release 0.2.0 does. Until none does, sessions of
    /// other queries are this node's alone: a node that knows them by another key could neither keep nor end them.
    pub fn set_peers_know_pings_alone(&mut self, alone: bool) {
        self.peers_know_pings_alone = alone;
    }

    /// Whether they do.
    pub fn peers_read_format_1(&self) -> bool {
        self.peers_read_format_1
    }

    /// Believes this of who is there from now on. A takeover is nothing more: no session is touched.
    pub fn set_view(&mut self, view: Arc<ClusterView>) {
        self.translate_by(&view);
        if let Some(r) = &mut self.replication {
            r.alive = r.sides.boots().filter(|(_, b)| view.is_alive(*b)).fold(0, |set, (p, _)| set | p.bit());
            r.sides.revive(|it| view.is_alive(it));
            let gone = |&(_, origin): &(Peer, Boot)| !view.is_alive(origin);
            r.wishes |= r.refused.iter().filter(|r| gone(r)).fold(0, |set, (p, _)| set | p.bit());
            r.refused.retain(|r| !gone(r));
        }
        self.view = Some(view);
        self.set_detection();
    }

    /// Copies of others are kept for longer than a timeout: until their owner's death would be known.
    fn set_detection(&mut self) {
        let detection_ms = self.view.as_ref().map_or(0, |view| view.detection_ms);
        self.sessions.expiry.set_detection(self.replication.is_some().then_some(detection_ms));
    }

    /// What it believes of who is there.
    pub fn view(&self) -> Option<&Arc<ClusterView>> {
        self.view.as_ref()
    }

    /// Whether this node decides a session's fate: by its view, or because it knows of no other node.
    pub(in crate::engine) fn is_mine(&self, slot: SlotId) -> bool {
        self.view.as_ref().is_none_or(|v| v.is_mine(self.sessions.cold(slot).id()))
    }

    /// A slot is about to be free.
    #[inline]
    pub(super) fn forget_side(&mut self, slot: SlotId) {
        self.look_again(slot);
        if let Some(r) = &mut self.replication {
            r.sides.clear(slot);
        }
    }

    /// Live tombstones: of this node's decisions, and of others'.
    pub fn tombstones(&self) -> (u32, u32) {
        self.replication.as_ref().map_or((0, 0), |r| (r.log.tombs.live(), r.foreign.live()))
    }
}
