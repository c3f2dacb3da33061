//! Routes the server's packets through the standby, as an ECMP router would.

use std::time::Duration;

use super::cluster::ChaosCluster;
use super::schedule::{Fault, Role, Round, Segment};
use crate::LabError;
use crate::sys::StopFlag;
use crate::sys::deadline::Deadline;

/// These contain the client, and are more specific than the server's routes through the virtual addresses.
const CLIENT_PREFIXES: [&str; 2] = ["10.81.1.0/25", "fd81:1::/120"];
/// The time that the router needs to notice a fault.
const DETECTION_TIME_MS: u32 = 300;
const FASTPATH_PACKETS_MIN: f64 = 300.0;

/// Adds the routes, and waits until each node has forwarded its direction in the XDP fast path.
pub(super) fn split_directions(cluster: &ChaosCluster, stop: &StopFlag) -> Result<(), LabError> {
    let (standby, inside) = (cluster.wait_for_roles(stop)?.standby, &cluster.lab.plan().links[1]);
    for (prefix, gateway) in
        CLIENT_PREFIXES.into_iter().zip([inside.node_ipv4(standby), inside.node_ipv6(standby)])
    {
        cluster.lab.server().ip(&format!("route replace {prefix} via {gateway}"))?;
    }
    wait_until_both_forward(cluster, stop)
}

pub(super) fn wait_until_both_forward(cluster: &ChaosCluster, stop: &StopFlag) -> Result<(), LabError> {
    for member in [1, 2].map(|number| cluster.lab.member(number)) {
        let packets = || {
            Ok::<f64, LabError>(member.metrics()?.sum("tidegate_express_packets_total", &[]).unwrap_or(0.0))
        };
        let target: f64 = packets()? + FASTPATH_PACKETS_MIN;
        Deadline::new(stop).poll_until_ok(member.name(), || {
            Ok((packets()? < target).then(|| "does not use the fast path".into()))
        })?;
    }
    Ok(())
}

/// Returns the start of the round's first fault that makes a router give up the standby, if there is one.
pub(super) fn disruption_ms(round: &Round) -> Option<u32> {
    let disrupts = |fault: Fault| {
        fault.disabled_role() == Some(Role::Standby)
            || matches!(fault, Fault::SyncLoss(..) | Fault::Unplug(Role::Active, Segment::Sync))
    };
    // The roles of a follow-up are not known in advance.
    round
        .events
        .iter()
        .filter(|event| disrupts(event.fault) || round.follow_up.is_some())
        .map(|event| event.delay_ms)
        .min()
}

/// Removes the routes once the router has noticed a fault that starts after `delay_ms`.
pub(super) fn rejoin_directions(
    cluster: &ChaosCluster,
    delay_ms: u32,
    stop: &StopFlag,
) -> Result<(), LabError> {
    stop.sleep(Duration::from_millis((delay_ms + DETECTION_TIME_MS).into()))?;
    CLIENT_PREFIXES
        .iter()
        .try_for_each(|prefix| cluster.lab.server().ip(&format!("route del {prefix}")).map(drop))
}
