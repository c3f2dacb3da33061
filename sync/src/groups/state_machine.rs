//! The state machine for one redundancy group on one node: takeover, handover and preemption.

use super::claim::{ActiveNodeClaim, ClaimReason, penalty};
use super::probe::{FAST_ADDRESS_PROBE_SCHEDULE, ProbeSchedule, ProbeState, SLOW_PROBE_SCHEDULE};
use super::rank::{CandidateRank, ElectionPlace, ForwardingLoss};
use super::sharing::SharingMachine;
use super::{ElectionClusterView, ElectionInputs, QuorumDecision};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;

/// Minimum time after a claim before the active node hands the group over because of its health, a drain or a
/// priority of 0. Dampens link flapping.
const HANDOVER_HOLD_DOWN_MS: u64 = 1_000;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct GroupStateMachine {
    pub(super) winning_claim: ActiveNodeClaim,
    /// The previous active node.
    pub(super) previous_active: Option<NodeIncarnation>,
    /// Time at which the current claim was adopted.
    claim_adopted_at: Option<Now>,
    /// Time since which the group has had no reachable active node.
    without_active_node_since: Option<Now>,
    /// Time that the group had been without a reachable active node when the active node last changed, in ms.
    pub(super) last_vacancy_duration_ms: u64,
    /// True during a handover. This node keeps answering for the addresses until the target advertises the
    /// new claim.
    is_handing_over: bool,
    /// The preemption candidate: an eligible node with a higher priority, and the time since which it has
    /// qualified.
    preempt_candidate_and_since: Option<(u16, Now)>,
    /// True while this node has the winning claim but another node still advertises itself as active.
    has_dual_active_conflict: bool,
    /// True if the addresses must be announced again.
    pub(super) needs_address_announcement: bool,
    /// The claim at the time this node last started or stopped answering for the addresses, or `None` if that
    /// claim did not name this node.
    pub(super) last_own_claim: Option<ActiveNodeClaim>,
    /// Announcement sequence number. Nonzero while this node answers for the addresses.
    pub(super) address_announcement_seq: u32,
    /// True if quorum and probe results currently allow this node to be active.
    pub(super) may_be_active: bool,
    pub(super) probe_state: ProbeState,
    pub(super) sharing: SharingMachine,
    /// True if probes were known to work before this node had to start relying on them.
    were_probes_known_to_work: bool,
    /// Time since which this node has relied on probes, because heartbeats cannot determine the active node.
    probing_since: Option<Now>,
    /// True if this node took over while relying on probes, or just before, or has yielded to another node
    /// since. Such a node stops answering for the addresses as soon as another node answers one probe.
    yields_on_first_probe_reply: bool,
    /// Time at which this node stopped relying on probes. An active node that is still unreachable gets a
    /// grace period from this time, because it may reappear shortly.
    probing_ended_at: Option<Now>,
}

/// A node that is considered as the group's active node.
#[derive(Clone, Copy, Debug)]
struct ElectionCandidate {
    id: NodeIncarnation,
    in_sync: bool,
    priority: u8,
    health_penalty: u8,
    /// What the node cannot forward, regardless of a local drain.
    loss: ForwardingLoss,
    has_role_fault: bool,
}

impl ElectionCandidate {
    fn is_eligible(&self) -> bool {
        self.priority > 0 && self.health_penalty < penalty::DRAINED
    }

    fn place(&self) -> ElectionPlace {
        ElectionPlace::new(self.loss, self.health_penalty, self.priority, self.id.node)
    }
}

impl GroupStateMachine {
    /// Returns true if the claim names this node, or if this node is still handing the group over. Does not
    /// check `may_be_active`.
    pub(super) fn is_assigned_to(&self, local_id: NodeIncarnation) -> bool {
        self.winning_claim.active_node == Some(local_id) || self.is_handing_over
    }

    /// Adopts `claim` as the current claim, and resets the state that depended on the previous one.
    pub(super) fn adopt_claim(&mut self, claim: ActiveNodeClaim, now: Now) {
        if claim.active_node != self.winning_claim.active_node {
            self.previous_active = self.winning_claim.active_node;
            self.last_vacancy_duration_ms =
                self.without_active_node_since.map_or(0, |since| now.ms_since(since));
        }
        (self.winning_claim, self.claim_adopted_at) = (claim, Some(now));
        (
            self.without_active_node_since,
            self.preempt_candidate_and_since,
            self.is_handing_over,
            self.probing_ended_at,
        ) = (None, None, false, None);
        // Probes are not yet known to reach the new active node.
        self.probe_state.reset();
    }

