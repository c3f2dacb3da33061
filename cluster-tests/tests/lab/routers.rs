//! Tests the manual's recipes, verbatim, for routing daemons that announce routes only while the node can
//! forward.
//!
//! The client acts as the router and runs BIRD. It and node 1 have the addresses used in the manual.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tidegate_lab::sys::{StopFlag, run_in};

use crate::common::cluster::start_cluster;
use crate::common::gateway::ChildGuard;
use crate::common::replication::wait_in_sync;
use crate::common::unpacked::UnpackedPackages;
use crate::common::{TestLab, wait_until};

const MANUAL_PAGE: &str = include_str!("../../../docs/operating/active-active.md");
const FOLLOW_READY_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/routers/follow-ready");
const ROUTER_BIRD_CONFIG: &str = "router id 10.81.1.10; protocol device {}\n\
    protocol bgp node { local as 65000; neighbor 10.81.1.1 as 65001; connect delay time 1; connect retry time 1;\n\
    error wait time 1, 2; ipv4 { import all; export none; }; }\n";

/// Returns the code blocks that follow `heading` in the manual page.
fn code_blocks_after(heading: &str) -> impl Iterator<Item = &'static str> {
    let blocks = MANUAL_PAGE.split_once(heading).unwrap().1.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').unwrap().1)
}

/// An HA pair and the router. Only node 1 writes the readiness file.
struct RoutedLab {
    processes: Vec<ChildGuard>,
    programs: UnpackedPackages,
    lab: TestLab,
}

impl RoutedLab {
    fn start(test: &str) -> RoutedLab {
        let programs = UnpackedPackages::find("routers");
        let lab = start_cluster(test, 2, false, |_| ());
        let mut fixture = RoutedLab { processes: Vec::new(), programs, lab };
        let node = fixture.lab.member(1);
        let readiness_config = code_blocks_after("## BGP routers")
            .next()
            .unwrap()
            .replace("/run/tidegate/ready", &fixture.path("ready"));
        node.terminate().unwrap();
        node.write_file(
            "node.toml",
            &(std::fs::read_to_string(&node.plan().config_path).unwrap() + &readiness_config),
        )
        .unwrap();
        node.start(&StopFlag::default()).unwrap();
        wait_in_sync(&fixture.lab);
        let mut router = fixture.programs.command(&fixture.lab.client(), "usr/sbin/bird");
        router
            .args(["-f", "-s", &fixture.path("router.ctl"), "-c"])
            .arg(fixture.write_executable("router.conf", ROUTER_BIRD_CONFIG));
        fixture.spawn(router);
        fixture
    }

    fn path(&self, name: &str) -> String {
        self.lab.member(1).plan().dir.join(name).display().to_string()
    }

    fn write_executable(&self, name: &str, text: &str) -> PathBuf {
        let file = self.lab.member(1).write_file(name, text).unwrap();
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o755)).unwrap();
        file
    }

    fn spawn(&mut self, mut command: Command) {
        self.processes.push(ChildGuard(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap()));
    }

    /// Runs `follow-ready` with `recipe`, as the systemd unit does. A wrapper script maps the program
    /// `client` to `command`.
    fn start_follow_ready(&mut self, recipe: &str, client: &str, command: &str) {
        self.write_executable(client, &format!("#!/bin/sh\nexec {command} \"$@\"\n"));
        let mut follow_ready = self.programs.command(&self.lab.node(), FOLLOW_READY_SCRIPT);
        follow_ready.env("PATH", format!("{}:{}", self.path(""), std::env::var("PATH").unwrap()));
        follow_ready.arg(self.path("ready")).arg(self.write_executable("routes", recipe));
        self.spawn(follow_ready);
    }

    /// Waits until the router's BGP session is established and the presence of the route equals `is_present`.
    fn wait_route(&self, is_present: bool, context: &str) {
        let query_router = |query: &str| {
            let mut birdc = self.programs.command(&self.lab.client(), "usr/sbin/birdc");
            String::from_utf8(birdc.args(["-s", &self.path("router.ctl"), query]).output().unwrap().stdout)
                .unwrap()
        };
        wait_until(&format!("{context} the router's route is there: {is_present}"), || {
            query_router("show protocols node").contains("Established")
                && query_router("show route").contains("10.81.2.0/24") == is_present
        });
    }

    fn run_node_command(&self, subcommand: &str) {
        let output = self.lab.member(1).tidegate(&["node", subcommand]).unwrap();
        assert!(output.success, "{output:?}");
    }
}

