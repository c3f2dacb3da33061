//! Tests for which frames the XDP program passes to the kernel and which it drops when there is no socket.
//! The kernel runs the program. Requires root.
#![allow(clippy::disallowed_methods)]

#[macro_use]
extern crate tidegate_test_macros;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use tidegate_dataplane::addr::{Addr, Mac, Tuple};
use tidegate_xdp::fastpath::FastPathMaps;
use tidegate_xdp::program::{LOCAL_ADDRESSES_MAX, TestRunVerdict, VirtualMacEntry, XdpProgram};

const LOCAL_MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const LOCAL_ADDRESSES: &[&str] = &["10.0.0.1", "192.0.2.7", "fd00::1"];

fn load_program() -> XdpProgram {
    let uid = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata("/proc/self").unwrap());
    assert_eq!(uid, 0, "this test loads an XDP program: run `make test-unit`, which uses sudo");
    XdpProgram::load(&parse_addresses(LOCAL_ADDRESSES)).unwrap()
}

fn parse_addresses(list: &[&str]) -> BTreeSet<IpAddr> {
    list.iter().map(|a| a.parse().unwrap()).collect()
}

fn ethernet_frame(destination: [u8; 6], ethertype: u16, payload: &[u8]) -> Vec<u8> {
    let mut f = destination.to_vec();
    f.extend([2, 0, 0, 0, 0, 2]);
    f.extend(ethertype.to_be_bytes());
    f.extend(payload);
    f
}

fn ipv4_frame(destination: &str, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let mut p = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, protocol, 0, 0, 10, 0, 0, 2];
    p.extend(destination.parse::<std::net::Ipv4Addr>().unwrap().octets());
    p.extend(payload);
    let len = p.len() as u16;
    p[2..4].copy_from_slice(&len.to_be_bytes());
    ethernet_frame(LOCAL_MAC, 0x0800, &p)
}

fn ipv6_frame(destination: &str, next_header: u8, payload: &[u8]) -> Vec<u8> {
    let mut p = vec![0x60, 0, 0, 0];
    p.extend((payload.len() as u16).to_be_bytes());
    p.extend([next_header, 255]);
    p.extend("fd00::2".parse::<std::net::Ipv6Addr>().unwrap().octets());
    p.extend(destination.parse::<std::net::Ipv6Addr>().unwrap().octets());
    p.extend(payload);
    ethernet_frame(LOCAL_MAC, 0x86dd, &p)
}

fn udp_header(dst_port: u16) -> Vec<u8> {
    let mut u = vec![0, 67];
    u.extend(dst_port.to_be_bytes());
    u.extend([0, 8, 0, 0]);
    u
}

fn neighbour_solicitation(target: &str) -> Vec<u8> {
    let mut n = vec![135, 0, 0, 0, 0, 0, 0, 0];
    n.extend(target.parse::<std::net::Ipv6Addr>().unwrap().octets());
    n
}

fn with_vlan_tag(frame: &[u8]) -> Vec<u8> {
    let mut f = frame[..12].to_vec();
    f.extend([0x81, 0, 0, 5]);
    f.extend(&frame[12..]);
    f
}

