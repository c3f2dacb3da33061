//! The Raft thread, which owns the Raft member and its store. Once the member has started, no other thread
//! blocks on the store's disk I/O.

use super::MembershipState;
use crate::clock::since_boot;
use crate::member::counters::count;
use crate::member::input::ThreadInput;
use crate::member::shared::{MemberShared, unix_ms};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Instant;
use tidegate_sync::cluster::{ClusterState, Command, NodeId, Proposal, RequestId};
use tidegate_sync::raft::{
    DriveOutput, RaftMember, RaftRole, RaftStatus, ReadId, StepError, Store, StoreError,
};
use tokio::sync::oneshot;

/// Capacity of the Raft thread's input queue.
pub(crate) const QUEUE: usize = 4_096;
/// Number of inputs processed per loop iteration before the thread handles ticks and disk writes.
const TURN: usize = 256;
/// Maximum number of linearizable reads awaiting the leader's confirmation. Further reads are dropped, and
/// their callers retry.
const READS: usize = 1_024;

/// Drop guard that clears the published leader and quorum when the Raft thread exits. If the thread panicked,
/// the guard also reports the failure, so that the member does not stop responding silently.
struct ThreadEnd(Arc<MemberShared>);

impl Drop for ThreadEnd {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let message = "the Raft thread crashed. This node keeps forwarding with the last agreed policy, \
                           but cannot vote or accept changes. Restart the daemon, and include its log in a \
                           bug report";
            self.0.store_failed(message.to_owned());
        }
        self.0.no_part();
    }
}

/// State owned by the Raft thread.
pub(crate) struct RaftThread<S: Store> {
    replica: RaftMember<S>,
    shared: Arc<MemberShared>,
    input: Receiver<ThreadInput>,
    reads: BTreeMap<ReadId, oneshot::Sender<Arc<ClusterState>>>,
    next_read: u64,
    /// Set when a message from the leader shows that the store has lost acknowledged entries. The thread then
    /// exits.
    lost: Option<StoreError>,
    /// The request ID and time of the pending housekeeping proposal, if any. The leader makes these proposals
    /// by itself, for example to change the voters.
    tidied: Option<(RequestId, Instant)>,
    next_tick: Instant,
}

