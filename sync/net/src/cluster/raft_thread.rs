//! The Raft thread, which owns the Raft member and its store. Once the member has started, no other thread
//! blocks on the store's disk I/O.

use super::{MemberOptions, MembershipState, lost_changes};
use crate::clock::time_since_system_boot;
use crate::identity::IdentityDirectory;
use crate::member::counters::increment;
use crate::member::exclusion_marker;
use crate::member::input::RaftInput;
use crate::member::shared::SharedMemberState;
use crate::store::RaftStore;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};
use tidegate_sync::cluster::{ClusterState, Command, NodeId, Proposal, RequestId};
use tidegate_sync::raft::{
    DriveOutput, RaftConfig, RaftMember, RaftOpenError, RaftRole, RaftStatus, ReadId, SavedLoss, StepError,
    StoreError,
};
use tidegate_util::{lock, unix_ms};
use tokio::sync::oneshot;

/// Capacity of the Raft thread's input queue.
pub(crate) const INPUT_QUEUE_CAPACITY: usize = 4_096;
/// Number of inputs processed per loop iteration before the thread handles ticks and disk writes.
const MAX_INPUTS_PER_LOOP_ITERATION: usize = 256;
/// Maximum number of linearizable reads awaiting the leader's confirmation. Further reads are dropped, and
/// their callers retry.
const MAX_PENDING_LINEARIZABLE_READS: usize = 1_024;
/// Interval between attempts to reopen the store while its disk is full.
const REOPEN_INTERVAL: Duration = Duration::from_secs(5);

pub(super) fn open_raft_member(
    node: NodeId,
    store: RaftStore,
    directory: &IdentityDirectory,
    options: &MemberOptions,
) -> Result<RaftMember<RaftStore>, RaftOpenError> {
    let config = RaftConfig {
        election_ticks: options.election_ticks,
        heartbeat_ticks: options.heartbeat_ticks,
        saved_loss: exclusion_marker::load_loss(directory),
        ..RaftConfig::new(node, rand::random())
    };
    let mut member = RaftMember::open(config, store)?;
    // Apply the entries known to be committed, so that the first published policy is the last committed one.
    member.drive()?;
    Ok(member)
}

/// Drop guard that clears the published leader and quorum when the Raft thread exits. If the thread panicked,
/// the guard also reports the failure, so that the member does not stop responding silently.
struct ThreadExitGuard(Arc<SharedMemberState>);

impl Drop for ThreadExitGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let message = "the Raft thread crashed. This node keeps forwarding with the last agreed policy, \
                           but cannot vote or accept changes. Restart the daemon, and include its log in a \
                           bug report";
            self.0.mark_store_failed(message.to_owned(), false);
        }
        self.0.clear_raft_status();
    }
}

/// State owned by the Raft thread.
pub(crate) struct RaftThread {
    raft_member: RaftMember<RaftStore>,
    shared: Arc<SharedMemberState>,
    input_receiver: Receiver<RaftInput>,
    pending_reads: BTreeMap<ReadId, oneshot::Sender<Arc<ClusterState>>>,
    last_read_id: u64,
    /// The request ID and time of the pending housekeeping proposal, if any. The leader makes these proposals
    /// by itself, for example to change the voters.
    pending_housekeeping_proposal: Option<(RequestId, Instant)>,
    next_tick: Instant,
    /// The loss of changes that was last saved, and the message that was last published for it.
    reported_loss: (Option<SavedLoss>, Option<String>),
}

impl RaftThread {
    /// Spawns the thread, which runs until the member stops. The store is released when the thread exits.
    pub(crate) fn spawn(
        raft_member: RaftMember<RaftStore>,
        shared: Arc<SharedMemberState>,
        input_receiver: Receiver<RaftInput>,
    ) -> std::io::Result<std::thread::JoinHandle<()>> {
        let next_tick = Instant::now() + shared.options.tick_interval;
        let (pending_reads, pending_housekeeping_proposal) = (BTreeMap::new(), None);
        let mut thread = RaftThread {
            reported_loss: (raft_member.loss().saved(), None),
            raft_member,
            shared,
            input_receiver,
            pending_reads,
            last_read_id: 0,
            pending_housekeeping_proposal,
            next_tick,
        };
        thread.report_loss();
        std::thread::Builder::new().name("tidegate-raft".to_owned()).spawn(move || thread.run())
    }

    fn run(mut self) {
        let _exit_guard = ThreadExitGuard(self.shared.clone());
        self.publish_status();
        while !self.shared.stop_raft.load(Ordering::Acquire) {
            if !self.process_inputs() {
                break;
            }
            self.run_due_ticks();
            if let Err(error) = self.process_pending_raft_work() {
                report_store_failure(&self.shared, &error);
                if !matches!(error, StoreError::Full(_)) {
                    break;
                }
                self.shared.clear_raft_status();
                self.pending_reads.clear();
                // As in a restart, nothing in memory survives the failed write.
                drop(self.raft_member);
                let Some(reopened) = reopen_when_space_returns(&self.shared, &self.input_receiver) else {
                    break;
                };
                self.raft_member = reopened;
                self.publish_cluster_state();
                self.shared.mark_recovered("the disk has space again: this node has reopened its Raft store");
                self.reported_loss.1 = None;
            }
        }
        // Pending reads and proposals fail when their reply channels are dropped.
    }

