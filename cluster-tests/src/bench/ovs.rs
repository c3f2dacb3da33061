//! Runs a private Open vSwitch instance on a lab's node, with the userspace datapath and AF_XDP ports.
//!
//! The poll mode driver (PMD) thread busy-polls, and would take CPU time from the forwarders in other labs. The
//! switch is therefore stopped with SIGSTOP except while a [`RunGuard`] exists.
//!
//! Its flow caches are off, because a few megaflows match all traffic. `TIDEGATE_BENCH_OVS` takes `ovs-vsctl` commands for
//! other settings. Its connection limit equals Tidegate's capacity, and its timeouts outlast the measurement.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::LabError;
use crate::lab::NodePlan;
use crate::sys::{Netns, ProcessId, StopFlag, read_file, write_file};

/// The environment variable for tuning experiments. It holds `ovs-vsctl` commands that override the settings
/// below, for example `set Open_vSwitch . other_config:smc-enable=true`.
const TUNING_ENV_VAR: &str = "TIDEGATE_BENCH_OVS";
/// The global settings, in addition to the CPU of the PMD thread.
const OTHER_CONFIG: [&str; 4] = [
    // A few megaflows match all traffic. The exact match cache and the signature match cache need an entry for each
    // flow and pass, so they only add misses when there are many flows.
    "emc-insert-inv-prob=0",
    "smc-enable=false",
    // A saturated port already fills each transmit batch, and a delay would slow down request-response traffic.
    "tx-flush-interval=0",
    // Keep the megaflows between measurements. The unit is milliseconds.
    "max-idle=3600000",
];
/// The options of both ports. A veth interface supports native XDP, but not zero copy.
const PORT_OPTIONS: &str = "type=afxdp options:xdp-mode=native options:use-need-wakeup=true";
/// The connection timeouts in seconds. No connection may expire before it has been measured and counted.
const TIMEOUT_POLICY: &str = "udp_first=3600 udp_single=3600 udp_multiple=3600 tcp_syn_sent=120 \
    tcp_syn_recv=120 tcp_fin_wait=120 tcp_time_wait=120 tcp_close=120";
/// The conntrack zone of all connections. The timeout policy belongs to this zone.
const ZONE: u16 = 1;
const BRIDGE: &str = "br0";
/// The node's interfaces. Their OpenFlow port numbers are 1 and 2.
const IFNAMES: [&str; 2] = ["outside", "inside"];
/// The option that limits the run time of a client command. Flushing millions of connections takes seconds.
const CLIENT_TIMEOUT_OPTION: &str = "--timeout=60";
/// The time that the database server usually needs to open its socket. Clients retry if it needs longer.
const DATABASE_START_DELAY: Duration = Duration::from_millis(100);

/// The addresses that the switch needs to route packets out of one interface.
pub(super) struct RoutedPort {
    pub(super) mac: String,
    pub(super) next_hop_mac: String,
    /// The IPv4 addresses and prefixes behind the interface.
    pub(super) destinations: Vec<String>,
}

/// An Open vSwitch instance. Dropping it kills both of its daemons.
pub(super) struct OpenVSwitch {
    /// The directory of the database, the sockets and the logs.
    dir: PathBuf,
    /// The number of existing [`RunGuard`] values.
    guard_count: Mutex<u32>,
    switch: Daemon,
    _database: Daemon,
}

impl OpenVSwitch {
    /// Starts the switch with one PMD thread on `cpu` and a limit of `capacity` connections, and leaves it stopped.
    /// `ports` describes the outside and the inside interface.
    pub(super) fn start(
        node: &NodePlan,
        ports: [&RoutedPort; 2],
        cpu: usize,
        capacity: u32,
        stop: &StopFlag,
    ) -> Result<OpenVSwitch, LabError> {
        let (netns, dir): (Netns, PathBuf) = (Netns::new(&node.netns), node.dir.join("ovs"));
        std::fs::create_dir_all(&dir).map_err(|source| LabError::File {
            action: "create",
            path: dir.clone(),
            source,
        })?;
        run_client(&dir, "ovsdb-tool", ["create"])?;
        let remote: String = format!("--remote=punix:{}", dir.join("db.sock").display());
        let database: Daemon = Daemon::start(&netns, &dir, "ovsdb-server", &[&remote])?;
        stop.sleep(DATABASE_START_DELAY)?;
        let other_config: String = OTHER_CONFIG.map(|setting| format!("other_config:{setting}")).join(" ");
        vsctl(
            &dir,
            &format!(
                "--retry --no-wait init -- --id=@datapath create Datapath datapath_version=0 \
                 -- set Open_vSwitch . datapaths:netdev=@datapath other_config:pmd-cpu-mask={:#x} {other_config}",
                1u64 << cpu
            ),
        )?;
        vsctl(&dir, &format!("--no-wait add-zone-tp netdev zone={ZONE} {TIMEOUT_POLICY}"))?;
        let switch: Daemon = Daemon::start(&netns, &dir, "ovs-vswitchd", &["--pidfile", "--disable-system"])?;
        let ovs: OpenVSwitch = OpenVSwitch { dir, guard_count: Mutex::new(0), switch, _database: database };
        ovs.configure(ports, capacity)
            .map_err(|error| LabError::CheckFailed(format!("{error}; {}", ovs.switch.describe_log())))?;
        Ok(ovs)
    }

