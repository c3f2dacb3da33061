//! Tests that WireGuard tunnels survive a node failure. Unless the new active node initiates a handshake, a
//! peer stalls for 15 s and then initiates one itself, so these tests count which side initiated. Run with
//! `--nocapture` to see the pauses.

use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidegate_lab::lab::{Outsider, WIREGUARD_AT};
use tidegate_lab::sys::{Netns, Stop, find_binary, run_in};
use tidegate_lab::traffic::{Pulse, Streams};

use crate::common::repl::wait_in_sync;
use crate::common::wireguard::{SERVER, WireGuardLab, pings};
use crate::common::{PATIENCE, now, until};

const PACE: Duration = Duration::from_millis(10);

/// Returns a host and the masquerading router in front of it, which admits only replies. The router is
/// second, so it is dropped last.
fn behind_nat(it: &WireGuardLab, name: &str, number: u8) -> (Outsider, Outsider) {
    let router = it.lab.outsider(name, number).unwrap();
    let rules = "add table ip nat; add chain ip nat out { type nat hook postrouting priority 100; }; \
                 add rule ip nat out oifname eth0 masquerade";
    assert!(run_in(Some(router.netns()), "nft", &[rules]).unwrap().success);
    (router.with_host("host", "192.168.7").unwrap(), router)
}

/// Restarts a node with its clock set back by 10 s.
fn set_back(it: &WireGuardLab, node: u32) {
    let script = format!(
        "#!/bin/sh\nexport LD_PRELOAD=/usr/lib/$(uname -m)-linux-gnu/faketime/libfaketimeMT.so.1\n\
         FAKETIME=-10 FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_DISABLE_SHM=1 exec {} \"$@\"\n",
        find_binary("tidegate", "TIDEGATE_BIN").unwrap().display()
    );
    let (file, node) = (it.kit.secret("behind.sh", &script).unwrap(), it.lab.at(node));
    std::fs::set_permissions(&file, PermissionsExt::from_mode(0o700)).unwrap();
    let boot = || {
        let log = node.log().unwrap();
        let (_, rest) = log.rsplit_once("session replication started").unwrap();
        rest.split_once("boot=").unwrap().1.split_whitespace().next().unwrap().parse::<u32>().unwrap()
    };
    let first = boot();
    node.terminate().unwrap();
    node.spawn_build(file).unwrap();
    node.wait_ready(&Stop::default()).unwrap();
    assert!(!node.log().unwrap().contains("LD_PRELOAD"), "libfaketime is missing: `make setup` installs it");
    wait_in_sync(&it.lab);
    assert!(boot() > first, "the witness would not hear it, and a takeover take seconds");
}

/// Fails if the new active node does not initiate handshakes with all peers, does not reach a peer that has
/// roamed, or uses handshake timestamps older than those already sent.
#[lab_test]
fn the_next_holder_calls_all_peers() {
    let it = WireGuardLab::start("wgkill", "");
    set_back(&it, 2);
    let (hosts, _routers): (Vec<_>, Vec<_>) = [("busy", 21), ("quiet", 22), ("moved", 23)]
        .into_iter()
        .map(|(name, n)| behind_nat(&it, name, n))
        .unzip();
    let silent = |file: &str| file.replace("PersistentKeepalive = 25\n", "");
    let peers: Vec<_> = hosts
        .into_iter()
        .zip(["busy", "quiet", "moved"])
        .map(|(host, name)| it.peer_on(host, name, &[], silent))
        .collect();
    let ([busy, quiet, moved], server) = (&peers[..], &it.lab.server()) else { unreachable!() };
    peers.iter().for_each(|peer| until("the server is reached", || pings(peer.netns(), &[SERVER])));
    let pulses = [(busy, 4000), (moved, 4001)]
        .map(|(peer, port)| Pulse::start(peer.netns(), server, it.lab.server_v4(port), PACE).unwrap());
    let to_peer = format!("{}:7000", busy.address).parse().unwrap();
    let streams = [(busy.netns(), server, it.lab.server_v4(7000)), (server, busy.netns(), to_peer)]
        .map(|(from, to, address)| Streams::open(from, to, address, 1, PACE).unwrap());
    let go_on = || {
        pulses.iter().for_each(|pulse| pulse.go_on(PATIENCE).unwrap());
        streams.iter().for_each(|streams| streams.go_on(PATIENCE).unwrap());
    };
    // After these switchovers, every peer has seen an initiation with a timestamp from node 1's clock.
    for node in [2, 1] {
        until("the addresses move", || {
            it.lab.at(1).switch_over(it.lab.at(node)).is_ok_and(|_| it.holder() == node)
        });
        go_on();
        until("all are connected", || it.count(node, "connected") == 3);
    }
    println!("switchovers: datagrams stood still for {:.0?}", pulses[0].longest_gaps());
    let counts = || ["calls", "calls_answered", "responses"].map(|of| it.count(2, of));
    let at_standby = |kind| {
        it.lab.at(2).metrics().unwrap().sum("tidegate_wireguard_handshakes_total", &[("kind", kind)]).unwrap()
            as u64
    };
    let before = ["call", "call_answered", "response"].map(at_standby);
    pulses.iter().for_each(Pulse::forget);

    let killed = now();
    it.lab.at(1).kill().unwrap();
    moved.stock.wg("set", &["listen-port", "4501"]).unwrap();
    let pinged = || run_in(Some(server), "ping", &["-c", "1", "-W", "0.05", &quiet.address]).unwrap().success;
    until("the silent one answers", pinged);
    let silent_after = killed.elapsed();
    go_on();
    println!(
        "killed: datagrams stood still for {:.0?}, those of the moved one for {:.0?}, TCP for {:.0?}; the silent one answered after {silent_after:.0?}",
        pulses[0].longest_gaps(),
        pulses[1].longest_gaps(),
        streams.each_ref().map(Streams::longest_silence),
    );
    let [calls, answered, responses] = std::array::from_fn(|at| counts()[at] - before[at]);
    assert_eq!((answered, responses), (3, 0), "nobody had to call");
    assert!(calls < 3 * 5, "{calls} calls: the first five of each were ignored");
    assert_eq!(it.session(2, "moved")["endpoint"], "10.81.1.23:4501");
}

