//! Linux hosts behind one gateway address, spread over the nodes by `balance`.

use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use tidegate_lab::harness::failure_timeout;
use tidegate_lab::lab::link::LinkChange;
use tidegate_lab::lab::{BALANCE_TOML, DEFAULT_POLICY, Lan, Routing, VIRTUAL_GROUP_TOML, assign_to_node};
use tidegate_lab::sys::{Netns, StopFlag, run_in};
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::cluster::{apply_policy_with_retry, short_or_soak, start_cluster};
use crate::common::gateway::{GatewayLab, STAFF_GROUP_TOML, WEB_SERVER_URL};
use crate::common::ha_pair::make_active;
use crate::common::replication::wait_in_sync;
use crate::common::wireguard::{SERVER_IP, WireGuardLab, ping_once};
use crate::common::{TestLab, WAIT_TIMEOUT, sleep, start_lab, wait_until};
use crate::upgrade::release_binaries;

const GATEWAYS: [&str; 2] = ["10.81.1.254", "fd81:1::254"];
const OFFICE: &str = r#"
[[source_nat]]
name = "office"
from = "outside"
to = "inside"
address = "group"

[[destination_nat]]
name = "forward"
destination = "10.81.2.254"
protocol = "tcp"
destination_port = 8007
address = "10.81.1.10"
port = 7

[[rule]]
name = "forward"
from = "any"
to = "outside"
source = "any"
destination = "any"
application = "tcp/7"
action = "permit"

[[virtual_service]]
name = "echo"
address = ["10.81.1.254", "fd81:1::254"]
application = "tcp/7"
"#;

/// The lab's `outside` is the LAN here.
fn policy(is_balanced: bool) -> String {
    let manual = include_str!("../../../docs/operating/active-active.md");
    let line =
        manual.lines().find(|line| line.starts_with("balance =")).unwrap().replace("inside", "outside");
    format!(
        "{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}hold_s = 1\n{}{OFFICE}",
        if is_balanced { &line } else { "" }
    )
}

fn start(name: &str, nodes: u32) -> TestLab {
    let lab = start_cluster(name, nodes, nodes == 2, |spec| {
        (spec.routing, spec.policy) = (Routing::Virtual, Some(policy(true)))
    });
    wait_in_sync(&lab);
    lab
}

struct Office {
    connections: Vec<TcpStream>,
    _servers: [TcpEcho; 2],
    lan: Lan,
}

impl Office {
    fn open(lab: &TestLab) -> Office {
        let (lan, servers) = (Lan::attach(lab, "outside", 24).unwrap(), [lab.server_v4(7), lab.server_v6(7)]);
        let _servers = servers.map(|it| TcpEcho::start(&lab.server(), it).unwrap());
        let open = |host: &Netns| servers.map(|it| connect(host, it, WAIT_TIMEOUT).unwrap());
        Office { connections: lan.hosts.iter().flat_map(|it| open(it.netns())).collect(), _servers, lan }
    }

    fn exchange(&mut self) {
        self.connections.iter_mut().for_each(|it| check_echo(it, b"?", WAIT_TIMEOUT).unwrap());
    }

    /// Waits until these nodes carry all hosts, and each at least half of its fair share.
    fn wait_spread_over(&mut self, nodes: &[u32]) {
        wait_until(&format!("the hosts use the nodes {nodes:?}"), || {
            sleep(Duration::from_millis(300));
            // A host that sends would find a live node by itself, and hide a missing recall.
            if nodes.len() > 1 {
                self.exchange();
            }
            let hosts = self.lan.nodes().unwrap();
            let counts = nodes.iter().map(|node| hosts.iter().filter(|it| **it == [*node; 2]).count());
            counts.clone().sum::<usize>() == 24 && counts.min().unwrap() >= 12 / nodes.len()
        });
        self.exchange();
    }
}

#[lab_test(repeat_after_stall)]
fn connections_survive_recalls() {
    let lab = start("recall", 2);
    lab.heal_links().unwrap();
    let mut office = Office::open(&lab);
    for _ in 0..short_or_soak(1, 10) {
        make_active(&lab, 1);
        office.wait_spread_over(&[1, 2]);
        lab.member(2).run_checked(&["node", "drain"]).unwrap();
        office.wait_spread_over(&[1]);
        let shown = lab.member(1).run_checked(&["group", "show", "1"]).unwrap();
        assert!(shown.contains("node node2 carries no hosts: it is drained"), "{shown}");
        lab.member(2).run_checked(&["node", "undrain"]).unwrap();
        office.wait_spread_over(&[1, 2]);
        lab.change_link(1, 2, LinkChange::CUT).unwrap();
        office.wait_spread_over(&[1]);
        lab.heal_links().unwrap();
        office.wait_spread_over(&[1, 2]);
        lab.member(2).kill().unwrap();
        office.wait_spread_over(&[1]);
        lab.member(2).start(&StopFlag::default()).unwrap();
        office.wait_spread_over(&[1, 2]);
        apply_policy_with_retry(lab.member(1), &policy(false));
        office.wait_spread_over(&[1]);
        apply_policy_with_retry(lab.member(1), &policy(true));
    }
}

