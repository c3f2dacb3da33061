//! Tests for every kind of interface, and for changes to an interface while it is open. Requires root.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

#[path = "interface_types/buffers.rs"]
mod buffers;
#[path = "interface_types/modes.rs"]
mod modes;
mod support;

use aya::programs::loaded_programs;
use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST, NetlinkMessage};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::{LinkAttribute, LinkMessage, LinkXdp};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};
use std::collections::BTreeMap;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::Arc;
use support::traffic::{start_servers, tcp_upload, udp_echo_succeeds, udp_echo_with_attempts, udp_gso_echo};
use support::{
    INSIDE_PORT, OUTSIDE_PORT, RouterPipeline, VethLab, attached_program, run_in_netns, run_ip, run_shell,
    wait_for_fresh_stats, wait_until,
};
use tidegate_dataplane::route::PortId;
use tidegate_xdp::Hook;
use tidegate_xdp::port::{InterfaceInfo, PortSelector, PortSpec};
use tidegate_xdp::ports::{PortCheckResult, PortManager};
use tidegate_xdp::stats::PortStats;

const UPLOAD_BYTES: usize = 8 << 20;

fn check_port(lab: &VethLab, ports: &Arc<PortManager<RouterPipeline>>, port: PortId) -> PortCheckResult {
    let ports = Arc::clone(ports);
    run_in_netns(&lab.node_netns, move || ports.check_and_repair(port)).unwrap()
}

fn port_stats(ports: &Arc<PortManager<RouterPipeline>>) -> BTreeMap<PortId, PortStats> {
    ports.stats(&wait_for_fresh_stats(ports))
}

/// Opens the outside port on the interface `name` instead of its veth.
fn open_outside_port_on(lab: &VethLab, ports: &Arc<PortManager<RouterPipeline>>, name: &str) {
    let (ports, selector) = (Arc::clone(ports), PortSelector::Name(name.to_owned()));
    run_in_netns(&lab.node_netns, move || ports.open(&PortSpec { id: OUTSIDE_PORT, selector }).map(drop))
        .unwrap();
}

fn outside_mode_notes(ports: &Arc<PortManager<RouterPipeline>>) -> String {
    ports.mode_fallback_reasons(OUTSIDE_PORT).concat()
}

// Fails if an XDP program that was detached externally is not reattached, if that is not counted, or if the
// program returns without its sockets.
#[root_test]
fn detached_program_is_reattached() {
    let lab = VethLab::new(1);
    let ports = lab.start(1);
    start_servers(&lab);
    let no_fastpath_reason = Some("none".to_owned());
    assert_eq!(
        check_port(&lab, &ports, OUTSIDE_PORT),
        PortCheckResult { rx_queues: 1, no_fastpath_reason, ..PortCheckResult::default() }
    );
    assert!(run_shell(&lab.node_netns, "ip link set dev p0 xdp off").0);
    assert_eq!(attached_program(&lab, "p0"), "");
    let repair_message = check_port(&lab, &ports, OUTSIDE_PORT).repair_message.unwrap_or_default();
    assert!(
        repair_message.contains("p0") && attached_program(&lab, "p0").contains("tidegate_xdp"),
        "{repair_message}"
    );
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 5));
    assert_eq!(port_stats(&ports)[&OUTSIDE_PORT].program_reattaches, 1);
    assert_eq!(check_port(&lab, &ports, OUTSIDE_PORT).repair_message, None);
}

