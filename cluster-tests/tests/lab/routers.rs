//! Tests the manual's recipes, verbatim, for routing daemons that announce routes only while the node can
//! forward.
//!
//! The client acts as the router and runs BIRD. It and node 1 have the addresses used in the manual.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tidegate_lab::sys::{Stop, run_in};

use crate::common::cluster::cluster;
use crate::common::gateway::Running;
use crate::common::repl::wait_in_sync;
use crate::common::unpacked::Unpacked;
use crate::common::{TestLab, until};

const PAGE: &str = include_str!("../../../docs/operating/routers.md");
const FOLLOW: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/routers/follow-ready");
const ROUTER: &str = "router id 10.81.1.10; protocol device {}\n\
    protocol bgp node { local as 65000; neighbor 10.81.1.1 as 65001; connect delay time 1; connect retry time 1;\n\
    error wait time 1, 2; ipv4 { import all; export none; }; }\n";

/// Returns the code blocks that follow `heading` in the manual page.
fn blocks(heading: &str) -> impl Iterator<Item = &'static str> {
    let blocks = PAGE.split_once(heading).unwrap().1.split("```").skip(1).step_by(2);
    blocks.map(|block| block.split_once('\n').unwrap().1)
}

/// An HA pair and the router. Only node 1 writes the readiness file.
struct RoutedLab {
    running: Vec<Running>,
    programs: Unpacked,
    lab: TestLab,
}

impl RoutedLab {
    fn start(test: &str) -> RoutedLab {
        let programs = Unpacked::get("routers");
        let lab = cluster(test, 2, false, |_| ());
        let mut it = RoutedLab { running: Vec::new(), programs, lab };
        let node = it.lab.at(1);
        let ready = blocks("## Set it up").next().unwrap().replace("/run/tidegate/ready", &it.path("ready"));
        node.terminate().unwrap();
        node.file("node.toml", &(std::fs::read_to_string(&node.plan().config).unwrap() + &ready)).unwrap();
        node.start(&Stop::default()).unwrap();
        wait_in_sync(&it.lab);
        let mut router = it.programs.command(&it.lab.client(), "usr/sbin/bird");
        router.args(["-f", "-s", &it.path("router.ctl"), "-c"]).arg(it.script("router.conf", ROUTER));
        it.run(router);
        it
    }

    fn path(&self, name: &str) -> String {
        self.lab.at(1).plan().dir.join(name).display().to_string()
    }

    fn script(&self, name: &str, text: &str) -> PathBuf {
        let file = self.lab.at(1).file(name, text).unwrap();
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o755)).unwrap();
        file
    }

    fn run(&mut self, mut command: Command) {
        self.running.push(Running(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap()));
    }

    /// Runs `follow-ready` with `recipe`, as the systemd unit does. A wrapper script maps the program
    /// `client` to `command`.
    fn follow(&mut self, recipe: &str, client: &str, command: &str) {
        self.script(client, &format!("#!/bin/sh\nexec {command} \"$@\"\n"));
        let mut follow = self.programs.command(&self.lab.node(), FOLLOW);
        follow.env("PATH", format!("{}:{}", self.path(""), std::env::var("PATH").unwrap()));
        follow.arg(self.path("ready")).arg(self.script("routes", recipe));
        self.run(follow);
    }

    /// Waits until the router's BGP session is established and the presence of the route equals `is_there`.
    fn wait_route(&self, is_there: bool, when: &str) {
        let ask = |question: &str| {
            let mut birdc = self.programs.command(&self.lab.client(), "usr/sbin/birdc");
            String::from_utf8(birdc.args(["-s", &self.path("router.ctl"), question]).output().unwrap().stdout)
                .unwrap()
        };
        until(&format!("{when} the router's route is there: {is_there}"), || {
            ask("show protocols node").contains("Established")
                && ask("show route").contains("10.81.2.0/24") == is_there
        });
    }

    fn verb(&self, verb: &str) {
        let done = self.lab.at(1).tidegate(&["node", verb]).unwrap();
        assert!(done.success, "{done:?}");
    }
}