/// Relays datagrams between two labs' gateways through one host in each, until the stop flag `ends` is set.
fn join(hosts: [&Netns; 2], ends: &AtomicBool) {
    let sockets =
        hosts.map(|host| host.run(|| UdpSocket::bind(("0.0.0.0", WIREGUARD_AT.port())).unwrap()).unwrap());
    let began = now();
    std::thread::scope(|scope| {
        for (from, to) in [(&sockets[0], &sockets[1]), (&sockets[1], &sockets[0])] {
            from.set_read_timeout(Some(10 * PACE)).unwrap();
            scope.spawn(move || {
                let mut room = [0; 2_000];
                while !ends.load(Ordering::Relaxed) && began.elapsed() < 2 * PATIENCE {
                    // A datagram that cannot be relayed is lost, as on any link.
                    let _ = from.recv(&mut room).and_then(|length| to.send_to(&room[..length], WIREGUARD_AT));
                }
            });
        }
    });
}

/// Fails unless a new active node initiates a handshake, because neither side has session keys or traffic
/// that reaches the other.
#[lab_test]
fn two_clusters_find_each_other_when_both_lose_their_holders() {
    let sites = std::thread::scope(|scope| {
        ["wgeast", "wgwest"]
            .map(|name| scope.spawn(move || WireGuardLab::start(name, "")))
            .map(|it| it.join().unwrap())
    });
    let links = sites.each_ref().map(|site| site.lab.outsider("wire", 21).unwrap());
    for (own, other) in [(0, 1), (1, 0)] {
        let (lab, server) = (&sites[own].lab, sites[own].lab.server());
        server.ip(&format!("address add 10.30.{own}.1/32 dev eth0")).unwrap();
        server.ip(&format!("route add 10.30.{other}.0/24 via 10.81.2.254 src 10.30.{own}.1")).unwrap();
        for node in [1, 2] {
            lab.at(node).netns().ip(&format!("route add 10.30.{own}.0/24 via {SERVER}")).unwrap();
        }
        let table = sites[other].kit.keys.table("other", &format!("10.30.{other}.0/24"));
        sites[own].edit(|policy| format!("{policy}{table}endpoint = \"10.81.1.21\"\n")).unwrap();
    }
    let ends = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| join([links[0].netns(), links[1].netns()], &ends));
        let [east, west] = sites.each_ref().map(|site| site.lab.server());
        until("the sites reach each other", || pings(&east, &["10.30.1.1"]));
        let pulse = Pulse::start(&east, &west, SocketAddr::from(([10, 30, 1, 1], 4000)), PACE).unwrap();
        // Remove the configured endpoints, so that only the endpoints replicated by the active nodes are
        // known.
        sites.iter().for_each(|site| site.edit(|policy| policy.replace("endpoint = ", "# ")).unwrap());
        let holders = sites.each_ref().map(WireGuardLab::holder);
        pulse.forget();
        sites.iter().zip(holders).for_each(|(site, holder)| site.lab.at(holder).kill().unwrap());
        pulse.go_on(PATIENCE).unwrap();
        println!("both killed: datagrams stood still for {:.0?}", pulse.longest_gaps());
        assert!(sites.iter().zip(holders).any(|(site, holder)| site.count(3 - holder, "calls_answered") > 0));
        ends.store(true, Ordering::Relaxed);
    });
}
