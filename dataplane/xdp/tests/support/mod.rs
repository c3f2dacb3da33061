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
use tidegate_dataplane::engine::{BATCH_MAX, EngineEvent, Frame, PacketOutbox, Verdict};
use tidegate_dataplane::fragment::DatagramOutcome;
use tidegate_dataplane::packet::{self, ParseOptions};
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::time::{Now, UptimeClock};
use tidegate_xdp::area::{PortFrame, UmemConfig};
use tidegate_xdp::pipeline::PacketPipeline;
use tidegate_xdp::port::{PortSelector, PortSpec};
use tidegate_xdp::ports::{PortManager, PortSettings};
use tidegate_xdp::published::WorkerSnapshot;
use tidegate_xdp::queue::PortQueue;
use tidegate_xdp::socket::RingSizes;
use tidegate_xdp::workers::{WorkerThreadsConfig, Workers};
use tidegate_xdp::{EventSink, IdleConfig};

pub const OUTSIDE_PORT: PortId = PortId(0);
pub const INSIDE_PORT: PortId = PortId(1);
pub const RING_SIZES: RingSizes = RingSizes { rx: 512, tx: 512, fill_ring_size: 512 };

/// The packet memory and the socket settings of a node.
#[derive(Clone, Copy)]
pub struct NodeSetup {
    pub frames_per_worker: u32,
    pub frame_bytes: u32,
    pub settings: PortSettings,
}

impl Default for NodeSetup {
    fn default() -> NodeSetup {
        let settings = PortSettings { rings: RING_SIZES, ..PortSettings::default() };
        NodeSetup { frames_per_worker: 4096, frame_bytes: 2048, settings }
    }
}

/// Runs `ip` with the whitespace-separated `args`. Panics with its error output if it fails.
pub fn run_ip(args: &str) {
    let out = Command::new("ip").args(args.split_whitespace()).output().expect("iproute2 is installed");
    assert!(out.status.success(), "ip {args}: {}", String::from_utf8_lossy(&out.stderr));
}

/// Runs a shell command in a namespace. Returns whether it succeeded, and its standard output.
pub fn run_shell(netns: &str, command: &str) -> (bool, String) {
    let out = Command::new("ip")
        .args(["netns", "exec", netns, "sh", "-c", command])
        .output()
        .expect("iproute2 is installed");
    (out.status.success(), String::from_utf8_lossy(&out.stdout).into_owned())
}

/// Returns the description of an interface's XDP program, as `ip link` shows it.
pub fn attached_program(lab: &VethLab, port: &str) -> String {
    run_shell(&lab.node_netns, &format!("ip -d link show dev {port} | grep -o 'prog/xdp.*' | head -1")).1
}

/// Runs `f` on a new thread in the given network namespace.
pub fn run_in_netns<R: Send + 'static>(netns: &str, f: impl FnOnce() -> R + Send + 'static) -> R {
    spawn_in_netns(netns, f).join().expect("no panic within the namespace")
}

pub fn spawn_in_netns<R: Send + 'static>(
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
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "never came true: {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Waits for every worker to publish new statistics, and returns them. They include everything that happened
/// before this call.
pub fn wait_for_fresh_stats(ports: &PortManager<RouterPipeline>) -> Vec<Arc<WorkerSnapshot<()>>> {
    let before = ports.workers().stats_snapshots();
    wait_until("new figures", || {
        let current = ports.workers().stats_snapshots();
        current.iter().zip(&before).all(|(current, before)| current.publish_count > before.publish_count)
    });
    ports.workers().stats_snapshots()
}

/// Three network namespaces: client - node - server.
///
/// Only one instance exists at a time in a test binary, because some tests count the descriptors and mappings
/// of the process.
pub struct VethLab {
    _exclusive_guard: MutexGuard<'static, ()>,
    pub client_netns: String,
    pub node_netns: String,
    pub server_netns: String,
    queue_count: u32,
}

