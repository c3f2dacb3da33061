//! End-to-end tests of the XDP program, sockets and workers on real veth devices. Requires root.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

mod support;

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;
use support::traffic::{start_servers, tcp_upload, udp_echo_succeeds, udp_echo_with_attempts};
use support::{
    INSIDE_PORT, OUTSIDE_PORT, VethLab, attached_program, run_in_netns, run_shell, spawn_in_netns,
    wait_for_fresh_stats, wait_until,
};
use tidegate_xdp::program::{detach, interfaces_with_tidegate_program};

// Fails without the XDP redirect, the socket bind, checksum completion, the transmit kick for the last
// packets, or passing ARP and ND to the kernel.
#[root_test]
fn udp_tcp_and_ping_cross_two_ports() {
    let lab = VethLab::new(1);
    let ports = lab.start(1);
    start_servers(&lab);
    for server in ["10.77.2.2", "fd77:2::2"] {
        assert!(udp_echo_succeeds(&lab, server, 20), "UDP to {server}");
        assert_eq!(tcp_upload(&lab, server, 8 << 20), 8 << 20, "TCP to {server}");
        let (ok, out) = run_shell(&lab.client_netns, &format!("ping -c 3 -i 0.05 -W 20 {server}"));
        assert!(ok, "ping {server}: {out}");
    }
    for node in ["10.77.1.1", "10.77.2.1", "fd77:1::1"] {
        let (ok, out) = run_shell(&lab.client_netns, &format!("ping -c 1 -W 20 {node}"));
        assert!(ok, "ping of the node itself at {node}: {out}");
    }
    let snapshots = wait_for_fresh_stats(&ports);
    assert_eq!(snapshots[0].queue_reports.len(), 2);
    let stats = ports.stats(&snapshots);
    for port in [OUTSIDE_PORT, INSIDE_PORT] {
        let s = &stats[&port];
        assert!(s.queue_totals.rx_packets > 100 && s.queue_totals.tx_packets > 100, "{s:?}");
        assert_eq!(
            (
                s.queue_totals.invalid_descriptors,
                s.queue_totals.frames_returned_but_not_lent,
                s.queue_totals.kick_errors
            ),
            (0, 0, 0)
        );
        assert!(s.xdp_program.pass_arp > 0, "{s:?}");
    }
    assert!(stats[&OUTSIDE_PORT].xdp_program.pass_local >= 3, "the pings of the node itself");
    assert!(ports.workers().audit_frames().unwrap().is_consistent());
}

// Fails if the program is detached when the process exits (as with a bpf_link), if it passes transit traffic
// without a socket, or if a leftover Tidegate program is not replaced.
#[root_test]
fn program_outlives_workers_and_drops_transit() {
    let lab = VethLab::new(1);
    let ports = lab.start(1);
    start_servers(&lab);
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 1));
    drop(ports);
    // Transit traffic must be dropped even if kernel forwarding is enabled manually.
    assert!(
        run_shell(
            &lab.node_netns,
            "echo 1 > /proc/sys/net/ipv4/ip_forward; echo 1 > /proc/sys/net/ipv6/conf/all/forwarding"
        )
        .0
    );
    let leftover_program = attached_program(&lab, "p0");
    assert!(leftover_program.contains("name tidegate_xdp"), "{leftover_program}");
    for server in ["10.77.2.2", "fd77:2::2"] {
        assert!(
            !run_shell(&lab.client_netns, &format!("ping -c 2 -i 0.1 -W 1 {server}")).0,
            "{server} is transit"
        );
    }
    for node in ["10.77.1.1", "10.77.2.1", "fd77:1::1"] {
        assert!(
            run_shell(&lab.client_netns, &format!("ip neigh flush dev e0; ping -c 1 -W 20 {node}")).0,
            "{node}"
        );
    }
    let ports = lab.start(1);
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 1), "a restart forwards");
    let current_program = attached_program(&lab, "p0");
    assert!(
        current_program.contains("name tidegate_xdp") && current_program != leftover_program,
        "replaced: {leftover_program} {current_program}"
    );
    let (before, removed, after) = run_in_netns(&lab.node_netns, move || {
        let info = ports.list_open_ports()[&OUTSIDE_PORT].clone();
        drop(ports);
        let before = interfaces_with_tidegate_program().unwrap();
        (
            before,
            [detach(&info).unwrap(), detach(&info).unwrap()],
            interfaces_with_tidegate_program().unwrap(),
        )
    });
    assert_eq!(removed, [true, false], "the second time nothing is left to remove");
    assert_eq!((before, after), (vec!["p0".to_owned(), "p1".to_owned()], vec!["p1".to_owned()]));
    assert_eq!(attached_program(&lab, "p0"), "");
}

