//! Test support: a client, a node and a server in separate network namespaces connected by veth pairs, and a
//! simple two-interface router that runs in the workers.

#![allow(dead_code, unreachable_pub)]

pub mod traffic;

use arrayvec::ArrayVec;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use tidegate_dataplane::addr::Mac;
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{BATCH_MAX, Event, Frame, Outbox, Verdict};
use tidegate_dataplane::fragment::Settled;
use tidegate_dataplane::packet::{self, ParseOptions};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::{Now, Started};
use tidegate_xdp::area::{AreaConfig, PortFrame};
use tidegate_xdp::pipeline::Pipeline;
use tidegate_xdp::port::{PortSelector, PortSpec};
use tidegate_xdp::ports::{OpenPorts, PortSettings};
use tidegate_xdp::published::Published;
use tidegate_xdp::queue::PortQueue;
use tidegate_xdp::socket::RingSizes;
use tidegate_xdp::workers::{WorkerThreadsConfig, Workers};
use tidegate_xdp::{EventSink, Idle};

pub const OUTSIDE: PortId = PortId(0);
pub const INSIDE: PortId = PortId(1);
pub const RINGS: RingSizes = RingSizes { rx: 512, tx: 512, fill: 512 };

/// The packet memory and the socket settings of a node.
#[derive(Clone, Copy)]
pub struct Setup {
    pub frames_per_worker: u32,
    pub frame_bytes: u32,
    pub settings: PortSettings,
}

impl Default for Setup {
    fn default() -> Setup {
        let settings = PortSettings { rings: RINGS, ..PortSettings::default() };
        Setup { frames_per_worker: 4096, frame_bytes: 2048, settings }
    }
}

/// Runs `ip` with the whitespace-separated `args`. Panics with its error output if it fails.
pub fn ip(args: &str) {
    let out = Command::new("ip").args(args.split_whitespace()).output().expect("iproute2 is installed");
    assert!(out.status.success(), "ip {args}: {}", String::from_utf8_lossy(&out.stderr));
}

/// Runs a shell command in a namespace. Returns whether it succeeded, and its standard output.
pub fn shell(netns: &str, command: &str) -> (bool, String) {
    let out = Command::new("ip")
        .args(["netns", "exec", netns, "sh", "-c", command])
        .output()
        .expect("iproute2 is installed");
    (out.status.success(), String::from_utf8_lossy(&out.stdout).into_owned())
}

/// Returns the description of an interface's XDP program, as `ip link` shows it.
pub fn program_on(lab: &VethLab, port: &str) -> String {
    shell(&lab.node, &format!("ip -d link show dev {port} | grep -o 'prog/xdp.*' | head -1")).1
}

/// Runs `f` on a new thread in the given network namespace.
pub fn within<R: Send + 'static>(netns: &str, f: impl FnOnce() -> R + Send + 'static) -> R {
    spawn_within(netns, f).join().expect("no panic within the namespace")
}

pub fn spawn_within<R: Send + 'static>(
    netns: &str,
    f: impl FnOnce() -> R + Send + 'static,
) -> std::thread::JoinHandle<R> {
    let file = std::fs::File::open(format!("/run/netns/{netns}")).expect("the namespace exists");
    std::thread::spawn(move || {
        use std::os::fd::AsRawFd;
        // SAFETY: `setns` takes no pointers, and the closure owns `file`, so the descriptor stays open during
        // the call.
        let ret = unsafe { libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET) };
        assert_eq!(ret, 0, "setns: {}", std::io::Error::last_os_error());
        f()
    })
}

/// Waits until `condition` is true. Panics after 60 seconds.
pub fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "never came true: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Waits for every worker to publish new statistics, and returns them. They include everything that happened
/// before this call.
pub fn new_figures(ports: &OpenPorts<Router>) -> Vec<Arc<Published<()>>> {
    let before = ports.workers().published();
    eventually("new figures", || {
        let now = ports.workers().published();
        now.iter().zip(&before).all(|(now, before)| now.times > before.times)
    });
    ports.workers().published()
}

