//! Tests a VXLAN tunnel between two hosts on the node's machine, which leave its inner checksums to the NIC.

use std::net::SocketAddr;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::sys::run_in;
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::{WAIT_TIMEOUT, start_lab, wait_until};

/// Each direction of a tunnel is a flow of its own.
const REVERSE_RULE: &str = "[[rule]]\nname = 'back'\nfrom = 'inside'\nto = 'outside'\nsource = 'any'\n\
    destination = 'any'\napplication = 'any'\naction = 'permit'\n";

/// With `udpcsum`, the outer checksum looks complete. Fails if the fast path then forwards the packet unchanged. The
/// connection would survive that, because a retransmission gets a new source port, so the test reads the hosts' counters.
#[lab_test]
fn inner_checksums_of_vxlan_are_completed() {
    let lab = start_lab("overlay", |spec| {
        (spec.no_fastpath_reason, spec.policy) = (None, Some(format!("{DEFAULT_POLICY}{REVERSE_RULE}")))
    });
    let (client, server) = (&lab.plan().client, &lab.plan().server);
    let tunnels = [
        (1, [&server.ipv4, &client.ipv4], "udpcsum"),
        (2, [&server.ipv4, &client.ipv4], "noudpcsum"),
        (3, [&server.ipv6, &client.ipv6], "noudp6zerocsumtx"),
    ];
    for (id, remotes, checksum) in tunnels {
        for (end, (host, remote)) in [lab.client(), lab.server()].iter().zip(remotes).enumerate() {
            let tunnel = format!("id {id} remote {remote} dstport {} {checksum}", 4_789 + u16::from(id));
            // The tunnel then carries no flow that lasts, apart from the connection.
            host.set_sysctl("net/ipv6/conf/default/disable_ipv6", "1").unwrap();
            host.ip(&format!("link add vx{id} up mtu 1400 type vxlan {tunnel}")).unwrap();
            host.ip(&format!("address add 10.99.{id}.{}/24 dev vx{id}", end + 1)).unwrap();
        }
        let address = SocketAddr::from(([10, 99, id, 2], 7_000));
        let _echo = TcpEcho::start(&lab.server(), address).unwrap();
        let mut stream = connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
        let mut echo = |length: usize| check_echo(&mut stream, &vec![7; length], WAIT_TIMEOUT).unwrap();
        let offloaded = || lab.metric_sum("tidegate_express_sessions", &[]);
        let before = offloaded();
        wait_until("the tunnel's flows are offloaded", || {
            echo(100);
            offloaded() >= before + 2
        });
        [1, 100, 1_300, 60_000].into_iter().for_each(echo);
    }
    for host in [lab.client(), lab.server()] {
        let errors = run_in(Some(&host), "nstat", &["-as", "*InCsumErrors"]).unwrap();
        assert!(errors.success && !errors.stdout.contains("Errors"), "{}{}", errors.stdout, errors.stderr);
    }
    assert_eq!(lab.drop_count("l4_checksum").unwrap(), 0);
}
