//! Tests what a node accepts in each state of its life, from its first start to its removal from a cluster.

use std::fs;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use tempfile::TempDir;
use tidegate_lab::lab::{Forwarder, LabMember, Routing, VIRTUAL_GROUP_TOML};
use tidegate_lab::sys::{StopFlag, find_binary, run_in};

use crate::common::cluster::{
    apply_policy, cluster_view, wait_converged, wait_enforced, wait_non_member_state,
};
use crate::common::ha_pair::{active_node, make_active};
use crate::common::{TestLab, sleep, start_lab, wait_until};
use crate::node_access::{
    Probe, assert_closed, edit_config, flush_ruleset, from_inside, from_outside, start_listeners,
    wait_access, wait_open,
};
use crate::services::{SSH_PORT, WEB_PORT, policy_with_services};

const BOOT_UNIT: &str = include_str!("../../../deploy/systemd/tidegate-services.service");
/// Longer than a daemon waits for a policy after its start.
const PAST_POLICY_WAIT: Duration = Duration::from_secs(22);

/// The lists that node 2 must enforce. Node 1 always has those of the policy.
#[derive(Clone, Copy, PartialEq)]
enum Lists {
    /// SSH, ping and cluster traffic from every zone.
    NewNode,
    /// SSH only from the inside.
    Policy,
}

/// The event that leads to a state.
enum Event {
    /// An action during which the node must not open even briefly.
    Action(fn(&Site)),
    /// Node 2 boots, and its daemon does not start.
    Boot,
}

const STATES: &[(&str, Lists, Event)] = {
    use Event::{Action, Boot};
    use Lists::{NewNode, Policy};
    &[
        ("waiting to join", NewNode, Action(Site::wait_for_boot_script)),
        ("new, after the boot unit", NewNode, Boot),
        ("new, restarted", NewNode, Action(|site| site.start(2))),
        ("joined", Policy, Action(Site::join)),
        ("standby", Policy, Action(|site| make_active(&site.lab, 1))),
        ("active", Policy, Action(|site| make_active(&site.lab, 2))),
        ("drained", Policy, Action(Site::drain)),
        ("undrained", Policy, Action(|site| site.run(2, &["node", "undrain"]))),
        ("stopped", Policy, Action(|site| site.stop(2))),
        ("after the boot unit", Policy, Boot),
        ("restarted", Policy, Action(Site::return_to_cluster)),
        ("killed", Policy, Action(|site| site.lab.member(2).kill().unwrap())),
        ("restarted after the crash", Policy, Action(Site::return_to_cluster)),
        ("zone renamed", Policy, Action(|site| site.apply(&policy_with_renamed_zone()))),
        ("zone renamed, after the boot unit", Policy, Boot),
        ("zone renamed, restarted", Policy, Action(Site::return_to_cluster)),
        ("zone restored", Policy, Action(|site| site.apply(&policy()))),
        ("removed", Policy, Action(Site::remove)),
        ("removed, after the boot unit", Policy, Boot),
        ("waiting to rejoin", Policy, Action(Site::prepare_to_rejoin)),
        ("waiting to rejoin, after the boot unit", Policy, Boot),
        ("waiting to rejoin, restarted", Policy, Action(|site| site.start(2))),
        ("rejoined", Policy, Action(Site::join)),
        ("fenced", Policy, Action(Site::fence_voter)),
    ]
};

