//! Tests a member that has a valid certificate but forges session records. The records must be rejected and
//! counted, with no effect on sessions or on replication between the other nodes.

mod forger;

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use tidegate_dataplane::addr::{Addr, Tuple, proto};
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::record::{DirectionState, SessionId};
use tidegate_dataplane::session::replica::{DeletionRecord, SessionOrigin, SessionRecord};
use tidegate_dataplane::session::tcp::track_flag;
use tidegate_dataplane::session::uplink::SessionPath;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember};
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::{EchoStreams, UdpEcho};
use tidegate_sync::replication::batch_writer::BatchWriter;
use tidegate_sync::replication::frame::{FrameKind, encode_header};
use tidegate_sync::replication::{ReceiverFeedback, ResyncReason};

use crate::common::replication::{start_synced_cluster, wait_in_sync, wait_sessions_verified};
use crate::common::{TestLab, WAIT_TIMEOUT, parse_ip, wait_until};
use forger::{CLAIMED_UPTIME, ReplicationForger};

/// The forging node. The other nodes are under test.
const FORGER_NODE: u32 = 3;
const HONEST_NODES: [u32; 2] = [1, 2];
/// A session counter value that no node has reached.
const UNUSED_SESSION_COUNTER: u64 = (1 << 36) - 1;

/// Legitimate sessions: idle UDP flows and active TCP connections.
struct LegitimateSessions<'a> {
    lab: &'a TestLab,
    _echo: UdpEcho,
    streams: EchoStreams,
    next_port: u16,
}

/// Maps each session ID on one node to the fields that stay constant while the session is idle.
type SessionSummaries = BTreeMap<String, String>;

impl<'a> LegitimateSessions<'a> {
    const UDP_PORT: u16 = 5300;
    const TCP_PORT: u16 = 7000;
    const FLOWS_PER_BATCH: u16 = 50;

