//! The test bed for the forwarding benchmarks: a lab with one kind of forwarder, the generator's flows
//! established in both directions, and a sink on the client and on the server.

use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::forwarder_lab::ForwarderLab;
pub(super) use super::forwarder_lab::{CLIENT_PREFIX, LONG_TIMEOUTS_TOML, format_mac};
pub use super::forwarder_lab::{FORWARDER_CPU, ForwarderKind};
use super::frames::{BenchFlows, FrameSink, interface_mac};
use super::generator::{Direction, FrameGenerator};
pub(super) use super::netfilter::{
    CONNTRACK_BUCKETS_SYSCTL, CONNTRACK_MAX_SYSCTL, SysctlGuard, add_nft_rules, load_nft_rules,
};
use super::ovs::RunGuard;
use crate::LabError;
use crate::lab::{Forwarder, Lab, LabSpec};
use crate::sys::{Netns, ProcessId, StopFlag, find_binary, pin_to_cpu};

/// The CPU that runs the generator, and therefore also the receive path of the node's interface.
pub const GENERATOR_CPU: usize = 0;
/// The number of frames that a saturating generator sends between checks for the end of the measurement.
const FRAMES_PER_SEND: u32 = 50_000;
/// The time for which a forwarder is saturated before a measurement starts.
const WARM_UP_TIME: Duration = Duration::from_millis(250);
/// In lossless mode, the next burst waits until the sink has received nothing for this long.
const LOSSLESS_IDLE_TIME: Duration = Duration::from_millis(5);
/// The number of send calls per second of a paced generator. Each call has a few milliseconds of overhead.
const SEND_CALLS_PER_S: u32 = 2;

/// A policy fragment for source NAT, with a pool that has enough ports for all flows.
pub(super) const SNAT_POLICY_TOML: &str = "\n[[nat_pool]]\nname = \"shared\"\naddresses = \"10.84.0.0/24\"\n\
    [[source_nat]]\nname = \"clients\"\nfrom = \"outside\"\nto = \"inside\"\naddress = \"shared\"\n";
/// The nftables equivalent of `SNAT_POLICY_TOML`.
pub(super) const NFT_SNAT_RULES: &str = "table ip nat {\n chain out {\n type nat hook postrouting priority srcnat;\n \
    oifname \"inside\" snat to 10.84.0.0-10.84.0.255\n }\n}\n";

/// A lab that is ready for measurements.
pub struct Testbed {
    flows: BenchFlows,
    // Drop order: XDP programs must be detached before their interfaces are removed.
    server_sink: FrameSink,
    client_sink: FrameSink,
    forwarder: ForwarderLab,
}

impl Testbed {
    /// Creates the lab and establishes every flow in both directions.
    pub fn with_established_flows(
        kind: ForwarderKind,
        flows: BenchFlows,
        stop: &StopFlag,
    ) -> Result<Testbed, LabError> {
        // Leave a quarter of the table free, as in production.
        let testbed = Testbed::empty(kind, flows, (flows.count + flows.count / 3).max(10_000), stop)?;
        if kind.has_sessions() {
            testbed.establish_flows(stop)?;
        }
        Ok(testbed)
    }

    /// Like [`Testbed::with_established_flows`], but with source NAT. The server's sink reflects frames to the translated addresses
    /// to establish the reply direction.
    pub fn with_established_nat_flows(
        kind: ForwarderKind,
        flows: BenchFlows,
        stop: &StopFlag,
    ) -> Result<Testbed, LabError> {
        let mut testbed = Testbed::empty_with_nat(kind, flows, flows.count * 2, stop)?;
        let before = testbed.client_sink.frame_count()?;
        testbed.server_sink.set_reflect(true)?;
        testbed.send_losslessly(Direction::Forward, 1)?;
        testbed.server_sink.set_reflect(false)?;
        let replies = testbed.client_sink.frame_count()? - before;
        if replies + u64::from(flows.count) / 50 < u64::from(flows.count) {
            return Err(LabError::CheckFailed(format!(
                "{}: {replies} of {} flows were answered",
                kind.name(),
                flows.count
            )));
        }
        Ok(testbed)
    }

