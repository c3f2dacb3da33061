//! The demo: active/active forwarding, policy, failover and aggressive ageing on real traffic. Every claim that it prints has been checked.

mod active_active;
mod ageing;
mod output;
mod policy;
mod takeover;

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Lab, LabPlan, LabSpec, Routing};
use crate::sys::{Netns, StopFlag};
use crate::traffic::{EchoStreams, snmp_value};

use output::DemoOutput;

/// How long the demo waits for anything before it fails.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The port of the TCP stream that runs through the whole demo.
const STREAM_PORT: u16 = 8079;

/// Returns the lab's default policy with the demo's groups and watermarks. Hosts may only ping the nodes.
fn demo_policy() -> String {
    let base: String = DEFAULT_POLICY.replace(r#"services = ["any"]"#, r#"services = ["ping"]"#);
    format!("{base}{}{}", active_active::GROUPS_TOML, ageing::watermarks_toml())
}

/// Runs the demo. The lab is removed afterwards, also after a failed check or Ctrl-C.
pub fn run(stop: &StopFlag) -> Result<(), LabError> {
    let output: DemoOutput = DemoOutput::start();
    let spec: LabSpec = LabSpec {
        policy: Some(demo_policy()),
        nodes: 2,
        witness: true,
        capacity: ageing::SESSION_CAPACITY,
        routing: Routing::Virtual,
        prioritize_daemons: true,
        ..LabSpec::new(format!("demo-{}", std::process::id()))
    };
    output.print_step("starting a client, a server, two firewall nodes and a witness in network namespaces");
    let lab: Lab = Lab::up(spec, stop, |step| output.print_progress(step))?;
    let result: Result<(), LabError> = run_all_parts(&lab, stop, &output);
    let plan: LabPlan = lab.plan().clone();
    drop(lab);
    result?;
    let leftover: Vec<_> = plan.netns_names().into_iter().filter(|name| Netns::new(name).exists()).collect();
    if !leftover.is_empty() || plan.dir.exists() {
        return Err(LabError::CheckFailed(format!(
            "the lab was not fully removed: check namespaces {leftover:?} and directory {}",
            plan.dir.display()
        )));
    }
    output.print_summary();
    Ok(())
}

fn run_all_parts(lab: &Lab, stop: &StopFlag, output: &DemoOutput) -> Result<(), LabError> {
    output.print_heading("1. Both nodes forward at once");
    let stream: EchoStreams = active_active::open_stream(lab, stop, output)?;
    output.print_heading("2. One policy, committed through Raft");
    policy::change_policy(lab, stop, output)?;
    output.print_heading("3. Replicated sessions survive kill -9");
    takeover::run_takeover(lab, &stream, stop, output)?;
    output.print_heading("4. A SYN flood triggers aggressive ageing on all nodes");
    ageing::flood_one_node(lab, &stream, stop, output)?;
    match lab.members().map(|member| forwarded_by_kernel(&member.netns())).sum::<Result<u64, LabError>>()? {
        0 => Ok(()),
        packets => Err(LabError::CheckFailed(format!(
            "the kernel forwarded {packets} packets, bypassing the dataplane"
        ))),
    }
}

/// Polls until `condition` returns a value, and fails after [`TIMEOUT`].
fn wait_for<T>(
    description: &str,
    stop: &StopFlag,
    mut condition: impl FnMut() -> Result<Option<T>, LabError>,
) -> Result<T, LabError> {
    let start: Instant = Instant::now();
    while start.elapsed() < TIMEOUT {
        if let Some(value) = condition()? {
            return Ok(value);
        }
        stop.sleep(Duration::from_millis(20))?;
    }
    Err(LabError::CheckFailed(format!("timed out waiting until {description}")))
}

fn socket_address(address: &str, port: u16) -> Result<SocketAddr, LabError> {
    let ip: IpAddr = address.parse().map_err(|error| LabError::CheckFailed(format!("{address}: {error}")))?;
    Ok(SocketAddr::new(ip, port))
}

fn forwarded_by_kernel(node: &Netns) -> Result<u64, LabError> {
    let (snmp, snmp6): (String, String) = (node.read_proc_net("snmp")?, node.read_proc_net("snmp6")?);
    let ipv6: Option<u64> =
        snmp6.lines().find_map(|line| line.strip_prefix("Ip6OutForwDatagrams")?.trim().parse().ok());
    match (snmp_value(&snmp, "Ip:", "ForwDatagrams"), ipv6) {
        (Some(ipv4), Some(ipv6)) => Ok(ipv4 + ipv6),
        _ => Err(LabError::CheckFailed("cannot find the kernel's counters of forwarded packets".into())),
    }
}
