//! Names the parts of a candidate policy that take effect only once it is applied, and that concern the traced flow.

use super::trace::FlowTrace;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::IpAddr;
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::names::NameRegistry;
use tidegate_rules::{AddressList, PolicyFile, Rule, Uplink};
use tidegate_sync::cluster::lists::AddressLists;

pub(super) struct Caveats<'a> {
    pub(super) candidate: &'a PolicyFile,
    pub(super) active: Option<&'a PolicyFile>,
    pub(super) lists: &'a AddressLists,
    pub(super) connected_networks: &'a [IpNet],
}

impl Caveats<'_> {
    /// `flow` is the packet before any translation.
    pub(super) fn add_to(&self, flow: &Tuple, names: &NameRegistry, trace: &mut FlowTrace) {
        let hosts: [IpAddr; 2] = [flow.src.to_ip(), trace.real.dst.to_ip()];
        self.add_uplinks(hosts, trace);
        if trace.decision.is_some() {
            self.add_lists(trace.zones.map(|zone| names.zone_name(zone)), trace);
        }
        hosts.into_iter().for_each(|host| self.add_wireguard_peer(host, trace));
        self.add_tunnel_clients(hosts, trace);
    }

    /// The daemon installs the routes of an `[[uplink]]` only for the active policy.
    fn add_uplinks(&self, hosts: [IpAddr; 2], trace: &mut FlowTrace) {
        let (old, new) = (self.active.map_or(&[][..], |it| &it.uplinks), &self.candidate.uplinks[..]);
        let routing =
            |it: &Uplink| (it.port.clone(), it.gateway, it.priority, it.weight, it.table, it.targets.clone());
        if old.iter().map(routing).eq(new.iter().map(routing)) {
            return;
        }
        let is_connected = |host: &IpAddr| self.connected_networks.iter().any(|it| it.contains(host));
        // A routing rule can send even a connected network to an uplink's table.
        if hosts.iter().all(is_connected) && old.iter().chain(new).all(|it| it.table.is_none()) {
            trace.add_assumption("the candidate's changes to [[uplink]] do not affect connected networks");
        } else {
            trace.add_uncertainty("the candidate changes [[uplink]], but the trace has the current routes");
        }
    }

    /// Covers the lists of the rules between the flow's zones, up to the one that decides.
    fn add_lists(&self, zones: [&str; 2], trace: &mut FlowTrace) {
        let file: &PolicyFile = self.candidate;
        let last_line: u32 = trace.explanation.rule_line_number.unwrap_or(u32::MAX);
        let is_consulted = |rule: &&Rule| {
            let mut sides = [rule.from, rule.to].into_iter().zip(zones);
            rule.line <= last_line && sides.all(|(side, zone)| [zone, "any"].contains(&file.zone_name(side)))
        };
        let conditions =
            file.rules.iter().filter(is_consulted).flat_map(|it| it.list_conditions.iter().flatten());
        let indices: BTreeSet<u32> = conditions.flat_map(|it| it.list_indices.iter().copied()).collect();
        for list in indices.into_iter().filter_map(|index| file.address_lists.get(index as usize)) {
            let is_same = |it: &AddressList| it.name == list.name && it.dns_servers == list.dns_servers;
            let is_resolved: bool = self.active.is_some_and(|it| it.address_lists.iter().any(is_same));
            match self.lists.lists.get(&*list.name) {
                None => trace.add_assumption(format!("list {} stays empty", list.name)),
                Some(entries) if !entries.hosts.is_empty() && !is_resolved => trace.add_uncertainty(format!(
                    "the host names in list {} are resolved with the candidate's settings only once it is applied",
                    list.name
                )),
                Some(_) => {}
            }
        }
    }

    fn add_wireguard_peer(&self, host: IpAddr, trace: &mut FlowTrace) {
        let has_peer = |file: &PolicyFile| {
            let peers = file.wireguard.iter().flat_map(|it| it.peers.iter());
            peers.flat_map(|peer| peer.allowed_ips.iter()).any(|it| it.contains(&host))
        };
        let mut pools = self.candidate.wireguard.iter().flat_map(|it| it.peer_address_pool.iter());
        if has_peer(self.candidate) {
            trace.add_assumption(format!("the WireGuard peer with {host} is connected"));
        } else if self.active.is_some_and(has_peer) || pools.any(|it| it.contains(&host)) {
            trace.add_uncertainty(format!(
                "the candidate has no WireGuard peer with {host}, but `policy apply --keep-peers` may add one"
            ));
        }
    }

    /// The gateway checks a client's login and destinations before the engine sees its packets.
    fn add_tunnel_clients(&self, hosts: [IpAddr; 2], trace: &mut FlowTrace) {
        for group in self.candidate.gateway.iter().flat_map(|it| it.auth_groups.iter()) {
            let Some(client) = hosts.iter().find(|host| group.pool.iter().any(|it| it.contains(*host)))
            else {
                continue;
            };
            if group.full_tunnel || trace.explanation.drop_reason.is_some() {
                trace.add_assumption(format!("the VPN client {client} is connected with a full tunnel"));
            } else {
                trace.add_uncertainty(format!(
                    "the gateway also limits the destinations of the app tunnels in group {}",
                    group.name
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::PERMIT_POLICY;
    use std::sync::Arc;
    use tidegate_sync::cluster::lists::ListEntries;

    /// Returns the labels of the steps that `add` produces if the candidate appends `addition` to the active policy.
    fn step_kinds(addition: &str, add: impl Fn(&Caveats<'_>, &mut FlowTrace)) -> Vec<String> {
        let parse = |text: &str| {
            let (diagnostics, file) = tidegate_config::policy::check_at_current_time("p", text);
            file.unwrap_or_else(|| panic!("{diagnostics:?}"))
        };
        let hosts = [("cdn.example".to_owned(), Default::default())].into();
        let lists = AddressLists {
            lists: [("cdn".to_owned(), Arc::new(ListEntries { prefixes: Vec::new(), hosts }))].into(),
            ..AddressLists::default()
        };
        let caveats = Caveats {
            candidate: &parse(&format!("{PERMIT_POLICY}{addition}")),
            active: Some(&parse(PERMIT_POLICY)),
            lists: &lists,
            connected_networks: &["10.0.0.0/8".parse().unwrap()],
        };
        let mut trace = FlowTrace::default();
        add(&caveats, &mut trace);
        trace.explanation.steps.into_iter().map(|step| step.kind).collect()
    }

    #[test]
    fn new_uplink_makes_remote_flows_uncertain() {
        let uplink = "[[uplink]]\nname = 'isp'\ninterface = 'outside'\ngateway = '10.0.0.1'\n";
        let kinds = |addition, to: [u8; 4]| {
            step_kinds(addition, |it, trace| it.add_uplinks([[10, 1, 0, 2].into(), to.into()], trace))
        };
        assert_eq!(kinds(uplink, [192, 0, 2, 1]), ["uncertain"]);
        assert_eq!(kinds(uplink, [10, 0, 0, 9]), ["assumes"]);
        assert!(kinds("", [192, 0, 2, 1]).is_empty());
    }

    #[test]
    fn unresolved_and_empty_lists_are_named() {
        let kinds = |list: &str, zones| {
            let addition = format!(
                "[[address_list]]\nname = '{list}'\n[[rule]]\nname = 'out'\nfrom = 'inside'\nto = 'any'\n\
                 source = 'any'\ndestination = '{list}'\napplication = 'any'\naction = 'permit'\n"
            );
            step_kinds(&addition, |it, trace| it.add_lists(zones, trace))
        };
        assert_eq!(kinds("cdn", ["inside", "outside"]), ["uncertain"]);
        assert_eq!(kinds("new", ["inside", "outside"]), ["assumes"]);
        assert!(kinds("cdn", ["outside", "inside"]).is_empty());
    }
}
