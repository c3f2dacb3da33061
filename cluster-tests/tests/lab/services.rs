//! Tests the zones' `services` lists, which control access to the nodes themselves.

use std::io::ErrorKind;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, Routing, VIRTUAL_GROUP};
use tidegate_lab::sys::{Netns, run_in};
use tidegate_lab::traffic::{TcpEcho, UdpEcho, connect, exchange};

use crate::common::cluster::{apply, cluster};
use crate::common::{PATIENCE, eventually, ip, lab, until};

const SSH: u16 = 22;
const WEB: u16 = 8080;
/// Timeout for attempts that should fail, because denied traffic gets no reply.
const SHORT: Duration = Duration::from_millis(700);

/// Returns the default policy with a `services` list for each zone.
fn with_services(outside: &str, inside: &str) -> String {
    let mut policy = DEFAULT_POLICY.to_owned();
    for (zone, services) in [("outside", outside), ("inside", inside)] {
        let name = format!("[[zone]]\nname = \"{zone}\"\n");
        policy = policy.replacen(&name, &format!("{name}services = {services}\n"), 1);
    }
    policy
}

fn pings(host: &Netns, address: &str) -> bool {
    run_in(Some(host), "ping", &["-n", "-c", "2", "-i", "0.2", "-W", "1", address]).unwrap().success
}

/// Fails if an unlisted service answers or a listed one does not, if the node's outgoing connections break,
/// or if a connected operator is locked out without warning.
#[lab_test]
fn zones_reach_of_the_node_what_the_policy_names() {
    let lab = lab("services", |_| ());
    let (client, server, node) = (lab.client(), lab.server(), lab.node());
    let ports = lab.plan().nodes[0].ports.clone().unwrap();
    let own = [&ports.outside.ipv4, &ports.outside.ipv6, &ports.inside.ipv4, &ports.inside.ipv6];
    let at = |address: &str, port| SocketAddr::new(ip(address), port);
    let _programs = [SSH, WEB].map(|port| TcpEcho::start(&node, at("::", port)).unwrap());
    let answers = |host, address: &str, port, patience| connect(host, at(address, port), patience).is_ok();
    let mut operator = connect(&server, at(&ports.inside.ipv4, SSH), PATIENCE).unwrap();

    let [v4, v6] = [&lab.plan().client.ipv4, &lab.plan().client.ipv6];
    let services = format!("[\"ping\", {{ service = \"ssh\", source = [\"{v4}\", \"{v6}\"] }}]");
    let file = &lab.plan().nodes[0].policy;
    std::fs::write(file, with_services(&services, "[]")).unwrap();
    let refused = lab.tidegate(&["policy", "reload"]).unwrap();
    assert_eq!(refused.code, Some(4), "{refused:?}");
    let named = format!("{} to port 22 of ", lab.plan().server.ipv4);
    assert!(refused.stderr.contains(&named) && refused.stderr.contains("--yes"), "{refused:?}");
    assert!(answers(&server, &ports.inside.ipv4, WEB, PATIENCE), "it is as before");

    // Let a commit-confirm expire.
    lab.json(&["--yes", "policy", "reload", "--confirm-within", "1s"]).unwrap();
    until("the policy before is back", || {
        let status = lab.tidegate(&["status"]).unwrap().stdout;
        status.contains("was not confirmed in time")
    });
    until("its services are, too", || answers(&server, &ports.inside.ipv4, WEB, SHORT));

    lab.json(&["--yes", "policy", "reload", "--confirm-within", "1h"]).unwrap();
    lab.json(&["policy", "confirm"]).unwrap();
    assert_eq!(lab.tidegate(&["policy", "confirm"]).unwrap().code, Some(1), "it is confirmed");
    until("the services are in force", || !answers(&server, &ports.inside.ipv4, WEB, SHORT));
    exchange(&mut operator, b"who is connected stays so", PATIENCE).unwrap();
    for address in own {
        assert!(answers(&client, address, SSH, PATIENCE), "{address}");
        assert!(!answers(&client, address, WEB, SHORT), "{address}");
        assert!(!answers(&server, address, SSH, SHORT), "{address}");
        until("pings are answered where they may be", || pings(&client, address));
        assert!(!pings(&server, address), "{address}");
    }
    until("they are counted", || lab.at(1).drops("service").unwrap() > 0);

    // Replies to the node's own requests must always be accepted.
    node.ip("neigh flush all").unwrap();
    for address in [lab.server_v4(7000), lab.server_v6(7000)] {
        let _echo = TcpEcho::start(&server, address).unwrap();
        let mut stream = connect(&node, address, PATIENCE).unwrap();
        exchange(&mut stream, b"like BGP", PATIENCE).unwrap();
    }
    let _dns = UdpEcho::start(&server, lab.server_v4(53)).unwrap();
    let resolver = node.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap().unwrap();
    resolver.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    eventually("a name is resolved", || {
        resolver.send_to(b"?", lab.server_v4(53)).unwrap();
        resolver.recv_from(&mut [0; 8]).ok()
    });
    resolver.connect(lab.server_v4(54)).unwrap();
    eventually("the node hears that nobody listens", || {
        let heard = resolver.send(b"?").err().or_else(|| resolver.recv(&mut [0; 8]).err())?;
        (heard.kind() == ErrorKind::ConnectionRefused).then_some(())
    });

    while_others_load_rules(&node, &server, at(&ports.inside.ipv4, WEB));
    let other = "table inet other { chain input { type filter hook input priority 10; policy drop; }; }";
    assert!(run_in(Some(&node), "nft", &[other]).unwrap().success);
    until("another firewall is named", || lab.tidegate(&["status"]).unwrap().stdout.contains("`inet other`"));
    assert!(run_in(Some(&node), "nft", &["delete table inet other"]).unwrap().success);

    std::fs::write(file, DEFAULT_POLICY).unwrap();
    lab.json(&["policy", "reload"]).unwrap();
    until("all answers again", || answers(&server, &ports.inside.ipv4, SSH, SHORT));
    let tables = run_in(Some(&node), "nft", &["list", "ruleset"]).unwrap();
    assert!(!tables.stdout.contains("tidegate"), "{tables:?}");
}