    /// Starts a handover to node `target`, unless that node is unreachable or already active. This node keeps
    /// answering for the addresses until the target has taken over.
    pub(super) fn start_handover(
        &mut self,
        target: u16,
        reason: ClaimReason,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        let Some(target) = view.live_peers.iter().map(|peer| peer.id).find(|it| it.node == target) else {
            return;
        };
        if self.winning_claim.active_node != Some(target) {
            let is_manual_switchover = reason == ClaimReason::Operator;
            self.adopt_claim(
                ActiveNodeClaim { is_manual_switchover, ..self.winning_claim.next(Some(target), reason) },
                now,
            );
            self.is_handing_over = true;
        }
    }

    /// Runs one step of the state machine. `has_seen_all` is true if every other node has been reachable at
    /// least once since this node started.
    pub(super) fn run_election_step(
        &mut self,
        local_id: NodeIncarnation,
        inputs: &ElectionInputs,
        quorum: QuorumDecision,
        has_seen_all: bool,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        self.merge_adverts(local_id, inputs.group, view, now);
        self.may_be_active = self.evaluate_may_be_active(local_id, inputs.group, quorum, view, now);
        let ElectionInputs { priority, health_penalty, .. } = *inputs;
        let rank: Option<&CandidateRank> =
            CandidateRank::find(view.candidate_ranks, inputs.group, local_id.node);
        let undrained_penalty: u8 =
            if health_penalty == penalty::DRAINED { inputs.penalty_without_drain } else { health_penalty };
        let local = ElectionCandidate {
            id: local_id,
            in_sync: view.in_sync,
            priority,
            health_penalty,
            loss: ForwardingLoss::new(undrained_penalty, rank),
            has_role_fault: rank.is_some_and(|rank| rank.has_role_fault),
        };
        let may_act = self.may_be_active && !view.has_just_resumed_from_stall(now);
        if self.is_handing_over {
            self.complete_or_abort_handover(local_id, inputs.group, view, now);
        } else if self.winning_claim.active_node == Some(local_id) {
            if may_act {
                self.hand_over_if_needed(&local, inputs, view, now);
            }
        } else if self.winning_claim.active_node.is_some_and(|it| view.is_alive(it)) {
            (self.without_active_node_since, self.probing_ended_at) = (None, None);
        } else {
            let since = *self.without_active_node_since.get_or_insert(now);
            // Probe before taking over if heartbeats are inconclusive. A node that has never been reachable
            // may have been active all along. If other peers time out together with the active node, the
            // cause is a partition and the active node is probably still running.
            let may_reappear =
                self.probing_ended_at.is_some_and(|at| now.ms_since(at) < view.missing_member_timeout_ms);
            let is_single_failure =
                view.has_fresh_heartbeats || 2 * now.ms_since(since) >= view.failure_detection_ms;
            let is_probing = self.probing_since.is_some();
            let is_free = has_seen_all && is_single_failure && !may_reappear
                || is_probing
                || self.probe_state.probe_until_addresses_free(
                    SLOW_PROBE_SCHEDULE,
                    &view.probe_observations_for(inputs.group),
                    now,
                );
            if may_act && local.is_eligible() && is_free {
                self.take_over_if_due(&local, inputs.group, now.ms_since(since), view, now);
                self.yields_on_first_probe_reply |=
                    is_probing && self.winning_claim.active_node == Some(local_id);
            }
        }
    }