#[lab_test(repeat_after_stall)]
fn survivors_of_three_nodes_share_again() {
    let lab = start("three", 3);
    let mut office = Office::open(&lab);
    office.wait_spread_over(&[1, 2, 3]);
    lab.member(1).kill().unwrap();
    office.wait_spread_over(&[2, 3]);
}

/// Returns how long `fault` interrupts a flow from the client. The time is derived from the lost datagrams, so a test
/// that waits for a CPU does not lengthen it.
fn outage(lab: &TestLab, fault: impl FnOnce()) -> Duration {
    let interval = Duration::from_millis(10);
    let flow = lab.start_numbered_flow(lab.server_v4(4000), interval);
    flow.wait_arrival(WAIT_TIMEOUT).expect("the flow starts");
    let first = flow.next_sequence();
    fault();
    flow.wait_arrival(WAIT_TIMEOUT).expect("the flow resumes");
    let end = flow.next_sequence();
    flow.wait_arrival(WAIT_TIMEOUT).expect("the flow continues");
    let received = flow.received_before(end) - flow.received_before(first);
    interval * (end - first - received as u64) as u32
}

/// Fails if the hosts of a dead standby return only with the second recall, which follows two detection times after
/// the first, or have to find the active node by themselves.
#[lab_test(repeat_after_stall)]
fn recall_is_as_fast_as_failover() {
    let lab = start("fast", 2);
    let outage_without = |node: u32| {
        outage(&lab, || {
            lab.member(node).kill().unwrap();
            // The fast path must not outlive the daemon.
            lab.unplug(lab.member(node), "outside").unwrap();
        })
    };
    move_to_standby(&lab, &lab.client());
    let recall = outage_without(2);
    lab.plug(lab.member(2), "outside").unwrap();
    lab.member(2).start(&StopFlag::default()).unwrap();
    assign_to_node(&lab.client(), 1).unwrap();
    wait_until("the pair is redundant", || {
        lab.member(1).run_checked(&["status", "--require", "redundant"]).is_ok()
    });
    let failover = outage_without(1);
    println!("a recall took {recall:?}, and a failover {failover:?}");
    assert!(recall <= failover + failure_timeout() * 3 / 2, "{recall:?} against {failover:?}");
}

fn wait_not_sharing(lab: &TestLab, reason: &str) {
    for node in [1, 2] {
        wait_until(&format!("node{node} says {reason:?}"), || {
            lab.member(node).tidegate(&["status"]).unwrap().stdout.contains(reason)
        });
    }
}

/// Fails if a standby keeps its hosts behind a silent switch port, or one of the nodes does not name the port.
#[lab_test(repeat_after_stall)]
fn hosts_leave_standby_whose_port_is_silent() {
    let lab = start("silent", 2);
    move_to_standby(&lab, &lab.client());
    let outage = outage(&lab, || lab.set_silent(lab.member(2), "inside", true).unwrap());
    assert!(outage < Duration::from_secs(5), "the host was cut off for {outage:?}");
    wait_not_sharing(&lab, "probes on interface inside");

    lab.set_silent(lab.member(2), "inside", false).unwrap();
    for node in [1, 2] {
        lab.member(node).netns().ip(&format!("route replace default via {SERVER_IP}")).unwrap();
    }
    wait_until("the gateway has answered the standby", || {
        lab.member(2).netns().ip(&format!("neighbour show {SERVER_IP}")).unwrap().contains("REACHABLE")
    });
    settle_on_standby(&lab);
    // The gateway loses every frame from and to the standby, but the nodes still reach each other.
    let standby = mac_address(&lab, 2, "inside");
    let chains = [("ingress", "saddr"), ("egress", "daddr")].map(|(hook, field)| {
        format!("chain mute_{hook} {{ type filter hook {hook} device eth0 priority 0; ether {field} {standby} drop; }};")
    });
    let filter = format!("table netdev mute {{ {} }}", chains.join(" "));
    let outage = self::outage(&lab, || {
        assert!(run_in(Some(&lab.server()), "nft", &[&filter]).unwrap().success);
        wait_not_sharing(&lab, "cannot reach a gateway");
    });
    println!("a silent gateway cut the host off for {outage:?}");
    assert!(!outage.is_zero() && outage < Duration::from_secs(10));
}