// Fails if a queue that is added later never gets a socket, or if frames leak when the sockets are recreated.
// Removal is not tested, because the kernel does not remove a queue that has a socket.
#[root_test]
fn added_queues_get_sockets() {
    let lab = VethLab::new(2);
    let veth_ends = [(&lab.client_netns, "e0 tx"), (&lab.node_netns, "p0 rx")];
    let set_queue_count = |(netns, ethtool_args): (&String, &str), queues: u32| {
        let command = format!("ethtool -L {ethtool_args} {queues}");
        assert!(run_shell(netns, &command).0, "{command}");
    };
    veth_ends.into_iter().for_each(|end| set_queue_count(end, 1));
    let ports = lab.start(1);
    start_servers(&lab);
    assert_eq!(check_port(&lab, &ports, OUTSIDE_PORT).rx_queues, 1);
    veth_ends.into_iter().rev().for_each(|end| set_queue_count(end, 2));
    let result = check_port(&lab, &ports, OUTSIDE_PORT);
    assert_eq!(
        (result.rx_queues, result.repair_message.is_some(), result.traffic_loss_reason),
        (2, true, None)
    );
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 64));
    assert!(ports.workers().audit_frames().unwrap().is_consistent());
    let arp_passed = port_stats(&ports)[&OUTSIDE_PORT].xdp_program.pass_arp;
    assert!(arp_passed > 0, "what earlier programs counted is forgotten");
}

// Fails if a veth cannot be opened when its peer is incompatible with native XDP, if the reason for TC
// mode is not reported, or if the veth stays in TC mode after the fix.
#[root_test]
fn incompatible_veth_peer_forces_tc_mode() {
    let lab = VethLab::new(2);
    start_servers(&lab);
    assert!(run_shell(&lab.node_netns, "ethtool -L p0 rx 1").0);
    let ports = lab.start(1);
    let hook = || ports.xdp_and_socket_modes(OUTSIDE_PORT).unwrap().0;
    assert_eq!(hook(), Hook::Tc);
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 16));
    assert_eq!(tcp_upload(&lab, "10.77.2.2", UPLOAD_BYTES), UPLOAD_BYTES as u64);
    assert!(run_shell(&lab.node_netns, "ethtool -L p0 rx 2").0);
    assert!(check_port(&lab, &ports, OUTSIDE_PORT).repair_message.is_some());
    assert_eq!(hook(), Hook::Xdp);
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 16));
    let ports_handle = Arc::clone(&ports);
    run_in_netns(&lab.node_netns, move || ports_handle.close(OUTSIDE_PORT)).unwrap();
    assert!(run_shell(&lab.node_netns, "ip link set dev p0 xdp off").0);
    run_ip(&format!("-n {} link set e0 mtu 9000", lab.client_netns));
    lab.open(&ports, OUTSIDE_PORT);
    let notes = outside_mode_notes(&ports);
    assert!(notes.contains("MTU of the interface's veth peer") && notes.contains("1500"), "{notes}");
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 16));
}

/// Creates a bridge or macvlan named `x0` on top of the node's veth, and opens it as the outside port.
fn open_stacked_interface(lab: &VethLab, kind: &str) -> Arc<PortManager<RouterPipeline>> {
    let node = &lab.node_netns;
    let address = "address 02:00:00:00:00:01";
    run_ip(&format!("-n {node} link set p0 address 02:00:00:00:00:99"));
    if kind == "bridge" {
        run_ip(&format!("-n {node} link add x0 {address} type bridge"));
        run_ip(&format!("-n {node} link set p0 master x0"));
    } else {
        run_ip(&format!("-n {node} link add x0 link p0 {address} type macvlan mode bridge"));
    }
    run_ip(&format!("-n {node} addr flush dev p0"));
    run_ip(&format!("-n {node} addr add 10.77.1.1/24 dev x0"));
    // Once its MTU has been set explicitly, a bridge keeps it regardless of its members' MTUs.
    run_ip(&format!("-n {node} link set x0 mtu 1400"));
    run_ip(&format!("-n {node} link set x0 mtu 1500 up"));
    // Pin the neighbour entry, because the lower interface also answers ARP for the address.
    run_ip(&format!(
        "-n {} neigh replace 10.77.1.1 lladdr 02:00:00:00:00:01 dev e0 nud permanent",
        lab.client_netns
    ));
    let ports = lab.start_without_ports(1);
    let ports_handle = Arc::clone(&ports);
    run_in_netns(node, move || ports_handle.set_local_addresses(support::local_addresses())).unwrap();
    lab.open(&ports, INSIDE_PORT);
    open_outside_port_on(lab, &ports, "x0");
    ports
}

