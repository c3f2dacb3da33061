//! Translates the ports of `[[virtual_service]]` to this node's own addresses
//! (`docs/internals/virtual-addresses.md#virtual-services`).

use crate::core::NodeCore;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use tidegate_api::ReadinessIssue;
use tidegate_config::local_sockets::list_listeners;
use tidegate_dataplane::addr::proto;
use tidegate_netlink::conntrack::forget_udp_flows;
use tidegate_rules::{PolicyFile, ServiceEndpoint};

/// The local address and port that receive the packets for each endpoint.
pub(crate) type Translations = BTreeMap<ServiceEndpoint, SocketAddr>;

/// Prefers the node's address on the virtual address's interface. Omits an address family in which the node has none.
pub(crate) fn translations(core: &NodeCore, file: &PolicyFile) -> Translations {
    let kernel = core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
    let translated = file.virtual_services.iter().filter_map(|(endpoint, service)| {
        let same = kernel.port_infos.iter().find(|port| port.name == service.interface);
        let own = same
            .into_iter()
            .chain(&kernel.port_infos)
            .find_map(|port| kernel.own_address_near(port.id, endpoint.address))?;
        Some((*endpoint, SocketAddr::new(own.addr(), service.local_port)))
    });
    translated.collect()
}

/// Returns the NAT chains, unless there is nothing to translate. The output chain serves the node's own programs.
pub(super) fn build_chains(translations: &Translations) -> Option<String> {
    let rule = |(ServiceEndpoint { address, protocol, port }, local): (&ServiceEndpoint, &SocketAddr)| {
        let family: &str = if address.is_ipv4() { "ip" } else { "ip6" };
        let protocol: &str = if *protocol == proto::TCP { "tcp" } else { "udp" };
        format!("  {family} daddr {address} {protocol} dport {port} dnat {family} to {local}\n")
    };
    let rules: String = translations.iter().map(rule).collect();
    let hooks = ["prerouting", "output"].map(|hook| {
        format!(" chain translate_{hook} {{\n  type nat hook {hook} priority -100; policy accept;\n  jump virtual_services\n }}\n")
    });
    (!rules.is_empty()).then(|| format!(" chain virtual_services {{\n{rules} }}\n{}", hooks.concat()))
}

/// Lets running UDP flows follow a change of the local address or port.
pub(super) async fn forget_outdated_flows(translations: Translations) {
    if translations.is_empty() {
        return;
    }
    let is_outdated = move |original: SocketAddr, translated: SocketAddr| {
        let endpoint =
            ServiceEndpoint { address: original.ip(), protocol: proto::UDP, port: original.port() };
        translations.get(&endpoint).is_some_and(|local| *local != translated)
    };
    if let Ok(Err(error)) = tokio::task::spawn_blocking(|| forget_udp_flows(is_outdated)).await {
        tracing::warn!("running UDP flows may not follow a change of the virtual services: {error}");
    }
}

/// Describes the services whose clients the kernel cannot reach through a connected route.
pub(crate) fn describe_missing_addresses(core: &NodeCore, file: &PolicyFile) -> BTreeSet<String> {
    let kernel = core.kernel_mirror.subscribe_updates().borrow().forwarding_state.clone();
    let notices = file.virtual_services.iter().filter_map(|(endpoint, service)| {
        let port = kernel.port_infos.iter().find(|port| port.name == service.interface)?;
        kernel.own_address_near(port.id, endpoint.address).is_none().then(|| format!(
            "virtual service {} at {} answers only clients that this node routes through port {}; give the node an address there",
            service.name, endpoint.address, port.name
        ))
    });
    notices.collect()
}

/// An application of a service for which nothing listens at one of its addresses.
struct Unanswered<'a> {
    name: &'a str,
    endpoint: SocketAddr,
    local: Option<SocketAddr>,
}

fn find_unanswered<'a>(core: &NodeCore, file: &'a PolicyFile) -> Vec<Unanswered<'a>> {
    if file.virtual_services.is_empty() {
        return Vec::new();
    }
    let translations: Translations = translations(core, file);
    let [tcp, udp] = [proto::TCP, proto::UDP].map(list_listeners);
    let (mut answered, mut unanswered) = (BTreeSet::new(), BTreeMap::new());
    for (endpoint, service) in file.virtual_services.iter() {
        let (key, local) =
            ((&service.name, service.application, endpoint.address), translations.get(endpoint));
        let sockets = if endpoint.protocol == proto::TCP { &tcp } else { &udp };
        if local.is_some_and(|local| sockets.iter().any(|it| it.listens_at(*local))) {
            answered.insert(key);
        } else {
            let endpoint = SocketAddr::new(endpoint.address, endpoint.port);
            unanswered.insert(key, Unanswered { name: &service.name, endpoint, local: local.copied() });
        }
    }
    unanswered.retain(|key, _| !answered.contains(key));
    unanswered.into_values().collect()
}

pub(crate) fn describe_unanswered_services(core: &NodeCore, file: &PolicyFile) -> BTreeSet<String> {
    let messages =
        find_unanswered(core, file).into_iter().map(|Unanswered { name, endpoint, local }| match local {
            Some(local) => format!("virtual service {name}: no program listens at {local}"),
            None => {
                format!("virtual service {name}: this node has no address in the family of {}", endpoint.ip())
            }
        });
    messages.collect()
}

pub(crate) fn unanswered_services_by_group(core: &NodeCore) -> BTreeMap<u8, Vec<ReadinessIssue>> {
    let mut issues = BTreeMap::<u8, Vec<ReadinessIssue>>::new();
    let Some(policy) = core.policy.active_policy() else { return issues };
    for Unanswered { name, endpoint, .. } in find_unanswered(core, &policy.policy_file) {
        for group in policy.policy.groups() {
            if group.virtual_addresses.iter().any(|(_, address)| *address == endpoint.ip()) {
                let issue = ReadinessIssue::NoVirtualService {
                    service: name.to_owned(),
                    endpoint: endpoint.to_string(),
                };
                issues.entry(group.id.0).or_default().push(issue);
            }
        }
    }
    issues
}
