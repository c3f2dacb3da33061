//! Generates sites that cover every pair of features, and checks invariants for each kind of flow
//! (`docs/internals/testing.md#generated-sites`).

mod events;
mod features;
mod hosts;
mod office;
mod outcomes;
mod tunnels;
mod world;

use super::*;
use features::{Choices, Event, Features, Routing};
use office::Place::{At, Dmz, Gateway, Tunnel};
use office::{Office, Place};
use std::collections::BTreeSet;

const DEFAULT_SEEDS: u64 = 300;

/// Both providers route the IPv6 address without translation.
const DMZ_HOST: [&str; 2] = ["10.3.0.2", "fd81:3::2"];
/// A host behind a router on the LAN.
const ROUTED_HOST: [&str; 2] = ["10.4.0.2", "fd81:4::2"];
/// Hosts behind two tunnels.
const BRANCH: [&str; 2] = ["10.20.0.5", "fd81:20::5"];
const PHONE: [&str; 2] = ["10.98.0.2", "fd81:98::2"];
/// The virtual addresses at providers A and B.
const GROUP_1: [[&str; 2]; 2] = [[PUBLIC_A[V4], PUBLIC_B[V4]], ["2001:db8:a::1", "2001:db8:b::1"]];
const GROUP_2: [&str; 2] = ["192.0.2.101", "198.51.100.101"];

/// TCP flags, sequence number and acknowledgement number.
type Segment = (u8, u32, u32);
const OPENING: [Segment; 2] = [(SYN, 1000, 0), (SYN | ACK, 5000, 1001)];
const ESTABLISHED: [Segment; 2] = [(ACK, 1001, 5001), (ACK, 5001, 1001)];

/// Returns the origin and the tuple of each flow that must work.
fn honest_flows(features: &Features) -> Vec<(Place, Tuple)> {
    let family = features.scenario.2;
    let mut flows = vec![
        (At(Lan), HOST, REMOTE),
        (At(Lan), HOST, REMOTE),
        (At(ProviderA), REMOTE, PUBLIC_A),
        (At(ProviderB), REMOTE, PUBLIC_B),
        (At(Lan), HOST, BRANCH),
        (Dmz, DMZ_HOST, BRANCH),
        (Dmz, DMZ_HOST, PUBLIC_B),
        (Tunnel, BRANCH, DMZ_HOST),
        (Tunnel, PHONE, PUBLIC_B),
    ];
    if family == V4 {
        let published_branch = [GROUP_2[1]; 2];
        flows.extend(
            [(At(ProviderB), REMOTE), (At(Lan), HOST), (Tunnel, PHONE)]
                .map(|(from, client)| (from, client, published_branch)),
        );
        flows.push((Tunnel, PHONE, REMOTE));
        flows.push((At(Lan), [HOST[V6]; 2], [EMBEDDED_REMOTE; 2]));
    }
    let tuple = |src, dst, src_port| Tuple {
        src: ip(src),
        dst: ip(dst),
        src_port,
        dst_port: 443,
        protocol: features.protocol,
    };
    let [a, b] = GROUP_1[family];
    let to_gateway = [(ProviderA, REMOTE, a), (ProviderB, REMOTE, b), (Lan, ROUTED_HOST, b)].map(
        |(from, client, address)| {
            (
                At(from),
                Tuple { dst_port: 51_820, protocol: proto::UDP, ..tuple(client[family], address, 4000) },
            )
        },
    );
    let transit = flows
        .into_iter()
        .zip(4000..)
        .map(|((from, src, dst), port)| (from, tuple(src[family], dst[family], port)));
    transit.chain(to_gateway).collect()
}

/// Sends a request and its reply, which must return the same way from the address that the client used. Returns
/// where the request arrived, and its tuple there.
fn exchange(
    office: &mut Office,
    (from, sent): (Place, Tuple),
    [request, reply]: [Segment; 2],
) -> (Place, Tuple) {
    let (to, received) = office
        .send(from, sent, request)
        .unwrap_or_else(|reason| panic!("{reason:?} from {from:?}: {sent:?}"));
    assert!(
        received.src == sent.src || matches!(to, At(ProviderA | ProviderB)),
        "the client's address has changed: {received:?}"
    );
    assert_eq!(
        office.send(to, received.reversed(), reply),
        Ok((from, sent.reversed())),
        "reply from {to:?} to {from:?}"
    );
    (to, received)
}