// Each case fails if its rule in bpf/classify.h is removed or matches too much. The second list contains
// frames that the kernel would forward if IP forwarding were enabled.
#[root_test]
fn only_local_traffic_passes_to_kernel() {
    let program = load_program();
    let local_frames: &[(&str, Vec<u8>)] = &[
        ("ARP", ethernet_frame([0xff; 6], 0x0806, &[0; 28])),
        ("IPv4 to this node", ipv4_frame("10.0.0.1", 1, &[8, 0, 0, 0])),
        ("IPv4 to this node's other address", ipv4_frame("192.0.2.7", 6, &[0; 20])),
        ("a later fragment to this node", {
            let mut f = ipv4_frame("10.0.0.1", 17, &[0; 8]);
            f[14 + 6] = 0;
            f[14 + 7] = 100;
            f
        }),
        ("VRRP", ipv4_frame("224.0.0.18", 112, &[0; 8])),
        ("an answer of a DHCP server", ipv4_frame("255.255.255.255", 17, &udp_header(68))),
        ("what a host asks a DHCP server", ipv4_frame("255.255.255.255", 17, &udp_header(67))),
        ("IPv6 to this node", ipv6_frame("fd00::1", 58, &[128, 0, 0, 0])),
        (
            "a solicitation of this node's address",
            ipv6_frame("ff02::1:ff00:1", 58, &neighbour_solicitation("fd00::1")),
        ),
        ("a unicast solicitation", ipv6_frame("fd00::1", 58, &neighbour_solicitation("fd00::1"))),
        ("an advertisement to a link-local address", ipv6_frame("fe80::1", 58, &[136, 0, 0, 0])),
        ("a report to a transient link-local group", ipv6_frame("ff12::16", 58, &[143, 0, 0, 0])),
        ("LLDP", ethernet_frame([1, 0x80, 0xc2, 0, 0, 0x0e], 0x88cc, &[2, 7, 4])),
        ("spanning tree", ethernet_frame([1, 0x80, 0xc2, 0, 0, 0], 0x0026, &[0x42, 0x42, 3])),
        ("IS-IS, level 1", ethernet_frame([1, 0x80, 0xc2, 0, 0, 0x14], 0x0030, &[0xfe, 0xfe, 3, 0x83])),
        ("IS-IS, level 2", ethernet_frame([1, 0x80, 0xc2, 0, 0, 0x15], 0x05dc, &[0xfe, 0xfe, 3, 0x83])),
        ("IS-IS, point to point", ethernet_frame([9, 0, 0x2b, 0, 0, 5], 0x0030, &[0xfe, 0xfe, 3, 0x83])),
        (
            "tagged IS-IS",
            with_vlan_tag(&ethernet_frame([9, 0, 0x2b, 0, 0, 5], 0x0030, &[0xfe, 0xfe, 3, 0x83])),
        ),
        ("802.1X", ethernet_frame(LOCAL_MAC, 0x888e, &[2, 1, 0, 0])),
        ("PTP", ethernet_frame([1, 0x1b, 0x19, 0, 0, 0], 0x88f7, &[0; 44])),
        ("tagged, to this node's address", with_vlan_tag(&ipv4_frame("10.0.0.1", 1, &[8, 0, 0, 0]))),
        ("tagged ARP", with_vlan_tag(&ethernet_frame([0xff; 6], 0x0806, &[0; 28]))),
        (
            "a tagged solicitation",
            with_vlan_tag(&ipv6_frame("ff02::1:ff00:1", 58, &neighbour_solicitation("fd00::1"))),
        ),
    ];
    for (description, frame) in local_frames {
        assert!(program.would_pass_to_stack(frame).unwrap(), "{description} must pass");
    }
    let transit_frames: &[(&str, Vec<u8>)] = &[
        ("IPv4 transit", ipv4_frame("10.0.1.2", 17, &udp_header(53))),
        ("IPv4 transit to a neighbour of an address", ipv4_frame("10.0.0.3", 6, &[0; 20])),
        ("a directed broadcast", ipv4_frame("10.0.0.255", 17, &udp_header(68))),
        ("another broadcast", ipv4_frame("255.255.255.255", 17, &udp_header(137))),
        ("IPv4 multicast", ipv4_frame("239.1.1.1", 17, &udp_header(5000))),
        ("IPv4 link-local", ipv4_frame("169.254.1.1", 17, &udp_header(53))),
        ("IPv6 transit", ipv6_frame("fd00:1::2", 17, &udp_header(53))),
        ("neighbour discovery in transit", ipv6_frame("fd00:1::2", 58, &neighbour_solicitation("fd00:1::2"))),
        ("IPv6 multicast of a wider scope", ipv6_frame("ff05::2", 17, &udp_header(547))),
        ("site-local", ipv6_frame("fec0::1", 17, &udp_header(53))),
        ("tagged transit", with_vlan_tag(&ipv4_frame("10.0.1.2", 17, &udp_header(53)))),
        (
            "two tags, to this node's address",
            with_vlan_tag(&with_vlan_tag(&ipv4_frame("10.0.0.1", 1, &[8, 0, 0, 0]))),
        ),
        ("another EtherType", ethernet_frame(LOCAL_MAC, 0x88b5, &[0; 46])),
        ("802.2 to a host", ethernet_frame(LOCAL_MAC, 0x0030, &[0xaa, 0xaa, 3, 0, 0, 0, 8, 0])),
        ("a group beside the reserved ones", ethernet_frame([1, 0x80, 0xc2, 0, 0, 0x21], 0x88cc, &[0; 46])),
    ];
    for (description, frame) in transit_frames {
        assert!(!program.would_pass_to_stack(frame).unwrap(), "{description} must not pass");
    }
    let s = program.stats();
    assert_eq!((s.pass_arp, s.pass_local, s.pass_link_local, s.pass_link_control), (2, 6, 7, 8));
    assert_eq!(s.drop_no_socket, transit_frames.len() as u64);

    assert_split_frames_are_classified(local_frames, TestRunVerdict::Passed);
    assert_split_frames_are_classified(transit_frames, TestRunVerdict::Dropped);
}

