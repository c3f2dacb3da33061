//! Test helpers that observe and control a cluster through the members' CLI.

use std::time::Duration;

use serde_json::Value;
use sha2::{Digest, Sha256};
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, LabSpec};
use tidegate_lab::sys::{ProgramOutput, Stop};
use tidegate_lab::traffic::{UdpEcho, udp_flows};

use super::{PATIENCE, TestLab, eventually, lab};

/// Builds a lab and waits until its members have formed a cluster and converged.
pub fn cluster(test: &str, nodes: u32, witness: bool, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    let lab = lab(test, |spec| {
        (spec.nodes, spec.witness, spec.capacity) = (nodes, witness, 10_000);
        adjust(spec);
    });
    wait_whole(&lab);
    lab
}

/// Returns true if `TIDEGATE_LONG` is set to anything but 0, as in `make soak`.
pub fn is_long() -> bool {
    std::env::var_os("TIDEGATE_LONG").is_some_and(|value| value != "0")
}

/// Returns `long` in `make soak`, and `short` otherwise.
pub fn length(short: usize, long: usize) -> usize {
    if is_long() { long } else { short }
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
pub fn view(member: LabMember<'_>) -> Result<Value, String> {
    let mut status = member.json(&["status"]).map_err(|error| error.to_string())?;
    match status["cluster"].take() {
        Value::Null => Err(format!("{} is in no cluster", member.name())),
        cluster => Ok(cluster),
    }
}

/// Waits until all lab members form one cluster with the expected voters, and all nodes enforce the same
/// policy.
pub fn wait_whole(lab: &TestLab) {
    let all: Vec<_> = lab.members().map(|member| member.number()).collect();
    wait_agreed(lab, &all);
}

/// Like `wait_whole`, for a cluster that must consist of exactly the members in `numbers`.
pub fn wait_agreed(lab: &TestLab, numbers: &[u32]) {
    let mut last = String::new();
    let start = super::now();
    while start.elapsed() < PATIENCE {
        match disagreement(lab, numbers) {
            None => return,
            Some(why) => last = why,
        }
        super::pause(Duration::from_millis(100));
    }
    panic!("the cluster does not agree within {PATIENCE:?}: {last}");
}

/// Returns why the cluster has not converged, or `None` if it has.
fn disagreement(lab: &TestLab, numbers: &[u32]) -> Option<String> {
    let mut names: Vec<_> = numbers.iter().map(|number| lab.at(*number).name()).collect();
    names.sort_unstable();
    let mut enforced = Vec::new();
    for member in numbers.iter().map(|number| lab.at(*number)) {
        let view = match view(member) {
            Ok(view) => view,
            Err(error) => return Some(error),
        };
        let seen: Vec<_> = view["members"].as_array().into_iter().flatten().collect();
        let mut known: Vec<_> = seen.iter().filter_map(|member| member["node"].as_str()).collect();
        known.sort_unstable();
        let voters = seen.iter().filter(|member| member["votes"] == true).count();
        let wanted = if numbers.len() < 3 { 1 } else { numbers.len() };
        if known != names || voters != wanted || view["quorum"] != true || view["standing"] != "member" {
            return Some(format!("{} sees {view}", member.name()));
        }
        if let Some(lost) = seen.iter().find(|member| member["connected"] != true) {
            return Some(format!("{} is not connected to {lost}", member.name()));
        }
        if member.plan().ports.is_some() {
            enforced.push(view["policy"]["enforced_sha256"].clone());
        }
    }
    enforced.windows(2).any(|pair| pair[0] != pair[1]).then(|| format!("they enforce {enforced:?}"))
}

/// Returns the Raft leader as reported by the running members that have quorum.
pub fn leader(lab: &TestLab) -> Option<u32> {
    let running = lab.members().filter(|member| member.pid().is_some());
    let views: Vec<_> =
        running.filter_map(|member| view(member).ok()).filter(|view| view["quorum"] == true).collect();
    // Right after an election, some members still report the previous term.
    let newest = views.iter().max_by_key(|view| view["term"].as_u64())?;
    lab.members().find(|member| newest["leader"] == member.name()).map(|member| member.number())
}

/// Waits for a Raft leader and returns its member number.
pub fn wait_leader(lab: &TestLab) -> u32 {
    eventually("a leader", || leader(lab))
}

/// Waits until the node enforces the policy `text`.
pub fn wait_enforced(member: LabMember<'_>, text: &str) {
    let wanted = sha256(text);
    eventually(&format!("{} enforces the policy", member.name()), || {
        (view(member).ok()?["policy"]["enforced_sha256"] == wanted.as_str()).then_some(())
    });
}

/// Moves a dead member's cluster directory aside, restarts the member and joins it again. Asserts that its
/// new node ID is `id`.
pub fn join_anew(lab: &TestLab, member: LabMember<'_>, id: u64) {
    let dir = &member.plan().cluster_dir;
    std::fs::rename(dir, dir.with_extension(format!("before-{id}"))).unwrap();
    member.start(&Stop::default()).unwrap();
    member.join_cluster(&lab.at(1).create_token(member).unwrap()).unwrap();
    wait_whole(lab);
    assert_eq!(view(member).unwrap()["node_id"], id);
}

/// Waits until a member reports the non-member state `standing` and advises joining again.
pub fn wait_out(member: LabMember<'_>, standing: &str) {
    eventually(&format!("{} says that it is {standing}", member.name()), || {
        let view = view(member).ok()?;
        let note = view["standing_note"].as_str()?;
        (view["standing"] == standing && note.contains("join")).then_some(())
    });
}

/// Routes the hosts through `node`, and returns true if any of five UDP flows gets a reply.
pub fn forwards(lab: &TestLab, node: u32) -> bool {
    lab.route_via(node).unwrap();
    let address = lab.server_v4(7);
    let _echo = UdpEcho::start(&lab.server(), address).unwrap();
    let ports = 21_000..21_005;
    !udp_flows(&lab.client(), address, ports, 3, Duration::from_millis(300)).unwrap().is_empty()
}

/// Applies a policy and returns its revision number, or the command's failure.
pub fn apply(member: LabMember<'_>, text: &str, options: &[&str]) -> Result<u32, RefusedVerb> {
    let path = member.file("apply.toml", text).unwrap().display().to_string();
    let mut verb = vec!["policy", "apply", &path, "-o", "json"];
    verb.extend(options);
    let output = member.tidegate(&verb).unwrap();
    // Exit code 5: committed, but not yet enforced by every member.
    if !matches!(output.code, Some(0 | 5)) {
        return Err(RefusedVerb::new(&output));
    }
    let applied: Value = serde_json::from_str(&output.stdout).expect("JSON of policy apply");
    Ok(number(&applied["revision"]))
}

/// Applies a policy and returns its revision number. Retries on failure, because the cluster briefly has no
/// leader after the leader dies.
pub fn apply_in_the_end(member: LabMember<'_>, text: &str) -> u32 {
    let mut last = None;
    let start = super::now();
    while start.elapsed() < PATIENCE {
        match apply(member, text, &[]) {
            Ok(revision) => return revision,
            Err(refused) => last = Some(refused),
        }
        super::pause(Duration::from_millis(100));
    }
    panic!("{} applies nothing: {last:?}", member.name());
}

/// The result of a failed CLI command.
#[derive(Debug)]
pub struct RefusedVerb {
    /// Exit code, or `None` if a signal killed the command.
    pub code: Option<i32>,
    /// Standard error output.
    pub said: String,
}

impl RefusedVerb {
    pub fn new(output: &ProgramOutput) -> RefusedVerb {
        RefusedVerb { code: output.code, said: output.stderr.clone() }
    }
}

/// A line of `policy history`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryLine {
    /// The revision number.
    pub number: u32,
    /// Hexadecimal SHA-256 of the policy text.
    pub sha256: String,
    /// The revision's status.
    pub standing: String,
}

/// Returns the output of `policy history`, oldest first. Fails if the member's history is not up to date.
pub fn history(member: LabMember<'_>) -> Result<Vec<HistoryLine>, String> {
    let history = member.json(&["policy", "history"]).map_err(|error| error.to_string())?;
    if history["current"] != true {
        return Err(format!("{} does not know the newest history", member.name()));
    }
    let lines = history["revisions"].as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let read = |line: &Value| HistoryLine {
        number: number(&line["revision"]),
        sha256: text(&line["sha256"]),
        standing: text(&line["standing"]),
    };
    Ok(lines.iter().map(read).collect())
}

fn number(value: &Value) -> u32 {
    value
        .as_u64()
        .and_then(|number| u32::try_from(number).ok())
        .unwrap_or_else(|| panic!("no number: {value}"))
}
