//! Tests that an HA pair keeps serving ordinary hosts when one host fills the session table, when the standby
//! is too small, and during a SYN flood from forged addresses.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::ops::Range;
use std::time::Duration;

use socket2::{Domain, Socket, Type};
use tidegate_lab::bench::frames::interface_mac;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML, VpnClientHost};
use tidegate_lab::sys::{Netns, run_in};
use tidegate_lab::traffic::{Flood, PacketSocket, TcpEcho, UdpEcho, check_echo, connect, probe_udp_flows};

use crate::common::cluster::start_cluster;
use crate::common::raw::{NO_PACKET_TIMEOUT, RawEndpoint, RawSegment};
use crate::common::replication::wait_in_sync;
use crate::common::{ATTEMPT_TIMEOUT, MAX_ATTEMPTS, TestLab, WAIT_TIMEOUT, sleep, wait_until};

const SESSION_CAPACITY: u32 = 4_000;
const WATERMARKS_TOML: &str = "\n[aging]\nhigh_watermark = 80\nlow_watermark = 60\n";
/// The server's port for TCP and UDP.
const ECHO_PORT: u16 = 7000;

/// Starts an HA pair with a witness, and makes node 1 active.
fn start_pair(test_name: &str, policy: &str) -> TestLab {
    let lab = start_cluster(test_name, 2, true, |spec| {
        (spec.routing, spec.capacity) = (Routing::Virtual, SESSION_CAPACITY);
        spec.policy = Some(format!("{policy}{VIRTUAL_GROUP_TOML}"));
    });
    wait_in_sync(&lab);
    // The group does not preempt, so node 2 keeps it if that node was ready first.
    wait_until("node1 is active", || {
        let is_active = is_active(lab.member(1));
        if !is_active {
            let _ = lab.member(1).switch_over(lab.member(1));
        }
        is_active
    });
    lab
}

fn is_active(node: LabMember<'_>) -> bool {
    node.group_view(1).is_ok_and(|view| view.active_node == Some(node.number()))
}

fn fail_over_to_node2(lab: &TestLab) {
    lab.member(1).kill().unwrap();
    wait_until("node2 is active", || is_active(lab.member(2)));
}

/// Adds a host to the client's segment, with the address 10.81.1.20 and the pair as its gateway.
fn add_outside_host(lab: &TestLab, name: &str) -> VpnClientHost {
    let host = lab.add_vpn_client_host(name, 20).unwrap();
    host.netns().ip(&format!("route add default via {}", lab.plan().gateways.outside.ipv4)).unwrap();
    host
}

/// Makes the client send on more UDP flows than the table has slots, and returns true if `node` has refused
/// some by fair share. Each call uses the same flows, which keeps their sessions from ageing out.
fn exceed_fair_share(lab: &TestLab, node: LabMember<'_>) -> bool {
    let refused_before = node.drop_count("fair_share").unwrap();
    let ports = 20_000..20_200 + SESSION_CAPACITY as u16;
    probe_udp_flows(&lab.client(), lab.server_v4(ECHO_PORT), ports, 1, Duration::from_millis(50)).unwrap();
    node.drop_count("fair_share").unwrap() > refused_before
}

