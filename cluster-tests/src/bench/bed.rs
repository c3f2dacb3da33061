//! The test bed for the forwarding benchmarks: a lab with one kind of forwarder, the generator's flows
//! established in both directions, and a sink on the client and on the server.

use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::frames::{BenchFlows, FrameSink, Pass, mac_of};
use super::generator::{Direction, Generator};

use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Forwarder, Lab, LabSpec};
use crate::sys::{Netns, ProcessId, Stop, find_binary, pin, read_file, run_in, write_file};

/// A policy fragment that keeps idle sessions alive for longer than any benchmark.
pub(super) const LONG_TIMEOUTS: &str = "\n[timeouts]\nudp = 3600\n";

/// The CPU that runs the generator, and therefore also the receive path of the node's interface.
pub const GENERATOR_CPU: usize = 0;
/// The CPU that runs the forwarder.
pub const FORWARDER_CPU: usize = 1;
/// The number of frames that a saturating generator sends between checks for the end of the measurement.
const CHUNK_FRAMES: u32 = 400_000;
/// The pause between bursts in lossless mode. It is longer than any forwarder needs to process a burst.
const GENTLE_PAUSE: Duration = Duration::from_millis(10);
/// The number of send calls per second of a paced generator. Each call has a few milliseconds of overhead.
const CALLS_PER_S: u32 = 2;
/// Client addresses of the generator's flows.
pub(super) const CLIENTS: &str = "10.82.0.0/15";
/// The sysctl for the size of the nf_conntrack hash table. The benchmarks use one bucket per tuple, so that
/// the kernel does not walk long chains.
pub(super) const CONNTRACK_BUCKETS: &str = "/proc/sys/net/netfilter/nf_conntrack_buckets";
/// The sysctl for the maximum number of nf_conntrack entries.
pub(super) const CONNTRACK_MAX: &str = "/proc/sys/net/netfilter/nf_conntrack_max";

/// The nftables equivalent of the lab's default policy.
const NFT_RULES: &str = r#"
table inet firewall {
  chain forward {
    type filter hook forward priority filter; policy drop;
    ct state invalid drop
    ct state established,related accept
    iifname "outside" oifname "inside" tcp dport 9 drop
    iifname "outside" oifname "inside" udp dport 9 drop
    iifname "outside" oifname "inside" ct state new accept
  }
}
"#;

/// A policy fragment for source NAT, with a pool that has enough ports for all flows.
const TRANSLATED: &str = "\n[[nat_pool]]\nname = \"shared\"\naddresses = \"10.84.0.0/24\"\n\
    [[source_nat]]\nname = \"clients\"\nfrom = \"outside\"\nto = \"inside\"\naddress = \"shared\"\n";
/// The nftables equivalent of `TRANSLATED`.
const NFT_TRANSLATED: &str = "table ip nat {\n chain out {\n type nat hook postrouting priority srcnat;\n \
    oifname \"inside\" snat to 10.84.0.0-10.84.0.255\n }\n}\n";

/// The forwarder under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BedKind {
    /// The daemon with its XDP fast path.
    Tidegate,
    /// The daemon with the XDP fast path disabled.
    Engine,
    /// A bare forwarder that uses only `afxdp`.
    Raw,
    /// The kernel with nf_conntrack and equivalent rules.
    Conntrack,
}

impl BedKind {
    /// Returns the name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            BedKind::Tidegate => "tidegate",
            BedKind::Engine => "engine",
            BedKind::Raw => "raw_afxdp",
            BedKind::Conntrack => "nf_conntrack",
        }
    }
}

/// A lab that is ready for measurements.
pub struct Bed {
    kind: BedKind,
    flows: BenchFlows,
    // Drop order: XDP programs must be detached before their interfaces are removed.
    server_sink: FrameSink,
    client_sink: FrameSink,
    _passes: Vec<Pass>,
    _shared: Vec<SharedSetting>,
    lab: Lab,
}

