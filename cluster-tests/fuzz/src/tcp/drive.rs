//! Decodes fuzzer input into TCP segments between two endpoints, and feeds each to an engine and to the
//! model. Compares the observable behaviour: verdict, state, timeout, remaining time, end reasons and
//! counters.
//!
//! The first two bytes select the policy settings. Each segment takes six bytes, which give its sequence and
//! acknowledgement numbers relative to the model's state, so that most of them fall near a window boundary.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_test_support::checksum::{fold_checksum, sum_words};

use arrayvec::ArrayVec;
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::engine::{
    BATCH_MAX, Engine, EngineConfig, FrameBuffer, SessionFilter, SessionSnapshot, Verdict,
};
use tidegate_dataplane::fragment::FragmentConfig;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::route::{NextHop, PortId, PortInfo, Route, RouteSnapshot, SnapshotBuilder};
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::time::Now;
use tidegate_rules::Policy;

use super::model::{
    ACK, FIN, INITIAL_TIMEOUT_MS, ModelDirection, ModelSegment, RST, SERVICE_TIMEOUT_MS, SYN, SegmentVerdict,
    TcpModel, TcpSettings, max_seq_lag,
};

const CLIENT_ADDR: [u8; 4] = [10, 1, 0, 2];
const SERVER_ADDR: [u8; 4] = [10, 2, 0, 2];
/// The node's interfaces towards the client and the server.
const PORTS: [PortId; 2] = [PortId(0), PortId(1)];
/// The number of input bytes per segment.
const BYTES_PER_SEGMENT: usize = 6;
const TCP_OFFSET: usize = 34;
const TCP_CHECKSUM_OFFSET: usize = TCP_OFFSET + 16;
/// The virtual time at which each input starts.
const START_MS: u64 = 1_000_000;

/// A forwarding path that bypasses the engine. Tests that can load XDP programs implement it with the XDP
/// fast path.
pub trait FastPathDriver {
    /// Attaches the fast path to `engine`.
    fn attach(&mut self, engine: &mut Engine);
    /// Offers a frame received on `port` to the fast path. Returns true if it was forwarded, or false if the
    /// engine must process it.
    fn forward(&mut self, port: PortId, frame: &mut Vec<u8>) -> bool;
    /// Returns true if the engine may stay idle while no time passes and the fast path forwards every
    /// segment.
    fn allows_idle_engine(&self) -> bool {
        false
    }
    /// Returns true if the next segment is the result of damage, so that its checksum is wrong.
    fn damages_next_segment(&mut self) -> bool {
        false
    }
}

/// The placeholder type for running without a fast path.
enum NoFastPath {}

impl FastPathDriver for NoFastPath {
    fn attach(&mut self, _: &mut Engine) {}
    fn forward(&mut self, _: PortId, _: &mut Vec<u8>) -> bool {
        false
    }
}

thread_local! {
    static ENGINE: RefCell<EngineUnderTest> = RefCell::new(EngineUnderTest::new());
}

/// Runs one input, and passes a trace line for each segment to `trace`. Panics if the engine and the model
/// disagree.
pub fn run(data: &[u8], trace: impl FnMut(String)) {
    run_with_fastpath(None::<&mut NoFastPath>, data, trace);
}

/// Like `run`, but with an optional fast path, which must be the same for all inputs on a thread. Panics if
/// the engine and the fast path together disagree with the model.
pub fn run_with_fastpath<L: FastPathDriver>(
    mut fastpath: Option<&mut L>,
    data: &[u8],
    mut trace: impl FnMut(String),
) {
    let [a, b, steps @ ..] = data else { return };
    let settings = decode_settings(*a, *b);
    trace(format!("{settings:?}"));
    ENGINE.with_borrow_mut(|node| {
        if let Some(fastpath) =
            fastpath.as_deref_mut().filter(|_| !std::mem::replace(&mut node.has_fastpath, true))
        {
            fastpath.attach(&mut node.engine);
        }
        node.reset(settings);
        let mut model = TcpModel::new(settings);
        let mut now = START_MS;
        for step in steps.as_chunks::<BYTES_PER_SEGMENT>().0 {
            let pause_ms = [0, 0, 1, 900, 2_100, 5_100, 11_000, 21_000][usize::from(step[5] >> 5)];
            if pause_ms > 0 {
                node.poll_fastpath(&model);
            }
            now += pause_ms;
            let segment = decode_segment(step, &model);
            if let Some(fastpath) = fastpath.as_deref_mut()
                && fastpath.damages_next_segment()
            {
                trace(format!("{now} damaged: {segment:?}"));
                node.process_damaged(fastpath, &segment, &mut model, now);
                continue;
            }
            let expected = model.process_segment(&segment, now);
            trace(format!("{now} {segment:?} -> {expected:?} {:?}", model.listed_session(now)));
            node.process_and_compare(fastpath.as_deref_mut(), &segment, expected, &model, now);
        }
        node.poll_fastpath(&model);
    });
}