/// Asserts that `node` refuses and names the client, but serves the new flows of `user` from `ports`.
fn assert_only_client_is_refused(lab: &TestLab, node: LabMember<'_>, user: &Netns, ports: Range<u16>) {
    let (busy_address, server) = (&lab.plan().client.ipv4, lab.server_v4(ECHO_PORT));
    wait_until("the busy host is refused", || exceed_fair_share(lab, node));

    let answered = probe_udp_flows(user, server, ports.clone(), MAX_ATTEMPTS, ATTEMPT_TIMEOUT).unwrap();
    assert_eq!(answered.len(), ports.len(), "new UDP flows through {}", node.name());
    check_echo(&mut connect(user, server, WAIT_TIMEOUT).unwrap(), b"new", WAIT_TIMEOUT).unwrap();
    let answered = probe_udp_flows(&lab.client(), server, ports, 1, NO_PACKET_TIMEOUT).unwrap();
    assert!(answered.is_empty(), "the busy host opened {answered:?}");
    for reason in ["table_reserved", "table_full"] {
        assert_eq!(node.drop_count(reason).unwrap(), 0, "{reason}");
    }

    wait_until("`status` names the busy host", || {
        exceed_fair_share(lab, node) && node.status().unwrap()["degraded"].to_string().contains(busy_address)
    });
    wait_until("a metric names the busy host", || {
        let labels = [("action", "refused"), ("address", busy_address.as_str())];
        exceed_fair_share(lab, node)
            && node.metrics().unwrap().sum("tidegate_limit_episode_flows", &labels) > Some(0.0)
    });
    wait_until("an event of this node names the busy host", || {
        let events = node.tidegate(&["events", "-o", "wide"]).unwrap().stdout;
        events.lines().any(|line| line.contains(node.name()) && line.contains(busy_address))
    });
    let predicts_refusal = |source: &str| {
        let explanation = node.json(&["explain", "tcp", source, &server.to_string()]).unwrap();
        explanation["nodes"].as_array().unwrap().iter().any(|it| it["drop_reason"] == "fair_share")
    };
    assert_eq!([busy_address.as_str(), "10.81.1.20"].map(predicts_refusal), [true, false]);
}

/// Fails if the active node refuses new flows because the standby has no slots for their replicas.
#[lab_test]
fn full_standby_stops_nobody() {
    let lab = start_pair("small", &format!("{DEFAULT_POLICY}{WATERMARKS_TOML}[timeouts]\nudp = 600\n"));
    let (active, standby, server) = (lab.member(1), lab.member(2), lab.server_v4(ECHO_PORT));
    let _echo = UdpEcho::start(&lab.server(), server).unwrap();
    standby.kill().unwrap();
    assert_eq!(lab.count_answered_flows(server, 20_000..21_500), 1_500);

    let config = std::fs::read_to_string(&standby.plan().config_path).unwrap();
    let config = config.replace(&format!("capacity = {SESSION_CAPACITY}"), "capacity = 1000");
    std::fs::write(&standby.plan().config_path, config).unwrap();
    standby.spawn().unwrap();
    wait_until("the active node knows that the standby is full", || {
        let occupancy = active.get("/v1/cluster/occupancy").unwrap();
        occupancy["nodes"][1]["occupancy_percent"].as_f64() >= Some(98.0)
    });
    // The workers learn of the standby's occupancy a little later, so open flows for a while.
    for first_port in (30_000..30_100).step_by(20) {
        sleep(Duration::from_millis(400));
        assert_eq!(lab.count_answered_flows(server, first_port..first_port + 20), 20);
    }
    assert_eq!(active.drop_count("table_reserved").unwrap(), 0);
}

/// The number of unfinished handshakes that the server can store.
const SERVER_BACKLOG: u64 = 128;
const SYN_FLOOD_LIMIT_TOML: &str = "\n[[limit]]\nname = \"public\"\nsyn_flood = 16\n";
const FLOOD_SYNS_PER_S: u64 = 500;
/// Allows for a stalled machine and for lost SYNs. Retries cannot hide a full backlog, because the flood
/// takes each entry as soon as it is free.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(8);

/// Real clients in one namespace, which owns all the addresses of a /24 network.
pub(crate) struct ClientNetwork {
    netns: Netns,
    prefix: [u8; 3],
}

impl ClientNetwork {
    pub(crate) fn new(netns: &Netns, prefix: [u8; 3]) -> ClientNetwork {
        let [a, b, c] = prefix;
        netns.ip(&format!("route add local {a}.{b}.{c}.0/24 dev lo")).unwrap();
        // Send ARP requests from the interface's own address.
        netns.set_sysctl("net/ipv4/conf/all/arp_announce", "2").unwrap();
        ClientNetwork { netns: netns.clone(), prefix }
    }