impl Bed {
    /// Creates the lab and establishes every flow in both directions.
    pub fn make(kind: BedKind, flows: BenchFlows, stop: &Stop) -> Result<Bed, LabError> {
        // Leave a quarter of the table free, as in production.
        let bed = Bed::make_empty(kind, flows, (flows.count + flows.count / 3).max(10_000), stop)?;
        if kind != BedKind::Raw {
            bed.set_up_flows(stop)?;
        }
        Ok(bed)
    }

    /// Like [`Bed::make`], but with source NAT. The server's sink reflects frames to the translated addresses
    /// to establish the reply direction.
    pub fn make_translated(kind: BedKind, flows: BenchFlows, stop: &Stop) -> Result<Bed, LabError> {
        let mut bed = Bed::make_empty_translated(kind, flows, flows.count * 2, stop)?;
        let before = bed.client_sink.frames()?;
        bed.server_sink.answer(true)?;
        bed.send_losslessly(Direction::Forward, 1)?;
        bed.server_sink.answer(false)?;
        let answered = bed.client_sink.frames()? - before;
        if answered + u64::from(flows.count) / 50 < u64::from(flows.count) {
            return Err(LabError::Check(format!(
                "{}: {answered} of {} flows were answered",
                kind.name(),
                flows.count
            )));
        }
        Ok(bed)
    }

    /// Creates the lab with an empty session table of capacity `sessions`.
    pub fn make_empty(kind: BedKind, flows: BenchFlows, sessions: u32, stop: &Stop) -> Result<Bed, LabError> {
        Bed::make_with(kind, flows, (sessions, ""), stop)
    }

    /// Like [`Bed::make_empty`], but with source NAT.
    pub fn make_empty_translated(
        kind: BedKind,
        flows: BenchFlows,
        sessions: u32,
        stop: &Stop,
    ) -> Result<Bed, LabError> {
        let bed = Bed::make_with(kind, flows, (sessions, TRANSLATED), stop)?;
        if kind == BedKind::Conntrack {
            let loaded = run_in(Some(&bed.lab.node()), "nft", &[NFT_TRANSLATED])?;
            if !loaded.success {
                return Err(LabError::Check(format!("nft: {}", loaded.stderr)));
            }
        }
        Ok(bed)
    }

    fn make_with(
        kind: BedKind,
        flows: BenchFlows,
        (sessions, tables): (u32, &str),
        stop: &Stop,
    ) -> Result<Bed, LabError> {
        let lab = make_lab(kind, sessions, tables, stop)?;
        let node = lab.node();
        let (mut passes, mut shared) = (Vec::new(), Vec::new());
        if kind != BedKind::Raw {
            node.ip(&format!("route add {CLIENTS} via {} dev outside", lab.plan().client.ipv4))?;
        }
        if kind == BedKind::Conntrack {
            shared = prepare_conntrack(&node, sessions)?;
            for port in ["outside", "inside"] {
                passes.push(Pass::attach(&node, port)?);
            }
        }
        let bed = Bed {
            server_sink: FrameSink::attach(&lab.server(), "eth0", &flows)?,
            client_sink: FrameSink::attach(&lab.client(), "eth0", &flows)?,
            kind,
            flows,
            _passes: passes,
            _shared: shared,
            lab,
        };
        if kind != BedKind::Raw {
            bed.resolve_neighbours()?;
        }
        Ok(bed)
    }

    pub fn kind(&self) -> BedKind {
        self.kind
    }

    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Returns the process ID of the daemon under test.
    pub fn daemon(&mut self) -> Result<ProcessId, LabError> {
        self.lab.daemon().map(|daemon| daemon.process())
    }

    /// Offers more traffic than any forwarder can handle for `window`, and returns the frames per second that
    /// reached the server.
    pub fn saturate(&self, window: Duration, stop: &Stop) -> Result<f64, LabError> {
        let _raw = match self.kind {
            BedKind::Raw => Some(self.start_raw()?),
            _ => None,
        };
        self.while_sending(Duration::ZERO, CHUNK_FRAMES, || {
            stop.sleep(Duration::from_millis(500))?;
            self.measure(window, stop)
        })
    }