/// Fails if the recipe is wrong, if a node that is not ready or is drained keeps announcing routes, or if the
/// last remaining node withdraws them.
#[lab_test]
fn bird_withdraws_only_if_peer_is_healthier() {
    let mut fixture = RoutedLab::start("bird");
    let mut recipe = code_blocks_after("### BIRD");
    let mut bird = fixture.programs.command(&fixture.lab.node(), "usr/sbin/bird");
    bird.args(["-f", "-s", &fixture.path("bird.ctl"), "-c"])
        .arg(fixture.write_executable("bird.conf", recipe.next().unwrap()));
    fixture.spawn(bird);
    let birdc = format!("{}/usr/sbin/birdc -s {}", fixture.programs.root.display(), fixture.path("bird.ctl"));
    fixture.start_follow_ready(recipe.next().unwrap(), "birdc", &birdc);
    fixture.wait_route(true, "at first");

    fixture.lab.unplug(fixture.lab.member(1), "inside").unwrap();
    fixture.wait_route(false, "without a cable");
    fixture.lab.plug(fixture.lab.member(1), "inside").unwrap();
    fixture.wait_route(true, "with the cable");

    fixture.run_node_command("drain");
    fixture.wait_route(false, "after a drain");
    fixture.lab.member(2).kill().unwrap();
    fixture.wait_route(true, "when the drained node is the last one");

    assert_eq!(fixture.lab.member(1).terminate().unwrap(), Some(0));
    assert!(!PathBuf::from(fixture.path("ready")).exists());
    fixture.wait_route(false, "after the daemon's end");
}

/// Fails if the recipe is wrong, or if the stale readiness file of a killed daemon is trusted.
#[lab_test]
fn frr_withdraws_when_daemon_is_killed() {
    let mut fixture = RoutedLab::start("frr");
    let mut recipe = code_blocks_after("### FRR");
    // Provide the group and PAM file that installing FRR would add. `ip netns exec` gives each program a
    // private mount namespace.
    let (dir, root) = (fixture.path(""), fixture.programs.root.display().to_string());
    fixture.write_executable("group", "root:x:0:\nfrrvty:x:4711:root\n");
    let mounts = format!("mount --bind {dir}group /etc/group\nmount --bind {root}/etc/pam.d /etc/pam.d");
    fixture.write_executable("installed", &format!("#!/bin/sh -e\n{mounts}\nexec \"$@\"\n"));
    for daemon in ["zebra", "bgpd"] {
        let mut command = fixture.programs.command(&fixture.lab.node(), &fixture.path("installed"));
        command.arg(fixture.programs.root.join("usr/lib/frr").join(daemon));
        command.args(["-u", "root", "-g", "root", "-P", "0", "-f", "/dev/null", "--vty_socket", &dir]);
        command.args(["-z", &fixture.path("zserv"), "-i", &fixture.path(&format!("{daemon}.pid"))]);
        fixture.spawn(command);
        wait_until(daemon, || {
            let listening = run_in(Some(&fixture.lab.node()), "ss", &["-xl"]).unwrap().stdout;
            listening.contains(&format!("{daemon}.vty"))
        });
    }
    fixture.write_executable("frr.conf", recipe.next().unwrap());
    fixture.write_executable("vtysh.conf", "");
    let vtysh = format!("{root}/usr/bin/vtysh --vty_socket {dir} --config_dir {dir}");
    let mut load_config = fixture.programs.command(&fixture.lab.node(), &fixture.path("installed"));
    let output = load_config.args(vtysh.split(' ')).arg("--boot").output().unwrap();
    assert!(output.status.success(), "{output:?}");
    fixture.start_follow_ready(recipe.next().unwrap(), "vtysh", &format!("{dir}installed {vtysh}"));
    fixture.wait_route(true, "at first");

    fixture.lab.member(1).kill().unwrap();
    fixture.wait_route(false, "after kill -9");
    assert!(PathBuf::from(fixture.path("ready")).exists());
    fixture.lab.member(1).start(&StopFlag::default()).unwrap();
    fixture.wait_route(true, "after the restart");
}