impl<S: Store + Send + 'static> RaftThread<S> {
    /// Spawns the thread, which runs until the member stops. The store is released when the thread exits.
    pub(crate) fn spawn(
        replica: RaftMember<S>,
        shared: Arc<MemberShared>,
        input: Receiver<ThreadInput>,
    ) -> std::io::Result<std::thread::JoinHandle<()>> {
        let next_tick = Instant::now() + shared.options.tick;
        let (reads, tidied) = (BTreeMap::new(), None);
        let thread =
            RaftThread { replica, shared, input, reads, next_read: 0, lost: None, tidied, next_tick };
        std::thread::Builder::new().name("tidegate-raft".to_owned()).spawn(move || thread.run())
    }

    fn run(mut self) {
        let _end = ThreadEnd(self.shared.clone());
        self.publish_status();
        while !self.shared.halt.load(Ordering::Acquire) {
            if !self.take_inputs() {
                break;
            }
            self.tick();
            let driven = self.lost.take().map_or_else(|| self.drive(), Err);
            if let Err(error) = driven {
                self.failed(&error);
                break;
            }
        }
        // Pending reads and proposals fail when their reply channels are dropped.
    }

    /// Waits for input until the next tick is due, and processes one batch. Returns false if all senders are
    /// gone.
    fn take_inputs(&mut self) -> bool {
        let wait = self.next_tick.saturating_duration_since(Instant::now());
        let mut next = match self.input.recv_timeout(wait) {
            Ok(input) => Some(input),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return false,
        };
        for _ in 0..TURN {
            let Some(input) = next.take() else { break };
            self.take(input);
            next = self.input.try_recv().ok();
        }
        if let Some(input) = next {
            self.take(input);
        }
        true
    }

    fn take(&mut self, input: ThreadInput) {
        match input {
            ThreadInput::Step { from, message } => {
                if let Err(error) = self.replica.step(&message, from) {
                    count(&self.shared.counting.messages_refused);
                    if let StepError::Lost { counted, last } = error {
                        // The node may have forgotten votes and acknowledged entries, so it must not vote or
                        // acknowledge again.
                        self.lost = Some(StoreError::Corrupt(format!(
                            "Raft log entries are missing, probably because the Raft store was replaced \
                             with an older copy. The Raft log ends at entry {last}, but this node had \
                             acknowledged entries up to {counted} to the Raft leader (node {from})"
                        )));
                    }
                    if let Some(held) = self.shared.may_log(&format!("step from {from}")) {
                        tracing::warn!("a Raft message from node {from} was refused: {error}{held}");
                    }
                }
            }
            ThreadInput::Propose { proposal, reply } => {
                let _ = reply.send(self.replica.propose(&proposal));
            }
            ThreadInput::Read { reply } => {
                self.reads.retain(|_, reply| !reply.is_closed());
                self.next_read += 1;
                let id = ReadId(self.next_read);
                if self.reads.len() < READS && self.replica.read_index(id).is_ok() {
                    self.reads.insert(id, reply);
                }
            }
            ThreadInput::Transfer => {
                if let Some(to) = self.replica.successor() {
                    self.replica.transfer_leader(to);
                }
            }
            ThreadInput::Unreachable(peer) => self.replica.report_all_lost(peer),
        }
    }

    /// Runs at most two of the ticks that are due. Any further ticks missed during a disk or CPU stall are
    /// skipped, because the messages that peers sent in the meantime have not been read yet.
    fn tick(&mut self) {
        let (now, tick) = (Instant::now(), self.shared.options.tick);
        for _ in 0..2 {
            if now < self.next_tick {
                return;
            }
            self.next_tick += tick;
            self.replica.tick();
            self.tidy(now);
        }
        if self.next_tick < now {
            self.next_tick = now + tick;
        }
    }

    /// Proposes the next housekeeping command if this member is the leader: advancing a commit-confirm
    /// countdown, retiring the old CA, changing the voters or raising the cluster format. Proposes nothing
    /// until the previous such proposal has an outcome or is 40 ticks old.
    fn tidy(&mut self, now: Instant) {
        if let Some((id, since)) = self.tidied {
            let answered = self.replica.state().is_some_and(|s| s.answer(&id).is_some());
            if !answered && now.duration_since(since) < self.shared.options.tick * 40 {
                return;
            }
            self.tidied = None;
        }
        let speaks = |id| self.shared.peers.spoken_by(id);
        let now_ms = u64::try_from(since_boot().as_millis()).unwrap_or(u64::MAX);
        let Some(command) = self.replica.tidy(now_ms, speaks) else { return };
        self.propose_own(command, now);
    }

    fn propose_own(&mut self, command: Command, now: Instant) {
        let id = RequestId(rand::random());
        let (by, via) = ("the cluster".to_owned(), self.replica.id());
        let proposal = Proposal { id, by, via, at_unix_ms: unix_ms(), command };
        if self.replica.propose(&proposal).is_ok() {
            self.tidied = Some((id, now));
        }
    }

    /// Performs pending Raft work: persists the log, sends messages, publishes the new state and answers
    /// reads.
    fn drive(&mut self) -> Result<(), StoreError> {
        let shared = self.shared.clone();
        let mut lost = Vec::new();
        let mut send = |to: NodeId, message: Vec<u8>| {
            if let Err(message) = shared.peers.send(to, message, &shared.counting) {
                lost.push((to, message));
            }
        };
        let output = self.replica.drive_early(&mut send)?;
        let DriveOutput { messages, answers: _, reads, state_changed, role_changed } = output;
        for (to, message) in messages {
            send(to, message);
        }
        if state_changed && let Some(state) = self.replica.state() {
            // Update the membership used by TLS handshakes first. Publish the state before answering reads,
            // so that a reader never sees an older state than its read returned.
            self.shared.follow_membership(state);
            self.shared.state.send_replace(state.clone());
            if state.removed.contains_key(&self.shared.id) {
                self.shared.is_out(MembershipState::Removed { told_by: None });
            }
        }
        for (id, _index) in reads {
            if let (Some(reply), Some(state)) = (self.reads.remove(&id), self.replica.state()) {
                let _ = reply.send(state.clone());
            }
        }
        if role_changed {
            self.reads.clear();
        }
        for (to, message) in lost {
            self.replica.report_lost(to, &message);
        }
        self.publish_status();
        Ok(())
    }

    fn publish_status(&mut self) {
        let status = self.replica.status();
        self.shared.status.send_if_modified(|last| {
            if *last == status {
                return false;
            }
            self.note_role(last, &status);
            *last = status;
            true
        });
    }

    fn note_role(&self, last: &RaftStatus, now: &RaftStatus) {
        if now.term != last.term {
            count(&self.shared.counting.elections);
        }
        if (last.leader, last.role) == (now.leader, now.role) || now.role == RaftRole::Candidate {
            return;
        }
        match now.leader {
            Some(leader) if leader == now.id => {
                tracing::info!("this node is now the Raft leader (term {})", now.term)
            }
            Some(leader) => tracing::info!("node {leader} is now the Raft leader (term {})", now.term),
            None if last.leader.is_some() => {
                tracing::warn!("this node no longer has contact with a Raft leader (term {})", now.term)
            }
            None => {}
        }
    }

    /// Reports a store failure. No message that depended on the failed write has been sent. The node keeps
    /// forwarding, but no longer takes part in Raft.
    fn failed(&mut self, error: &StoreError) {
        let remedy = crate::store::remedy(error);
        let message = format!(
            "{error}. This node keeps forwarding with the last agreed policy, but cannot vote or accept \
             changes. To fix this, {remedy}"
        );
        self.shared.store_failed(message);
    }
}