    /// Returns true if this node may be active, and updates the probe state.
    ///
    /// The quorum decision applies while another node is active and reachable, or while this node has
    /// quorum and is not isolated. A node that is already answering may then continue even without quorum.
    /// Otherwise, probes decide where their result is reliable: an active node stays active until it detects
    /// another one, and a standby may take over if no node answers.
    fn evaluate_may_be_active(
        &mut self,
        local_id: NodeIncarnation,
        group: GroupId,
        quorum: QuorumDecision,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) -> bool {
        let segment = view.probe_observations_for(group);
        let is_active_reachable =
            self.winning_claim.active_node.is_some_and(|it| it != local_id && view.is_alive(it));
        if is_active_reachable || quorum == QuorumDecision::HasQuorum && !view.is_alone() {
            if self.probing_since.take().is_some() {
                self.probe_state.reset();
                self.probing_ended_at =
                    self.winning_claim.active_node.filter(|it| *it != local_id).map(|_| now);
                // Hosts may have learned another node's MAC address in the meantime.
                self.needs_address_announcement = true;
            }
            (self.were_probes_known_to_work, self.yields_on_first_probe_reply) =
                (segment.are_probes_known_to_work, false);
            if is_active_reachable {
                self.probe_state.schedule_periodic_standby_probe(self.were_probes_known_to_work, now);
            }
            return quorum != QuorumDecision::NoQuorum || self.address_announcement_seq != 0;
        }
        // True if a reachable node has just handed the group to this node. That node keeps answering until it
        // sees this node advertise the claim.
        let is_handover_target = self.winning_claim.active_node == Some(local_id)
            && self.last_own_claim != Some(self.winning_claim)
            && self.previous_active.is_some_and(|it| view.is_alive(it));
        if self.probing_since.is_none() {
            self.probe_state.reset();
            // In a partition, peers time out one by one. If the claim is recent, the group may have been
            // taken from the first of them, which may still be active.
            let is_recent_claim =
                self.claim_adopted_at.is_some_and(|at| now.ms_since(at) <= 2 * view.failure_detection_ms);
            self.yields_on_first_probe_reply = is_recent_claim && !is_handover_target;
        }
        let since = *self.probing_since.get_or_insert(now);
        // A forced takeover overrides the probe results, but not a loss of quorum.
        if self.winning_claim.active_node == Some(local_id)
            && self.winning_claim.reason == ClaimReason::Forced
        {
            return quorum != QuorumDecision::NoQuorum;
        }
        if quorum == QuorumDecision::NoQuorum && !self.were_probes_known_to_work {
            return false;
        }
        if self.address_announcement_seq != 0 || is_handover_target {
            // Look for an announcement by another active node. Start one detection time before probing began,
            // because that node may have detected the partition earlier. Ignore the first detection time
            // after the claim, when the node that handed the group over may still have announced it.
            let handover_end_ms = self.claim_adopted_at.map_or(0, |at| at.0 + view.failure_detection_ms);
            let window_start = Now(since.0.saturating_sub(view.failure_detection_ms).max(handover_end_ms));
            let was_taken_over = !self.yields_on_first_probe_reply
                && segment.other_node_announced_at.is_some_and(|at| at >= window_start);
            if !was_taken_over
                && !self.probe_state.probe_for_address_conflict(
                    self.yields_on_first_probe_reply,
                    &segment,
                    now,
                )
            {
                return true;
            }
            self.probe_state.reset();
            self.yields_on_first_probe_reply = true;
            return false;
        }
        let has_just_died = quorum != QuorumDecision::NoQuorum
            && self.winning_claim.active_node.is_some()
            && !self.yields_on_first_probe_reply
            && !self.probe_state.was_answered_by_other_node;
        // Several nodes may be probing. Nodes with higher IDs probe for longer, so that only one takes over.
        let lower_id_nodes = view.members.range(..local_id.node).count().min(16) as u8;
        let schedule = match has_just_died {
            true => FAST_ADDRESS_PROBE_SCHEDULE,
            false => ProbeSchedule {
                unanswered_probe_limit: SLOW_PROBE_SCHEDULE.unanswered_probe_limit + 2 * lower_id_nodes,
                ..SLOW_PROBE_SCHEDULE
            },
        };
        self.probe_state.probe_until_addresses_free(schedule, &segment, now)
    }

