//! Tests NAT between real hosts. Each host must see only the addresses that it is meant to see.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::{StopFlag, run_in};
use tidegate_lab::traffic::{TcpEcho, UdpEcho, check_echo, connect};

use crate::common::cluster::start_cluster;
use crate::common::ha_pair::{HaPair, make_active_for_group};
use crate::common::replication::wait_in_sync;
use crate::common::{
    TestLab, WAIT_TIMEOUT, parse_ip, set_server_link_mtu, start_kernel_lab, start_lab, wait_for,
};

/// The public address. In every lab the client's zone is called `outside`, so the translated traffic leaves
/// through the interface `inside`.
const PUBLIC_ADDRESS: &str = "10.81.2.254";

fn source_nat_policy() -> String {
    let group = format!("[[group]]\nid = 1\naddresses = {{ inside = \"{PUBLIC_ADDRESS}\" }}\n");
    format!(
        "{DEFAULT_POLICY}\n{group}[[source_nat]]\nname = \"office\"\nfrom = \"outside\"\naddress = \"group\"\n"
    )
}

/// Fails if the server sees a private address, or if TCP, UDP, ping or fragmented replies do not return
/// through the public address.
#[lab_test]
fn source_nat_hides_private_addresses() {
    let lab = start_lab("nat", |spec| spec.policy = Some(source_nat_policy()));
    // Leave the server without a route to private addresses.
    lab.server().ip("route del default").unwrap();
    let server = lab.server_v4(7);
    let receiver = lab.server().run(|| UdpSocket::bind(server)).unwrap().unwrap();
    receiver.set_read_timeout(Some(Duration::from_secs(2))).unwrap();
    let sender = lab.client().run(|| UdpSocket::bind("0.0.0.0:4000")).unwrap().unwrap();
    sender.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut buffer = [0; 4_000];
    // Both datagrams are fragmented.
    let public_endpoint: SocketAddr = wait_for("a datagram comes to the server", || {
        sender.send_to(&[0x42; 3_000], server).unwrap();
        receiver.recv_from(&mut buffer).ok().filter(|(length, _)| *length == 3_000).map(|(_, from)| from)
    });
    assert_eq!(public_endpoint.ip().to_string(), PUBLIC_ADDRESS);
    receiver.send_to(&[0x24; 2_500], public_endpoint).unwrap();
    assert_eq!(sender.recv_from(&mut buffer).unwrap(), (2_500, server));

    let echo = lab.server_v4(7000);
    let _echo = TcpEcho::start(&lab.server(), echo).unwrap();
    let mut stream = connect(&lab.client(), echo, WAIT_TIMEOUT).unwrap();
    check_echo(&mut stream, &[0x42; 30_000], WAIT_TIMEOUT).unwrap();
    let address = &lab.plan().server.ipv4;
    let ping = run_in(Some(&lab.client()), "ping", &["-n", "-c", "1", "-W", "20", address]).unwrap();
    assert!(ping.stdout.contains("ttl=63"), "{ping:?}");

    // Lower the path MTU. The ICMP error must be translated to refer to the client's own packets.
    set_server_link_mtu(&lab, 1400);
    check_echo(&mut stream, &[0x42; 30_000], WAIT_TIMEOUT).unwrap();
    let shown =
        lab.json(&["session", "list", "--protocol", "tcp", "--source-prefix", PUBLIC_ADDRESS]).unwrap();
    let session = &shown[0];
    assert_eq!(
        (&session["forward"]["source"], &session["reply"]["destination"]),
        (&lab.plan().client.ipv4.as_str().into(), &PUBLIC_ADDRESS.into())
    );
}

