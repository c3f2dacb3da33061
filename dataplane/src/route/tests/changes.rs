//! Tests for large tables, and for the changes between snapshots.

use super::*;
use crate::splitmix;
use ipnet::IpNet;
use std::collections::BTreeMap;

#[test]
fn split_index_matches_plain_map() {
    for (base, bits) in [("10.0.0.0", 18), ("2001:db8::", 11), ("2000::", 124)] {
        let random_prefix = |n: u64| {
            let [a, b, c] = [0, 1, 2].map(|it| splitmix::next_output(n * 3 + it));
            let host = IpNet::from(
                Addr(addr(base).0 | (u128::from(a) << 64 | u128::from(b)) >> (128 - bits)).to_ip(),
            );
            let shortened_by = c % if n.is_multiple_of(9) { host.prefix_len().into() } else { 3 };
            (host.addr(), IpNet::new_assert(host.addr(), host.prefix_len() - shortened_by as u8).trunc())
        };
        let (mut index, mut model, mut versions) = (PrefixIndex::default(), BTreeMap::new(), Vec::new());
        for n in 0..4_000 {
            let (prefix, value) = if n % 4 == 3 {
                (random_prefix(n / 2).1, None)
            } else {
                (random_prefix(n).1, Some(n as u32))
            };
            index.set(&prefix, value);
            model.remove(&prefix);
            model.extend(value.map(|value| (prefix, value)));
            versions.extend((n % 1_300 == 25).then(|| (index.clone(), model.clone())));
        }
        for (index, model) in versions {
            let mut listed = BTreeMap::new();
            assert!(!index.any_unshared(None, |prefix, value| listed.insert(prefix, value).is_some()));
            assert_eq!(listed, model);
            for (host, prefix) in (0..5_000).step_by(11).map(random_prefix) {
                let expected = std::iter::successors(Some(prefix), IpNet::supernet)
                    .find_map(|it| Some((it.prefix_len(), *model.get(&it)?)));
                assert_eq!(index.longest_match(host.into(), prefix.prefix_len()), expected);
                assert_eq!(index.get(&prefix), model.get(&prefix).copied());
            }
        }
    }
}

// The table is larger than a worker may compare, so this also fails if snapshots stop sharing it.
#[test]
fn only_routes_to_used_hosts_affect_paths() {
    let (mut builder, mut usage) = (three_port_builder(), RouteUsage::new(1 << 20));
    for n in 0..40_000u32 {
        builder.add_route(IpNet::new_assert(((20 << 24) + (n << 8)).to_be_bytes().into(), 24), route_via(1));
    }
    ["20.7.7.7", "2001:db8:7:7::7"].into_iter().for_each(|host| usage.add_host(addr(host)));
    let related = "0.0.0.0/0 20.0.0.0/8 20.4.0.0/14 20.7.7.0/24 20.7.7.7/32 2000::/3 2001:db8::/29 2001:db8::/40 2001:db8:7:7::7/128";
    let unrelated = "20.8.0.0/14 20.7.8.0/24 20.7.6.7/32 2001:dc0::/29 2001:db8:100::/40 2001:db8:7:8::/64";
    for (prefixes, is_related) in [(related, true), (unrelated, false)] {
        for prefix in prefixes.split(' ') {
            let mut changed = builder.clone();
            changed.add_route(prefix.parse().unwrap(), Route::Blackhole);
            let (old, new) = (builder.clone().build(), changed.build());
            let expected = SnapshotChanges {
                has_routing_changed: true,
                affects_paths: is_related,
                affects_egresses: is_related,
            };
            assert_eq!(
                [new.changes_since(&old, &usage), old.changes_since(&new, &usage)],
                [expected; 2],
                "{prefix}"
            );
        }
    }
}

#[test]
fn only_used_neighbours_affect_egresses() {
    let key = |n: u128| (PortId(0), Addr(addr("10.0.0.0").0 + n));
    let (mut neighbours, mut usage) = (NeighbourTable::default(), RouteUsage::new(1));
    (0..1_000).for_each(|n| neighbours.set(key(n), Some(Mac([2; 6]))));
    usage.add_egress(EgressId(neighbours.index_of(&(key(700), None)).unwrap()));
    let snapshot = |neighbours: &NeighbourTable| {
        three_port_builder().set_tables(Vec::new(), neighbours.clone()).clone().build()
    };
    for (n, mac) in (0..1_100).flat_map(|n| [(n, Some(Mac([4; 6]))), (n, None)]) {
        let old = snapshot(&neighbours);
        neighbours.set(key(n), mac);
        let changes = snapshot(&neighbours).changes_since(&old, &usage);
        assert_eq!((changes.affects_paths, changes.affects_egresses), (false, n == 700), "{n}");
    }
}
