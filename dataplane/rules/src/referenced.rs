//! The prefixes that a policy refers to.

use crate::{AddressRef, PolicyFile};
use ipnet::IpNet;
use std::net::IpAddr;

impl PolicyFile {
    /// Returns every prefix by which the policy grants, denies or redirects traffic, in no order and with
    /// repetitions. Disabled rules and unused address sets are included. The contents of address lists are
    /// not part of the policy.
    pub fn referenced_prefixes(&self) -> Vec<IpNet> {
        let mut addresses: Vec<&AddressRef> = Vec::new();
        let mut prefixes: Vec<IpNet> = Vec::new();
        for rule in &self.rules {
            addresses.extend(rule.source.iter().chain(&rule.destination));
            addresses.extend(rule.list_conditions.iter().flatten().flat_map(|side| &side.non_list_addresses));
        }
        for service in self.zones.iter().flat_map(|zone| zone.permitted_host_services.iter().flatten()) {
            addresses.extend(&service.permitted_sources);
        }
        for (_, nat) in self.source_translations() {
            addresses.extend(nat.source.iter().chain(&nat.destination));
        }
        for nat in &self.destination_nat {
            addresses.extend(&nat.source_addresses);
            prefixes.extend(nat.destination_addresses.iter().copied().map(IpNet::from));
            prefixes.extend(nat.address.map(IpAddr::from).map(IpNet::from));
        }
        prefixes.extend(
            self.static_nat.iter().flat_map(|nat| [nat.internal_prefix, nat.public_prefix]).map(IpNet::from),
        );
        prefixes.extend(
            self.prefix_nat
                .iter()
                .flat_map(|nat| [nat.prefix_map.private_prefix(), nat.prefix_map.public_prefix()])
                .map(IpNet::from),
        );
        prefixes.extend(self.address_sets.iter().flat_map(|set| &set.prefixes));
        prefixes.extend(
            self.gateway
                .iter()
                .flat_map(|gateway| &gateway.auth_groups)
                .flat_map(|group| &group.app_tunnel_destinations),
        );
        prefixes.extend(
            self.wireguard.iter().flat_map(|wireguard| &wireguard.dns_servers).copied().map(IpNet::from),
        );
        prefixes.extend(addresses.into_iter().filter_map(|address: &AddressRef| match address {
            AddressRef::Prefix(prefix) => Some(*prefix),
            AddressRef::Any | AddressRef::Set(_) => None,
        }));
        prefixes
    }
}