    /// Creates the lab with an empty session table of capacity `capacity`.
    pub fn empty(
        kind: ForwarderKind,
        flows: BenchFlows,
        capacity: u32,
        stop: &StopFlag,
    ) -> Result<Testbed, LabError> {
        Testbed::build(kind, flows, (capacity, ""), stop)
    }

    /// Like [`Testbed::empty`], but with source NAT.
    pub fn empty_with_nat(
        kind: ForwarderKind,
        flows: BenchFlows,
        capacity: u32,
        stop: &StopFlag,
    ) -> Result<Testbed, LabError> {
        let testbed = Testbed::build(kind, flows, (capacity, SNAT_POLICY_TOML), stop)?;
        if kind == ForwarderKind::Conntrack {
            add_nft_rules(&testbed.lab().node(), NFT_SNAT_RULES)?;
        }
        Ok(testbed)
    }

    fn build(
        kind: ForwarderKind,
        flows: BenchFlows,
        (capacity, extra_policy): (u32, &str),
        stop: &StopFlag,
    ) -> Result<Testbed, LabError> {
        let forwarder: ForwarderLab = ForwarderLab::start_with_policy(kind, capacity, extra_policy, stop)?;
        Ok(Testbed {
            server_sink: FrameSink::attach(&forwarder.lab().server(), "eth0", &flows)?,
            client_sink: FrameSink::attach(&forwarder.lab().client(), "eth0", &flows)?,
            flows,
            forwarder,
        })
    }

    pub fn kind(&self) -> ForwarderKind {
        self.forwarder.kind()
    }

    pub fn lab(&self) -> &Lab {
        self.forwarder.lab()
    }

    pub(super) fn forwarder(&self) -> &ForwarderLab {
        &self.forwarder
    }

    /// Makes the server's sink answer every frame of the generator's flows.
    pub(super) fn enable_replies(&mut self) -> Result<(), LabError> {
        self.server_sink.set_reflect(true)
    }

    /// Returns the number of replies to forged sources that have reached the client's sink so far.
    pub(super) fn forged_replies_received(&self) -> Result<u64, LabError> {
        self.client_sink.forged_reply_count()
    }

    /// Returns the process ID of the daemon under test.
    pub fn daemon_process(&mut self) -> Result<ProcessId, LabError> {
        self.forwarder.lab_mut().daemon().map(|daemon| daemon.process())
    }

    /// Offers more traffic than any forwarder can handle for `window`, and returns the frames per second that
    /// reached the server.
    pub fn measure_saturated(&self, window: Duration, stop: &StopFlag) -> Result<f64, LabError> {
        let _raw_forwarder = match self.kind() {
            ForwarderKind::RawAfXdp => Some(self.start_raw_forwarder()?),
            _ => None,
        };
        self.while_sending(Duration::ZERO, FRAMES_PER_SEND, || {
            stop.sleep(WARM_UP_TIME)?;
            self.measure_rate(window, stop)
        })
    }

    /// Like [`Testbed::measure_saturated`], but measures the first second after an unrelated route is added to the node.
    pub fn measure_after_new_route(&self, stop: &StopFlag) -> Result<f64, LabError> {
        self.while_sending(Duration::ZERO, FRAMES_PER_SEND, || {
            stop.sleep(WARM_UP_TIME)?;
            let node = self.lab().node();
            let route = format!("192.0.2.0/24 via {} dev outside", self.lab().plan().client.ipv4);
            node.ip(&format!("route add {route}"))?;
            let measured = self.measure_rate(Duration::from_secs(1), stop);
            node.ip(&format!("route del {route}"))?;
            measured
        })
    }