    fn start(lab: &'a TestLab) -> LegitimateSessions<'a> {
        let echo = UdpEcho::start(&lab.server(), lab.server_v4(Self::UDP_PORT)).unwrap();
        let interval = Duration::from_millis(50);
        let address = lab.server_v4(Self::TCP_PORT);
        let streams = lab.open_streams(address, 20, interval);
        let mut legitimate = LegitimateSessions { lab, _echo: echo, streams, next_port: 20_000 };
        legitimate.add_and_wait_replicated();
        legitimate
    }

    /// Creates more UDP sessions through node 1, and waits until node 2 has their replicas.
    fn add_and_wait_replicated(&mut self) {
        let ports = self.next_port..self.next_port + Self::FLOWS_PER_BATCH;
        let lab = self.lab;
        let address = lab.server_v4(Self::UDP_PORT);
        assert_eq!(lab.count_answered_flows(address, ports.clone()), usize::from(Self::FLOWS_PER_BATCH));
        self.next_port = ports.end;
        let expected = usize::from(self.next_port - 20_000);
        wait_until("node2 holds what node1 made", || {
            self.idle_sessions(2).len() == expected && self.idle_sessions(1) == self.idle_sessions(2)
        });
    }

    /// Returns the idle sessions in the node's own table.
    fn idle_sessions(&self, node: u32) -> SessionSummaries {
        let port = Self::UDP_PORT.to_string();
        let sessions =
            local_sessions(self.lab.member(node), &["--protocol", "udp", "--destination-port", &port]);
        let summarize = |session: &Value| {
            let text = |field: &str| session[field].to_string();
            let directions = ["forward", "reply"].map(|direction| {
                let direction_field = |field: &str| session[direction][field].to_string();
                ["source", "source_port", "destination", "destination_port", "zone"]
                    .map(direction_field)
                    .join(" ")
            });
            let fields =
                ["state", "from_zone", "to_zone", "policy", "timeout_s", "origin", "owner"].map(text);
            (session_id(session).to_string(), format!("{directions:?} {fields:?}"))
        };
        sessions.iter().map(summarize).collect()
    }

    /// Returns a replication record for one of the idle sessions, as its owner would send it.
    fn sample_record(&self, names: &mut NameRegistry) -> SessionRecord {
        let port = Self::UDP_PORT.to_string();
        let sessions =
            local_sessions(self.lab.member(1), &["--protocol", "udp", "--destination-port", &port]);
        let session = &sessions[0];
        let client_port = session["forward"]["source_port"].as_u64().unwrap() as u16;
        let direction_state = DirectionState {
            tcp_tracking_flags: track_flag::PICKED_UP_MIDSTREAM,
            ..DirectionState::default()
        };
        let mut record = plausible_record(self.lab, names, session_id(session), client_port);
        (record.origin.tuple.dst_port, record.direction_states) =
            (Self::UDP_PORT, [direction_state, direction_state]);
        record
    }
}

fn local_sessions(member: LabMember<'_>, filter: &[&str]) -> Vec<Value> {
    member.sessions(&[&["--local"], filter].concat()).unwrap()
}

fn session_id(session: &Value) -> SessionId {
    session["id"].as_str().unwrap().parse().unwrap()
}

fn forger_names() -> NameRegistry {
    let mut names = NameRegistry::default();
    for zone in ["outside", "inside", "a zone\nof no policy"] {
        names.intern_zone(zone).unwrap();
    }
    names.intern_rule("outside/inside/client-to-server").unwrap();
    names
}

/// Returns a plausible replication record for a UDP session between the lab's hosts.
fn plausible_record(
    lab: &TestLab,
    names: &mut NameRegistry,
    id: SessionId,
    client_port: u16,
) -> SessionRecord {
    let tuple = Tuple {
        src: Addr::from(parse_ip(&lab.plan().client.ipv4)),
        dst: Addr::from(parse_ip(&lab.plan().server.ipv4)),
        src_port: client_port,
        dst_port: 9_999,
        protocol: proto::UDP,
    };
    SessionRecord {
        origin: SessionOrigin {
            id,
            tuple,
            ingress_zones: ["outside", "inside"].map(|zone| names.intern_zone(zone).unwrap()),
            rule: names.intern_rule("outside/inside/client-to-server").unwrap(),
            application: Default::default(),
            policy_revision: 1,
            superseded_session: None,
            alg_parent: None,
            nat_endpoints: None,
        },
        direction_states: [
            DirectionState {
                tcp_tracking_flags: track_flag::PICKED_UP_MIDSTREAM,
                ..DirectionState::default()
            },
            DirectionState::default(),
        ],
        directions_seen_by_sender: [false; 2],
        idle_ms: 5,
        age_ms: 1_000,
        forwarded_packets: [1, 0],
        forwarded_bytes: [60, 0],
        path: SessionPath::UNKNOWN,
        is_dormant: false,
    }
}

/// The expected reject reason, and a function that turns a valid record of the forger's into an impossible
/// one.
type Forgery = (&'static str, fn(&mut SessionRecord, &mut NameRegistry));
const FORGERIES: [Forgery; 16] = [
    ("tuple", |record, _| record.origin.tuple.src = Addr::from_v4([127, 0, 0, 1])),
    ("tuple", |record, _| record.origin.tuple.dst = Addr::from_v4([224, 0, 0, 1])),
    ("tuple", |record, _| (record.origin.tuple.src_port, record.origin.tuple.dst_port) = (0, 0)),
    ("tuple", |record, _| record.origin.tuple.protocol = proto::ESP),
    ("name", |record, names| {
        record.origin.ingress_zones[0] = names.find_zone("a zone\nof no policy").unwrap()
    }),
    ("age", |record, _| record.idle_ms = u32::MAX),
    ("age", |record, _| record.age_ms = u64::MAX),
    // A session just created by an earlier incarnation of the forger, and a session from a future
    // incarnation.
    ("identity", |record, _| record.origin.id.incarnation -= 1),
    ("identity", |record, _| record.origin.id.incarnation += 1),
    ("identity", |record, _| record.age_ms = 2 * CLAIMED_UPTIME.as_millis() as u64),
    ("identity", |record, _| record.origin.superseded_session = Some(record.origin.id)),
    ("facts", |record, _| record.direction_states[0].tcp_tracking_flags = 128),
    ("facts", |record, _| record.direction_states[0].window_max = u32::MAX),
    ("facts", |record, _| record.direction_states[1].tcp_tracking_flags = track_flag::RST),
    ("counters", |record, _| record.forwarded_packets[0] = u64::MAX),
    ("counters", |record, _| record.forwarded_bytes[0] = u64::MAX),
];

/// A baseline of one node's reject counters for the forger. Reading them also checks that the metrics agree
/// with `sync status`.
struct RejectBaseline<'a> {
    member: LabMember<'a>,
    before: BTreeMap<String, u64>,
    violations: u64,
}

impl<'a> RejectBaseline<'a> {
    fn capture(member: LabMember<'a>) -> RejectBaseline<'a> {
        let (before, violations) = read_reject_counters(member);
        RejectBaseline { member, before, violations }
    }

    /// Returns the rejected records by reason, and the number of protocol violations, since the baseline.
    fn deltas(&self) -> (BTreeMap<String, u64>, u64) {
        let (mut now, violations) = read_reject_counters(self.member);
        for (reason, count) in &mut now {
            *count -= self.before.get(reason).unwrap_or(&0);
        }
        now.retain(|_, count| *count > 0);
        (now, violations - self.violations)
    }
}

fn read_reject_counters(member: LabMember<'_>) -> (BTreeMap<String, u64>, u64) {
    let status = member.get("/v1/sync").unwrap();
    let name = format!("node{FORGER_NODE}");
    let peers = status["peers"].as_array().unwrap();
    let peer = peers.iter().find(|peer| peer["node"] == name.as_str()).expect("the liar is a member");
    let reasons = peer["refused_by_reason"].as_object().unwrap();
    let reasons: BTreeMap<_, _> =
        reasons.iter().map(|(reason, count)| (reason.clone(), count.as_u64().unwrap())).collect();
    let metrics = member.metrics().unwrap();
    for (reason, count) in &reasons {
        let labels = [("peer", name.as_str()), ("reason", reason.as_str())];
        let scraped = metrics.sum("tidegate_sync_peer_records_refused_total", &labels);
        assert!(
            scraped >= Some(*count as f64),
            "{reason}: {count} in `sync status`, {scraped:?} in the metrics"
        );
    }
    let violations = metrics.sum("tidegate_cluster_messages_refused_total", &[]).unwrap();
    (reasons, violations as u64)
}

/// Sums counts by reason, in the format of [`RejectBaseline::deltas`].
fn sum_by_reason(counts: &[(&str, u64)]) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    counts.iter().for_each(|(reason, count)| *sums.entry((*reason).to_owned()).or_default() += count);
    sums
}

/// Waits until the other nodes see the forger as in sync, and until node 1's uptime exceeds the maximum delay
/// of a record. Only then can a node tell that a record from its own earlier incarnation is forged.
fn wait_forger_in_sync(lab: &TestLab, identity: NodeIncarnation) {
    wait_until("the others take it for one that is in sync", || {
        HONEST_NODES.into_iter().all(|node| {
            let status = lab.member(node).get("/v1/sync").unwrap();
            let is_forger = |entry: &Value| {
                entry["node_id"] == u64::from(identity.node) && entry["boot"] == identity.incarnation
            };
            status["view"]
                .as_array()
                .unwrap()
                .iter()
                .any(|entry| is_forger(entry) && entry["in_sync"] == true)
        })
    });
    wait_until("node1 has been up for a while", || {
        lab.member(1).status().unwrap()["uptime_s"].as_f64().unwrap() > 15.0
    });
}

/// Sends `node` impossible records, and records that only other nodes may send. Asserts that each is rejected
/// for the right reason.
fn check_forged_records_rejected(
    legitimate: &LegitimateSessions<'_>,
    forger: &ReplicationForger,
    names: &mut NameRegistry,
    node: u32,
) {
    let (lab, identity) = (legitimate.lab, forger.identity());
    let baseline = RejectBaseline::capture(lab.member(node));
    let incarnation_of = |node: u32| {
        let status = lab.member(node).get("/v1/sync").unwrap();
        u32::try_from(status["boot"].as_u64().unwrap()).unwrap()
    };
    let mut expected: Vec<(&str, u64)> = Vec::new();
    // Impossible records for the forger's own sessions.
    for (index, (reason, corrupt)) in FORGERIES.iter().enumerate() {
        let port = 40_000 + index as u16;
        let id = SessionId {
            origin_node: identity.node,
            incarnation: identity.incarnation,
            creation_time_and_serial: port.into(),
        };
        let mut record = plausible_record(lab, names, id, port);
        corrupt(&mut record, names);
        forger.send_batch_and_wait(node, |writer| writer.add_session(&record, names));
        expected.push((reason, 1));
    }
    // Records that the forger may not send: sessions created by the other node, by this node, and by this
    // node's previous incarnation.
    let other = 3 - node;
    let unused_id = |origin: u32, incarnation: u32| SessionId {
        origin_node: origin as u16,
        incarnation,
        creation_time_and_serial: UNUSED_SESSION_COUNTER,
    };
    let unauthorized = [
        ("birth_of_another", unused_id(other, incarnation_of(other))),
        ("never_made", unused_id(node, incarnation_of(node))),
        ("identity", unused_id(node, incarnation_of(node) - 1)),
    ];
    let unauthorized = unauthorized.map(|(reason, id)| {
        expected.push((reason, 1));
        plausible_record(lab, names, id, 41_000)
    });
    // A conflicting origin for an existing session, and a claim that the session has expired.
    let existing = legitimate.sample_record(names);
    let mut conflicting = existing;
    conflicting.origin.ingress_zones.swap(0, 1);
    let SessionOrigin { id, tuple, .. } = existing.origin;
    let expiry_record = DeletionRecord {
        id,
        tuple,
        reason: EndReason::Aged,
        claim: None,
        idle_ms: 0,
        tcp_tracking_flags: [0; 2],
    };
    expected.extend([("absurd", 1), ("not_owner", 1)]);
    forger.send_batch_and_wait(node, |writer| {
        unauthorized.iter().chain([&conflicting]).for_each(|record| writer.add_session(record, names));
        writer.add_deletion(&expiry_record);
    });
    assert_eq!(baseline.deltas(), (sum_by_reason(&expected), 0), "node{node}");
}

/// Floods both nodes with invalid records and resync requests. They must keep replicating and count every
/// record.
fn check_flood_is_harmless(
    legitimate: &mut LegitimateSessions<'_>,
    forger: &ReplicationForger,
    names: &mut NameRegistry,
) {
    let (lab, identity) = (legitimate.lab, forger.identity());
    let baselines = HONEST_NODES.map(|node| RejectBaseline::capture(lab.member(node)));
    let mut invalid = plausible_record(
        lab,
        names,
        SessionId {
            origin_node: identity.node,
            incarnation: identity.incarnation,
            creation_time_and_serial: 1,
        },
        42_000,
    );
    invalid.origin.tuple.src = Addr::from_v4([127, 0, 0, 1]);
    for _ in 0..100 {
        for node in HONEST_NODES {
            let flood = |writer: &mut BatchWriter| (0..400).for_each(|_| writer.add_session(&invalid, names));
            forger.send_batch(node, flood);
            (0..10).for_each(|_| {
                forger.send_feedback(node, ReceiverFeedback::ResyncRequest { reason: ResyncReason::Operator })
            });
        }
    }
    legitimate.add_and_wait_replicated();
    for (node, baseline) in HONEST_NODES.into_iter().zip(&baselines) {
        forger.send_batch_and_wait(node, |writer| writer.add_session(&invalid, names));
        assert_eq!(baseline.deltas(), (sum_by_reason(&[("tuple", 40_001)]), 0), "node{node}");
    }
}

/// Sends malformed frames to node 1. Each must close the link, which must then reconnect.
fn check_garbage_closes_link(lab: &TestLab, forger: &ReplicationForger) {
    let baseline = RejectBaseline::capture(lab.member(1));
    let frame = |kind: FrameKind, body: &[u8]| [&encode_header(kind, body.len())[..], body].concat();
    let batch_header = |number: u64| [number, 0].map(u64::to_le_bytes).concat();
    let body = |bytes: &[u8]| [&batch_header(1)[..], bytes].concat();
    let garbage: Vec<u8> = (0..5_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let batches = [
        garbage.clone(),
        vec![0; 60_000],
        // A truncated frame, an out-of-order batch, an item of unknown kind, and a truncated item.
        frame(FrameKind::Batch, &body(&[]))[..10].to_vec(),
        frame(FrameKind::Batch, &batch_header(77)),
        frame(FrameKind::Batch, &body(&[200, 1, 2, 3])),
        frame(FrameKind::Batch, &body(&[2, 1, 2, 3])),
    ];
    let feedback_frames =
        [garbage[..1_000].to_vec(), ReceiverFeedback::Ack { stream: 9, number: 1 }.to_frame()];
    let expected_violations = (batches.len() + feedback_frames.len()) as u64;
    batches.into_iter().for_each(|batch| forger.break_link_with_batch(1, batch));
    feedback_frames.into_iter().for_each(|feedback_frame| forger.break_link_with_feedback(1, feedback_frame));
    assert_eq!(baseline.deltas(), (BTreeMap::new(), expected_violations));
}

/// Fails if an unauthorized or impossible record is accepted or not counted, if a flood or malformed data
/// stops a node or replication between the other nodes, or if a session is lost.
#[lab_test]
fn forged_records_are_rejected_and_counted() {
    let policy = format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 600\n");
    let lab = start_synced_cluster("forging", 3, |spec| spec.policy = Some(policy));
    let mut legitimate = LegitimateSessions::start(&lab);
    lab.member(FORGER_NODE).terminate().unwrap();
    let pids = HONEST_NODES.map(|node| lab.member(node).pid());
    let before = HONEST_NODES.map(|node| legitimate.idle_sessions(node));
    let forger = ReplicationForger::impersonate(lab.member(FORGER_NODE), 3);
    wait_forger_in_sync(&lab, forger.identity());
    let mut names = forger_names();
    for node in HONEST_NODES {
        check_forged_records_rejected(&legitimate, &forger, &mut names, node);
    }
    assert_eq!(HONEST_NODES.map(|node| legitimate.idle_sessions(node)), before);

    check_flood_is_harmless(&mut legitimate, &forger, &mut names);
    check_garbage_closes_link(&lab, &forger);
    legitimate.add_and_wait_replicated();

    // All legitimate sessions are unchanged, and no forged session exists.
    for (node, before) in HONEST_NODES.into_iter().zip(&before) {
        let sessions = legitimate.idle_sessions(node);
        let lost: Vec<_> = before.iter().filter(|(id, summary)| sessions.get(*id) != Some(summary)).collect();
        assert_eq!(lost, Vec::<(&String, &String)>::new(), "node{node}");
        for port in ["40000-40099", "41000", "42000"] {
            let forged = local_sessions(lab.member(node), &["--protocol", "udp", "--source-port", port]);
            assert_eq!(forged, Vec::<Value>::new(), "node{node}: forged");
        }
        assert!(!lab.member(node).log().unwrap().contains("panicked"), "node{node}");
    }
    assert_eq!(HONEST_NODES.map(|node| lab.member(node).pid()), pids);
    assert!(HONEST_NODES.iter().all(|node| !lab.member(*node).has_exited()));
    legitimate.streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
    drop(forger);
    lab.member(FORGER_NODE).start(&StopFlag::default()).unwrap();
    wait_in_sync(&lab);
    wait_sessions_verified(lab.member(1));
}