/// Tries every length of the first buffer, if the kernel can split a test frame.
fn assert_split_frames_are_classified(frames: &[(&str, Vec<u8>)], expected: TestRunVerdict) {
    let maps = FastPathMaps::create(64, 1, [5, 6]).unwrap();
    let mut program = XdpProgram::load_with_fastpath(None, LOCAL_MAC, &maps).unwrap();
    program.set_local_addresses(&parse_addresses(LOCAL_ADDRESSES)).unwrap();
    for (description, frame) in frames {
        for length in 14..frame.len() as u32 {
            match program.test_run_split(&mut frame.clone(), Some(length)) {
                Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => {
                    return eprintln!("skipping split frames: they need Linux 6.18");
                }
                verdict => assert_eq!(verdict.unwrap(), expected, "{description}, split at {length}"),
            }
        }
    }
}

// Fails if a multicast routing daemon cannot receive the membership reports of older hosts, or if a packet
// passes that a router would forward.
#[root_test]
fn multicast_membership_reports_pass() {
    let program = load_program();
    let with_ip_byte = |mut frame: Vec<u8>, offset: usize, value: u8| {
        frame[14 + offset] = value;
        frame
    };
    let igmp = ipv4_frame("239.1.1.1", 2, &[0x16, 0, 0, 0, 239, 1, 1, 1]);
    let mld_report = ipv6_frame("ff05::7", 0, &[58, 0, 5, 2, 0, 0, 1, 0, 131, 0, 0, 0]);
    assert!(program.would_pass_to_stack(&with_ip_byte(igmp.clone(), 8, 1)).unwrap());
    assert!(program.would_pass_to_stack(&with_ip_byte(mld_report.clone(), 7, 1)).unwrap());
    assert!(
        !program.would_pass_to_stack(&igmp).unwrap() && !program.would_pass_to_stack(&mld_report).unwrap()
    );
    assert!(
        !program
            .would_pass_to_stack(&with_ip_byte(ipv4_frame("239.1.1.1", 17, &udp_header(5000)), 8, 1))
            .unwrap()
    );
    assert!(
        !program
            .would_pass_to_stack(&with_ip_byte(ipv6_frame("ff05::7", 17, &udp_header(5000)), 7, 1))
            .unwrap()
    );
}

