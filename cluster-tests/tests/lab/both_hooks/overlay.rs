//! Tests a VXLAN tunnel between two hosts on the node's machine, which leave its inner checksums to the NIC.

use std::net::SocketAddr;

use tidegate_lab::sys::run_in;
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::{WAIT_TIMEOUT, start_lab, wait_until};

/// With `udpcsum`, the outer checksum looks complete. Fails if the fast path then forwards the packet unchanged, because
/// the connection stalls as soon as its flow is offloaded.
#[lab_test]
fn inner_checksums_of_vxlan_are_completed() {
    let lab = start_lab("overlay", |spec| spec.no_fastpath_reason = None);
    let (client, server) = (&lab.plan().client, &lab.plan().server);
    let tunnels = [
        (1, [&server.ipv4, &client.ipv4], "udpcsum"),
        (2, [&server.ipv4, &client.ipv4], "noudpcsum"),
        (3, [&server.ipv6, &client.ipv6], "noudp6zerocsumtx"),
    ];
    for (id, remotes, checksum) in tunnels {
        // The ends mirror each other's ports, so that both directions belong to one session.
        let port: u16 = 4_789 + id;
        for (end, (host, remote)) in [lab.client(), lab.server()].iter().zip(remotes).enumerate() {
            let ports = format!("dstport {port} srcport {port} {}", port + 1);
            host.ip(&format!(
                "link add vx{id} up mtu 1400 type vxlan id {id} remote {remote} {ports} {checksum}"
            ))
            .unwrap();
            host.ip(&format!("address add 10.99.{id}.{}/24 dev vx{id}", end + 1)).unwrap();
        }
        let address = SocketAddr::from(([10, 99, id as u8, 2], 7_000));
        let _echo = TcpEcho::start(&lab.server(), address).unwrap();
        let before = lab.metric_sum("tidegate_express_packets_total", &[]);
        wait_until("the tunnel's flow is offloaded", || {
            let ping = ["-q", "-f", "-c", "50", "-w", "2", &address.ip().to_string()];
            run_in(Some(&lab.client()), "ping", &ping).unwrap();
            lab.metric_sum("tidegate_express_packets_total", &[]) > before + 100
        });
        let mut stream = connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
        for length in [1, 100, 1_300, 60_000] {
            check_echo(&mut stream, &vec![7; length], WAIT_TIMEOUT).unwrap();
        }
    }
    assert_eq!(lab.drop_count("l4_checksum").unwrap(), 0);
}
