//! The cluster snapshot that drills use for planning and evaluation.

use tidegate_api::MemberRole;
use tidegate_api::NodeLook;

/// A snapshot of the status that each member reports.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Scene {
    /// The members that answered, sorted by member number.
    pub(crate) members: Vec<NodeLook>,
    /// The name of each member that did not answer, with the reason.
    pub(crate) silent: Vec<(String, String)>,
    /// The low watermark of the policy, in percent.
    pub(crate) low_watermark: u32,
    /// By how much aggressive ageing shortens the timeout of the dummy sessions that a flood drill creates.
    pub(crate) dummy_ageing_window_ms: u64,
}

impl Scene {
    pub(crate) fn member(&self, name: &str) -> Option<&NodeLook> {
        self.members.iter().find(|it| it.status.node == name)
    }

    /// Returns the forwarding nodes.
    pub(crate) fn forwarding(&self) -> impl Iterator<Item = &NodeLook> {
        self.members.iter().filter(|it| it.status.role == MemberRole::Node)
    }

    /// Returns the active node. If there are several, returns the one that is active for the most groups.
    pub(crate) fn holder(&self) -> Option<&NodeLook> {
        self.forwarding().filter(|it| !it.holds.is_empty()).max_by_key(|it| it.holds.len())
    }

    /// Returns the Raft leader if it answered and all members that answered agree on it.
    pub(crate) fn leader(&self) -> Option<&NodeLook> {
        let named = |it: &NodeLook| it.status.cluster.as_ref()?.leader.clone();
        let first = named(self.members.first()?)?;
        let all = self.members.iter().all(|it| named(it).as_ref() == Some(&first));
        all.then(|| self.member(&first)).flatten()
    }

    /// Returns true if members with the same applied index have the same cluster state.
    fn one_state(&self) -> bool {
        let is_like = |a: &NodeLook, b: &NodeLook| a.applied != b.applied || a.state_sha256 == b.state_sha256;
        self.members.iter().all(|a| self.members.iter().all(|b| is_like(a, b)))
    }

    /// Returns the cluster's health problems. An empty list means that it is healthy.
    pub(crate) fn problems(&self) -> Vec<String> {
        let mut all: Vec<String> =
            self.silent.iter().map(|(node, why)| format!("{node} is unreachable: {why}")).collect();
        for it in &self.members {
            all.extend(it.status.degraded.iter().map(|why| format!("{}: {why}", it.status.node)));
            if it.status.sync.as_ref().is_some_and(|sync| !sync.in_sync) {
                all.push(format!("{} is not in sync", it.status.node));
            }
        }
        if self.leader().is_none() {
            all.push("the members do not agree on a Raft leader".to_owned());
        }
        if !self.one_state() {
            all.push("the members have different copies of the cluster configuration".to_owned());
        }
        // A rollback repeats an earlier text, so equal hashes do not show that a node has the newest revision.
        let revisions: Vec<(Option<u32>, Option<&String>)> = self
            .forwarding()
            .map(|it| (it.status.policy_revision, it.status.policy_sha256.as_ref()))
            .collect();
        if revisions.windows(2).any(|two| two[0] != two[1]) {
            all.push("the nodes have different active policies".to_owned());
        }
        all
    }

    /// Returns the longest failure detection time of any member.
    pub(crate) fn detection_ms(&self) -> u64 {
        let of = |it: &NodeLook| it.status.sync.as_ref().map(|sync| u64::from(sync.detection_ms));
        self.members.iter().filter_map(of).max().unwrap_or(0)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tidegate_api as api;
    use tidegate_config::DRILL_WORDS;

    fn look(name: &str, role: &str, holds: &[u8]) -> NodeLook {
        let sync = api::SyncStatus { in_sync: true, detection_ms: 100, ..api::SyncStatus::default() };
        let cluster = serde_json::from_value(serde_json::json!({
            "cluster": "c", "cluster_id": "", "generation": 1, "node_id": 1, "node": name, "role": role,
            "standing": "member", "standing_note": null, "raft_role": "follower", "term": 1, "leader_id": 3,
            "leader": "w", "quorum": true, "changes_refused": null, "commit_index": 1, "applied_index": 1,
            "certificate_expires_at": "", "certificate_remaining_s": 1, "certificate_renewal_error": null,
            "policy": api::ClusterPolicy::default(), "format": 1, "members": []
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
            failover: None,
            groups: Vec::new(),
            ports_up: 0,
            ports_configured: 0,
            workers_alive: 0,
            workers_started: 0,
            table: api::TableUseShow { capacity: 10_000, ..api::TableUseShow::default() },
            ageing: api::AgeingShow::default(),
            express: api::ExpressUse::default(),
            fragments: api::FragmentUse::default(),
            walls: api::Walls::default(),
            routes: api::RouteStatus::default(),
            degraded: Vec::new(),
            notes: Vec::new(),
        };
        NodeLook {
            status,
            faults: api::FaultsShow {
                allowed: DRILL_WORDS.map(String::from).into(),
                ..api::FaultsShow::default()
            },
            holds: holds.into(),
            held_by_hand: Vec::new(),
            table_full: 0,
            applied: 7,
            state_sha256: "bb".into(),
            high_watermark: 80,
            aged_out: Some(0),
        }
    }

    /// Builds a cluster of the active node `a`, the standby `b` and the witness `w`, which is the Raft
    /// leader.
    pub(in crate::parts::drill) fn cluster() -> Scene {
        let members = vec![look("a", "node", &[1, 2]), look("b", "node", &[]), look("w", "witness", &[])];
        Scene { members, silent: Vec::new(), low_watermark: 60, dummy_ageing_window_ms: 20_000 }
    }

    /// Like `cluster`, but without the witness and with `a` as the Raft leader.
    pub(in crate::parts::drill) fn pair() -> Scene {
        let mut scene = cluster();
        scene.members.pop();
        let lead = |it: &mut NodeLook| it.status.cluster.as_mut().unwrap().leader = Some("a".into());
        scene.members.iter_mut().for_each(lead);
        scene
    }

    #[test]
    fn a_whole_cluster_has_no_problems_and_each_lack_is_one() {
        // Fails if any health check is missing, which would let a drill start on a degraded cluster.
        assert_eq!(cluster().problems(), [""; 0]);
        let lacks: [fn(&mut Scene); 7] = [
            |it| it.silent.push(("c".into(), "no answer".into())),
            |it| it.members[0].status.degraded.push("port x is down".into()),
            |it| it.members[1].status.sync.as_mut().unwrap().in_sync = false,
            |it| it.members[1].status.cluster.as_mut().unwrap().leader = Some("b".into()),
            |it| it.members[2].state_sha256 = "cc".into(),
            |it| it.members[1].status.policy_sha256 = None,
            |it| it.members[1].status.policy_revision = Some(2),
        ];
        for (number, lack) in lacks.iter().enumerate() {
            let mut scene = cluster();
            lack(&mut scene);
            assert_eq!(scene.problems().len(), 1, "{number}: {:?}", scene.problems());
        }
    }
}
