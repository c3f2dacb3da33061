//! Tests connections with NAT64 and with IPv6 prefix translation while the fast path forwards them.

use std::net::SocketAddr;
use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{Destination, EchoStreams, TcpEcho, check_echo, connect};

use crate::common::background_traffic::wait_fastpath_traffic;
use crate::common::cluster::start_cluster;
use crate::common::ha_pair::{active_node, make_active};
use crate::common::replication::{wait_in_sync, wait_sessions_verified};
use crate::common::{TestLab, WAIT_TIMEOUT, parse_ip, start_lab, wait_until};

/// Longer than any packet takes to arrive.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(500);

/// A translation between the lab's client and its server.
pub(crate) struct Translated {
    pub(crate) tables: &'static str,
    /// The address to which the client connects.
    target: &'static str,
    server: &'static str,
    /// Another address in the server's network, with the length of its prefix.
    router: (&'static str, u8),
}

pub(crate) const NAT64: Translated = Translated {
    tables: "[[nat_pool]]\nname = 'shared'\naddresses = '198.51.100.1'\n\
             [[nat64]]\nname = 'lan'\nfrom = 'outside'\nprefix = 'fd81:64::/96'\naddress = 'shared'\n",
    target: "fd81:64::10.81.2.10",
    server: "10.81.2.10",
    router: ("10.81.2.77", 24),
};
pub(crate) const PREFIX: Translated = Translated {
    tables: "[[static_nat]]\nname = 'lan'\nzone = 'inside'\ninside = 'fd81:1::/64'\noutside = '2001:db8:7::/64'\n",
    target: "fd81:2::10",
    server: "fd81:2::10",
    router: ("fd81:2::77", 64),
};

impl Translated {
    fn destination(&self, port: u16) -> Destination {
        let [connect_address, listen_address] =
            [self.target, self.server].map(|it| SocketAddr::new(parse_ip(it), port));
        Destination { connect_address, listen_address }
    }

    /// Opens busy connections, and waits until node 1 forwards them on its fast path.
    pub(crate) fn open_offloaded_streams(&self, lab: &TestLab, port: u16) -> EchoStreams {
        let streams = EchoStreams::open(
            &lab.client(),
            &lab.server(),
            self.destination(port),
            3,
            Duration::from_millis(10),
        )
        .unwrap();
        wait_fastpath_traffic(lab, 1);
        streams
    }
}

fn assert_transfers_survive(name: &str, translated: &Translated) {
    let lab = start_cluster(name, 2, true, |spec| {
        (spec.routing, spec.no_fastpath_reason) = (Routing::Virtual, None);
        spec.policy = Some(format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{}", translated.tables));
    });
    wait_in_sync(&lab);
    make_active(&lab, 1);
    let (streams, to) = (translated.open_offloaded_streams(&lab, 7000), translated.destination(7001));
    let _echo = TcpEcho::start(&lab.server(), to.listen_address).unwrap();
    let mut bulk = connect(&lab.client(), to.connect_address, WAIT_TIMEOUT).unwrap();
    let mut assert_survives = |event: &str, active_node: u32| {
        for _ in 0..10 {
            check_echo(&mut bulk, &[0x42; 50_000], WAIT_TIMEOUT)
                .unwrap_or_else(|error| panic!("{event}: {error}"));
        }
        streams.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{event}: {error}"));
        wait_fastpath_traffic(&lab, active_node);
    };
    assert_survives("the start", 1);
    wait_sessions_verified(lab.member(1));

    lab.member(1).kill().unwrap();
    wait_until("node2 is active", || active_node(lab.member(2)) == Some(2));
    assert_survives("a crash", 2);
    lab.member(1).start(&StopFlag::default()).unwrap();
    wait_in_sync(&lab);
    make_active(&lab, 1);
    assert_survives("a switchover", 1);

    let ((router, prefix_len), server) = (translated.router, translated.server);
    lab.server().ip(&format!("address add {router}/{prefix_len} dev eth0")).unwrap();
    lab.node().ip(&format!("route add {server} via {router}")).unwrap();
    let explain = ["explain", "tcp", "fd81:1::10", &to.connect_address.to_string()];
    wait_until("the node has the new route", || lab.tidegate(&explain).unwrap().stdout.contains(router));
    assert_survives("a route change", 1);

    lab.node().ip(&format!("route change {server} via {router} mtu lock 1300")).unwrap();
    wait_until("the client has learned the path's MTU", || {
        assert_survives("a smaller MTU", 1);
        lab.client().ip(&format!("route get {}", translated.target)).unwrap().contains("mtu 13")
    });
}

#[lab_test]
fn nat64_transfers_survive_every_change() {
    assert_transfers_survive("offload64", &NAT64);
}

#[lab_test]
fn prefix_transfers_survive_every_change() {
    assert_transfers_survive("offloadnpt", &PREFIX);
}

/// Fails if an entry outlives the `block` command for either of its hosts.
#[lab_test]
fn block_stops_translated_connections_at_once() {
    let lab = start_lab("offloadblock", |spec| {
        spec.no_fastpath_reason = None;
        spec.policy = Some(format!("{DEFAULT_POLICY}{}{}", NAT64.tables, PREFIX.tables));
    });
    let cases = [&NAT64, &PREFIX].into_iter().flat_map(|it| [(it, "fd81:1::10"), (it, it.server)]);
    for (port, (translated, host)) in (7000..).zip(cases) {
        let streams = translated.open_offloaded_streams(&lab, port);
        lab.json(&["block", host]).unwrap();
        assert!(streams.wait_for_progress(SILENCE_TIMEOUT).is_err(), "{host} goes on");
        lab.json(&["unblock", host]).unwrap();
    }
}