    /// Connects from address number `host` of the network.
    pub(crate) fn connect(&self, host: u8, server: SocketAddr) -> io::Result<TcpStream> {
        let [a, b, c] = self.prefix;
        let socket = self.netns.run(|| Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap()?;
        socket.bind(&SocketAddr::from(([a, b, c, host], 0)).into())?;
        socket.connect_timeout(&server.into(), CLIENT_TIMEOUT)?;
        Ok(socket.into())
    }

    fn request_echo(&self, host: u8, server: SocketAddr) -> io::Result<()> {
        check_echo(&mut self.connect(host, server)?, b"hello", CLIENT_TIMEOUT)
    }
}

/// Returns a host and the Linux router in front of it, which drops invalid packets. The router translates
/// each address in 192.168.8.0/24 to its own public address in 10.85.0.0/24.
fn add_host_behind_nat(lab: &TestLab) -> (VpnClientHost, VpnClientHost) {
    let router = add_outside_host(lab, "router");
    let host = router.add_host_behind("host", "192.168.7").unwrap();
    router.netns().ip("route add 192.168.8.0/24 via 192.168.7.2").unwrap();
    let rules = "add table ip router; \
                 add chain ip router out { type nat hook postrouting priority 100; }; \
                 add rule ip router out snat ip prefix to ip saddr map { 192.168.8.0/24 : 10.85.0.0/24 }; \
                 add chain ip router transit { type filter hook forward priority 0; }; \
                 add rule ip router transit ct state invalid drop";
    let loaded = run_in(Some(router.netns()), "nft", &[rules]).unwrap();
    assert!(loaded.success, "{}", loaded.stderr);
    (host, router)
}

fn answered_challenges(node: LabMember<'_>) -> f64 {
    node.metrics().unwrap().sum("tidegate_syn_challenges_answered_total", &[]).unwrap()
}

/// Waits until the flood through `node` would have filled the server's backlog.
fn wait_flood_is_challenged(node: LabMember<'_>) {
    wait_until("the flood is challenged", || node.drop_count("syn_challenged").unwrap() > 2 * SERVER_BACKLOG);
}

/// Asserts that 95 % of the `hosts` in each network are served through `node`. The hosts must not have
/// connected before, so that each has to answer a challenge.
fn assert_clients_are_served(
    lab: &TestLab,
    node: LabMember<'_>,
    networks: &[ClientNetwork],
    hosts: Range<u8>,
) {
    for network in networks {
        let (answered_before, mut errors) = (answered_challenges(node), Vec::new());
        for host in hosts.clone() {
            errors.extend(network.request_echo(host, lab.server_v4(ECHO_PORT)).err());
            assert!(
                errors.len() * 20 <= hosts.len(),
                "{} via {}: {errors:?}",
                network.netns.name(),
                node.name()
            );
        }
        // A client passes unchallenged if one of the flood's handshakes has just expired.
        wait_until("most clients have answered a challenge", || {
            answered_challenges(node) - answered_before > hosts.len() as f64 / 2.0
        });
    }
}

/// Returns a raw endpoint that sends to `node`, with an address that neither the flood nor a client uses.
fn raw_client(lab: &TestLab, node: LabMember<'_>) -> RawEndpoint {
    RawEndpoint {
        socket: PacketSocket::open(&lab.client(), "eth0").unwrap(),
        gateway_mac: interface_mac(&node.netns(), "outside").unwrap(),
        ipv4: Ipv4Addr::new(10, 83, 0, 1),
        ipv6: Ipv6Addr::UNSPECIFIED,
    }
}

mod smoke {
    use super::*;

