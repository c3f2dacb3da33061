//! Shared support for the end-to-end tests. Each test gets a lab that is cleaned up afterwards. If the test
//! panics, the daemons' logs are printed first.
#![allow(dead_code, reason = "each test file uses its own part of this")]
#![allow(unreachable_pub, reason = "shared by several test crates")]
#![allow(clippy::disallowed_methods, reason = "end-to-end tests live in real time")]

pub mod admission;
pub mod background_traffic;
pub mod client_ca;
pub mod cluster;
pub mod disk;
pub mod dns;
pub mod fill;
pub mod forge;
pub mod fragments;
pub mod gateway;
pub mod ha_pair;
pub mod lists;
pub mod raw;
pub mod rejoin;
pub mod replication;
pub mod tcp;
pub mod two_policies;
pub mod two_providers;
pub mod wireguard;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Deref, DerefMut, Range};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, Once, OnceLock};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tidegate_lab::lab::{Forwarder, Lab, LabSpec};
use tidegate_lab::sys::{Netns, StopFlag, describe_kernel_stacks, find_binary};
use tidegate_lab::traffic::{ChurnSpec, EchoStreams, NumberedFlow, probe_udp_flows, snmp_value};

use admission::Admission;

/// Default timeout for an expected event. It only guards against a hang, and is long because a busy machine
/// can stall a process for seconds.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// An upper bound for tests that shorten the UDP timeout. `WAIT_TIMEOUT` would let them pass with the default.
pub const HALF_DEFAULT_UDP_TIMEOUT_S: f64 = 30.0;

/// Number of attempts for an unanswered datagram. `ATTEMPT_TIMEOUT` is the timeout per attempt.
pub const MAX_ATTEMPTS: u32 = 30;
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// Policy text that lets a single host fill the whole session table.
pub const NO_FAIR_SHARE_TOML: &str = "\n[limits]\nfair_share = false\n";

/// A lab that is removed when the test ends or, if shared, kept for the next test.
pub struct TestLab {
    /// `None` only during drop.
    lab: Option<Lab>,
    is_shared: bool,
    _admission: Admission,
}

/// Builds a lab for one test. The name includes the PID, so concurrent test runs do not collide.
pub fn start_lab(test_name: &str, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    static INSTALL_SIGNAL_HANDLER: Once = Once::new();
    INSTALL_SIGNAL_HANDLER.call_once(remove_labs_on_signals);
    let name = format!("{}{test_name}{}", lab_name_prefix(std::process::id()), unique_name_suffix(test_name));
    let no_fastpath_reason = is_switch_set("TIDEGATE_NO_FASTPATH").then_some("TIDEGATE_NO_FASTPATH is set");
    let mut spec = LabSpec { no_fastpath_reason, prioritize_daemons: true, ..LabSpec::new(name) };
    adjust(&mut spec);
    if spec.no_fastpath_reason.is_none() && !spec.uses_tc && !veths_are_native_by_default() {
        spec.extra_node_config += "\n[express]\nmode = \"on\"\n";
        spec.extra_port_config = "hook = \"xdp\"\n";
    }
    if spec.nodes > 1 {
        // The next test of a single node may be minutes away, and idle labs use CPU time meanwhile.
        let idle_labs = std::mem::take(&mut *IDLE_LABS.lock().unwrap());
        drop(idle_labs);
    }
    let _admission = Admission::for_lab(spec.nodes + u32::from(spec.witness));
    match Lab::up(spec, &StopFlag::default(), |_| ()) {
        Ok(lab) => TestLab { lab: Some(lab), is_shared: false, _admission },
        Err(error) => {
            wait_if_interrupted();
            panic!("cannot make the lab for {test_name}: {error}")
        }
    }
}

/// Returns true if the environment variable is set to anything but 0.
pub fn is_switch_set(variable: &str) -> bool {
    std::env::var_os(variable).is_some_and(|value| value != "0")
}

/// Returns false before Linux 6.8, where a veth hides VLAN tags from XDP.
fn veths_are_native_by_default() -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok()).ge([6, 8])
}

/// Returns a suffix that makes a repeated lab name unique. It is empty for the first use.
fn unique_name_suffix(name: &str) -> String {
    static NAME_USE_COUNTS: Mutex<BTreeMap<String, u32>> = Mutex::new(BTreeMap::new());
    let mut names = NAME_USE_COUNTS.lock().unwrap();
    let use_count = names.entry(name.to_owned()).or_default();
    *use_count += 1;
    if *use_count == 1 { String::new() } else { use_count.to_string() }
}

/// Shared single-node labs whose tests have passed, available for reuse.
static IDLE_LABS: Mutex<Vec<Lab>> = Mutex::new(Vec::new());