    /// Waits for input until the next tick is due, and processes one batch. Returns false if all senders are
    /// gone.
    fn process_inputs(&mut self) -> bool {
        let wait = self.next_tick.saturating_duration_since(Instant::now());
        let mut next = match self.input_receiver.recv_timeout(wait) {
            Ok(input) => Some(input),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return false,
        };
        for _ in 0..MAX_INPUTS_PER_LOOP_ITERATION {
            let Some(input) = next.take() else { break };
            self.handle_input(input);
            next = self.input_receiver.try_recv().ok();
        }
        if let Some(input) = next {
            self.handle_input(input);
        }
        true
    }

    fn handle_input(&mut self, input: RaftInput) {
        match input {
            RaftInput::Step { from, message } => {
                if let Err(error) = self.raft_member.step(&message, from) {
                    increment(&self.shared.counters.messages_refused);
                    if matches!(error, StepError::HistoryDiffers { .. }) {
                        lock(&self.shared.peers_with_different_state).insert(from);
                    }
                    if let Some(suppressed) = self.shared.try_acquire_log_suffix(&format!("step from {from}"))
                    {
                        tracing::warn!("a Raft message from node {from} was refused: {error}{suppressed}");
                    }
                }
            }
            RaftInput::Propose { proposal, reply } => {
                let _ = reply.send(self.raft_member.propose(&proposal));
            }
            RaftInput::Read { reply } => {
                self.pending_reads.retain(|_, reply| !reply.is_closed());
                self.last_read_id += 1;
                let id = ReadId(self.last_read_id);
                if self.pending_reads.len() < MAX_PENDING_LINEARIZABLE_READS
                    && self.raft_member.read_index(id).is_ok()
                {
                    self.pending_reads.insert(id, reply);
                }
            }
            RaftInput::TransferLeadership => {
                if let Some(to) = self.raft_member.leadership_successor() {
                    self.raft_member.transfer_leader(to);
                }
            }
            RaftInput::PeerUnreachable(peer) => self.raft_member.report_all_messages_lost(peer),
        }
    }

    /// Runs at most two of the ticks that are due. Any further ticks missed during a disk or CPU stall are
    /// skipped, because the messages that peers sent in the meantime have not been read yet.
    fn run_due_ticks(&mut self) {
        let (now, tick) = (Instant::now(), self.shared.options.tick_interval);
        for _ in 0..2 {
            if now < self.next_tick {
                return;
            }
            self.next_tick += tick;
            self.raft_member.tick();
            self.run_housekeeping(now);
        }
        if self.next_tick < now {
            self.next_tick = now + tick;
        }
    }

    /// Proposes the next housekeeping command if this member is the leader: advancing a commit-confirm
    /// countdown, retiring the old CA, changing the voters or raising the cluster format. Proposes nothing
    /// until the previous such proposal has an outcome or is 40 ticks old.
    fn run_housekeeping(&mut self, now: Instant) {
        if let Some((id, proposed_at)) = self.pending_housekeeping_proposal {
            let has_outcome =
                self.raft_member.applied_cluster_state().is_some_and(|s| s.proposal_outcome(&id).is_some());
            if !has_outcome && now.duration_since(proposed_at) < self.shared.options.tick_interval * 40 {
                return;
            }
            self.pending_housekeeping_proposal = None;
        }
        let supported_format = |id| self.shared.peers.newest_supported_format(id);
        let now_ms = u64::try_from(time_since_system_boot().as_millis()).unwrap_or(u64::MAX);
        let Some(command) = self.raft_member.next_housekeeping_command(now_ms, supported_format) else {
            return;
        };
        self.propose_housekeeping(command, now);
    }

    fn propose_housekeeping(&mut self, command: Command, now: Instant) {
        let id = RequestId(rand::random());
        let (requester, via) = ("the cluster".to_owned(), self.raft_member.id());
        let proposal =
            Proposal { id, requested_by: requester, via_node: via, at_unix_ms: unix_ms(), command };
        if self.raft_member.propose(&proposal).is_ok() {
            self.pending_housekeeping_proposal = Some((id, now));
        }
    }