    /// Offers `frames_per_s` frames per second while `work` runs.
    pub fn while_sending_at<T>(
        &self,
        frames_per_s: u32,
        work: impl FnOnce() -> Result<T, LabError>,
    ) -> Result<T, LabError> {
        let frames_per_s = frames_per_s.max(1);
        let gap = Duration::from_secs(1) / frames_per_s;
        self.while_sending(gap, frames_per_s.div_ceil(SEND_CALLS_PER_S), work)
    }

    /// Runs `work` while another thread repeatedly sends `frames` frames, spaced `gap` apart.
    fn while_sending<T>(
        &self,
        gap: Duration,
        frames: u32,
        work: impl FnOnce() -> Result<T, LabError>,
    ) -> Result<T, LabError> {
        let _running: RunGuard<'_> = self.forwarder.resume()?;
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let generator_thread = scope.spawn(|| {
                let mut generator = self.create_generator(Direction::Forward, gap)?;
                while !done.load(Ordering::Relaxed) {
                    generator.send(frames)?;
                }
                Ok(())
            });
            let work_result = work();
            done.store(true, Ordering::Relaxed);
            let generator_result: Result<(), LabError> =
                generator_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            generator_result.and(work_result)
        })
    }

    /// Returns the frames per second that reach the server during `window`.
    pub fn measure_rate(&self, window: Duration, stop: &StopFlag) -> Result<f64, LabError> {
        let (start, before) = (Instant::now(), self.server_sink.frame_count()?);
        stop.sleep(window)?;
        let received = self.server_sink.frame_count()? - before;
        Ok(received as f64 / start.elapsed().as_secs_f64())
    }

    /// Returns the number of frames that have reached the server so far.
    pub fn frames_received(&self) -> Result<u64, LabError> {
        self.server_sink.frame_count()
    }

    /// Sends `frames_per_flow` frames per flow, slowly enough to avoid loss. Fails if more than 1% are lost,
    /// which allows for brief stalls of a virtual machine. Open vSwitch may lose 5%, because it stalls while its
    /// table grows.
    pub fn send_losslessly(&self, direction: Direction, frames_per_flow: u32) -> Result<(), LabError> {
        let _running: RunGuard<'_> = self.forwarder.resume()?;
        let sink = match direction {
            Direction::Forward => &self.server_sink,
            Direction::Reply => &self.client_sink,
        };
        let frames = self.flows.count * frames_per_flow;
        let before = sink.frame_count()?;
        std::thread::scope(|scope| {
            let sender_thread = scope.spawn(|| {
                self.create_generator(direction, Duration::ZERO)?.send_in_bursts(frames, || {
                    let mut received: Option<u64> = None;
                    while std::mem::replace(&mut received, sink.frame_count().ok()) != received {
                        std::thread::sleep(LOSSLESS_IDLE_TIME);
                    }
                })
            });
            sender_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        let deadline = Instant::now() + Duration::from_secs(2);
        while sink.frame_count()? - before < u64::from(frames) && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(10));
        }
        let received = sink.frame_count()? - before;
        // The measurement that follows establishes any missing flows.
        let tolerated_percent: u64 = if self.kind() == ForwarderKind::OpenVSwitch { 5 } else { 1 };
        if received + u64::from(frames) * tolerated_percent / 100 >= u64::from(frames) {
            return Ok(());
        }
        Err(LabError::CheckFailed(format!(
            "{}: {received} of {frames} frames arrived ({direction:?}), though slowly sent{}",
            self.kind().name(),
            self.describe_drops()
        )))
    }

    /// Describes the daemon's drop counters for an error message. Returns an empty string for other
    /// forwarders.
    fn describe_drops(&self) -> String {
        let drops = match self.kind() {
            ForwarderKind::Tidegate | ForwarderKind::TcMode | ForwarderKind::EngineOnly => {
                self.lab().json(&["drops", "--nonzero"]).unwrap_or_default()
            }
            _ => return String::new(),
        };
        let reasons = drops["reasons"].as_array().into_iter().flatten();
        let describe = |drop: &serde_json::Value| format!("{} {}", drop["packets"], drop["reason"]);
        format!("; the node dropped: {}", reasons.map(describe).collect::<Vec<_>>().join(", "))
    }

    /// Returns the flow number and the number of frames received by the server for each sampled flow.
    pub fn frames_by_sampled_flow(&self) -> Result<Vec<(u32, u64)>, LabError> {
        self.server_sink.sampled_flow_counts()
    }

    /// Creates a generator. Call this on a dedicated thread: it moves the thread into the sender's namespace
    /// and pins it to [`GENERATOR_CPU`].
    fn create_generator(&self, direction: Direction, gap: Duration) -> Result<FrameGenerator, LabError> {
        let (host, port) = match direction {
            Direction::Forward => (self.lab().client(), "outside"),
            Direction::Reply => (self.lab().server(), "inside"),
        };
        let gateway_mac = interface_mac(&self.lab().node(), port)?;
        host.enter()?;
        pin_to_cpu(GENERATOR_CPU)?;
        FrameGenerator::load(&self.flows, direction, gap, "eth0", gateway_mac)
    }

    fn establish_flows(&self, stop: &StopFlag) -> Result<(), LabError> {
        for direction in [Direction::Forward, Direction::Reply] {
            stop.check()?;
            self.send_losslessly(direction, 1)?;
        }
        Ok(())
    }

    fn start_raw_forwarder(&self) -> Result<RawForwarder, LabError> {
        let node = self.lab().node();
        let program = find_binary("tidegate-lab", "TIDEGATE_LAB_BIN")?;
        let port_argument = |name: &str, host: &Netns| -> Result<String, LabError> {
            Ok(format!(
                "{name},{},{}",
                format_mac(interface_mac(host, "eth0")?),
                format_mac(interface_mac(&node, name)?)
            ))
        };
        let child = node
            .command(program)
            .args(["raw-forward", "--cpu", &FORWARDER_CPU.to_string()])
            .args([
                port_argument("outside", &self.lab().client())?,
                port_argument("inside", &self.lab().server())?,
            ])
            .stdin(Stdio::null())
            .spawn()
            .map_err(|source| LabError::system("start the raw forwarder", source))?;
        let mut forwarder = RawForwarder { child, node };
        // The forwarder binds within a few milliseconds. A longer delay would show up in the result.
        std::thread::sleep(Duration::from_millis(300));
        let exit_status =
            forwarder.child.try_wait().map_err(|source| LabError::system("look after it", source))?;
        match exit_status {
            Some(status) => Err(LabError::CheckFailed(format!("the raw forwarder ended: {status}"))),
            None => Ok(forwarder),
        }
    }
}

/// Creates an idle lab without CPU pinning, for example to measure round-trip times.
pub fn start_idle_lab(kind: ForwarderKind, keep_awake: bool, stop: &StopFlag) -> Result<Lab, LabError> {
    let (forwarder, name) = match kind {
        ForwarderKind::Tidegate | ForwarderKind::EngineOnly => (Forwarder::Tidegate, "rt"),
        ForwarderKind::TcMode => (Forwarder::Tidegate, "rc"),
        ForwarderKind::Conntrack => (Forwarder::Kernel, "rk"),
        _ => return Err(LabError::CheckFailed(format!("{} has no idle lab", kind.name()))),
    };
    let lab = Lab::up(
        LabSpec {
            forwarder,
            keep_awake,
            uses_tc: kind == ForwarderKind::TcMode,
            ..LabSpec::new(format!("b{}-{name}{}", std::process::id(), if keep_awake { "a" } else { "" }))
        },
        stop,
        |_| (),
    )?;
    if forwarder == Forwarder::Kernel {
        load_nft_rules(&lab.node())?;
    }
    Ok(lab)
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
