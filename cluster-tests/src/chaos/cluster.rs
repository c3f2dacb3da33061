//! The HA pair and witness of the chaos test, with their traffic and health checks.

use std::sync::{Mutex, MutexGuard, PoisonError};

use serde_json::Value;
use sha2::{Digest, Sha256};

use super::ChaosOptions;
use super::schedule::Role;
use super::soak::{SoakFeatures, wait_for_virtual_service};
use super::traffic::ChaosTraffic;
use crate::LabError;
use crate::lab::{
    BALANCE_TOML, DEFAULT_POLICY, GatewayMode, Lab, LabMember, LabSpec, Routing, VIRTUAL_GROUP_TOML,
    VIRTUAL_MAC_TOML, WITNESS, assign_to_node, http_get,
};
use crate::sys::StopFlag;
use crate::sys::deadline::{Deadline, check_failed};

const DENY_LIST_TOML: &str = include_str!("deny-list.toml");
const NAT_POLICY_TOML: &str = include_str!("policy.toml");
/// ID of the redundancy group in the lab's policy.
pub(super) const GROUP_ID: u32 = 1;
const SESSION_CAPACITY: u32 = 20_000;
/// Log messages that must never appear.
const FORBIDDEN_LOG_MESSAGES: [&str; 5] = [
    "panicked at",
    "FAIL-CLOSED PROTECTION IS NOT GUARANTEED",
    "is not forwarding:",
    "bypassing the XDP program",
    "has no packet buffers",
];

/// The cluster under test. It is healthy when `start` returns.
pub(super) struct ChaosCluster {
    pub(super) traffic: ChaosTraffic,
    pub(super) is_balanced: bool,
    soak: Option<SoakFeatures>,
    policy: String,
    /// SHA-256 of the last acknowledged policy, or `None` if the outcome of the last apply is unknown.
    expected_policy_sha256: Mutex<Option<String>>,
    restarted_nodes: Mutex<Vec<u32>>,
    // Declared last, so that the traffic in the lab's namespaces is dropped before the lab.
    pub(super) lab: Lab,
}

/// Node numbers of the active node and the standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Roles {
    pub(super) active_node: u32,
    pub(super) standby: u32,
}

impl Roles {
    pub(super) fn member_number(self, role: Role) -> u32 {
        match role {
            Role::Active => self.active_node,
            Role::Standby => self.standby,
            Role::Witness => WITNESS,
        }
    }
}

impl ChaosCluster {
    pub(super) fn start(options: &ChaosOptions, stop: &StopFlag) -> Result<ChaosCluster, LabError> {
        let &ChaosOptions { lab_name: ref name, is_soak, gateway_mode, .. } = options;
        let is_balanced: bool = gateway_mode == GatewayMode::Balance;
        let group_keys: &str = match gateway_mode {
            GatewayMode::ActiveNodeMac => "",
            GatewayMode::Balance => BALANCE_TOML,
            GatewayMode::VirtualMac => VIRTUAL_MAC_TOML,
        };
        let mut soak: Option<SoakFeatures> = is_soak.then(|| SoakFeatures::new(name)).transpose()?;
        let mut policy: String =
            format!("{DENY_LIST_TOML}{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{group_keys}{NAT_POLICY_TOML}");
        let spec = LabSpec {
            policy: Some(policy.clone()),
            has_mixed_hooks: is_soak,
            extra_node_config: soak.iter().map(|it| it.credentials.wireguard_node_config()).collect(),
            nodes: 2,
            witness: true,
            prioritize_daemons: true,
            routing: Routing::Virtual,
            capacity: SESSION_CAPACITY,
            ..LabSpec::new(name)
        };
        let lab = Lab::up(spec, stop, |_| ())?;
        // Start the link impairment relay now. It replaces the sync bridge, and that swap is itself a
        // disruption.
        lab.heal_links()?;
        if let Some(soak) = &mut soak {
            policy = soak.install(&lab, &policy, stop)?;
        }
        if is_balanced {
            assign_to_node(&lab.client(), 1)?;
            assign_to_node(&lab.server(), 2)?;
        }
        if gateway_mode == GatewayMode::VirtualMac {
            lab.pin_gateways_to_virtual_mac()?;
        }
        let mut traffic: ChaosTraffic = ChaosTraffic::start(&lab, gateway_mode)?;
        soak.iter_mut().try_for_each(|soak| soak.start_traffic(&lab, &mut traffic, stop))?;
        let cluster: ChaosCluster = ChaosCluster {
            traffic,
            is_balanced,
            soak,
            expected_policy_sha256: Mutex::new(Some(sha256(&policy))),
            policy,
            restarted_nodes: Mutex::default(),
            lab,
        };
        cluster.wait_recovered(stop)?;
        Ok(cluster)
    }

    /// Waits until both nodes agree on the active node, and returns their roles.
    pub(super) fn wait_for_roles(&self, stop: &StopFlag) -> Result<Roles, LabError> {
        let mut active_node = None;
        Deadline::new(stop).poll_until_ok("the nodes do not agree on an active node", || {
            let [first, second] =
                [1, 2].map(|node| Ok(self.lab.member(node).group_view(GROUP_ID)?.active_node));
            let (first, second): (_, Option<u32>) = (first?, second?);
            active_node = first.filter(|_| first == second);
            Ok(active_node.is_none().then(|| format!("{first:?} and {second:?}")))
        })?;
        let active_node = active_node.unwrap_or(1);
        Ok(Roles { active_node, standby: 3 - active_node })
    }