/// Three network namespaces: client - node - server.
///
/// Only one instance exists at a time in a test binary, because some tests count the descriptors and mappings
/// of the process.
pub struct VethLab {
    _one_at_a_time: MutexGuard<'static, ()>,
    pub client: String,
    pub node: String,
    pub server: String,
    queues: u32,
}

impl VethLab {
    pub fn new(queues: u32) -> VethLab {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let is_root = std::fs::metadata("/proc/self").map(|m| std::os::unix::fs::MetadataExt::uid(&m));
        assert_eq!(
            is_root.ok(),
            Some(0),
            "this test makes network namespaces and XDP sockets: run `make test`, which uses sudo"
        );
        let tag = format!("tg-xdp-{}-{}", std::process::id(), NUMBER.fetch_add(1, Ordering::Relaxed));
        static ONE: Mutex<()> = Mutex::new(());
        let _one_at_a_time = ONE.lock().unwrap_or_else(PoisonError::into_inner);
        let lab = VethLab {
            _one_at_a_time,
            client: format!("{tag}-c"),
            node: format!("{tag}-n"),
            server: format!("{tag}-s"),
            queues,
        };
        for netns in [&lab.client, &lab.node, &lab.server] {
            ip(&format!("netns add {netns}"));
            ip(&format!("-n {netns} link set lo up"));
        }
        lab.make_link(OUTSIDE);
        lab.make_link(INSIDE);
        lab
    }

    fn host(&self, port: PortId) -> &str {
        if port == OUTSIDE { &self.client } else { &self.server }
    }

    /// Creates an interface's veth pair and addresses. Also recreates them after [`VethLab::delete_link`].
    pub fn make_link(&self, port: PortId) {
        let (node, host, q) = (&self.node, self.host(port), self.queues);
        let n = port.0;
        let net = n + 1;
        ip(&format!(
            "-n {node} link add p{n} address 02:00:00:00:0{n}:01 numrxqueues {q} numtxqueues {q} type veth \
             peer name e0 netns {host} address 02:00:00:00:0{n}:02 numrxqueues {q} numtxqueues {q}"
        ));
        ip(&format!("-n {node} addr add 10.77.{net}.1/24 dev p{n}"));
        ip(&format!("-n {node} addr add fd77:{net}::1/64 dev p{n} nodad"));
        ip(&format!("-n {host} addr add 10.77.{net}.2/24 dev e0"));
        ip(&format!("-n {host} addr add fd77:{net}::2/64 dev e0 nodad"));
        ip(&format!("-n {node} link set p{n} up"));
        ip(&format!("-n {host} link set e0 up"));
        ip(&format!("-n {host} route add default via 10.77.{net}.1"));
        ip(&format!("-n {host} -6 route add default via fd77:{net}::1"));
    }

    pub fn delete_link(&self, port: PortId) {
        ip(&format!("-n {} link del p{}", self.node, port.0));
    }

    pub fn spec(port: PortId) -> PortSpec {
        PortSpec { id: port, selector: PortSelector::Name(format!("p{}", port.0)) }
    }

    /// Starts workers in the node's namespace, each with a `Router`, and opens both interfaces.
    pub fn start(&self, workers: u16) -> Arc<OpenPorts<Router>> {
        within(&self.node, move || {
            let ports = start_workers(workers);
            ports.set_local_addresses(local()).unwrap();
            ports.open(&VethLab::spec(OUTSIDE)).unwrap();
            ports.open(&VethLab::spec(INSIDE)).unwrap();
            ports
        })
    }

    pub fn start_without_ports(&self, workers: u16) -> Arc<OpenPorts<Router>> {
        within(&self.node, move || start_workers(workers))
    }

    /// Starts one worker without opening any interface.
    pub fn start_with(&self, setup: Setup) -> Arc<OpenPorts<Router>> {
        within(&self.node, move || {
            let ports = spawn_with(vec![Router::new(0, 1)], setup);
            ports.set_local_addresses(local()).unwrap();
            ports
        })
    }