// Fails if GSO packets are dropped, which makes TCP very slow. Also fails if the veth pair that segments them
// is not recreated after it is deleted, or is not removed when the interface is closed.
#[root_test]
fn bridges_and_macvlans_forward_gso_packets() {
    for kind in ["bridge", "macvlan"] {
        let lab = VethLab::new(1);
        start_servers(&lab);
        let ports = open_stacked_interface(&lab, kind);
        let segmenter_veths =
            || run_shell(&lab.node_netns, "ip -o link show | grep -o 'tg[a-z]*[0-9]*@' | sort -u").1;
        let assert_upload_is_segmented = || {
            wait_until("an echo", || udp_echo_succeeds(&lab, "10.77.2.2", 1));
            let before = port_stats(&ports)[&OUTSIDE_PORT].xdp_program;
            assert_eq!(tcp_upload(&lab, "10.77.2.2", UPLOAD_BYTES), UPLOAD_BYTES as u64, "{kind}");
            let after = port_stats(&ports)[&OUTSIDE_PORT].xdp_program;
            assert!(after.pass_to_segmenter > before.pass_to_segmenter + 100, "{kind}: {after:?}");
            assert_eq!(after.drop_too_large, 0, "{kind}");
        };
        assert_upload_is_segmented();
        let veth_names = segmenter_veths();
        let (segmenter_veth, _) = veth_names.split_once('@').unwrap();
        run_ip(&format!("-n {} link del {segmenter_veth}", lab.node_netns));
        assert!(check_port(&lab, &ports, OUTSIDE_PORT).repair_message.is_some());
        assert_upload_is_segmented();
        let ports_handle = Arc::clone(&ports);
        run_in_netns(&lab.node_netns, move || ports_handle.close(OUTSIDE_PORT)).unwrap();
        assert_eq!(segmenter_veths(), "", "{kind}");
        assert!(ports.workers().audit_frames().unwrap().is_consistent());
    }
}

// Fails if a UDP GSO packet is forwarded as a single datagram. It fits into a packet buffer, so its length
// does not identify it.
#[root_test]
fn udp_gso_on_bridge_is_segmented() {
    let lab = VethLab::new(1);
    start_servers(&lab);
    let ports = open_stacked_interface(&lab, "bridge");
    wait_until("an echo", || udp_echo_succeeds(&lab, "10.77.2.2", 1));
    for (segment_len, count) in [(400, 3), (10, 2), (1200, 5)] {
        assert_eq!(udp_gso_echo(&lab, "10.77.2.2", segment_len, count), vec![segment_len; count]);
    }
    assert_eq!(port_stats(&ports)[&OUTSIDE_PORT].xdp_program.drop_too_large, 0);
}

// Fails if packets that really exceed the MTU are dropped silently, or if the message does not give the fix.
#[root_test]
fn oversized_packets_are_counted_and_reported() {
    let lab = VethLab::new(1);
    let ports = open_stacked_interface(&lab, "bridge");
    run_ip(&format!("-n {} link set p0 mtu 3000", lab.node_netns));
    run_ip(&format!("-n {} link set e0 mtu 3000", lab.client_netns));
    run_shell(&lab.client_netns, "ping -c 3 -i 0.1 -W 1 -M do -s 2500 10.77.2.2");
    assert!(port_stats(&ports)[&OUTSIDE_PORT].xdp_program.drop_too_large > 0);
    let fault = check_port(&lab, &ports, OUTSIDE_PORT).traffic_loss_reason.unwrap_or_default();
    assert!(fault.contains("x0") && fault.contains("mtu 1500`"), "{fault}");
}

// Fails if an interface with many queues takes all packet buffers and leaves none for the second interface.
#[root_test]
fn many_queues_do_not_starve_other_ports() {
    let lab = VethLab::new(16);
    let ports = lab.start(1);
    start_servers(&lab);
    assert!(udp_echo_succeeds(&lab, "10.77.2.2", 32));
    let worker = &wait_for_fresh_stats(&ports)[0].stats;
    assert!(worker.frames_free >= 512, "{worker:?}");
    assert_eq!(worker.loops_with_empty_buffer_pool, 0, "{worker:?}");
}