/// Returns the client's address as the server sees it. As in STUN, the server sends that address back to the
/// client.
fn query_public_endpoint(server: &UdpSocket, client: &UdpSocket) -> SocketAddr {
    let (to, mut buffer) = (server.local_addr().unwrap(), [0; 64]);
    [server, client].iter().for_each(|socket| socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap());
    wait_for("the server says whom it sees", || {
        client.send_to(b"who am I?", to).ok()?;
        let (_, from) = server.recv_from(&mut buffer).ok()?;
        server.send_to(from.to_string().as_bytes(), from).ok()?;
        let (length, _) = client.recv_from(&mut buffer).ok()?;
        std::str::from_utf8(&buffer[..length]).ok()?.parse().ok()
    })
}

/// Exercises NAT in the same way for Tidegate and for the kernel. The client is the private network, and has
/// a web server on a second address.
fn exercise_nat(lab: &TestLab, public_address: &str) {
    let (client, server, plan) = (lab.client(), lab.server(), lab.plan());
    server.ip("route del default").unwrap();
    let ping = |arguments: &[&str]| {
        let all_arguments = [&["-n", "-c", "1", "-W", "20"], arguments].concat();
        run_in(Some(&client), "ping", &all_arguments).unwrap().stdout
    };
    assert!(ping(&[&plan.server.ipv4]).contains("ttl=63"));
    assert!(ping(&["-s", "4000", &plan.server.ipv4]).contains("ttl=63"), "in fragments");
    let gateway = &plan.nodes[0].ports.as_ref().unwrap().outside.ipv4;
    let first_hop = ping(&["-t", "1", &plan.server.ipv4]);
    assert!(first_hop.contains(&format!("From {gateway}")) && first_hop.contains("exceeded"), "{first_hop}");

    let dns = lab.server_v4(53);
    {
        let _echo = UdpEcho::start(&server, dns).unwrap();
        assert_eq!(lab.count_answered_flows(dns, 4000..4020), 20);
    }
    // VoIP phones, games and file servers depend on the source port being preserved.
    for (source_port, server_port) in [(4_005, 3_478), (4_005, 3_479), (790, 2_049)] {
        let server_socket = server.run(|| UdpSocket::bind(lab.server_v4(server_port))).unwrap().unwrap();
        let client_socket = client.run(|| UdpSocket::bind(("0.0.0.0", source_port))).unwrap().unwrap();
        assert_eq!(
            query_public_endpoint(&server_socket, &client_socket),
            SocketAddr::new(parse_ip(public_address), source_port)
        );
    }
    // A port unreachable error, as from the last hop of a traceroute.
    let probe = client.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    probe.connect(lab.server_v4(33_434)).unwrap();
    probe.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    wait_for("the server says that nobody listens", || {
        let send_error = probe.send(b"?").err();
        let error = send_error.or_else(|| probe.recv(&mut [0; 8]).err())?;
        (error.kind() == ErrorKind::ConnectionRefused).then_some(())
    });

    let listener = server.run(|| TcpListener::bind(lab.server_v4(7001))).unwrap().unwrap();
    let _stream = connect(&client, lab.server_v4(7001), WAIT_TIMEOUT).unwrap();
    assert_eq!(listener.accept().unwrap().1.ip(), parse_ip(public_address));

    // Reach the web server at the public address, from outside and from its own network (hairpin NAT).
    let web = SocketAddr::new(parse_ip(&plan.links[0].host_ipv4(1)), 443);
    let _web = TcpEcho::start(&client, web).unwrap();
    for (description, host) in [("outside", &server), ("beside it", &client)] {
        let mut stream = connect(host, SocketAddr::new(parse_ip(public_address), 8443), WAIT_TIMEOUT)
            .unwrap_or_else(|error| panic!("from {description}: {error}"));
        check_echo(&mut stream, &[0x42; 30_000], WAIT_TIMEOUT).unwrap();
    }

    // Lower the path MTU.
    let _echo = TcpEcho::start(&server, lab.server_v4(7000)).unwrap();
    let mut stream = connect(&client, lab.server_v4(7000), WAIT_TIMEOUT).unwrap();
    lab.node().ip("link set inside mtu 1400").unwrap();
    server.ip("link set eth0 mtu 1400").unwrap();
    check_echo(&mut stream, &[0x42; 30_000], WAIT_TIMEOUT).unwrap();
}

