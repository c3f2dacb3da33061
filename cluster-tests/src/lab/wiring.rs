//! Creates a lab's namespaces, interfaces, addresses and routes.

use std::path::Path;

use std::time::Duration;

use super::gateways::LabLink;
use super::plan::{LabPlan, LabPort, NodePlan};
use super::route::{self, HostRoute, set_default_routes};
use super::spec::{Forwarder, LabSpec};
use crate::LabError;
use crate::sys::{Netns, StopFlag, run_in};

/// Sysctls for every namespace: no duplicate address detection, so addresses are usable at once, and no
/// router advertisements.
const COMMON_SYSCTLS: [(&str, &str); 5] = [
    ("net/ipv6/conf/all/accept_dad", "0"),
    ("net/ipv6/conf/default/accept_dad", "0"),
    ("net/ipv6/conf/all/accept_ra", "0"),
    ("net/ipv6/conf/default/accept_ra", "0"),
    ("net/ipv6/conf/default/router_solicitations", "0"),
];

/// Sysctls that pass bridged frames to the namespace's packet filters.
const BRIDGE_FILTER_SYSCTLS: [&str; 3] = [
    "net/bridge/bridge-nf-call-arptables",
    "net/bridge/bridge-nf-call-iptables",
    "net/bridge/bridge-nf-call-ip6tables",
];
/// Name of the bridge in a segment's namespace.
pub(super) const BRIDGE_IFNAME: &str = "br0";

/// Creates and configures all namespaces, and waits until their links are ready.
pub(crate) fn build_network(plan: &LabPlan, spec: &LabSpec, stop: &StopFlag) -> Result<(), LabError> {
    let members = plan.members().map(|member| &member.netns);
    for name in members.chain([&plan.client.netns, &plan.server.netns]) {
        stop.check()?;
        make_netns(&Netns::new(name))?;
    }
    for node in plan.members().map(|member| Netns::new(&member.netns)) {
        // Keep IPv6 addresses when an interface goes down, as a configured router does.
        node.set_sysctl("net/ipv6/conf/all/keep_addr_on_down", "1")?;
    }
    if plan.segments.is_empty() {
        let node = Netns::new(&plan.nodes[0].netns);
        for link in &plan.links {
            stop.check()?;
            make_link(&node, link, spec)?;
        }
    } else {
        build_segments(plan, spec, stop)?;
        for host in [&plan.client.netns, &plan.server.netns] {
            route::enable_l4_multipath_hash(&Netns::new(host))?;
        }
        route::set_host_routes(plan, &HostRoute::initial(spec.routing, spec.nodes))?;
    }
    for link in &plan.links {
        wait_link_ready(&Netns::new(&link.host_netns), link.host_ifname, stop)?;
    }
    for node in plan.members() {
        let netns = Netns::new(&node.netns);
        let ports = plan.links.iter().map(|link| link.port).filter(|_| node.ports.is_some());
        for ifname in ports.chain(node.sync_port.as_ref().map(|sync| sync.ifname.as_str())) {
            wait_link_ready(&netns, ifname, stop)?;
        }
        if spec.forwarder == Forwarder::Kernel {
            set_kernel_forwarding(&netns, true)?;
        }
    }
    Ok(())
}

fn make_netns(netns: &Netns) -> Result<(), LabError> {
    netns.create()?;
    netns.ip("link set lo up")?;
    for (key, value) in COMMON_SYSCTLS {
        netns.set_sysctl(key, value)?;
    }
    Ok(())
}

/// Creates the bridges of a lab with several members, and connects the members and hosts to them.
fn build_segments(plan: &LabPlan, spec: &LabSpec, stop: &StopFlag) -> Result<(), LabError> {
    for segment in &plan.segments {
        stop.check()?;
        let netns = Netns::new(&segment.netns);
        make_netns(&netns)?;
        // The bridge has no address. It floods multicast, so that neighbour discovery need not wait for an
        // MLD querier.
        netns.set_sysctl("net/ipv6/conf/all/disable_ipv6", "1")?;
        netns.set_sysctl("net/ipv6/conf/default/disable_ipv6", "1")?;
        // If bridge netfilter is loaded (Docker loads it), the kernel inspects every bridged frame unless
        // this is disabled.
        for key in BRIDGE_FILTER_SYSCTLS.iter().filter(|key| Path::new("/proc/sys").join(key).exists()) {
            netns.set_sysctl(key, "0")?;
        }
        netns.ip(&format!("link add {BRIDGE_IFNAME} type bridge mcast_snooping 0 stp_state 0"))?;
        netns.ip(&format!("link set {BRIDGE_IFNAME} up"))?;
        let link = plan.link(segment.name);
        for member in plan.members() {
            stop.check()?;
            if let Some(port) = port_on_segment(member, segment.name) {
                let node = Netns::new(&member.netns);
                connect_to_switch(&netns, &node, &member.name, &port.ifname, spec)?;
                add_addresses(&node, &port.ifname, &port.ipv4, &port.ipv6)?;
                node.ip(&format!("link set {} up", port.ifname))?;
            }
        }
        if let Some(link) = link {
            let host = Netns::new(&link.host_netns);
            connect_to_switch(&netns, &host, host_name(plan, link), link.host_ifname, spec)?;
            add_host_addresses(&host, link, spec)?;
            host.ip(&format!("link set {} up", link.host_ifname))?;
        }
    }
    Ok(())
}

