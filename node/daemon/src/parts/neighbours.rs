//! Shares the MAC addresses of neighbours on redundancy group interfaces between nodes.
//!
//! A standby's kernel sees little traffic from those hosts, because their requests are for virtual addresses
//! and go to the workers. Its neighbour entries can therefore be long out of date. Every node polls the
//! active nodes for their entries, so that it has them before a takeover, even if the active node fails, and
//! never has to wait for a reply.

use crate::parts::core::NodeCore;
use crate::parts::groups::Redundancy;
use crate::parts::members::{OtherMember, others};
use crate::parts::replicate::Replication;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidegate_api::ToldNeighbour;
use tidegate_api::question::{self, Nothing};
use tidegate_config::PortConfig;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::route::PortId;
use tidegate_netlink::Update;
use tidegate_rules::{Group, Monitor, Policy};

/// Interval for polling the active nodes. A node that has just handed over to this one is polled at once.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a response. No takeover waits for it.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// Maximum number of neighbours per response, equal to the kernel's default limit per address family
/// (`gc_thresh3`). Stale entries are omitted first, and the kernel resolves them on demand.
const TOLD_MAX: usize = 1_024;

/// Polls the active nodes for their neighbour entries. Never returns.
pub(crate) async fn follow(core: Arc<NodeCore>, redundancy: Arc<Redundancy>, replication: Arc<Replication>) {
    let mut shown = redundancy.shown();
    let mut before = BTreeSet::new();
    loop {
        let holders: BTreeSet<u16> = {
            let (shown, me) = (shown.borrow_and_update(), core.id());
            let holders = shown.groups.iter().filter_map(|group| shown.holder(group.group, me));
            holders.filter(|holder| *holder != me).collect()
        };
        let mut asked = others(&core, &replication);
        asked.retain(|member| holders.contains(&member.id) || before.contains(&member.id));
        let is_holder = redundancy.holds_any();
        join_all(asked.iter().map(|member| learn_from(&core, member, is_holder))).await;
        before = holders;
        tokio::select! {
            () = tokio::time::sleep(ASK_INTERVAL) => {}
            Ok(()) = shown.changed() => {}
        }
    }
}

/// Fetches a member's neighbour entries and installs the new ones. Does nothing if the request fails or this
/// node has no policy.
async fn learn_from(core: &NodeCore, member: &OtherMember, is_holder: bool) {
    let answer = member.ask(core, question::Neighbours, &Nothing {}, ANSWER_MAX);
    let (Ok(told), Some(in_force)) = (answer.await, core.policy.current()) else { return };
    let update = core.mirror.updates().borrow().clone();
    for (port, address, mac) in
        SharedPorts::of(&in_force.policy, &core.config.ports).news(&told, &update, is_holder)
    {
        core.resolver.enter(port, address, mac);
    }
}

/// Returns the neighbour entries that this node shares with its peers.
pub(crate) fn own(core: &NodeCore) -> Vec<ToldNeighbour> {
    let update = core.mirror.updates().borrow().clone();
    let policy = core.policy.current();
    let told = policy.map(|it| SharedPorts::of(&it.policy, &core.config.ports).told(&update));
    told.unwrap_or_default()
}

/// The interfaces with virtual addresses, on which all nodes see the same hosts.
struct SharedPorts<'a> {
    ports: BTreeMap<&'a str, PortId>,
    /// Addresses that are not shared: virtual addresses, which move, and monitored neighbours, which each
    /// node must reach itself.
    left_out: BTreeSet<Addr>,
}

