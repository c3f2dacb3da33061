//! What every end-to-end test needs: a lab of its own that is gone afterwards, also when the test panics,
//! and then tells what its daemon had to say.
#![allow(dead_code, reason = "each test file uses its own part of this")]
#![allow(unreachable_pub, reason = "shared by several test crates")]
#![allow(clippy::disallowed_methods, reason = "end-to-end tests live in real time")]

pub mod cluster;
pub mod forge;
pub mod fragments;
pub mod gateway;
pub mod ha_pair;
pub mod load;
pub mod machines;
pub mod newcomer;
pub mod raw;
pub mod repl;
pub mod tcp;
pub mod two_policies;
pub mod unpacked;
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
use tidegate_lab::sys::{Netns, Stop, find_binary};
use tidegate_lab::traffic::{Churn, NumberedFlow, Streams, snmp_value, udp_flows};

/// How long a test waits for what should come: it only ends a hang. A machine that is busy with other things may
/// leave a process standing for seconds.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// How often a test sends a datagram that gets no answer, and how long it waits for one each time.
pub const TRIES: u32 = 30;
pub const EACH_TRY: Duration = Duration::from_secs(2);

/// A lab that ends with the test, or that another test takes over.
pub struct TestLab {
    /// There until this is dropped.
    lab: Option<Lab>,
    is_shared: bool,
}

/// Makes a lab for one test. Names hold the process id: runs side by side do not meet.
pub fn lab(test: &str, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    static SIGNALS: Once = Once::new();
    SIGNALS.call_once(remove_labs_on_signals);
    let name = format!("{}{test}{}", prefix(std::process::id()), suffix(test));
    // What most tests are about is the engine's.
    let mut spec = LabSpec { express: false, daemons_first: true, ..LabSpec::new(name) };
    adjust(&mut spec);
    match Lab::up(spec, &Stop::default(), |_| ()) {
        Ok(lab) => TestLab { lab: Some(lab), is_shared: false },
        Err(error) => {
            wait_if_interrupted();
            panic!("cannot make the lab for {test}: {error}")
        }
    }
}

/// Tells labs apart that tests of several files call the same: nothing for the first.
fn suffix(name: &str) -> String {
    static NAMES: Mutex<BTreeMap<String, u32>> = Mutex::new(BTreeMap::new());
    let mut names = NAMES.lock().unwrap();
    let earlier = names.entry(name.to_owned()).or_default();
    *earlier += 1;
    if *earlier == 1 { String::new() } else { earlier.to_string() }
}

/// Labs of one node whose tests have passed.
static IDLE: Mutex<Vec<Lab>> = Mutex::new(Vec::new());

/// A lab of one node with that policy and no session, for tests that leave its links, addresses and daemon alone: one that
/// a test has done with, if there is one. Its counters go on from there.
pub fn shared_lab(policy: &str) -> TestLab {
    let idle = IDLE.lock().unwrap().pop();
    let mut lab = match idle {
        Some(lab) => TestLab { lab: Some(lab), is_shared: true },
        None => {
            remove_labs_at_the_end();
            lab("shared", |_| ())
        }
    };
    lab.is_shared = true;
    tcp::policy(&lab, policy, "");
    lab.json(&["--yes", "session", "clear", "--all"]).unwrap();
    lab
}

/// Nothing of this program runs when its last test is over: a shell waits for its end, however it comes, and removes what is
/// left of its labs.
fn remove_labs_at_the_end() {
    static KEEPER: OnceLock<Child> = OnceLock::new();
    const WAIT: &str = r#"trap "" HUP INT TERM; cat; "$0" list | grep "^$1" | xargs -rn 1 "$0" down --name"#;
    KEEPER.get_or_init(|| {
        let lab = find_binary("tidegate-lab", "TIDEGATE_LAB_BIN").unwrap();
        let mut keeper = Command::new("sh");
        keeper.args(["-c", WAIT]).arg(lab).arg(prefix(std::process::id()));
        // Open for as long as this program is there.
        keeper.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()
    });
}

