//! A pair of nodes between a client and a server that replicate sessions to each other, using either Tidegate
//! or nf_conntrack with conntrackd. Both variants use the same segments, addresses and frames.
//!
//! Frames are addressed to the MAC address of the chosen node, so no routing changes are needed. Bridge and
//! neighbour entries are static, so no flooding or address resolution occurs during a measurement.

use super::super::bed::{
    CLIENTS, CONNTRACK_BUCKETS, CONNTRACK_MAX, GENERATOR_CPU, SharedSetting, load_rules,
};
use super::super::frames::{BenchFlows, FrameSink, Pass, mac_of};
use super::super::generator::{Direction, Generator};
use super::super::http::HttpConnection;
use super::super::new_flows::{conntrack_count, flush_conntrack};
use super::conntrackd::Conntrackd;
use super::cpu::pin_process;
use super::probe::WireProbe;
use crate::LabError;
use crate::bench::bed::LONG_TIMEOUTS;
use crate::lab::{DEFAULT_POLICY, Forwarder, Lab, LabSpec, set_kernel_forwarding};
use crate::sys::{Netns, Stop, pin, run, run_in};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The number of sessions that unrelated traffic may create on a node.
pub(super) const OTHERS: u64 = 16;
/// The timeout for flushing both nodes.
const EMPTY_MAX: Duration = Duration::from_secs(120);

/// The implementation that forwards and replicates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Who {
    /// Two Tidegate nodes.
    Tidegate,
    /// nf_conntrack and conntrackd (FTFW).
    Conntrackd,
}

/// The configuration of a pair.
#[derive(Debug, Clone, Copy)]
pub(super) struct PairSpec {
    pub(super) who: Who,
    /// If false, the two nodes run independently of each other.
    pub(super) replicating: bool,
    /// The session table capacity of each node.
    pub(super) room: u32,
    /// If true, idle sessions outlive the benchmark. Otherwise the policy's default timeouts apply.
    pub(super) long_timeouts: bool,
    /// The CPU to pin each daemon's workers to, if any.
    pub(super) worker_cpu: Option<u32>,
}

/// A pair of nodes that is ready for measurements.
pub(super) struct BenchPair {
    spec: PairSpec,
    conntrackd: Option<Conntrackd>,
    // Drop order: XDP programs must be detached before their interfaces are removed.
    server_sink: FrameSink,
    _client_sink: FrameSink,
    _passes: Vec<Pass>,
    _shared: Vec<SharedSetting>,
    lab: Lab,
}

impl BenchPair {
    /// Creates the pair and waits until both nodes are ready.
    pub(super) fn make(spec: PairSpec, stop: &Stop) -> Result<BenchPair, LabError> {
        if spec.who == Who::Conntrackd {
            Conntrackd::require()?;
        }
        let lab = Lab::up(lab_spec(&spec), stop, |_| ())?;
        know_each_other(&lab)?;
        let passes = [("outside", "client"), ("inside", "server")]
            .map(|(segment, socket)| Pass::attach(&segment_netns(&lab, segment)?, socket));
        let [outside, inside] = passes;
        let (any, mut shared, mut conntrackd) = (BenchFlows::through_lab(1), Vec::new(), None);
        if spec.who == Who::Conntrackd {
            let tuples = u64::from(spec.room) * 2;
            shared = vec![
                SharedSetting::raise(CONNTRACK_BUCKETS, tuples)?,
                SharedSetting::raise(CONNTRACK_MAX, tuples)?,
            ];
            for node in lab.members().map(|member| member.netns()) {
                load_rules(&node)?;
                node.set_sysctl("net/netfilter/nf_conntrack_udp_timeout", "3600")?;
            }
            if spec.replicating {
                conntrackd = Some(Conntrackd::start(&lab, stop)?);
            }
        }
        Ok(BenchPair {
            spec,
            conntrackd,
            server_sink: FrameSink::attach(&lab.server(), "eth0", &any)?,
            _client_sink: FrameSink::attach(&lab.client(), "eth0", &any)?,
            _passes: vec![outside?, inside?],
            _shared: shared,
            lab,
        })
    }

    pub(super) fn who(&self) -> Who {
        self.spec.who
    }

    pub(super) fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Returns the conntrackd daemons. Fails if this pair has none.
    pub(super) fn conntrackd(&mut self) -> Result<&mut Conntrackd, LabError> {
        self.conntrackd.as_mut().ok_or_else(|| LabError::Check("no conntrackd runs here".into()))
    }