/// Fails if any traffic that works with nftables NAT does not work with Tidegate.
#[lab_test]
fn nat_passes_everything_nftables_nat_passes() {
    let kernel = start_kernel_lab("natkernel", |spec| spec.extra_client_addresses = 1);
    let ports = kernel.plan().nodes[0].ports.clone().unwrap();
    let (node_address, web) = (&ports.inside.ipv4, kernel.plan().links[0].host_ipv4(1));
    let rules = format!(
        "table ip nat {{\n chain in {{\n type nat hook prerouting priority dstnat;\n \
         ip daddr {node_address} tcp dport 8443 dnat to {web}:443\n }}\n \
         chain out {{\n type nat hook postrouting priority srcnat;\n oifname \"{}\" masquerade\n \
         oifname \"{}\" ip saddr 10.81.1.0/24 masquerade\n }}\n}}",
        ports.inside.ifname, ports.outside.ifname
    );
    let loaded = run_in(Some(&kernel.node()), "nft", &[&rules]).unwrap();
    assert!(loaded.success, "{loaded:?}");
    exercise_nat(&kernel, node_address);

    let lab = start_lab("natlike", |spec| {
        let group = format!(
            "[[group]]\nid = 1\naddresses = {{ inside = \"{PUBLIC_ADDRESS}\", outside = \"10.81.1.254\" }}\n"
        );
        let tables = format!(
            "[[source_nat]]\nname = \"office\"\nfrom = \"outside\"\nto = \"inside\"\naddress = \"group\"\n\
             [[destination_nat]]\nname = \"web\"\ndestination = \"{PUBLIC_ADDRESS}\"\nprotocol = \"tcp\"\n\
             destination_port = 8443\naddress = \"{web}\"\nport = 443\n\
             [[rule]]\nname = \"web\"\nfrom = \"any\"\nto = \"outside\"\nsource = \"any\"\n\
             destination = \"{web}\"\napplication = \"https\"\naction = \"permit\"\n"
        );
        spec.extra_client_addresses = 1;
        spec.policy = Some(format!("{DEFAULT_POLICY}{group}{tables}"));
    });
    exercise_nat(&lab, PUBLIC_ADDRESS);
}