    /// Fails if fair share is off by default, if a node does not count its replicas towards it, or if the
    /// operator cannot see which host is refused.
    #[lab_test]
    fn busy_host_locks_nobody_out_across_failover() {
        // With the default timeout, a busy host's sessions end 3 s after their only reply. On a slow machine, the host
        // would then keep falling below its share.
        let lab = start_pair("busy", &format!("{DEFAULT_POLICY}{WATERMARKS_TOML}[timeouts]\nudp = 600\n"));
        let server = lab.server_v4(ECHO_PORT);
        let _echoes =
            (TcpEcho::start(&lab.server(), server).unwrap(), UdpEcho::start(&lab.server(), server).unwrap());
        let user = add_outside_host(&lab, "user");
        let mut idle_stream = connect(user.netns(), server, WAIT_TIMEOUT).unwrap();
        check_echo(&mut idle_stream, b"before", WAIT_TIMEOUT).unwrap();

        assert_only_client_is_refused(&lab, lab.member(1), user.netns(), 30_000..30_010);
        fail_over_to_node2(&lab);
        assert_only_client_is_refused(&lab, lab.member(2), user.netns(), 30_010..30_020);
        check_echo(&mut idle_stream, b"after", WAIT_TIMEOUT).unwrap();
    }

    /// Fails if forged SYNs fill the server's backlog, if the kernel's TCP or its connection tracking does not
    /// accept the challenge, or if the nodes have different cookie keys.
    #[lab_test]
    fn syn_challenge_protects_server_across_failover() {
        let policy = DEFAULT_POLICY.replace("name = \"outside\"", "name = \"outside\"\nlimit = \"public\"");
        let lab = start_pair("synflood", &format!("{policy}{SYN_FLOOD_LIMIT_TOML}"));
        let server = lab.server_v4(ECHO_PORT);
        lab.server().set_sysctl("net/ipv4/tcp_syncookies", "0").unwrap();
        lab.server().set_sysctl("net/core/somaxconn", &SERVER_BACKLOG.to_string()).unwrap();
        let _echo = TcpEcho::start(&lab.server(), server).unwrap();

        let (host_behind_nat, _router) = add_host_behind_nat(&lab);
        let networks = [
            ClientNetwork::new(&lab.client(), [10, 84, 0]),
            ClientNetwork::new(host_behind_nat.netns(), [192, 168, 8]),
        ];
        // Replies to the forged addresses must vanish, because an ICMP error would clear the server's backlog.
        lab.client().ip("route add blackhole 10.82.0.0/15").unwrap();
        for node in [1, 2] {
            for route in
                ["10.82.0.0/15 via 10.81.1.10", "10.84.0.0/24 via 10.81.1.10", "10.85.0.0/24 via 10.81.1.20"]
            {
                lab.member(node).netns().ip(&format!("route add {route}")).unwrap();
            }
        }
        for network in &networks {
            wait_until("a client is served before the flood", || network.request_echo(1, server).is_ok());
        }

        let target = SocketAddrV4::new(lab.plan().server.ipv4.parse().unwrap(), ECHO_PORT);
        let _flood =
            Flood::start_spoofed(&lab.client(), Ipv4Addr::new(10, 82, 0, 0), target, FLOOD_SYNS_PER_S)
                .unwrap();
        wait_flood_is_challenged(lab.member(1));
        assert_clients_are_served(&lab, lab.member(1), &networks, 10..30);

        // Get a challenge from node 1, and answer it through node 2. The flood's source ports start at 1024.
        let send_segment = |client: &RawEndpoint, port: u16, flags: &str, seq: u32| {
            let segment = RawSegment { flags, seq, ..RawSegment::default() };
            client.send_tcp((client.ipv4.into(), port), (server.ip(), ECHO_PORT), &segment);
        };
        let challenge = (1..=MAX_ATTEMPTS as u16).find_map(|port| {
            let client = raw_client(&lab, lab.member(1));
            send_segment(&client, port, "S", 1);
            client.receive_tcp(port, ATTEMPT_TIMEOUT).filter(|reply| reply.flags == "A")
        });
        let challenge = challenge.expect("node1 sends a challenge");
        fail_over_to_node2(&lab);
        let (client, answered_before) = (raw_client(&lab, lab.member(2)), answered_challenges(lab.member(2)));
        wait_until("node2 accepts the cookie of node1", || {
            send_segment(&client, challenge.destination_port, "R", challenge.ack);
            answered_challenges(lab.member(2)) > answered_before
        });

        wait_flood_is_challenged(lab.member(2));
        assert_clients_are_served(&lab, lab.member(2), &networks, 30..50);
    }
}