    pub fn open(&self, ports: &Arc<OpenPorts<Router>>, port: PortId) {
        let ports = Arc::clone(ports);
        within(&self.node, move || ports.open(&VethLab::spec(port)).map(|_| ())).unwrap();
    }
}

impl Drop for VethLab {
    fn drop(&mut self) {
        for netns in [&self.client, &self.node, &self.server] {
            let _ = Command::new("ip").args(["netns", "del", netns]).output();
        }
    }
}

/// Returns the node's addresses plus 3,000 more, to check that interfaces still open with that many.
pub fn local() -> BTreeSet<IpAddr> {
    let own = ["10.77.1.1", "10.77.2.1", "fd77:1::1", "fd77:2::1"].map(|a| a.parse().unwrap());
    let more = (0..3_000_u32).map(|n| IpAddr::V4((0x0a63_0000 + n).into()));
    own.into_iter().chain(more).collect()
}

fn start_workers(workers: u16) -> Arc<OpenPorts<Router>> {
    spawn_workers((0..workers).map(|i| Router::new(i, workers)).collect())
}

/// Starts one worker per pipeline, in the caller's namespace.
pub fn spawn_workers<P: Pipeline>(pipelines: Vec<P>) -> Arc<OpenPorts<P>> {
    spawn_with(pipelines, Setup::default())
}

fn spawn_with<P: Pipeline>(pipelines: Vec<P>, setup: Setup) -> Arc<OpenPorts<P>> {
    let Setup { frames_per_worker, frame_bytes, settings } = setup;
    let workers = pipelines.len() as u16;
    let config = WorkerThreadsConfig {
        area: AreaConfig { workers, frames_per_worker, frame_bytes },
        cpus: Vec::new(),
        idle: Idle::default(),
        start: Started::now(|| SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap()),
        express: None,
    };
    let sink = |_| -> EventSink { Box::new(|_| true) };
    let workers = Workers::<P, PortQueue>::spawn(&config, pipelines, sink).unwrap();
    Arc::new(OpenPorts::new(Arc::new(workers), settings, Err("none".into())))
}

/// A pipeline that forwards packets from each interface to the other. With several workers, the XOR of the
/// source and destination ports selects the worker, so both directions use the same one.
pub struct Router {
    index: u16,
    workers: u16,
    outbox: Outbox,
    pub forwarded: u64,
    pub drops: Vec<DropReason>,
}

impl Router {
    fn new(index: u16, workers: u16) -> Router {
        Router { index, workers, outbox: Outbox::default(), forwarded: 0, drops: Vec::new() }
    }

    fn decide(&mut self, frame: &mut PortFrame) -> Verdict {
        let options = ParseOptions { partial_checksums: true };
        let packet = match packet::parse(frame.data(), options) {
            Ok(packet) => packet,
            Err(reason) => return Verdict::Drop(reason),
        };
        let shard = (packet.tuple.src_port ^ packet.tuple.dst_port) % self.workers;
        if shard != self.index {
            return Verdict::Handover(shard);
        }
        let out = if frame.port() == OUTSIDE { INSIDE } else { OUTSIDE };
        let (source, destination) = (Mac([2, 0, 0, 0, out.0, 1]), Mac([2, 0, 0, 0, out.0, 2]));
        packet::rewrite::forward(frame.data_mut(), &packet, source, destination);
        self.forwarded += 1;
        Verdict::Transmit(out)
    }
}

impl Pipeline for Router {
    type Figures = ();

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, _: Now) {
        verdicts.clear();
        for frame in frames {
            verdicts.push(self.decide(frame));
        }
    }

    fn begin_pass(&mut self, _: Now) {}

    fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }

    fn take_events(&mut self, _: &mut dyn FnMut(Event)) {}

    fn next_settled(&mut self) -> Option<Settled> {
        None
    }

    fn count_drop(&mut self, reason: DropReason) {
        self.drops.push(reason);
    }

    fn neighbour_failed(&mut self, _: &PortFrame, _: Now) {}

    fn figures(&self) {}
}
