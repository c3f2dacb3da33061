//! Determines what the groups' router advertisements tell the hosts, including what they must forget.

use ipnet::{IpNet, Ipv6Net};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};
use tidegate_dataplane::addr::Addr;
use tidegate_dataplane::group::RouterAdvertConfig;
use tidegate_dataplane::packet::build::{Advertised, DEPRECATED_PREFIX_LIFETIME_S, HostSettings};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::Now;
use tidegate_rules::{Nat64Prefix, RedundancyGroup};

/// Prefix length for stateless address autoconfiguration (RFC 4862 section 5.5.3).
const SLAAC_PREFIX_LEN: u8 = 64;

/// An interface of this node.
pub(super) struct AdvertisingLink<'a> {
    pub(super) port: PortId,
    pub(super) addresses: &'a [IpNet],
    /// The prefixes that the interface's zone may use.
    pub(super) nat64_prefixes: Vec<Nat64Prefix>,
}

/// The values that have been advertised on each interface, with the time of their removal, if they have been removed.
type RemovalTimes<T> = BTreeMap<(PortId, T), Option<Now>>;

#[derive(Default)]
pub(super) struct AdvertisementHistory {
    prefixes: RemovalTimes<Ipv6Net>,
    nat64_prefixes: RemovalTimes<Nat64Prefix>,
    resolvers: RemovalTimes<Ipv6Addr>,
}

impl AdvertisementHistory {
    /// Returns an advertisement for each interface on which a group with `advertise` has a link-local address.
    pub(super) fn build_router_adverts<'a>(
        &mut self,
        groups: &[RedundancyGroup],
        link_named: &dyn Fn(&str) -> Option<AdvertisingLink<'a>>,
        now: Now,
    ) -> Vec<RouterAdvertConfig> {
        let mut adverts: Vec<RouterAdvertConfig> = Vec::new();
        for group in groups.iter().filter(|group| group.sends_router_adverts) {
            for (name, address) in &group.virtual_addresses {
                let is_link_local: bool = matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local());
                let Some(link) = is_link_local.then(|| link_named(name)).flatten() else { continue };
                let port: PortId = link.port;
                if adverts.iter().any(|other| (other.group, other.port) == (group.id, port)) {
                    continue;
                }
                let resolvers_of = |group: &RedundancyGroup| -> Vec<Ipv6Addr> {
                    group
                        .advertised_resolvers
                        .iter()
                        .filter(|(it, _)| it == name)
                        .map(|(_, it)| *it)
                        .collect()
                };
                // A group must not withdraw a resolver that another group advertises to the same hosts.
                let all_resolvers: Vec<Ipv6Addr> = groups.iter().flat_map(resolvers_of).collect();
                let settings = HostSettings {
                    prefixes: track(&mut self.prefixes, port, slaac_prefixes(link.addresses), now),
                    nat64_prefixes: track(&mut self.nat64_prefixes, port, link.nat64_prefixes, now),
                    resolvers: Advertised {
                        current: resolvers_of(group),
                        ..track(&mut self.resolvers, port, all_resolvers, now)
                    },
                };
                let link_local_source: Addr = (*address).into();
                adverts.push(RouterAdvertConfig { group: group.id, port, link_local_source, settings });
            }
        }
        adverts
    }
}

fn slaac_prefixes(addresses: &[IpNet]) -> Vec<Ipv6Net> {
    let prefixes = addresses.iter().filter_map(|net| match net {
        IpNet::V6(net) if net.prefix_len() == SLAAC_PREFIX_LEN && !net.addr().is_unicast_link_local() => {
            Some(net.trunc())
        }
        _ => None,
    });
    prefixes.collect::<BTreeSet<Ipv6Net>>().into_iter().collect()
}

/// Records the `current` values of an interface, and returns them with those that it has recently lost.
fn track<T: Ord + Copy>(
    history: &mut RemovalTimes<T>,
    port: PortId,
    current: Vec<T>,
    now: Now,
) -> Advertised<T> {
    for ((_, value), removed_at) in history.iter_mut().filter(|((at, _), _)| *at == port) {
        *removed_at = if current.contains(value) { None } else { removed_at.or(Some(now)) };
    }
    current.iter().for_each(|value| _ = history.entry((port, *value)).or_default());
    let is_expired = |at: Now| now.ms_since(at) >= 1_000 * u64::from(DEPRECATED_PREFIX_LIFETIME_S);
    history.retain(|_, removed_at| !removed_at.is_some_and(is_expired));
    let removed = history.iter().filter(|((at, _), removed_at)| *at == port && removed_at.is_some());
    Advertised { current, withdrawn: removed.map(|((_, value), _)| *value).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_dataplane::addr::Mac;
    use tidegate_dataplane::packet::build::{RouterAdvertisement, router_advertisement};

    /// Returns the options of the first group's advertisement, in hexadecimal.
    fn options(history: &mut AdvertisementHistory, groups: &str, has_nat64: bool, now_s: u64) -> String {
        let file = tidegate_policy::check(&format!("group = [{groups}]"), "p").parsed_policy.unwrap();
        let link = |_: &str| {
            let nat64_prefixes = Vec::from_iter(has_nat64.then_some(Nat64Prefix::WELL_KNOWN));
            Some(AdvertisingLink { port: PortId(0), addresses: &[], nat64_prefixes })
        };
        let advert = history.build_router_adverts(&file.groups, &link, Now(1_000 * now_s)).remove(0);
        let router = RouterAdvertisement {
            source: advert.link_local_source,
            mac: Mac([2; 6]),
            has_mac_option: false,
            lifetime_s: 1_801,
            settings: &advert.settings,
        };
        let mut frame = [0; 1_500];
        let len = router_advertisement(&mut frame, &router, None).unwrap();
        frame[14 + 40 + 16..len].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    /// The layouts are those of RFC 8781 section 4 and RFC 8106 section 5.1.
    #[test]
    fn prefix_and_resolver_are_advertised_and_withdrawn() {
        let group = |id: u8, key: &str| {
            format!("{{ id = {id}, addresses = {{ lan = 'fe80::{id}' }}, advertise = true{key} }}")
        };
        let (plain, dns) = (group(1, ""), ", advertise_dns = { lan = 'fd00::53' }");
        let pref64 = |lifetime: &str| format!("2602{lifetime}0064ff9b0000000000000000");
        let rdnss = |lifetime: &str| format!("190300000000{lifetime}fd000000000000000000000000000053");
        let history = &mut AdvertisementHistory::default();
        assert_eq!(options(history, &plain, false, 0), "");
        assert_eq!(options(history, &group(1, dns), true, 1), pref64("0710") + &rdnss("0709"));
        assert_eq!(options(history, &format!("{plain}, {}", group(2, dns)), true, 2), pref64("0710"));
        assert_eq!(options(history, &plain, false, 3), pref64("0000") + &rdnss("0000"));
        assert_eq!(options(history, &plain, false, 7_203), "");
    }
}
