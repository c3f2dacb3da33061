//! A pair with virtual addresses and default timers, using either Tidegate or keepalived with conntrackd.

use std::time::{Duration, Instant};

use super::super::netfilter::flush_conntrack;
use super::super::testbed::load_nft_rules;
use super::conntrackd::Conntrackd;
use super::keepalived::Keepalived;
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Forwarder, Lab, LabSpec, Routing, VIRTUAL_GROUP_TOML};
use crate::sys::StopFlag;

pub(super) const BASELINE_NAME: &str = "keepalived + conntrackd";
/// The timeout for every wait. It only guards against hangs.
pub(super) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The redundancy group in the lab's policy.
const GROUP_ID: u32 = 1;
const SEGMENTS: [&str; 3] = ["outside", "inside", "sync"];

pub(super) struct HaPair {
    /// The baseline's daemons, or `None` for Tidegate.
    baseline_daemons: Option<(Keepalived, Conntrackd)>,
    // Dropped last, after everything that runs in its namespaces.
    pub(super) lab: Lab,
}

impl HaPair {
    /// Returns Tidegate's pair and the baseline's.
    pub(super) fn start_both(stop: &StopFlag) -> Result<[HaPair; 2], LabError> {
        Keepalived::require_installed()?;
        Conntrackd::require_installed()?;
        let spec =
            LabSpec { policy: Some(policy_with_default_heartbeats()), ..lab_spec("t", Forwarder::Tidegate) };
        let ours = HaPair { baseline_daemons: None, lab: Lab::up(spec, stop, |_| ())? };
        let lab = Lab::up(lab_spec("k", Forwarder::Kernel), stop, |_| ())?;
        lab.members().try_for_each(|member| load_nft_rules(&member.netns()))?;
        let conntrackd = Conntrackd::start(&lab, stop)?;
        let keepalived = Keepalived::start(&lab)?;
        Ok([ours, HaPair { baseline_daemons: Some((keepalived, conntrackd)), lab }])
    }

    /// Returns the process IDs of all daemons on both nodes. A node must be active.
    pub(super) fn daemon_pids(&self) -> Result<Vec<i32>, LabError> {
        let Some((keepalived, conntrackd)) = &self.baseline_daemons else {
            return Ok(self.lab.members().filter_map(|member| member.pid()).collect());
        };
        let mut pids = keepalived.pids()?;
        pids.extend(self.lab.members().filter_map(|member| conntrackd.pid(member.number())));
        Ok(pids)
    }

    /// Waits until a node is active for the virtual addresses, and returns its number.
    pub(super) fn wait_active_node(&self, stop: &StopFlag) -> Result<u32, LabError> {
        wait_for("a node holds the virtual addresses", stop, || match &self.baseline_daemons {
            None => Ok(self.lab.member(1).group_view(GROUP_ID)?.active_node),
            Some((keepalived, _)) => keepalived.active_node(),
        })
    }

    pub(super) fn kill_node(&mut self, number: u32) -> Result<(), LabError> {
        let member = self.lab.member(number);
        let Some((keepalived, conntrackd)) = &mut self.baseline_daemons else { return member.kill() };
        SEGMENTS.into_iter().try_for_each(|segment| self.lab.unplug(member, segment))?;
        keepalived.stop_node(number);
        conntrackd.kill_node(number);
        member.netns().run(flush_conntrack)?
    }

    pub(super) fn restore_node(&mut self, number: u32, stop: &StopFlag) -> Result<(), LabError> {
        let member = self.lab.member(number);
        if let Some((keepalived, conntrackd)) = &mut self.baseline_daemons {
            SEGMENTS.into_iter().try_for_each(|segment| self.lab.plug(member, segment))?;
            conntrackd.start_node(number, stop)?;
            return keepalived.start_node(number);
        }
        member.start(stop)?;
        wait_for(&format!("{} is in sync", member.name()), stop, || {
            Ok((member.status()?["sync"]["in_sync"] == true).then_some(()))
        })
    }
}

fn lab_spec(short_name: &str, forwarder: Forwarder) -> LabSpec {
    let name = format!("b{}-{short_name}ha", std::process::id());
    LabSpec { nodes: 2, routing: Routing::Virtual, forwarder, ..LabSpec::new(name) }
}

/// Returns the lab's policy with the product's default heartbeat settings, which decide both the failure
/// detection time and the CPU time of an idle pair.
fn policy_with_default_heartbeats() -> String {
    let kept = DEFAULT_POLICY.lines().filter(|line| !line.starts_with("heartbeat_"));
    kept.map(|line| format!("{line}\n")).collect::<String>() + VIRTUAL_GROUP_TOML
}

fn wait_for<T>(
    description: &str,
    stop: &StopFlag,
    mut poll: impl FnMut() -> Result<Option<T>, LabError>,
) -> Result<T, LabError> {
    let start = Instant::now();
    loop {
        if let Some(found) = poll()? {
            return Ok(found);
        }
        if start.elapsed() > WAIT_TIMEOUT {
            return Err(LabError::CheckFailed(format!("{description}: not within {WAIT_TIMEOUT:?}")));
        }
        stop.sleep(Duration::from_millis(20))?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the benchmark uses the lab's slow heartbeats instead of the product's defaults.
    #[test]
    fn policy_uses_default_heartbeats() {
        assert!(DEFAULT_POLICY.contains("\nheartbeat_interval_ms = "), "nothing to leave out");
        assert!(
            !policy_with_default_heartbeats().contains("heartbeat_")
                && policy_with_default_heartbeats().contains("[[group]]")
        );
    }
}