fn policy() -> String {
    policy_with_services(r#"["ping"]"#, r#"["ssh", "ping"]"#) + VIRTUAL_GROUP_TOML
}

/// Returns a policy without the zone that `node.toml` gives the outside port.
fn policy_with_renamed_zone() -> String {
    policy().replace("name = \"outside\"", "name = \"wan\"").replace("from = \"outside\"", "from = \"wan\"")
}

/// Two nodes, each with a private `/var/lib`, because only a daemon with the default state directory saves the
/// boot script.
struct Site {
    lab: TestLab,
    /// The scripts that start the daemons. The lab's own directory is in `/run`, which may be mounted `noexec`.
    launchers: TempDir,
}

impl Site {
    /// Builds the network, and starts no daemon. Only node 1 has a policy file.
    fn new() -> Site {
        let lab = start_lab("life", |spec| {
            (spec.nodes, spec.capacity, spec.forwarder) = (2, 10_000, Forwarder::External);
            (spec.routing, spec.policy) = (Routing::Virtual, Some(policy()));
        });
        let site = Site { lab, launchers: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap() };
        let binary = find_binary("tidegate", "TIDEGATE_BIN").unwrap();
        for node in site.lab.members() {
            let state = state_directory(node);
            create_private_directory(&state);
            edit_config(node, node.plan().cluster_dir.to_str().unwrap(), "/var/lib/tidegate");
            let script = format!(
                "#!/bin/sh\nexec unshare --mount --propagation private \
                 sh -c 'mount --no-mtab --bind \"$0\" /var/lib && exec \"$@\"' '{}' '{}' \"$@\"\n",
                state.parent().unwrap().display(),
                binary.display()
            );
            let launcher = site.launchers.path().join(node.name());
            fs::write(&launcher, script).unwrap();
            fs::set_permissions(&launcher, fs::Permissions::from_mode(0o700)).unwrap();
        }
        edit_config(site.lab.member(2), "\npolicy = ", "\n# policy = ");
        site
    }

    fn start(&self, number: u32) {
        let node = self.lab.member(number);
        node.spawn_binary(self.launchers.path().join(node.name())).unwrap();
        node.wait_alive(&StopFlag::default()).unwrap();
    }

    fn stop(&self, number: u32) {
        self.lab.member(number).terminate().unwrap();
    }

    fn run(&self, number: u32, arguments: &[&str]) {
        self.lab.member(number).run_checked(arguments).unwrap();
    }

    fn apply(&self, policy: &str) {
        wait_until("the policy is accepted", || apply_policy(self.lab.member(1), policy, &["--yes"]).is_ok());
        self.lab.members().for_each(|node| wait_enforced(node, policy));
    }

    fn wait_for_boot_script(&self) {
        let script = state_directory(self.lab.member(2)).join("services.nft");
        wait_until("the boot script is saved", || script.exists());
    }

    fn join(&self) {
        let node = self.lab.member(2);
        node.join_cluster(&self.lab.member(1).create_token(node).unwrap()).unwrap();
        wait_converged(&self.lab);
    }

    fn return_to_cluster(&self) {
        self.start(2);
        wait_converged(&self.lab);
    }

    fn drain(&self) {
        let node = self.lab.member(2);
        wait_until("the node is drained", || node.tidegate(&["node", "drain"]).unwrap().success);
        wait_until("node 1 is active", || active_node(node) == Some(1));
    }

    fn remove(&self) {
        self.run(1, &["cluster", "remove", "node2", "--yes"]);
        wait_non_member_state(self.lab.member(2), "removed");
    }

    /// Follows the manual's steps for rejoining, up to `cluster join`.
    fn prepare_to_rejoin(&self) {
        let state = state_directory(self.lab.member(2));
        let old_state = state.with_extension("old");
        fs::rename(&state, &old_state).unwrap();
        create_private_directory(&state);
        for name in fs::read_dir(&old_state).unwrap().map(|entry| entry.unwrap().file_name()) {
            if name.to_string_lossy().starts_with("services") {
                fs::copy(old_state.join(&name), state.join(&name)).unwrap();
            }
        }
        self.start(2);
        sleep(PAST_POLICY_WAIT);
    }

    /// Recovers the cluster without its only voter, which then returns.
    fn fence_voter(&self) {
        let view = cluster_view(self.lab.member(1)).unwrap();
        let is_voter =
            view["members"].as_array().unwrap().iter().any(|it| it["node"] == "node1" && it["votes"] == true);
        let (voter, survivor) = if is_voter { (1, 2) } else { (2, 1) };
        self.lab.member(voter).kill().unwrap();
        wait_until("the cluster recovers", || {
            self.lab.member(survivor).tidegate(&["cluster", "recover", "--force", "--yes"]).unwrap().success
        });
        self.start(voter);
        wait_non_member_state(self.lab.member(voter), "fenced");
    }

    /// Stops node 2, removes its rules, and runs the boot unit's command.
    fn boot(&self) {
        let node = self.lab.member(2);
        if !node.has_exited() {
            self.stop(2);
        }
        flush_ruleset(node);
        wait_open("without rules", &from_outside(&self.lab, 2, WEB_PORT));
        let command = BOOT_UNIT.lines().find_map(|line| line.strip_prefix("ExecStart=/bin/sh -c '")).unwrap();
        let command = command.strip_suffix('\'').unwrap().replace("$$", "$");
        let rules = format!("RULES={}", state_directory(node).join("services.nft").display());
        let socket = format!("SOCKET={}", node.plan().control_socket.display());
        let output = run_in(Some(&node.netns()), "env", &[&rules, &socket, "sh", "-c", &command]).unwrap();
        assert!(output.success, "{output:?}");
    }

    /// Returns the probes that must connect, and those that must not.
    fn probes(&self, lists: Lists) -> (Vec<Probe>, Vec<Probe>) {
        let (mut open, mut closed) = (Vec::new(), Vec::new());
        for node in [1, 2] {
            open.extend(from_inside(&self.lab, node, SSH_PORT));
            closed.extend(from_inside(&self.lab, node, WEB_PORT));
            closed.extend(from_outside(&self.lab, node, WEB_PORT));
            let is_new = node == 2 && lists == Lists::NewNode;
            (if is_new { &mut open } else { &mut closed }).extend(from_outside(&self.lab, node, SSH_PORT));
        }
        (open, closed)
    }
}

/// Returns the directory that the node's daemon sees as `/var/lib/tidegate`.
fn state_directory(node: LabMember<'_>) -> PathBuf {
    node.plan().dir.join("lib/tidegate")
}

fn create_private_directory(path: &Path) {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).unwrap();
}

/// Fails if a node without a policy, or without the zone of a port, accepts more than its last confirmed policy did,
/// if a new node accepts more than SSH, or if any state locks out the operator.
#[lab_test]
fn node_stays_closed_in_every_state() {
    let site = Site::new();
    let _listeners = [1, 2].map(|node| start_listeners(&site.lab.member(node).netns()));
    wait_open("before the first start", &site.probes(Lists::Policy).1);
    site.start(1);
    site.start(2);
    let (open, mut closed) = site.probes(Lists::NewNode);
    wait_access("new", &open, &closed);
    site.lab.member(1).init_cluster("life").unwrap();

    for (state, lists, event) in STATES {
        eprintln!("next state: {state}");
        match event {
            Event::Boot => site.boot(),
            Event::Action(action) => std::thread::scope(|scope| {
                let change = scope.spawn(|| action(&site));
                while !change.is_finished() {
                    assert_closed(&format!("on the way to `{state}`"), &closed);
                }
            }),
        }
        let (open, now_closed) = site.probes(*lists);
        if now_closed == closed {
            wait_open(state, &open);
            assert_closed(state, &closed);
        } else {
            closed = now_closed;
            wait_access(state, &open, &closed);
        }
    }
}
