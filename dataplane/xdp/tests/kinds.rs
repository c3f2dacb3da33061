//! Tests for every kind of interface, and for changes to an interface while it is open. Requires root.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

#[path = "kinds/buffers.rs"]
mod buffers;
#[path = "kinds/modes.rs"]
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
use support::traffic::{echo, echo_of_one_send, echo_within, serve, upload};
use support::{INSIDE, OUTSIDE, Router, VethLab, eventually, ip, new_figures, program_on, shell, within};
use tidegate_dataplane::route::PortId;
use tidegate_xdp::port::{CandidatePort, PortSelector, PortSpec};
use tidegate_xdp::ports::{Care, OpenPorts};
use tidegate_xdp::stats::PortStats;

const UPLOAD: usize = 8 << 20;

fn look(lab: &VethLab, ports: &Arc<OpenPorts<Router>>, port: PortId) -> Care {
    let ports = Arc::clone(ports);
    within(&lab.node, move || ports.look_after(port)).unwrap()
}

fn stats(ports: &Arc<OpenPorts<Router>>) -> BTreeMap<PortId, PortStats> {
    ports.stats(&new_figures(ports))
}

/// Opens the outside port on the interface `name` instead of its veth.
fn open_on(lab: &VethLab, ports: &Arc<OpenPorts<Router>>, name: &str) {
    let (ports, selector) = (Arc::clone(ports), PortSelector::Name(name.to_owned()));
    within(&lab.node, move || ports.open(&PortSpec { id: OUTSIDE, selector }).map(drop)).unwrap();
}

fn slow_because(ports: &Arc<OpenPorts<Router>>) -> String {
    ports.mode_notes(OUTSIDE).concat()
}

// Fails if an XDP program that was detached externally is not reattached, if that is not counted, or if the
// program returns without its sockets.
#[root_test]
fn a_program_that_was_taken_off_is_put_back() {
    let lab = VethLab::new(1);
    let ports = lab.start(1);
    serve(&lab);
    let no_express = Some("none".to_owned());
    assert_eq!(look(&lab, &ports, OUTSIDE), Care { queues: 1, no_express, ..Care::default() });
    assert!(shell(&lab.node, "ip link set dev p0 xdp off").0);
    assert_eq!(program_on(&lab, "p0"), "");
    let mended = look(&lab, &ports, OUTSIDE).mended.unwrap_or_default();
    assert!(mended.contains("p0") && program_on(&lab, "p0").contains("tidegate_xdp"), "{mended}");
    assert!(echo(&lab, "10.77.2.2", 5));
    assert_eq!(stats(&ports)[&OUTSIDE].program_put_back, 1);
    assert_eq!(look(&lab, &ports, OUTSIDE).mended, None);
}

// Fails if a queue that is added later never gets a socket, or if frames leak when the sockets are recreated.
// Removal is not tested, because the kernel does not remove a queue that has a socket.
#[root_test]
fn queues_that_come_are_served() {
    let lab = VethLab::new(2);
    let ends = [(&lab.client, "e0 tx"), (&lab.node, "p0 rx")];
    let set = |(netns, what): (&String, &str), queues: u32| {
        let command = format!("ethtool -L {what} {queues}");
        assert!(shell(netns, &command).0, "{command}");
    };
    ends.into_iter().for_each(|end| set(end, 1));
    let ports = lab.start(1);
    serve(&lab);
    assert_eq!(look(&lab, &ports, OUTSIDE).queues, 1);
    ends.into_iter().rev().for_each(|end| set(end, 2));
    let care = look(&lab, &ports, OUTSIDE);
    assert_eq!((care.queues, care.mended.is_some(), care.trouble), (2, true, None));
    assert!(echo(&lab, "10.77.2.2", 64));
    assert!(ports.workers().frame_audit().unwrap().is_whole());
    let counted = stats(&ports)[&OUTSIDE].program.pass_arp;
    assert!(counted > 0, "what earlier programs counted is forgotten");
}

// Fails if an MTU that exceeds the packet buffers is not reported, or if the message does not name the
// setting that fixes it.
#[root_test]
fn an_mtu_that_grows_beyond_the_buffers_is_told() {
    let lab = VethLab::new(1);
    let ports = lab.start(1);
    ip(&format!("-n {} link set p0 mtu 3000", lab.node));
    let trouble = look(&lab, &ports, OUTSIDE).trouble.unwrap_or_default();
    assert!(trouble.contains("mtu 1778`") && trouble.contains("`frames.size_bytes = 4096`"), "{trouble}");
    ip(&format!("-n {} link set p0 mtu 1500", lab.node));
    assert_eq!(look(&lab, &ports, OUTSIDE).trouble, None);
}

