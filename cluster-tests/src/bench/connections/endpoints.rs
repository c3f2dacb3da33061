//! The XDP programs that play the client and the server of generated TCP connections
//! (`bpf/connections.bpf.c`), and the loop that opens the connections.

use std::time::{Duration, Instant};

use aya::maps::xdp::DevMap;
use aya::maps::{Array, Map, MapData, PerCpuArray, PerCpuValues};
use aya::programs::{ProgramFd, Xdp};
use aya::{Ebpf, EbpfLoader};

use crate::LabError;
use crate::bench::frames::{
    BenchFlows, attach_xdp, bpf_error, interface_mac, missing_symbol_error, xdp_program,
};
use crate::bench::generator::{FRAMES_PER_TRIGGER, FrameGenerator, mac_to_u64};
use crate::bench::testbed::GENERATOR_CPU;
use crate::lab::Lab;
use crate::sys::{Netns, StopFlag, pin_to_cpu};

const BPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/connections.bpf.o"));
/// The maximum number of connections in a trial. Must match `bpf/connections.bpf.c`.
const MAX_CONNECTIONS: u32 = 1_500_000;
/// The segments of a connection, in the order of `enum step` in `bpf/connections.bpf.c`.
const STEP_NAMES: [&str; STEP_COUNT] =
    ["SYN", "SYN-ACK", "ACK", "request", "response", "FIN", "FIN-ACK", "last ACK"];
const STEP_COUNT: usize = 8;
/// The maximum number of open connections. Each has one frame in flight, and a veth queue has 256 slots, so
/// the test bed cannot lose a frame.
const MAX_OPEN_CONNECTIONS: u64 = 240;
/// The generator's sleep while it may not send. It is much shorter than any forwarder needs to complete the
/// open connections.
const GENERATOR_PAUSE: Duration = Duration::from_micros(100);
/// The timer slack of the generator's thread. The default would lengthen each pause by half.
const TIMER_SLACK_NS: nix::libc::c_ulong = 1_000;
/// A trial is abandoned when connections are open and none has completed for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);

/// The layout of `struct counts`: one counter per step, and then the unexpected segments.
type RawCounts = [u64; STEP_COUNT + 1];

/// The connections that a trial offers. The trial stops opening connections at the first limit that it reaches.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLoad {
    pub duration: Duration,
    pub max_connections: u32,
    /// The offered connections per second, or `None` to open them as fast as earlier ones complete.
    pub per_s: Option<f64>,
}

impl ConnectionLoad {
    /// Returns a load that lasts for `duration`, unless the endpoints run out of tuples first.
    pub fn lasting(duration: Duration, per_s: Option<f64>) -> ConnectionLoad {
        ConnectionLoad { duration, max_connections: MAX_CONNECTIONS, per_s }
    }

    /// Returns the number of connections that are yet to be opened at the time `elapsed`.
    fn remaining(&self, opened: u64, elapsed: Duration) -> u64 {
        match elapsed < self.duration {
            true => u64::from(self.max_connections.min(MAX_CONNECTIONS)) - opened,
            false => 0,
        }
    }

    /// Returns the number of connections to open now. Batches are as large as a trigger allows, because a
    /// partial trigger costs as much as a full one.
    fn next_batch(&self, opened: u64, completed: u64, elapsed: Duration) -> u32 {
        let batch: u64 = self.remaining(opened, elapsed).min(FRAMES_PER_TRIGGER.into());
        let is_due: bool = self.per_s.is_none_or(|per_s| opened as f64 <= per_s * elapsed.as_secs_f64());
        let is_within_limit: bool = opened + batch <= completed + MAX_OPEN_CONNECTIONS;
        if is_due && is_within_limit { batch as u32 } else { 0 }
    }
}

/// The endpoints' view of a finished trial.
#[derive(Debug, Clone, Copy)]
pub struct TrafficOutcome {
    /// The number of SYNs that were sent.
    pub opened: u64,
    /// The time of the first SYN.
    pub start: Instant,
    /// The time at which the last connection completed.
    pub end: Instant,
    counts: RawCounts,
}

impl TrafficOutcome {
    /// Returns the completed connections per second, counted from the first SYN until `end`.
    pub fn rate_until(&self, end: Instant) -> f64 {
        self.completed() as f64 / (end - self.start).as_secs_f64().max(f64::EPSILON)
    }

