//! Test helpers that observe and control a cluster through the members' control sockets and CLI.

use std::time::Duration;

use serde_json::Value;
use sha2::{Digest, Sha256};
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, LabSpec};
use tidegate_lab::sys::{ProgramOutput, StopFlag};
use tidegate_lab::traffic::{UdpEcho, probe_udp_flows};

use super::{TestLab, WAIT_TIMEOUT, start_lab, wait_for};

/// Builds a lab and waits until its members have formed a cluster and converged.
pub fn start_cluster(
    test_name: &str,
    nodes: u32,
    witness: bool,
    adjust: impl FnOnce(&mut LabSpec),
) -> TestLab {
    let lab = start_lab(test_name, |spec| {
        (spec.nodes, spec.witness, spec.capacity) = (nodes, witness, 10_000);
        adjust(spec);
    });
    wait_converged(&lab);
    lab
}

/// Returns true if `TIDEGATE_LONG` is set to anything but 0, as in `make soak`.
pub fn is_soak_run() -> bool {
    super::is_switch_set("TIDEGATE_LONG")
}

/// Returns `long` in `make soak`, and `short` otherwise.
pub fn short_or_soak(short: usize, long: usize) -> usize {
    if is_soak_run() { long } else { short }
}

/// Returns the default policy with `number` in a comment, so that the text differs but the rules do not.
pub fn numbered_policy(number: usize) -> String {
    format!("{DEFAULT_POLICY}\n# number {number}\n")
}

/// Returns the hexadecimal SHA-256, as the CLI prints it.
pub fn sha256(text: &str) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Returns the `cluster` section of a member's `status`. Fails if the member does not respond or is not in a
/// cluster.
pub fn cluster_view(member: LabMember<'_>) -> Result<Value, String> {
    let mut status = member.status().map_err(|error| error.to_string())?;
    match status["cluster"].take() {
        Value::Null => Err(format!("{} is in no cluster", member.name())),
        cluster => Ok(cluster),
    }
}

/// Waits until all lab members form one cluster with the expected voters, and all nodes enforce the same
/// policy.
pub fn wait_converged(lab: &TestLab) {
    let member_numbers: Vec<_> = lab.members().map(|member| member.number()).collect();
    wait_members_converged(lab, &member_numbers);
}

/// Like `wait_converged`, for a cluster that must consist of exactly the members in `member_numbers`.
pub fn wait_members_converged(lab: &TestLab, member_numbers: &[u32]) {
    let mut last_problem = String::new();
    let start = super::now();
    while start.elapsed() < WAIT_TIMEOUT {
        match convergence_problem(lab, member_numbers) {
            None => return,
            Some(problem) => last_problem = problem,
        }
        super::sleep(Duration::from_millis(100));
    }
    panic!("the cluster does not agree within {WAIT_TIMEOUT:?}: {last_problem}");
}

/// Returns why the cluster has not converged, or `None` if it has.
fn convergence_problem(lab: &TestLab, member_numbers: &[u32]) -> Option<String> {
    let mut expected_names: Vec<_> = member_numbers.iter().map(|number| lab.member(*number).name()).collect();
    expected_names.sort_unstable();
    let mut enforced = Vec::new();
    for member in member_numbers.iter().map(|number| lab.member(*number)) {
        let view = match cluster_view(member) {
            Ok(view) => view,
            Err(error) => return Some(error),
        };
        let members: Vec<_> = view["members"].as_array().into_iter().flatten().collect();
        let mut reported_names: Vec<_> =
            members.iter().filter_map(|member| member["node"].as_str()).collect();
        reported_names.sort_unstable();
        let voters = members.iter().filter(|member| member["votes"] == true).count();
        let expected_voters = if member_numbers.len() < 3 { 1 } else { member_numbers.len() };
        if reported_names != expected_names
            || voters != expected_voters
            || view["quorum"] != true
            || view["standing"] != "member"
        {
            return Some(format!("{} sees {view}", member.name()));
        }
        if let Some(disconnected) = members.iter().find(|member| member["connected"] != true) {
            return Some(format!("{} is not connected to {disconnected}", member.name()));
        }
        if member.plan().ports.is_some() {
            enforced.push(view["policy"]["enforced_sha256"].clone());
        }
    }
    enforced.windows(2).any(|pair| pair[0] != pair[1]).then(|| format!("they enforce {enforced:?}"))
}

/// Returns the Raft leader as reported by the running members that have quorum.
pub fn raft_leader(lab: &TestLab) -> Option<u32> {
    let running = lab.members().filter(|member| member.pid().is_some());
    let views: Vec<_> = running
        .filter_map(|member| cluster_view(member).ok())
        .filter(|view| view["quorum"] == true)
        .collect();
    // Right after an election, some members still report the previous term.
    let newest = views.iter().max_by_key(|view| view["term"].as_u64())?;
    lab.members().find(|member| newest["leader"] == member.name()).map(|member| member.number())
}

/// Waits for a Raft leader and returns its member number.
pub fn wait_leader(lab: &TestLab) -> u32 {
    wait_for("a leader", || raft_leader(lab))
}

