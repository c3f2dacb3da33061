//! Tests the zones' `services` lists, which control access to the nodes themselves.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::{Netns, run_in};
use tidegate_lab::traffic::{TcpEcho, UdpEcho, check_echo, connect};

use crate::common::cluster::{apply_policy, start_cluster};
use crate::common::{WAIT_TIMEOUT, parse_ip, start_lab, wait_for, wait_until};

pub(crate) const SSH_PORT: u16 = 22;
pub(crate) const WEB_PORT: u16 = 8080;
/// Timeout for attempts that should fail, because denied traffic gets no reply.
pub(crate) const DENIED_TIMEOUT: Duration = Duration::from_millis(700);

/// Returns the default policy without the `services` key, which only an upgraded site can run.
pub(crate) fn policy_without_services() -> String {
    DEFAULT_POLICY.split_inclusive('\n').filter(|line| !line.starts_with("services = ")).collect()
}

/// Returns the default policy with other `services` lists.
pub(crate) fn policy_with_services(outside: &str, inside: &str) -> String {
    let mut policy = policy_without_services();
    for (zone, services) in [("outside", outside), ("inside", inside)] {
        let name = format!("[[zone]]\nname = \"{zone}\"\n");
        policy = policy.replacen(&name, &format!("{name}services = {services}\n"), 1);
    }
    policy
}

fn can_ping(host: &Netns, address: &str) -> bool {
    run_in(Some(host), "ping", &["-n", "-c", "2", "-i", "0.2", "-W", "1", address]).unwrap().success
}

fn check_dhcpv6_reply_from_any_port(node: &Netns, server: &Netns, global: &str) {
    node.ip("address add fe80::546/64 dev inside nodad").unwrap();
    let client = node.run(|| UdpSocket::bind("[::]:546")).unwrap().unwrap();
    client.set_read_timeout(Some(DENIED_TIMEOUT)).unwrap();
    let arrives_at = |address: &str| {
        server.run(|| UdpSocket::bind("[::]:0")?.send_to(b"reply", (address, 546))).unwrap().unwrap();
        client.recv(&mut [0; 8]).is_ok()
    };
    assert!(!arrives_at(global));
    wait_until("a DHCPv6 reply arrives", || arrives_at("fe80::546%eth0"));
}

/// Fails if an unlisted service answers or a listed one does not, if the node's outgoing connections break,
/// or if a connected operator is locked out without warning.
#[lab_test]
fn zones_reach_only_listed_services() {
    let lab = start_lab("services", |_| ());
    let (client, server, node) = (lab.client(), lab.server(), lab.node());
    let ports = lab.plan().nodes[0].ports.clone().unwrap();
    let node_addresses = [&ports.outside.ipv4, &ports.outside.ipv6, &ports.inside.ipv4, &ports.inside.ipv6];
    let endpoint = |address: &str, port| SocketAddr::new(parse_ip(address), port);
    let _servers = [SSH_PORT, WEB_PORT].map(|port| TcpEcho::start(&node, endpoint("::", port)).unwrap());
    let can_connect =
        |host, address: &str, port, timeout| connect(host, endpoint(address, port), timeout).is_ok();
    let mut operator = connect(&server, endpoint(&ports.inside.ipv4, SSH_PORT), WAIT_TIMEOUT).unwrap();

    let [v4, v6] = [&lab.plan().client.ipv4, &lab.plan().client.ipv6];
    let services = format!("[\"ping\", {{ service = \"ssh\", source = [\"{v4}\", \"{v6}\"] }}]");
    let file = &lab.plan().nodes[0].policy_path;
    std::fs::write(file, policy_with_services(&services, "[]")).unwrap();
    let refused = lab.tidegate(&["policy", "reload"]).unwrap();
    assert_eq!(refused.code, Some(4), "{refused:?}");
    let expected_text = format!("{} to port 22 of ", lab.plan().server.ipv4);
    assert!(refused.stderr.contains(&expected_text) && refused.stderr.contains("--yes"), "{refused:?}");
    assert!(can_connect(&server, &ports.inside.ipv4, WEB_PORT, WAIT_TIMEOUT), "it is as before");

    // Let a commit-confirm expire.
    lab.json(&["--yes", "policy", "reload", "--confirm-within", "1s"]).unwrap();
    wait_until("the policy before is back", || {
        let status = lab.tidegate(&["status"]).unwrap().stdout;
        status.contains("was not confirmed in time")
    });
    wait_until("its services are, too", || {
        can_connect(&server, &ports.inside.ipv4, WEB_PORT, DENIED_TIMEOUT)
    });

    lab.json(&["--yes", "policy", "reload", "--confirm-within", "1h"]).unwrap();
    lab.json(&["policy", "confirm"]).unwrap();
    assert_eq!(lab.tidegate(&["policy", "confirm"]).unwrap().code, Some(1), "it is confirmed");
    wait_until("the services are in force", || {
        !can_connect(&server, &ports.inside.ipv4, WEB_PORT, DENIED_TIMEOUT)
    });
    check_echo(&mut operator, b"who is connected stays so", WAIT_TIMEOUT).unwrap();
    for address in node_addresses {
        assert!(can_connect(&client, address, SSH_PORT, WAIT_TIMEOUT), "{address}");
        assert!(!can_connect(&client, address, WEB_PORT, DENIED_TIMEOUT), "{address}");
        assert!(!can_connect(&server, address, SSH_PORT, DENIED_TIMEOUT), "{address}");
        wait_until("pings are answered where they may be", || can_ping(&client, address));
        assert!(!can_ping(&server, address), "{address}");
    }
    wait_until("they are counted", || lab.member(1).drop_count("service").unwrap() > 0);

    // Replies to the node's own requests must always be accepted.
    node.ip("neigh flush all").unwrap();
    for address in [lab.server_v4(7000), lab.server_v6(7000)] {
        let _echo = TcpEcho::start(&server, address).unwrap();
        let mut stream = connect(&node, address, WAIT_TIMEOUT).unwrap();
        check_echo(&mut stream, b"like BGP", WAIT_TIMEOUT).unwrap();
    }
    let _dns = UdpEcho::start(&server, lab.server_v4(53)).unwrap();
    let resolver = node.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    resolver.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    wait_for("a name is resolved", || {
        resolver.send_to(b"?", lab.server_v4(53)).unwrap();
        resolver.recv_from(&mut [0; 8]).ok()
    });
    resolver.connect(lab.server_v4(54)).unwrap();
    wait_for("the node hears that nobody listens", || {
        let error = resolver.send(b"?").err().or_else(|| resolver.recv(&mut [0; 8]).err())?;
        (error.kind() == ErrorKind::ConnectionRefused).then_some(())
    });

    check_dhcpv6_reply_from_any_port(&node, &server, &ports.inside.ipv6);
    check_external_ruleset_changes(&node, &server, endpoint(&ports.inside.ipv4, WEB_PORT));
    let foreign_table =
        "table inet other { chain input { type filter hook input priority 10; policy drop; }; }";
    assert!(run_in(Some(&node), "nft", &[foreign_table]).unwrap().success);
    wait_until("another firewall is named", || {
        lab.tidegate(&["status"]).unwrap().stdout.contains("`inet other`")
    });
    assert!(run_in(Some(&node), "nft", &["delete table inet other"]).unwrap().success);

    std::fs::write(file, DEFAULT_POLICY).unwrap();
    lab.json(&["policy", "reload"]).unwrap();
    wait_until("all answers again", || can_connect(&server, &ports.inside.ipv4, SSH_PORT, DENIED_TIMEOUT));
    // `["any"]` needs neither connection tracking nor socket lookups.
    let tables = run_in(Some(&node), "nft", &["list", "ruleset"]).unwrap();
    for text in ["ct state", " socket ", "tidegate_running"] {
        assert!(!tables.stdout.contains(text), "{text}: {tables:?}");
    }
}

