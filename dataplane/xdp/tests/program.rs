//! Tests for which frames the XDP program passes to the kernel and which it drops when there is no socket.
//! The kernel runs the program. Requires root.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

use std::collections::BTreeSet;
use std::net::IpAddr;
use tidegate_xdp::program::{LOCAL_ADDRESSES_MAX, Program};

const MINE: [u8; 6] = [2, 0, 0, 0, 0, 1];
const LOCAL: &[&str] = &["10.0.0.1", "192.0.2.7", "fd00::1"];

fn program() -> Program {
    let uid = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata("/proc/self").unwrap());
    assert_eq!(uid, 0, "this test loads an XDP program: run `make test`, which uses sudo");
    Program::load(&addresses(LOCAL)).unwrap()
}

fn addresses(list: &[&str]) -> BTreeSet<IpAddr> {
    list.iter().map(|a| a.parse().unwrap()).collect()
}

fn ethernet(to: [u8; 6], ethertype: u16, payload: &[u8]) -> Vec<u8> {
    let mut f = to.to_vec();
    f.extend([2, 0, 0, 0, 0, 2]);
    f.extend(ethertype.to_be_bytes());
    f.extend(payload);
    f
}

fn ipv4(to: &str, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let mut p = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, protocol, 0, 0, 10, 0, 0, 2];
    p.extend(to.parse::<std::net::Ipv4Addr>().unwrap().octets());
    p.extend(payload);
    let len = p.len() as u16;
    p[2..4].copy_from_slice(&len.to_be_bytes());
    ethernet(MINE, 0x0800, &p)
}

fn ipv6(to: &str, next: u8, payload: &[u8]) -> Vec<u8> {
    let mut p = vec![0x60, 0, 0, 0];
    p.extend((payload.len() as u16).to_be_bytes());
    p.extend([next, 255]);
    p.extend("fd00::2".parse::<std::net::Ipv6Addr>().unwrap().octets());
    p.extend(to.parse::<std::net::Ipv6Addr>().unwrap().octets());
    p.extend(payload);
    ethernet(MINE, 0x86dd, &p)
}

fn udp(port: u16) -> Vec<u8> {
    let mut u = vec![0, 67];
    u.extend(port.to_be_bytes());
    u.extend([0, 8, 0, 0]);
    u
}

fn solicitation(target: &str) -> Vec<u8> {
    let mut n = vec![135, 0, 0, 0, 0, 0, 0, 0];
    n.extend(target.parse::<std::net::Ipv6Addr>().unwrap().octets());
    n
}

fn tagged(frame: &[u8]) -> Vec<u8> {
    let mut f = frame[..12].to_vec();
    f.extend([0x81, 0, 0, 5]);
    f.extend(&frame[12..]);
    f
}

