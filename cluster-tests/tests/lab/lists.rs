//! Tests address lists and blocks, which take effect on all nodes without a policy change.

use std::net::SocketAddr;
use std::time::Duration;

use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::{StopFlag, find_binary, run_in};
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::cluster::{probe_forwarding, short_or_soak, start_cluster};
use crate::common::dns::DnsServer;
use crate::common::lists::{DENIED_TIMEOUT, list_blocks, policy_with_list};
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, WAIT_TIMEOUT, now, parse_ip, sleep, start_lab, wait_until};

fn explain_output(lab: &TestLab, member: LabMember<'_>) -> String {
    let (client, server) = (&lab.plan().client.ipv4, lab.server_v4(7000).to_string());
    member.tidegate(&["explain", "tcp", client, &server]).unwrap().stdout
}

/// Fails if a block misses an existing connection, a node or a node's own services, needs quorum, is lost on
/// restart, or reappears after it has ended. Also fails if a block cuts off members or operators without
/// warning.
#[lab_test]
fn block_covers_all_nodes_even_without_quorum() {
    let lab = start_cluster("block", 2, true, |_| ());
    wait_in_sync(&lab);
    let (client, address, [node1, node2, witness]) =
        (lab.client(), lab.plan().client.ipv4.clone(), [1, 2, WITNESS].map(|n| lab.member(n)));
    let ssh = SocketAddr::new(parse_ip("10.81.1.2"), 22);
    let _servers = [(lab.server(), lab.server_v4(7100)), (node2.netns(), ssh)]
        .map(|(host, bind_address)| TcpEcho::start(&host, bind_address).unwrap());
    let mut stream = connect(&client, lab.server_v4(7100), WAIT_TIMEOUT).unwrap();
    let operator = connect(&client, ssh, WAIT_TIMEOUT).unwrap();
    assert_eq!(
        node1.tidegate(&["--yes", "block", "10.90.0.0/24"]).unwrap().code,
        Some(2),
        "members are there"
    );
    let refused = node2.tidegate(&["block", &address]).unwrap();
    assert!(refused.code == Some(4) && refused.stderr.contains("port 22 on node node2"), "{refused:?}");
    drop(operator);

    node1.json(&["--yes", "block", &address, "--why", "scans us"]).unwrap();
    wait_until("the connection stands", || check_echo(&mut stream, b"?", DENIED_TIMEOUT).is_err());
    wait_until("the other node's SSH is closed", || connect(&client, ssh, DENIED_TIMEOUT).is_err());
    assert!(connect(&client, lab.server_v4(7100), DENIED_TIMEOUT).is_err());
    wait_until("it is counted", || {
        lab.metric_sum("tidegate_dropped_packets_total", &[("reason", "blocked")]) > 0
    });
    assert!(explain_output(&lab, node2).contains("scans us"), "{}", explain_output(&lab, node2));
    wait_until("it is an event", || node2.tidegate(&["events"]).unwrap().stdout.contains("/32 was blocked"));
    node2.json(&["unblock", &address]).unwrap();
    wait_until("all is open again", || {
        probe_forwarding(&lab, 1) && connect(&client, ssh, DENIED_TIMEOUT).is_ok()
    });

    [node2, witness].iter().for_each(|member| member.kill().unwrap());
    assert_eq!(node1.tidegate(&["--yes", "block", &address]).unwrap().code, Some(5));
    node1.kill().unwrap();
    node1.spawn().unwrap();
    wait_until("it has kept the block", || {
        list_blocks(node1).first().is_some_and(|it| it["agreed"] == false)
    });
    wait_until("and goes by it", || explain_output(&lab, node1).contains("was blocked at"));
    [node2, witness].iter().for_each(|member| member.spawn().unwrap());
    wait_until("all agree", || {
        [node1, node2].iter().all(|it| matches!(&list_blocks(*it)[..], [block] if block["agreed"] == true))
    });
    node1.json(&["unblock", &address]).unwrap();
    node1.json(&["--yes", "block", &address, "--for", "2s"]).unwrap();
    wait_until("it ends by itself", || {
        list_blocks(node1).is_empty() && list_blocks(node2).is_empty() && probe_forwarding(&lab, 2)
    });
}

