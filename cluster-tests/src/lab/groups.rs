//! A lab's redundancy groups: finding the active node and requesting switchovers.

use std::time::Duration;

use serde_json::Value;

use super::{Lab, LabMember};
use crate::LabError;
use crate::sys::{Stop, run_in};

/// The maximum number of pings to a gateway that does not respond. Each waits one second.
const ASKED_MAX: u32 = 60;

/// A member's view of a redundancy group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupAtMember {
    /// The number of the active node, if there is one.
    pub holder: Option<u32>,
    /// The number of the active node's claim to the group. Later claims have higher numbers.
    pub claim: u64,
}

impl LabMember<'_> {
    /// Returns the state of a redundancy group, as reported by `group list` on this member.
    pub fn held_group(&self, id: u32) -> Result<GroupAtMember, LabError> {
        let list = self.json(&["group", "list"])?;
        let groups = list["groups"].as_array().into_iter().flatten();
        let found = groups.filter(|group| group["id"] == id).find_map(|group| {
            let holder = group["holder"].as_str().and_then(|name| name.strip_prefix("node")?.parse().ok());
            Some(GroupAtMember { holder, claim: group["claim"].as_u64()? })
        });
        found.ok_or_else(|| LabError::Check(format!("{} shows no group {id}: {list}", self.name())))
    }

    /// Runs `cluster switchover` on this member, to move all groups to `to`, which must be in sync. Returns
    /// the JSON output.
    pub fn switch_over(&self, to: LabMember<'_>) -> Result<Value, LabError> {
        self.json(&["cluster", "switchover", "--to", to.name()])
    }
}

impl Lab {
    /// Waits until the client and the server can each ping their IPv4 and IPv6 gateways.
    pub(super) fn wait_gateways(&self, stop: &Stop) -> Result<(), LabError> {
        let plan = self.plan();
        let hosts = [(&plan.client, &plan.gateways.outside), (&plan.server, &plan.gateways.inside)];
        for ((host, gateway), netns) in hosts.into_iter().zip([self.client(), self.server()]) {
            for address in [&gateway.ipv4, &gateway.ipv6] {
                let mut asked = 0;
                while !run_in(Some(&netns), "ping", &["-n", "-c1", "-W1", "-I", &host.ifname, address])?
                    .success
                {
                    asked += 1;
                    if asked == ASKED_MAX {
                        let who = netns.name();
                        return Err(LabError::Check(format!(
                            "{who} gets no answer from its gateway {address}"
                        )));
                    }
                    stop.sleep(Duration::from_millis(20))?;
                }
            }
        }
        Ok(())
    }
}
