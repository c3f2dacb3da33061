//! The HA pair and witness of the chaos test, with their traffic and health checks.

use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::patience::{Patience, wrong};
use super::schedule::Role;
use super::traffic::LuckTraffic;
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Lab, LabMember, LabSpec, Routing, VIRTUAL_GROUP, WITNESS, http_get};
use crate::sys::Stop;

const TRANSLATION: &str = include_str!("policy.toml");
/// ID of the redundancy group in the lab's policy.
const GROUP: u32 = 1;
const CAPACITY: u32 = 20_000;
/// Log messages that must never appear.
const ALARMS: [&str; 5] = [
    "panicked at",
    "FAIL-CLOSED PROTECTION IS NOT GUARANTEED",
    "is not forwarding:",
    "bypassing the XDP program",
    "has no packet buffers",
];

/// The cluster under test. It is healthy when `start` returns.
#[derive(Debug)]
pub(super) struct Pair {
    pub(super) traffic: LuckTraffic,
    /// SHA-256 of the last acknowledged policy, or `None` if the outcome of the last apply is unknown.
    in_force: Mutex<Option<String>>,
    // Declared last, so that the traffic in the lab's namespaces is dropped before the lab.
    pub(super) lab: Lab,
}

/// Node numbers of the active node and the standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Roles {
    pub(super) holder: u32,
    pub(super) standby: u32,
}

impl Roles {
    pub(super) fn number(self, role: Role) -> u32 {
        match role {
            Role::Holder => self.holder,
            Role::Standby => self.standby,
            Role::Witness => WITNESS,
        }
    }
}

impl Pair {
    pub(super) fn start(name: &str, stop: &Stop) -> Result<Pair, LabError> {
        let spec = LabSpec {
            policy: Some(policy("")),
            nodes: 2,
            witness: true,
            daemons_first: true,
            routing: Routing::Virtual,
            capacity: CAPACITY,
            ..LabSpec::new(name)
        };
        let lab = Lab::up(spec, stop, |_| ())?;
        // Start the link impairment relay now. It replaces the sync bridge, and that swap is itself a
        // disruption.
        lab.heal_links()?;
        let in_force = Mutex::new(Some(sha256(&policy(""))));
        let pair = Pair { traffic: LuckTraffic::start(&lab)?, in_force, lab };
        pair.is_well(stop)?;
        Ok(pair)
    }

    /// Waits until both nodes agree on the active node, and returns their roles.
    pub(super) fn roles(&self, stop: &Stop) -> Result<Roles, LabError> {
        let mut holder = None;
        Patience::new(stop).until("the nodes see no holder, or not the same", || {
            let [first, second] = [1, 2].map(|node| Ok(self.lab.at(node).held_group(GROUP)?.holder));
            let (first, second): (_, Option<u32>) = (first?, second?);
            holder = first.filter(|_| first == second);
            Ok(holder.is_none().then(|| format!("{first:?} and {second:?}")))
        })?;
        let holder = holder.unwrap_or(1);
        Ok(Roles { holder, standby: 3 - holder })
    }

    /// Applies a policy that differs only in a comment. Returns the error text if the command failed.
    pub(super) fn apply(&self, at: LabMember<'_>, comment: &str) -> Result<Option<String>, LabError> {
        let text = policy(comment);
        let path = at.file("luck.toml", &text)?.display().to_string();
        let output = at.tidegate(&["policy", "apply", &path, "--yes"])?;
        // Exit code 5: committed, but not yet enforced by every member.
        let is_agreed = matches!(output.code, Some(0 | 5));
        *self.in_force() = is_agreed.then(|| sha256(&text));
        Ok((!output.success).then(|| format!("exit code {:?}: {}", output.code, output.stderr.trim_end())))
    }

    fn in_force(&self) -> MutexGuard<'_, Option<String>> {
        self.in_force.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until all members report that they are healthy.
    pub(super) fn says_well(&self, stop: &Stop) -> Result<(), LabError> {
        let amiss = || self.lab.members().find_map(|member| amiss(member).transpose()).transpose();
        Patience::new(stop).until("the members", amiss)
    }

