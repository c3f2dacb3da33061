//! Tests the upgrade of sites whose zones have no `services`.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, Routing, VIRTUAL_GROUP_TOML, WITNESS};
use tidegate_lab::sys::{StopFlag, run_in};
use tidegate_lab::traffic::{EchoStreams, TcpEcho, check_echo, connect};

use crate::common::background_traffic::STREAM_PORT;
use crate::common::cluster::{apply_policy, apply_policy_with_retry, wait_converged, wait_enforced};
use crate::common::ha_pair::make_active;
use crate::common::tcp::reload_policy;
use crate::common::{TestLab, WAIT_TIMEOUT, start_lab};
use crate::node_access::{
    Probe, flush_ruleset, from_inside, from_outside, start_listeners, wait_degraded_but_ready, wait_healthy,
    wait_open,
};
use crate::services::{SSH_PORT, WEB_PORT, policy_without_services};
use crate::upgrade::release_binaries;

/// Transit connections and logins that must survive every step.
struct Users {
    streams: EchoStreams,
    logins: Vec<TcpStream>,
    new_connections: Vec<Probe>,
    _listeners: Vec<[TcpEcho; 2]>,
}

impl Users {
    fn connect(lab: &TestLab) -> Users {
        let nodes = 1..=lab.spec().nodes;
        let _listeners = nodes.clone().map(|node| start_listeners(&lab.member(node).netns())).collect();
        let probes = |port| -> Vec<Probe> {
            nodes
                .clone()
                .flat_map(|it| [from_outside(lab, it, port), from_inside(lab, it, port)].concat())
                .collect()
        };
        let log_in = |(host, address): &Probe| connect(host, *address, WAIT_TIMEOUT).unwrap();
        Users {
            streams: lab.open_streams(lab.server_v4(STREAM_PORT), 2, Duration::from_millis(20)),
            logins: probes(SSH_PORT).iter().map(log_in).collect(),
            new_connections: [probes(SSH_PORT), probes(WEB_PORT)].concat(),
            _listeners,
        }
    }

    fn assert_unaffected(&mut self, step: &str) {
        self.streams.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{step}: {error}"));
        for login in &mut self.logins {
            check_echo(login, b"uptime", WAIT_TIMEOUT)
                .unwrap_or_else(|error| panic!("{step}: {login:?}: {error}"));
        }
        wait_open(step, &self.new_connections);
    }
}

fn start_release(member: LabMember<'_>, binary: &Path) {
    member.spawn_binary(binary.to_owned()).unwrap();
    member.wait_alive(&StopFlag::default()).unwrap();
}

/// Replaces the lab's daemons with new installations of `binary` that have `policy`.
fn install_release(lab: &TestLab, binary: &Path, policy: &str) {
    for member in lab.members() {
        member.terminate().unwrap();
        let plan = member.plan();
        if plan.cluster_dir.exists() {
            fs::remove_dir_all(&plan.cluster_dir).unwrap();
        }
        let _ = fs::remove_file(plan.config_path.with_added_extension("member"));
        if plan.ports.is_some() {
            member.run_checked(&["port", "release", "--keep-rules"]).unwrap();
            flush_ruleset(member);
            fs::write(&plan.policy_path, policy).unwrap();
        }
        start_release(member, binary);
    }
}

/// Follows the manual's steps for one node of a cluster. A downgrade also releases the interfaces.
fn restart_drained(node: LabMember<'_>, binary: &Path, is_downgrade: bool) {
    node.run_checked(&["status", "--require", "redundant", "--wait", "1m"]).unwrap();
    node.run_checked(&["node", "drain"]).unwrap();
    node.terminate().unwrap();
    if is_downgrade {
        node.run_checked(&["port", "release", "--keep-rules"]).unwrap();
    }
    start_release(node, binary);
    node.run_checked(&["status", "--require", "ready", "--wait", "1m"]).unwrap();
    node.run_checked(&["node", "undrain"]).unwrap();
}

mod two_releases {
    use super::*;

    /// Fails if the first or a later start refuses the policy or closes the node, or if the missing key goes
    /// unreported.
    #[lab_test]
    #[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
    fn standalone_node_upgrades_without_services() {
        let [older, newer] = release_binaries();
        let lab = start_lab("nokey", |spec| spec.capacity = 10_000);
        let node = lab.member(1);
        install_release(&lab, &older, &policy_without_services());
        node.wait_ready(&StopFlag::default()).unwrap();
        let mut users = Users::connect(&lab);
        users.assert_unaffected("before the upgrade");

        for step in ["the upgrade", "another restart"] {
            node.terminate().unwrap();
            start_release(node, &newer);
            wait_degraded_but_ready(node, "services_missing");
            users.assert_unaffected(step);
        }

        reload_policy(&lab, DEFAULT_POLICY, "");
        wait_healthy(node);
        users.assert_unaffected("adding the key");
    }

    /// Fails if a member refuses a stored revision without the key, closes itself, or blocks the manual's steps
    /// because it is degraded. Also fails if the cluster accepts a new policy without the key.
    #[lab_test]
    #[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
    fn pair_upgrades_without_services() {
        let [older, newer] = release_binaries();
        let lab = start_lab("nokeypair", |spec| {
            (spec.nodes, spec.witness, spec.clustered, spec.capacity) = (2, true, false, 10_000);
            spec.routing = Routing::Virtual;
        });
        let nodes = [lab.member(1), lab.member(2)];
        let first_policy = policy_without_services() + VIRTUAL_GROUP_TOML;
        install_release(&lab, &older, &first_policy);
        lab.form_cluster(&StopFlag::default(), |_| ()).unwrap();
        wait_converged(&lab);
        // Only the older CLI accepts this revision.
        let second_policy = format!("{first_policy}# The second revision.\n");
        let file = nodes[0].write_file("second.toml", &second_policy).unwrap();
        let socket = nodes[0].plan().control_socket.to_str().unwrap();
        let arguments = ["--control", socket, "policy", "apply", file.to_str().unwrap()];
        let applied = run_in(Some(&lab.node()), older.to_str().unwrap(), &arguments).unwrap();
        assert!(matches!(applied.code, Some(0 | 5)), "{applied:?}");
        nodes.iter().for_each(|node| wait_enforced(*node, &second_policy));
        make_active(&lab, 1);
        let mut users = Users::connect(&lab);
        users.assert_unaffected("before the upgrade");

        for step in ["the upgrade", "another restart"] {
            for node in nodes {
                restart_drained(node, &newer, false);
                wait_degraded_but_ready(node, "services_missing");
                users.assert_unaffected(&format!("{step} of {}", node.name()));
            }
        }
        restart_drained(nodes[0], &older, true);
        users.assert_unaffected("a downgrade");
        restart_drained(nodes[0], &newer, false);
        lab.member(WITNESS).terminate().unwrap();
        start_release(lab.member(WITNESS), &newer);
        wait_converged(&lab);

        nodes[0].run_checked(&["policy", "rollback", "1"]).unwrap();
        for node in nodes {
            wait_enforced(node, &first_policy);
            wait_degraded_but_ready(node, "services_missing");
        }
        users.assert_unaffected("a rollback");
        let refused = apply_policy(nodes[0], &format!("{first_policy}# A new policy.\n"), &[]).unwrap_err();
        assert!(refused.code == Some(2) && refused.stderr.contains("`services`"), "{refused:?}");

        apply_policy_with_retry(nodes[0], &format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}"));
        nodes.into_iter().for_each(wait_healthy);
        users.assert_unaffected("adding the key");
    }
}