impl<'a> SharedPorts<'a> {
    fn of(policy: &Policy, ports: &'a [PortConfig]) -> SharedPorts<'a> {
        let addresses = || policy.groups().iter().flat_map(|group| &group.addresses);
        let is_shared = |port: &PortConfig| addresses().any(|(name, _)| **name == *port.name);
        let monitored = |group: &Group| {
            let neighbour = |monitor: &Monitor| match monitor {
                Monitor::Neighbour(address) => Some(Addr::from(*address)),
                _ => None,
            };
            group.monitors.iter().filter_map(neighbour).collect::<Vec<_>>()
        };
        let numbered = (0..).map(PortId).zip(ports).filter(|(_, port)| is_shared(port));
        SharedPorts {
            ports: numbered.map(|(id, port)| (&*port.name, id)).collect(),
            left_out: addresses()
                .map(|(_, address)| Addr::from(*address))
                .chain(policy.groups().iter().flat_map(monitored))
                .collect(),
        }
    }

    /// Returns this node's entries on the shared interfaces, with the fresh ones first.
    fn told(&self, update: &Update) -> Vec<ToldNeighbour> {
        let names: BTreeMap<PortId, &str> = self.ports.iter().map(|(name, id)| (*id, *name)).collect();
        let stale: BTreeSet<&(PortId, Addr)> = update.stale.iter().collect();
        let tell = |(at, mac): (&(PortId, Addr), &Mac)| {
            let (port, address) = ((*names.get(&at.0)?).to_owned(), at.1.to_ip());
            let is_fresh = !stale.contains(at);
            (!self.left_out.contains(&at.1)).then_some(ToldNeighbour { port, address, mac: mac.0, is_fresh })
        };
        let mut told: Vec<ToldNeighbour> = update.derived.neighbours.iter().filter_map(tell).collect();
        told.sort_by_key(|it| !it.is_fresh);
        told.truncate(TOLD_MAX);
        told
    }

    /// Returns the received entries to install: fresh entries for unknown hosts, and entries whose MAC
    /// address differs from that of a stale local entry. If `is_holder` is set, this node is active and
    /// carries traffic too, so a peer's stale entry does not replace a local stale one.
    fn news(&self, told: &[ToldNeighbour], update: &Update, is_holder: bool) -> Vec<(PortId, Addr, Mac)> {
        let differs = |it: &ToldNeighbour| {
            let (port, address, mac) = (*self.ports.get(&*it.port)?, Addr::from(it.address), Mac(it.mac));
            let is_own = update.derived.local.contains(&address) || self.left_out.contains(&address);
            // Add an unknown host only if its entry is fresh. Otherwise nodes would keep restoring a vanished
            // host for each other.
            let is_new = match update.derived.neighbours.get(&(port, address)) {
                None => it.is_fresh,
                Some(known) => {
                    *known != mac && (it.is_fresh || !is_holder) && update.stale.contains(&(port, address))
                }
            };
            let is_host = mac != Mac::default() && mac.0[0] & 1 == 0;
            (is_host && !is_own && is_new).then_some((port, address, mac))
        };
        told.iter().take(TOLD_MAX).filter_map(differs).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;
    use tidegate_dataplane::names::Names;
    use tidegate_dataplane::route::Snapshot;
    use tidegate_netlink::Derived;

    const GROUP: &str = r#"
[[group]]
id = 1
addresses = { inside = ["10.1.0.254"] }
monitors = [{ neighbour = "10.1.0.9" }]
"#;

    fn ip(text: &str) -> Addr {
        text.parse::<IpAddr>().unwrap().into()
    }

    /// Builds a kernel state with these neighbours, of which the last is stale.
    fn knows(hosts: &[(u8, &str, u8)], own: &str) -> Update {
        let at = |(port, address, _): &(u8, &str, u8)| (PortId(*port), ip(address));
        let neighbours = hosts.iter().map(|host| (at(host), Mac([2, 0, 0, 0, 0, host.2]))).collect();
        let derived = Derived { neighbours, local: [ip(own)].into(), ..Derived::default() };
        let stale = Arc::new(hosts.last().map(at).into_iter().collect());
        Update { derived: Arc::new(derived), snapshot: Arc::new(Snapshot::empty()), stale }
    }

    /// Fails if a standby keeps an outdated MAC address, or if it learns a virtual address, its own address,
    /// a monitored neighbour, or a host that may be gone.
    #[test]
    fn a_standby_learns_what_it_does_not_know_of_hosts_on_shared_networks() {
        let policy = format!("{}{GROUP}", crate::fake::POLICY);
        let file = tidegate_policy::check(&policy, "p").file.unwrap();
        let policy = tidegate_rules::compile(&file, 1, &mut Names::default()).unwrap();
        let text = |ports: [&str; 2]| {
            let port = |name: &str| {
                format!("[[port]]\nname = \"{name}\"\nzone = \"{name}\"\ninterface = \"{name}\"\n")
            };
            format!("policy = \"policy.toml\"\n[node]\nname = \"n\"\n{}", ports.map(port).concat())
        };
        // The two nodes list their interfaces in different orders.
        let configs = [["outside", "inside"], ["inside", "outside"]]
            .map(|ports| tidegate_config::parse("node.toml".as_ref(), text(ports)).unwrap());
        let [holder, standby] = configs.each_ref().map(|config| SharedPorts::of(&policy, &config.ports));
        let told = holder.told(&knows(
            &[
                (0, "10.0.0.5", 5),
                (1, "10.1.0.2", 102),
                (1, "10.1.0.9", 9),
                (1, "10.1.0.254", 254),
                (1, "10.1.0.7", 107),
                (1, "10.1.0.8", 8),
                (1, "10.1.0.6", 6),
            ],
            "10.1.0.1",
        ));
        let addresses: Vec<String> = told.iter().map(|it| it.address.to_string()).collect();
        assert_eq!(addresses, ["10.1.0.2", "10.1.0.7", "10.1.0.8", "10.1.0.6"], "those in use first");
        let mac = |last| Mac([2, 0, 0, 0, 0, last]);
        let news = |known: &[(u8, &str, u8)]| standby.news(&told, &knows(known, "10.1.0.2"), false);
        let other = (PortId(0), ip("10.1.0.7"), mac(107));
        assert_eq!(news(&[(0, "10.1.0.7", 7)]), [other, (PortId(0), ip("10.1.0.8"), mac(8))]);
        let last = (PortId(0), ip("10.1.0.6"), mac(6));
        let known = [(0, "10.1.0.7", 107), (0, "10.1.0.8", 8), (0, "10.1.0.6", 7)];
        assert_eq!(news(&known), [last]);
        // Two active nodes must not keep overwriting each other's stale entries.
        assert_eq!(standby.news(&told, &knows(&known, "10.1.0.2"), true), []);
        // A fresh local entry takes precedence.
        assert_eq!(news(&[(0, "10.1.0.8", 9), (0, "10.1.0.7", 107), (0, "10.1.0.6", 6)]), []);
    }
}