// Fails if a header is read past the end of the frame (which the verifier rejects), or if a frame that is too
// short to identify its destination is passed to the kernel.
#[root_test]
fn truncated_frames_do_not_pass() {
    let program = load_program();
    for frame in [ipv4_frame("10.0.0.1", 17, &udp_header(68)), ipv6_frame("fd00::1", 17, &udp_header(68))] {
        let header_len = if frame[12] == 0x08 { 34 } else { 54 };
        for truncated_len in 14..=frame.len() {
            assert_eq!(
                program.would_pass_to_stack(&frame[..truncated_len]).unwrap(),
                truncated_len >= header_len,
                "cut at {truncated_len}"
            );
        }
    }
    let dhcp = ipv4_frame("255.255.255.255", 17, &udp_header(68));
    for truncated_len in 14..dhcp.len() {
        assert!(!program.would_pass_to_stack(&dhcp[..truncated_len]).unwrap(), "DHCP cut at {truncated_len}");
    }
}

// Fails if packets to a removed local address still pass, or packets to a new one do not.
#[root_test]
fn local_address_changes_take_effect() {
    let mut program = load_program();
    let ping_to = |a: &str| ipv4_frame(a, 1, &[8, 0, 0, 0]);
    program.set_local_addresses(&parse_addresses(&["10.0.0.9", "fd00::9"])).unwrap();
    assert!(program.would_pass_to_stack(&ping_to("10.0.0.9")).unwrap());
    assert!(program.would_pass_to_stack(&ipv6_frame("fd00::9", 58, &[128, 0, 0, 0])).unwrap());
    assert!(!program.would_pass_to_stack(&ping_to("10.0.0.1")).unwrap());
    assert!(!program.would_pass_to_stack(&ipv6_frame("fd00::1", 58, &[128, 0, 0, 0])).unwrap());
    let generate_addresses = |count: usize| -> BTreeSet<IpAddr> {
        (0..count as u32).map(|n| IpAddr::V4((0x0a10_0000 + n).into())).collect()
    };
    program.set_local_addresses(&generate_addresses(1500)).unwrap();
    assert!(program.would_pass_to_stack(&ping_to("10.16.5.219")).unwrap());
    let e =
        program.set_local_addresses(&generate_addresses(LOCAL_ADDRESSES_MAX + 1)).unwrap_err().to_string();
    assert!(e.contains("has 65537"), "{e}");
    // A rejected update must not leave partial state behind: the next update applies correctly.
    program.set_local_addresses(&parse_addresses(LOCAL_ADDRESSES)).unwrap();
    assert!(program.would_pass_to_stack(&ping_to("10.0.0.1")).unwrap());
    assert!(!program.would_pass_to_stack(&ping_to("10.16.0.5")).unwrap());
}

fn arp_request(sender: [u8; 4], target: [u8; 4]) -> Vec<u8> {
    let mut p = vec![0, 1, 8, 0, 6, 4, 0, 1, 2, 0, 0, 0, 0, 2];
    p.extend(sender);
    p.extend([0; 6]);
    p.extend(target);
    ethernet_frame([0xff; 6], 0x0806, &p)
}

