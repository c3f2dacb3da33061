//! Tests that a node stays closed when its interfaces change, and that neither the standby nor router
//! advertisements offer a way around the policy.

use std::fs;
use std::net::{SocketAddr, ToSocketAddrs, UdpSocket};
use std::time::Duration;

use serde_json::Value;
use socket2::{Domain, Protocol, Socket, Type};
use tidegate_lab::lab::{DEFAULT_POLICY, Forwarder, LabMember, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::{Netns, StopFlag, run_in};
use tidegate_lab::traffic::{TcpEcho, connect};

use crate::common::cluster::{has_condition, start_cluster};
use crate::common::ha_pair::make_active;
use crate::common::tcp::reload_policy;
use crate::common::{TestLab, WAIT_TIMEOUT, now, parse_ip, start_lab, wait_for, wait_until};
use crate::services::{DENIED_TIMEOUT, SSH_PORT, WEB_PORT, policy_with_services, policy_without_services};

const ONLY_SSH: &str = r#"["ssh"]"#;
const OUTSIDE_BY_NAME: &str = "interface = \"outside\"\n";
const OUTSIDE_BY_PREFIX: &str = "prefix = \"10.81.1.0/24\"\n";

/// A TCP connection that a host attempts.
pub(crate) type Probe = (Netns, SocketAddr);

fn probe(host: &Netns, address: &str, port: u16) -> Probe {
    (host.clone(), SocketAddr::new(parse_ip(address), port))
}

/// Returns the client's probes of the node's outside addresses, IPv4 first.
pub(crate) fn from_outside(lab: &TestLab, node: u32, port: u16) -> Vec<Probe> {
    let interface = &lab.member(node).plan().ports.as_ref().unwrap().outside;
    [&interface.ipv4, &interface.ipv6].map(|address| probe(&lab.client(), address, port)).into()
}

/// Returns the server's probes of the node's inside addresses, IPv4 first.
pub(crate) fn from_inside(lab: &TestLab, node: u32, port: u16) -> Vec<Probe> {
    let interface = &lab.member(node).plan().ports.as_ref().unwrap().inside;
    [&interface.ipv4, &interface.ipv6].map(|address| probe(&lab.server(), address, port)).into()
}

fn from_both_sides(lab: &TestLab, port: u16) -> Vec<Probe> {
    [from_outside(lab, 1, port), from_inside(lab, 1, port)].concat()
}

/// Starts listeners for SSH and for another program, in both families.
pub(crate) fn start_listeners(netns: &Netns) -> [TcpEcho; 2] {
    [SSH_PORT, WEB_PORT].map(|port| TcpEcho::start(netns, SocketAddr::new(parse_ip("::"), port)).unwrap())
}

/// Runs the probes in parallel, and returns those that connect.
fn accepted(probes: &[Probe]) -> Vec<&Probe> {
    std::thread::scope(|scope| {
        let attempts: Vec<_> = probes
            .iter()
            .map(|probe| scope.spawn(move || connect(&probe.0, probe.1, DENIED_TIMEOUT).ok().map(|_| probe)))
            .collect();
        attempts.into_iter().filter_map(|attempt| attempt.join().unwrap()).collect()
    })
}

pub(crate) fn wait_open(context: &str, probes: &[Probe]) {
    for (host, address) in probes {
        wait_until(&format!("{context}: {} reaches {address}", host.name()), || {
            connect(host, *address, DENIED_TIMEOUT).is_ok()
        });
    }
}

pub(crate) fn assert_closed(context: &str, probes: &[Probe]) {
    let connections = accepted(probes);
    assert!(connections.is_empty(), "{context}: the node accepts {connections:?}");
}

/// Waits until exactly the `open` probes connect. Repeats the `closed` probes afterwards, because the old rules
/// or an unresolved neighbour could have stopped the first ones.
pub(crate) fn wait_access(context: &str, open: &[Probe], closed: &[Probe]) {
    wait_until(&format!("{context}: the node refuses {closed:?}"), || accepted(closed).is_empty());
    wait_open(context, open);
    assert_closed(context, closed);
}

pub(crate) fn flush_ruleset(node: LabMember<'_>) {
    let output = run_in(Some(&node.netns()), "nft", &["flush", "ruleset"]).unwrap();
    assert!(output.success, "{output:?}");
}

pub(crate) fn edit_config(node: LabMember<'_>, from: &str, to: &str) {
    let text = fs::read_to_string(&node.plan().config_path).unwrap();
    assert!(text.contains(from), "node.toml lacks {from}");
    fs::write(&node.plan().config_path, text.replacen(from, to, 1)).unwrap();
}

/// Waits until the node reports the condition `code`, and checks that it is degraded but ready.
pub(crate) fn wait_degraded_but_ready(node: LabMember<'_>, code: &str) {
    wait_until(&format!("{} reports {code}", node.name()), || has_condition(node, code));
    node.run_checked(&["status", "--require", "ready", "--wait", "1m"]).unwrap();
    let status = node.tidegate(&["status"]).unwrap();
    assert_eq!(status.code, Some(5), "{status:?}");
}

pub(crate) fn wait_healthy(node: LabMember<'_>) {
    wait_until(&format!("{} is healthy", node.name()), || node.tidegate(&["status"]).unwrap().success);
}

/// Returns a single-node lab whose daemon has never run.
fn lab_without_daemon(test_name: &str, policy: String) -> TestLab {
    start_lab(test_name, |spec| (spec.forwarder, spec.policy) = (Forwarder::External, Some(policy)))
}

/// Starts the daemon, which need not become ready.
fn start_daemon(node: LabMember<'_>) {
    node.spawn().unwrap();
    node.wait_alive(&StopFlag::default()).unwrap();
}

fn restart_daemon(node: LabMember<'_>) {
    node.terminate().unwrap();
    start_daemon(node);
}

/// Stops the daemon, and leaves its state directory as release 0.10.0 would: not empty, but without saved lists.
fn stop_as_earlier_release(node: LabMember<'_>) {
    let saved_lists = node.plan().cluster_dir.join("services.json");
    wait_until("the lists are saved", || saved_lists.exists());
    node.run_checked(&["block", "192.0.2.1"]).unwrap();
    node.terminate().unwrap();
    fs::remove_file(saved_lists).unwrap();
    fs::remove_file(node.plan().cluster_dir.join("services-omitted.json")).unwrap();
    flush_ruleset(node);
}

fn ip(netns: &Netns, commands: &[&str]) {
    for command in commands {
        netns.ip(command).unwrap();
    }
}

fn wait_port(lab: &TestLab, name: &str, description: &str, is_expected: impl Fn(&Value) -> bool) -> Value {
    wait_for(&format!("the port {name} {description}"), || {
        let list = lab.get("/v1/ports").ok()?;
        list["ports"].as_array()?.iter().find(|port| port["name"] == name && is_expected(port)).cloned()
    })
}

/// Connects the client's `eth9` to a new interface of the node, 10.82.0.1, which is not a port.
fn add_management_link(lab: &TestLab, name: &str) {
    let (node, client) = (lab.node(), lab.client());
    node.ip(&format!("link add {name} up type veth peer name eth9 netns {}", client.name())).unwrap();
    node.ip(&format!("address add 10.82.0.1/24 dev {name}")).unwrap();
    node.ip(&format!("address add fd82::1/64 dev {name} nodad")).unwrap();
    ip(
        &client,
        &["address add 10.82.0.2/24 dev eth9", "address add fd82::2/64 dev eth9 nodad", "link set eth9 up"],
    );
}

/// Fails if a rule that permits a whole network also opens the standby's programs, or if the check stops a listed
/// service, a port forward or traffic to other hosts.
#[lab_test]
fn standby_enforces_the_clients_zone() {
    let forward = "[[destination_nat]]\nname = \"web\"\ndestination = \"10.81.1.254\"\nprotocol = \"tcp\"\n\
                   destination_port = 8080\naddress = \"10.81.2.2\"\n";
    let policy = format!(
        "{}{VIRTUAL_GROUP_TOML}\n{forward}",
        policy_with_services(r#"["ssh", "ping"]"#, r#"["any"]"#)
    );
    let lab = start_cluster("standby", 2, true, |spec| {
        (spec.routing, spec.policy) = (Routing::Virtual, Some(policy));
    });
    make_active(&lab, 1);
    let (client, standby) = (lab.client(), lab.member(2).netns());
    let _listeners = [&standby, &lab.server()].map(start_listeners);
    let through_active_node = |port| -> Vec<Probe> {
        from_inside(&lab, 2, port).into_iter().map(|(_, address)| (client.clone(), address)).collect()
    };

    wait_open("a listed service", &through_active_node(SSH_PORT));
    wait_open("the standby's own zone", &from_inside(&lab, 2, WEB_PORT));
    wait_open(
        "another host",
        &[lab.server_v4(WEB_PORT), lab.server_v6(WEB_PORT)].map(|it| (client.clone(), it)),
    );
    // The replies of a translated flow must return through the active node.
    standby.ip(&format!("route add {} via 10.81.2.1", lab.plan().client.ipv4)).unwrap();
    wait_open("a port forward", &[probe(&client, "10.81.1.254", WEB_PORT)]);
    assert_closed("an unlisted service", &through_active_node(WEB_PORT));
    wait_until("the drops are counted", || lab.member(1).drop_count("peer_service").unwrap() >= 2);

    lab.member(2).terminate().unwrap();
    restart_daemon(lab.member(1));
    wait_open("a stopped standby", &through_active_node(SSH_PORT));
    assert_closed("a stopped standby", &through_active_node(WEB_PORT));
}

/// Sends a router advertisement from a host's interface, and returns true if a program on the node receives it.
fn receives_advertisement(node: &Netns, host: &Netns, interface: &str) -> bool {
    // The router lifetime is zero, so the advertisement changes no route.
    const ADVERTISEMENT: [u8; 16] = [134, 0, 0, 0, 64, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let open = || Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6)).unwrap();
    let receiver: UdpSocket = node.run(open).unwrap().into();
    receiver.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
    let send = || {
        let sender = open();
        sender.set_multicast_hops_v6(255).unwrap();
        let all_nodes = (format!("ff02::1%{interface}"), 0).to_socket_addrs().unwrap().next().unwrap();
        // A new interface cannot send until it has a link-local address.
        wait_until("the host can send", || sender.send_to(&ADVERTISEMENT, &all_nodes.into()).is_ok());
    };
    host.run(send).unwrap();
    let (sent_at, mut message) = (now(), [0; 1500]);
    while sent_at.elapsed() < DENIED_TIMEOUT {
        if receiver.recv(&mut message).is_ok() && message[0] == ADVERTISEMENT[0] {
            return true;
        }
    }
    false
}

/// Waits until the node receives advertisements from the `accepted` host interfaces, but not from the `dropped` ones.
fn wait_advertisements(
    lab: &TestLab,
    context: &str,
    accepted: &[(&Netns, &str)],
    dropped: &[(&Netns, &str)],
) {
    let arrives = |(host, interface): &(&Netns, &str)| receives_advertisement(&lab.node(), host, interface);
    wait_until(&format!("{context}: advertisements from {dropped:?} are dropped"), || {
        !dropped.iter().any(arrives)
    });
    wait_until(&format!("{context}: advertisements from {accepted:?} arrive"), || {
        accepted.iter().all(arrives)
    });
}

/// Fails if a port accepts router advertisements without `accept_ra`, or if the key or another interface does not
/// get them.
#[lab_test]
fn ports_drop_router_advertisements_by_default() {
    let lab = lab_without_daemon("ra", DEFAULT_POLICY.to_owned());
    let (node, client, server) = (lab.member(1), lab.client(), lab.server());
    add_management_link(&lab, "management");
    let (outside, inside, management) = ((&client, "eth0"), (&server, "eth0"), (&client, "eth9"));
    wait_advertisements(&lab, "without a daemon", &[outside, inside, management], &[]);

    start_daemon(node);
    wait_advertisements(&lab, "by default", &[management], &[outside, inside]);

    edit_config(node, OUTSIDE_BY_NAME, &format!("{OUTSIDE_BY_NAME}accept_ra = true\n"));
    restart_daemon(node);
    wait_advertisements(&lab, "with the key", &[outside, management], &[inside]);

    let _listeners = start_listeners(&lab.node());
    reload_policy(&lab, &policy_with_services("[]", "[]"), "");
    wait_access("with empty lists", &[], &from_both_sides(&lab, WEB_PORT));
    wait_advertisements(&lab, "with empty lists", &[outside, management], &[inside]);
}

/// Fails if an upgrade cuts off a port that depends on advertisements, if a reboot ends that exception, or if the
/// exception covers other ports or goes unreported.
#[lab_test]
fn upgrade_keeps_advertisements_that_are_in_use() {
    let lab = start_lab("raupgrade", |spec| spec.second_path = true);
    let (node, client, server) = (lab.member(1), lab.client(), lab.server());
    let (with_route, with_address, unused) = ((&client, "eth0"), (&server, "eth1"), (&server, "eth0"));
    stop_as_earlier_release(node);
    let route = "2001:db8:1::/64 via fe80::1 dev outside proto ra";
    let address = "2001:db8:2::1/64 dev inside2";
    lab.node().ip(&format!("route add {route}")).unwrap();
    lab.node().ip(&format!("address add {address} valid_lft 3600 preferred_lft 3600")).unwrap();
    start_daemon(node);
    wait_advertisements(&lab, "after the upgrade", &[with_route, with_address], &[unused]);
    wait_degraded_but_ready(node, "accept_ra_unset");

    // After a reboot, the daemon starts before any advertisement has arrived.
    node.terminate().unwrap();
    ip(&lab.node(), &[&format!("route delete {route}"), &format!("address delete {address}")]);
    flush_ruleset(node);
    start_daemon(node);
    wait_advertisements(&lab, "after a reboot", &[with_route, with_address], &[unused]);
    wait_degraded_but_ready(node, "accept_ra_unset");

    for (interface, value) in [("outside", true), ("inside2", false)] {
        let selector = format!("interface = \"{interface}\"\n");
        edit_config(node, &selector, &format!("{selector}accept_ra = {value}\n"));
    }
    restart_daemon(node);
    wait_advertisements(&lab, "with the keys", &[with_route], &[with_address, unused]);
    wait_healthy(node);
}

/// Fails if the rules match only the port's name, because the kernel then reports the bridge as the ingress.
#[lab_test]
fn port_in_a_bridge_is_down_and_closed() {
    let lab = start_lab("bridged", |spec| spec.policy = Some(policy_with_services(ONLY_SSH, ONLY_SSH)));
    let _listeners = start_listeners(&lab.node());
    let (open, closed) = (from_both_sides(&lab, SSH_PORT), from_both_sides(&lab, WEB_PORT));
    ip(
        &lab.node(),
        &[
            "link add br7 up type bridge mcast_snooping 0",
            "address flush dev outside scope global",
            "link set outside master br7",
            "address add 10.81.1.1/24 dev br7",
            "address add fd81:1::1/64 dev br7 nodad",
        ],
    );
    wait_port(&lab, "outside", "is down and names the bridge", |port| {
        port["state"] == "down" && port["problem"].as_str().is_some_and(|problem| problem.contains("br7"))
    });
    wait_access("in the bridge", &open, &closed);
    assert_eq!(lab.tidegate(&["status"]).unwrap().code, Some(5));

    ip(
        &lab.node(),
        &[
            "link delete br7",
            "address add 10.81.1.1/24 dev outside",
            "address add fd81:1::1/64 dev outside nodad",
        ],
    );
    wait_port(&lab, "outside", "is up again", |port| port["state"] == "up");
    wait_access("after leaving the bridge", &open, &closed);
}

/// Fails if an interface loses its rules when it stops matching its port's selector, or if the rules stay with a name
/// that has passed to another interface.
#[lab_test]
fn rules_follow_an_interface_that_changes() {
    let lab = lab_without_daemon("changes", policy_with_services(ONLY_SSH, ONLY_SSH));
    let (node, netns) = (lab.member(1), lab.node());
    let _listeners = start_listeners(&netns);
    let (open, closed) = (from_both_sides(&lab, SSH_PORT), from_both_sides(&lab, WEB_PORT));
    edit_config(node, OUTSIDE_BY_NAME, OUTSIDE_BY_PREFIX);
    start_daemon(node);
    wait_access("at first", &open, &closed);

    netns.ip("address delete 10.81.1.1/24 dev outside").unwrap();
    wait_port(&lab, "outside", "is down", |port| port["state"] != "up");
    // The first probe is for the deleted address.
    wait_access("without the IPv4 address", &open[1..], &closed);
    restart_daemon(node);
    wait_access("after a restart without the IPv4 address", &open[1..], &closed);
    netns.ip("address add 10.81.1.1/24 dev outside").unwrap();
    wait_port(&lab, "outside", "is up again", |port| port["state"] == "up");

    ip(&netns, &["link set outside down", "link set outside name wan0", "link set wan0 up"]);
    ip(&netns, &["link set inside down", "link set inside name lan0", "link set lan0 up"]);
    wait_port(&lab, "outside", "has the new name", |port| port["interface"] == "wan0");
    wait_access("after the renaming", &open, &closed);

    add_management_link(&lab, "outside");
    let management = ["10.82.0.1", "fd82::1"].map(|address| probe(&lab.client(), address, WEB_PORT));
    wait_access("with another interface of the old name", &management, &closed);
}

/// Fails if a name that nftables cannot quote opens its own interface, or keeps the other ports' rules from loading.
#[lab_test]
fn unquotable_interface_name_affects_only_its_port() {
    for selector in ["interface = 'a\"b'\n", OUTSIDE_BY_PREFIX] {
        let lab = lab_without_daemon("quote", policy_with_services("[]", ONLY_SSH));
        let _listeners = start_listeners(&lab.node());
        ip(&lab.node(), &["link set outside down", "link set outside name a\"b", "link set a\"b up"]);
        let closed = [from_outside(&lab, 1, SSH_PORT), from_both_sides(&lab, WEB_PORT)].concat();
        wait_open("without a daemon", &closed);

        edit_config(lab.member(1), OUTSIDE_BY_NAME, selector);
        start_daemon(lab.member(1));
        wait_port(&lab, "inside", "is up", |port| port["state"] == "up");
        wait_port(&lab, "outside", "is refused", |port| port["state"] != "up" && port["problem"].is_string());
        wait_access(selector, &from_inside(&lab, 1, SSH_PORT), &closed);
    }
}

/// Fails if a new node starts without `services`, if the refusal leaves a file that makes the next start look like an
/// upgrade, or if an upgraded node is refused or closed.
#[lab_test]
fn only_a_first_start_requires_services() {
    let lab = lab_without_daemon("firststart", policy_without_services());
    let node = lab.member(1);
    let plan = node.plan();
    fs::create_dir_all(&plan.cluster_dir).unwrap();
    for _ in 0..2 {
        node.spawn().unwrap();
        wait_until("the daemon refuses to start", || node.has_exited());
        assert_eq!(node.terminate().unwrap(), Some(2), "{}", node.log_tail());
        assert_eq!(fs::read_dir(&plan.cluster_dir).unwrap().count(), 0);
    }
    assert!(node.log().unwrap().contains("`services`"), "{}", node.log_tail());

    fs::write(&plan.policy_path, DEFAULT_POLICY).unwrap();
    node.start(&StopFlag::default()).unwrap();
    stop_as_earlier_release(node);
    fs::write(&plan.policy_path, policy_without_services()).unwrap();
    node.start(&StopFlag::default()).unwrap();
    wait_degraded_but_ready(node, "services_missing");
    let _listeners = [&lab.node(), &lab.server()].map(start_listeners);
    wait_open("after the upgrade", &from_both_sides(&lab, WEB_PORT));
    connect(&lab.client(), lab.server_v4(WEB_PORT), WAIT_TIMEOUT).unwrap();

    reload_policy(&lab, &policy_with_services(ONLY_SSH, ONLY_SSH), "");
    wait_access("with the key", &from_both_sides(&lab, SSH_PORT), &from_both_sides(&lab, WEB_PORT));
    wait_healthy(node);
}

/// Fails if a trial has no effect while the daemon runs, or if it outlasts the daemon, when nothing would roll it back.
#[lab_test]
fn unconfirmed_lists_end_with_the_daemon() {
    let lab = start_lab("trialend", |spec| spec.policy = Some(policy_with_services("[]", ONLY_SSH)));
    let _listeners = start_listeners(&lab.node());
    let (outside, inside) = (from_outside(&lab, 1, SSH_PORT), from_inside(&lab, 1, SSH_PORT));
    wait_access("confirmed", &inside, &outside);
    fs::write(&lab.plan().nodes[0].policy_path, policy_with_services(r#"["any"]"#, "[]")).unwrap();
    lab.json(&["--yes", "policy", "reload", "--confirm-within", "1h"]).unwrap();
    wait_access("during the trial", &outside, &inside);
    lab.member(1).kill().unwrap();
    wait_access("after the crash", &inside, &outside);
}