    /// Like [`Bed::saturate`], but measures the first second after an unrelated route is added to the node.
    pub fn after_new_route(&self, stop: &Stop) -> Result<f64, LabError> {
        self.while_sending(Duration::ZERO, CHUNK_FRAMES, || {
            stop.sleep(Duration::from_millis(500))?;
            let node = self.lab.node();
            let route = format!("192.0.2.0/24 via {} dev outside", self.lab.plan().client.ipv4);
            node.ip(&format!("route add {route}"))?;
            let measured = self.measure(Duration::from_secs(1), stop);
            node.ip(&format!("route del {route}"))?;
            measured
        })
    }

    /// Returns the number of sessions offloaded to the XDP fast path, or `None` if the forwarder has no fast
    /// path.
    pub fn in_lane(&self) -> Result<Option<f64>, LabError> {
        match self.kind {
            BedKind::Tidegate => Ok(self.lab.metrics()?.sum("tidegate_express_sessions", &[])),
            _ => Ok(None),
        }
    }

    /// Offers `frames_per_s` frames per second while `work` runs.
    pub fn pace<T>(
        &self,
        frames_per_s: u32,
        work: impl FnOnce() -> Result<T, LabError>,
    ) -> Result<T, LabError> {
        let frames_per_s = frames_per_s.max(1);
        let gap = Duration::from_secs(1) / frames_per_s;
        self.while_sending(gap, frames_per_s.div_ceil(CALLS_PER_S), work)
    }