    /// Creates the bridge, checks that both ports use native XDP, and loads the rules.
    fn configure(&self, ports: [&RoutedPort; 2], capacity: u32) -> Result<(), LabError> {
        let _running: RunGuard<'_> = self.resume()?;
        let mut commands: String =
            format!("add-br {BRIDGE} -- set Bridge {BRIDGE} datapath_type=netdev fail-mode=secure");
        for (number, ifname) in (1..).zip(IFNAMES) {
            commands += &format!(
                " -- add-port {BRIDGE} {ifname} -- set Interface {ifname} ofport_request={number} {PORT_OPTIONS}"
            );
        }
        if let Ok(tuning) = std::env::var(TUNING_ENV_VAR) {
            eprintln!("bench: {TUNING_ENV_VAR} changes the settings of Open vSwitch: {tuning}");
            commands += &format!(" -- {tuning}");
        }
        vsctl(&self.dir, &commands)?;
        // `ovs-vsctl` succeeds even if the switch cannot open a port.
        let datapath: String = self.appctl(&["dpctl/show"])?;
        if datapath.matches("xdp-mode-in-use=native").count() != IFNAMES.len() {
            return Err(LabError::CheckFailed(format!(
                "Open vSwitch does not use native XDP on both ports: {datapath}"
            )));
        }
        let rules_path: PathBuf = self.dir.join("rules");
        write_file(&rules_path, &render_rules(ports))?;
        run_client(
            &self.dir,
            "ovs-ofctl",
            [CLIENT_TIMEOUT_OPTION, "add-flows", BRIDGE, &rules_path.to_string_lossy()],
        )?;
        self.appctl(&["dpctl/ct-set-maxconns", &capacity.to_string()]).map(drop)
    }

    /// Lets the switch run until all guards have been dropped. Fails if the switch has exited.
    pub(super) fn resume(&self) -> Result<RunGuard<'_>, LabError> {
        if self.switch.process().is_none() {
            return Err(LabError::CheckFailed(format!(
                "ovs-vswitchd has exited; {}",
                self.switch.describe_log()
            )));
        }
        *self.lock_guard_count() += 1;
        self.switch.signal(Signal::SIGCONT);
        Ok(RunGuard { ovs: Some(self) })
    }

    /// Runs `ovs-appctl` and returns its output. The switch runs for the duration of the command.
    pub(super) fn appctl(&self, args: &[&str]) -> Result<String, LabError> {
        let _running: RunGuard<'_> = self.resume()?;
        run_client(&self.dir, "ovs-appctl", [CLIENT_TIMEOUT_OPTION].iter().chain(args))
    }

    /// Returns the current number of tracked connections.
    pub(super) fn connection_count(&self) -> Result<u64, LabError> {
        self.read_counter(&["dpctl/ct-get-nconns"])
    }

    /// Returns the number of connections that were refused because the table was full. The switch never evicts a
    /// connection. The PMD thread publishes this counter once per second, so the result can lag.
    pub(super) fn refused_connection_count(&self) -> Result<u64, LabError> {
        self.read_counter(&["coverage/read-counter", "conntrack_full"])
    }

    fn read_counter(&self, args: &[&str]) -> Result<u64, LabError> {
        let text: String = self.appctl(args)?;
        text.trim()
            .parse()
            .map_err(|_| LabError::CheckFailed(format!("ovs-appctl {} printed {text:?}", args.join(" "))))
    }

    fn lock_guard_count(&self) -> MutexGuard<'_, u32> {
        self.guard_count.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Permission for a switch to run. Dropping the last guard stops the switch. The default guard has no effect.
#[derive(Default)]
#[must_use]
pub(super) struct RunGuard<'a> {
    ovs: Option<&'a OpenVSwitch>,
}

impl Drop for RunGuard<'_> {
    fn drop(&mut self) {
        let Some(ovs): Option<&OpenVSwitch> = self.ovs else { return };
        let mut guard_count: MutexGuard<'_, u32> = ovs.lock_guard_count();
        *guard_count -= 1;
        if *guard_count == 0 {
            ovs.switch.signal(Signal::SIGSTOP);
        }
    }
}

/// A daemon of the instance. Dropping it kills the process.
struct Daemon {
    child: Child,
    log_path: PathBuf,
}

impl Daemon {
    fn start(netns: &Netns, dir: &Path, program: &str, args: &[&str]) -> Result<Daemon, LabError> {
        let log_path: PathBuf = dir.join(format!("{program}.log"));
        let log: File = File::create(&log_path).map_err(|source| LabError::File {
            action: "write",
            path: log_path.clone(),
            source,
        })?;
        let child: Child = in_instance(netns.command(program), dir)
            .args(args)
            // The dispatcher of libxdp needs a BPF file system, and would add a call for every frame.
            .env("LIBXDP_SKIP_DISPATCHER", "1")
            // Keep the shell's job control from resuming a stopped switch.
            .process_group(0)
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .map_err(|source| LabError::system(format!("start {program}"), source))?;
        Ok(Daemon { child, log_path })
    }