/// Returns a single-node lab with `policy` and an empty session table, reusing an idle lab if there is one.
/// Counters are not reset. The test must not change the lab's links, addresses or daemon.
pub fn shared_lab(policy: &str) -> TestLab {
    let idle = IDLE_LABS.lock().unwrap().pop();
    let mut lab = match idle {
        Some(lab) => TestLab { lab: Some(lab), is_shared: true, _admission: Admission::for_lab(1) },
        None => {
            remove_labs_on_exit();
            start_lab("shared", |_| ())
        }
    };
    lab.is_shared = true;
    tcp::reload_policy(&lab, policy, "");
    lab.json(&["--yes", "session", "clear", "--all"]).unwrap();
    // The command leaves sessions that have already expired to the sweep.
    wait_until("expired sessions are removed", || {
        lab.get("/v1/sessions/summary").unwrap()["invalidated"] == 0
    });
    lab
}

/// Starts a shell that waits for this process to exit, for any reason, and then removes its remaining labs.
/// The test harness runs no code after the last test.
fn remove_labs_on_exit() {
    static CLEANUP_PROCESS: OnceLock<Child> = OnceLock::new();
    const CLEANUP_SCRIPT: &str =
        r#"trap "" HUP INT TERM; cat; "$0" list | grep "^$1" | xargs -rn 1 "$0" down --name"#;
    CLEANUP_PROCESS.get_or_init(|| {
        let lab_binary = find_binary("tidegate-lab", "TIDEGATE_LAB_BIN").unwrap();
        let mut cleanup = Command::new("sh");
        cleanup.args(["-c", CLEANUP_SCRIPT]).arg(lab_binary).arg(lab_name_prefix(std::process::id()));
        // The pipe stays open until this process exits.
        cleanup.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    });
}

/// Returns the name prefix of all labs of the test process `pid`.
pub fn lab_name_prefix(pid: u32) -> String {
    format!("t{pid}-")
}

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Blocks forever after a signal. Removing the labs makes tests fail, but the process must exit with the
/// signal's status instead.
fn wait_if_interrupted() {
    while INTERRUPTED.load(Ordering::SeqCst) {
        std::thread::park();
    }
}

/// Installs a handler that removes this process's labs and exits on SIGHUP, SIGINT or SIGTERM.
fn remove_labs_on_signals() {
    use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
    let mut signals = signal_hook::iterator::Signals::new([SIGHUP, SIGINT, SIGTERM]).unwrap();
    std::thread::spawn(move || {
        let Some(signal) = signals.forever().next() else { return };
        INTERRUPTED.store(true, Ordering::SeqCst);
        // Repeat, because tests are still running and may be creating another lab.
        for _ in 0..3 {
            let prefix = lab_name_prefix(std::process::id());
            for name in tidegate_lab::lab::list().into_iter().filter(|name| name.starts_with(&prefix)) {
                match tidegate_lab::lab::down(&name) {
                    Ok(removed) => eprintln!("interrupted: removed {}", removed.join(", ")),
                    Err(error) => eprintln!("interrupted: {error}"),
                }
            }
        }
        std::process::exit(128 + signal);
    });
}

/// Like `lab`, but the kernel forwards instead of Tidegate. This is the baseline for what the lab itself can
/// do.
pub fn start_kernel_lab(test_name: &str, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    start_lab(test_name, |spec| {
        spec.forwarder = Forwarder::Kernel;
        adjust(spec);
    })
}

impl TestLab {
    pub fn server_v4(&self, port: u16) -> SocketAddr {
        SocketAddr::new(parse_ip(&self.plan().server.ipv4), port)
    }

    pub fn server_v6(&self, port: u16) -> SocketAddr {
        SocketAddr::new(parse_ip(&self.plan().server.ipv6), port)
    }

    /// Starts a flow of numbered datagrams from the client to the server.
    pub fn start_numbered_flow(&self, server: SocketAddr, interval: Duration) -> NumberedFlow {
        NumberedFlow::start(&self.client(), &self.server(), server, interval).unwrap()
    }

    /// Opens `count` TCP connections from the client to the server, and verifies every echoed byte.
    pub fn open_streams(&self, server: SocketAddr, count: usize, interval: Duration) -> EchoStreams {
        EchoStreams::open(&self.client(), &self.server(), server, count, interval).unwrap()
    }

    /// Returns how many of the client `ports` get a reply from a UDP echo server. Each port retries, because
    /// only a limited number of packets is queued during neighbour resolution.
    pub fn count_answered_flows(
        &self,
        echo_server: SocketAddr,
        ports: impl IntoIterator<Item = u16>,
    ) -> usize {
        probe_udp_flows(&self.client(), echo_server, ports, MAX_ATTEMPTS, ATTEMPT_TIMEOUT).unwrap().len()
    }

    /// Returns a plan for IPv4 connection churn between the client and the server.
    pub fn churn_spec(&self, connections: u64, concurrency: usize, ports: Range<u16>) -> ChurnSpec {
        let sources = vec![parse_ip(&self.plan().client.ipv4)];
        ChurnSpec {
            connections,
            concurrency,
            sources,
            server: self.server_v4(0).ip(),
            ports: ports.collect(),
        }
    }