// Each case fails if its rule in bpf/tidegate.bpf.c is removed or matches too much. The second list contains
// frames that the kernel would forward if IP forwarding were enabled.
#[root_test]
fn what_is_for_this_node_passes_and_nothing_else() {
    let program = program();
    let passes: &[(&str, Vec<u8>)] = &[
        ("ARP", ethernet([0xff; 6], 0x0806, &[0; 28])),
        ("IPv4 to this node", ipv4("10.0.0.1", 1, &[8, 0, 0, 0])),
        ("IPv4 to this node's other address", ipv4("192.0.2.7", 6, &[0; 20])),
        ("a later fragment to this node", {
            let mut f = ipv4("10.0.0.1", 17, &[0; 8]);
            f[14 + 6] = 0;
            f[14 + 7] = 100;
            f
        }),
        ("VRRP", ipv4("224.0.0.18", 112, &[0; 8])),
        ("an answer of a DHCP server", ipv4("255.255.255.255", 17, &udp(68))),
        ("what a host asks a DHCP server", ipv4("255.255.255.255", 17, &udp(67))),
        ("IPv6 to this node", ipv6("fd00::1", 58, &[128, 0, 0, 0])),
        ("a solicitation of this node's address", ipv6("ff02::1:ff00:1", 58, &solicitation("fd00::1"))),
        ("a unicast solicitation", ipv6("fd00::1", 58, &solicitation("fd00::1"))),
        ("an advertisement to a link-local address", ipv6("fe80::1", 58, &[136, 0, 0, 0])),
        ("a report to a transient link-local group", ipv6("ff12::16", 58, &[143, 0, 0, 0])),
        ("LLDP", ethernet([1, 0x80, 0xc2, 0, 0, 0x0e], 0x88cc, &[2, 7, 4])),
        ("spanning tree", ethernet([1, 0x80, 0xc2, 0, 0, 0], 0x0026, &[0x42, 0x42, 3])),
        ("IS-IS, level 1", ethernet([1, 0x80, 0xc2, 0, 0, 0x14], 0x0030, &[0xfe, 0xfe, 3, 0x83])),
        ("IS-IS, level 2", ethernet([1, 0x80, 0xc2, 0, 0, 0x15], 0x05dc, &[0xfe, 0xfe, 3, 0x83])),
        ("IS-IS, point to point", ethernet([9, 0, 0x2b, 0, 0, 5], 0x0030, &[0xfe, 0xfe, 3, 0x83])),
        ("tagged IS-IS", tagged(&ethernet([9, 0, 0x2b, 0, 0, 5], 0x0030, &[0xfe, 0xfe, 3, 0x83]))),
        ("802.1X", ethernet(MINE, 0x888e, &[2, 1, 0, 0])),
        ("PTP", ethernet([1, 0x1b, 0x19, 0, 0, 0], 0x88f7, &[0; 44])),
        ("tagged, to this node's address", tagged(&ipv4("10.0.0.1", 1, &[8, 0, 0, 0]))),
        ("tagged ARP", tagged(&ethernet([0xff; 6], 0x0806, &[0; 28]))),
        ("a tagged solicitation", tagged(&ipv6("ff02::1:ff00:1", 58, &solicitation("fd00::1")))),
    ];
    for (what, frame) in passes {
        assert!(program.would_pass(frame).unwrap(), "{what} must pass");
    }
    let transit: &[(&str, Vec<u8>)] = &[
        ("IPv4 transit", ipv4("10.0.1.2", 17, &udp(53))),
        ("IPv4 transit to a neighbour of an address", ipv4("10.0.0.3", 6, &[0; 20])),
        ("a directed broadcast", ipv4("10.0.0.255", 17, &udp(68))),
        ("another broadcast", ipv4("255.255.255.255", 17, &udp(137))),
        ("IPv4 multicast", ipv4("239.1.1.1", 17, &udp(5000))),
        ("IPv4 link-local", ipv4("169.254.1.1", 17, &udp(53))),
        ("IPv6 transit", ipv6("fd00:1::2", 17, &udp(53))),
        ("neighbour discovery in transit", ipv6("fd00:1::2", 58, &solicitation("fd00:1::2"))),
        ("IPv6 multicast of a wider scope", ipv6("ff05::2", 17, &udp(547))),
        ("site-local", ipv6("fec0::1", 17, &udp(53))),
        ("tagged transit", tagged(&ipv4("10.0.1.2", 17, &udp(53)))),
        ("two tags, to this node's address", tagged(&tagged(&ipv4("10.0.0.1", 1, &[8, 0, 0, 0])))),
        ("another EtherType", ethernet(MINE, 0x88b5, &[0; 46])),
        ("802.2 to a host", ethernet(MINE, 0x0030, &[0xaa, 0xaa, 3, 0, 0, 0, 8, 0])),
        ("a group beside the reserved ones", ethernet([1, 0x80, 0xc2, 0, 0, 0x21], 0x88cc, &[0; 46])),
    ];
    for (what, frame) in transit {
        assert!(!program.would_pass(frame).unwrap(), "{what} must not pass");
    }
    let s = program.stats();
    assert_eq!((s.pass_arp, s.pass_local, s.pass_link_local, s.pass_link_control), (2, 6, 7, 8));
    assert_eq!(s.drop_no_socket, transit.len() as u64);
}

// Fails if a multicast routing daemon cannot receive the membership reports of older hosts, or if a packet
// passes that a router would forward.
#[root_test]
fn membership_reports_to_their_own_group_pass() {
    let program = program();
    let with = |mut frame: Vec<u8>, at: usize, value: u8| {
        frame[14 + at] = value;
        frame
    };
    let igmp = ipv4("239.1.1.1", 2, &[0x16, 0, 0, 0, 239, 1, 1, 1]);
    let listener = ipv6("ff05::7", 0, &[58, 0, 5, 2, 0, 0, 1, 0, 131, 0, 0, 0]);
    assert!(program.would_pass(&with(igmp.clone(), 8, 1)).unwrap());
    assert!(program.would_pass(&with(listener.clone(), 7, 1)).unwrap());
    assert!(!program.would_pass(&igmp).unwrap() && !program.would_pass(&listener).unwrap());
    assert!(!program.would_pass(&with(ipv4("239.1.1.1", 17, &udp(5000)), 8, 1)).unwrap());
    assert!(!program.would_pass(&with(ipv6("ff05::7", 17, &udp(5000)), 7, 1)).unwrap());
}

// Fails if a header is read past the end of the frame (which the verifier rejects), or if a frame that is too
// short to identify its destination is passed to the kernel.
#[root_test]
fn cut_frames_do_not_pass() {
    let program = program();
    for whole in [ipv4("10.0.0.1", 17, &udp(68)), ipv6("fd00::1", 17, &udp(68))] {
        let header = if whole[12] == 0x08 { 34 } else { 54 };
        for cut in 14..=whole.len() {
            assert_eq!(program.would_pass(&whole[..cut]).unwrap(), cut >= header, "cut at {cut}");
        }
    }
    let dhcp = ipv4("255.255.255.255", 17, &udp(68));
    for cut in 14..dhcp.len() {
        assert!(!program.would_pass(&dhcp[..cut]).unwrap(), "DHCP cut at {cut}");
    }
}