    /// Performs pending Raft work: persists the log, sends messages, publishes the new state and answers
    /// reads.
    fn process_pending_raft_work(&mut self) -> Result<(), StoreError> {
        let shared = self.shared.clone();
        let mut unsent = Vec::new();
        let mut send = |to: NodeId, message: Vec<u8>| {
            if let Err(message) = shared.peers.send_raft_message(to, message, &shared.counters) {
                unsent.push((to, message));
            }
        };
        self.report_loss();
        let output = self.raft_member.drive_with_early_send(&mut send)?;
        let DriveOutput {
            outgoing_messages,
            proposal_outcomes: _,
            ready_reads_with_indices,
            state_changed,
            role_changed,
        } = output;
        for (to, message) in outgoing_messages {
            send(to, message);
        }
        // Publish the state before answering reads, so that a reader never sees an older state than its read returned.
        if state_changed {
            self.publish_cluster_state();
        }
        for (id, _index) in ready_reads_with_indices {
            if let (Some(reply), Some(state)) =
                (self.pending_reads.remove(&id), self.raft_member.applied_cluster_state())
            {
                let _ = reply.send(state.clone());
            }
        }
        if role_changed {
            self.pending_reads.clear();
        }
        for (to, message) in unsent {
            self.raft_member.report_message_lost(to, &message);
        }
        self.publish_status();
        Ok(())
    }

    fn report_loss(&mut self) {
        let (shared, loss) = (&self.shared, self.raft_member.loss());
        let (saved, message) = (loss.saved(), lost_changes::describe(shared, loss));
        if saved != self.reported_loss.0 {
            exclusion_marker::save_loss(
                &shared.identity_directory,
                saved,
                message.as_deref().unwrap_or_default(),
            );
        }
        match &message {
            _ if message == self.reported_loss.1 => {}
            Some(message) => shared.mark_store_failed(message.clone(), true),
            None => shared.mark_recovered("this node lacks no committed change any more"),
        }
        self.reported_loss = (saved, message);
    }

    fn publish_cluster_state(&self) {
        // A reopened store may not have recorded the latest commit index.
        let published_index: u64 = self.shared.cluster_state.borrow().applied_index;
        let Some(state) =
            self.raft_member.applied_cluster_state().filter(|it| it.applied_index >= published_index)
        else {
            return;
        };
        // Update the membership used by TLS handshakes first.
        self.shared.update_tls_membership(state);
        self.shared.cluster_state.send_replace(state.clone());
        if state.removed_members.contains_key(&self.shared.id) {
            self.shared.mark_removed_or_fenced(MembershipState::Removed { reported_by: None });
        }
    }

    fn publish_status(&mut self) {
        let status = self.raft_member.status();
        self.shared.raft_status.send_if_modified(|last| {
            if *last == status {
                return false;
            }
            self.log_role_change(last, &status);
            *last = status;
            true
        });
    }

    fn log_role_change(&self, last: &RaftStatus, current: &RaftStatus) {
        if current.term != last.term {
            increment(&self.shared.counters.raft_term_changes);
        }
        if (last.leader, last.role) == (current.leader, current.role) || current.role == RaftRole::Candidate {
            return;
        }
        match current.leader {
            Some(leader) if leader == current.id => {
                tracing::info!("this node is now the Raft leader (term {})", current.term)
            }
            Some(leader) => tracing::info!("node {leader} is now the Raft leader (term {})", current.term),
            None if last.leader.is_some() => {
                tracing::warn!("this node no longer has contact with a Raft leader (term {})", current.term)
            }
            None => {}
        }
    }
}

/// Reports a store failure. No message that depended on the failed write has been sent.
fn report_store_failure(shared: &SharedMemberState, error: &StoreError) {
    let fix: &str = match error {
        StoreError::Full(_) => "free up disk space; the node then recovers by itself",
        _ => crate::store::suggested_fix(error),
    };
    let message = format!(
        "{error}. This node keeps forwarding with the last agreed policy, but cannot vote or accept \
         changes. To fix this, {fix}"
    );
    shared.mark_store_failed(message, false);
}

/// Discards all input until the store can be reopened. Returns `None` if the member stops, or if the store has
/// another fault than a full disk.
fn reopen_when_space_returns(
    shared: &SharedMemberState,
    input: &Receiver<RaftInput>,
) -> Option<RaftMember<RaftStore>> {
    let mut locked_file = RaftStore::lock_file(&shared.identity_directory.raft_store_path());
    let mut last_attempt_at: Instant = Instant::now();
    let error: StoreError = loop {
        if shared.stop_raft.load(Ordering::Acquire) {
            return None;
        }
        drop(input.recv_timeout(shared.options.tick_interval));
        if last_attempt_at.elapsed() < REOPEN_INTERVAL {
            continue;
        }
        // A child process can hold the old lock until it executes its program.
        locked_file =
            locked_file.or_else(|_| RaftStore::lock_file(&shared.identity_directory.raft_store_path()));
        let store: Result<RaftStore, StoreError> = match &locked_file {
            Ok(file) => RaftStore::reopen_after_full_disk(file),
            Err(error) => break StoreError::Io(error.to_string()),
        };
        match store
            .map_err(RaftOpenError::Store)
            .and_then(|it| open_raft_member(shared.id, it, &shared.identity_directory, &shared.options))
        {
            Ok(member) => return Some(member),
            Err(RaftOpenError::Store(StoreError::Full(_))) => last_attempt_at = Instant::now(),
            Err(RaftOpenError::Store(error)) => break error,
            Err(error) => break StoreError::Corrupt(error.to_string()),
        }
    };
    report_store_failure(shared, &error);
    None
}