    /// Runs `work` while another thread repeatedly sends `frames` frames, spaced `gap` apart.
    fn while_sending<T>(
        &self,
        gap: Duration,
        frames: u32,
        work: impl FnOnce() -> Result<T, LabError>,
    ) -> Result<T, LabError> {
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let generating = scope.spawn(|| {
                let mut generator = self.generator(Direction::Forward, gap)?;
                while !done.load(Ordering::Relaxed) {
                    generator.send(frames)?;
                }
                Ok(())
            });
            let worked = work();
            done.store(true, Ordering::Relaxed);
            let generated: Result<(), LabError> =
                generating.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            generated.and(worked)
        })
    }

    /// Returns the frames per second that reach the server during `window`.
    pub fn measure(&self, window: Duration, stop: &Stop) -> Result<f64, LabError> {
        let (start, before) = (Instant::now(), self.server_sink.frames()?);
        stop.sleep(window)?;
        let arrived = self.server_sink.frames()? - before;
        Ok(arrived as f64 / start.elapsed().as_secs_f64())
    }

    /// Returns the number of frames that have reached the server so far.
    pub fn arrived(&self) -> Result<u64, LabError> {
        self.server_sink.frames()
    }

    /// Sends `times` frames per flow, slowly enough to avoid loss. Fails if more than 1% are lost. The
    /// tolerance allows for brief stalls of a virtual machine.
    pub fn send_losslessly(&self, direction: Direction, times: u32) -> Result<(), LabError> {
        let sink = match direction {
            Direction::Forward => &self.server_sink,
            Direction::Reply => &self.client_sink,
        };
        let frames = self.flows.count * times;
        let before = sink.frames()?;
        std::thread::scope(|scope| {
            let sending =
                scope.spawn(|| self.generator(direction, Duration::ZERO)?.send_gently(frames, GENTLE_PAUSE));
            sending.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        let deadline = Instant::now() + Duration::from_secs(2);
        while sink.frames()? - before < u64::from(frames) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        let arrived = sink.frames()? - before;
        // The measurement that follows establishes any missing flows.
        if arrived + u64::from(frames) / 100 >= u64::from(frames) {
            return Ok(());
        }
        Err(LabError::Check(format!(
            "{}: {arrived} of {frames} frames arrived ({direction:?}), though slowly sent{}",
            self.kind.name(),
            self.dropped()
        )))
    }

    /// Describes the daemon's drop counters for an error message. Returns an empty string for other
    /// forwarders.
    fn dropped(&self) -> String {
        let drops = match self.kind {
            BedKind::Tidegate | BedKind::Engine => self.lab.json(&["drops", "--nonzero"]).unwrap_or_default(),
            BedKind::Raw | BedKind::Conntrack => return String::new(),
        };
        let reasons = drops["reasons"].as_array().into_iter().flatten();
        let one = |drop: &serde_json::Value| format!("{} {}", drop["packets"], drop["reason"]);
        format!("; the node dropped: {}", reasons.map(one).collect::<Vec<_>>().join(", "))
    }

    /// Returns the flow number and the number of frames received by the server for each sampled flow.
    pub fn arrived_by_flow(&self) -> Result<Vec<(u32, u64)>, LabError> {
        self.server_sink.samples()
    }

    /// Creates a generator. Call this on a dedicated thread: it moves the thread into the sender's namespace
    /// and pins it to [`GENERATOR_CPU`].
    fn generator(&self, direction: Direction, gap: Duration) -> Result<Generator, LabError> {
        let (host, port) = match direction {
            Direction::Forward => (self.lab.client(), "outside"),
            Direction::Reply => (self.lab.server(), "inside"),
        };
        let gateway = mac_of(&self.lab.node(), port)?;
        host.enter()?;
        pin(GENERATOR_CPU)?;
        Generator::load(&self.flows, direction, gap, "eth0", gateway)
    }

    fn resolve_neighbours(&self) -> Result<(), LabError> {
        let server = &self.lab.plan().server.ipv4;
        let ping = run_in(Some(&self.lab.client()), "ping", &["-c", "3", "-i", "0.1", "-W", "2", server])?;
        if ping.success {
            return Ok(());
        }
        Err(LabError::Check(format!("{}: ping does not pass: {}", self.kind.name(), ping.stdout)))
    }

    fn set_up_flows(&self, stop: &Stop) -> Result<(), LabError> {
        for direction in [Direction::Forward, Direction::Reply] {
            stop.check()?;
            self.send_losslessly(direction, 1)?;
        }
        Ok(())
    }

    fn start_raw(&self) -> Result<RawForwarder, LabError> {
        let node = self.lab.node();
        let program = find_binary("tidegate-lab", "TIDEGATE_LAB_BIN")?;
        let port = |name: &str, host: &Netns| -> Result<String, LabError> {
            Ok(format!("{name},{},{}", mac_text(mac_of(host, "eth0")?), mac_text(mac_of(&node, name)?)))
        };
        let child = node
            .command(program)
            .args(["raw-forward", "--cpu", &FORWARDER_CPU.to_string()])
            .args([port("outside", &self.lab.client())?, port("inside", &self.lab.server())?])
            .stdin(Stdio::null())
            .spawn()
            .map_err(|source| LabError::system("start the raw forwarder", source))?;
        let mut forwarder = RawForwarder { child, node };
        // The forwarder binds within a few milliseconds. A longer delay would show up in the result.
        std::thread::sleep(Duration::from_millis(300));
        let ended = forwarder.child.try_wait().map_err(|source| LabError::system("look after it", source))?;
        match ended {
            Some(status) => Err(LabError::Check(format!("the raw forwarder ended: {status}"))),
            None => Ok(forwarder),
        }
    }
}

/// Creates an idle lab without CPU pinning, for example to measure round-trip times.
pub fn idle_lab(kind: BedKind, keep_awake: bool, stop: &Stop) -> Result<Lab, LabError> {
    let (forwarder, name) = match kind {
        BedKind::Tidegate | BedKind::Engine => (Forwarder::Tidegate, "rt"),
        BedKind::Raw | BedKind::Conntrack => (Forwarder::Kernel, "rk"),
    };
    let lab = Lab::up(
        LabSpec {
            forwarder,
            keep_awake,
            ..LabSpec::new(format!("b{}-{name}{}", std::process::id(), if keep_awake { "a" } else { "" }))
        },
        stop,
        |_| (),
    )?;
    if forwarder == Forwarder::Kernel {
        load_rules(&lab.node())?;
    }
    Ok(lab)
}

fn make_lab(kind: BedKind, sessions: u32, tables: &str, stop: &Stop) -> Result<Lab, LabError> {
    let forwarder = match kind {
        BedKind::Tidegate | BedKind::Engine => Forwarder::Tidegate,
        BedKind::Raw => Forwarder::Nobody,
        BedKind::Conntrack => Forwarder::Kernel,
    };
    let short = kind.name().split('_').next().unwrap_or_default();
    let spec = LabSpec {
        forwarder,
        capacity: sessions,
        cpus: Some(vec![FORWARDER_CPU as u32]),
        policy: Some(format!("{DEFAULT_POLICY}{LONG_TIMEOUTS}{tables}")),
        node_extra: if kind == BedKind::Engine {
            "[express]\nmode = \"off\"\n".into()
        } else {
            String::new()
        },
        ..LabSpec::new(format!("b{}-{short}", std::process::id()))
    };
    Lab::up(spec, stop, |_| ())
}

/// Loads the rules, sizes the conntrack table and enables RPS. As with Tidegate, one CPU then receives frames
/// and the other forwards them.
fn prepare_conntrack(node: &Netns, sessions: u32) -> Result<Vec<SharedSetting>, LabError> {
    load_rules(node)?;
    let tuples = u64::from(sessions) * 2;
    let shared =
        vec![SharedSetting::raise(CONNTRACK_BUCKETS, tuples)?, SharedSetting::raise(CONNTRACK_MAX, tuples)?];
    let mask = format!("{:x}", 1 << FORWARDER_CPU);
    // The default UDP timeout is 30 s, or 120 s after a reply. A million flows would expire before they are
    // measured.
    let rps = format!(
        "echo {mask} > /sys/class/net/outside/queues/rx-0/rps_cpus && \
         for timeout in udp_timeout udp_timeout_stream; do \
         echo 3600 > /proc/sys/net/netfilter/nf_conntrack_$timeout; done"
    );
    let steered = run_in(Some(node), "sh", &["-c", &rps])?;
    match steered.success {
        true => Ok(shared),
        false => Err(LabError::Check(format!("steer the receive queue: {}", steered.stderr))),
    }
}

/// Loads the nftables equivalent of the default policy.
pub(super) fn load_rules(node: &Netns) -> Result<(), LabError> {
    let rules = std::env::temp_dir().join(format!("tidegate-bench-{}.nft", std::process::id()));
    write_file(&rules, NFT_RULES)?;
    let loaded = run_in(Some(node), "nft", &["-f", &rules.display().to_string()]);
    // The file is no longer needed, whether or not loading succeeded.
    let _ = std::fs::remove_file(&rules);
    let loaded = loaded?;
    if !loaded.success {
        return Err(LabError::Check(format!("nft: {}", loaded.stderr)));
    }
    Ok(())
}

/// A sysctl that all namespaces share. Dropping this guard restores the original value.
pub(super) struct SharedSetting {
    path: &'static Path,
    before: Option<String>,
}

impl SharedSetting {
    pub(super) fn raise(path: &'static str, wanted: u64) -> Result<SharedSetting, LabError> {
        let now = read_file(Path::new(path))?;
        match now.trim().parse::<u64>().is_ok_and(|now| now >= wanted) {
            true => Ok(SharedSetting { path: Path::new(path), before: None }),
            false => SharedSetting::set(path, wanted),
        }
    }

    pub(super) fn set(path: &'static str, wanted: u64) -> Result<SharedSetting, LabError> {
        let path = Path::new(path);
        let before = read_file(path)?.trim().to_owned();
        write_file(path, &wanted.to_string())?;
        Ok(SharedSetting { path, before: Some(before) })
    }
}

impl Drop for SharedSetting {
    fn drop(&mut self) {
        if let Some(before) = &self.before
            && let Err(error) = write_file(self.path, before)
        {
            eprintln!("tidegate-lab: {error}");
        }
    }
}

/// A raw forwarder process. Dropping it kills the process and detaches the XDP programs that it left on the
/// interfaces.
struct RawForwarder {
    child: Child,
    node: Netns,
}

impl Drop for RawForwarder {
    fn drop(&mut self) {
        // The forwarder runs until it is killed. Waiting for our own child cannot fail.
        let _ = self.child.kill();
        let _ = self.child.wait();
        for port in ["outside", "inside"] {
            // Ignore errors: there may be no program to detach.
            let _ = self.node.ip(&format!("link set {port} xdp off"));
        }
    }
}

fn mac_text(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}