// Fails if a veth cannot be opened when its peer is incompatible with native XDP, if the reason for generic
// mode is not reported, or if the veth stays in generic mode after the fix.
#[root_test]
fn a_veth_whose_other_end_does_not_fit_works_in_the_generic_mode() {
    let lab = VethLab::new(2);
    serve(&lab);
    assert!(shell(&lab.node, "ethtool -L p0 rx 1").0);
    let ports = lab.start(1);
    let why = slow_because(&ports);
    assert!(why.contains("more transmit queues") && why.contains("`ethtool -L p0 rx"), "{why}");
    assert!(echo(&lab, "10.77.2.2", 16));
    assert_eq!(upload(&lab, "10.77.2.2", UPLOAD), UPLOAD as u64);
    assert!(shell(&lab.node, "ethtool -L p0 rx 2").0);
    assert!(look(&lab, &ports, OUTSIDE).mended.is_some());
    assert_eq!(slow_because(&ports), "");
    assert!(echo(&lab, "10.77.2.2", 16));
    let again = Arc::clone(&ports);
    within(&lab.node, move || again.close(OUTSIDE)).unwrap();
    assert!(shell(&lab.node, "ip link set dev p0 xdp off").0);
    ip(&format!("-n {} link set e0 mtu 9000", lab.client));
    lab.open(&ports, OUTSIDE);
    let why = slow_because(&ports);
    assert!(why.contains("MTU of the interface's veth peer") && why.contains("1500"), "{why}");
    assert!(echo(&lab, "10.77.2.2", 16));
}

/// Creates a bridge or macvlan named `x0` on top of the node's veth, and opens it as the outside port.
fn lay_on_top(lab: &VethLab, kind: &str) -> Arc<OpenPorts<Router>> {
    let node = &lab.node;
    let address = "address 02:00:00:00:00:01";
    ip(&format!("-n {node} link set p0 address 02:00:00:00:00:99"));
    if kind == "bridge" {
        ip(&format!("-n {node} link add x0 {address} type bridge"));
        ip(&format!("-n {node} link set p0 master x0"));
    } else {
        ip(&format!("-n {node} link add x0 link p0 {address} type macvlan mode bridge"));
    }
    ip(&format!("-n {node} addr flush dev p0"));
    ip(&format!("-n {node} addr add 10.77.1.1/24 dev x0"));
    // Once its MTU has been set explicitly, a bridge keeps it regardless of its members' MTUs.
    ip(&format!("-n {node} link set x0 mtu 1400"));
    ip(&format!("-n {node} link set x0 mtu 1500 up"));
    // Pin the neighbour entry, because the lower interface also answers ARP for the address.
    ip(&format!("-n {} neigh replace 10.77.1.1 lladdr 02:00:00:00:00:01 dev e0 nud permanent", lab.client));
    let ports = lab.start_without_ports(1);
    let own = Arc::clone(&ports);
    within(node, move || own.set_local_addresses(support::local())).unwrap();
    lab.open(&ports, INSIDE);
    open_on(lab, &ports, "x0");
    ports
}

// Fails if GSO packets are dropped, which makes TCP very slow. Also fails if the veth pair that segments them
// is not recreated after it is deleted, or is not removed when the interface is closed.
#[root_test]
fn bridges_and_macvlans_carry_what_a_sender_left_uncut() {
    for kind in ["bridge", "macvlan"] {
        let lab = VethLab::new(1);
        serve(&lab);
        let ports = lay_on_top(&lab, kind);
        let pair = || shell(&lab.node, "ip -o link show | grep -o 'tg[a-z]*[0-9]*@' | sort -u").1;
        let again = || {
            eventually("an echo", || echo(&lab, "10.77.2.2", 1));
            let before = stats(&ports)[&OUTSIDE].program;
            assert_eq!(upload(&lab, "10.77.2.2", UPLOAD), UPLOAD as u64, "{kind}");
            let now = stats(&ports)[&OUTSIDE].program;
            assert!(now.pass_to_cut > before.pass_to_cut + 100, "{kind}: {now:?}");
            assert_eq!(now.drop_too_large, 0, "{kind}");
        };
        again();
        let made = pair();
        let (cut, _) = made.split_once('@').unwrap();
        ip(&format!("-n {} link del {cut}", lab.node));
        assert!(look(&lab, &ports, OUTSIDE).mended.is_some());
        again();
        let closed = Arc::clone(&ports);
        within(&lab.node, move || closed.close(OUTSIDE)).unwrap();
        assert_eq!(pair(), "", "{kind}");
        assert!(ports.workers().frame_audit().unwrap().is_whole());
    }
}

