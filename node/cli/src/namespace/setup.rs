//! Creates and deletes a service namespace.

use super::filter::{uplink_rules, vpn_rules};
use super::netns::{Namespace, PARENT_GROUP, WAN_LINK, ip, output_of};
use super::uplink::{self, subnets_of};
use ipnet::{IpAdd, IpNet};
use std::net::IpAddr;
use tidegate_api::exit::CommandFailure;
use tidegate_config::namespace::{INNER_LINK, NamespaceConfig, OUTER_LINK, Purpose, node_interface};
use tidegate_xdp::program::SERVICE_LINK_ALIAS;

/// The positions of the addresses in a link's subnet.
const NODE: u32 = 1;
const SERVICE: u32 = 2;
const VIRTUAL_ADDRESS: u32 = 3;
/// The nodes share their neighbour entries, so the namespace must have the same address on all of them.
const SERVICE_MAC: &str = "02:74:67:00:00:02";
/// The metric of a route that applies only while no other does.
const LAST_RESORT_METRIC: u32 = 7_400_000;

/// Creates the whole namespace, or nothing.
pub(super) async fn create(namespace: &Namespace, config: &NamespaceConfig) -> Result<(), CommandFailure> {
    check_conflicts(namespace, config).await?;
    ip(&format!("netns add {}", namespace.netns)).await?;
    let Err(failure) = populate(namespace, config).await else { return Ok(()) };
    let outcome = delete(namespace).await.map_or_else(|it| it.message, |()| "nothing was created".to_owned());
    Err(CommandFailure::error(format!("{failure}\n{outcome}")))
}

async fn check_conflicts(namespace: &Namespace, config: &NamespaceConfig) -> Result<(), CommandFailure> {
    let refuse =
        |problem: String, help: &str| Err(CommandFailure::usage_error(format!("{problem}\n  help: {help}")));
    let links = ip("address show").await?;
    let find = |name: &str| links.iter().find(|link| link["ifname"] == name);
    if namespace.exists()
        || [INNER_LINK, OUTER_LINK].iter().any(|it| find(&node_interface(&namespace.name, it)).is_some())
    {
        return refuse(
            format!("namespace {} or one of its links exists", namespace.name),
            "run `tidegate namespace delete` first",
        );
    }
    let mut routed = config.inner.clone();
    match &config.purpose {
        Purpose::Vpn { outer, remote, .. } => routed.extend(outer.iter().chain(remote)),
        Purpose::Uplink { interface, .. } => {
            find(interface).map_or(Ok(()), |link| uplink::require_unused(link, interface))?
        }
    }
    for subnet in links.iter().flat_map(subnets_of) {
        if let Some(prefix) = routed.iter().find(|it| it.contains(&subnet) || subnet.contains(*it)) {
            return refuse(
                format!("{prefix} overlaps this node's address {subnet}"),
                "use another prefix in namespace.toml",
            );
        }
    }
    Ok(())
}

async fn populate(namespace: &Namespace, config: &NamespaceConfig) -> Result<(), CommandFailure> {
    let (rules, settings): (String, &[&str]) = match &config.purpose {
        Purpose::Vpn { remote, .. } => (vpn_rules(remote), &["net.ipv6.conf.all.forwarding=1"]),
        Purpose::Uplink { .. } => (
            uplink_rules(host(&config.inner[0], VIRTUAL_ADDRESS)),
            &[
                "net.ipv6.conf.default.disable_ipv6=1",
                // The parent must not answer for the shared address.
                "net.ipv4.conf.all.arp_ignore=1",
                // Tidegate tracks the connections. An entry here may be outdated, and any packet can recreate it.
                "net.netfilter.nf_conntrack_tcp_be_liberal=1",
                "net.netfilter.nf_conntrack_tcp_timeout_established=3600",
            ],
        ),
    };
    output_of(namespace.command("nft").arg(rules), "nft").await?;
    output_of(namespace.command("sysctl").args(["-e", "net.ipv4.ip_forward=1"]).args(settings), "sysctl")
        .await?;
    namespace.ip("link set lo up").await?;
    add_link(namespace, INNER_LINK, &config.inner).await?;
    match &config.purpose {
        Purpose::Vpn { outer, local, remote } => {
            add_link(namespace, OUTER_LINK, outer).await?;
            add_vpn_routes(namespace, &config.inner, outer, local, remote).await
        }
        Purpose::Uplink { interface, mac } => {
            // Without a route, the namespace would send ICMP errors while the service starts.
            namespace.ip(&format!("route add blackhole default metric {LAST_RESORT_METRIC}")).await?;
            if !uplink::attach(namespace, interface, mac).await? {
                let warning =
                    format!("warning: interface {interface} does not exist, so the service will wait for it");
                eprintln!("{warning}");
            }
            Ok(())
        }
    }
}

