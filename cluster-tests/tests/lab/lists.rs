//! Tests address lists and blocks, which take effect on all nodes without a policy change.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, WITNESS};
use tidegate_lab::sys::{Stop, find_binary, run_in, write_file};
use tidegate_lab::traffic::{TcpEcho, connect, exchange};

use crate::common::cluster::{cluster, forwards, length};
use crate::common::repl::wait_in_sync;
use crate::common::{PATIENCE, TestLab, ip, lab, now, pause, until};

/// Timeout for attempts that should fail, because denied traffic gets no reply.
const SHORT: Duration = Duration::from_millis(500);

/// Returns the default policy, preceded by a rule that denies sources in the address list `bad`.
fn with_list() -> String {
    let list = "[[address_list]]\nname = \"bad\"\ndns = \"10.81.2.10\"\n[[rule]]\nname = \"bad\"\nfrom = \"any\"\nto = \"any\"\n\
                source = \"bad\"\ndestination = \"any\"\napplication = \"any\"\naction = \"deny\"\n";
    format!("{list}{DEFAULT_POLICY}")
}

fn explained(lab: &TestLab, member: LabMember<'_>) -> String {
    let (client, server) = (&lab.plan().client.ipv4, lab.server_v4(7000).to_string());
    member.tidegate(&["explain", "tcp", client, &server]).unwrap().stdout
}

fn blocks(member: LabMember<'_>) -> Vec<Value> {
    member.json(&["block"]).map_or(Vec::new(), |it| it["blocks"].as_array().unwrap().clone())
}

/// Fails if a block misses an existing connection, a node or a node's own services, needs quorum, is lost on
/// restart, or reappears after it has ended. Also fails if a block cuts off members or operators without
/// warning.
#[lab_test]
fn a_block_holds_on_all_nodes_also_without_a_quorum() {
    let lab = cluster("block", 2, true, |_| ());
    wait_in_sync(&lab);
    let (client, address, [one, two, witness]) =
        (lab.client(), lab.plan().client.ipv4.clone(), [1, 2, WITNESS].map(|n| lab.at(n)));
    let ssh = SocketAddr::new(ip("10.81.1.2"), 22);
    let _programs = [(lab.server(), lab.server_v4(7100)), (two.netns(), ssh)]
        .map(|(host, at)| TcpEcho::start(&host, at).unwrap());
    let mut live = connect(&client, lab.server_v4(7100), PATIENCE).unwrap();
    let operator = connect(&client, ssh, PATIENCE).unwrap();
    assert_eq!(one.tidegate(&["--yes", "block", "10.90.0.0/24"]).unwrap().code, Some(2), "members are there");
    let refused = two.tidegate(&["block", &address]).unwrap();
    assert!(refused.code == Some(4) && refused.stderr.contains("port 22 on node node2"), "{refused:?}");
    drop(operator);

    one.json(&["--yes", "block", &address, "--why", "scans us"]).unwrap();
    until("the connection stands", || exchange(&mut live, b"?", SHORT).is_err());
    until("the other node's SSH is closed", || connect(&client, ssh, SHORT).is_err());
    assert!(connect(&client, lab.server_v4(7100), SHORT).is_err());
    until("it is counted", || lab.sum("tidegate_dropped_packets_total", &[("reason", "blocked")]) > 0);
    assert!(explained(&lab, two).contains("scans us"), "{}", explained(&lab, two));
    until("it is an event", || two.tidegate(&["events"]).unwrap().stdout.contains("/32 was blocked"));
    two.json(&["unblock", &address]).unwrap();
    until("all is open again", || forwards(&lab, 1) && connect(&client, ssh, SHORT).is_ok());

    [two, witness].iter().for_each(|member| member.kill().unwrap());
    assert_eq!(one.tidegate(&["--yes", "block", &address]).unwrap().code, Some(5));
    one.kill().unwrap();
    one.spawn().unwrap();
    until("it has kept the block", || blocks(one).first().is_some_and(|it| it["agreed"] == false));
    until("and goes by it", || explained(&lab, one).contains("was blocked at"));
    [two, witness].iter().for_each(|member| member.spawn().unwrap());
    until("all agree", || {
        [one, two].iter().all(|it| matches!(&blocks(*it)[..], [block] if block["agreed"] == true))
    });
    one.json(&["unblock", &address]).unwrap();
    one.json(&["--yes", "block", &address, "--for", "2s"]).unwrap();
    until("it ends by itself", || blocks(one).is_empty() && blocks(two).is_empty() && forwards(&lab, 2));
}