// Fails if a UDP GSO packet is forwarded as a single datagram. It fits into a packet buffer, so its length
// does not identify it.
#[root_test]
fn a_bridge_parts_the_datagrams_of_one_send() {
    let lab = VethLab::new(1);
    serve(&lab);
    let ports = lay_on_top(&lab, "bridge");
    eventually("an echo", || echo(&lab, "10.77.2.2", 1));
    for (each, count) in [(400, 3), (10, 2), (1200, 5)] {
        assert_eq!(echo_of_one_send(&lab, "10.77.2.2", each, count), vec![each; count]);
    }
    assert_eq!(stats(&ports)[&OUTSIDE].program.drop_too_large, 0);
}

// Fails if packets that really exceed the MTU are dropped silently, or if the message does not give the fix.
#[root_test]
fn packets_above_the_mtu_are_counted_and_their_cure_is_told() {
    let lab = VethLab::new(1);
    let ports = lay_on_top(&lab, "bridge");
    ip(&format!("-n {} link set p0 mtu 3000", lab.node));
    ip(&format!("-n {} link set e0 mtu 3000", lab.client));
    shell(&lab.client, "ping -c 3 -i 0.1 -W 1 -M do -s 2500 10.77.2.2");
    assert!(stats(&ports)[&OUTSIDE].program.drop_too_large > 0);
    let trouble = look(&lab, &ports, OUTSIDE).trouble.unwrap_or_default();
    assert!(trouble.contains("x0") && trouble.contains("mtu 1500`"), "{trouble}");
}

// Fails if an interface with many queues takes all packet buffers and leaves none for the second interface.
#[root_test]
fn a_port_with_many_queues_leaves_others_their_buffers() {
    let lab = VethLab::new(16);
    let ports = lab.start(1);
    serve(&lab);
    assert!(echo(&lab, "10.77.2.2", 32));
    let worker = &new_figures(&ports)[0].stats;
    assert!(worker.frames_free >= 512, "{worker:?}");
    assert_eq!(worker.pool_empty, 0, "{worker:?}");
}

/// Attaches one interface's XDP program to another interface too, as the kernel does for a bond and its
/// members.
fn run_also_on(lab: &VethLab, from: &str, to: &'static str) {
    let id = shell(&lab.node, &format!("ip -d link show dev {from} | grep -o 'prog/xdp id [0-9]*'")).1;
    let id: u32 = id.split_whitespace().next_back().unwrap().parse().unwrap();
    let program = loaded_programs().flatten().find(|program| program.id() == id).unwrap().fd().unwrap();
    within(&lab.node, move || {
        const DRIVER_MODE: u32 = 1 << 2;
        let mut link = LinkMessage::default();
        link.header.index = CandidatePort::find(&PortSelector::Name(to.to_owned())).unwrap().ifindex;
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
    assert!(program_on(lab, to).contains("tidegate_xdp"));
}

// Fails if packets received through another device are dropped permanently, or are not counted.
#[root_test]
fn a_port_that_receives_through_another_device_changes_to_the_generic_mode() {
    let lab = VethLab::new(1);
    ip(&format!("-n {} tuntap add dev t0 mode tap", lab.node));
    ip(&format!("-n {} link set t0 up", lab.node));
    let ports = lab.start_without_ports(1);
    open_on(&lab, &ports, "t0");
    let is_generic = || shell(&lab.node, "ip -d link show dev t0").1.contains("xdpgeneric");
    assert!(!is_generic());
    run_also_on(&lab, "t0", "p0");
    let lost = || stats(&ports)[&OUTSIDE].program.drop_other_device;
    eventually("lost packets are counted", || !echo_within(&lab, "10.77.2.2", 1, 1) && lost() > 0);
    let mended = look(&lab, &ports, OUTSIDE).mended.unwrap_or_default();
    assert!(mended.contains("generic") && is_generic(), "{mended}");
    assert!(lost() > 0, "what was counted is forgotten");
}
