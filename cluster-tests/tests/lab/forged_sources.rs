//! Tests that a host cannot pass with an address of another zone, or of the node.

use std::net::{SocketAddr, UdpSocket};

use tidegate_lab::lab::DEFAULT_POLICY;

use crate::common::tcp::reload_policy;
use crate::common::{parse_ip, start_lab, wait_until};
use crate::services::DENIED_TIMEOUT;

/// Fails if a forged datagram arrives, if a flood of them degrades the node, if the operator is not told the source's
/// route, or if the check cannot be turned off.
#[lab_test]
fn inside_addresses_do_not_pass_from_outside() {
    let lab = start_lab("forged", |_| ());
    let (client, server) = (lab.client(), lab.server());
    let listener = server.run(|| UdpSocket::bind("[::]:514")).unwrap().unwrap();
    listener.set_read_timeout(Some(DENIED_TIMEOUT)).unwrap();
    let arrives = |source: &str, flows: usize| {
        let source = parse_ip(source);
        let destination = if source.is_ipv4() { lab.server_v4(514) } else { lab.server_v6(514) };
        let send =
            |_| UdpSocket::bind(SocketAddr::new(source, 0)).unwrap().send_to(b"log", destination).map(drop);
        client.run(|| (0..flows).try_for_each(send)).unwrap().unwrap();
        std::iter::from_fn(|| listener.recv_from(&mut [0; 8]).ok())
            .any(|(_, from)| from.ip().to_canonical() == source)
    };
    for source in [&lab.plan().client.ipv4, &lab.plan().client.ipv6] {
        wait_until("the client's own datagrams arrive", || arrives(source, 1));
    }
    let node = &lab.plan().nodes[0].ports.as_ref().unwrap().inside.ipv4;
    let forged = [node, "fd81:2::77", "10.81.2.77"];
    for source in forged {
        let flags = if source.contains(':') { " nodad" } else { "" };
        client.ip(&format!("address add {source} dev lo{flags}")).unwrap();
        assert!(!arrives(source, 2_000), "{source}");
    }

    let status = lab.tidegate(&["status"]).unwrap();
    assert!(status.success, "{status:?}");
    let route = "10.81.2.77 has the route 10.81.2.0/24 on interface inside in zone inside";
    let drops = lab.tidegate(&["drops"]).unwrap().stdout;
    assert!(drops.contains(&format!("on interface outside: {route}")), "{drops}");
    let server_address = lab.server_v4(514).to_string();
    for (source, expected) in [("10.81.2.77", route), (node, "is this node's own address")] {
        let explained =
            lab.tidegate(&["explain", "udp", source, &server_address, "--interface", "outside"]).unwrap();
        assert!(explained.stdout.contains(expected), "{explained:?}");
    }

    let zone = "name = \"outside\"\n";
    reload_policy(&lab, &DEFAULT_POLICY.replacen(zone, &format!("{zone}reverse_path = false\n"), 1), "");
    wait_until("the unchecked zone passes the address", || arrives("10.81.2.77", 1));
}
