//! Test helpers that observe session replication through `status`, `sync status`, `session list` and `session
//! verify`.

use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{LabMember, LabSpec};

use super::cluster::cluster;
use super::{PATIENCE, TestLab, now, pause};

/// Builds a cluster without a witness, and waits until all nodes are in sync.
pub fn replicating(test: &str, nodes: u32, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    let lab = cluster(test, nodes, false, adjust);
    wait_in_sync(&lab);
    lab
}

/// Waits until every running node is in sync with all other running nodes.
pub fn wait_in_sync(lab: &TestLab) {
    let start = now();
    loop {
        let forwards = |member: &LabMember<'_>| member.plan().ports.is_some() && !member.has_ended();
        let running: Vec<_> = lab.members().filter(forwards).collect();
        let late = running.iter().find_map(|member| why_not_in_sync(*member, &running));
        match late {
            None => return,
            Some(why) => assert!(start.elapsed() < PATIENCE, "not in sync within {PATIENCE:?}: {why}"),
        }
        pause(Duration::from_millis(100));
    }
}

fn why_not_in_sync(member: LabMember<'_>, running: &[LabMember<'_>]) -> Option<String> {
    let sync = match member.json(&["status"]) {
        Ok(mut status) => status["sync"].take(),
        Err(error) => return Some(error.to_string()),
    };
    let seen = |name: &str, flag: &str| {
        let view = sync["view"].as_array().into_iter().flatten();
        view.filter(|one| one["node"] == name).any(|one| one[flag] == true)
    };
    let is_whole = sync["in_sync"] == true
        && running.iter().all(|one| seen(one.name(), "alive") && seen(one.name(), "in_sync"));
    (!is_whole).then(|| format!("{} sees {sync}", member.name()))
}

/// Waits until `session verify` on `member` reports that all nodes have the same sessions.
pub fn wait_verified(member: LabMember<'_>) {
    let start = now();
    loop {
        let output = member.tidegate(&["session", "verify"]).unwrap();
        if output.code == Some(0) {
            return;
        }
        let said = format!("{}{}", output.stdout, output.stderr);
        assert!(start.elapsed() < PATIENCE, "{} verifies: {:?} {said}", member.name(), output.code);
        pause(Duration::from_millis(500));
    }
}

/// Returns the sessions in the node's own table that match a tuple filter, regardless of owner.
pub fn held(member: LabMember<'_>, filter: &[&str]) -> Vec<Value> {
    member.sessions(filter).unwrap()
}

/// Counts the sessions that match `filter`, by owner name.
pub fn owners(member: LabMember<'_>, filter: &[&str]) -> std::collections::BTreeMap<String, usize> {
    let mut owners = std::collections::BTreeMap::new();
    for session in held(member, filter) {
        *owners.entry(session["owner"].as_str().unwrap_or("nobody").to_owned()).or_default() += 1;
    }
    owners
}

/// Returns whether `tcp.sequence_check` and `tcp.rst_sequence_check` are enabled in the node's active policy.
pub fn sequence_checks(member: LabMember<'_>) -> [bool; 2] {
    let policy = member.json(&["policy", "show", "--effective"]).unwrap();
    let settings = policy["effective"].as_array().unwrap_or_else(|| panic!("settings in {policy}"));
    ["tcp.sequence_check", "tcp.rst_sequence_check"]
        .map(|key| settings.iter().any(|one| one["key"] == key && one["value"] == "true"))
}