/// Sends one query after another, each as a new flow, until the client uses node 1 and gets an answer. Returns how long it
/// has waited for answers that never came. Only new flows depend on replication, because their answers cross node 1.
fn outage_of_new_flows_until_recall(lab: &TestLab) -> Duration {
    const TIMEOUT: Duration = Duration::from_millis(500);
    let bind = |host: Netns, address: SocketAddr| {
        let socket = host.run(|| UdpSocket::bind(address)).unwrap().unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        socket
    };
    let (server, mut outage) = (bind(lab.server(), lab.server_v4(4001)), Duration::ZERO);
    wait_until("the host is recalled", || {
        let client = bind(lab.client(), ([0; 4], 0).into());
        client.send_to(b"?", lab.server_v4(4001)).unwrap();
        let answer = server.recv_from(&mut [0]).and_then(|(_, source)| server.send_to(b"!", source));
        let is_answered = answer.and_then(|_| client.recv(&mut [0])).is_ok();
        outage += TIMEOUT * u32::from(!is_answered);
        is_answered && uses_node(lab, &lab.client(), GATEWAYS[0], 1)
    });
    outage
}

#[lab_test(repeat_after_stall)]
fn hosts_leave_standby_whose_replication_is_slow() {
    let lab = start("slow", 2);
    lab.heal_links().unwrap();
    settle_on_standby(&lab);
    lab.change_link(1, 2, LinkChange { delay_ms: Some(110.0), ..LinkChange::NO_CHANGE }).unwrap();
    let outage = outage_of_new_flows_until_recall(&lab);
    println!("slow replication cut the host off for {outage:?}");
    assert!(outage < Duration::from_secs(5));
    wait_not_sharing(&lab, "replication is too slow");
    assert!(uses_node(&lab, &lab.client(), GATEWAYS[0], 1));
    lab.heal_links().unwrap();
    move_to_standby(&lab, &lab.client());
}

/// Fails if the replies to the standby's probes keep it from inviting a silent host, or take that host back.
fn assert_ipv6_only_port_is_shared(lab: &TestLab) {
    let host = lab.client();
    make_active(lab, 1);
    let ipv6_only = |is_balanced: bool| {
        let balance = if is_balanced { BALANCE_TOML } else { "" };
        format!("{DEFAULT_POLICY}{}{balance}", VIRTUAL_GROUP_TOML.replace("\"10.81.1.254\", ", ""))
    };
    assert!(!ipv6_only(false).contains(GATEWAYS[0]));
    apply_policy_with_retry(lab.member(1), &ipv6_only(false));
    assign_to_node(&host, 2).unwrap();
    wait_until("the host reaches the server", || ping_once(&host, &[&lab.plan().server.ipv6]));
    apply_policy_with_retry(lab.member(1), &ipv6_only(true));
    wait_until("the host stays on the standby", || stays_on_standby(lab, GATEWAYS[1]));
    lab.set_silent(lab.member(2), "outside", true).unwrap();
    wait_until("the host is recalled", || uses_node(lab, &host, GATEWAYS[1], 1));
}

#[lab_test(repeat_after_stall)]
fn ipv6_only_port_is_shared() {
    assert_ipv6_only_port_is_shared(&start("v6only", 2));
}

mod two_releases {
    use super::*;

    #[lab_test]
    #[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
    fn ipv6_only_port_is_shared_beside_older_active_node() {
        let lab = start_lab("v6mixed", |spec| {
            (spec.nodes, spec.witness, spec.clustered) = (2, true, false);
            (spec.routing, spec.policy) = (Routing::Virtual, Some(policy(false)));
        });
        lab.member(1).terminate().unwrap();
        lab.member(1).spawn_binary(release_binaries()[0].clone()).unwrap();
        lab.member(1).wait_alive(&StopFlag::default()).unwrap();
        lab.form_cluster(&StopFlag::default(), |_| ()).unwrap();
        wait_in_sync(&lab);
        assert_ipv6_only_port_is_shared(&lab);
    }
}