/// Fails if a DNS name in a list is not tracked, or only one node can track it. Also fails if many concurrent
/// changes disturb traffic, differ between nodes or are lost on restart. `make soak` makes 10,000 changes per
/// minute for ten minutes.
#[lab_test]
fn lists_follow_dns_and_concurrent_changes() {
    let lab = start_cluster("lists", 2, true, |spec| spec.policy = Some(policy_with_list()));
    wait_in_sync(&lab);
    let ([node1, node2], server) = ([1, 2].map(|n| lab.member(n)), lab.server());
    let show_list = |member: LabMember<'_>| member.get("/v1/lists?list=bad").unwrap_or_default();
    assert_eq!(node1.tidegate(&["list", "add", "bda", "192.0.2.1"]).unwrap().code, Some(1));

    let _echo = TcpEcho::start(&server, lab.server_v4(7100)).unwrap();
    let mut stream = connect(&lab.client(), lab.server_v4(7100), WAIT_TIMEOUT).unwrap();
    let (changes, writers, start) = (short_or_soak(400, 100_000), 40, now());
    std::thread::scope(|scope| {
        let add_entries = |writer: usize| {
            for n in (writer..changes).step_by(writers) {
                sleep((start + Duration::from_millis(6) * n as u32).saturating_duration_since(now()));
                let address = format!("172.{}.{}.{}", 16 + (n >> 16), n >> 8 & 255, n & 255);
                [node1, node2][n % 2].json(&["list", "add", "bad", &address]).unwrap();
            }
        };
        let threads: Vec<_> = (0..writers).map(|writer| scope.spawn(move || add_entries(writer))).collect();
        while !threads.iter().all(|writer| writer.is_finished()) {
            check_echo(&mut stream, b"as without", WAIT_TIMEOUT).unwrap();
            sleep(Duration::from_millis(20));
        }
    });
    println!("{changes} changes in {:?}", now() - start);
    node2.kill().unwrap();
    node2.start(&StopFlag::default()).unwrap();
    wait_until("both have all", || {
        show_list(node1)["lists"][0]["entries"] == changes && show_list(node1) == show_list(node2)
    });
    assert!(!node1.tidegate(&["cluster", "history"]).unwrap().stdout.contains("address lists"));

    let dns = DnsServer::start(&lab, "192.0.2.1");
    node2.json(&["list", "replace", "bad", "pc.example"]).unwrap();
    wait_until("the name has its address", || show_list(node2).to_string().contains("192.0.2.1"));
    node1.kill().unwrap();
    dns.set_address(&lab.plan().client.ipv4);
    wait_until("the next node follows it", || {
        explain_output(&lab, node2).contains("matches pc.example in list bad")
    });
    assert!(show_list(node2).to_string().contains("192.0.2.1"), "the old address stays");
    wait_until("the connection stands", || check_echo(&mut stream, b"?", DENIED_TIMEOUT).is_err());
}

/// Fails if the packaged feed does not fill a list, or if a failed download empties it. Also fails if
/// a standalone node loses its lists when it restarts or creates a cluster.
#[lab_test]
fn downloaded_list_survives_failures_and_restarts() {
    let lab = start_lab("weblist", |spec| spec.policy = Some(policy_with_list()));
    let node = lab.member(1);
    let publish_and_fetch = |text: Option<&str>| {
        let command = text.map_or("false".to_owned(), |text| format!("printf {text:?}"));
        let feed = node.write_file("bad.conf", &format!("COMMAND='{command}'")).unwrap();
        let binary = find_binary("tidegate", "TIDEGATE_BIN").unwrap();
        let path = format!("PATH={}:/usr/bin:/bin", binary.parent().unwrap().display());
        let control = format!("TIDEGATE_CONTROL={}", node.plan().control_socket.display());
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/feeds/update-feed");
        run_in(None, "env", &[&path, &control, script, feed.to_str().unwrap()]).unwrap()
    };
    let list = format!("; of today\r\n{}/32 ; SBL1\r\n", lab.plan().client.ipv4);
    assert_eq!(publish_and_fetch(Some(&list)).stdout, "list bad has 1 entry now\n");
    assert_eq!(publish_and_fetch(Some(&list)).stdout, "list bad has 1 entry (unchanged)\n");
    for bad_content in [Some("<html>Too many requests"), Some(""), None] {
        assert!(!publish_and_fetch(bad_content).success, "{bad_content:?}");
    }
    node.kill().unwrap();
    node.start(&StopFlag::default()).unwrap();
    let _echo = TcpEcho::start(&lab.server(), lab.server_v4(7100)).unwrap();
    assert!(connect(&lab.client(), lab.server_v4(7100), DENIED_TIMEOUT).is_err());
    node.json(&["cluster", "init", "--name", "edge", "--address", "127.0.0.1"]).unwrap();
    let local_lists_path = node.plan().cluster_dir.join("lists.json");
    wait_until("the cluster has the list", || {
        !std::fs::read_to_string(&local_lists_path).unwrap().contains("bad")
    });
    assert!(explain_output(&lab, node).contains("in list bad"), "{}", explain_output(&lab, node));
    node.json(&["--yes", "list", "replace", "bad"]).unwrap();
    connect(&lab.client(), lab.server_v4(7100), WAIT_TIMEOUT).unwrap();
}