    /// Returns the process, or `None` if it has exited. The PID cannot be reused before the child is reaped.
    fn process(&self) -> Option<ProcessId> {
        ProcessId::from_pid(self.child.id() as i32)
    }

    fn signal(&self, signal: Signal) {
        if let Some(process) = self.process() {
            process.signal(signal);
        }
    }

    /// Returns the end of the log for an error message.
    fn describe_log(&self) -> String {
        let log: String = read_file(&self.log_path).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        format!("its log ends with:\n{}", lines[lines.len().saturating_sub(20)..].join("\n"))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The daemon may already have exited. Its XDP programs are freed with the lab's interfaces.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Makes a command use the instance in `dir` instead of the system's Open vSwitch.
fn in_instance(mut command: Command, dir: &Path) -> Command {
    command.envs(["OVS_RUNDIR", "OVS_DBDIR", "OVS_LOGDIR", "OVS_SYSCONFDIR"].map(|name| (name, dir)));
    command.stdin(Stdio::null());
    command
}

/// Runs `ovs-vsctl` with the whitespace-separated `args`.
fn vsctl(dir: &Path, args: &str) -> Result<(), LabError> {
    run_client(dir, "ovs-vsctl", [CLIENT_TIMEOUT_OPTION].into_iter().chain(args.split_whitespace())).map(drop)
}

/// Runs one of the Open vSwitch tools on the instance in `dir`, and returns its output.
fn run_client(
    dir: &Path,
    program: &str,
    args: impl IntoIterator<Item = impl AsRef<OsStr>>,
) -> Result<String, LabError> {
    let mut command: Command = in_instance(Command::new(program), dir);
    let output: Output = command.args(args).output().map_err(|error| {
        LabError::CheckFailed(format!(
            "cannot run {program}: {error}; run `make bench`, which installs Open vSwitch"
        ))
    })?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let args: Vec<String> = command.get_args().map(|arg| arg.to_string_lossy().into_owned()).collect();
    Err(LabError::CommandFailed {
        command: format!("{program} {}", args.join(" ")),
        status: output.status.to_string(),
        stderr: String::from_utf8_lossy(&output.stderr).trim_end().to_owned(),
    })
}

/// Returns the OpenFlow equivalent of the lab's default policy and routes. A packet that matches no rule is dropped.
///
/// Table 0 decides whether a packet may open a connection before it calls the connection tracker, so even a first
/// packet needs only one call. Table 1 accepts all valid packets that may open a connection. Table 2 accepts other
/// packets only if they are established or related. Table 3 routes.
fn render_rules(ports: [&RoutedPort; 2]) -> String {
    let mut rules: String = format!(
        "table=0,priority=30,in_port=1,tcp,tp_dst=9,actions=ct(zone={ZONE},table=2)\n\
         table=0,priority=30,in_port=1,udp,tp_dst=9,actions=ct(zone={ZONE},table=2)\n\
         table=0,priority=10,ip,actions=ct(zone={ZONE},table=2)\n\
         table=1,ct_state=+trk-inv,actions=goto_table:3\n\
         table=2,ct_state=+trk-inv+est,actions=goto_table:3\n\
         table=2,ct_state=+trk-inv+rel,actions=goto_table:3\n"
    );
    for destination in &ports[1].destinations {
        rules += &format!(
            "table=0,priority=20,in_port=1,ip,nw_dst={destination},actions=ct(commit,zone={ZONE},table=1)\n"
        );
    }
    for (number, RoutedPort { mac, next_hop_mac, destinations }) in (1..).zip(ports) {
        for destination in destinations {
            rules += &format!(
                "table=3,ip,nw_dst={destination},actions=dec_ttl,mod_dl_src:{mac},mod_dl_dst:{next_hop_mac},output:{number}\n"
            );
        }
    }
    rules
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules_containing(text: &str) -> Vec<String> {
        let port = |name: &str, destination: &str| RoutedPort {
            mac: name.to_owned(),
            next_hop_mac: format!("{name}-host"),
            destinations: vec![destination.to_owned()],
        };
        let rules = render_rules([&port("outside", "10.82.0.0/15"), &port("inside", "10.81.2.10")]);
        rules.lines().filter(|rule| rule.contains(text)).map(str::to_owned).collect()
    }

    #[test]
    fn only_outside_to_inside_opens_connections() {
        assert_eq!(
            rules_containing("commit"),
            ["table=0,priority=20,in_port=1,ip,nw_dst=10.81.2.10,actions=ct(commit,zone=1,table=1)"]
        );
    }

    #[test]
    fn routes_use_addresses_of_egress_port() {
        assert_eq!(
            rules_containing("output"),
            [
                "table=3,ip,nw_dst=10.82.0.0/15,actions=dec_ttl,mod_dl_src:outside,mod_dl_dst:outside-host,output:1",
                "table=3,ip,nw_dst=10.81.2.10,actions=dec_ttl,mod_dl_src:inside,mod_dl_dst:inside-host,output:2",
            ]
        );
    }
}
