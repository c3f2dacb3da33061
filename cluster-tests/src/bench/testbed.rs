//! The test bed for generated frames: a lab with one kind of forwarder, and a sink on each host.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::forwarder_lab::ForwarderLab;
pub(super) use super::forwarder_lab::{CLIENT_PREFIX, LONG_TIMEOUTS_TOML};
pub use super::forwarder_lab::{FORWARDER_CPU, ForwarderKind};
use super::frames::{BenchFlows, FrameSink, interface_mac};
use super::generator::FrameGenerator;
pub(super) use super::netfilter::{
    CONNTRACK_BUCKETS_SYSCTL, CONNTRACK_MAX_SYSCTL, SysctlGuard, add_nft_rules, load_nft_rules,
};
use super::ovs::RunGuard;
use crate::LabError;
use crate::lab::{Forwarder, Lab, LabSpec};
use crate::sys::{StopFlag, pin_to_cpu};

/// The CPU that runs the generator, and therefore also the receive path of the node's interface.
pub const GENERATOR_CPU: usize = 0;
/// The number of frames that a saturating generator sends between checks for the end of the measurement.
const FRAMES_PER_SEND: u32 = 50_000;
/// The time for which a forwarder is saturated before a measurement starts.
const WARM_UP_TIME: Duration = Duration::from_millis(250);
/// In lossless mode, the next burst waits until the sink has received nothing for this long.
const LOSSLESS_IDLE_TIME: Duration = Duration::from_millis(5);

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
    _client_sink: FrameSink,
    forwarder: ForwarderLab,
}

impl Testbed {
    /// Creates the lab with an empty session table of capacity `capacity`.
    pub fn empty(
        kind: ForwarderKind,
        flows: BenchFlows,
        capacity: u32,
        stop: &StopFlag,
    ) -> Result<Testbed, LabError> {
        let forwarder = ForwarderLab::start(kind, capacity, stop)?;
        Ok(Testbed {
            server_sink: FrameSink::attach(&forwarder.lab().server(), "eth0", &flows)?,
            _client_sink: FrameSink::attach(&forwarder.lab().client(), "eth0", &flows)?,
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

    /// Offers more traffic than any forwarder can handle for `window`, and returns the frames per second that
    /// reached the server.
    pub fn measure_saturated(&self, window: Duration, stop: &StopFlag) -> Result<f64, LabError> {
        let _running: RunGuard<'_> = self.forwarder.resume()?;
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let generator_thread = scope.spawn(|| {
                let mut generator = self.create_generator()?;
                while !done.load(Ordering::Relaxed) {
                    generator.send(FRAMES_PER_SEND)?;
                }
                Ok(())
            });
            let rate = stop.sleep(WARM_UP_TIME).and_then(|()| self.measure_rate(window, stop));
            done.store(true, Ordering::Relaxed);
            let generator_result: Result<(), LabError> =
                generator_thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            generator_result.and(rate)
        })
    }

    /// Returns the frames per second that reach the server during `window`.
    fn measure_rate(&self, window: Duration, stop: &StopFlag) -> Result<f64, LabError> {
        let (start, before) = (Instant::now(), self.server_sink.frame_count()?);
        stop.sleep(window)?;
        let received = self.server_sink.frame_count()? - before;
        Ok(received as f64 / start.elapsed().as_secs_f64())
    }

    /// Returns the number of frames that have reached the server so far.
    pub fn frames_received(&self) -> Result<u64, LabError> {
        self.server_sink.frame_count()
    }

    /// Sends one frame per flow, slowly enough to avoid loss. Fails if more than 1% are lost, which allows for brief
    /// stalls of a virtual machine. Open vSwitch may lose 5%, because it stalls while its table grows.
    pub fn send_losslessly(&self) -> Result<(), LabError> {
        let _running: RunGuard<'_> = self.forwarder.resume()?;
        let (sink, frames) = (&self.server_sink, self.flows.count);
        let before = sink.frame_count()?;
        std::thread::scope(|scope| {
            let sender_thread = scope.spawn(|| {
                self.create_generator()?.send_in_bursts(frames, || {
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
        let tolerated_percent: u64 = if self.kind() == ForwarderKind::OpenVSwitch { 5 } else { 1 };
        if received + u64::from(frames) * tolerated_percent / 100 >= u64::from(frames) {
            return Ok(());
        }
        Err(LabError::CheckFailed(format!(
            "{}: {received} of {frames} frames arrived, though slowly sent{}",
            self.kind().name(),
            self.describe_drops()
        )))
    }

    /// Describes the daemon's drop counters for an error message. Returns an empty string for other
    /// forwarders.
    fn describe_drops(&self) -> String {
        let drops = match self.kind() {
            ForwarderKind::Tidegate | ForwarderKind::TcMode => {
                self.lab().json(&["drops", "--nonzero"]).unwrap_or_default()
            }
            _ => return String::new(),
        };
        let reasons = drops["reasons"].as_array().into_iter().flatten();
        let describe = |drop: &serde_json::Value| format!("{} {}", drop["packets"], drop["reason"]);
        format!("; the node dropped: {}", reasons.map(describe).collect::<Vec<_>>().join(", "))
    }

    /// Creates a generator. Call this on a dedicated thread: it moves the thread into the client's namespace
    /// and pins it to [`GENERATOR_CPU`].
    fn create_generator(&self) -> Result<FrameGenerator, LabError> {
        let gateway_mac = interface_mac(&self.lab().node(), "outside")?;
        self.lab().client().enter()?;
        pin_to_cpu(GENERATOR_CPU)?;
        FrameGenerator::load(&self.flows, "eth0", gateway_mac)
    }
}

/// Creates an idle lab without CPU pinning, for example to measure round-trip times.
pub fn start_idle_lab(kind: ForwarderKind, keep_awake: bool, stop: &StopFlag) -> Result<Lab, LabError> {
    let (forwarder, name) = match kind {
        ForwarderKind::Tidegate => (Forwarder::Tidegate, "rt"),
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
