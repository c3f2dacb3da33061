//! Test helpers that observe session replication through the control socket and `session verify`.

use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{LabMember, LabSpec};

use super::cluster::start_cluster;
use super::{TestLab, WAIT_TIMEOUT, now, sleep};

/// Builds a cluster without a witness, and waits until all nodes are in sync.
pub fn start_synced_cluster(test_name: &str, nodes: u32, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    let lab = start_cluster(test_name, nodes, false, adjust);
    wait_in_sync(&lab);
    lab
}

/// Waits until every running node is in sync with all other running nodes.
pub fn wait_in_sync(lab: &TestLab) {
    let start = now();
    loop {
        let is_running_node = |member: &LabMember<'_>| member.plan().ports.is_some() && !member.has_exited();
        let running: Vec<_> = lab.members().filter(is_running_node).collect();
        let problem = running.iter().find_map(|member| sync_problem(*member, &running));
        match problem {
            None => return,
            Some(reason) => {
                assert!(start.elapsed() < WAIT_TIMEOUT, "not in sync within {WAIT_TIMEOUT:?}: {reason}")
            }
        }
        sleep(Duration::from_millis(100));
    }
}

fn sync_problem(member: LabMember<'_>, running: &[LabMember<'_>]) -> Option<String> {
    let sync = match member.status() {
        Ok(mut status) => status["sync"].take(),
        Err(error) => return Some(error.to_string()),
    };
    let peer_has_flag = |name: &str, flag: &str| {
        let view = sync["view"].as_array().into_iter().flatten();
        view.filter(|peer| peer["node"] == name).any(|peer| peer[flag] == true)
    };
    let all_in_sync = sync["in_sync"] == true
        && sync["peers"].as_array().into_iter().flatten().all(|peer| peer["replication_failed"] != true)
        && running
            .iter()
            .all(|peer| peer_has_flag(peer.name(), "alive") && peer_has_flag(peer.name(), "in_sync"));
    (!all_in_sync).then(|| format!("{} sees {sync}", member.name()))
}

/// Waits until `session verify` on `member` reports that all nodes have the same sessions.
pub fn wait_sessions_verified(member: LabMember<'_>) {
    let start = now();
    loop {
        let output = member.tidegate(&["session", "verify"]).unwrap();
        if output.code == Some(0) {
            return;
        }
        let text = format!("{}{}", output.stdout, output.stderr);
        assert!(start.elapsed() < WAIT_TIMEOUT, "{} verifies: {:?} {text}", member.name(), output.code);
        sleep(Duration::from_millis(500));
    }
}

/// Returns the sessions in the node's own table that match a tuple filter, regardless of owner.
pub fn local_sessions(member: LabMember<'_>, filter: &[&str]) -> Vec<Value> {
    member.sessions(filter).unwrap()
}

/// Counts the sessions that match `filter`, by owner name.
pub fn session_counts_by_owner(
    member: LabMember<'_>,
    filter: &[&str],
) -> std::collections::BTreeMap<String, usize> {
    let mut owners = std::collections::BTreeMap::new();
    for session in local_sessions(member, filter) {
        *owners.entry(session["owner"].as_str().unwrap_or("nobody").to_owned()).or_default() += 1;
    }
    owners
}

/// Returns whether `tcp.sequence_check` and `tcp.rst_sequence_check` are enabled in the node's active policy.
pub fn sequence_check_settings(member: LabMember<'_>) -> [bool; 2] {
    let policy = member.json(&["policy", "show", "--effective"]).unwrap();
    let settings = policy["effective"].as_array().unwrap_or_else(|| panic!("settings in {policy}"));
    ["tcp.sequence_check", "tcp.rst_sequence_check"]
        .map(|key| settings.iter().any(|setting| setting["key"] == key && setting["value"] == "true"))
}