fn assert_forged_sources_are_refused(office: &mut Office, features: &Features) {
    let family = features.scenario.2;
    let is_checked = features.reverse_path != Some(false);
    for source in [DMZ_HOST, BRANCH].into_iter().chain(is_checked.then_some(ROUTED_HOST)) {
        let forged = Tuple { src: ip(source[family]), ..inbound(family, proto::TCP, PUBLIC_B, 5000) };
        assert_eq!(office.send(At(ProviderB), forged, OPENING[0]), Err(DropReason::ReversePath));
    }
    // These flows are not translated on arrival.
    let virtual_address = [GROUP_1[V4][1], GROUP_1[V6][1]];
    for (from, source, destination) in [
        (At(ProviderB), HOST, DMZ_HOST),
        (At(ProviderB), ROUTED_HOST, DMZ_HOST),
        (At(ProviderB), BRANCH, DMZ_HOST),
        (At(ProviderB), virtual_address, DMZ_HOST),
        (Dmz, HOST, REMOTE),
        (Dmz, PHONE, BRANCH),
        (At(Lan), DMZ_HOST, REMOTE),
        (Tunnel, ROUTED_HOST, DMZ_HOST),
    ]
    .into_iter()
    .filter(|_| is_checked)
    {
        let forged =
            Tuple { src: ip(source[family]), ..inbound(family, features.protocol, destination, 5001) };
        assert_eq!(
            office.send(from, forged, OPENING[0]),
            Err(DropReason::ReversePath),
            "{from:?} {forged:?}"
        );
    }
}

fn check_site(features: &Features) {
    let (mut office, mut flows) = (Office::new(*features), honest_flows(features));
    if features.event == Event::ProviderAReturns {
        office.arrange(features.gateway_node, Routing::OnlyB);
        flows.retain(|(from, _)| *from != At(ProviderA));
    } else {
        office.arrange(features.gateway_node, features.routing);
    }
    assert_forged_sources_are_refused(&mut office, features);
    let flows: Vec<_> = flows.into_iter().map(|flow| events::open(&mut office, flow)).collect();
    assert_eq!(flows[0].path.1.src, flows[1].path.1.src, "a server sees one host at two addresses");
    events::check_event(&mut office, flows);
    office.replicate();
    let tables = office.site.cluster.verified_fields();
    assert_eq!(tables[0], tables[1]);
}

fn check_seeds<T: std::fmt::Debug + std::panic::RefUnwindSafe>(draw: fn(&mut Choices) -> T, check: fn(&T)) {
    let seeds = std::env::var("TIDEGATE_SITE_SEEDS").map_or(DEFAULT_SEEDS, |it| it.parse().unwrap());
    let fails = |seed: &u64| {
        let site = draw(&mut Choices::new(*seed));
        std::panic::catch_unwind(|| check(&site)).inspect_err(|_| println!("seed {seed}: {site:?}")).is_err()
    };
    assert_eq!((0..seeds).filter(fails).collect::<Vec<_>>(), [0; 0], "these seeds have failed");
}

#[test]
fn generated_sites_keep_invariants() {
    check_seeds(Choices::features, check_site);
}

#[test]
fn generated_sites_serve_their_hosts() {
    check_seeds(world::Plan::draw, outcomes::check);
}

#[test]
fn default_seeds_cover_every_pair() {
    let mut sites: Vec<_> = (0..DEFAULT_SEEDS).map(Choices::new).collect();
    for choices in &mut sites {
        choices.features();
    }
    for (first, (_, first_count)) in sites[0].made.iter().enumerate() {
        for (second, (_, second_count)) in sites[0].made[..first].iter().enumerate() {
            let pairs: BTreeSet<_> = sites.iter().map(|it| (it.made[first], it.made[second])).collect();
            assert_eq!(pairs.len(), first_count * second_count, "features {first} and {second}");
        }
    }
}

#[test]
fn host_keeps_its_public_address_when_one_node_takes_both_groups() {
    let features = Features {
        scenario: (TwoZones, GROUP_NAT, V4),
        is_active_active: true,
        ..Choices::new(0).features()
    };
    let mut office = Office::new(features);
    for dst_port in [443, 444] {
        office.arrange(1, Routing::BackupLine);
        let (_, sent) =
            office.send(At(Lan), Tuple { dst_port, ..outbound(V4, proto::UDP, 4000) }, OPENING[0]).unwrap();
        assert_eq!((sent.src, sent.src_port), (ip(GROUP_2[0]), 4000));
        office.features.is_active_active = false;
    }
}