/// What the names of all labs of a test program begin with.
pub fn prefix(pid: u32) -> String {
    format!("t{pid}-")
}

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Tests fail once their labs are gone. The program ends for the signal then, not for them.
fn wait_if_interrupted() {
    while INTERRUPTED.load(Ordering::SeqCst) {
        std::thread::park();
    }
}

/// The program that ran the tests was told to end: its labs go with it.
fn remove_labs_on_signals() {
    use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
    let mut signals = signal_hook::iterator::Signals::new([SIGHUP, SIGINT, SIGTERM]).unwrap();
    std::thread::spawn(move || {
        let Some(signal) = signals.forever().next() else { return };
        INTERRUPTED.store(true, Ordering::SeqCst);
        // Tests go on meanwhile, and may be about to make the next one.
        for _ in 0..3 {
            let prefix = prefix(std::process::id());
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

/// The same with the kernel of the node's namespace forwarding: what the lab itself can do.
pub fn kernel_lab(test: &str, adjust: impl FnOnce(&mut LabSpec)) -> TestLab {
    lab(test, |spec| {
        spec.forwarder = Forwarder::Kernel;
        adjust(spec);
    })
}

impl TestLab {
    /// The server's address and a port.
    pub fn server_v4(&self, port: u16) -> SocketAddr {
        SocketAddr::new(ip(&self.plan().server.ipv4), port)
    }

    /// The same over IPv6.
    pub fn server_v6(&self, port: u16) -> SocketAddr {
        SocketAddr::new(ip(&self.plan().server.ipv6), port)
    }

    /// Numbered datagrams from client to server.
    pub fn numbered(&self, to: SocketAddr, every: Duration) -> NumberedFlow {
        NumberedFlow::start(&self.client(), &self.server(), to, every).unwrap()
    }

    /// Connections from client to server whose bytes are checked at both ends.
    pub fn streams(&self, to: SocketAddr, count: usize, pace: Duration) -> Streams {
        Streams::open(&self.client(), &self.server(), to, count, pace).unwrap()
    }

    /// How many of these client ports get an answer from a UDP echo. Each asks many times: what waits for neighbours
    /// is bounded, and the rest is lost.
    pub fn answered(&self, echo: SocketAddr, ports: impl IntoIterator<Item = u16>) -> usize {
        udp_flows(&self.client(), echo, ports, TRIES, EACH_TRY).unwrap().len()
    }

    /// Connections that client and server open and close, over IPv4.
    pub fn churn_plan(&self, connections: u64, concurrency: usize, ports: Range<u16>) -> Churn {
        let sources = vec![ip(&self.plan().client.ipv4)];
        Churn { connections, concurrency, sources, server: self.server_v4(0).ip(), ports: ports.collect() }
    }

    /// Packets that running nodes had no buffer for: at a port, or on the way to another worker. Where many programs want the
    /// processor, a worker may be kept from it for longer than its buffers last: that says nothing about what is tested.
    pub fn unbuffered(&self) -> u64 {
        let nodes = self.members().filter(|member| member.plan().ports.is_some() && !member.has_ended());
        let reasons = ["port_no_buffer", "handover_full"];
        nodes.flat_map(|node| reasons.map(|reason| node.drops(reason).unwrap())).sum()
    }

    /// The sum of a metric's samples with these labels, at node 1.
    pub fn sum(&self, metric: &str, labels: &[(&str, &str)]) -> u64 {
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
                IDLE.lock().unwrap().extend(self.lab.take());
            }
            return;
        }
        wait_if_interrupted();
        for member in self.members().filter(|member| member.pid().is_some()) {
            eprintln!("--- the log of {} ends with:\n{}\n---", member.name(), member.log_tail());
            if member.plan().ports.is_some()
                && let Ok(drops) = member.tidegate(&["drops", "--nonzero"])
            {
                eprintln!("--- drops:\n{}{}---", drops.stdout, drops.stderr);
            }
            // What was lost below the engine: on the way to a ring, or out of one.
            if let Ok(ports) = self.tidegate(&["port", "list", "-o", "json"]) {
                eprintln!("--- ports:\n{}{}---", ports.stdout, ports.stderr);
            }
            for end in [self.node(), self.client(), self.server()] {
                let devices = end.proc_net("dev").unwrap_or_default();
                eprintln!("--- devices of {}:\n{devices}---", end.name());
            }
        }
    }
}

/// An address that a plan holds as text.
pub fn ip(text: &str) -> IpAddr {
    text.parse().expect("the plan's addresses are addresses")
}

/// Looks until `check` gives something.
pub fn eventually<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = check() {
            return found;
        }
        assert!(start.elapsed() < PATIENCE, "{what}: not within {PATIENCE:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Looks until something is so.
pub fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    eventually(what, || is_so().then_some(()));
}

/// Uses the only UDP session for longer than its timeout, which is 3 s, without a pause as long as that. It must stay the
/// same one until then, and go afterwards. Returns when it was used last.
pub fn lives_while_used(lab: &TestLab, mut use_it: impl FnMut()) -> Instant {
    let id = || lab.sessions(&["--protocol", "udp"]).unwrap().first().map(|found| found["id"].clone());
    let (mut first, mut start, mut sent) = (None, now(), now());
    while start.elapsed() < Duration::from_secs(4) {
        let before = std::mem::replace(&mut sent, now());
        use_it();
        if before.elapsed() > Duration::from_millis(2500) {
            // The machine stood still: that proves nothing, again.
            (first, start) = (None, sent);
        }
        let used = id();
        if sent.elapsed() < Duration::from_millis(2500) {
            assert!(used.is_some(), "the session went while in use");
            assert_eq!(*first.get_or_insert(used.clone()), used, "still the same session");
        }
        pause(Duration::from_millis(500));
    }
    until("the session times out", || id().is_none());
    sent
}

/// Makes the link to the server carry no more than that.
pub fn narrow(lab: &TestLab, mtu: u32) {
    lab.node().ip(&format!("link set inside mtu {mtu}")).unwrap();
    lab.server().ip(&format!("link set eth0 mtu {mtu}")).unwrap();
    until("the node has the new MTU", || {
        let ports = lab.json(&["port", "list"]).unwrap();
        ports["ports"].as_array().unwrap().iter().any(|port| port["mtu"] == mtu)
    });
}

/// Memory of a process by its name in `/proc/PID/status`, in KiB.
pub fn memory_kib(pid: impl Display, name: &str) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    line.split_whitespace().next()?.parse().ok()
}

/// Datagrams that the kernel of a namespace has forwarded, IPv4 and IPv6.
pub fn kernel_forwarded(netns: &Netns) -> [u64; 2] {
    let ipv4 = snmp_value(&netns.proc_net("snmp").unwrap(), "Ip:", "ForwDatagrams").unwrap();
    let snmp6 = netns.proc_net("snmp6").unwrap();
    let ipv6 = snmp6.lines().find_map(|line| line.strip_prefix("Ip6OutForwDatagrams")).unwrap();
    [ipv4, ipv6.trim().parse().unwrap()]
}

/// Packets that an interface has received.
pub fn received(netns: &Netns, ifname: &str) -> u64 {
    let table = netns.proc_net("dev").unwrap();
    let line = table.lines().find_map(|line| line.trim().strip_prefix(&format!("{ifname}:"))).unwrap();
    line.split_ascii_whitespace().nth(1).unwrap().parse().unwrap()
}

/// Ctrl-C.
pub fn interrupt(program: &Child) {
    nix::sys::signal::kill(Pid::from_raw(program.id() as i32), Signal::SIGINT).unwrap();
}

/// Lets time pass.
pub fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

/// The clock, for measuring.
pub fn now() -> Instant {
    Instant::now()
}