// Fails if packets to a removed local address still pass, or packets to a new one do not.
#[root_test]
fn local_addresses_follow() {
    let mut program = program();
    let to = |a: &str| ipv4(a, 1, &[8, 0, 0, 0]);
    program.set_local(&addresses(&["10.0.0.9", "fd00::9"])).unwrap();
    assert!(program.would_pass(&to("10.0.0.9")).unwrap());
    assert!(program.would_pass(&ipv6("fd00::9", 58, &[128, 0, 0, 0])).unwrap());
    assert!(!program.would_pass(&to("10.0.0.1")).unwrap());
    assert!(!program.would_pass(&ipv6("fd00::1", 58, &[128, 0, 0, 0])).unwrap());
    let many = |count: usize| -> BTreeSet<IpAddr> {
        (0..count as u32).map(|n| IpAddr::V4((0x0a10_0000 + n).into())).collect()
    };
    program.set_local(&many(1500)).unwrap();
    assert!(program.would_pass(&to("10.16.5.219")).unwrap());
    let e = program.set_local(&many(LOCAL_ADDRESSES_MAX + 1)).unwrap_err().to_string();
    assert!(e.contains("has 65537"), "{e}");
    // A rejected update must not leave partial state behind: the next update applies correctly.
    program.set_local(&addresses(LOCAL)).unwrap();
    assert!(program.would_pass(&to("10.0.0.1")).unwrap());
    assert!(!program.would_pass(&to("10.16.0.5")).unwrap());
}

fn arp(sender: [u8; 4], target: [u8; 4]) -> Vec<u8> {
    let mut p = vec![0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 2];
    p.extend(sender);
    p.extend([0; 6]);
    p.extend(target);
    ethernet([0xff; 6], 0x0806, &p)
}

// Fails if requests for a virtual address go to the kernel, which would not answer them, or if requests for
// other addresses do not. Also fails if requests for a removed virtual address still go to the workers.
#[root_test]
fn what_asks_for_a_virtual_address_goes_to_the_workers() {
    let mut program = program();
    let advertisement = |target: &str| [&[136], &solicitation(target)[1..]].concat();
    let solicits_router = [133, 0, 0, 0, 0, 0, 0, 0];
    let workers: &[(&str, Vec<u8>)] = &[
        ("ARP for it", arp([10, 0, 0, 2], [10, 0, 0, 254])),
        ("a probe for it", arp([0; 4], [10, 0, 0, 254])),
        ("another who has it", arp([10, 0, 0, 254], [10, 0, 0, 9])),
        ("a solicitation in its group", ipv6("ff02::1:ff00:fe", 58, &solicitation("fd00::fe"))),
        ("a solicitation of a link-local one", ipv6("ff02::1:ff00:1", 58, &solicitation("fe80::1"))),
        ("a unicast solicitation", ipv6("fe80::1", 58, &solicitation("fe80::1"))),
        ("another who has it in IPv6", ipv6("ff02::1", 58, &advertisement("fd00::fe"))),
        ("the same, told to this node", ipv6("fd00::1", 58, &advertisement("fe80::1"))),
        ("a ping to a link-local one", ipv6("fe80::1", 58, &[128, 0, 0, 0, 0, 1, 0, 1])),
        ("who looks for a router", ipv6("ff02::2", 58, &solicits_router)),
    ];
    let kernel: &[(&str, Vec<u8>)] = &[
        ("ARP for this node", arp([10, 0, 0, 2], [10, 0, 0, 1])),
        ("ARP that is cut", arp([10, 0, 0, 2], [10, 0, 0, 254])[..41].to_vec()),
        ("a solicitation of this node", ipv6("ff02::1:ff00:fe", 58, &solicitation("fd00:7::fe"))),
        ("a solicitation that is cut", ipv6("ff02::1:ff00:fe", 58, &solicitation("fd00::fe")[..23])),
        ("a ping to this node's link-local address", ipv6("fe80::2", 58, &[128, 0, 0, 0, 0, 1, 0, 1])),
        ("a listener that leaves", ipv6("ff02::2", 58, &[132, 0, 0, 0, 0, 0, 0, 0])),
    ];
    let check = |program: &Program, set: bool| {
        for (what, frame) in workers {
            assert_eq!(program.would_pass(frame).unwrap(), !set, "{what}, virtual: {set}");
        }
        for (what, frame) in kernel {
            assert!(program.would_pass(frame).unwrap(), "{what}, virtual: {set}");
        }
    };
    check(&program, false);
    let behind = addresses(&["10.0.0.254", "fd00::fe", "fe80::1", "ff02::2"]);
    let in_vlan = |vlan| behind.iter().map(|address| (vlan, *address)).collect::<BTreeSet<_>>();
    program.set_virtual(&in_vlan(0)).unwrap();
    check(&program, true);
    // Virtual addresses of another VLAN do not match untagged frames.
    program.set_virtual(&in_vlan(5)).unwrap();
    check(&program, false);
    assert!(!program.would_pass(&tagged(&arp([10, 0, 0, 2], [10, 0, 0, 254]))).unwrap());
    assert!(!program.would_pass(&tagged(&ipv6("ff02::2", 58, &solicits_router))).unwrap());
    program.set_virtual(&BTreeSet::new()).unwrap();
    check(&program, false);
}