/// Returns the member's interface on `segment`, if it has one.
fn port_on_segment<'a>(member: &'a NodePlan, segment: &str) -> Option<&'a LabPort> {
    match (segment, &member.ports) {
        ("sync", _) => member.sync_port.as_ref(),
        ("outside", Some(ports)) => Some(&ports.outside),
        ("inside", Some(ports)) => Some(&ports.inside),
        _ => None,
    }
}

fn host_name(plan: &LabPlan, link: &LabLink) -> &'static str {
    if link.host_netns == plan.client.netns { "client" } else { "server" }
}

/// Returns the options of `ip link add` for each end of a veth pair.
fn veth_options(spec: &LabSpec) -> String {
    format!("mtu {} numrxqueues {queues} numtxqueues {queues}", spec.mtu, queues = spec.queues)
}

/// Connects `netns` to a switch with a veth pair. The switch end is named `switch_port` and is brought up.
fn connect_to_switch(
    switch: &Netns,
    netns: &Netns,
    switch_port: &str,
    ifname: &str,
    spec: &LabSpec,
) -> Result<(), LabError> {
    let options: String = veth_options(spec);
    switch.ip(&format!(
        "link add {switch_port} {options} type veth peer name {ifname} {options} netns {}",
        netns.name()
    ))?;
    switch.ip(&format!("link set {switch_port} master {BRIDGE_IFNAME} up"))?;
    accept_xdp_redirects(switch, switch_port, spec)
}

/// Enables GRO on a veth end, so that it accepts frames that XDP redirects to its peer. Does nothing if
/// the lab uses TC mode.
pub fn accept_xdp_redirects(netns: &Netns, ifname: &str, spec: &LabSpec) -> Result<(), LabError> {
    if spec.uses_tc {
        return Ok(());
    }
    let output = run_in(Some(netns), "ethtool", &["-K", ifname, "gro", "on"])?;
    match output.success {
        true => Ok(()),
        false => Err(LabError::CheckFailed(format!("ethtool on {ifname}: {}", output.stderr))),
    }
}

/// Waits until the interface has an IPv6 link-local address, which neighbour solicitation needs. The kernel
/// can take up to a second to process a carrier change.
fn wait_link_ready(netns: &Netns, ifname: &str, stop: &StopFlag) -> Result<(), LabError> {
    for _ in 0..250 {
        let table = netns.read_proc_net("if_inet6")?;
        if table.lines().any(|line| line.starts_with("fe80") && line.ends_with(&format!(" {ifname}"))) {
            return Ok(());
        }
        stop.sleep(Duration::from_millis(20))?;
    }
    Err(LabError::CheckFailed(format!("{ifname} in {} got no link-local address", netns.name())))
}

/// Connects a host to the node of a single-node lab with a veth pair, and sets the addresses and the host's
/// routes.
pub(crate) fn make_link(node: &Netns, link: &LabLink, spec: &LabSpec) -> Result<(), LabError> {
    let options: String = veth_options(spec);
    let host = Netns::new(&link.host_netns);
    let (port, host_ifname) = (link.port, link.host_ifname);
    node.ip(&format!(
        "link add {port} {options} type veth peer name {host_ifname} {options} netns {}",
        link.host_netns
    ))?;
    add_addresses(node, port, &link.node_ipv4(1), &link.node_ipv6(1))?;
    add_host_addresses(&host, link, spec)?;
    accept_xdp_redirects(&host, host_ifname, spec)?;
    // Bring up the host's end first, so that the node's interface has carrier as soon as it comes up.
    host.ip(&format!("link set {host_ifname} up"))?;
    node.ip(&format!("link set {port} up"))?;
    set_default_routes(link, &[link.gateway(1)])
}

fn add_host_addresses(host: &Netns, link: &LabLink, spec: &LabSpec) -> Result<(), LabError> {
    let extra_count = if link.port == "outside" { spec.extra_client_addresses } else { 0 };
    for index in 0..=extra_count {
        add_addresses(host, link.host_ifname, &link.host_ipv4(index), &link.host_ipv6(index))?;
    }
    Ok(())
}

fn add_addresses(netns: &Netns, ifname: &str, ipv4: &str, ipv6: &str) -> Result<(), LabError> {
    netns.ip(&format!("address add {ipv4}/24 dev {ifname}"))?;
    netns.ip(&format!("address add {ipv6}/64 dev {ifname} nodad"))?;
    Ok(())
}

/// Turns kernel forwarding on or off in a namespace, for `all`, `default` and every interface.
pub fn set_kernel_forwarding(node: &Netns, enabled: bool) -> Result<(), LabError> {
    let value = if enabled { "1" } else { "0" };
    for family in ["ipv4", "ipv6"] {
        let conf = format!("/proc/sys/net/{family}/conf");
        let names: Vec<String> = node.run(|| {
            let entries = std::fs::read_dir(&conf).into_iter().flatten().flatten();
            entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
        })?;
        // Write `all` first, because writing it overwrites the per-interface settings.
        node.set_sysctl(&format!("net/{family}/conf/all/forwarding"), value)?;
        for name in names.iter().filter(|name| *name != "all") {
            node.set_sysctl(&format!("net/{family}/conf/{name}/forwarding"), value)?;
        }
    }
    Ok(())
}