    /// Describes the segments that were lost or unexpected. Returns `None` if every connection completed.
    pub fn find_loss(&self) -> Option<String> {
        if self.unexpected() == 0 && self.counts[..STEP_COUNT].iter().all(|count| *count == self.opened) {
            return None;
        }
        let arrived: Vec<String> =
            STEP_NAMES.iter().zip(self.counts).map(|(name, count)| format!("{count} {name}")).collect();
        Some(format!(
            "{} connections were opened, and these segments arrived: {}, {} unexpected",
            self.opened,
            arrived.join(", "),
            self.unexpected()
        ))
    }

    fn completed(&self) -> u64 {
        self.counts[STEP_COUNT - 1]
    }

    fn unexpected(&self) -> u64 {
        self.counts[STEP_COUNT]
    }
}

/// The endpoints on a lab's client and server. Drop them before the lab.
pub struct ConnectionEndpoints {
    _programs: Ebpf,
    counts: PerCpuArray<MapData, RawCounts>,
    trial: Array<MapData, u32>,
    flows: BenchFlows,
    client: Netns,
    gateway_mac: [u8; 6],
}

impl ConnectionEndpoints {
    /// Attaches the endpoints for connections to `server_port` through node 1. The hosts' interfaces must have
    /// no other XDP program.
    pub fn attach(lab: &Lab, server_port: u16) -> Result<ConnectionEndpoints, LabError> {
        let flows: BenchFlows = BenchFlows { server_port, ..BenchFlows::through_lab(MAX_CONNECTIONS) };
        let (client, server): (Netns, Netns) = (lab.client(), lab.server());
        let gateway_mac: [u8; 6] = interface_mac(&lab.node(), "outside")?;
        let [client_base, server_address, port]: [u32; 3] =
            [flows.client_base.into(), flows.server.into(), server_port.into()];
        let macs: [u64; 2] = [interface_mac(&client, "eth0")?, gateway_mac].map(mac_to_u64);
        let mut programs: Ebpf = EbpfLoader::new()
            .override_global("CLIENT_BASE", &client_base, true)
            .override_global("SERVER", &server_address, true)
            .override_global("SERVER_PORT", &port, true)
            .override_global("CLIENT_MAC", &macs[0], true)
            .override_global("GATEWAY_MAC", &macs[1], true)
            .load(BPF_OBJECT)
            .map_err(bpf_error)?;
        client.run(|| attach_endpoint(&mut programs, "client", "append_request"))??;
        server.run(|| attach_endpoint(&mut programs, "server", "append_response"))??;
        Ok(ConnectionEndpoints {
            counts: take_map(&mut programs, "counts")?.try_into().map_err(bpf_error)?,
            trial: take_map(&mut programs, "trial")?.try_into().map_err(bpf_error)?,
            _programs: programs,
            flows,
            client,
            gateway_mac,
        })
    }

    /// Offers `load`, waits until the connections have completed or stalled, and calls `inspect` at once. Every
    /// trial uses the same tuples, so the forwarder must have no sessions from an earlier trial.
    pub fn run_trial<T>(
        &mut self,
        load: ConnectionLoad,
        stop: &StopFlag,
        inspect: impl FnOnce(&TrafficOutcome) -> Result<T, LabError>,
    ) -> Result<T, LabError> {
        let previous_trial: u32 = self.trial.get(&0, 0).map_err(bpf_error)?;
        self.trial.set(0, previous_trial + 1, 0).map_err(bpf_error)?;
        let mut generator: FrameGenerator = self
            .client
            .run(|| FrameGenerator::load_connection_syns(&self.flows, "eth0", self.gateway_mac))??;
        let outcome: Result<TrafficOutcome, LabError> =
            self.client.run(|| open_connections(&mut generator, &self.counts, load, stop))?;
        let result: Result<T, LabError> = outcome.and_then(|outcome| inspect(&outcome));
        // The generator removes its veth pair from the namespace of the thread that drops it. That is slow, so
        // it must not delay `inspect`.
        self.client.run(move || drop(generator))?;
        result
    }
}

