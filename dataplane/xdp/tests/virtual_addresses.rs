//! Tests for virtual addresses from the viewpoint of an on-link host. The host's kernel sends the requests,
//! and an engine replies through real sockets. Requires root.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

mod support;

use arrayvec::ArrayVec;
use std::net::IpAddr;
use std::sync::Arc;
use support::{OUTSIDE, VethLab, eventually, local, shell, spawn_workers, within};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{BATCH_MAX, Engine, EngineConfig, Event, Outbox, Verdict};
use tidegate_dataplane::fragment::{FragmentConfig, Settled};
use tidegate_dataplane::group::{Advertised, GroupId, Holding, VirtualAddress, VirtualAddresses};
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::route::{PortInfo, SnapshotBuilder};
use tidegate_dataplane::time::Now;
use tidegate_xdp::area::PortFrame;
use tidegate_xdp::pipeline::Pipeline;
use tidegate_xdp::ports::OpenPorts;

const GROUP: GroupId = GroupId(1);
const ADDRESSES: [&str; 3] = ["10.77.1.254", "fd77:1::fe", "fe80::1"];

fn address(text: &str) -> tidegate_dataplane::addr::Addr {
    text.parse::<IpAddr>().unwrap().into()
}

/// A pipeline that runs only an engine.
struct EngineAlone(Engine);

impl Pipeline for EngineAlone {
    type Figures = ();

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, now: Now) {
        self.0.process(frames, verdicts, now);
    }

    fn begin_pass(&mut self, now: Now) {
        self.0.sweep(now);
    }

    fn outbox(&mut self) -> &mut Outbox {
        self.0.forwarder.outbox()
    }

    fn take_events(&mut self, each: &mut dyn FnMut(Event)) {
        self.0.book.take_events(each);
    }

    fn next_settled(&mut self) -> Option<Settled> {
        self.0.forwarder.next_settled()
    }

    fn count_drop(&mut self, _: DropReason) {}

    fn neighbour_failed(&mut self, _: &PortFrame, _: Now) {}

    fn figures(&self) {}
}

fn engine(holding: &Arc<Holding>, all: &Arc<VirtualAddresses>) -> EngineAlone {
    let config = EngineConfig {
        shard: 0,
        shards: 1,
        capacity: 100,
        hash_key: [1, 2],
        node_id: 1,
        boot: 1,
        icmp_errors_per_s: 100,
        fragments: FragmentConfig { datagrams: 64, timeout_ms: 1_000 },
    };
    let mut routes = SnapshotBuilder::new(1);
    routes.port(PortInfo {
        id: OUTSIDE,
        name: "outside".into(),
        mac: Mac([2, 0, 0, 0, 0, 1]),
        mtu: 1500,
        up: true,
        zone: Some(ZoneId(0)),
        ipv4: Some(address("10.77.1.1")),
        ipv6: Some(address("fd77:1::1")),
        partial_checksums: true,
    });
    let mut engine = Engine::new(config, Arc::new(routes.build())).unwrap();
    engine.forwarder.share_holding(Arc::clone(holding));
    engine.forwarder.set_virtual_addresses(&mut engine.book, Arc::clone(all));
    EngineAlone(engine)
}

fn start(lab: &VethLab, holding: &Arc<Holding>) -> Arc<OpenPorts<EngineAlone>> {
    let at = |text| VirtualAddress { group: GROUP, port: OUTSIDE, address: address(text) };
    let router = Advertised {
        group: GROUP,
        port: OUTSIDE,
        source: address("fe80::1"),
        prefixes: Vec::new(),
        over: Vec::new(),
    };
    let all = Arc::new(VirtualAddresses { addresses: ADDRESSES.map(at).to_vec(), advertised: vec![router] });
    let engine = engine(holding, &all);
    within(&lab.node, move || {
        let ports = spawn_workers(vec![engine]);
        ports.set_local_addresses(local()).unwrap();
        ports.set_virtual_addresses(all.by_port()).unwrap();
        ports.open(&VethLab::spec(OUTSIDE)).unwrap();
        ports
    })
}

// Fails if the host's kernel cannot resolve a virtual address, does not treat the active node as a router,
// gets a reply from a node that is not active, or can no longer reach the node's own addresses.
#[root_test]
fn a_host_finds_the_addresses_while_they_are_held() {
    let lab = VethLab::new(1);
    let holding = Arc::new(Holding::default());
    let _ports = start(&lab, &holding);
    let ping = |address: &str| shell(&lab.client, &format!("ping -c 1 -W 1 -I e0 {address}")).0;
    eventually("the node itself answers", || ping("10.77.1.1") && ping("fd77:1::1"));
    holding.renew(Now(u64::MAX));
    assert_eq!(ADDRESSES.map(ping), [false; 3], "nobody holds them");

    holding.hold(GROUP, 1);
    for address in ADDRESSES {
        eventually(address, || ping(address));
        let (_, neighbour) = shell(&lab.client, &format!("ip neigh show {address} dev e0"));
        assert!(neighbour.contains("02:00:00:00:00:01"), "{neighbour}");
        assert_eq!(neighbour.contains("router"), address.contains(':'), "{neighbour}");
    }
    let gateway = || shell(&lab.client, "ip -6 route show default proto ra").1;
    eventually("the host has learned its gateway", || gateway().contains("fe80::1"));

    holding.retire(GROUP);
    eventually("the host has forgotten its gateway", || gateway().is_empty());
    assert_eq!(ADDRESSES.map(ping), [false; 3], "nobody holds them any more");
    assert!(ping("10.77.1.1") && ping("fd77:1::1"));
}
