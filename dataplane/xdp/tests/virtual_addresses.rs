//! Tests for virtual addresses from the viewpoint of an on-link host. The host's kernel sends the requests,
//! and an engine replies through real sockets. Requires root.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

mod support;

use arrayvec::ArrayVec;
use std::net::IpAddr;
use std::sync::Arc;
use support::{OUTSIDE_PORT, VethLab, local_addresses, run_in_netns, run_shell, spawn_workers, wait_until};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{BATCH_MAX, Engine, EngineConfig, EngineEvent, PacketOutbox, Verdict};
use tidegate_dataplane::fragment::{DatagramOutcome, FragmentConfig};
use tidegate_dataplane::group::{
    ActiveGroups, GroupId, RouterAdvertConfig, VirtualAddress, VirtualAddresses,
};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{PortInfo, SnapshotBuilder};
use tidegate_dataplane::time::Now;
use tidegate_xdp::area::PortFrame;
use tidegate_xdp::pipeline::PacketPipeline;
use tidegate_xdp::ports::PortManager;

const GROUP: GroupId = GroupId(1);
const VIRTUAL_ADDRESSES: [&str; 3] = ["10.77.1.254", "fd77:1::fe", "fe80::1"];

fn parse_address(text: &str) -> tidegate_dataplane::addr::Addr {
    text.parse::<IpAddr>().unwrap().into()
}

/// A pipeline that runs only an engine.
struct EnginePipeline(Engine);

impl PacketPipeline for EnginePipeline {
    type Stats = ();

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, now: Now) {
        self.0.process_batch(frames, verdicts, now);
    }

    fn begin_worker_pass(&mut self, now: Now) {
        self.0.sweep_expired(now);
    }

    fn generated_packet_queue(&mut self) -> &mut PacketOutbox {
        self.0.forwarder.outbox()
    }

    fn take_events(&mut self, on_event: &mut dyn FnMut(EngineEvent)) {
        self.0.shard_state.take_events(on_event);
    }

    fn pop_datagram_outcome(&mut self) -> Option<DatagramOutcome> {
        self.0.forwarder.pop_datagram_outcome()
    }

    fn count_drop(&mut self, _: DropReason) {}

    fn on_neighbour_resolution_failed(&mut self, _: &PortFrame, _: Now) {}

    fn stats(&self) {}
}

fn build_pipeline(
    active_groups: &Arc<ActiveGroups>,
    virtual_addresses: &Arc<VirtualAddresses>,
) -> EnginePipeline {
    let config = EngineConfig {
        shard_index: 0,
        shard_count: 1,
        session_capacity: 100,
        hash_key: [1, 2],
        node_id: 1,
        incarnation: 1,
        extra_replica_slots: 0,
        icmp_errors_per_s: 100,
        fragment_config: FragmentConfig { max_datagrams: 64, timeout_ms: 1_000 },
    };
    let mut routes = SnapshotBuilder::new(1);
    routes.port(PortInfo {
        id: OUTSIDE_PORT,
        name: "outside".into(),
        mac: Mac([2, 0, 0, 0, 0, 1]),
        mtu: 1500,
        up: true,
        zone: Some(ZoneId(0)),
        icmp_source_v4: Some(parse_address("10.77.1.1")),
        icmp_source_v6: Some(parse_address("fd77:1::1")),
        accepts_partial_checksums: true,
    });
    let mut engine = Engine::new(config, Arc::new(routes.build())).unwrap();
    engine.forwarder.set_shared_active_groups(Arc::clone(active_groups));
    engine.forwarder.set_virtual_addresses(&mut engine.shard_state, Arc::clone(virtual_addresses));
    EnginePipeline(engine)
}

fn start_node(lab: &VethLab, active_groups: &Arc<ActiveGroups>) -> Arc<PortManager<EnginePipeline>> {
    let virtual_address =
        |text| VirtualAddress { group: GROUP, port: OUTSIDE_PORT, address: parse_address(text) };
    let router_advert = RouterAdvertConfig {
        group: GROUP,
        port: OUTSIDE_PORT,
        link_local_source: parse_address("fe80::1"),
        settings: Default::default(),
    };
    let virtual_addresses = Arc::new(VirtualAddresses {
        addresses: VIRTUAL_ADDRESSES.map(virtual_address).to_vec(),
        balanced_ports: Default::default(),
        virtual_macs: Vec::new(),
        router_adverts: vec![router_advert],
    });
    let pipeline = build_pipeline(active_groups, &virtual_addresses);
    run_in_netns(&lab.node_netns, move || {
        let ports = spawn_workers(vec![pipeline]);
        ports.set_local_addresses(local_addresses()).unwrap();
        ports.set_virtual_addresses(virtual_addresses.redirected_destinations_by_port()).unwrap();
        ports.open(&VethLab::port_spec(OUTSIDE_PORT)).unwrap();
        ports
    })
}

// Fails if the host's kernel cannot resolve a virtual address, does not treat the active node as a router,
// gets a reply from a node that is not active, or can no longer reach the node's own addresses.
#[root_test]
fn virtual_addresses_resolve_only_while_active() {
    let lab = VethLab::new(1);
    let active_groups = Arc::new(ActiveGroups::default());
    let _ports = start_node(&lab, &active_groups);
    let ping = |address: &str| run_shell(&lab.client_netns, &format!("ping -c 1 -W 1 -I e0 {address}")).0;
    wait_until("the node itself answers", || ping("10.77.1.1") && ping("fd77:1::1"));
    active_groups.renew_lease(Now(u64::MAX));
    assert_eq!(VIRTUAL_ADDRESSES.map(ping), [false; 3], "nobody holds them");

    active_groups.activate(GROUP, 1);
    for address in VIRTUAL_ADDRESSES {
        wait_until(address, || ping(address));
        let (_, neighbour) = run_shell(&lab.client_netns, &format!("ip neigh show {address} dev e0"));
        assert!(neighbour.contains("02:00:00:00:00:01"), "{neighbour}");
        assert_eq!(neighbour.contains("router"), address.contains(':'), "{neighbour}");
    }
    let default_route = || run_shell(&lab.client_netns, "ip -6 route show default proto ra").1;
    wait_until("the host has learned its gateway", || default_route().contains("fe80::1"));

    active_groups.retire(GROUP);
    wait_until("the host has forgotten its gateway", || default_route().is_empty());
    assert_eq!(VIRTUAL_ADDRESSES.map(ping), [false; 3], "nobody holds them any more");
    assert!(ping("10.77.1.1") && ping("fd77:1::1"));
}