    /// Gives each node its own CPU, by pinning its daemon and steering its sync traffic there with RPS.
    pub(super) fn pin_nodes(&self, cpus: [usize; 2]) -> Result<(), LabError> {
        for (member, cpu) in self.lab.members().zip(cpus) {
            let daemon = match &self.conntrackd {
                Some(conntrackd) => conntrackd.pid(member.number()),
                None => member.pid(),
            };
            if let Some(pid) = daemon {
                pin_process(pid, cpu)?;
            }
            let steer = format!("echo {:x} > /sys/class/net/sync/queues/rx-0/rps_cpus", 1 << cpu);
            let steered = run_in(Some(&member.netns()), "sh", &["-c", &steer])?;
            if !steered.success {
                return Err(LabError::Check(format!("steer the receive queue: {}", steered.stderr)));
            }
        }
        Ok(())
    }

    /// Sends the first frame of each of `count` flows through node `via`, evenly at `per_s` per second.
    /// Returns the start and end times.
    pub(super) fn offer(
        &self,
        count: u32,
        per_s: u32,
        via: u32,
        stop: &Stop,
    ) -> Result<[Instant; 2], LabError> {
        self.offer_each(count, 1, per_s, via, stop)
    }

    /// Like `offer`, but sends `frames` frames per flow, round-robin.
    pub(super) fn offer_each(
        &self,
        count: u32,
        frames: u32,
        per_s: u32,
        via: u32,
        stop: &Stop,
    ) -> Result<[Instant; 2], LabError> {
        self.with_generator(count, Duration::ZERO, via, |generator| {
            generator.offer(count * frames, per_s, stop)
        })
    }

    /// Runs `work` while the generator's CPU sends frames of `count` flows through node `via`. Frames are
    /// spaced `gap` apart, or sent as fast as possible if `gap` is zero.
    pub(super) fn while_sending<T>(
        &self,
        count: u32,
        gap: Duration,
        via: u32,
        work: impl FnOnce() -> Result<T, LabError>,
    ) -> Result<T, LabError> {
        let frames = if gap.is_zero() { 400_000 } else { (0.5 / gap.as_secs_f64()).ceil() as u32 };
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let generating = scope.spawn(|| {
                self.with_generator(count, gap, via, |generator| {
                    while !done.load(Ordering::Relaxed) {
                        generator.send(frames)?;
                    }
                    Ok(())
                })
            });
            let worked = work();
            done.store(true, Ordering::Relaxed);
            let generated = generating.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            generated.and(worked)
        })
    }

    fn with_generator<T: Send>(
        &self,
        count: u32,
        gap: Duration,
        via: u32,
        work: impl FnOnce(&mut Generator) -> Result<T, LabError> + Send,
    ) -> Result<T, LabError> {
        let gateway = mac_of(&self.lab.at(via).netns(), "outside")?;
        self.lab.client().run(|| {
            pin(GENERATOR_CPU)?;
            let mut generator =
                Generator::load(&BenchFlows::through_lab(count), Direction::Forward, gap, "eth0", gateway)?;
            work(&mut generator)
        })?
    }

    /// Returns the number of frames that have reached the server so far.
    pub(super) fn arrived(&self) -> Result<u64, LabError> {
        self.server_sink.frames()
    }

    /// Opens a probe around node `via` for the given flow numbers, out of the first `count` flows.
    pub(super) fn probe(&self, via: u32, count: u32, numbers: &[u32]) -> Result<WireProbe, LabError> {
        let node = self.lab.at(via);
        let [outside, inside] = ["outside", "inside"].map(|segment| segment_netns(&self.lab, segment));
        let macs = [mac_of(&node.netns(), "inside")?, mac_of(&self.lab.server(), "eth0")?];
        WireProbe::open([&inside?, &outside?], node.name(), macs, &BenchFlows::through_lab(count), numbers)
    }

    /// Returns a handle for polling a node's session count, including replicas.
    pub(super) fn held(&self, number: u32) -> Result<HeldCount<'_>, LabError> {
        let control = match self.spec.who {
            Who::Tidegate => Some(HttpConnection::control(&self.lab.at(number).plan().control)?),
            Who::Conntrackd => None,
        };
        Ok(HeldCount { pair: self, number, control })
    }

    /// Flushes the sessions on both nodes and waits until the tables are empty.
    pub(super) fn empty(&mut self, stop: &Stop) -> Result<(), LabError> {
        match self.spec.who {
            Who::Tidegate => {
                for member in self.lab.members() {
                    member.must(&["--yes", "session", "clear", "--all"])?;
                }
            }
            Who::Conntrackd => {
                // Restart the daemons around the flush, so that they do not replicate the deletions.
                drop(self.conntrackd.take());
                for member in self.lab.members() {
                    member.netns().run(flush_conntrack)??;
                }
                if self.spec.replicating {
                    self.conntrackd = Some(Conntrackd::start(&self.lab, stop)?);
                }
            }
        }
        let deadline = Instant::now() + EMPTY_MAX;
        for number in [1, 2] {
            let mut held = self.held(number)?;
            while held.now()? > OTHERS {
                if Instant::now() >= deadline {
                    return Err(LabError::Check(format!(
                        "{} sessions are left at node {number}",
                        held.now()?
                    )));
                }
                stop.sleep(Duration::from_millis(20))?;
            }
        }
        Ok(())
    }
}

