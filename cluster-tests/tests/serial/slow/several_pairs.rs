//! Tests the policy, the routes and the deployment script of `docs/operating/several-pairs.md`.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};
use tidegate_lab::ecmp::PairsSite;
use tidegate_lab::sys::{StopFlag, find_binary};

use crate::common::cluster::{apply_policy, cluster_view, wait_members_converged};
use crate::common::{TestLab, WAIT_TIMEOUT, start_lab, wait_until};

const CAPACITY: usize = 1_000;
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/pairs/apply-policy");

const MANUAL_PAGE: &str = include_str!("../../../../docs/operating/several-pairs.md");

/// Both ends of a TCP connection.
type Connection = [TcpStream; 2];

fn start_clusters(test_name: &str, clusters: &[&[u32]]) -> TestLab {
    let lab = start_lab(test_name, |spec| {
        (spec.nodes, spec.clustered, spec.capacity) = (4, false, CAPACITY as u32);
        (spec.second_cluster_address, spec.ready_file) = (true, true);
        spec.policy = Some(PairsSite::policy().unwrap());
    });
    for nodes in clusters {
        let founder = lab.member(nodes[0]);
        founder.init_cluster(founder.name()).unwrap();
        for member in nodes[1..].iter().map(|number| lab.member(*number)) {
            member.join_cluster(&founder.create_token(member).unwrap()).unwrap();
        }
        wait_members_converged(&lab, nodes);
        founder.run_checked(&["status", "--require", "ready", "--wait", "30s"]).unwrap();
    }
    lab
}

fn listen(site: &PairsSite, port: u16) -> TcpListener {
    site.remote_host.run(|| TcpListener::bind(("198.51.100.1", port))).unwrap().unwrap()
}

/// Even numbers connect from the first pair's prefix, and odd ones from the second pair's.
fn connect(site: &PairsSite, server: &TcpListener, number: usize) -> Option<Connection> {
    let source = SocketAddr::from(([10, 2, (number % 2) as u8, (10 + number / 2 % 10) as u8], 0));
    let client = site.inside_host.run(|| Socket::new(Domain::IPV4, Type::STREAM, None)).unwrap().unwrap();
    client.bind(&source.into()).unwrap();
    client.connect_timeout(&server.local_addr().unwrap().into(), Duration::from_millis(3_500)).ok()?;
    Some([client.into(), server.accept().unwrap().0])
}

fn assert_all_work(connections: &[Connection]) {
    for (from, to) in [(0, 1), (1, 0)] {
        for ends in connections {
            (&ends[from]).write_all(b"x").unwrap();
            ends[to].set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            (&ends[to]).read_exact(&mut [0]).unwrap();
        }
    }
}

/// Opens connections for 1.8 tables, and stops at the first that is refused.
fn fill(site: &PairsSite) -> Vec<Connection> {
    let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit).unwrap();
    let server = listen(site, 7000);
    (0..CAPACITY * 18 / 10).map_while(|number| connect(site, &server, number)).collect()
}

#[lab_test]
fn two_pairs_outgrow_one_table_and_survive_a_loss_in_each() {
    let (lab, stop) = (start_clusters("pairs", &[&[1, 2], &[3, 4]]), StopFlag::default());
    let site = PairsSite::start(&lab, &stop).unwrap();
    let connections = fill(&site);
    assert_eq!(connections.len(), CAPACITY * 18 / 10);
    assert_all_work(&connections);
    for node in [1, 4] {
        lab.member(node).kill().unwrap();
    }
    site.wait_routed(&[2, 3]).unwrap();
    assert_all_work(&connections);
}

#[lab_test]
fn one_cluster_of_four_nodes_refuses_the_excess() {
    let (lab, stop) = (start_clusters("pairsone", &[&[1, 2, 3, 4]]), StopFlag::default());
    let count = fill(&PairsSite::start(&lab, &stop).unwrap()).len();
    assert!((CAPACITY * 9 / 10..CAPACITY * 11 / 10).contains(&count), "{count} connections");
}

/// Runs `command` with a stand-in for `ssh`, which fails for the command lines that match the shell pattern `failing`.
/// Returns its output and its errors.
fn run_with_ssh(lab: &TestLab, command: &mut Command, failing: &str) -> Result<String, String> {
    let sockets: String = lab
        .members()
        .map(|it| format!("{}) socket={} ;;\n", it.name(), it.plan().control_socket.display()))
        .collect();
    let ssh = format!(
        "#!/bin/sh\ncase $* in {failing}) exit 255 ;; esac\ncase $1 in {sockets} esac\nshift\n\
         tidegate() {{ {} --control $socket \"$@\"; }}\neval \"$*\"\n",
        find_binary("tidegate", "TIDEGATE_BIN").unwrap().display()
    );
    let ssh = lab.member(1).write_file("ssh", &ssh).unwrap();
    std::fs::set_permissions(&ssh, PermissionsExt::from_mode(0o755)).unwrap();
    let directory = ssh.parent().unwrap();
    command.current_dir(directory).env("PATH", format!("{}:/usr/bin:/bin", directory.display()));
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() { Ok(text) } else { Err(text) }
}