// Fails if requests for a virtual address go to the kernel, which would not answer them, or if requests for
// other addresses do not. Also fails if requests for a removed virtual address still go to the workers.
#[root_test]
fn virtual_address_requests_go_to_workers() {
    let mut program = load_program();
    let advertisement = |target: &str| [&[136], &neighbour_solicitation(target)[1..]].concat();
    let router_solicitation = [133, 0, 0, 0, 0, 0, 0, 0];
    let router_advert = ipv6_frame("ff02::1", 58, &[134, 0, 0, 0, 0, 0, 0, 0]);
    let mut own_advert = router_advert.clone();
    own_advert[22..38].copy_from_slice(&"fe80::1".parse::<std::net::Ipv6Addr>().unwrap().octets());
    let worker_frames: &[(&str, Vec<u8>)] = &[
        ("the cluster's own router advertisement", own_advert),
        ("ARP for it", arp_request([10, 0, 0, 2], [10, 0, 0, 254])),
        ("a probe for it", arp_request([0; 4], [10, 0, 0, 254])),
        ("another who has it", arp_request([10, 0, 0, 254], [10, 0, 0, 9])),
        (
            "a solicitation in its group",
            ipv6_frame("ff02::1:ff00:fe", 58, &neighbour_solicitation("fd00::fe")),
        ),
        (
            "a solicitation of a link-local one",
            ipv6_frame("ff02::1:ff00:1", 58, &neighbour_solicitation("fe80::1")),
        ),
        ("a unicast solicitation", ipv6_frame("fe80::1", 58, &neighbour_solicitation("fe80::1"))),
        ("another who has it in IPv6", ipv6_frame("ff02::1", 58, &advertisement("fd00::fe"))),
        ("the same, told to this node", ipv6_frame("fd00::1", 58, &advertisement("fe80::1"))),
        ("a ping to a link-local one", ipv6_frame("fe80::1", 58, &[128, 0, 0, 0, 0, 1, 0, 1])),
        ("who looks for a router", ipv6_frame("ff02::2", 58, &router_solicitation)),
    ];
    let kernel_frames: &[(&str, Vec<u8>)] = &[
        ("ARP for this node", arp_request([10, 0, 0, 2], [10, 0, 0, 1])),
        ("ARP that is cut", arp_request([10, 0, 0, 2], [10, 0, 0, 254])[..41].to_vec()),
        (
            "a solicitation of this node",
            ipv6_frame("ff02::1:ff00:fe", 58, &neighbour_solicitation("fd00:7::fe")),
        ),
        (
            "a solicitation that is cut",
            ipv6_frame("ff02::1:ff00:fe", 58, &neighbour_solicitation("fd00::fe")[..23]),
        ),
        ("a ping to this node's link-local address", ipv6_frame("fe80::2", 58, &[128, 0, 0, 0, 0, 1, 0, 1])),
        ("a provider's router advertisement", router_advert),
        ("a listener that leaves", ipv6_frame("ff02::2", 58, &[132, 0, 0, 0, 0, 0, 0, 0])),
    ];
    let assert_verdicts = |program: &XdpProgram, has_virtual_addresses: bool| {
        for (description, frame) in worker_frames {
            assert_eq!(
                program.would_pass_to_stack(frame).unwrap(),
                !has_virtual_addresses,
                "{description}, virtual: {has_virtual_addresses}"
            );
        }
        for (description, frame) in kernel_frames {
            assert!(
                program.would_pass_to_stack(frame).unwrap(),
                "{description}, virtual: {has_virtual_addresses}"
            );
        }
    };
    assert_verdicts(&program, false);
    let virtual_addresses = parse_addresses(&["10.0.0.254", "fd00::fe", "fe80::1", "ff02::2"]);
    let in_vlan = |vlan| virtual_addresses.iter().map(|address| (vlan, *address)).collect::<BTreeSet<_>>();
    program.set_virtual_addresses(&in_vlan(0)).unwrap();
    assert_verdicts(&program, true);
    // Virtual addresses of another VLAN do not match untagged frames.
    program.set_virtual_addresses(&in_vlan(5)).unwrap();
    assert_verdicts(&program, false);
    assert!(
        !program.would_pass_to_stack(&with_vlan_tag(&arp_request([10, 0, 0, 2], [10, 0, 0, 254]))).unwrap()
    );
    assert!(
        !program
            .would_pass_to_stack(&with_vlan_tag(&ipv6_frame("ff02::2", 58, &router_solicitation)))
            .unwrap()
    );
    program.set_virtual_addresses(&BTreeSet::new()).unwrap();
    assert_verdicts(&program, false);
}

/// Returns a packet from 10.0.0.2 to this node's address.
fn local_packet(protocol: u8, src_port: u16, dst_port: u16, flags: u8) -> Vec<u8> {
    let mut transport = [src_port.to_be_bytes(), dst_port.to_be_bytes()].concat();
    transport.extend([0; 8]);
    transport.extend([0x50, flags, 0, 0, 0, 0, 0, 0]);
    ipv4_frame("10.0.0.1", protocol, &transport)
}