/// Fails if a DNS name in a list is not tracked, or only one node can track it. Also fails if many concurrent
/// changes disturb traffic, differ between nodes or are lost on restart. `make soak` makes 10,000 changes per
/// minute for ten minutes.
#[lab_test]
fn lists_follow_names_and_many_changes() {
    let lab = cluster("lists", 2, true, |spec| spec.policy = Some(with_list()));
    wait_in_sync(&lab);
    let ([one, two], server) = ([1, 2].map(|n| lab.at(n)), lab.server());
    let shown = |member: LabMember<'_>| member.json(&["list", "show", "bad"]).unwrap_or_default();
    assert_eq!(one.tidegate(&["list", "add", "bda", "192.0.2.1"]).unwrap().code, Some(1));

    let _echo = TcpEcho::start(&server, lab.server_v4(7100)).unwrap();
    let mut live = connect(&lab.client(), lab.server_v4(7100), PATIENCE).unwrap();
    let (changes, writers, begun) = (length(400, 100_000), 40, now());
    std::thread::scope(|scope| {
        let write = |writer: usize| {
            for n in (writer..changes).step_by(writers) {
                pause((begun + Duration::from_millis(6) * n as u32).saturating_duration_since(now()));
                let address = format!("172.{}.{}.{}", 16 + (n >> 16), n >> 8 & 255, n & 255);
                [one, two][n % 2].json(&["list", "add", "bad", &address]).unwrap();
            }
        };
        let all: Vec<_> = (0..writers).map(|writer| scope.spawn(move || write(writer))).collect();
        while !all.iter().all(|writer| writer.is_finished()) {
            exchange(&mut live, b"as without", PATIENCE).unwrap();
            pause(Duration::from_millis(20));
        }
    });
    println!("{changes} changes in {:?}", now() - begun);
    two.kill().unwrap();
    two.start(&Stop::default()).unwrap();
    until("both have all", || shown(one)["lists"][0]["entries"] == changes && shown(one) == shown(two));
    assert!(!one.tidegate(&["cluster", "history"]).unwrap().stdout.contains("address lists"));

    let (dns, named, ended) = (
        server.run(|| UdpSocket::bind(lab.server_v4(53))).unwrap().unwrap(),
        Mutex::new([192, 0, 2, 1]),
        AtomicBool::new(false),
    );
    dns.set_read_timeout(Some(SHORT)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let end = now() + 3 * PATIENCE;
            while !ended.load(Ordering::Relaxed) && now() < end {
                answer(&dns, *named.lock().unwrap());
                pause(Duration::from_millis(5));
            }
        });
        two.json(&["list", "replace", "bad", "pc.example"]).unwrap();
        until("the name has its address", || shown(two).to_string().contains("192.0.2.1"));
        one.kill().unwrap();
        *named.lock().unwrap() = lab.plan().client.ipv4.parse::<std::net::Ipv4Addr>().unwrap().octets();
        until("the next node follows it", || explained(&lab, two).contains("matches pc.example in list bad"));
        ended.store(true, Ordering::Relaxed);
    });
    assert!(shown(two).to_string().contains("192.0.2.1"), "the old address stays");
    until("the connection stands", || exchange(&mut live, b"?", SHORT).is_err());
}

/// Answers one DNS query. Every name has the A record `address` with a TTL of 1 s, and no AAAA record.
fn answer(socket: &UdpSocket, address: [u8; 4]) {
    let mut question = [0; 512];
    let Ok((length, from)) = socket.recv_from(&mut question) else { return };
    let mut answer = question[..length].to_vec();
    answer[2] |= 0x80;
    if answer.ends_with(&[0, 1, 0, 1]) {
        answer[7] = 1;
        answer.extend([&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4][..], &address].concat());
    }
    socket.send_to(&answer, from).unwrap();
}

/// Fails if the command in the manual does not fill a list, or if a failed download empties it. Also fails if
/// a standalone node loses its lists when it restarts or creates a cluster.
#[lab_test]
fn a_list_from_the_web_outlives_failed_downloads_and_restarts() {
    let lab = lab("weblist", |spec| spec.policy = Some(with_list()));
    let node = lab.at(1);
    let page = include_str!("../../../docs/operating/lists.md");
    let script = page
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=/bin/sh -c '")?.strip_suffix('\''))
        .unwrap();
    let published = node.file("published", "").unwrap();
    let fetch = |text: Option<&str>| {
        text.map_or_else(
            || std::fs::remove_file(&published).unwrap(),
            |text| write_file(&published, text).unwrap(),
        );
        let tidegate = format!(
            "{} --control {}",
            find_binary("tidegate", "TIDEGATE_BIN").unwrap().display(),
            node.plan().control.display()
        );
        let script = script.replace("scanners", "bad").replace("tidegate", &tidegate);
        let script =
            script.replace("https://lists.example.net/drop.txt", &format!("file://{}", published.display()));
        let folder = format!("RUNTIME_DIRECTORY={}", published.parent().unwrap().display());
        run_in(None, "env", &[&folder, "sh", "-c", &script.replace("$$", "$")]).unwrap()
    };
    let list = format!("; of today\r\n{}/32 ; SBL1\r\n", lab.plan().client.ipv4);
    assert_eq!(fetch(Some(&list)).stdout, "list bad has 1 entry now\n");
    assert_eq!(fetch(Some(&list)).stdout, "list bad has 1 entry (unchanged)\n");
    for failed in [Some("<html>Too many requests"), Some(""), None] {
        assert!(!fetch(failed).success, "{failed:?}");
    }
    node.kill().unwrap();
    node.start(&Stop::default()).unwrap();
    let _echo = TcpEcho::start(&lab.server(), lab.server_v4(7100)).unwrap();
    assert!(connect(&lab.client(), lab.server_v4(7100), SHORT).is_err());
    node.json(&["cluster", "init", "--name", "edge", "--address", "127.0.0.1"]).unwrap();
    let own = node.plan().cluster_dir.join("lists.json");
    until("the cluster has the list", || !std::fs::read_to_string(&own).unwrap().contains("bad"));
    assert!(explained(&lab, node).contains("in list bad"), "{}", explained(&lab, node));
    node.json(&["--yes", "list", "replace", "bad"]).unwrap();
    connect(&lab.client(), lab.server_v4(7100), PATIENCE).unwrap();
}