/// Returns a packet from 10.0.0.2 to this node's address.
fn to_port(protocol: u8, from: u16, to: u16, flags: u8) -> Vec<u8> {
    let mut upper = [from.to_be_bytes(), to.to_be_bytes()].concat();
    upper.extend([0; 8]);
    upper.extend([0x50, flags, 0, 0, 0, 0, 0, 0]);
    ipv4("10.0.0.1", protocol, &upper)
}

/// Returns an ICMP error that quotes a packet sent from this node's address.
fn about(protocol: u8, from: u16, id: u16) -> Vec<u8> {
    let mut message = vec![3, 3, 0, 0, 0, 0, 0, 0];
    message.extend([0x45, 0, 0, 28, 0, 0, 0, 0, 64, protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
    message.extend([from.to_be_bytes(), 53u16.to_be_bytes(), id.to_be_bytes(), [0, 0]].concat());
    ipv4("10.0.0.1", 1, &message)
}

// Fails if a local program gets no replies because NAT shares the node's address, or if replies to translated
// flows go to the kernel, which would reject them.
#[root_test]
fn what_no_program_waits_for_goes_to_the_workers_where_the_address_is_shared() {
    let mut program = program();
    let udp = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
    let listener = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
    let [udp_port, tcp_port] = [udp.local_addr().unwrap().port(), listener.local_addr().unwrap().port()];
    let free = std::net::UdpSocket::bind("0.0.0.0:0").unwrap().local_addr().unwrap().port();
    let id = |id: u16| ipv4("10.0.0.1", 1, &[&[0, 0, 0, 0][..], &id.to_be_bytes(), &[0, 1]].concat());
    let fragment = {
        let mut frame = to_port(17, 53, udp_port, 0);
        frame[14 + 6] = 0x20;
        frame
    };
    let kernels = [
        ("a datagram for a program", to_port(17, 53, udp_port, 0)),
        ("a new connection", to_port(6, 5000, tcp_port, 0x02)),
        ("an answer for a DHCP client", to_port(17, 67, 68, 0)),
        ("a ping", ipv4("10.0.0.1", 1, &[8, 0, 0, 0, 0xff, 1, 0, 1])),
        ("an answer to the kernel's own ping", id(7)),
        ("an error about a program's datagram", about(17, udp_port, 0)),
        ("an error about its ping", about(1, 0x0800, 7)),
        ("another protocol", ipv4("10.0.0.1", 47, &[0; 8])),
    ];
    let shared = [
        ("a datagram for nobody", to_port(17, 53, free, 0)),
        ("an answer from elsewhere to a listener's port", to_port(6, 443, tcp_port, 0x12)),
        ("a connection to nobody", to_port(6, 5000, free, 0x02)),
        ("an answer to a translated ping", id(0xff07)),
        ("an error about a translated datagram", about(17, free, 0)),
        ("an error about a translated ping", about(1, 0x0800, 0xff07)),
        ("a fragment", fragment),
    ];
    for shares in [false, true] {
        program.share_local(shares).unwrap();
        for (what, frame) in &kernels {
            assert!(program.would_pass(frame).unwrap(), "{what}, shared: {shares}");
            assert!(program.would_pass(&tagged(frame)).unwrap(), "{what}, tagged, shared: {shares}");
        }
        for (what, frame) in &shared {
            assert_eq!(program.would_pass(frame).unwrap(), !shares, "{what}, shared: {shares}");
        }
    }
    // Segments of an established local connection go to the kernel.
    let client = std::net::TcpStream::connect(("127.0.0.1", tcp_port)).unwrap();
    let (_server, from) = listener.accept().unwrap();
    let mut frame = to_port(6, from.port(), tcp_port, 0x10);
    frame[26..34].copy_from_slice(&[127, 0, 0, 1, 127, 0, 0, 1]);
    program.set_local(&addresses(&["127.0.0.1"])).unwrap();
    assert!(program.would_pass(&frame).unwrap());
    drop(client);
}