async fn add_link(namespace: &Namespace, link: &str, subnets: &[IpNet]) -> Result<(), CommandFailure> {
    let (interface, netns) = (node_interface(&namespace.name, link), &namespace.netns);
    ip(&format!("link add {interface} type veth peer name {link} address {SERVICE_MAC} netns {netns}"))
        .await?;
    ip(&format!("link set {interface} alias {SERVICE_LINK_ALIAS} up")).await?;
    namespace.ip(&format!("link set {link} up")).await?;
    for subnet in subnets {
        let flag = if subnet.addr().is_ipv6() { "nodad" } else { "" };
        let add = |position, device| {
            format!("address add {}/{} dev {device} {flag}", host(subnet, position), subnet.prefix_len())
        };
        ip(&add(NODE, interface.as_str())).await?;
        namespace.ip(&add(SERVICE, link)).await?;
    }
    Ok(())
}

async fn add_vpn_routes(
    namespace: &Namespace,
    inner: &[IpNet],
    outer: &[IpNet],
    local: &[IpNet],
    remote: &[IpNet],
) -> Result<(), CommandFailure> {
    let via = |link: &[IpNet], network: &IpNet, position| {
        let subnet = link.iter().find(|it| it.addr().is_ipv6() == network.addr().is_ipv6());
        subnet.map(|it| format!("via {}", host(it, position))).unwrap_or_default()
    };
    for subnet in outer {
        namespace.ip(&format!("route add default via {}", host(subnet, NODE))).await?;
    }
    for network in local {
        namespace.ip(&format!("route append {network} {}", via(inner, network, NODE))).await?;
    }
    for network in remote {
        // IPsec policies apply only to packets that have a route. A tunnel device gets a better one.
        namespace
            .ip(&format!(
                "route add {network} {} dev {OUTER_LINK} metric {LAST_RESORT_METRIC}",
                via(outer, network, NODE)
            ))
            .await?;
        ip(&format!("route add {network} {}", via(inner, network, SERVICE))).await?;
    }
    for network in remote {
        ip(&format!("route replace blackhole {network} metric {LAST_RESORT_METRIC}")).await?;
    }
    Ok(())
}

fn host(subnet: &IpNet, position: u32) -> IpAddr {
    match subnet.network() {
        IpAddr::V4(network) => network.saturating_add(position).into(),
        IpAddr::V6(network) => network.saturating_add(position.into()).into(),
    }
}

/// Deletes whatever exists of the namespace, and returns its uplink to the node. Does not need the file, which may
/// have changed.
pub(super) async fn delete(namespace: &Namespace) -> Result<(), CommandFailure> {
    let links = ip("link show type veth").await?;
    for interface in [INNER_LINK, OUTER_LINK].map(|link| node_interface(&namespace.name, link)) {
        if links.iter().any(|link| link["ifname"] == *interface) {
            ip(&format!("link delete {interface}")).await?;
        }
    }
    if !namespace.exists() {
        return Ok(());
    }
    for link in namespace.ip("-Numeric link show").await? {
        let name = link["ifname"].as_str().unwrap_or_default();
        if link["group"] == PARENT_GROUP {
            uplink::release(namespace, name).await?;
        } else if name == WAN_LINK {
            namespace.ip(&format!("link delete {WAN_LINK}")).await?;
        }
    }
    ip(&format!("netns delete {}", namespace.netns)).await.map(drop)
}