/// Attaches the program `host` to `eth0` in the calling thread's namespace, and points the host's devmap at that
/// interface and at the program `append_name`.
fn attach_endpoint(programs: &mut Ebpf, host: &str, append_name: &str) -> Result<(), LabError> {
    let ifindex: u32 =
        nix::net::if_::if_nametoindex("eth0").map_err(|errno| LabError::system("find eth0", errno))?;
    let append: &mut Xdp = xdp_program(programs, append_name)?;
    append.load().map_err(bpf_error)?;
    let append: ProgramFd = append.fd().map_err(bpf_error)?.try_clone().map_err(bpf_error)?;
    let link_name: String = format!("{host}_link");
    let link: &mut Map = programs.map_mut(&link_name).ok_or_else(|| missing_symbol_error(&link_name))?;
    let mut link: DevMap<&mut MapData> = link.try_into().map_err(bpf_error)?;
    for slot in 0..link.len() {
        link.set(slot, ifindex, Some(&append), 0).map_err(bpf_error)?;
    }
    attach_xdp(programs, host, "eth0")
}

fn take_map(programs: &mut Ebpf, name: &str) -> Result<Map, LabError> {
    programs.take_map(name).ok_or_else(|| missing_symbol_error(name))
}

/// Opens connections until the load is exhausted, and waits for them to complete. Gives up after a stall or an
/// unexpected segment. Pins the calling thread to [`GENERATOR_CPU`].
fn open_connections(
    generator: &mut FrameGenerator,
    counts: &PerCpuArray<MapData, RawCounts>,
    load: ConnectionLoad,
    stop: &StopFlag,
) -> Result<TrafficOutcome, LabError> {
    pin_to_cpu(GENERATOR_CPU)?;
    nix::sys::prctl::set_timerslack(TIMER_SLACK_NS)
        .map_err(|errno| LabError::system("set the timer slack", errno))?;
    let before: RawCounts = read_counts(counts)?;
    let start: Instant = Instant::now();
    let mut last_sent: Instant = start;
    let mut outcome: TrafficOutcome =
        TrafficOutcome { opened: 0, start, end: start, counts: RawCounts::default() };
    loop {
        stop.check()?;
        // Read the clock first, so that a pause of this thread is not mistaken for a stall of the forwarder.
        let (now, previously_completed): (Instant, u64) = (Instant::now(), outcome.completed());
        let totals: RawCounts = read_counts(counts)?;
        outcome.counts = std::array::from_fn(|index| totals[index] - before[index]);
        if outcome.completed() > previously_completed {
            outcome.end = Instant::now();
        }
        let is_finished: bool = match outcome.completed() < outcome.opened {
            true => now.saturating_duration_since(outcome.end.max(last_sent)) > STALL_TIMEOUT,
            false => load.remaining(outcome.opened, now - start) == 0,
        };
        if is_finished || outcome.unexpected() > 0 {
            return Ok(outcome);
        }
        match load.next_batch(outcome.opened, outcome.completed(), now - start) {
            0 => std::thread::sleep(GENERATOR_PAUSE),
            batch => {
                generator.send(batch)?;
                outcome.opened += u64::from(batch);
                last_sent = Instant::now();
            }
        }
    }
}

/// Returns the endpoints' counters, summed over all CPUs.
fn read_counts(counts: &PerCpuArray<MapData, RawCounts>) -> Result<RawCounts, LabError> {
    let by_cpu: PerCpuValues<RawCounts> = counts.get(&0, 0).map_err(bpf_error)?;
    Ok(std::array::from_fn(|index| by_cpu.iter().map(|counts| counts[index]).sum()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn open_connections_are_limited() {
        let load = ConnectionLoad::lasting(SECOND, None);
        assert_eq!(load.next_batch(1176, 1000, Duration::ZERO), 64);
        assert_eq!(load.next_batch(1177, 1000, Duration::ZERO), 0);
    }

    #[test]
    fn batches_follow_rate_and_limits() {
        let load = ConnectionLoad { duration: SECOND * 2, max_connections: 1010, per_s: Some(1000.0) };
        assert_eq!(load.next_batch(512, 512, SECOND / 2), 0);
        assert_eq!(load.next_batch(448, 448, SECOND / 2), 64);
        assert_eq!(load.next_batch(960, 960, SECOND), 50);
        assert_eq!(load.next_batch(0, 0, SECOND * 2), 0);
    }

    #[test]
    fn missing_or_unexpected_segment_is_loss() {
        let now = Instant::now();
        let find_loss = |counts| TrafficOutcome { opened: 5, start: now, end: now, counts }.find_loss();
        assert_eq!(find_loss([5, 5, 5, 5, 5, 5, 5, 5, 0]), None);
        assert!(find_loss([5, 5, 5, 5, 5, 5, 5, 4, 0]).unwrap().contains("4 last ACK"));
        assert!(find_loss([5, 5, 5, 5, 5, 5, 5, 5, 1]).unwrap().contains("1 unexpected"));
    }
}