fn decode_settings(a: u8, b: u8) -> TcpSettings {
    let bit = |n: u8| a >> n & 1 == 1;
    // Avoid the combinations that policy validation rejects.
    TcpSettings {
        syn_check: bit(0) || bit(1),
        strict_syn_check: bit(1),
        sequence_check: !bit(2) || bit(3),
        rst_sequence_check: bit(3),
        rst_invalidate: bit(4),
        fin_invalidate: bit(5),
        half_close_time_wait: bit(6),
        permits_both_directions: bit(7),
        time_wait_s: [Some(10), Some(50), None][usize::from(b) % 3],
    }
}

/// Flag combinations that the parser accepts. Others never reach the tracker.
const FLAG_COMBINATIONS: [u8; 8] = [SYN, SYN | ACK, ACK, ACK | 8, FIN | ACK, RST, RST | ACK, ACK | 0x20];
const PAYLOAD_LENGTHS: [u32; 8] = [0, 0, 1, 10, 100, 1000, 1460, 5];
const WINDOW_SCALES: [Option<u8>; 4] = [None, Some(0), Some(7), Some(15)];
const OFFSET_FACTORS: [u32; 8] = [1, 1, 1, 2, 100, 1460, 66_000, 1 << 20];

fn decode_segment(step: &[u8; BYTES_PER_SEGMENT], model: &TcpModel) -> ModelSegment {
    let from_client = step[0] & 1 == 0;
    let flags = FLAG_COMBINATIONS[usize::from(step[0] >> 1 & 7)];
    let isn = if from_client { 1_000 } else { 4_294_967_000 };
    let (own, other) = match &model.session {
        Some(s) => {
            let direction = usize::from(s.is_client_initiated() != from_client);
            (s.directions[direction], s.directions[1 - direction])
        }
        None => (ModelDirection::default(), ModelDirection::default()),
    };
    let next_seq = if own.snd_nxt == 0 { isn } else { own.snd_nxt };
    let seq = match step[1] & 15 {
        0..=5 if flags & SYN != 0 && own.isn.is_none() => isn,
        0..=5 => next_seq,
        6 => other.max_ack.unwrap_or(0),
        7 | 8 => other.window_end,
        9 => next_seq.wrapping_sub(max_seq_lag(other.max_window()) as u32),
        10 => next_seq.wrapping_sub(PAYLOAD_LENGTHS[usize::from(step[0] >> 4 & 7)]),
        11 => own.isn.unwrap_or(isn),
        12 => isn.wrapping_add(90_000),
        13 => 0,
        14 => next_seq.wrapping_sub(1),
        _ => u32::from(step[2]) << 24,
    };
    let ack = match step[3] & 15 {
        0..=7 => other.snd_nxt,
        8 | 9 => own.max_ack.unwrap_or(0),
        10 => other.snd_nxt.wrapping_sub(max_seq_lag(own.max_window()) as u32),
        11 => other.isn.unwrap_or(0).wrapping_add(1),
        12 => other.snd_nxt.wrapping_sub(1),
        13 => 0,
        14 => other.window_end,
        _ => u32::from(step[4]) << 24,
    };
    ModelSegment {
        from_client,
        flags,
        seq: apply_offset(seq, step[1], step[2]),
        ack: if flags & ACK == 0 { 0 } else { apply_offset(ack, step[3], step[4]) },
        payload_len: PAYLOAD_LENGTHS[usize::from(step[0] >> 4 & 7)],
        window: [60_000, 0, 1, 10, 500, 8_000, 65_535, u16::from(step[4]) * 257][usize::from(step[5] & 7)],
        window_scale: WINDOW_SCALES[usize::from(step[5] >> 3 & 3)].filter(|_| flags & SYN != 0),
    }
}

/// Adds a scaled `amount` to `number`, or subtracts it. `selector` selects the factor and the sign.
fn apply_offset(number: u32, selector: u8, amount: u8) -> u32 {
    let offset = u32::from(amount).wrapping_mul(OFFSET_FACTORS[usize::from(selector >> 4 & 7)]);
    if selector & 15 == 15 {
        number
    } else if selector >> 7 == 0 {
        number.wrapping_add(offset)
    } else {
        number.wrapping_sub(offset)
    }
}

