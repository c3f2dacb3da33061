//! Finds the interfaces and the `services` list that the rules of each `[[port]]` apply to.

use super::ZoneServicesStatus;
use super::memory::{LastInterface, declared_services};
use super::table::{InterfaceMatch, PortRules};
use crate::core::NodeCore;
use crate::policy::ActivePolicy;
use std::net::IpAddr;
use tidegate_config::{InterfaceSelector, PortConfig};
use tidegate_netlink::KernelLink;
use tidegate_util::lock;

/// Returns the rules of the running node, and records each port's interface.
pub(super) async fn collect_port_rules(
    core: &NodeCore,
    status: &ZoneServicesStatus,
    policy: Option<&ActivePolicy>,
) -> Vec<PortRules> {
    let kernel = core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
    let selected: Vec<u32> =
        kernel.ports.iter().filter_map(|port| Some(port.link.as_ref()?.ifindex)).collect();
    let mut unselected = Vec::new();
    if selected.len() < core.config.ports.len() {
        unselected = tidegate_netlink::read_interfaces().await.unwrap_or_default();
        unselected.retain(|(link, _)| link.mac.is_some() && !selected.contains(&link.ifindex));
    }
    let mut memory = lock(&status.memory);
    let rules_of = |(i, port): (usize, &PortConfig)| {
        let record = memory.record_mut(port);
        let state = kernel.ports.get(i).and_then(|state| Some((state.link.as_ref()?, &state.addresses)));
        let links: Vec<&KernelLink> = match state {
            Some((link, addresses)) => {
                record.interface = Some(LastInterface::new(link, addresses.iter().map(|it| it.addr())));
                vec![link]
            }
            None => find_unselected_links(&port.selector, record.interface.as_ref(), &unselected),
        };
        let mut interfaces: Vec<InterfaceMatch> =
            links.iter().map(|link| InterfaceMatch::new(&link.name, link.ifindex)).collect();
        // An interface that is selected by name can appear at any moment.
        if let InterfaceSelector::Interface(name) = &port.selector {
            interfaces.extend(InterfaceMatch::by_name(name).filter(|it| !interfaces.contains(it)));
        }
        let masters = links.iter().filter_map(|link| link.master.as_ref());
        PortRules {
            zone: port.zone.clone(),
            interfaces,
            masters: masters.map(|master| InterfaceMatch::new(&master.name, master.ifindex)).collect(),
            services: policy
                .and_then(|it| declared_services(it, port))
                .unwrap_or_else(|| record.services_or_default()),
            accepts_advertisements: record.accepts_advertisements(port),
        }
    };
    core.config.ports.iter().enumerate().map(rules_of).collect()
}

/// Returns the interfaces that stay closed for a port that cannot be opened: its last interface if that still exists,
/// and otherwise all that match its selector.
fn find_unselected_links<'a>(
    selector: &InterfaceSelector,
    last: Option<&LastInterface>,
    unselected: &'a [(KernelLink, Vec<IpAddr>)],
) -> Vec<&'a KernelLink> {
    let previous = unselected.iter().find(|(link, addresses)| {
        last.is_some_and(|last| last.is_same_as(&LastInterface::new(link, addresses.iter().copied())))
    });
    let matching = unselected.iter().filter(|(link, addresses)| match selector {
        InterfaceSelector::Interface(name) => link.name == *name,
        InterfaceSelector::Address(address) => addresses.contains(address),
        InterfaceSelector::Prefix(prefix) => addresses.iter().any(|it| prefix.contains(it)),
    });
    previous.map_or_else(|| matching.map(|(link, _)| link).collect(), |(link, _)| vec![link])
}