fn deploy(lab: &TestLab, policy: &str, confirm_within: &str, failing: &str) -> Result<String, String> {
    let mut command = Command::new(SCRIPT);
    command.arg(lab.member(1).write_file("next.toml", policy).unwrap()).args(["node2,node1", "node4,node3"]);
    run_with_ssh(lab, command.env("CONFIRM_WITHIN", confirm_within).env("CHECK", "true"), failing)
}

#[lab_test]
fn new_pair_gets_the_lists_and_blocks() {
    let lab = start_clusters("pairsnew", &[&[1, 2], &[3, 4]]);
    let (old, new) = (lab.member(1), lab.member(3));
    let policy = PairsSite::policy().unwrap() + "[[address_list]]\nname = \"scanners\"\n";
    old.run_checked(&["list", "replace", "scanners", "198.51.100.8", "--undeclared"]).unwrap();
    old.run_checked(&["block", "198.51.100.7"]).unwrap();
    old.run_checked(&["block", "198.51.100.9", "--for", "1h"]).unwrap();
    for (recipe, block_count) in [("A new pair has empty lists", 1), ("With redundancy groups, do not", 2)] {
        let output = deploy(&lab, &policy, "1m", "nothing").unwrap();
        assert!(output.contains("list scanners is empty") && output.ends_with(": node4,node3\n"), "{output}");
        let commands = MANUAL_PAGE.split_once(recipe).unwrap().1.split("```").nth(1).unwrap();
        let commands = commands["sh".len()..].replace("ssh a1", "ssh node1").replace("ssh b1", "ssh node3");
        run_with_ssh(&lab, Command::new("sh").args(["-ec", &commands]), "nothing").unwrap();
        assert!(!deploy(&lab, &policy, "1m", "nothing").unwrap().contains("is empty on only"));
        assert_eq!(new.tidegate(&["list", "show", "scanners"]).unwrap().stdout.trim(), "198.51.100.8/32");
        let blocks = new.tidegate(&["block", "-o", "json"]).unwrap().stdout;
        assert_eq!(blocks.matches("198.51.100.").count(), block_count, "{blocks}");
        assert_eq!(blocks.matches("\"left_s\": null").count(), 1, "{blocks}");
        new.run_checked(&["list", "remove", "scanners", "198.51.100.8", "--yes"]).unwrap();
        new.run_checked(&["unblock", "198.51.100.7"]).unwrap();
    }
}

#[lab_test]
fn script_changes_all_pairs_or_none() {
    let (lab, stop) = (start_clusters("pairsapply", &[&[1, 2], &[3, 4]]), StopFlag::default());
    let site = PairsSite::start(&lab, &stop).unwrap();
    let servers = [7001, 7002].map(|port| listen(&site, port));
    let [only_first, only_second] = [7001, 7002].map(|port| {
        PairsSite::policy()
            .unwrap()
            .replace("application = \"any\"", &format!("application = \"tcp/{port}\""))
    });
    // Returns the server that each pair's hosts reach.
    let reached =
        || [0, 1].map(|pair| servers.iter().position(|server| connect(&site, server, pair).is_some()));
    let is_settled =
        || [1, 3].iter().all(|it| cluster_view(lab.member(*it)).unwrap()["policy"]["pending"].is_null());
    let second_pair_fails = "node[34]*--confirm-within*";

    lab.member(2).kill().unwrap();
    site.wait_routed(&[1, 3, 4]).unwrap();
    deploy(&lab, &only_first, "1m", "nothing").unwrap();
    assert!(
        is_settled() && connect(&site, &servers[1], 0).is_none() && connect(&site, &servers[1], 1).is_none()
    );

    let open = [0, 1].map(|pair| connect(&site, &servers[0], pair).unwrap());
    let error = deploy(&lab, &only_second, "8s", second_pair_fails).unwrap_err();
    assert!(error.contains("rolls back") && connect(&site, &servers[1], 0).is_some(), "{error}");
    wait_until("the first pair rolls back", is_settled);
    assert_all_work(&open);
    assert_eq!(reached(), [Some(0); 2]);

    deploy(&lab, &only_second, "1m", second_pair_fails).unwrap_err();
    deploy(&lab, &only_second, "1m", "nothing").unwrap();
    assert!(is_settled(), "the retry has left a revision unconfirmed");
    let open = [0, 1].map(|pair| connect(&site, &servers[1], pair).unwrap());
    assert_eq!(deploy(&lab, &only_second, "1m", "nothing").unwrap().matches("unchanged").count(), 2);
    assert_all_work(&open);

    apply_policy(
        lab.member(3),
        &format!("{only_second}# A colleague's change\n"),
        &["--confirm-within", "1m"],
    )
    .unwrap();
    assert!(deploy(&lab, &only_first, "1m", "nothing").unwrap_err().contains("awaits confirmation"));
    assert_eq!(reached(), [Some(1); 2]);

    lab.member(3).run_checked(&["policy", "confirm"]).unwrap();
    let error = deploy(&lab, &only_first, "15s", "node[34]*policy?confirm*").unwrap_err();
    assert!(error.ends_with(": node4,node3\n"), "{error}");
    wait_until("the second pair rolls back", is_settled);
    assert_eq!(reached(), [Some(0), Some(1)]);
}
