//! End-to-end tests of the XDP program, sockets and workers on real veth devices. Requires root.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

mod support;

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;
use support::traffic::{echo, echo_within, serve, upload};
use support::{INSIDE, OUTSIDE, VethLab, eventually, new_figures, program_on, shell, spawn_within, within};
use tidegate_xdp::program::{detach, interfaces};

// Fails without the XDP redirect, the socket bind, checksum completion, the transmit kick for the last
// packets, or passing ARP and ND to the kernel.
#[root_test]
fn udp_tcp_and_ping_cross_two_ports() {
    let lab = VethLab::new(1);
    let ports = lab.start(1);
    serve(&lab);
    for server in ["10.77.2.2", "fd77:2::2"] {
        assert!(echo(&lab, server, 20), "UDP to {server}");
        assert_eq!(upload(&lab, server, 8 << 20), 8 << 20, "TCP to {server}");
        let (ok, out) = shell(&lab.client, &format!("ping -c 3 -i 0.05 -W 20 {server}"));
        assert!(ok, "ping {server}: {out}");
    }
    for node in ["10.77.1.1", "10.77.2.1", "fd77:1::1"] {
        let (ok, out) = shell(&lab.client, &format!("ping -c 1 -W 20 {node}"));
        assert!(ok, "ping of the node itself at {node}: {out}");
    }
    let published = new_figures(&ports);
    assert_eq!(published[0].queues.len(), 2);
    let stats = ports.stats(&published);
    for port in [OUTSIDE, INSIDE] {
        let s = &stats[&port];
        assert!(s.total.rx_packets > 100 && s.total.tx_packets > 100, "{s:?}");
        assert_eq!((s.total.invalid_descriptors, s.total.ledger_refused, s.total.kick_errors), (0, 0, 0));
        assert!(s.program.pass_arp > 0, "{s:?}");
    }
    assert!(stats[&OUTSIDE].program.pass_local >= 3, "the pings of the node itself");
    assert!(ports.workers().frame_audit().unwrap().is_whole());
}

// Fails if the program is detached when the process exits (as with a bpf_link), if it passes transit traffic
// without a socket, or if a leftover Tidegate program is not replaced.
#[root_test]
fn the_program_stays_when_the_workers_go_and_drops_transit() {
    let lab = VethLab::new(1);
    let ports = lab.start(1);
    serve(&lab);
    assert!(echo(&lab, "10.77.2.2", 1));
    drop(ports);
    // Transit traffic must be dropped even if kernel forwarding is enabled manually.
    assert!(
        shell(
            &lab.node,
            "echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding"
        )
        .0
    );
    let left = program_on(&lab, "p0");
    assert!(left.contains("name tidegate_xdp"), "{left}");
    for server in ["10.77.2.2", "fd77:2::2"] {
        assert!(!shell(&lab.client, &format!("ping -c 2 -i 0.1 -W 1 {server}")).0, "{server} is transit");
    }
    for node in ["10.77.1.1", "10.77.2.1", "fd77:1::1"] {
        assert!(shell(&lab.client, &format!("ip neigh flush dev e0; ping -c 1 -W 20 {node}")).0, "{node}");
    }
    let ports = lab.start(1);
    assert!(echo(&lab, "10.77.2.2", 1), "a restart forwards");
    let now = program_on(&lab, "p0");
    assert!(now.contains("name tidegate_xdp") && now != left, "replaced: {left} {now}");
    let (before, removed, after) = within(&lab.node, move || {
        let info = ports.list()[&OUTSIDE].clone();
        drop(ports);
        let before = interfaces().unwrap();
        (before, [detach(&info).unwrap(), detach(&info).unwrap()], interfaces().unwrap())
    });
    assert_eq!(removed, [true, false], "the second time nothing is left to remove");
    assert_eq!((before, after), (vec!["p0".to_owned(), "p1".to_owned()], vec!["p1".to_owned()]));
    assert_eq!(program_on(&lab, "p0"), "");
}

// Fails if a second daemon that cannot bind the sockets leaves its own program on the interface, which would
// cut the first daemon off from its packets.
#[root_test]
fn a_daemon_that_finds_the_port_taken_leaves_the_other_one_forwarding() {
    let lab = VethLab::new(1);
    let first = lab.start(1);
    serve(&lab);
    assert!(echo(&lab, "10.77.2.2", 1));
    let before = program_on(&lab, "p0");
    let second = lab.start_without_ports(1);
    let e = within(&lab.node, move || second.open(&VethLab::spec(OUTSIDE)).unwrap_err()).to_string();
    assert!(e.contains("p0") && e.contains("Another process"), "{e}");
    assert_eq!(program_on(&lab, "p0"), before);
    let asked = first.clone();
    assert!(within(&lab.node, move || asked.is_sound(OUTSIDE)), "its program is there again");
    assert!(echo(&lab, "10.77.2.2", 5), "the first goes on");
}

