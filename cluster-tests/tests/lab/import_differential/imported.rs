//! Runs `tidegate policy import`, and obtains the verdicts of the resulting policy.

use std::path::PathBuf;
use std::sync::Arc;

use ipnet::IpNet;
use tidegate_lab::sys::{find_binary, run_in};
use tidegate_rules::addr::{ICMP_ECHO_PSEUDO_PORT, Tuple, proto};
use tidegate_rules::names::NameRegistry;
use tidegate_rules::{
    Action, AddressListSnapshot, AddressRanges, AllowedPorts, Policy, PolicyFile, ZoneService, compile,
};

use super::generator::Ruleset;
use super::network::{Flow, INTERFACES, IPSETS};

/// Selects the optional flags of the import.
#[derive(Clone, Copy, Debug)]
pub(super) struct ImportFlags {
    pub(super) has_router_addresses: bool,
    pub(super) has_address_lists: bool,
}

pub(super) struct ImportedPolicy {
    /// The policy text, followed by the summary of the import.
    pub(super) output: String,
    file: PolicyFile,
    policy: Policy,
}

impl ImportedPolicy {
    /// Imports the files, and fills each address list with the members of its ipset. Returns the command's
    /// messages if it refuses the files or writes an invalid policy.
    pub(super) fn import(ruleset: &Ruleset, files: &[PathBuf], flags: ImportFlags) -> Result<Self, String> {
        let format = if matches!(ruleset, Ruleset::Iptables(_)) { "iptables" } else { "nftables" };
        let mut options = format!("policy import --from {format}");
        for interface in &INTERFACES {
            options += &format!(" --zone {}={}", interface.zone, interface.name);
            if flags.has_router_addresses {
                options += &format!(" --address {}={}", interface.name, interface.router_addresses.join(","));
            }
        }
        if flags.has_address_lists {
            options += " --address-lists";
        }
        let paths = files.iter().map(|path| path.to_str().unwrap());
        let arguments: Vec<&str> = options.split(' ').chain(paths).collect();
        let binary = find_binary("tidegate", "TIDEGATE_BIN").unwrap();
        let result = run_in(None, binary.to_str().unwrap(), &arguments).unwrap();
        let output = format!("$ tidegate {options}\n{}\n{}", result.stdout, result.stderr);
        let parsed = tidegate_policy::check(&result.stdout, "imported.toml").parsed_policy;
        let (Some(0 | 5), Some(file)) = (result.code, parsed) else { return Err(output) };
        let mut snapshot = AddressListSnapshot::default();
        for list in &file.address_lists {
            let Some((name, members)) = IPSETS.into_iter().find(|(name, _)| **name == *list.name) else {
                return Err(format!("the address list {} is not an ipset\n{output}", list.name));
            };
            let prefixes = members.map(|member| member.parse::<IpNet>().unwrap());
            snapshot.lists.insert(name.to_owned(), Arc::new(AddressRanges::from_prefixes(&prefixes)));
        }
        let policy = compile(&file, 1, &mut NameRegistry::default()).unwrap().with_address_lists(&snapshot);
        Ok(ImportedPolicy { output, file, policy })
    }

    pub(super) fn permits(&self, flow: &Flow) -> bool {
        let (src_port, dst_port) = match flow.protocol {
            proto::TCP | proto::UDP => (flow.source_port, flow.destination_port),
            proto::ICMP | proto::ICMPV6 => (flow.source_port, ICMP_ECHO_PSEUDO_PORT),
            _ => (0, 0),
        };
        let (src, dst) = (flow.source.into(), flow.destination.into());
        let tuple = Tuple { src, dst, src_port, dst_port, protocol: flow.protocol };
        let from = self.zone_index(flow.ingress);
        match flow.egress {
            Some(egress) => {
                let (zones, to) = (self.policy.zones(), self.zone_index(egress));
                self.policy.evaluate(zones[from].id, zones[to].id, &tuple).action == Action::Permit
            }
            None => self.file.zones[from]
                .permitted_host_services
                .as_ref()
                .is_none_or(|services| services.iter().any(|service| self.service_matches(service, &tuple))),
        }
    }

    fn zone_index(&self, interface: usize) -> usize {
        let name = INTERFACES[interface].zone;
        let index = self.file.zones.iter().position(|zone| *zone.name == *name);
        index.unwrap_or_else(|| panic!("the policy has no zone {name}\n{}", self.output))
    }

    fn service_matches(&self, service: &ZoneService, tuple: &Tuple) -> bool {
        let matches_port = match self.file.service_ports(service.service_ref) {
            None => true,
            Some(AllowedPorts::Fixed(terms)) => {
                terms.iter().any(|term| term.matches(tuple.protocol, tuple.src_port, tuple.dst_port))
            }
            Some(AllowedPorts::Cluster | AllowedPorts::Metrics) => false,
        };
        let source = tuple.src.to_ip();
        matches_port
            && service.permitted_sources.iter().any(|address| {
                let prefixes = self.file.address_prefixes(address);
                prefixes.is_none_or(|prefixes| prefixes.iter().any(|prefix| prefix.contains(&source)))
            })
    }
}