/// Fails if the node and its hosts cannot share the uplink's only address, if a port forward on that address
/// does not work, or if traffic stops when the address changes.
#[lab_test]
fn node_and_hosts_share_uplink_address() {
    let lab = start_lab("natown", |spec| {
        let tables = "[[source_nat]]\nname = \"office\"\nfrom = \"outside\"\nto = \"inside\"\naddress = \"interface\"\n\
             [[destination_nat]]\nname = \"web\"\nfrom = \"inside\"\ndestination = \"interface\"\nprotocol = \"tcp\"\n\
             destination_port = 8443\naddress = \"10.81.1.10\"\nport = 443\n\
             [[rule]]\nname = \"web\"\nfrom = \"inside\"\nto = \"outside\"\nsource = \"any\"\n\
             destination = \"10.81.1.10\"\napplication = \"https\"\naction = \"permit\"\n";
        spec.policy = Some(format!("{DEFAULT_POLICY}{tables}"));
    });
    let (client, node, server) = (lab.client(), lab.node(), lab.server());
    server.ip("route del default").unwrap();
    let node_address = lab.plan().nodes[0].ports.clone().unwrap().inside.ipv4;
    let _web = TcpEcho::start(&client, "10.81.1.10:443".parse().unwrap()).unwrap();
    let _ssh = TcpEcho::start(&node, "0.0.0.0:22".parse().unwrap()).unwrap();
    let _echo = TcpEcho::start(&server, lab.server_v4(7000)).unwrap();
    let listener = server.run(|| UdpSocket::bind(lab.server_v4(3478))).unwrap().unwrap();
    let client_socket = client.run(|| UdpSocket::bind("0.0.0.0:4001")).unwrap().unwrap();
    let assert_all_work = |node_address: &str| {
        assert_eq!(
            wait_for("the new address is used", || {
                Some(query_public_endpoint(&listener, &client_socket).ip())
                    .filter(|seen| *seen == parse_ip(node_address))
            }),
            parse_ip(node_address)
        );
        let to = |port| SocketAddr::new(parse_ip(node_address), port);
        for (description, from, address) in [
            ("a host", &client, lab.server_v4(7000)),
            ("the node itself", &node, lab.server_v4(7000)),
            ("the web server, from outside", &server, to(8443)),
            ("the node, from outside", &server, to(22)),
        ] {
            let mut stream =
                connect(from, address, WAIT_TIMEOUT).unwrap_or_else(|e| panic!("{description}: {e}"));
            check_echo(&mut stream, &[0x42; 30_000], WAIT_TIMEOUT)
                .unwrap_or_else(|e| panic!("{description}: {e}"));
        }
        // NAT keeps the client's identifier, and leaves the next one to the node.
        for (from, id) in [(&client, "65400"), (&node, "65401")] {
            let arguments = ["-n", "-c", "1", "-W", "20", "-e", id, &lab.plan().server.ipv4];
            let pinged = run_in(Some(from), "ping", &arguments).unwrap();
            assert!(pinged.success, "{pinged:?}");
        }
    };
    assert_all_work(&node_address);
    node.ip(&format!("addr del {node_address}/24 dev inside")).unwrap();
    node.ip("addr add 10.81.2.77/24 dev inside").unwrap();
    assert_all_work("10.81.2.77");
}

/// Fails if a reply is lost because it reaches another node before the session's replica does, or if two
/// nodes allocate the same port.
#[lab_test]
fn nat_replies_may_use_other_node() {
    let nat_toml = "[[nat_pool]]\nname = \"shared\"\naddresses = \"198.51.100.1\"\n\
                      [[source_nat]]\nname = \"office\"\nfrom = \"outside\"\naddress = \"shared\"\n";
    let lab = start_cluster("natasym", 2, false, |spec| {
        (spec.routing, spec.policy) = (Routing::Asymmetric, Some(format!("{DEFAULT_POLICY}{nat_toml}")));
    });
    wait_in_sync(&lab);
    let echo = lab.server_v4(5300);
    let _echo = UdpEcho::start(&lab.server(), echo).unwrap();
    assert_eq!(lab.count_answered_flows(echo, 20_000..20_200), 200);
    let streams = lab.open_streams(lab.server_v4(7000), 50, Duration::from_millis(50));
    streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
    let sessions = lab.member(2).sessions(&["--protocol", "udp"]).unwrap();
    let ports: BTreeSet<_> = sessions.iter().map(|s| s["reply"]["destination_port"].to_string()).collect();
    assert_eq!((sessions.len(), ports.len()), (200, 200));
}