impl VethLab {
    pub fn new(queue_count: u32) -> VethLab {
        static NEXT_LAB_ID: AtomicU32 = AtomicU32::new(0);
        let uid = std::fs::metadata("/proc/self").map(|m| std::os::unix::fs::MetadataExt::uid(&m));
        assert_eq!(
            uid.ok(),
            Some(0),
            "this test makes network namespaces and XDP sockets: run `make test-unit`, which uses sudo"
        );
        let name_prefix =
            format!("tg-xdp-{}-{}", std::process::id(), NEXT_LAB_ID.fetch_add(1, Ordering::Relaxed));
        static LAB_LOCK: Mutex<()> = Mutex::new(());
        let _exclusive_guard = LAB_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
        let lab = VethLab {
            _exclusive_guard,
            client_netns: format!("{name_prefix}-c"),
            node_netns: format!("{name_prefix}-n"),
            server_netns: format!("{name_prefix}-s"),
            queue_count,
        };
        for netns in [&lab.client_netns, &lab.node_netns, &lab.server_netns] {
            run_ip(&format!("netns add {netns}"));
            run_ip(&format!("-n {netns} link set lo up"));
        }
        lab.create_link(OUTSIDE_PORT);
        lab.create_link(INSIDE_PORT);
        lab
    }

    fn host_netns(&self, port: PortId) -> &str {
        if port == OUTSIDE_PORT { &self.client_netns } else { &self.server_netns }
    }

    /// Creates an interface's veth pair and addresses. Also recreates them after [`VethLab::delete_link`].
    pub fn create_link(&self, port: PortId) {
        let (node, host, q) = (&self.node_netns, self.host_netns(port), self.queue_count);
        let n = port.0;
        let subnet = n + 1;
        run_ip(&format!(
            "-n {node} link add p{n} address 02:00:00:00:0{n}:01 numrxqueues {q} numtxqueues {q} type veth \
             peer name e0 netns {host} address 02:00:00:00:0{n}:02 numrxqueues {q} numtxqueues {q}"
        ));
        run_ip(&format!("-n {node} addr add 10.77.{subnet}.1/24 dev p{n}"));
        run_ip(&format!("-n {node} addr add fd77:{subnet}::1/64 dev p{n} nodad"));
        run_ip(&format!("-n {host} addr add 10.77.{subnet}.2/24 dev e0"));
        run_ip(&format!("-n {host} addr add fd77:{subnet}::2/64 dev e0 nodad"));
        run_ip(&format!("-n {node} link set p{n} up"));
        run_ip(&format!("-n {host} link set e0 up"));
        // Without this, the node would choose TC mode.
        assert!(run_shell(host, "ethtool -K e0 gro on").0);
        run_ip(&format!("-n {host} route add default via 10.77.{subnet}.1"));
        run_ip(&format!("-n {host} -6 route add default via fd77:{subnet}::1"));
    }

    pub fn delete_link(&self, port: PortId) {
        run_ip(&format!("-n {} link del p{}", self.node_netns, port.0));
    }

    pub fn port_spec(port: PortId) -> PortSpec {
        PortSpec { id: port, selector: PortSelector::Name(format!("p{}", port.0)) }
    }

    /// Starts workers in the node's namespace, each with a `RouterPipeline`, and opens both interfaces.
    pub fn start(&self, workers: u16) -> Arc<PortManager<RouterPipeline>> {
        run_in_netns(&self.node_netns, move || {
            let ports = spawn_router_workers(workers);
            ports.set_local_addresses(local_addresses()).unwrap();
            ports.open(&VethLab::port_spec(OUTSIDE_PORT)).unwrap();
            ports.open(&VethLab::port_spec(INSIDE_PORT)).unwrap();
            ports
        })
    }

    pub fn start_without_ports(&self, workers: u16) -> Arc<PortManager<RouterPipeline>> {
        run_in_netns(&self.node_netns, move || spawn_router_workers(workers))
    }

    /// Starts one worker without opening any interface.
    pub fn start_with_setup(&self, setup: NodeSetup) -> Arc<PortManager<RouterPipeline>> {
        run_in_netns(&self.node_netns, move || {
            let ports = spawn_workers_with_setup(vec![RouterPipeline::new(0, 1)], setup);
            ports.set_local_addresses(local_addresses()).unwrap();
            ports
        })
    }

    pub fn open(&self, ports: &Arc<PortManager<RouterPipeline>>, port: PortId) {
        let ports = Arc::clone(ports);
        run_in_netns(&self.node_netns, move || ports.open(&VethLab::port_spec(port)).map(|_| ())).unwrap();
    }
}

impl Drop for VethLab {
    fn drop(&mut self) {
        for netns in [&self.client_netns, &self.node_netns, &self.server_netns] {
            let _ = Command::new("ip").args(["netns", "del", netns]).output();
        }
    }
}