// Fails if a foreign XDP program is replaced, or if the error does not name that program and the command to
// remove it.
#[root_test]
fn a_foreign_program_is_named_and_left_alone() {
    let lab = VethLab::new(1);
    let dir = std::env::temp_dir().join(format!("{}-xdp", lab.node));
    std::fs::create_dir_all(&dir).unwrap();
    let (source, object) = (dir.join("other.c"), dir.join("other.o"));
    std::fs::write(
        &source,
        "__attribute__((section(\"xdp\"), used)) int somebody_elses(void *c) { return 2; }\n\
         char l[] __attribute__((section(\"license\"), used)) = \"GPL\";\n",
    )
    .unwrap();
    let built = std::process::Command::new("clang")
        .args(["-target", "bpf", "-O2", "-g", "-c"])
        .arg(&source)
        .arg("-o")
        .arg(&object)
        .status()
        .unwrap();
    assert!(built.success());
    let (ok, _) = shell(&lab.node, &format!("ip link set dev p0 xdpdrv obj {} sec xdp", object.display()));
    assert!(ok, "attach the other program");
    let _ = std::fs::remove_dir_all(&dir);
    let ports = lab.start_without_ports(1);
    let e = within(&lab.node, move || ports.open(&VethLab::spec(OUTSIDE)).unwrap_err()).to_string();
    assert!(e.contains("somebody_elses") && e.contains("ip link set dev p0 xdp off"), "{e}");
    assert!(program_on(&lab, "p0").contains("somebody_elses"));
}

// Fails if a handover, the return of a frame to its home worker, or the wakeup of a sleeping worker is
// broken. Every second flow would then get no echo. The source ports vary, so each queue receives packets for
// both shards.
#[root_test]
fn two_queues_and_two_workers_hand_over_both_ways() {
    let lab = VethLab::new(2);
    let ports = lab.start(2);
    serve(&lab);
    for server in ["10.77.2.2", "fd77:2::2"] {
        assert!(echo(&lab, server, 64), "{server}");
        assert_eq!(upload(&lab, server, 4 << 20), 4 << 20, "{server}");
    }
    for w in new_figures(&ports) {
        assert_eq!(w.queues.len(), 2);
        let w = &w.stats;
        assert!(w.handover_in > 0 && w.handover_out > 0, "{w:?}");
        assert_eq!(w.handover_full, 0);
    }
    let audit = ports.workers().frame_audit().unwrap();
    assert!(audit.is_whole() && audit.total == 2 * 4096, "{audit:?}");
}

// Fails if a worker without a queue on the egress interface cannot transmit. Half of the flows would be lost.
#[root_test]
fn more_workers_than_queues_send_through_each_other() {
    let lab = VethLab::new(1);
    let ports = lab.start(2);
    serve(&lab);
    assert!(echo(&lab, "10.77.2.2", 32));
    let workers = new_figures(&ports);
    assert!(workers[1].stats.handover_in > 0, "{workers:?}");
    assert!(workers[0].stats.transmit_for_others > 0, "{workers:?}");
    assert!(ports.workers().frame_audit().unwrap().is_whole());
}

fn open_files() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

fn rss_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|l| l.starts_with("VmRSS")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn mappings() -> usize {
    std::fs::read_to_string("/proc/self/maps").unwrap().lines().count()
}

// Fails if a closed socket leaks frames, a descriptor, a mapping or memory, if deleting a device crashes a
// worker, or if a recreated interface does not forward. `close` audits every frame.
#[root_test]
fn a_hundred_flaps_under_traffic_lose_nothing() {
    let lab = VethLab::new(1);
    let ports = lab.start(1);
    serve(&lab);
    let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let flood = {
        let stop = std::sync::Arc::clone(&stop);
        spawn_within(&lab.client, move || {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                // Sending fails while the link is deleted.
                let _ = socket.send_to(&[1; 600], "10.77.2.2:7000");
                std::thread::sleep(Duration::from_micros(50));
            }
        })
    };
    // An interface that is briefly down does not need to be closed, because its socket stays bound to the
    // device.
    for port in ["p0", "p1"] {
        support::ip(&format!("-n {} link set {port} down", lab.node));
        std::thread::sleep(Duration::from_millis(50));
        support::ip(&format!("-n {} link set {port} up", lab.node));
        eventually("an echo after down and up", || echo(&lab, "10.77.2.2", 1));
    }
    let mut base = None;
    for round in 0..100 {
        let port = if round % 2 == 0 { OUTSIDE } else { INSIDE };
        if round % 4 < 2 {
            // Delete the device under traffic, and close the interface only afterwards, as on a netlink
            // notification.
            lab.delete_link(port);
            assert!(ports.close(port).unwrap());
            lab.make_link(port);
        } else {
            support::ip(&format!("-n {} link set p{} down", lab.node, port.0));
            assert!(ports.close(port).unwrap());
            support::ip(&format!("-n {} link set p{} up", lab.node, port.0));
            support::ip(&format!(
                "-n {} addr replace fd77:{}::1/64 dev p{} nodad",
                lab.node,
                port.0 + 1,
                port.0
            ));
        }
        lab.open(&ports, port);
        if round % 10 == 9 {
            assert!(echo(&lab, "10.77.2.2", 1), "forwards again after round {round}");
        }
        if round == 19 {
            base = Some((open_files(), mappings(), rss_kib()));
        }
    }
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    flood.join().unwrap();
    let (files, maps, rss) = base.unwrap();
    assert!(open_files() <= files + 4, "{} descriptors after {files}", open_files());
    assert!(mappings() <= maps + 8, "{} mappings after {maps}", mappings());
    assert!(rss_kib() < rss + 16 * 1024, "{} KiB after {rss}", rss_kib());
    let audit = ports.workers().frame_audit().unwrap();
    assert!(audit.is_whole(), "{audit:?}");
    eventually("an echo at the end", || echo(&lab, "10.77.2.2", 1));
    let stats = ports.stats(&new_figures(&ports));
    assert!(
        stats[&INSIDE].total.kick_errors > 0,
        "no kick has met a deleted device: the test has lost its point"
    );
}