/// Attaches one interface's XDP program to another interface too, as the kernel does for a bond and its
/// members.
fn share_program_with(lab: &VethLab, from: &str, to: &'static str) {
    let id =
        run_shell(&lab.node_netns, &format!("ip -d link show dev {from} | grep -o 'prog/xdp id [0-9]*'")).1;
    let id: u32 = id.split_whitespace().next_back().unwrap().parse().unwrap();
    let program = loaded_programs().flatten().find(|program| program.id() == id).unwrap().fd().unwrap();
    run_in_netns(&lab.node_netns, move || {
        const DRIVER_MODE: u32 = 1 << 2;
        let mut link = LinkMessage::default();
        link.header.index = InterfaceInfo::find(&PortSelector::Name(to.to_owned())).unwrap().ifindex;
        let fd = program.as_fd().as_raw_fd();
        link.attributes.push(LinkAttribute::Xdp(vec![LinkXdp::Fd(fd), LinkXdp::Flags(DRIVER_MODE)]));
        let mut message = NetlinkMessage::from(RouteNetlinkMessage::SetLink(link));
        message.header.flags = NLM_F_REQUEST | NLM_F_ACK;
        message.finalize();
        let mut bytes = vec![0; message.buffer_len()];
        message.serialize(&mut bytes);
        let socket = Socket::new(NETLINK_ROUTE).unwrap();
        socket.send_to(&bytes, &SocketAddr::new(0, 0), 0).unwrap();
        // The kernel replies once the program is attached.
        socket.recv_from_full().unwrap();
    });
    assert!(attached_program(lab, to).contains("tidegate_xdp"));
}

// Fails if packets received through another device are dropped permanently, or are not counted.
#[root_test]
fn receiving_via_other_device_forces_tc_mode() {
    let lab = VethLab::new(1);
    run_ip(&format!("-n {} tuntap add dev t0 mode tap", lab.node_netns));
    run_ip(&format!("-n {} link set t0 up", lab.node_netns));
    let ports = lab.start_without_ports(1);
    open_outside_port_on(&lab, &ports, "t0");
    let is_tc = || {
        run_shell(
            &lab.node_netns,
            concat!(env!("CARGO_MANIFEST_DIR"), "/../../cluster-tests/namespaces/tc-programs.sh t0"),
        )
        .0
    };
    assert!(!is_tc());
    share_program_with(&lab, "t0", "p0");
    let other_device_drops = || port_stats(&ports)[&OUTSIDE_PORT].xdp_program.drop_wrong_ingress_device;
    wait_until("lost packets are counted", || {
        !udp_echo_with_attempts(&lab, "10.77.2.2", 1, 1) && other_device_drops() > 0
    });
    let repair_message = check_port(&lab, &ports, OUTSIDE_PORT).repair_message.unwrap_or_default();
    assert!(repair_message.contains("TC") && is_tc(), "{repair_message}");
    assert!(other_device_drops() > 0, "what was counted is forgotten");
}

mod jumbo {
    use super::*;

    // Fails if the sockets do not follow an MTU that exceeds the packet buffers, if an MTU above the supported
    // maximum is not reported, or if frames leak when the sockets are recreated.
    #[root_test]
    fn mtu_above_buffer_size_is_served() {
        let lab = VethLab::new(1);
        let ports = lab.start(1);
        start_servers(&lab);
        for (mtu, forwarding_mtu) in [(3000, None), (9216, None), (12_000, Some(9216)), (1500, None)] {
            run_ip(&format!("-n {} link set p0 mtu {mtu}", lab.node_netns));
            let result = check_port(&lab, &ports, OUTSIDE_PORT);
            assert_eq!(
                (result.forwarding_mtu, result.traffic_loss_reason),
                (forwarding_mtu, None),
                "MTU {mtu}"
            );
            assert_eq!(check_port(&lab, &ports, OUTSIDE_PORT).repair_message, None, "MTU {mtu}");
            assert!(udp_echo_succeeds(&lab, "10.77.2.2", 4), "MTU {mtu}");
            assert!(ports.workers().audit_frames().unwrap().is_consistent(), "MTU {mtu}");
        }
    }
}