// Fails if a second daemon that cannot bind the sockets leaves its own program on the interface, which would
// cut the first daemon off from its packets.
#[root_test]
fn second_daemon_does_not_disrupt_first() {
    let lab = VethLab::new(1);
    let first = lab.start(1);
    start_servers(&lab);
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 1));
    let before = attached_program(&lab, "p0");
    let second = lab.start_without_ports(1);
    let e =
        run_in_netns(&lab.node_netns, move || second.open(&VethLab::port_spec(OUTSIDE_PORT)).unwrap_err())
            .to_string();
    assert!(e.contains("p0") && e.contains("the queue is in use"), "{e}");
    assert_eq!(attached_program(&lab, "p0"), before);
    let first_handle = first.clone();
    assert!(
        run_in_netns(&lab.node_netns, move || first_handle.is_program_attached(OUTSIDE_PORT)),
        "its program is there again"
    );
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 5), "the first goes on");
}

// Fails if a foreign XDP program is replaced, or if the error does not name that program and the command to
// remove it.
#[root_test]
fn foreign_program_is_reported_not_replaced() {
    let lab = VethLab::new(1);
    let dir = tempfile::tempdir().unwrap();
    let (source, object) = (dir.path().join("other.c"), dir.path().join("other.o"));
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
    let (ok, _) =
        run_shell(&lab.node_netns, &format!("ip link set dev p0 xdpdrv obj {} sec xdp", object.display()));
    assert!(ok, "attach the other program");
    let ports = lab.start_without_ports(1);
    let e = run_in_netns(&lab.node_netns, move || ports.open(&VethLab::port_spec(OUTSIDE_PORT)).unwrap_err())
        .to_string();
    assert!(e.contains("somebody_elses") && e.contains("ip link set dev p0 xdp off"), "{e}");
    assert!(attached_program(&lab, "p0").contains("somebody_elses"));
}

// Fails if a handover, the return of a frame to its home worker, or the wakeup of a sleeping worker is
// broken. Every second flow would then get no echo. The source ports vary, so each queue receives packets for
// both shards.
#[root_test]
fn two_workers_hand_over_in_both_directions() {
    let lab = VethLab::new(2);
    let ports = lab.start(2);
    start_servers(&lab);
    for server in ["10.77.2.2", "fd77:2::2"] {
        assert!(udp_echo_succeeds(&lab, server, 64), "{server}");
        assert_eq!(tcp_upload(&lab, server, 4 << 20), 4 << 20, "{server}");
    }
    for w in wait_for_fresh_stats(&ports) {
        assert_eq!(w.queue_reports.len(), 2);
        let w = &w.stats;
        assert!(w.frames_from_other_workers > 0 && w.frames_to_other_workers > 0, "{w:?}");
        assert_eq!(w.handover_ring_full, 0);
    }
    let audit = ports.workers().audit_frames().unwrap();
    assert!(audit.is_consistent() && audit.allocated_frames == 2 * 4096, "{audit:?}");
}

// Fails if a worker without a queue on the egress interface cannot transmit. Half of the flows would be lost.
#[root_test]
fn queueless_worker_transmits_via_another() {
    let lab = VethLab::new(1);
    let ports = lab.start(2);
    start_servers(&lab);
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 32));
    let workers = wait_for_fresh_stats(&ports);
    assert!(workers[1].stats.frames_from_other_workers > 0, "{workers:?}");
    assert!(workers[0].stats.tx_for_other_workers > 0, "{workers:?}");
    assert!(ports.workers().audit_frames().unwrap().is_consistent());
}