    /// Adopts any winning claim from the peers' advertisements, and tracks whether another node also
    /// considers itself active.
    fn merge_adverts(
        &mut self,
        local_id: NodeIncarnation,
        group: GroupId,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        for (_, advert) in view.group_adverts(group) {
            if advert.winning_claim.takes_precedence_over(&self.winning_claim) {
                self.adopt_claim(advert.winning_claim, now);
            }
        }
        let claims_itself = |node: u16, claim: &ActiveNodeClaim| {
            claim.active_node.is_some_and(|it| it.node == node && it != local_id)
        };
        let has_conflict = view.group_adverts(group).any(|(node, advert)| {
            claims_itself(node, &advert.winning_claim)
                && self.winning_claim.takes_precedence_over(&advert.winning_claim)
                && self.winning_claim.active_node == Some(local_id)
        });
        // Once the other node has released the group, announce again to correct the hosts that learned its
        // MAC address.
        self.needs_address_announcement |= self.has_dual_active_conflict && !has_conflict;
        self.has_dual_active_conflict = has_conflict;
    }

    /// Completes a handover when the target advertises the new claim. Takes the group back if the target
    /// becomes unreachable or does not respond within the detection time.
    fn complete_or_abort_handover(
        &mut self,
        local_id: NodeIncarnation,
        group: GroupId,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        let Some(target) = self.winning_claim.active_node else { return };
        let is_acknowledged =
            view.advert(target.node, group).is_some_and(|advert| advert.winning_claim == self.winning_claim);
        let is_late = self.claim_adopted_at.is_none_or(|at| now.ms_since(at) >= view.failure_detection_ms);
        if is_acknowledged {
            self.is_handing_over = false;
        } else if is_late || !view.is_alive(target) {
            self.adopt_claim(self.winning_claim.next(Some(local_id), ClaimReason::HandoverFailed), now);
        }
    }

    /// Runs on the active node, and hands the group over if health, a drain or preemption requires it.
    ///
    /// Only nodes that are in sync are eligible, but the active node does not give up the group merely
    /// because it is out of sync itself. A drain or preemption never moves the group to a node that would
    /// serve it worse, unless the daemon is shutting down.
    fn hand_over_if_needed(
        &mut self,
        local: &ElectionCandidate,
        inputs: &ElectionInputs,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        let eligible_peers =
            || peer_candidates(inputs.group, local.id, view).filter(|c| c.in_sync && c.is_eligible());
        let undrained_penalty = inputs.penalty_without_drain;
        let is_as_good = |c: &ElectionCandidate| {
            let is_worse = view.candidates_worse_than_local.contains(&(inputs.group, c.id.node));
            let has_no_more_issues: bool = c.health_penalty.max(penalty::MINOR_ISSUE) < undrained_penalty
                || c.health_penalty <= undrained_penalty.max(penalty::MINOR_ISSUE) && !is_worse;
            c.loss.essential_failures < local.loss.essential_failures
                || c.loss <= local.loss && has_no_more_issues
        };
        // A missing route alone is no reason here. It moves the group after a delay (`hand_over_for_missing_route`).
        let is_forced: bool = self.winning_claim.reason == ClaimReason::Forced;
        let has_fewer_failures = |c: &ElectionCandidate| {
            c.health_penalty < local.health_penalty && c.loss <= local.loss
                || c.loss.essential_failures < local.loss.essential_failures && !is_forced
        };
        let reason = match local.health_penalty {
            penalty::UNABLE_TO_SERVE => Some(ClaimReason::UnableToServe),
            penalty::DRAINED => Some(ClaimReason::Drained),
            _ if local.priority == 0 => Some(ClaimReason::Priority),
            0..=penalty::MINOR_ISSUE => None,
            _ => Some(ClaimReason::MonitorsFailed),
        };
        let would_fail_too = |c: &ElectionCandidate| local.has_role_fault && c.has_role_fault;
        let is_target = |c: &ElectionCandidate| match reason {
            Some(ClaimReason::Drained) => inputs.is_shutting_down || is_as_good(c),
            Some(ClaimReason::MonitorsFailed) => has_fewer_failures(c) && !would_fail_too(c),
            Some(ClaimReason::UnableToServe) => !would_fail_too(c),
            _ => true,
        };
        let best = eligible_peers().filter(is_target).min_by_key(ElectionCandidate::place);
        let reason = reason.filter(|reason| *reason != ClaimReason::MonitorsFailed || best.is_some());
        let is_hold_down_over =
            self.claim_adopted_at.is_none_or(|at| now.ms_since(at) >= HANDOVER_HOLD_DOWN_MS);
        match (reason, best) {
            (Some(reason), Some(best)) if is_hold_down_over => {
                return self.start_handover(best.id.node, reason, view, now);
            }
            // This node cannot serve the addresses, and no target is eligible. Release the group, so that any
            // node that later becomes eligible can take over.
            (Some(ClaimReason::UnableToServe), None) if eligible_peers().next().is_none() => {
                return self.adopt_claim(self.winning_claim.next(None, ClaimReason::UnableToServe), now);
            }
            _ => {}
        }
        let may_preempt = inputs.preempt && !self.winning_claim.is_manual_switchover && reason.is_none();
        let is_better = |c: &ElectionCandidate| {
            may_preempt
                && c.priority > local.priority
                && !c.has_role_fault
                && c.health_penalty <= local.health_penalty
                && is_as_good(c)
        };
        self.preempt_candidate_and_since =
            eligible_peers().filter(is_better).min_by_key(ElectionCandidate::place).map(|c| {
                let known = self.preempt_candidate_and_since.filter(|(node, _)| *node == c.id.node);
                known.unwrap_or((c.id.node, now))
            });
        if let Some((node, since)) = self.preempt_candidate_and_since
            && now.ms_since(since) >= inputs.preempt_delay_ms
        {
            self.start_handover(node, ClaimReason::Priority, view, now);
        }
    }