/// Waits until the node enforces the policy `text`.
pub fn wait_enforced(member: LabMember<'_>, text: &str) {
    // The stored text also records which WireGuard peers came from the file.
    let stored = tidegate_policy::peer_records::with_founding_records(text);
    let expected_sha256 = sha256(stored.as_deref().unwrap_or(text));
    wait_for(&format!("{} enforces the policy", member.name()), || {
        (cluster_view(member).ok()?["policy"]["enforced_sha256"] == expected_sha256.as_str()).then_some(())
    });
}

/// Moves a dead member's cluster directory aside, restarts the member and joins it again. Asserts that its
/// new node ID is `expected_id`.
pub fn rejoin_as_new_member(lab: &TestLab, member: LabMember<'_>, expected_id: u64) {
    let dir = &member.plan().cluster_dir;
    std::fs::rename(dir, dir.with_extension(format!("before-{expected_id}"))).unwrap();
    member.start_without_policy(&StopFlag::default()).unwrap();
    member
        .join_cluster(&lab.member(if member.number() == 1 { 2 } else { 1 }).create_token(member).unwrap())
        .unwrap();
    wait_converged(lab);
    assert_eq!(cluster_view(member).unwrap()["node_id"], expected_id);
}

/// Returns true if the member's status has the condition with this code.
pub fn has_condition(member: LabMember<'_>, code: &str) -> bool {
    member.status().unwrap()["conditions"].as_array().unwrap().iter().any(|it| it["code"] == code)
}

/// Waits until a member reports the non-member state `state` and advises joining again.
pub fn wait_non_member_state(member: LabMember<'_>, state: &str) {
    wait_for(&format!("{} says that it is {state}", member.name()), || {
        let view = cluster_view(member).ok()?;
        let note = view["standing_note"].as_str()?;
        (view["standing"] == state && note.contains("join")).then_some(())
    });
}

/// Routes the hosts through `node`, and returns true if any of five UDP flows gets a reply.
pub fn probe_forwarding(lab: &TestLab, node: u32) -> bool {
    lab.route_via(node).unwrap();
    let address = lab.server_v4(7);
    // A process that another test has forked holds the previous probe's socket until it calls `exec`.
    let _echo = wait_for("the echo port is free", || UdpEcho::start(&lab.server(), address).ok());
    let ports = 21_000..21_005;
    !probe_udp_flows(&lab.client(), address, ports, 3, Duration::from_millis(300)).unwrap().is_empty()
}

/// Applies a policy and returns its revision number, or the command's failure.
pub fn apply_policy(member: LabMember<'_>, text: &str, options: &[&str]) -> Result<u32, CommandFailure> {
    let path = member.write_file("apply.toml", text).unwrap().display().to_string();
    let mut arguments = vec!["policy", "apply", &path, "-o", "json"];
    arguments.extend(options);
    let output = member.tidegate(&arguments).unwrap();
    // Exit code 5: committed, but not yet enforced by every member.
    if !matches!(output.code, Some(0 | 5)) {
        return Err(CommandFailure::new(&output));
    }
    let applied: Value = serde_json::from_str(&output.stdout).expect("JSON of policy apply");
    Ok(json_u32(&applied["revision"]))
}

/// Applies a policy and returns its revision number. Retries on failure, because the cluster briefly has no
/// leader after the leader dies.
pub fn apply_policy_with_retry(member: LabMember<'_>, text: &str) -> u32 {
    let mut last_error = None;
    let start = super::now();
    while start.elapsed() < WAIT_TIMEOUT {
        match apply_policy(member, text, &[]) {
            Ok(revision) => return revision,
            Err(error) => last_error = Some(error),
        }
        super::sleep(Duration::from_millis(100));
    }
    panic!("{} applies nothing: {last_error:?}", member.name());
}

/// The result of a failed CLI command.
#[derive(Debug)]
pub struct CommandFailure {
    /// Exit code, or `None` if a signal killed the command.
    pub code: Option<i32>,
    /// Standard error output.
    pub stderr: String,
}

impl CommandFailure {
    pub fn new(output: &ProgramOutput) -> CommandFailure {
        CommandFailure { code: output.code, stderr: output.stderr.clone() }
    }
}

/// A line of `policy history`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolicyHistoryEntry {
    /// The revision number.
    pub revision: u32,
    /// Hexadecimal SHA-256 of the policy text.
    pub sha256: String,
    /// The revision's status.
    pub status: String,
}

/// Returns the policy history, oldest first. Fails if the member's history is not up to date.
pub fn policy_history(member: LabMember<'_>) -> Result<Vec<PolicyHistoryEntry>, String> {
    let history = member.get("/v1/policy/history").map_err(|error| error.to_string())?;
    if history["current"] != true {
        return Err(format!("{} does not know the newest history", member.name()));
    }
    let lines = history["revisions"].as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let parse_entry = |line: &Value| PolicyHistoryEntry {
        revision: json_u32(&line["revision"]),
        sha256: text(&line["sha256"]),
        status: text(&line["standing"]),
    };
    Ok(lines.iter().map(parse_entry).collect())
}

fn json_u32(value: &Value) -> u32 {
    value
        .as_u64()
        .and_then(|number| u32::try_from(number).ok())
        .unwrap_or_else(|| panic!("no number: {value}"))
}