fn open_fd_count() -> usize {
    std::fs::read_dir("/proc/self/fd").unwrap().count()
}

fn rss_kib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find(|l| l.starts_with("VmRSS")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse().unwrap()
}

fn memory_mapping_count() -> usize {
    std::fs::read_to_string("/proc/self/maps").unwrap().lines().count()
}

// Fails if a closed socket leaks frames, a descriptor, a mapping or memory, if deleting a device crashes a
// worker, or if a recreated interface does not forward. `close` audits every frame.
#[root_test]
fn link_flaps_under_traffic_leak_nothing() {
    let lab = VethLab::new(1);
    let ports = lab.start(1);
    start_servers(&lab);
    let stop = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false));
    let flood = {
        let stop = std::sync::Arc::clone(&stop);
        spawn_in_netns(&lab.client_netns, move || {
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
        support::run_ip(&format!("-n {} link set {port} down", lab.node_netns));
        std::thread::sleep(Duration::from_millis(50));
        support::run_ip(&format!("-n {} link set {port} up", lab.node_netns));
        wait_until("an echo after down and up", || udp_echo_succeeds(&lab, "10.77.2.2", 1));
    }
    let mut baseline = None;
    for round in 0..100 {
        let port = if round % 2 == 0 { OUTSIDE_PORT } else { INSIDE_PORT };
        if round % 4 < 2 {
            // Delete the device under traffic, and close the interface only afterwards, as on a netlink
            // notification.
            lab.delete_link(port);
            assert!(ports.close(port).unwrap());
            lab.create_link(port);
        } else {
            support::run_ip(&format!("-n {} link set p{} down", lab.node_netns, port.0));
            assert!(ports.close(port).unwrap());
            support::run_ip(&format!("-n {} link set p{} up", lab.node_netns, port.0));
            support::run_ip(&format!(
                "-n {} addr replace fd77:{}::1/64 dev p{} nodad",
                lab.node_netns,
                port.0 + 1,
                port.0
            ));
        }
        lab.open(&ports, port);
        if round % 10 == 9 {
            assert!(udp_echo_succeeds(&lab, "10.77.2.2", 1), "forwards again after round {round}");
        }
        if round == 19 {
            baseline = Some((open_fd_count(), memory_mapping_count(), rss_kib()));
        }
    }
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    flood.join().unwrap();
    let (files, maps, rss) = baseline.unwrap();
    assert!(open_fd_count() <= files + 4, "{} descriptors after {files}", open_fd_count());
    assert!(memory_mapping_count() <= maps + 8, "{} mappings after {maps}", memory_mapping_count());
    assert!(rss_kib() < rss + 16 * 1024, "{} KiB after {rss}", rss_kib());
    let audit = ports.workers().audit_frames().unwrap();
    assert!(audit.is_consistent(), "{audit:?}");
    wait_until("an echo at the end", || udp_echo_succeeds(&lab, "10.77.2.2", 1));
    let stats = ports.stats(&wait_for_fresh_stats(&ports));
    assert!(
        stats[&INSIDE_PORT].queue_totals.kick_errors > 0,
        "no kick has met a deleted device: the test has lost its point"
    );
}

// Fails if an interface cannot be opened while its link is down, or receives nothing once the link comes up.
#[root_test]
fn port_opened_while_down_works_when_up() {
    let lab = VethLab::new(1);
    support::run_ip(&format!("-n {} link set p1 down", lab.node_netns));
    let ports = lab.start(1);
    start_servers(&lab);
    assert!(!ports.list_open_ports()[&INSIDE_PORT].is_admin_up);
    assert!(!udp_echo_with_attempts(&lab, "10.77.2.2", 1, 10));
    support::run_ip(&format!("-n {} link set p1 up", lab.node_netns));
    wait_until("an echo after the port came up", || udp_echo_succeeds(&lab, "10.77.2.2", 1));
    // An idle worker must sleep while its interface is down: poll must not keep reporting the dead socket.
    support::run_ip(&format!("-n {} link set p1 down", lab.node_netns));
    let sleep_count = || wait_for_fresh_stats(&ports)[0].stats.sleeps;
    let assert_no_busy_loop = |context: &str| {
        let (before, start) = (sleep_count(), std::time::Instant::now());
        std::thread::sleep(Duration::from_millis(500));
        let new_sleeps = sleep_count() - before;
        let elapsed = start.elapsed();
        assert!(u128::from(new_sleeps) < elapsed.as_millis(), "{new_sleeps} sleeps in {elapsed:?} {context}");
    };
    assert_no_busy_loop("on a device that is down");
    lab.delete_link(INSIDE_PORT);
    assert_no_busy_loop("on a deleted device");
}

// Fails if the error for a leftover program in generic mode names no command that lets the port open. The kernel
// does not allow both modes at once.
#[root_test]
fn leftover_generic_program_is_reported() {
    let lab = VethLab::new(1);
    let object = concat!(env!("OUT_DIR"), "/tidegate.bpf.o");
    let (ok, out) =
        run_shell(&lab.node_netns, &format!("ip link set dev p0 xdpgeneric obj {object} sec xdp 2>&1"));
    assert!(ok, "{out}");
    let leftover_program = attached_program(&lab, "p0");
    assert!(leftover_program.contains("name tidegate_xdp"), "{leftover_program}");
    let ports = lab.start_with_setup(support::NodeSetup::default());
    let manager = Arc::clone(&ports);
    let opened = run_in_netns(&lab.node_netns, move || manager.open(&VethLab::port_spec(OUTSIDE_PORT)));
    let error = opened.unwrap_err().to_string();
    let command = "ip link set dev p0 xdpgeneric off";
    assert!(error.contains(command), "{error}");
    assert_eq!(attached_program(&lab, "p0"), leftover_program, "it still drops transit traffic");

    assert!(run_shell(&lab.node_netns, command).0);
    lab.open(&ports, OUTSIDE_PORT);
    lab.open(&ports, INSIDE_PORT);
    start_servers(&lab);
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 5));
    let is_attached = |port| {
        let ports = std::sync::Arc::clone(&ports);
        run_in_netns(&lab.node_netns, move || ports.is_program_attached(port))
    };
    assert!(is_attached(OUTSIDE_PORT) && is_attached(INSIDE_PORT));
    assert!(run_shell(&lab.node_netns, "ip link set dev p0 xdp off").0);
    assert!(!is_attached(OUTSIDE_PORT) && is_attached(INSIDE_PORT), "taken off by hand");
}