/// An engine between the two endpoints, with a cache of the policies compiled so far.
struct EngineUnderTest {
    engine: Engine,
    has_fastpath: bool,
    /// True if the fast path has forwarded segments that the engine has not yet accounted for.
    has_unpolled_traffic: bool,
    names: NameRegistry,
    policies: BTreeMap<TcpSettings, Arc<Policy>>,
    /// The arrival time of the last packet.
    last_packet_at: Now,
    /// This and the following fields hold the engine's counters at the start of the input.
    ended_baseline: [u64; EndReason::ALL.len()],
    ignored_baseline: u64,
    relearned_baseline: u64,
    /// The segments that the model has relearned from, in the engine and in the fast path.
    relearned_by_path: [u64; 2],
    /// The sender and the sequence number of each segment with data that the engine has forwarded.
    engine_segments: Vec<(bool, u32)>,
}

impl EngineUnderTest {
    fn new() -> EngineUnderTest {
        let config = EngineConfig {
            shard_index: 0,
            shard_count: 1,
            session_capacity: 16,
            hash_key: [1, 2],
            node_id: 1,
            incarnation: 1,
            extra_replica_slots: 0,
            icmp_errors_per_s: 0,
            fragment_config: FragmentConfig { max_datagrams: 1, timeout_ms: 1_000 },
        };
        let mut names = NameRegistry::default();
        for zone in ["client", "server"] {
            names.intern_zone(zone).expect("a first zone");
        }
        let mut engine = Engine::new(config, Arc::new(RouteSnapshot::empty())).expect("a small table");
        engine.shard_state.set_routes(Arc::new(build_routes(&names)));
        EngineUnderTest {
            engine,
            has_fastpath: false,
            has_unpolled_traffic: false,
            names,
            policies: BTreeMap::new(),
            last_packet_at: Now(0),
            ended_baseline: Default::default(),
            ignored_baseline: 0,
            relearned_baseline: 0,
            relearned_by_path: [0; 2],
            engine_segments: Vec::new(),
        }
    }

    fn reset(&mut self, settings: TcpSettings) {
        // Clear the previous input's session at the time of its last packet and before changing the policy,
        // so that it has not yet expired.
        self.engine.shard_state.clear_sessions_without_resets(
            0,
            u32::MAX,
            &SessionFilter::default(),
            self.last_packet_at,
        );
        let revision = self.policies.len() as u32 + 1;
        let names = &mut self.names;
        let policy = self.policies.entry(settings).or_insert_with(|| {
            let text = policy_text(&settings);
            let file = tidegate_policy::check(&text, "model").parsed_policy.expect("a right policy");
            Arc::new(tidegate_rules::compile(&file, revision, names).expect("a small policy"))
        });
        self.engine.set_policy(policy.clone());
        let counters = self.engine.shard_state.counters();
        self.relearned_by_path = [0; 2];
        self.engine_segments.clear();
        self.ended_baseline = counters.sessions_ended_by_reason;
        (self.ignored_baseline, self.relearned_baseline) =
            (counters.tcp_ignored_segments, counters.tcp_window_bounds_relearned);
    }

    fn process_and_compare(
        &mut self,
        fastpath: Option<&mut impl FastPathDriver>,
        segment: &ModelSegment,
        expected: SegmentVerdict,
        model: &TcpModel,
        now: u64,
    ) {
        let port = PORTS[usize::from(!segment.from_client)];
        self.last_packet_at = Now(now);
        let mut bytes = build_frame(segment);
        let may_stay_idle = fastpath.as_ref().is_some_and(|fastpath| fastpath.allows_idle_engine());
        let used_fastpath = fastpath.is_some_and(|fastpath| {
            if !self.has_unpolled_traffic {
                // The fast path takes its clock from the engine's last pass.
                self.engine.sweep_expired(Now(now));
            }
            fastpath.forward(port, &mut bytes)
        });
        let actual =
            if used_fastpath { SegmentVerdict::Forwarded } else { self.process_frame(port, bytes, now) };
        assert_eq!(actual, expected, "model: the verdicts differ");
        if !used_fastpath && actual == SegmentVerdict::Forwarded && segment.payload_len > 0 {
            self.engine_segments.push((segment.from_client, segment.seq));
        }
        self.has_unpolled_traffic = used_fastpath;
        self.relearned_by_path[usize::from(used_fastpath)] =
            model.relearned - self.relearned_by_path[usize::from(!used_fastpath)];
        if !used_fastpath {
            self.compare_session(model);
        } else if !may_stay_idle {
            self.poll_fastpath(model);
        }
    }

