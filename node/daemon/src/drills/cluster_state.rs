//! The cluster snapshot that drills use for planning and evaluation.

use tidegate_api::DrillNodeState;
use tidegate_api::MemberRole;

/// A snapshot of the status that each member reports.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct ClusterSnapshot {
    /// The members that answered, sorted by member number.
    pub(crate) members: Vec<DrillNodeState>,
    /// The name of each member that did not answer, with the reason.
    pub(crate) unreachable_members_with_reasons: Vec<(String, String)>,
    /// The low watermark of the policy, in percent.
    pub(crate) ageing_low_watermark_percent: u32,
    /// By how much aggressive ageing shortens the timeout of the dummy sessions that a flood drill creates.
    pub(crate) dummy_session_timeout_reduction_ms: u64,
}

impl ClusterSnapshot {
    pub(crate) fn member(&self, name: &str) -> Option<&DrillNodeState> {
        self.members.iter().find(|it| it.status.node == name)
    }

    pub(crate) fn forwarding_nodes(&self) -> impl Iterator<Item = &DrillNodeState> {
        self.members.iter().filter(|it| it.status.role == MemberRole::Node)
    }

    /// Returns the active node. If there are several, returns the one that is active for the most groups.
    pub(crate) fn active_node(&self) -> Option<&DrillNodeState> {
        self.forwarding_nodes()
            .filter(|it| !it.active_groups.is_empty())
            .max_by_key(|it| it.active_groups.len())
    }

    /// Returns the number of nodes that are active for a group, or may share its hosts.
    pub(crate) fn active_node_count(&self) -> usize {
        self.members.iter().filter(|it| !it.active_groups.is_empty() || it.may_share).count()
    }

    /// Returns the name of a group's active node.
    pub(crate) fn active_node_of(&self, group: u8) -> Option<&str> {
        self.members.iter().find(|it| it.active_groups.contains(&group)).map(|it| &*it.status.node)
    }

    pub(crate) fn is_manually_moved(&self, group: u8) -> bool {
        self.members.iter().any(|it| it.manually_moved_groups.contains(&group))
    }

    /// Returns the Raft leader if it answered and all members that answered agree on it.
    pub(crate) fn agreed_raft_leader(&self) -> Option<&DrillNodeState> {
        let reported_leader = |it: &DrillNodeState| it.status.cluster.as_ref()?.leader.clone();
        let first = reported_leader(self.members.first()?)?;
        let all_agree = self.members.iter().all(|it| reported_leader(it).as_ref() == Some(&first));
        all_agree.then(|| self.member(&first)).flatten()
    }

    /// Returns true if members with the same applied index have the same cluster state.
    fn has_consistent_raft_state(&self) -> bool {
        let is_consistent = |a: &DrillNodeState, b: &DrillNodeState| {
            a.applied_index != b.applied_index || a.cluster_state_sha256 == b.cluster_state_sha256
        };
        self.members.iter().all(|a| self.members.iter().all(|b| is_consistent(a, b)))
    }

    /// Returns the cluster's health problems. An empty list means that it is healthy. A limit that refuses
    /// some host's flows is not a problem, or any host could prevent a drill or make it fail. Neither is a key that an
    /// upgraded site has yet to set.
    pub(crate) fn health_problems(&self) -> Vec<String> {
        let mut problems: Vec<String> = self
            .unreachable_members_with_reasons
            .iter()
            .map(|(node, reason)| format!("{node} is unreachable: {reason}"))
            .collect();
        for member in &self.members {
            let is_limit_episode =
                |reason: &str| member.status.limit_episodes.iter().any(|episode| episode.message == reason);
            let is_unset_key = |reason: &str| {
                let mut conditions = member.status.conditions.iter();
                conditions.any(|it| {
                    it.message == reason && matches!(&*it.code, "services_missing" | "accept_ra_unset")
                })
            };
            problems.extend(
                member
                    .status
                    .degraded_reasons
                    .iter()
                    .filter(|reason| !is_limit_episode(reason) && !is_unset_key(reason))
                    .map(|reason| format!("{}: {reason}", member.status.node)),
            );
            if member.status.sync.as_ref().is_some_and(|sync| !sync.in_sync) {
                problems.push(format!("{} is not in sync", member.status.node));
            }
        }
        if self.agreed_raft_leader().is_none() {
            problems.push("the members do not agree on a Raft leader".to_owned());
        }
        if !self.has_consistent_raft_state() {
            problems.push("the members have different copies of the cluster configuration".to_owned());
        }
        // A rollback repeats an earlier text, so equal hashes do not show that a node has the newest revision.
        let revisions: Vec<(Option<u32>, Option<&String>)> = self
            .forwarding_nodes()
            .map(|it| (it.status.policy_revision, it.status.policy_sha256.as_ref()))
            .collect();
        if revisions.windows(2).any(|adjacent| adjacent[0] != adjacent[1]) {
            problems.push("the nodes have different active policies".to_owned());
        }
        problems
    }

