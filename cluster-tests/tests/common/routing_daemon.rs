//! Runs BIRD or FRR in a namespace, as if its package were installed there.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use tidegate_lab::sys::{Netns, run_in};

use super::gateway::ChildGuard;
use super::unpacked::UnpackedPackages;
use super::wait_until;

const FOLLOW_READY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/routers/follow-ready");
/// Runs a program in its own session, with the priority of the lab's daemons. It ends with the test.
const WITH_PRIORITY: &str = r#"setpriv --pdeathsig KILL setsid sh -c '{ echo -19 >/proc/self/autogroup; } 2>/dev/null; exec "$0" "$@"'"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suite {
    Bird,
    Frr,
}

/// Dropping it kills the processes.
pub struct RoutingDaemon {
    suite: Suite,
    processes: Vec<ChildGuard>,
    programs: UnpackedPackages,
    netns: Netns,
    dir: String,
}

impl RoutingDaemon {
    pub fn start(suite: Suite, netns: Netns, dir: &Path, config: &str) -> RoutingDaemon {
        std::fs::create_dir_all(dir).unwrap();
        let (programs, dir) = (UnpackedPackages::find("routers"), dir.display().to_string());
        let root = programs.root.display().to_string();
        let mut daemon = RoutingDaemon { suite, processes: Vec::new(), programs, netns, dir: dir.clone() };
        if suite == Suite::Bird {
            daemon.write("bird.conf", config);
            daemon
                .write("birdc", &format!("#!/bin/sh\nexec {root}/usr/sbin/birdc -s {dir}/bird.ctl \"$@\"\n"));
            daemon.spawn(&format!("{root}/usr/sbin/bird -f -s {dir}/bird.ctl -c {dir}/bird.conf"));
            return daemon;
        }
        daemon.write("group", "root:x:0:\nfrrvty:x:4711:root\n");
        daemon.write("frr.conf", config);
        daemon.write("vtysh.conf", "service integrated-vtysh-config\n");
        daemon.write(
            "vtysh",
            &format!("#!/bin/sh\nexec {root}/usr/bin/vtysh --vty_socket {dir} --config_dir {dir} \"$@\"\n"),
        );
        for (name, options) in
            [("zebra", String::new()), ("bfdd", format!("--bfdctl {dir}/bfdd.sock")), ("bgpd", String::new())]
        {
            daemon.spawn(&format!(
                "{root}/usr/lib/frr/{name} -u root -g root -P 0 -f /dev/null --vty_socket {dir} -z {dir}/zserv \
                 -i {dir}/{name}.pid {options}"
            ));
            wait_until(name, || {
                run_in(Some(&daemon.netns), "ss", &["-xl"]).unwrap().stdout.contains(&format!("{name}.vty"))
            });
        }
        daemon.run("vtysh --boot");
        daemon
    }

    /// Runs `follow-ready` with `script`, as the systemd unit does.
    pub fn follow_ready_file(&mut self, script: &str) {
        self.write("routes", script);
        self.spawn(&format!("{FOLLOW_READY} {0}/ready {0}/routes", self.dir));
    }

    /// Does what `systemctl reload` does.
    pub fn reload(&self) {
        let (root, dir) = (self.programs.root.display(), &self.dir);
        self.run(&match self.suite {
            Suite::Bird => "birdc configure".to_owned(),
            Suite::Frr => format!(
                "python3 {root}/usr/lib/frr/frr-reload.py --reload --stdout --bindir {dir} \
                 --confdir {dir} --rundir {dir} {dir}/frr.conf"
            ),
        });
    }

    pub fn run(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn spawn(&mut self, line: &str) {
        // The nodes have priority on the shared CPUs, and a starting one would otherwise delay BFD until it times out.
        self.processes.insert(
            0,
            ChildGuard(
                self.command(&format!("{WITH_PRIORITY} {line} 2>>{}/routing.log", self.dir))
                    .stdout(Stdio::null())
                    .spawn()
                    .unwrap(),
            ),
        );
    }

    fn command(&self, line: &str) -> Command {
        let (root, dir) = (self.programs.root.display(), &self.dir);
        // `ip netns exec` gives each program a private mount namespace.
        let mounts = match self.suite {
            Suite::Bird => String::new(),
            Suite::Frr => format!(
                "mount --bind {dir}/group /etc/group; mount --bind {root}/etc/pam.d /etc/pam.d; \
                                   mount -t tmpfs none /var/log;"
            ),
        };
        let mut command = self.programs.command(&self.netns, "/bin/sh");
        command.args(["-ec", &format!("PATH={dir}:$PATH; {mounts} exec {line}")]).stdin(Stdio::null());
        command
    }

    fn write(&self, name: &str, text: &str) {
        let file = Path::new(&self.dir).join(name);
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o755)).unwrap();
    }
}
