//! Runs BIRD or FRR in a namespace, as if its package were installed there.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::LabError;
use crate::sys::deadline::{Deadline, check_failed};
use crate::sys::{Netns, StopFlag, UnpackedPackages, run_in, write_file};

const FOLLOW_READY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/routers/follow-ready");
/// Runs a program in its own session, with the priority of the lab's daemons. It ends with its parent.
const WITH_PRIORITY: &str = r#"setpriv --pdeathsig KILL setsid sh -c '{ echo -19 >/proc/self/autogroup; } 2>/dev/null; exec "$0" "$@"'"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Suite {
    Bird,
    Frr,
}

/// Dropping it kills the processes.
pub(super) struct RoutingDaemon {
    suite: Suite,
    processes: Vec<Child>,
    programs: UnpackedPackages,
    netns: Netns,
    dir: String,
}

impl RoutingDaemon {
    pub(super) fn start(
        suite: Suite,
        netns: Netns,
        dir: &Path,
        config: &str,
        stop: &StopFlag,
    ) -> Result<RoutingDaemon, LabError> {
        std::fs::create_dir_all(dir)
            .map_err(|error| LabError::system("create a router's directory", error))?;
        let (programs, dir) = (UnpackedPackages::find("routers")?, dir.display().to_string());
        let root = programs.root.display().to_string();
        let mut daemon = RoutingDaemon { suite, processes: Vec::new(), programs, netns, dir: dir.clone() };
        if suite == Suite::Bird {
            daemon.write("bird.conf", config)?;
            daemon.write(
                "birdc",
                &format!("#!/bin/sh\nexec {root}/usr/sbin/birdc -s {dir}/bird.ctl \"$@\"\n"),
            )?;
            daemon.spawn(&format!("{root}/usr/sbin/bird -f -s {dir}/bird.ctl -c {dir}/bird.conf"))?;
            return Ok(daemon);
        }
        daemon.write("group", "root:x:0:\nfrrvty:x:4711:root\n")?;
        daemon.write("frr.conf", config)?;
        daemon.write("vtysh.conf", "service integrated-vtysh-config\n")?;
        daemon.write(
            "vtysh",
            &format!("#!/bin/sh\nexec {root}/usr/bin/vtysh --vty_socket {dir} --config_dir {dir} \"$@\"\n"),
        )?;
        for (name, options) in
            [("zebra", String::new()), ("bfdd", format!("--bfdctl {dir}/bfdd.sock")), ("bgpd", String::new())]
        {
            daemon.spawn(&format!(
                "{root}/usr/lib/frr/{name} -u root -g root -P 0 -f /dev/null --vty_socket {dir} -z {dir}/zserv \
                 -i {dir}/{name}.pid {options}"
            ))?;
            Deadline::new(stop).poll_until_ok(name, || {
                let sockets: String = run_in(Some(&daemon.netns), "ss", &["-xl"])?.stdout;
                Ok((!sockets.contains(&format!("{name}.vty"))).then(|| "does not listen".into()))
            })?;
        }
        daemon.run("vtysh --boot")?;
        Ok(daemon)
    }

    /// Runs `follow-ready` with `script`, as the systemd unit does.
    pub(super) fn follow_ready_file(&mut self, script: &str) -> Result<(), LabError> {
        self.write("routes", script)?;
        self.spawn(&format!("{FOLLOW_READY} {0}/ready {0}/routes", self.dir))
    }

    /// Does what `systemctl reload` does.
    pub(super) fn reload(&self) -> Result<(), LabError> {
        let (root, dir) = (self.programs.root.display(), &self.dir);
        self.run(&match self.suite {
            Suite::Bird => "birdc configure".to_owned(),
            Suite::Frr => format!(
                "python3 {root}/usr/lib/frr/frr-reload.py --reload --stdout --bindir {dir} \
                 --confdir {dir} --rundir {dir} {dir}/frr.conf"
            ),
        })
        .map(drop)
    }

    pub(super) fn run(&self, line: &str) -> Result<String, LabError> {
        let output =
            self.command(line).output().map_err(|error| LabError::system("run a router's command", error))?;
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            false => Err(check_failed(format!("{line}: {output:?}"))),
        }
    }

    fn spawn(&mut self, line: &str) -> Result<(), LabError> {
        // The nodes have priority on the shared CPUs, and a starting one would otherwise delay BFD until it times out.
        let mut command: Command =
            self.command(&format!("{WITH_PRIORITY} {line} 2>>{}/routing.log", self.dir));
        let child = command.stdout(Stdio::null()).spawn();
        self.processes.push(child.map_err(|error| LabError::system("start a routing daemon", error))?);
        Ok(())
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

    fn write(&self, name: &str, text: &str) -> Result<(), LabError> {
        let file = Path::new(&self.dir).join(name);
        write_file(&file, text)?;
        std::fs::set_permissions(&file, PermissionsExt::from_mode(0o755))
            .map_err(|error| LabError::system("make a script executable", error))
    }
}

impl Drop for RoutingDaemon {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().rev() {
            // The process may already have exited.
            _ = process.kill().and_then(|()| process.wait());
        }
    }
}