/// Fails if the recipe is wrong, if a node that is not ready or is drained keeps announcing routes, or if the
/// last remaining node withdraws them.
#[lab_test]
fn bird_withdraws_for_a_node_that_does_better() {
    let mut it = RoutedLab::start("bird");
    let mut recipe = blocks("### BIRD");
    let mut bird = it.programs.command(&it.lab.node(), "usr/sbin/bird");
    bird.args(["-f", "-s", &it.path("bird.ctl"), "-c"]).arg(it.script("bird.conf", recipe.next().unwrap()));
    it.run(bird);
    let birdc = format!("{}/usr/sbin/birdc -s {}", it.programs.root.display(), it.path("bird.ctl"));
    it.follow(recipe.next().unwrap(), "birdc", &birdc);
    it.wait_route(true, "at first");

    it.lab.unplug(it.lab.at(1), "inside").unwrap();
    it.wait_route(false, "without a cable");
    it.lab.plug(it.lab.at(1), "inside").unwrap();
    it.wait_route(true, "with the cable");

    it.verb("drain");
    it.wait_route(false, "after a drain");
    it.lab.at(2).kill().unwrap();
    it.wait_route(true, "when the drained node is the last one");

    assert_eq!(it.lab.at(1).terminate().unwrap(), Some(0));
    assert!(!PathBuf::from(it.path("ready")).exists());
    it.wait_route(false, "after the daemon's end");
}

/// Fails if the recipe is wrong, or if the stale readiness file of a killed daemon is trusted.
#[lab_test]
fn frr_withdraws_when_the_daemon_is_killed() {
    let mut it = RoutedLab::start("frr");
    let mut recipe = blocks("### FRR");
    // Provide the group and PAM file that installing FRR would add. `ip netns exec` gives each program a
    // private mount namespace.
    let (dir, root) = (it.path(""), it.programs.root.display().to_string());
    it.script("group", "root:x:0:\nfrrvty:x:4711:root\n");
    let mounts = format!("mount --bind {dir}group /etc/group\nmount --bind {root}/etc/pam.d /etc/pam.d");
    it.script("installed", &format!("#!/bin/sh -e\n{mounts}\nexec \"$@\"\n"));
    for daemon in ["zebra", "bgpd"] {
        let mut command = it.programs.command(&it.lab.node(), &it.path("installed"));
        command.arg(it.programs.root.join("usr/lib/frr").join(daemon));
        command.args(["-u", "root", "-g", "root", "-P", "0", "-f", "/dev/null", "--vty_socket", &dir]);
        command.args(["-z", &it.path("zserv"), "-i", &it.path(&format!("{daemon}.pid"))]);
        it.run(command);
        until(daemon, || {
            let listening = run_in(Some(&it.lab.node()), "ss", &["-xl"]).unwrap().stdout;
            listening.contains(&format!("{daemon}.vty"))
        });
    }
    it.script("frr.conf", recipe.next().unwrap());
    it.script("vtysh.conf", "");
    let vtysh = format!("{root}/usr/bin/vtysh --vty_socket {dir} --config_dir {dir}");
    let mut boot = it.programs.command(&it.lab.node(), &it.path("installed"));
    let booted = boot.args(vtysh.split(' ')).arg("--boot").output().unwrap();
    assert!(booted.status.success(), "{booted:?}");
    it.follow(recipe.next().unwrap(), "vtysh", &format!("{dir}installed {vtysh}"));
    it.wait_route(true, "at first");

    it.lab.at(1).kill().unwrap();
    it.wait_route(false, "after kill -9");
    assert!(PathBuf::from(it.path("ready")).exists());
    it.lab.at(1).start(&Stop::default()).unwrap();
    it.wait_route(true, "after the restart");
}