// Fails if a switch with MLD snooping would block solicitations for a virtual address, including on an
// interface that opens later. Also fails if an interface stays in a multicast group that it no longer needs.
#[root_test]
fn virtual_addresses_join_solicited_node_groups() {
    let lab = VethLab::new(1);
    let ports = lab.start_without_ports(1);
    let set_virtual_addresses = |addresses: &[&str]| {
        let addresses = addresses.iter().map(|address| address.parse().unwrap()).collect();
        let (ports, by_port) = (Arc::clone(&ports), BTreeMap::from([(OUTSIDE_PORT, addresses)]));
        run_in_netns(&lab.node_netns, move || ports.set_virtual_addresses(by_port)).unwrap();
    };
    let is_member = |port: &str, group: &str| {
        let (ok, groups) = run_shell(&lab.node_netns, &format!("ip -6 maddr show dev {port}"));
        assert!(ok);
        groups.split_whitespace().any(|token| token == group)
    };
    set_virtual_addresses(&["10.77.1.254", "fe80::ab:cdef"]);
    lab.open(&ports, OUTSIDE_PORT);
    lab.open(&ports, INSIDE_PORT);
    assert!(is_member("p0", "ff02::1:ffab:cdef"));
    assert!(!is_member("p1", "ff02::1:ffab:cdef"));
    set_virtual_addresses(&["fd77:1::12:3456"]);
    assert!(is_member("p0", "ff02::1:ff12:3456"));
    assert!(!is_member("p0", "ff02::1:ffab:cdef"));
}