// Fails if an interface cannot be opened while its link is down, or receives nothing once the link comes up.
#[root_test]
fn a_port_that_is_down_opens_and_works_once_it_is_up() {
    let lab = VethLab::new(1);
    support::ip(&format!("-n {} link set p1 down", lab.node));
    let ports = lab.start(1);
    serve(&lab);
    assert!(!ports.list()[&INSIDE].up);
    assert!(!echo_within(&lab, "10.77.2.2", 1, 10));
    support::ip(&format!("-n {} link set p1 up", lab.node));
    eventually("an echo after the port came up", || echo(&lab, "10.77.2.2", 1));
    // An idle worker must sleep while its interface is down: poll must not keep reporting the dead socket.
    support::ip(&format!("-n {} link set p1 down", lab.node));
    let sleeps = || new_figures(&ports)[0].stats.sleeps;
    let rests = |when: &str| {
        let (before, start) = (sleeps(), std::time::Instant::now());
        std::thread::sleep(Duration::from_millis(500));
        let more = sleeps() - before;
        let took = start.elapsed();
        assert!(u128::from(more) < took.as_millis(), "{more} sleeps in {took:?} {when}");
    };
    rests("on a device that is down");
    lab.delete_link(INSIDE);
    rests("on a deleted device");
}

// Fails if a leftover program in generic mode keeps the veth in that mode or blocks native mode. The kernel
// does not allow both modes at once.
#[root_test]
fn a_leftover_in_generic_mode_gives_way_to_the_drivers() {
    let lab = VethLab::new(1);
    let object = concat!(env!("OUT_DIR"), "/tidegate.bpf.o");
    let (ok, out) = shell(&lab.node, &format!("ip link set dev p0 xdpgeneric obj {object} sec xdp 2>&1"));
    assert!(ok, "{out}");
    let left = program_on(&lab, "p0");
    assert!(left.contains("name tidegate_xdp"), "{left}");
    let ports = lab.start(1);
    serve(&lab);
    assert!(echo(&lab, "10.77.2.2", 5));
    assert!(program_on(&lab, "p0") != left, "replaced");
    assert!(!shell(&lab.node, "ip -d link show dev p0").1.contains("xdpgeneric"));
    let sound = |port| {
        let ports = std::sync::Arc::clone(&ports);
        within(&lab.node, move || ports.is_sound(port))
    };
    assert!(sound(OUTSIDE) && sound(INSIDE));
    assert!(shell(&lab.node, "ip link set dev p0 xdp off").0);
    assert!(!sound(OUTSIDE) && sound(INSIDE), "taken off by hand");
}

// Fails if a switch with MLD snooping would block solicitations for a virtual address, including on an
// interface that opens later. Also fails if an interface stays in a multicast group that it no longer needs.
#[root_test]
fn ports_join_the_groups_in_which_hosts_ask_for_virtual_addresses() {
    let lab = VethLab::new(1);
    let ports = lab.start_without_ports(1);
    let behind = |addresses: &[&str]| {
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let (ports, all) = (Arc::clone(&ports), BTreeMap::from([(OUTSIDE, addresses)]));
        within(&lab.node, move || ports.set_virtual_addresses(all)).unwrap();
    };
    let is_member = |port: &str, group: &str| {
        let (ok, groups) = shell(&lab.node, &format!("ip -6 maddr show dev {port}"));
        assert!(ok);
        groups.split_whitespace().any(|word| word == group)
    };
    behind(&["10.77.1.254", "fe80::ab:cdef"]);
    lab.open(&ports, OUTSIDE);
    lab.open(&ports, INSIDE);
    assert!(is_member("p0", "ff02::1:ffab:cdef"));
    assert!(!is_member("p1", "ff02::1:ffab:cdef"));
    behind(&["fd77:1::12:3456"]);
    assert!(is_member("p0", "ff02::1:ff12:3456"));
    assert!(!is_member("p0", "ff02::1:ffab:cdef"));
}