/// Other nftables users usually flush the ruleset first, and may restore an old copy of Tidegate's table.
/// Fails if a connection gets in meanwhile, or if the old table stays.
fn while_others_load_rules(node: &Netns, host: &Netns, closed: SocketAddr) {
    let nft = |arguments: &[&str]| run_in(Some(node), "nft", arguments).unwrap();
    let table = || nft(&["list", "table", "inet", "tidegate"]).stdout;
    let ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let tries: Vec<_> = (0..4)
            .map(|_| {
                scope.spawn(|| {
                    let mut entered = 0;
                    while !ended.load(Ordering::Relaxed) {
                        entered += u32::from(connect(host, closed, Duration::from_millis(20)).is_ok());
                    }
                    entered
                })
            })
            .collect();
        for _ in 0..300 {
            assert!(nft(&["flush", "ruleset"]).success);
        }
        ended.store(true, Ordering::Relaxed);
        let entered: u32 = tries.into_iter().map(|it| it.join().unwrap()).sum();
        assert_eq!(entered, 0, "connections to a closed service");
    });
    until("the lasting table is back", || table().contains("iifname"));
    assert!(nft(&["flush ruleset; table inet tidegate { chain old { tcp dport 22 drop; }; }"]).success);
    until("an old table gives way", || table().contains("iifname"));
    // A file without `flush ruleset` adds rules to the existing table.
    assert!(nft(&["insert rule inet tidegate input tcp dport 2222 drop"]).success);
    until("an old rule gives way", || !table().contains("2222"));
}

/// Fails if the lockout warning misses connections to another node, or if a virtual address answers pings
/// from a zone without that service.
#[lab_test]
fn a_pair_keeps_its_services_as_one() {
    let lab = cluster("svcpair", 2, true, |spec| spec.routing = Routing::Virtual);
    let (client, server, second) = (lab.client(), lab.server(), lab.at(2));
    let address = SocketAddr::new(ip(&second.plan().ports.clone().unwrap().inside.ipv4), SSH);
    let _program = TcpEcho::start(&second.netns(), address).unwrap();
    let _operator = connect(&server, address, PATIENCE).unwrap();
    let gateways = &lab.plan().gateways;
    until("both gateways answer", || {
        pings(&client, &gateways.outside.ipv4) && pings(&server, &gateways.inside.ipv4)
    });

    let policy = format!("{}\n{VIRTUAL_GROUP}", with_services("[\"ping\"]", "[]"));
    let refused = apply(lab.at(1), &policy, &[]).unwrap_err();
    assert!(refused.code == Some(4) && refused.said.contains("to port 22 of node2"), "{refused:?}");
    apply(lab.at(1), &policy, &["--yes"]).unwrap();
    until("the inside gateway is silent", || !pings(&server, &gateways.inside.ipv4));
    until("the outside gateway still answers", || pings(&client, &gateways.outside.ipv4));
    until("the second node keeps its services too", || connect(&server, address, SHORT).is_err());
}
