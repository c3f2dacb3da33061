//! The FTP application-layer gateway (ALG, J12). It parses control connections and admits the data
//! connections that they announce (`docs/internals/helpers.md`).
//!
//! | Module | Responsibility |
//! |---|---|
//! | `control` | Parses control sessions and opens gates (pinholes) for announced connections |
//! | `children` | Admits data connections through gates and links them to their parent sessions |
//! | `gates`, `parents` | Tables shared by all shards of a node |
//! | `counters` | Statistics |
//!
//! The cost to other traffic is negligible. A packet of an established session tests one bit in a cache line
//! that is written anyway, and the first packet of a flow reads one counter.

mod children;
mod control;
mod counters;
mod gates;
mod parents;

pub use counters::{HelperCounters, HelperRefusal};

pub(in crate::engine) use children::Passage;

use crate::addr::{Addr, Key};
use crate::engine::Book;
use crate::ftp::FtpTalk;
use crate::session::copy::Parent;
use crate::session::record::SessionId;
use crate::table::SlotId;
use crate::time::Now;
use gates::{Gates, Sieve};
use parents::ParentTable;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Interval between maintenance scans of child and parent sessions.
const TEND_MS: u64 = 10;

/// FTP ALG state shared by all engines of a node (see [`Book::share_helpers`]).
#[derive(Debug, Default)]
pub struct SharedHelpers {
    gates: Gates,
    parents: ParentTable,
    /// Counting filter of control sessions, indexed by the hash of their two addresses.
    controls: Sieve,
}

/// Per-engine state of the FTP ALG.
#[derive(Default)]
pub(in crate::engine) struct Helper {
    shared: Arc<SharedHelpers>,
    /// Number of control sessions in this shard.
    controls: u32,
    /// Parser state of each control session that has carried data.
    talks: BTreeMap<SlotId, Box<FtpTalk>>,
    /// Control sessions with a buffered out-of-order segment, and the time at which the wait began.
    early: BTreeMap<SlotId, Now>,
    children: BTreeMap<SlotId, Parent>,
    tended: Now,
    /// The slot at which the next scan of children starts.
    next_child: u32,
    /// The last parent visited. The next scan of parents resumes after it.
    last_parent: Option<SessionId>,
}

impl Book {
    /// Shares the FTP ALG state with the node's other engines. Call this before the first packet.
    pub fn share_helpers(&mut self, shared: Arc<SharedHelpers>) {
        self.helper.shared = shared;
    }

    /// Releases the FTP ALG state of a session whose slot is about to be freed.
    #[inline]
    pub(in crate::engine) fn forget_helped(&mut self, slot: SlotId) {
        if self.helper.controls != 0 || !self.helper.children.is_empty() {
            self.set_control(slot, false);
            self.forget_child(slot);
        }
    }

    /// Runs the FTP ALG's periodic work as part of the sweep: parses buffered segments, expires gates, and
    /// updates children and parents.
    pub(in crate::engine) fn tend_helper(&mut self, now: Now) {
        if !self.helper.early.is_empty() {
            self.read_early_lines(now);
        }
        let shared = &self.helper.shared;
        let is_idle = shared.gates.is_empty() && shared.parents.is_empty();
        if is_idle || now.since(self.helper.tended) < TEND_MS {
            return;
        }
        self.helper.tended = now;
        shared.gates.expire(now);
        self.counters.helper.unused += shared.gates.take_unused();
        self.tend_children();
        self.tend_parents();
    }

    /// Hashes two addresses and a port. The hash is keyed, so that an attacker cannot choose flows that pass
    /// the counting filters.
    fn hosts_hash(&self, a: Addr, b: Addr, port: u16) -> u64 {
        self.sessions.hash(&Key { low: a, high: b, high_port: port, ..Key::default() })
    }
}