    /// Returns the packets that running nodes dropped for lack of buffers, at an interface or during handover
    /// to another worker. A busy machine can stall a worker for longer than its buffers last, so tests
    /// discount these drops.
    pub fn no_buffer_drops(&self) -> u64 {
        let nodes = self.members().filter(|member| member.plan().ports.is_some() && !member.has_exited());
        let reasons = ["port_no_buffer", "handover_full"];
        nodes.flat_map(|node| reasons.map(|reason| node.drop_count(reason).unwrap())).sum()
    }

    /// Returns the sum of the samples of `metric` that have `labels`, on node 1.
    pub fn metric_sum(&self, metric: &str, labels: &[(&str, &str)]) -> u64 {
        let sum = self.metrics().unwrap().sum(metric, labels);
        sum.unwrap_or_else(|| panic!("no metric {metric}")) as u64
    }
}

impl Deref for TestLab {
    type Target = Lab;
    fn deref(&self) -> &Lab {
        self.lab.as_ref().expect("there until it is dropped")
    }
}

impl DerefMut for TestLab {
    fn deref_mut(&mut self) -> &mut Lab {
        self.lab.as_mut().expect("there until it is dropped")
    }
}

impl Drop for TestLab {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            if self.is_shared {
                IDLE_LABS.lock().unwrap().extend(self.lab.take());
            }
            return;
        }
        wait_if_interrupted();
        eprintln!("{}", describe_kernel_stacks());
        for member in self.members().filter(|member| member.pid().is_some()) {
            eprintln!("--- the log of {} ends with:\n{}\n---", member.name(), member.log_tail());
            if member.plan().ports.is_some()
                && let Ok(drops) = member.tidegate(&["drops", "--nonzero"])
            {
                eprintln!("--- drops:\n{}{}---", drops.stdout, drops.stderr);
            }
            // Show drops below the engine, on the way into or out of a ring.
            if let Ok(ports) = self.tidegate(&["port", "list", "-o", "json"]) {
                eprintln!("--- ports:\n{}{}---", ports.stdout, ports.stderr);
            }
            for netns in [self.node(), self.client(), self.server()] {
                let devices = netns.read_proc_net("dev").unwrap_or_default();
                eprintln!("--- devices of {}:\n{devices}---", netns.name());
            }
        }
    }
}

/// Parses an IP address from the lab plan.
pub fn parse_ip(text: &str) -> IpAddr {
    text.parse().expect("the plan's addresses are addresses")
}

/// Polls `check` until it returns a value. Panics after `WAIT_TIMEOUT`.
pub fn wait_for<T>(description: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        let checked_at = Instant::now();
        if let Some(found) = check() {
            return found;
        }
        assert!(start.elapsed() < WAIT_TIMEOUT, "{description}: not within {WAIT_TIMEOUT:?}");
        // Repeating an expensive check without a rest would take the CPU from the other labs.
        sleep((3 * checked_at.elapsed()).clamp(Duration::from_millis(20), Duration::from_millis(200)));
    }
}

/// Polls `condition` until it returns true. Panics after `WAIT_TIMEOUT`.
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    wait_for(description, || condition().then_some(()));
}

/// Sets the MTU of the link between the node and the server, and waits until the node reports it.
pub fn set_server_link_mtu(lab: &TestLab, mtu: u32) {
    lab.node().ip(&format!("link set inside mtu {mtu}")).unwrap();
    lab.server().ip(&format!("link set eth0 mtu {mtu}")).unwrap();
    wait_until("the node has the new MTU", || {
        let ports = lab.get("/v1/ports").unwrap();
        ports["ports"].as_array().unwrap().iter().any(|port| port["mtu"] == mtu)
    });
}

/// Returns the memory field `field` of `/proc/PID/status`, in KiB. To detect a growing heap, use `RssAnon`.
/// `VmRSS` also grows when the daemon first touches a page of its code or of the fixed-size fast-path maps.
pub fn memory_kib(pid: impl Display, field: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Returns the number of IPv4 and IPv6 datagrams that the kernel has forwarded in a namespace.
pub fn kernel_forwarded_packets(netns: &Netns) -> [u64; 2] {
    let ipv4 = snmp_value(&netns.read_proc_net("snmp").unwrap(), "Ip:", "ForwDatagrams").unwrap();
    let snmp6 = netns.read_proc_net("snmp6").unwrap();
    let ipv6 = snmp6.lines().find_map(|line| line.strip_prefix("Ip6OutForwDatagrams")).unwrap();
    [ipv4, ipv6.trim().parse().unwrap()]
}

/// Returns the interface's count of received packets.
pub fn rx_packets(netns: &Netns, ifname: &str) -> u64 {
    let table = netns.read_proc_net("dev").unwrap();
    let line = table.lines().find_map(|line| line.trim().strip_prefix(&format!("{ifname}:"))).unwrap();
    line.split_ascii_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Sends SIGINT, as Ctrl-C does.
pub fn send_sigint(program: &Child) {
    nix::sys::signal::kill(Pid::from_raw(program.id() as i32), Signal::SIGINT).unwrap();
}

pub fn sleep(duration: Duration) {
    std::thread::sleep(duration);
}

pub fn now() -> Instant {
    Instant::now()
}