#[lab_test(repeat_after_stall)]
fn each_node_translates_to_its_own_public_address() {
    let manual = include_str!("../../../docs/operating/active-active.md");
    let recipe = manual.split_once("### Give each node").unwrap().1.split("```").nth(1).unwrap();
    let groups = [
        ("toml", ""),
        ("fw-", "node"),
        ("preempt", "hold_s = 1\npreempt"),
        ("outside", "wan"),
        ("inside", "outside"),
        ("wan", "inside"),
        ("203.0.113.", "10.81.2.25"),
        (r#""10.1.0.1""#, &format!("{GATEWAYS:?}")),
    ]
    .iter()
    .fold(recipe.to_owned(), |text, (from, to)| text.replace(from, to));
    let lab = start("public", 2);
    let nat = OFFICE.split("[[destination_nat]]").next().unwrap();
    apply_policy_with_retry(lab.member(1), &format!("{DEFAULT_POLICY}{groups}{nat}"));
    let listener = lab.server().run(|| TcpListener::bind("0.0.0.0:7")).unwrap().unwrap();
    for node in [2, 1] {
        assign_to_node(&lab.client(), node).unwrap();
        wait_until("the server sees the address of the host's node", || {
            let _connection = connect(&lab.client(), lab.server_v4(7), WAIT_TIMEOUT).unwrap();
            listener.accept().unwrap().1.ip().to_string() == format!("10.81.2.25{node}")
        });
    }
}

fn uses_node(lab: &TestLab, host: &Netns, gateway: &str, node: u32) -> bool {
    host.ip(&format!("neighbour show {gateway}")).unwrap().contains(&mac_address(lab, node, "outside"))
}

fn mac_address(lab: &TestLab, node: u32, interface: &str) -> String {
    let link = lab.member(node).netns().ip(&format!("-br link show {interface}")).unwrap();
    link.split_whitespace().nth(2).unwrap().to_owned()
}

fn stays_on_standby(lab: &TestLab, gateway: &str) -> bool {
    (0..20).all(|_| {
        sleep(Duration::from_millis(250));
        uses_node(lab, &lab.client(), gateway, 2)
    })
}

/// Outlasts the repeats of earlier announcements, which would take the client back by themselves.
fn settle_on_standby(lab: &TestLab) {
    wait_until("the host stays on the standby", || {
        move_to_standby(lab, &lab.client());
        stays_on_standby(lab, GATEWAYS[0])
    });
}

fn move_to_standby(lab: &TestLab, host: &Netns) {
    make_active(lab, 1);
    assign_to_node(host, 2).unwrap();
    wait_until("the host uses the standby", || {
        host.ip("neighbour flush all").unwrap();
        let answers = GATEWAYS.iter().all(|it| ping_once(host, &[it]));
        sleep(Duration::from_millis(300));
        answers && GATEWAYS.iter().all(|it| uses_node(lab, host, it, 2))
    });
}

#[lab_test(repeat_after_stall)]
fn gateway_address_works_through_standby() {
    let lab = start("through", 2);
    let (host, any) = (lab.client(), "[::]:7".parse().unwrap());
    let _servers = [&host, &lab.member(1).netns()].map(|it| TcpEcho::start(it, any).unwrap());
    let assert_echo = |from: &Netns, address: &str, port| {
        let mut stream =
            connect(from, SocketAddr::new(address.parse().unwrap(), port), WAIT_TIMEOUT).unwrap();
        check_echo(&mut stream, &[7; 20_000], WAIT_TIMEOUT).unwrap();
    };
    move_to_standby(&lab, &host);
    for gateway in GATEWAYS {
        assert!(ping_once(&host, &[gateway]));
        assert_echo(&host, gateway, 7);
    }
    // The second is hairpin NAT.
    [lab.server(), lab.client()].iter().for_each(|from| assert_echo(from, "10.81.2.254", 8007));
    assert_eq!(lab.member(1).status().unwrap()["groups"][0]["sharing"][0], "node2");
    assert_eq!(lab.member(2).metrics().unwrap().sum("tidegate_group_sharing", &[]), Some(1.0));
    let explained = lab.tidegate(&["explain", "10.81.1.10"]).unwrap().stdout;
    assert!(explained.contains("to node node2"), "{explained}");

    let _own_service = TcpEcho::start(&lab.member(2).netns(), any).unwrap();
    make_active(&lab, 2);
    assert_echo(&host, GATEWAYS[0], 7);
}

fn add_balance(lab: &TestLab) {
    let policy = lab.member(1).run_checked(&["policy", "export"]).unwrap();
    apply_policy_with_retry(
        lab.member(1),
        &policy.replace("[[group]]\n", &format!("[[group]]\n{BALANCE_TOML}")),
    );
}

#[lab_test(repeat_after_stall)]
fn wireguard_works_through_standby() {
    let site = WireGuardLab::start("wgshare", "");
    add_balance(&site.lab);
    let host = site.lab.add_vpn_client_host("peer", 21).unwrap();
    move_to_standby(&site.lab, host.netns());
    let peer = site.start_peer_on(host, "peer", &[], str::to_owned);
    wait_until("the peer reaches the server", || ping_once(peer.netns(), &[SERVER_IP]));
}

#[lab_test(repeat_after_stall)]
fn app_tunnel_works_through_standby() {
    let site = GatewayLab::start("gwshare", STAFF_GROUP_TOML);
    add_balance(&site.lab);
    let host = site.lab.add_vpn_client_host("app", 21).unwrap();
    move_to_standby(&site.lab, host.netns());
    let app = site.connect_user("ann", host, &["--app", "mail"]);
    assert!(app.curl(&[&format!("{WEB_SERVER_URL}/page")]).is_some());
}
