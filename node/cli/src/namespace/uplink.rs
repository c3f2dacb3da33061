//! The line of an uplink's namespace: its interface, its address and its flows.

use super::filter::REPLY_COUNTER;
use super::netns::{Namespace, PARENT_GROUP, WAN_LINK, ip, output_of};
use ipnet::IpNet;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;
use std::io;
use std::os::fd::AsFd;
use tidegate_api::exit::CommandFailure;
use tidegate_config::namespace::INNER_LINK;

/// The names that the namespace needs itself, each with the name that such an interface gets there.
const RENAMED: [(&str, &str); 2] = [(WAN_LINK, "tg-parent-wan"), (INNER_LINK, "tg-parent-inner")];

/// Returns the global addresses of an entry of `ip address show`.
pub(super) fn subnets_of(link: &Value) -> Vec<IpNet> {
    let global = link["addr_info"].as_array().into_iter().flatten().filter(|it| it["scope"] == "global");
    global.filter_map(|it| format!("{}/{}", it["local"].as_str()?, it["prefixlen"]).parse().ok()).collect()
}

/// Fails if the node uses the interface, which may be another one that has got its name.
pub(super) fn require_unused(link: &Value, interface: &str) -> Result<(), CommandFailure> {
    if subnets_of(link).is_empty() && link.get("xdp").or(link.get("master")).is_none() {
        return Ok(());
    }
    Err(CommandFailure::usage_error(format!(
        "interface {interface} is in use\n  help: remove its addresses, its [[port]] and any bond or bridge, and run \
         `tidegate port release` for it"
    )))
}

/// Moves the interface into the namespace if necessary, and creates `wan` on it. Returns false if it does not exist.
pub(super) async fn attach(
    namespace: &Namespace,
    interface: &str,
    mac: &str,
) -> Result<bool, CommandFailure> {
    let name: &str =
        RENAMED.iter().find(|(taken, _)| *taken == interface).map_or(interface, |(_, name)| name);
    if namespace.ip("link show").await?.iter().all(|link| link["ifname"] != name) {
        let links: Vec<Value> = ip("address show").await?;
        let Some(link) = links.iter().find(|link| link["ifname"] == interface) else { return Ok(false) };
        require_unused(link, interface)?;
        ip(&format!(
            "link set dev {interface} netns {} name {name} group {PARENT_GROUP} up",
            namespace.netns
        ))
        .await?;
    }
    namespace.ip(&format!("link add {WAN_LINK} link {name} address {mac} type macvlan")).await.map(|_| true)
}

/// Returns the interface that is called `name` in the namespace to the node.
pub(super) async fn release(namespace: &Namespace, name: &str) -> Result<(), CommandFailure> {
    let original: &str = RENAMED.iter().find(|(_, it)| *it == name).map_or(name, |(original, _)| original);
    namespace
        .ip(&format!("link set dev {name} netns {} name {original} group 0", std::process::id()))
        .await
        .map(drop)
}

pub(super) async fn public_addresses(namespace: &Namespace) -> Vec<IpNet> {
    let links: Vec<Value> = namespace.ip("-4 address show").await.unwrap_or_default();
    links.iter().filter(|link| link["ifname"] != INNER_LINK).flat_map(subnets_of).collect()
}

/// Returns false only if the line has certainly delivered no reply since the previous call.
pub(super) async fn has_delivered_replies(namespace: &Namespace) -> bool {
    let nft = async |script: &str| output_of(namespace.command("nft").arg(script), "nft").await;
    let Ok(counter) = nft("reset counter inet tidegate_replies replies").await else {
        drop(nft(REPLY_COUNTER).await);
        return true;
    };
    !String::from_utf8_lossy(&counter).contains("packets 0 ")
}

/// Empties the namespace's conntrack table. When an address goes, Linux removes only the entries of flows that began
/// with an outgoing packet, and the others would keep using it.
pub(super) fn forget_flows(namespace: &Namespace) -> io::Result<()> {
    let flush = || -> io::Result<()> {
        move_into_link_name_space(
            std::fs::File::open(namespace.path())?.as_fd(),
            Some(LinkNameSpaceType::Network),
        )?;
        tidegate_netlink::conntrack::forget_all_flows()
    };
    // Only this thread enters the namespace.
    std::thread::scope(|scope| scope.spawn(flush).join().expect("the flush does not panic"))
}