/// Polls a node's session count. With conntrackd, the count for node 2 is the size of its external cache.
pub(super) struct HeldCount<'a> {
    pair: &'a BenchPair,
    number: u32,
    control: Option<HttpConnection>,
}

impl HeldCount<'_> {
    /// Returns the current session count.
    pub(super) fn now(&mut self) -> Result<u64, LabError> {
        if let Some(control) = &mut self.control {
            let status = control.get("/v1/status")?;
            let held = status["table"]["in_use"].as_u64();
            return held.ok_or_else(|| LabError::Check(format!("no table in {status}")));
        }
        match (&self.pair.conntrackd, self.number) {
            (Some(conntrackd), 2) => conntrackd.external(2),
            (_, number) => self.pair.lab.at(number).netns().run(conntrack_count)?,
        }
    }
}

fn lab_spec(spec: &PairSpec) -> LabSpec {
    let (forwarder, short) = match spec.who {
        Who::Tidegate => (Forwarder::Tidegate, "t"),
        Who::Conntrackd => (Forwarder::Kernel, "k"),
    };
    let name = format!("b{}-{short}{}", std::process::id(), if spec.replicating { "on" } else { "off" });
    LabSpec {
        forwarder,
        nodes: 2,
        clustered: spec.replicating,
        capacity: spec.room,
        cpus: spec.worker_cpu.map(|cpu| vec![cpu]),
        policy: spec.long_timeouts.then(|| format!("{DEFAULT_POLICY}{LONG_TIMEOUTS}")),
        ..LabSpec::new(name)
    }
}

/// Installs static bridge entries, neighbour entries and routes for the hosts and nodes.
fn know_each_other(lab: &Lab) -> Result<(), LabError> {
    let plan = lab.plan();
    // No host owns the flows' addresses, so a host with forwarding enabled would send their packets back to a
    // node.
    set_kernel_forwarding(&lab.client(), false)?;
    set_kernel_forwarding(&lab.server(), false)?;
    let hosts = [
        ("outside", "client", lab.client(), &plan.client.ipv4),
        ("inside", "server", lab.server(), &plan.server.ipv4),
    ];
    for (segment, socket, host, address) in hosts {
        let switch = segment_netns(lab, segment)?;
        let mac = mac_text(mac_of(&host, "eth0")?);
        station(&switch, socket, &mac)?;
        for member in lab.members() {
            let node = member.netns();
            station(&switch, member.name(), &mac_text(mac_of(&node, segment)?))?;
            node.ip(&format!("neigh replace {address} lladdr {mac} dev {segment} nud permanent"))?;
            if segment == "outside" {
                node.ip(&format!("route add {CLIENTS} via {address} dev outside"))?;
            }
        }
    }
    Ok(())
}

/// Adds a static forwarding entry for `mac` on the bridge port `socket`.
fn station(switch: &Netns, socket: &str, mac: &str) -> Result<(), LabError> {
    run("bridge", &["-n", switch.name(), "fdb", "replace", mac, "dev", socket, "master", "static"]).map(drop)
}

fn segment_netns(lab: &Lab, name: &str) -> Result<Netns, LabError> {
    let found = lab.plan().segments.iter().find(|segment| segment.name == name);
    found
        .map(|segment| Netns::new(&segment.netns))
        .ok_or_else(|| LabError::Check(format!("no segment {name}")))
}

fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}