/// Fails if the active node of a public address uses the ports of a peer that translates to the same address, or
/// does not get them back when that peer dies.
#[lab_test]
fn two_groups_divide_one_public_address() {
    let second_group = "[[group]]\nid = 2\naddresses = { outside = \"10.81.1.253\" }\n";
    let nat_rule = "[[source_nat]]\nname = \"office\"\nfrom = \"outside\"\naddress = \"group\"\n";
    let lab = start_cluster("natborrow", 2, true, |spec| {
        spec.routing = Routing::Virtual;
        spec.policy = Some(format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{second_group}{nat_rule}"));
    });
    wait_in_sync(&lab);
    (1..=2).for_each(|number| make_active_for_group(&lab, number, number));
    let server = lab.server().run(|| UdpSocket::bind(lab.server_v4(3478))).unwrap().unwrap();
    let preserves_all_ports = |first_port: u16| {
        (first_port..u16::MAX).step_by(13 * 256).all(|port| {
            let client = lab.client().run(|| UdpSocket::bind(("0.0.0.0", port))).unwrap().unwrap();
            query_public_endpoint(&server, &client).port() == port
        })
    };
    assert!(!preserves_all_ports(2_000));
    lab.member(2).kill().unwrap();
    wait_for("node1 has both groups", || {
        lab.member(1).group_view(2).ok().filter(|it| it.active_node == Some(1))
    });
    assert!(preserves_all_ports(2_001));
}

mod smoke {
    use super::*;

    mod both_hooks {
        use super::*;

        /// Fails if a translated connection is reset, stalls or loses data when its node is killed, disconnected or
        /// paused, or if its public address or port changes.
        #[lab_test]
        fn nat_connections_survive_failover() {
            let nat_rule = "[[source_nat]]\nname = \"office\"\nfrom = \"outside\"\naddress = \"group\"\n";
            let pair = HaPair::start_with_policy(
                "nathapair",
                Some(format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}{nat_rule}")),
            );
            let nat_mappings = |node: u32| {
                let sessions = pair
                    .lab
                    .member(node)
                    .sessions(&["--protocol", "tcp", "--destination-prefix", &pair.lab.plan().server.ipv4])
                    .unwrap();
                let reply_destination = |session: &Value| {
                    (
                        session["reply"]["destination"].to_string(),
                        session["reply"]["destination_port"].to_string(),
                    )
                };
                sessions.iter().map(reply_destination).collect::<BTreeSet<_>>()
            };
            let initial_mappings = nat_mappings(1);
            let gateway = format!("{:?}", pair.lab.plan().gateways.inside.ipv4);
            // A peer-to-peer host learns its public address from a third party, as with STUN, so the mapping must
            // stay the same.
            let client_socket = pair.lab.client().run(|| UdpSocket::bind("0.0.0.0:4001")).unwrap().unwrap();
            let servers = [3478, 3479].map(|port| {
                let address = pair.lab.server_v4(port);
                pair.lab.server().run(|| UdpSocket::bind(address)).unwrap().unwrap()
            });
            let public_endpoints =
                || servers.each_ref().map(|server| query_public_endpoint(server, &client_socket));
            let [public_endpoint, other_endpoint] = public_endpoints();
            assert_eq!(public_endpoint, other_endpoint, "two servers see one port");
            assert_eq!(initial_mappings.len(), 80, "each connection has a port of its own");
            assert!(initial_mappings.iter().all(|(address, _)| *address == gateway), "{initial_mappings:?}");
            let (active, standby) = pair.active_and_standby();
            let dead = pair.lab.member(active);
            pair.assert_fails_over(standby, &format!("node{active} is killed"), || dead.kill().unwrap());
            assert_eq!(
                (nat_mappings(standby), public_endpoints()),
                (initial_mappings.clone(), [public_endpoint; 2])
            );
            pair.assert_stays_active(standby, &format!("node{active} is back"), || {
                dead.start(&StopFlag::default()).unwrap();
                wait_in_sync(&pair.lab);
            });
            pair.assert_fails_over(active, &format!("the inside cable of node{standby} is out"), || {
                pair.lab.unplug(pair.lab.member(standby), "inside").unwrap();
            });
            pair.assert_stays_active(active, "it is in again", || {
                pair.lab.plug(pair.lab.member(standby), "inside").unwrap();
                wait_in_sync(&pair.lab);
            });
            pair.assert_fails_over(standby, &format!("node{active} stands still"), || dead.freeze().unwrap());
            pair.assert_stays_active(standby, "it goes on", || {
                dead.thaw().unwrap();
                wait_in_sync(&pair.lab);
            });
            assert_eq!((nat_mappings(standby), public_endpoints()), (initial_mappings, [public_endpoint; 2]));
        }
    }
}