    /// Waits for full recovery: members are healthy and enforce the expected policy, traffic flows, one node
    /// answers for each virtual address, and `session verify` passes.
    pub(super) fn is_well(&self, stop: &Stop) -> Result<(), LabError> {
        self.says_well(stop)?;
        let patience = Patience::new(stop);
        patience.until("the policy in force", || self.other_policy())?;
        self.traffic.goes_on(stop)?;
        self.traffic.one_answers(stop)?;
        patience.until("session verify", || {
            let output = self.lab.at(1).tidegate(&["session", "verify"])?;
            Ok((!output.success).then(|| format!("{}{}", output.stdout, output.stderr)))
        })
    }

    /// Waits until traffic flows without the member `away`. If that member is a node, also waits until the
    /// remaining node reports that it is no longer redundant.
    pub(super) fn serves_without(&self, roles: Roles, away: Role, stop: &Stop) -> Result<(), LabError> {
        let name = self.lab.at(roles.number(away)).name();
        self.traffic
            .goes_on(stop)
            .map_err(|error| explain(error, &format!("any one node might fail, but without {name}")))?;
        let left = match away {
            Role::Holder => roles.standby,
            Role::Standby => roles.holder,
            Role::Witness => return Ok(()),
        };
        let left = self.lab.at(left);
        Patience::for_words(stop).until(left.name(), || {
            let status = left.json(&["status"])?;
            let says_yes = status["failover"]["ok"] != false;
            Ok(says_yes.then(|| format!("says that any one node may fail, while {name} serves nobody")))
        })
    }

    /// Returns a description of the mismatch if the nodes enforce different policies, or not the last
    /// acknowledged one.
    fn other_policy(&self) -> Result<Option<String>, LabError> {
        let enforced = |node| Ok::<_, LabError>(self.lab.at(node).json(&["status"])?["policy_sha256"].take());
        let [first, second] = [enforced(1)?, enforced(2)?];
        let wanted = self.in_force().clone().map_or(first.clone(), Value::from);
        let differs = first != wanted || second != wanted;
        Ok(differs.then(|| format!("node1 enforces {first}, node2 {second}, and it should be {wanted}")))
    }
}

fn explain(error: LabError, when: &str) -> LabError {
    match error {
        LabError::Check(what) => wrong(format!("{when}: {what}")),
        other => other,
    }
}

/// Returns the problem that a member reports about itself or the cluster, or `None` if it is healthy. Returns
/// an error if its daemon has exited or logged an alarm.
fn amiss(member: LabMember<'_>) -> Result<Option<String>, LabError> {
    if member.has_ended() {
        return Err(wrong(format!("{} has ended by itself", member.name())));
    }
    let log = member.log()?;
    if let Some(line) = log.lines().find(|line| ALARMS.iter().any(|alarm| line.contains(alarm))) {
        return Err(wrong(format!("{} says: {line}", member.name())));
    }
    match http_get(&member.netns(), "/readyz") {
        Ok((200, _)) => {}
        Ok((_, problems)) => {
            return Ok(Some(format!("{} is not ready: {}", member.name(), problems.trim_end())));
        }
        Err(error) => return Ok(Some(format!("{}: {error}", member.name()))),
    }
    let output = member.tidegate(&["status", "-o", "json"])?;
    let status: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
    let failover = &status["failover"];
    let is_whole = output.success && failover["ok"] != false;
    Ok((!is_whole).then(|| {
        let code = output.code.unwrap_or_default();
        format!(
            "`status` of {} exits with {code}: {} {}{}",
            member.name(),
            status["degraded"],
            failover["problems"],
            output.stderr.trim_end()
        )
    }))
}

fn policy(comment: &str) -> String {
    format!("{DEFAULT_POLICY}{VIRTUAL_GROUP}{TRANSLATION}\n# {comment}\n")
}

fn sha256(text: &str) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}