    /// Returns the longest failure detection time of any member.
    pub(crate) fn max_failure_detection_ms(&self) -> u64 {
        let member_detection_ms =
            |it: &DrillNodeState| it.status.sync.as_ref().map(|sync| u64::from(sync.failure_detection_ms));
        self.members.iter().filter_map(member_detection_ms).max().unwrap_or(0)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tidegate_api as api;
    use tidegate_config::DRILL_ACTIONS;
    use tidegate_health::condition::Condition;

    fn node_state(name: &str, role: &str, active_groups: &[u8]) -> DrillNodeState {
        let sync = api::SyncStatus { in_sync: true, failure_detection_ms: 100, ..api::SyncStatus::default() };
        let cluster = serde_json::from_value(serde_json::json!({
            "cluster": "c", "cluster_id": "", "generation": 1, "node_id": 1, "node": name, "role": role,
            "standing": "member", "standing_note": null, "raft_role": "follower", "term": 1, "leader_id": 3,
            "leader": "w", "quorum": true, "changes_refused": null, "commit_index": 1, "applied_index": 1,
            "certificate_expires_at": "", "certificate_remaining_s": 1, "certificate_renewal_error": null,
            "policy": api::ClusterPolicyStatus::default(), "format": 1, "members": []
        }));
        let status = api::Status {
            version: "1".into(),
            node: name.into(),
            node_id: 1,
            role: role.into(),
            pid: 1,
            uptime_s: 1.0,
            policy_revision: Some(4),
            policy_sha256: Some("aa".into()),
            cluster: Some(cluster.unwrap()),
            sync: (role == "node").then_some(sync),
            redundancy: None,
            groups: Vec::new(),
            ports_up: 0,
            ports_configured: 0,
            workers_alive: 0,
            workers_started: 0,
            socket_kernel_memory_bytes: None,
            table: api::SessionTableUsage { capacity: 10_000, ..api::SessionTableUsage::default() },
            ageing: api::AgeingStatus::default(),
            limit_episodes: Vec::new(),
            uplinks: Vec::new(),
            config_file: None,
            fastpath: api::FastPathUsage::default(),
            fragments: api::FragmentCacheUsage::default(),
            guards: api::GuardStatus::default(),
            routes: api::RouteStatus::default(),
            degraded_reasons: Vec::new(),
            notes: Vec::new(),
            conditions: Vec::new(),
        };
        DrillNodeState {
            status,
            faults: api::FaultStatus {
                allowed_faults: DRILL_ACTIONS.map(String::from).into(),
                ..api::FaultStatus::default()
            },
            active_groups: active_groups.into(),
            may_share: false,
            manually_moved_groups: Vec::new(),
            table_full_packets: 0,
            applied_index: 7,
            cluster_state_sha256: "bb".into(),
            high_watermark_percent: 80,
            sessions_aged_out_early: Some(0),
        }
    }

    /// Builds a cluster of the active node `a`, the standby `b` and the witness `w`, which is the Raft
    /// leader.
    pub(in crate::drills) fn healthy_cluster() -> ClusterSnapshot {
        let members = vec![
            node_state("a", "node", &[1, 2]),
            node_state("b", "node", &[]),
            node_state("w", "witness", &[]),
        ];
        ClusterSnapshot {
            members,
            unreachable_members_with_reasons: Vec::new(),
            ageing_low_watermark_percent: 60,
            dummy_session_timeout_reduction_ms: 20_000,
        }
    }

    /// Like `healthy_cluster`, but without the witness and with `a` as the Raft leader.
    pub(in crate::drills) fn pair_without_witness() -> ClusterSnapshot {
        let mut snapshot = healthy_cluster();
        snapshot.members.pop();
        let set_leader =
            |it: &mut DrillNodeState| it.status.cluster.as_mut().unwrap().leader = Some("a".into());
        snapshot.members.iter_mut().for_each(set_leader);
        snapshot
    }

    #[test]
    fn limit_episode_does_not_prevent_drill() {
        let mut snapshot = healthy_cluster();
        let status = &mut snapshot.members[0].status;
        status.degraded_reasons = vec!["refusing new flows".into(), "port x is down".into()];
        status
            .limit_episodes
            .push(api::LimitEpisode { message: "refusing new flows".into(), ..Default::default() });
        assert_eq!(snapshot.health_problems(), ["a: port x is down"]);
    }

    #[test]
    fn unset_key_does_not_prevent_drill() {
        let mut snapshot = healthy_cluster();
        let status = &mut snapshot.members[0].status;
        for condition in [
            Condition::ServicesMissing("no key".into()),
            Condition::AcceptRaUnset { port: "x".into() },
            Condition::ServicesNotEnforced("nft fails".into()),
        ] {
            let info = api::ConditionInfo::from(condition.describe());
            status.degraded_reasons.push(info.message.clone());
            status.conditions.push(info);
        }
        assert_eq!(snapshot.health_problems(), ["a: nft fails"]);
    }

    #[test]
    fn each_health_issue_reports_one_problem() {
        // Fails if any health check is missing, which would let a drill start on a degraded cluster.
        assert_eq!(healthy_cluster().health_problems(), [""; 0]);
        let faults: [fn(&mut ClusterSnapshot); 7] = [
            |it| it.unreachable_members_with_reasons.push(("c".into(), "no answer".into())),
            |it| it.members[0].status.degraded_reasons.push("port x is down".into()),
            |it| it.members[1].status.sync.as_mut().unwrap().in_sync = false,
            |it| it.members[1].status.cluster.as_mut().unwrap().leader = Some("b".into()),
            |it| it.members[2].cluster_state_sha256 = "cc".into(),
            |it| it.members[1].status.policy_sha256 = None,
            |it| it.members[1].status.policy_revision = Some(2),
        ];
        for (index, inject_fault) in faults.iter().enumerate() {
            let mut snapshot = healthy_cluster();
            inject_fault(&mut snapshot);
            assert_eq!(snapshot.health_problems().len(), 1, "{index}: {:?}", snapshot.health_problems());
        }
    }
}
