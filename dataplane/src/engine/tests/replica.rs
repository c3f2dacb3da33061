//! Tests for session replication between engines, which exchange records directly instead of over a network
//! (`docs/internals/replication.md`).

use super::*;
use crate::session::owner::{Boot, ClusterView};

mod ageing;
mod collisions;
mod converge;
#[cfg(feature = "corrupt")]
mod corrupted;
mod cuts;
mod fates;
mod found;
mod resyncs;
mod rights;
mod simple;
mod translated;
mod windows;

pub(super) fn boot(node: u16) -> Boot {
    Boot { node, boot: 7 }
}

/// The engines of nodes 1 to n, with each node's read position in the change logs of the others.
///
/// Use `talk` or `wait_ms` to replicate everything, or `read` and `apply` to drop, delay or reorder
/// individual records.
pub(super) struct EngineCluster {
    pub(super) nodes: Vec<EngineLab>,
    /// `cursors[from][to]` is the position of `to` in the change log of `from`. Indexes are node IDs minus 1.
    cursors: Vec<Vec<u64>>,
    pub(super) mark: u32,
}

impl EngineCluster {
    pub(super) fn new(n: u16) -> EngineCluster {
        EngineCluster::with(n, POLICY)
    }

    pub(super) fn with(n: u16, policy: &str) -> EngineCluster {
        let mut nodes: Vec<EngineLab> = (1..=n).map(|node| EngineLab::of_node(node, policy)).collect();
        for lab in &mut nodes {
            lab.engine.enable_replication(ReplicationConfig::default()).unwrap();
        }
        let mut cluster = EngineCluster { nodes, cursors: vec![vec![1; n.into()]; n.into()], mark: 1 };
        let all: Vec<u16> = (1..=n).collect();
        (1..=n).for_each(|node| cluster.view(node, &all));
        cluster
    }

    /// Sets the cluster view of node `at`, in which the nodes in `alive` are alive and in sync.
    pub(super) fn view(&mut self, at: u16, alive: &[u16]) {
        let view = ClusterView::new(boot(at), [], alive.iter().map(|n| boot(*n)), 100);
        let lab = self.of(at);
        lab.engine.book.set_view(Arc::new(view));
        lab.engine.go_on(lab.now);
    }

    pub(super) fn of(&mut self, node: u16) -> &mut EngineLab {
        &mut self.nodes[usize::from(node) - 1]
    }

    pub(super) fn slot(node: u16) -> Peer {
        Peer(node as u8 - 1)
    }

    /// Returns the records that `from` has not yet sent to `to`, and advances the cursor past them.
    pub(super) fn read(&mut self, from: u16, to: u16) -> Vec<SentNews> {
        let now = self.of(from).now;
        let mut cursor = self.cursors[usize::from(from) - 1][usize::from(to) - 1];
        let engine = &self.of(from).engine;
        let mut received = Vec::new();
        while cursor < engine.book.log_head() {
            match engine.book.next_change(&mut cursor, now).unwrap() {
                Some(Change::Session(slot)) => {
                    received.push(SentNews::Copy(engine.book.copy(slot, now).unwrap()))
                }
                Some(Change::End(end)) => received.push(SentNews::End(end)),
                None => (),
            }
        }
        self.cursors[usize::from(from) - 1][usize::from(to) - 1] = cursor;
        received
    }

    /// Applies a record from node `from` on node `to`.
    pub(super) fn apply(&mut self, from: u16, to: u16, received: &SentNews) -> Applied {
        let mark = self.mark;
        let lab = self.of(to);
        let applied = match received {
            SentNews::Copy(copy) => {
                lab.engine.book.apply_copy(EngineCluster::slot(from), boot(from), mark, copy, lab.now)
            }
            SentNews::End(end) => {
                lab.engine.book.apply_end(EngineCluster::slot(from), boot(from), end, lab.now)
            }
        };
        lab.engine.go_on(lab.now);
        applied
    }

    /// Exchanges records among all nodes until none are pending.
    pub(super) fn talk(&mut self) {
        for _ in 0..100 {
            let mut said = 0;
            for from in 1..=self.nodes.len() as u16 {
                for to in (1..=self.nodes.len() as u16).filter(|to| *to != from) {
                    for received in self.read(from, to) {
                        said += 1;
                        self.apply(from, to, &received);
                    }
                }
            }
            if said == 0 {
                return;
            }
        }
        panic!("the nodes never stop talking");
    }

    /// Advances the clock on all nodes. Every 10 ms, it runs the sweep, exchanges records and resolves idle
    /// queries.
    pub(super) fn wait_ms(&mut self, ms: u64) {
        for _ in 0..ms / 10 {
            for lab in &mut self.nodes {
                lab.wait_ms(10);
            }
            self.talk();
            self.ask();
        }
    }

    /// Delivers every pending idle query to all peers, and then completes it on the owner.
    pub(super) fn ask(&mut self) {
        for owner in 1..=self.nodes.len() as u16 {
            let mut questions = Vec::new();
            self.of(owner).engine.book.take_questions(usize::MAX, &mut questions);
            if questions.is_empty() {
                continue;
            }
            for to in (1..=self.nodes.len() as u16).filter(|to| *to != owner) {
                let lab = self.of(to);
                questions.iter().for_each(|(_, q)| lab.engine.book.answer(q, lab.now));
            }
            self.talk();
            let lab = self.of(owner);
            questions.iter().for_each(|(slot, q)| lab.engine.book.settle(*slot, q.id, lab.now));
        }
        self.talk();
    }

    /// Returns the number of sessions on each node.
    pub(super) fn counts(&self) -> Vec<usize> {
        self.nodes.iter().map(|lab| lab.sessions().len()).collect()
    }

    /// Returns, for each node, the session fields on which all nodes must agree, sorted by session ID.
    pub(super) fn fields(&self) -> Vec<Vec<SessionFields>> {
        let of = |lab: &EngineLab| {
            let mut all = Vec::new();
            for bucket in 0..VERIFY_BUCKETS {
                lab.engine.book.verify_bucket(bucket, 0, u32::MAX, lab.now, &mut all, &mut Vec::new());
            }
            all.sort_by_key(|f| f.id);
            all
        };
        self.nodes.iter().map(of).collect()
    }
}

/// A replication record: a session update or a deletion.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum SentNews {
    Copy(crate::session::copy::SessionCopy),
    End(crate::session::copy::EndNote),
}