    /// Applies a policy that differs only in a comment. Returns the error text if the command failed.
    pub(super) fn apply_policy(
        &self,
        member: LabMember<'_>,
        comment: &str,
    ) -> Result<Option<String>, LabError> {
        let text: String = format!("{}\n# {comment}\n", self.policy);
        let path = member.write_file("chaos.toml", &text)?.display().to_string();
        let output = member.tidegate(&["policy", "apply", &path, "--yes"])?;
        // Exit code 5: committed, but not yet enforced by every member.
        let is_committed = matches!(output.code, Some(0 | 5));
        *self.expected_policy_sha256() = is_committed.then(|| sha256(&text));
        Ok((!output.success).then(|| format!("exit code {:?}: {}", output.code, output.stderr.trim_end())))
    }

    fn expected_policy_sha256(&self) -> MutexGuard<'_, Option<String>> {
        self.expected_policy_sha256.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the numbers of the nodes whose daemons have been restarted in this round.
    pub(super) fn restarted_nodes(&self) -> MutexGuard<'_, Vec<u32>> {
        self.restarted_nodes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts the daemon of a member that a fault has stopped, and records the restart of a node.
    pub(super) fn restart(&self, member: LabMember<'_>) -> Result<(), LabError> {
        if member.number() != WITNESS {
            self.restarted_nodes().push(member.number());
        }
        member.spawn()
    }

    /// Waits until all members report that they are healthy.
    pub(super) fn wait_members_healthy(&self, stop: &StopFlag) -> Result<(), LabError> {
        let first_problem =
            || self.lab.members().find_map(|member| health_problem(member).transpose()).transpose();
        Deadline::new(stop).poll_until_ok("the members", first_problem)
    }

    /// Waits for full recovery: members are healthy and enforce the expected policy, traffic flows, one node
    /// answers for each virtual address, and `session verify` passes.
    pub(super) fn wait_recovered(&self, stop: &StopFlag) -> Result<(), LabError> {
        self.wait_members_healthy(stop)?;
        let deadline = Deadline::new(stop);
        deadline.poll_until_ok("the policy in force", || self.policy_mismatch())?;
        self.traffic.wait_for_progress(stop)?;
        self.traffic.wait_for_single_responder(stop)?;
        if self.soak.is_some() {
            wait_for_virtual_service(&self.lab, stop)?;
        }
        verify_sessions(&self.lab, &deadline)
    }

    /// Waits until traffic flows without the member `disabled_role`. If that member is a node, also waits until the
    /// remaining node reports that it is no longer redundant.
    pub(super) fn wait_serving_without(
        &self,
        roles: Roles,
        disabled_role: Role,
        stop: &StopFlag,
    ) -> Result<(), LabError> {
        let name = self.lab.member(roles.member_number(disabled_role)).name();
        self.traffic
            .wait_for_progress(stop)
            .map_err(|error| with_context(error, &format!("any one node might fail, but without {name}")))?;
        let survivor = match disabled_role {
            Role::Active => roles.standby,
            Role::Standby => roles.active_node,
            Role::Witness => return Ok(()),
        };
        let survivor = self.lab.member(survivor);
        Deadline::for_fault_report(stop).poll_until_ok(survivor.name(), || {
            let status = survivor.status()?;
            let claims_redundancy = status["failover"]["ok"] != false;
            Ok(claims_redundancy
                .then(|| format!("says that any one node may fail, while {name} serves nobody")))
        })
    }

    /// Waits until both nodes name the port in a warning, and deny that the pair is redundant.
    pub(super) fn wait_silent_port_reported(&self, port: &str, stop: &StopFlag) -> Result<(), LabError> {
        let deadline: Deadline<'_> = Deadline::for_fault_report(stop);
        [1, 2].map(|node| self.lab.member(node)).into_iter().try_for_each(|node| {
            deadline.poll_until_ok(node.name(), || {
                let status: Value = node.status()?;
                let is_reported: bool = status["failover"]["ok"] == false
                    && status["degraded"].to_string().contains(&format!("silent:{port}"));
                Ok((!is_reported).then(|| format!("does not report the silent port: {}", status["degraded"])))
            })
        })
    }

    /// Returns a description of the mismatch if the nodes enforce different policies, or not the last
    /// acknowledged one.
    fn policy_mismatch(&self) -> Result<Option<String>, LabError> {
        let enforced = |node| Ok::<_, LabError>(self.lab.member(node).status()?["policy_sha256"].take());
        let [first, second] = [enforced(1)?, enforced(2)?];
        let expected = self.expected_policy_sha256().clone().map_or(first.clone(), Value::from);
        let differs = first != expected || second != expected;
        Ok(differs.then(|| format!("node1 enforces {first}, node2 {second}, and it should be {expected}")))
    }
}

pub(super) fn verify_sessions(lab: &Lab, deadline: &Deadline<'_>) -> Result<(), LabError> {
    deadline.poll_until_ok("session verify", || {
        let output = lab.member(1).tidegate(&["session", "verify"])?;
        Ok((!output.success).then(|| format!("{}{}", output.stdout, output.stderr)))
    })
}

fn with_context(error: LabError, context: &str) -> LabError {
    match error {
        LabError::CheckFailed(message) => check_failed(format!("{context}: {message}")),
        other => other,
    }
}

/// Returns the problem that a member reports about itself or the cluster, or `None` if it is healthy. Returns
/// an error if its daemon has exited or logged an alarm.
fn health_problem(member: LabMember<'_>) -> Result<Option<String>, LabError> {
    if member.has_exited() {
        return Err(check_failed(format!("{} has ended by itself", member.name())));
    }
    let log = member.log()?;
    if let Some(line) =
        log.lines().find(|line| FORBIDDEN_LOG_MESSAGES.iter().any(|message| line.contains(message)))
    {
        return Err(check_failed(format!("{} says: {line}", member.name())));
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
    let is_healthy = output.success && failover["ok"] != false;
    Ok((!is_healthy).then(|| {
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

fn sha256(text: &str) -> String {
    Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
}