/// Returns the node's addresses plus 3,000 more, to check that interfaces still open with that many.
pub fn local_addresses() -> BTreeSet<IpAddr> {
    let node_addresses = ["10.77.1.1", "10.77.2.1", "fd77:1::1", "fd77:2::1"].map(|a| a.parse().unwrap());
    let extra_addresses = (0..3_000_u32).map(|n| IpAddr::V4((0x0a63_0000 + n).into()));
    node_addresses.into_iter().chain(extra_addresses).collect()
}

fn spawn_router_workers(workers: u16) -> Arc<PortManager<RouterPipeline>> {
    spawn_workers((0..workers).map(|i| RouterPipeline::new(i, workers)).collect())
}

/// Starts one worker per pipeline, in the caller's namespace.
pub fn spawn_workers<P: PacketPipeline>(pipelines: Vec<P>) -> Arc<PortManager<P>> {
    spawn_workers_with_setup(pipelines, NodeSetup::default())
}

fn spawn_workers_with_setup<P: PacketPipeline>(pipelines: Vec<P>, setup: NodeSetup) -> Arc<PortManager<P>> {
    let NodeSetup { frames_per_worker, frame_bytes, settings } = setup;
    let worker_count = pipelines.len() as u16;
    let config = WorkerThreadsConfig {
        umem: UmemConfig { worker_count, frames_per_worker, frame_bytes },
        cpu_by_worker: Vec::new(),
        idle_config: IdleConfig::default(),
        uptime_clock: UptimeClock::start(|| {
            SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap()
        }),
        fastpath_memory: None,
    };
    let sink = |_| -> EventSink { Box::new(|_| true) };
    let workers = Workers::<P, PortQueue>::spawn(&config, pipelines, sink).unwrap();
    Arc::new(PortManager::new(Arc::new(workers), settings, Err("none".into())))
}

/// A pipeline that forwards packets from each interface to the other. With several workers, the XOR of the
/// source and destination ports selects the worker, so both directions use the same one.
pub struct RouterPipeline {
    worker_index: u16,
    worker_count: u16,
    outbox: PacketOutbox,
    pub forwarded_packets: u64,
    pub drop_reasons: Vec<DropReason>,
}

impl RouterPipeline {
    fn new(worker_index: u16, worker_count: u16) -> RouterPipeline {
        RouterPipeline {
            worker_index,
            worker_count,
            outbox: PacketOutbox::default(),
            forwarded_packets: 0,
            drop_reasons: Vec::new(),
        }
    }

    fn route_frame(&mut self, frame: &mut PortFrame) -> Verdict {
        let options = ParseOptions { accepts_partial_checksums: true };
        let packet = match packet::parse(frame.data(), options) {
            Ok(packet) => packet,
            Err(reason) => return Verdict::Drop(reason),
        };
        let shard = (packet.tuple.src_port ^ packet.tuple.dst_port) % self.worker_count;
        if shard != self.worker_index {
            return Verdict::Handover(shard);
        }
        let egress = if frame.port() == OUTSIDE_PORT { INSIDE_PORT } else { OUTSIDE_PORT };
        let (source, destination) = (Mac([2, 0, 0, 0, egress.0, 1]), Mac([2, 0, 0, 0, egress.0, 2]));
        packet::rewrite::prepare_for_next_hop(frame.data_mut(), &packet, source, destination);
        self.forwarded_packets += 1;
        Verdict::Transmit(egress)
    }
}

impl PacketPipeline for RouterPipeline {
    type Stats = ();

    fn process(&mut self, frames: &mut [PortFrame], verdicts: &mut ArrayVec<Verdict, BATCH_MAX>, _: Now) {
        verdicts.clear();
        for frame in frames {
            verdicts.push(self.route_frame(frame));
        }
    }

    fn begin_worker_pass(&mut self, _: Now) {}

    fn generated_packet_queue(&mut self) -> &mut PacketOutbox {
        &mut self.outbox
    }

    fn take_events(&mut self, _: &mut dyn FnMut(EngineEvent)) {}

    fn pop_datagram_outcome(&mut self) -> Option<DatagramOutcome> {
        None
    }

    fn count_drop(&mut self, reason: DropReason) {
        self.drop_reasons.push(reason);
    }

    fn on_neighbour_resolution_failed(&mut self, _: &PortFrame, _: Now) {}

    fn stats(&self) {}
}
