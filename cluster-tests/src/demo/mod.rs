//! The demo: policy, failover and aggressive ageing on real traffic. Every claim that it prints has been checked.

mod ageing;
mod policy;
mod show;
mod takeover;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Lab, LabPlan, LabSpec, Routing, VIRTUAL_GROUP};
use crate::sys::{Netns, Stop};
use crate::traffic::{Streams, snmp_value};

use show::Show;

/// How long the demo waits for anything before it fails.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The port of the TCP stream that runs through the failover and the flood.
const STREAM_PORT: u16 = 8079;

/// Runs the demo. The lab is removed afterwards, also after a failed check or Ctrl-C.
pub fn run(stop: &Stop) -> Result<(), LabError> {
    let show: Show = Show::start();
    let spec: LabSpec = LabSpec {
        policy: Some(format!("{DEFAULT_POLICY}{VIRTUAL_GROUP}{}", ageing::watermarks())),
        nodes: 2,
        witness: true,
        capacity: ageing::CAPACITY,
        routing: Routing::Virtual,
        daemons_first: true,
        ..LabSpec::new(format!("demo-{}", std::process::id()))
    };
    show.say("starting a client, a server, two firewall nodes and a witness in network namespaces");
    let lab: Lab = Lab::up(spec, stop, |step| show.progress(step))?;
    let result: Result<(), LabError> = all_parts(&lab, stop, &show);
    let plan: LabPlan = lab.plan().clone();
    drop(lab);
    result?;
    let left: Vec<_> = plan.netns_names().into_iter().filter(|name| Netns::new(name).exists()).collect();
    if !left.is_empty() || plan.dir.exists() {
        return Err(LabError::Check(format!(
            "the lab was not fully removed: check namespaces {left:?} and directory {}",
            plan.dir.display()
        )));
    }
    show.end();
    Ok(())
}

fn all_parts(lab: &Lab, stop: &Stop, show: &Show) -> Result<(), LabError> {
    show.heading("1. One policy, committed through Raft");
    policy::change_policy(lab, stop, show)?;
    show.heading("2. Replicated sessions survive kill -9");
    let stream: Streams = takeover::takeover(lab, stop, show)?;
    show.heading("3. A SYN flood triggers aggressive ageing on all nodes");
    ageing::flood_one_node(lab, &stream, stop, show)?;
    match lab.members().map(|member| forwarded_by_kernel(&member.netns())).sum::<Result<u64, LabError>>()? {
        0 => Ok(()),
        packets => {
            Err(LabError::Check(format!("the kernel forwarded {packets} packets, bypassing the dataplane")))
        }
    }
}

/// Polls until `condition` returns a value, and fails after [`TIMEOUT`].
fn wait_for<T>(
    what: &str,
    stop: &Stop,
    mut condition: impl FnMut() -> Result<Option<T>, LabError>,
) -> Result<T, LabError> {
    let began: Instant = Instant::now();
    while began.elapsed() < TIMEOUT {
        if let Some(value) = condition()? {
            return Ok(value);
        }
        stop.sleep(Duration::from_millis(20))?;
    }
    Err(LabError::Check(format!("timed out waiting until {what}")))
}

fn socket_address(address: &str, port: u16) -> Result<SocketAddr, LabError> {
    let ip: IpAddr = address.parse().map_err(|error| LabError::Check(format!("{address}: {error}")))?;
    Ok(SocketAddr::new(ip, port))
}

fn forwarded_by_kernel(node: &Netns) -> Result<u64, LabError> {
    let (snmp, snmp6): (String, String) = (node.proc_net("snmp")?, node.proc_net("snmp6")?);
    let ipv6: Option<u64> =
        snmp6.lines().find_map(|line| line.strip_prefix("Ip6OutForwDatagrams")?.trim().parse().ok());
    match (snmp_value(&snmp, "Ip:", "ForwDatagrams"), ipv6) {
        (Some(ipv4), Some(ipv6)) => Ok(ipv4 + ipv6),
        _ => Err(LabError::Check("cannot find the kernel's counters of forwarded packets".into())),
    }
}