    /// Takes over a group without a reachable active node once the group has been vacant for long enough. The
    /// delay increases with rank, so the next best candidate takes over if the best does not. A node that is
    /// not in sync does not take over while an eligible node is in sync.
    fn take_over_if_due(
        &mut self,
        local: &ElectionCandidate,
        group: GroupId,
        vacant_ms: u64,
        view: &ElectionClusterView<'_>,
        now: Now,
    ) {
        let better_candidates = || {
            peer_candidates(group, local.id, view).filter(|c| c.is_eligible() && c.place() < local.place())
        };
        let others_in_sync = peer_candidates(group, local.id, view).any(|c| c.is_eligible() && c.in_sync);
        let has_advertised = |node: u16| node == local.id.node || view.advert(node, group).is_some();
        let member_timeout_ms = view.missing_member_timeout_ms;
        let stagger_ms = 2 * view.failure_detection_ms;
        let wait_ms = match local.in_sync {
            // Wait longer in a cluster that has just started. The first node to get in sync may not be the
            // best candidate, and a node that has just started may not have received an existing claim yet.
            true if self.winning_claim.sequence_number == 0 && better_candidates().any(|c| !c.in_sync) => {
                // Restored sessions must not keep the gateway down for longer than a start without them.
                if view.is_restoring { member_timeout_ms } else { 2 * member_timeout_ms }
            }
            true if self.winning_claim.sequence_number == 0
                && view.members.iter().any(|m| !has_advertised(*m)) =>
            {
                member_timeout_ms
            }
            true => stagger_ms * better_candidates().filter(|c| c.in_sync).count() as u64,
            false if others_in_sync => return,
            false => member_timeout_ms + stagger_ms * better_candidates().count() as u64,
        };
        if vacant_ms >= wait_ms {
            let reason = if self.winning_claim.active_node.is_some() {
                ClaimReason::ActiveNodeDown
            } else {
                ClaimReason::Vacant
            };
            self.adopt_claim(self.winning_claim.next(Some(local.id), reason), now);
        }
    }
}

/// Returns the other nodes that are directly reachable and advertise `group`. Excludes witnesses.
fn peer_candidates<'a>(
    group: GroupId,
    local_id: NodeIncarnation,
    view: &'a ElectionClusterView<'_>,
) -> impl Iterator<Item = ElectionCandidate> + 'a {
    let firewall_peers = view
        .live_peers
        .iter()
        .filter(move |peer| peer.id != local_id && view.members.contains(&peer.id.node));
    firewall_peers.filter_map(move |peer| {
        let advert = view.advert(peer.id.node, group)?;
        let (priority, health_penalty) = (advert.priority, advert.health_penalty);
        let rank: Option<&CandidateRank> = CandidateRank::find(view.candidate_ranks, group, peer.id.node);
        Some(ElectionCandidate {
            id: peer.id,
            in_sync: peer.in_sync,
            priority,
            health_penalty,
            loss: ForwardingLoss::new(health_penalty, rank),
            has_role_fault: rank.is_some_and(|rank| rank.has_role_fault),
        })
    })
}