/// Returns an ICMP error that quotes a packet sent from this node's address.
fn icmp_error_quoting(protocol: u8, src_port: u16, icmp_id: u16) -> Vec<u8> {
    let mut message = vec![3, 3, 0, 0, 0, 0, 0, 0];
    message.extend([0x45, 0, 0, 28, 0, 0, 0, 0, 64, protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
    message.extend([src_port.to_be_bytes(), 53u16.to_be_bytes(), icmp_id.to_be_bytes(), [0, 0]].concat());
    ipv4_frame("10.0.0.1", 1, &message)
}

// Fails if a local program gets no replies because NAT shares the node's address, or if replies to translated
// flows go to the kernel, which would reject them.
#[root_test]
fn unclaimed_packets_to_nat_address_reach_workers() {
    let mut program = load_program();
    let udp_socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
    let listener = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
    let [udp_port, tcp_port] =
        [udp_socket.local_addr().unwrap().port(), listener.local_addr().unwrap().port()];
    let unused_port = std::net::UdpSocket::bind("0.0.0.0:0").unwrap().local_addr().unwrap().port();
    let id = |id: u16| ipv4_frame("10.0.0.1", 1, &[&[0, 0, 0, 0][..], &id.to_be_bytes(), &[0, 1]].concat());
    let address = |text: &str| Addr::from(text.parse::<IpAddr>().unwrap());
    let ping = |src_port, server| Tuple {
        src: address("10.0.0.1"),
        dst: address(server),
        src_port,
        dst_port: 0,
        protocol: 1,
    };
    let pings = tidegate_xdp::program::nat_ping_table().unwrap();
    for session in [ping(0xff07, "10.0.0.2"), ping(0xff09, "10.0.0.2"), ping(0xff0a, "10.0.0.3")] {
        pings.add_session(&session);
    }
    pings.remove_session(&ping(0xff09, "10.0.0.2"));
    let fragment = {
        let mut frame = local_packet(17, 53, udp_port, 0);
        frame[14 + 6] = 0x20;
        frame
    };
    let kernel_frames = [
        ("a datagram for a program", local_packet(17, 53, udp_port, 0)),
        ("a new connection", local_packet(6, 5000, tcp_port, 0x02)),
        ("an answer for a DHCP client", local_packet(17, 67, 68, 0)),
        ("a ping", ipv4_frame("10.0.0.1", 1, &[8, 0, 0, 0, 0xff, 1, 0, 1])),
        ("an answer to the kernel's own ping", id(7)),
        ("an answer with an identifier that no session has", id(0xff08)),
        ("an answer whose session has ended", id(0xff09)),
        ("an answer from a server that the session does not ping", id(0xff0a)),
        ("an error about a program's datagram", icmp_error_quoting(17, udp_port, 0)),
        ("an error about its ping", icmp_error_quoting(1, 0x0800, 7)),
        ("another protocol", ipv4_frame("10.0.0.1", 47, &[0; 8])),
    ];
    let nat_frames = [
        ("a datagram for nobody", local_packet(17, 53, unused_port, 0)),
        ("an answer from elsewhere to a listener's port", local_packet(6, 443, tcp_port, 0x12)),
        ("a connection to nobody", local_packet(6, 5000, unused_port, 0x02)),
        ("an answer to a translated ping", id(0xff07)),
        ("an error about a translated datagram", icmp_error_quoting(17, unused_port, 0)),
        ("an error about a translated ping", icmp_error_quoting(1, 0x0800, 0xff07)),
        ("a fragment", fragment),
    ];
    for is_shared_with_nat in [false, true] {
        program.set_nat_uses_local_addresses(is_shared_with_nat).unwrap();
        for (description, frame) in &kernel_frames {
            assert!(
                program.would_pass_to_stack(frame).unwrap(),
                "{description}, shared: {is_shared_with_nat}"
            );
            assert!(
                program.would_pass_to_stack(&with_vlan_tag(frame)).unwrap(),
                "{description}, tagged, shared: {is_shared_with_nat}"
            );
        }
        for (description, frame) in &nat_frames {
            assert_eq!(
                program.would_pass_to_stack(frame).unwrap(),
                !is_shared_with_nat,
                "{description}, shared: {is_shared_with_nat}"
            );
        }
    }
    for vlan in [0, 5, 4094] {
        program.set_vlans_without_nat(&[vlan]).unwrap();
        let frames = [nat_frames[0].1.clone(), with_vlan_tag(&nat_frames[0].1)];
        assert_eq!(frames.map(|it| program.would_pass_to_stack(&it).unwrap()), [vlan == 0, vlan == 5]);
    }
    // Segments of an established local connection go to the kernel.
    let client = std::net::TcpStream::connect(("127.0.0.1", tcp_port)).unwrap();
    let (_server, client_address) = listener.accept().unwrap();
    let mut frame = local_packet(6, client_address.port(), tcp_port, 0x10);
    frame[26..34].copy_from_slice(&[127, 0, 0, 1, 127, 0, 0, 1]);
    program.set_local_addresses(&parse_addresses(&["127.0.0.1"])).unwrap();
    assert!(program.would_pass_to_stack(&frame).unwrap());
    drop(client);
}

#[root_test]
fn inactive_member_drops_transit() {
    let mut program = load_program();
    let transit_frame = ipv4_frame("10.9.9.9", 17, &udp_header(53));
    program.set_receives_transit(false).unwrap();
    assert!(!program.would_pass_to_stack(&transit_frame).unwrap());
    assert!(program.would_pass_to_stack(&ethernet_frame([1, 0x80, 0xc2, 0, 0, 2], 0x8809, &[1, 1])).unwrap());
    assert_eq!((program.stats().drop_inactive_member, program.stats().drop_no_socket), (1, 0));

    program.set_receives_transit(true).unwrap();
    assert!(!program.would_pass_to_stack(&transit_frame).unwrap());
    assert_eq!((program.stats().drop_inactive_member, program.stats().drop_no_socket), (1, 1));
}

/// A test run has no socket, so a frame that would reach the socket is counted in `drop_no_socket`.
#[root_test]
fn oversized_unicast_ip_is_truncated_on_request() {
    let mut program = load_program();
    program.limit_test_run_frames(1_792).unwrap();
    let output_len = |program: &XdpProgram, frame: &[u8]| {
        let mut output = frame.to_vec();
        program.test_run(&mut output).unwrap();
        assert!(frame.starts_with(&output));
        output.len()
    };
    let oversized = ipv4_frame("10.9.9.9", 6, &[7; 3_000]);
    assert_eq!(output_len(&program, &oversized), oversized.len());

    program.set_truncates_oversized(true).unwrap();
    for frame in [&oversized, &with_vlan_tag(&oversized), &ipv6_frame("fd09::9", 6, &[7; 3_000])] {
        assert_eq!(output_len(&program, frame), 1_280);
    }
    let largest_that_fits = &oversized[..1_792];
    let multicast = [&[1][..], &oversized[1..]].concat();
    let not_ip = ethernet_frame(LOCAL_MAC, 0x8847, &[7; 3_000]);
    let local = ipv4_frame("10.0.0.1", 6, &[7; 3_000]);
    for frame in [largest_that_fits, &multicast[..], &not_ip[..], &local[..]] {
        assert_eq!(output_len(&program, frame), frame.len());
    }
    assert_eq!((program.stats().drop_too_large, program.stats().drop_no_socket), (3, 4));
}

#[root_test]
fn only_virtual_services_and_their_errors_reach_the_kernel() {
    let mut program = load_program();
    let frames = |protocol: u8, port: u16| {
        let reply = [&port.to_be_bytes()[..], &[9; 6]].concat();
        let error = |kind: u8, quoted: Vec<u8>| [&[kind, 4, 0, 0, 0, 0, 5, 0], &quoted[14..]].concat();
        [
            ipv4_frame("10.0.0.254", protocol, &udp_header(port)),
            ipv4_frame("10.0.0.254", 1, &error(3, ipv4_frame("10.0.0.2", protocol, &reply))),
            ipv6_frame("fd00::fe", protocol, &udp_header(port)),
            ipv6_frame("fd00::fe", 58, &error(2, ipv6_frame("fd00::2", protocol, &reply))),
        ]
    };
    let endpoint = |address| tidegate_dataplane::group::ServiceEndpoint { address, protocol: 17, port: 53 };
    for addresses in [&["10.0.0.254", "fd00::fe"][..], &["10.0.0.253"]] {
        program
            .set_virtual_services(&parse_addresses(addresses).into_iter().map(endpoint).collect())
            .unwrap();
        for (protocol, port, passes) in [(17, 53, addresses.len() == 2), (17, 54, false), (6, 53, false)] {
            let results = frames(protocol, port).map(|frame| program.would_pass_to_stack(&frame).unwrap());
            assert_eq!(results, [passes; 4], "{protocol}/{port}");
        }
    }
}

// Fails if the kernel gets a frame for the virtual MAC address unchanged, or one of another VLAN or an expired lease
// with the interface's own address.
#[root_test]
fn virtual_mac_is_accepted_during_its_lease() {
    const VIRTUAL_MAC: [u8; 6] = [0, 0, 0x5e, 0, 1, 1];
    let mut program = load_program();
    let mut untagged = ipv4_frame("10.0.0.1", 17, &udp_header(53));
    untagged[..6].copy_from_slice(&VIRTUAL_MAC);
    let (now, hour) = (Instant::now(), Duration::from_secs(3_600));
    for (vlan, accepted_until, expected) in [
        (0, Some(now + hour), [true, false]),
        (5, Some(now + hour), [false, true]),
        (5, Some(now), [false, false]),
        (0, None, [false, false]),
    ] {
        let entry = VirtualMacEntry { own_mac: Mac(LOCAL_MAC), accepted_until };
        program.set_virtual_macs(&[((vlan, Mac(VIRTUAL_MAC)), entry)].into()).unwrap();
        let is_readdressed = [untagged.clone(), with_vlan_tag(&untagged)].map(|mut frame| {
            assert_eq!(program.test_run(&mut frame).unwrap(), TestRunVerdict::Passed);
            frame.starts_with(&LOCAL_MAC)
        });
        assert_eq!(is_readdressed, expected, "{vlan} {accepted_until:?}");
    }
}

// On kernels such as Linux 6.1, the verifier gives up when a signal arrives.
#[root_test]
fn programs_load_while_signals_arrive() {
    extern "C" fn do_nothing(_: libc::c_int) {}
    // SAFETY: the handler touches no state.
    unsafe { libc::signal(libc::SIGURG, do_nothing as *const () as libc::sighandler_t) };
    // SAFETY: the call has no preconditions.
    let loading_thread = unsafe { libc::pthread_self() };
    let maps = FastPathMaps::create(64, 1, [5, 6]).unwrap();
    let load = || XdpProgram::load_with_fastpath(None, LOCAL_MAC, &maps).map(drop);
    let began = Instant::now();
    load().unwrap();
    let interval = began.elapsed() / 50;
    std::thread::scope(|scope| {
        let sender = scope.spawn(|| {
            for _ in 0..100 {
                // SAFETY: the loading thread outlives this scope.
                unsafe { libc::pthread_kill(loading_thread, libc::SIGURG) };
                std::thread::sleep(interval);
            }
        });
        while !sender.is_finished() {
            load().unwrap();
        }
    });
}