/// Other nftables users usually flush the ruleset first, and may restore an old copy of Tidegate's table.
/// Fails if a connection gets in meanwhile, or if the old table stays.
fn check_external_ruleset_changes(node: &Netns, host: &Netns, closed_service: SocketAddr) {
    let nft = |arguments: &[&str]| run_in(Some(node), "nft", arguments).unwrap();
    let table = || nft(&["list", "table", "inet", "tidegate"]).stdout;
    let should_stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..4)
            .map(|_| {
                scope.spawn(|| {
                    let mut connected = 0;
                    while !should_stop.load(Ordering::Relaxed) {
                        connected +=
                            u32::from(connect(host, closed_service, Duration::from_millis(20)).is_ok());
                    }
                    connected
                })
            })
            .collect();
        for _ in 0..300 {
            assert!(nft(&["flush", "ruleset"]).success);
        }
        should_stop.store(true, Ordering::Relaxed);
        let connected: u32 = threads.into_iter().map(|it| it.join().unwrap()).sum();
        assert_eq!(connected, 0, "connections to a closed service");
    });
    wait_until("the lasting table is back", || table().contains("iifname"));
    assert!(nft(&["flush ruleset; table inet tidegate { chain old { tcp dport 22 drop; }; }"]).success);
    wait_until("an old table gives way", || table().contains("iifname"));
    // A file without `flush ruleset` adds rules to the existing table.
    assert!(nft(&["insert rule inet tidegate input tcp dport 2222 drop"]).success);
    wait_until("an old rule gives way", || !table().contains("2222"));
}

/// Fails if the lockout warning misses connections to another node, or if a virtual address answers pings
/// from a zone without that service.
#[lab_test]
fn service_lists_apply_to_both_nodes() {
    let lab = start_cluster("svcpair", 2, true, |spec| spec.routing = Routing::Virtual);
    let (client, server, second) = (lab.client(), lab.server(), lab.member(2));
    let address = SocketAddr::new(parse_ip(&second.plan().ports.clone().unwrap().inside.ipv4), SSH_PORT);
    let _ssh_server = TcpEcho::start(&second.netns(), address).unwrap();
    let _operator = connect(&server, address, WAIT_TIMEOUT).unwrap();
    let gateways = &lab.plan().gateways;
    wait_until("both gateways answer", || {
        can_ping(&client, &gateways.outside.ipv4) && can_ping(&server, &gateways.inside.ipv4)
    });

    let policy = format!("{}\n{VIRTUAL_GROUP_TOML}", policy_with_services("[\"ping\"]", "[]"));
    let refused = apply_policy(lab.member(1), &policy, &[]).unwrap_err();
    assert!(refused.code == Some(4) && refused.stderr.contains("to port 22 of node2"), "{refused:?}");
    apply_policy(lab.member(1), &policy, &["--yes"]).unwrap();
    wait_until("the inside gateway is silent", || !can_ping(&server, &gateways.inside.ipv4));
    wait_until("the outside gateway still answers", || can_ping(&client, &gateways.outside.ipv4));
    wait_until("the second node keeps its services too", || {
        connect(&server, address, DENIED_TIMEOUT).is_err()
    });
}