    /// Panics unless a segment with a wrong checksum is dropped without any effect, or is harmless and stays wrong.
    fn process_damaged(
        &mut self,
        fastpath: &mut impl FastPathDriver,
        segment: &ModelSegment,
        model: &mut TcpModel,
        now: u64,
    ) {
        self.poll_fastpath(model);
        self.engine.sweep_expired(Now(now));
        self.last_packet_at = Now(now);
        model.expire_session(now);
        let (port, mut bytes) = (PORTS[usize::from(!segment.from_client)], build_frame(segment));
        bytes[TCP_CHECKSUM_OFFSET] ^= 0x10;
        let damaged_segment: Vec<u8> = bytes[TCP_OFFSET..].to_vec();
        if fastpath.forward(port, &mut bytes) {
            assert_eq!(bytes[TCP_OFFSET..], damaged_segment, "model: the damage was hidden");
            let lacks_engine_segment = self.engine_segments.contains(&(!segment.from_client, segment.ack));
            assert!(
                model.is_harmless_if_damaged(segment, lacks_engine_segment),
                "model: a harmful segment passed"
            );
            let relearned: u64 = model.relearned;
            assert_eq!(model.process_segment(segment, now), SegmentVerdict::Forwarded);
            self.relearned_by_path[1] += model.relearned - relearned;
            self.engine.shard_state.poll_fastpath_tcp_changes(Now(now));
        } else {
            assert_eq!(self.process_frame(port, bytes, now), SegmentVerdict::Dropped("l4_checksum"));
        }
        self.compare_session(model);
    }

    /// Updates the engine with the fast path's activity, if any is pending, and compares the session with the
    /// model.
    fn poll_fastpath(&mut self, model: &TcpModel) {
        if std::mem::take(&mut self.has_unpolled_traffic) {
            self.engine.shard_state.poll_fastpath_tcp_changes(self.last_packet_at);
            self.compare_session(model);
        }
    }

    fn compare_session(&self, model: &TcpModel) {
        let now = self.last_packet_at.0;
        let mut views = Vec::new();
        self.engine.shard_state.inspector().list_sessions(
            0,
            u32::MAX,
            &SessionFilter::default(),
            Now(now),
            &mut views,
        );
        assert!(views.len() <= 1, "model: {} sessions", views.len());
        let expected = model.listed_session(now);
        let actual = views.first().map(|view| to_listed_session(view, expected.map_or("", |s| s.state)));
        assert_eq!(actual, expected, "model: the sessions differ");
        let counters = self.engine.shard_state.counters();
        for reason in EndReason::ALL {
            let n = counters.sessions_ended_by_reason[reason as usize] - self.ended_baseline[reason as usize];
            let expected = model.end_counts.get(reason.into_str()).copied().unwrap_or(0);
            assert_eq!(n, expected, "model: ends differ: {}", reason.into_str());
        }
        let counter_deltas = (
            counters.tcp_ignored_segments - self.ignored_baseline,
            counters.tcp_window_bounds_relearned - self.relearned_baseline,
        );
        assert_eq!(
            counter_deltas,
            (model.ignored, self.relearned_by_path[0]),
            "model: counters differ (ignored, learned)"
        );
    }
}

impl EngineUnderTest {
    fn process_frame(&mut self, port: PortId, bytes: Vec<u8>, now: u64) -> SegmentVerdict {
        let mut frames = [FrameBuffer::new(port, bytes)];
        let mut verdicts: ArrayVec<Verdict, BATCH_MAX> = ArrayVec::new();
        self.engine.forwarder.outbox().clear();
        self.engine.process_batch(&mut frames, &mut verdicts, Now(now));
        match verdicts[0] {
            Verdict::Transmit(out) if out != port => SegmentVerdict::Forwarded,
            Verdict::Drop(reason) => SegmentVerdict::Dropped(reason.name()),
            other => panic!("model: {other:?}"),
        }
    }
}

/// Converts the engine's view of a session for comparison with the model. Reuses the model's `state` string
/// if the names match.
fn to_listed_session(view: &SessionSnapshot, state: &'static str) -> super::model::ListedSession {
    super::model::ListedSession {
        state: if view.state.into_str() == state { state } else { view.state.into_str() },
        timeout_ms: view.idle_timeout.and_then(|t| t.timeout_ms).unwrap_or(u64::MAX),
        remaining_ms: view.remaining_ms.unwrap_or(u64::MAX),
    }
}

