//! Tests bandwidth limits with real TCP.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::traffic::connect;

use super::translated_offload::NAT64;
use crate::common::cluster::{apply_policy_with_retry, start_cluster, wait_enforced};
use crate::common::ha_pair::{active_node, make_active};
use crate::common::replication::{wait_in_sync, wait_sessions_verified};
use crate::common::{TestLab, WAIT_TIMEOUT, now, parse_ip, start_lab, wait_until};

const BURST_BYTES: usize = 320_000;

/// Returns an example of the guide. Its limited zone becomes the lab's `outside`, which has the client.
pub(crate) fn guide_example(number: usize) -> String {
    let page = include_str!("../../../../docs/operating/bandwidth.md");
    let example = page.split("```toml").nth(1 + number).unwrap().split_once("```").unwrap().0;
    example.replace("to = \"outside\"", "to = \"inside\"").replace("from = \"pupils\"", "from = \"outside\"")
}

fn policy_with_limit(keys: &str) -> String {
    let policy = DEFAULT_POLICY.replace("name = \"outside\"\n", "name = \"outside\"\nlimit = \"guests\"\n");
    format!("{policy}\n[[limit]]\nname = 'guests'\n{keys}\n")
}

/// A connection from the lab's client to its server.
pub(crate) struct Connection {
    client: TcpStream,
    server: TcpStream,
}

impl Connection {
    pub(crate) fn open(lab: &TestLab, listen: SocketAddr, target: SocketAddr) -> Connection {
        let listener = lab.server().run(|| TcpListener::bind(listen)).unwrap().unwrap();
        let client = connect(&lab.client(), target, WAIT_TIMEOUT).unwrap();
        Connection { client, server: listener.accept().unwrap().0 }
    }

    /// Returns the time that the transfer takes.
    fn transfer(&self, direction: &str, bytes: usize) -> Duration {
        let (mut from, mut to) =
            if direction == "upload" { (&self.client, &self.server) } else { (&self.server, &self.client) };
        from.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        to.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let (started, mut received) = (now(), vec![0; bytes]);
        std::thread::scope(|scope| {
            scope.spawn(move || from.write_all(&vec![7; bytes]).unwrap());
            to.read_exact(&mut received).unwrap();
        });
        assert!(received.iter().all(|it| *it == 7));
        now() - started
    }

    /// Asserts that a burst and one second of the rate arrive, but no sooner than the rate allows.
    pub(crate) fn assert_limited(&self, direction: &str, mbit_per_s: usize) {
        let elapsed = self.transfer(direction, BURST_BYTES + mbit_per_s * 125_000);
        assert!(elapsed > Duration::from_millis(950), "the {direction} took {elapsed:?}");
    }

    /// Asserts that the node forwards most of a transfer on the fast path, which no limit sees.
    pub(crate) fn assert_offloaded(&self, node: LabMember<'_>, direction: &str) {
        let bytes = |name| node.metrics().unwrap().sum(name, &[]).unwrap();
        let before = bytes("tidegate_express_bytes_total");
        self.transfer(direction, 8_000_000);
        wait_until("the fast path counts the transfer", || {
            bytes("tidegate_express_bytes_total") > before + 6e6
        });
    }
}

#[lab_test]
fn guest_network_of_the_guide_is_limited() {
    let rules = &DEFAULT_POLICY[DEFAULT_POLICY.find("[[zone]]\nname = \"inside\"").unwrap()..];
    let example = guide_example(0).replace("[[zone]]\nname = \"guests\"", "[[zone]]\nname = \"outside\"");
    let lab =
        start_lab("bwguide", |spec| (spec.policy, spec.no_fastpath_reason) = (Some(example + rules), None));
    let connection = Connection::open(&lab, lab.server_v6(7000), lab.server_v6(7000));
    connection.assert_limited("upload", 2);
    connection.assert_limited("download", 10);

    let rates = "limit guests: per source (upload 2 Mbit/s, download 10 Mbit/s), in total (upload 50 Mbit/s";
    let id = lab.sessions(&["--destination-port", "7000"]).unwrap()[0]["id"].as_str().unwrap().to_owned();
    let (from, to) = (connection.client.local_addr().unwrap().to_string(), lab.server_v6(7000).to_string());
    for command in [
        &["explain", "tcp", &from, &to][..],
        &["session", "show", &id],
        &["explain", "tcp", "10.81.1.10", "10.81.2.10:80"],
    ] {
        let output = lab.member(1).run_checked(command).unwrap();
        assert!(output.contains(rates), "{output}");
    }
    let labels = |result| [("limit", "guests"), ("direction", "download"), ("result", result)];
    assert!(lab.metric_sum("tidegate_bandwidth_limit_bytes_total", &labels("within")) > 1_500_000);
    assert!(lab.drop_count("bandwidth_limit").unwrap() > 0);
    assert_eq!(lab.metric_sum("tidegate_degraded", &[]), 0);
    assert_eq!(lab.metrics().unwrap().sum("tidegate_limit_episode_flows", &[]), None);
}

#[lab_test]
fn running_connections_follow_the_limit_through_a_crash() {
    let source_nat = "[[source_nat]]\nname = 'lan'\nfrom = 'outside'\nto = 'inside'\naddress = 'shared'\n";
    let policy =
        |keys| format!("{}{VIRTUAL_GROUP_TOML}{}{source_nat}", policy_with_limit(keys), NAT64.tables);
    let lab = start_cluster("bwpair", 2, true, |spec| {
        (spec.routing, spec.no_fastpath_reason, spec.workers) = (Routing::Virtual, None, Some(4));
        spec.policy = Some(policy("syn_flood = 1000"));
    });
    wait_in_sync(&lab);
    make_active(&lab, 1);
    let translated = SocketAddr::new(parse_ip("fd81:64::10.81.2.10"), 7001);
    let connections = [(7000, lab.server_v4(7000)), (7001, translated)]
        .map(|(port, target)| Connection::open(&lab, lab.server_v4(port), target));
    let limit_only = |keys| {
        apply_policy_with_retry(lab.member(1), &policy(keys));
        [1, 2].into_iter().for_each(|node| wait_enforced(lab.member(node), &policy(keys)));
    };
    let assert_only_limited = |node, [limited, free]: [&str; 2]| {
        for connection in &connections {
            connection.assert_limited(limited, 8);
            connection.assert_offloaded(lab.member(node), free);
        }
    };
    connections.iter().for_each(|it| it.assert_offloaded(lab.member(1), "upload"));
    limit_only("bandwidth = { upload = '8M' }");
    assert_only_limited(1, ["upload", "download"]);
    limit_only("bandwidth_per_source = { download = '8M' }");
    wait_sessions_verified(lab.member(1));
    lab.member(1).kill().unwrap();
    wait_until("node2 is active", || active_node(lab.member(2)) == Some(2));
    assert_only_limited(2, ["download", "upload"]);
}