fn policy_text(settings: &TcpSettings) -> String {
    let rule = |from: &str, to: &str| {
        format!(
            "[[rule]]\nname = \"r\"\nfrom = \"{from}\"\nto = \"{to}\"\nsource = \"any\"\ndestination = \"any\"\n\
             application = \"any\"\naction = \"permit\"\nsession_ttl = {}\n",
            SERVICE_TIMEOUT_MS / 1000
        )
    };
    let reverse_rule =
        if settings.permits_both_directions { rule("server", "client") } else { String::new() };
    let time_wait = settings.time_wait_s.map_or("\"ageout\"".into(), |s| s.to_string());
    format!(
        "[tcp]\ninitial_timeout = {}\nsyn_check = {}\nstrict_syn_check = {}\nsequence_check = {}\n\
         rst_sequence_check = {}\nrst_invalidate = {}\nfin_invalidate = {}\nhalf_close_time_wait = {}\n\
         time_wait = {time_wait}\n[[zone]]\nname = \"client\"\nservices = ['any']\n\
         [[zone]]\nname = \"server\"\nservices = ['any']\n{}{reverse_rule}",
        INITIAL_TIMEOUT_MS / 1000,
        settings.syn_check,
        settings.strict_syn_check,
        settings.sequence_check,
        settings.rst_sequence_check,
        settings.rst_invalidate,
        settings.fin_invalidate,
        settings.half_close_time_wait,
        rule("client", "server"),
    )
}

fn build_routes(names: &NameRegistry) -> RouteSnapshot {
    let mut builder = SnapshotBuilder::new(1);
    for (port, zone, host) in [(PORTS[0], "client", CLIENT_ADDR), (PORTS[1], "server", SERVER_ADDR)] {
        let local_addr = IpAddr::from([host[0], host[1], 0, 1]);
        builder.port(PortInfo {
            id: port,
            name: zone.into(),
            mac: port_mac(port),
            mtu: 1600,
            up: true,
            zone: names.find_zone(zone),
            icmp_source_v4: Some(local_addr.into()),
            icmp_source_v6: None,
            accepts_partial_checksums: false,
        });
        builder.local_address(local_addr.into());
        let next_hop = NextHop { port: Some(port), gateway: None, weight: 1, mtu: None };
        builder.add_route(
            format!("{}.{}.0.0/24", host[0], host[1]).parse().expect("a prefix"),
            Route::Via(vec![next_hop]),
        );
        builder.add_neighbour(port, Addr::from_v4(host), Mac([2, 0, 0, 0, 1, port.0]));
    }
    builder.build()
}

fn port_mac(port: PortId) -> Mac {
    Mac([2, 0, 0, 0, 0, port.0])
}

fn build_frame(segment: &ModelSegment) -> Vec<u8> {
    let (port, src, dst, ports) = if segment.from_client {
        (PORTS[0], CLIENT_ADDR, SERVER_ADDR, [4000u16, 80])
    } else {
        (PORTS[1], SERVER_ADDR, CLIENT_ADDR, [80, 4000])
    };
    let mut l4 = Vec::with_capacity(24 + segment.payload_len as usize);
    ports.iter().for_each(|p| l4.extend(p.to_be_bytes()));
    l4.extend(segment.seq.to_be_bytes());
    l4.extend(segment.ack.to_be_bytes());
    l4.extend([if segment.window_scale.is_some() { 0x60 } else { 0x50 }, segment.flags]);
    l4.extend(segment.window.to_be_bytes());
    l4.extend([0; 4]);
    l4.extend(segment.window_scale.iter().flat_map(|n| [1, 3, 3, *n]));
    l4.resize(l4.len() + segment.payload_len as usize, 0);
    let addresses = [src, dst].concat();
    let l4_sum = fold_checksum(sum_words(&l4) + sum_words(&addresses) + 6 + l4.len() as u32).to_be_bytes();
    l4[16..18].copy_from_slice(&l4_sum);
    let mut ip = vec![0x45, 0];
    ip.extend((20 + l4.len() as u16).to_be_bytes());
    ip.extend([0, 0, 0x40, 0, 64, 6, 0, 0]);
    ip.extend(addresses);
    let ip_sum = fold_checksum(sum_words(&ip)).to_be_bytes();
    ip[10..12].copy_from_slice(&ip_sum);
    [&port_mac(port).0[..], &[2, 0, 0, 0, 1, port.0], &[8, 0], &ip, &l4].concat()
}
