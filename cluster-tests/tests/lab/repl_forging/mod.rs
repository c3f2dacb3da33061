//! Tests a member that has a valid certificate but forges session records. The records must be rejected and
//! counted, with no effect on sessions or on replication between the other nodes.

mod forger;

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use tidegate_dataplane::addr::{Addr, Tuple, proto};
use tidegate_dataplane::names::Names;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::copy::{Birth, EndNote, SessionCopy};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::session::record::{SessionId, WingFacts};
use tidegate_dataplane::session::tcp::fact;
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember};
use tidegate_lab::sys::Stop;
use tidegate_lab::traffic::{Streams, UdpEcho};
use tidegate_sync::replication::batch_writer::BatchWriter;
use tidegate_sync::replication::frame::{FrameKind, envelope};
use tidegate_sync::replication::{Back, ResyncWhy};

use crate::common::repl::{replicating, wait_in_sync, wait_verified};
use crate::common::{PATIENCE, TestLab, ip, until};
use forger::{ReplicationForger, UPTIME};

/// The forging node. The other nodes are under test.
const LIAR: u32 = 3;
const HONEST: [u32; 2] = [1, 2];
/// A session counter value that no node has reached.
const NEVER_MADE: u64 = (1 << 36) - 1;

/// Legitimate sessions: idle UDP flows and active TCP connections.
struct Victims<'a> {
    lab: &'a TestLab,
    _echo: UdpEcho,
    streams: Streams,
    next: u16,
}

/// Maps each session ID on one node to the fields that stay constant while the session is idle.
type HeldSession = BTreeMap<String, String>;

impl<'a> Victims<'a> {
    const UDP: u16 = 5300;
    const TCP: u16 = 7000;
    const EACH: u16 = 50;

    fn start(lab: &'a TestLab) -> Victims<'a> {
        let echo = UdpEcho::start(&lab.server(), lab.server_v4(Self::UDP)).unwrap();
        let pace = Duration::from_millis(50);
        let address = lab.server_v4(Self::TCP);
        let streams = lab.streams(address, 20, pace);
        let mut victims = Victims { lab, _echo: echo, streams, next: 20_000 };
        victims.more_are_replicated();
        victims
    }

    /// Creates more UDP sessions through node 1, and waits until node 2 has their replicas.
    fn more_are_replicated(&mut self) {
        let ports = self.next..self.next + Self::EACH;
        let lab = self.lab;
        let address = lab.server_v4(Self::UDP);
        assert_eq!(lab.answered(address, ports.clone()), usize::from(Self::EACH));
        self.next = ports.end;
        let wanted = usize::from(self.next - 20_000);
        until("node2 holds what node1 made", || self.held(2).len() == wanted && self.held(1) == self.held(2));
    }

    /// Returns the idle sessions in the node's own table.
    fn held(&self, node: u32) -> HeldSession {
        let port = Self::UDP.to_string();
        let sessions = local(self.lab.at(node), &["--protocol", "udp", "--destination-port", &port]);
        let one = |session: &Value| {
            let text = |field: &str| session[field].to_string();
            let wings = ["forward", "reply"].map(|wing| {
                let end = |field: &str| session[wing][field].to_string();
                ["source", "source_port", "destination", "destination_port", "zone"].map(end).join(" ")
            });
            let fields =
                ["state", "from_zone", "to_zone", "policy", "timeout_s", "origin", "owner"].map(text);
            (id(session).to_string(), format!("{wings:?} {fields:?}"))
        };
        sessions.iter().map(one).collect()
    }

    /// Returns a replication record for one of the idle sessions, as its owner would send it.
    fn one(&self, names: &mut Names) -> SessionCopy {
        let port = Self::UDP.to_string();
        let sessions = local(self.lab.at(1), &["--protocol", "udp", "--destination-port", &port]);
        let session = &sessions[0];
        let client_port = session["forward"]["source_port"].as_u64().unwrap() as u16;
        let seen = WingFacts { bits: fact::MID, ..WingFacts::default() };
        let mut copy = copy(self.lab, names, id(session), client_port);
        (copy.birth.tuple.dst_port, copy.facts) = (Self::UDP, [seen, seen]);
        copy
    }
}

fn local(member: LabMember<'_>, filter: &[&str]) -> Vec<Value> {
    member.sessions(&[&["--local"], filter].concat()).unwrap()
}

fn id(session: &Value) -> SessionId {
    session["id"].as_str().unwrap().parse().unwrap()
}

fn names() -> Names {
    let mut names = Names::default();
    for zone in ["outside", "inside", "a zone\nof no policy"] {
        names.zone(zone).unwrap();
    }
    names.rule("outside/inside/client-to-server").unwrap();
    names
}

/// Returns a plausible replication record for a UDP session between the lab's hosts.
fn copy(lab: &TestLab, names: &mut Names, id: SessionId, client_port: u16) -> SessionCopy {
    let tuple = Tuple {
        src: Addr::from(ip(&lab.plan().client.ipv4)),
        dst: Addr::from(ip(&lab.plan().server.ipv4)),
        src_port: client_port,
        dst_port: 9_999,
        protocol: proto::UDP,
    };
    SessionCopy {
        birth: Birth {
            id,
            tuple,
            zones: ["outside", "inside"].map(|zone| names.zone(zone).unwrap()),
            rule: names.rule("outside/inside/client-to-server").unwrap(),
            application: Default::default(),
            revision: 1,
            supersedes: None,
            parent: None,
            outside: None,
        },
        facts: [WingFacts { bits: fact::MID, ..WingFacts::default() }, WingFacts::default()],
        sighted: [false; 2],
        age_ms: 5,
        created_age_ms: 1_000,
        packets: [1, 0],
        bytes: [60, 0],
    }
}

/// The expected reject reason, and a function that turns a valid record of the forger's into an impossible
/// one.
type LiarLie = (&'static str, fn(&mut SessionCopy, &mut Names));
const LIES: [LiarLie; 16] = [
    ("tuple", |c, _| c.birth.tuple.src = Addr::from_v4([127, 0, 0, 1])),
    ("tuple", |c, _| c.birth.tuple.dst = Addr::from_v4([224, 0, 0, 1])),
    ("tuple", |c, _| (c.birth.tuple.src_port, c.birth.tuple.dst_port) = (0, 0)),
    ("tuple", |c, _| c.birth.tuple.protocol = proto::ESP),
    ("name", |c, names| c.birth.zones[0] = names.find_zone("a zone\nof no policy").unwrap()),
    ("age", |c, _| c.age_ms = u32::MAX),
    ("age", |c, _| c.created_age_ms = u64::MAX),
    // A session just created by an earlier incarnation of the forger, and a session from a future
    // incarnation.
    ("identity", |c, _| c.birth.id.boot -= 1),
    ("identity", |c, _| c.birth.id.boot += 1),
    ("identity", |c, _| c.created_age_ms = 2 * UPTIME.as_millis() as u64),
    ("identity", |c, _| c.birth.supersedes = Some(c.birth.id)),
    ("facts", |c, _| c.facts[0].bits = 128),
    ("facts", |c, _| c.facts[0].window_max = u32::MAX),
    ("facts", |c, _| c.facts[1].bits = fact::RST),
    ("counters", |c, _| c.packets[0] = u64::MAX),
    ("counters", |c, _| c.bytes[0] = u64::MAX),
];

/// A baseline of one node's reject counters for the forger. Reading them also checks that the metrics agree
/// with `sync status`.
struct LiarCounts<'a> {
    member: LabMember<'a>,
    before: BTreeMap<String, u64>,
    violations: u64,
}

impl<'a> LiarCounts<'a> {
    fn at(member: LabMember<'a>) -> LiarCounts<'a> {
        let (before, violations) = read(member);
        LiarCounts { member, before, violations }
    }

    /// Returns the rejected records by reason, and the number of protocol violations, since the baseline.
    fn since(&self) -> (BTreeMap<String, u64>, u64) {
        let (mut now, violations) = read(self.member);
        for (reason, count) in &mut now {
            *count -= self.before.get(reason).unwrap_or(&0);
        }
        now.retain(|_, count| *count > 0);
        (now, violations - self.violations)
    }
}

fn read(member: LabMember<'_>) -> (BTreeMap<String, u64>, u64) {
    let status = member.json(&["sync", "status"]).unwrap();
    let name = format!("node{LIAR}");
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

/// Sums counts by reason, in the format of [`LiarCounts::since`].
fn reasons(of: &[(&str, u64)]) -> BTreeMap<String, u64> {
    let mut sums = BTreeMap::new();
    of.iter().for_each(|(reason, count)| *sums.entry((*reason).to_owned()).or_default() += count);
    sums
}

/// Waits until the other nodes see the forger as in sync, and until node 1's uptime exceeds the maximum delay
/// of a record. Only then can a node tell that a record from its own earlier incarnation is forged.
fn wait_trusted(lab: &TestLab, me: Boot) {
    until("the others take it for one that is in sync", || {
        HONEST.into_iter().all(|node| {
            let status = lab.at(node).json(&["sync", "status"]).unwrap();
            let is_me = |one: &Value| one["node_id"] == u64::from(me.node) && one["boot"] == me.boot;
            status["view"].as_array().unwrap().iter().any(|one| is_me(one) && one["in_sync"] == true)
        })
    });
    until("node1 has been up for a while", || {
        lab.at(1).json(&["status"]).unwrap()["uptime_s"].as_f64().unwrap() > 15.0
    });
}

/// Sends `node` impossible records, and records that only other nodes may send. Asserts that each is rejected
/// for the right reason.
fn single_lies_are_refused(victims: &Victims<'_>, forger: &ReplicationForger, names: &mut Names, node: u32) {
    let (lab, me) = (victims.lab, forger.me());
    let counted = LiarCounts::at(lab.at(node));
    let boot_of = |node: u32| {
        let status = lab.at(node).json(&["sync", "status"]).unwrap();
        u32::try_from(status["boot"].as_u64().unwrap()).unwrap()
    };
    let mut expected: Vec<(&str, u64)> = Vec::new();
    // Impossible records for the forger's own sessions.
    for (at, (reason, lie)) in LIES.iter().enumerate() {
        let port = 40_000 + at as u16;
        let id = SessionId { origin: me.node, boot: me.boot, counter: port.into() };
        let mut one = copy(lab, names, id, port);
        lie(&mut one, names);
        forger.tell(node, |writer| writer.copy(&one, names));
        expected.push((reason, 1));
    }
    // Records that the forger may not send: sessions created by the other node, by this node, and by this
    // node's previous incarnation.
    let other = 3 - node;
    let born = |origin: u32, boot: u32| SessionId { origin: origin as u16, boot, counter: NEVER_MADE };
    let claimed = [
        ("birth_of_another", born(other, boot_of(other))),
        ("never_made", born(node, boot_of(node))),
        ("identity", born(node, boot_of(node) - 1)),
    ];
    let claimed = claimed.map(|(reason, id)| {
        expected.push((reason, 1));
        copy(lab, names, id, 41_000)
    });
    // A conflicting origin for an existing session, and a claim that the session has expired.
    let victim = victims.one(names);
    let mut reborn = victim;
    reborn.birth.zones.swap(0, 1);
    let Birth { id, tuple, .. } = victim.birth;
    let aged = EndNote { id, tuple, reason: EndReason::Aged, age_ms: 0, bits: [0; 2] };
    expected.extend([("absurd", 1), ("not_owner", 1)]);
    forger.tell(node, |writer| {
        claimed.iter().chain([&reborn]).for_each(|one| writer.copy(one, names));
        writer.end(&aged);
    });
    assert_eq!(counted.since(), (reasons(&expected), 0), "node{node}");
}

/// Floods both nodes with invalid records and resync requests. They must keep replicating and count every
/// record.
fn a_flood_stops_nobody(victims: &mut Victims<'_>, forger: &ReplicationForger, names: &mut Names) {
    let (lab, me) = (victims.lab, forger.me());
    let counted = HONEST.map(|node| LiarCounts::at(lab.at(node)));
    let mut absurd = copy(lab, names, SessionId { origin: me.node, boot: me.boot, counter: 1 }, 42_000);
    absurd.birth.tuple.src = Addr::from_v4([127, 0, 0, 1]);
    for _ in 0..100 {
        for node in HONEST {
            let flood = |writer: &mut BatchWriter| (0..400).for_each(|_| writer.copy(&absurd, names));
            forger.hand_over(node, flood);
            (0..10).for_each(|_| forger.say_back(node, Back::Wants { why: ResyncWhy::Operator }));
        }
    }
    victims.more_are_replicated();
    for (node, counted) in HONEST.into_iter().zip(&counted) {
        forger.tell(node, |writer| writer.copy(&absurd, names));
        assert_eq!(counted.since(), (reasons(&[("tuple", 40_001)]), 0), "node{node}");
    }
}

/// Sends malformed frames to node 1. Each must close the link, which must then reconnect.
fn garbage_closes_the_link(lab: &TestLab, forger: &ReplicationForger) {
    let counted = LiarCounts::at(lab.at(1));
    let frame = |kind: FrameKind, body: &[u8]| [&envelope(kind, body.len())[..], body].concat();
    let head = |number: u64| [number, 0].map(u64::to_le_bytes).concat();
    let body = |bytes: &[u8]| [&head(1)[..], bytes].concat();
    let garbage: Vec<u8> = (0..5_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let batches = [
        garbage.clone(),
        vec![0; 60_000],
        // A truncated frame, an out-of-order batch, an item of unknown kind, and a truncated item.
        frame(FrameKind::Batch, &body(&[]))[..10].to_vec(),
        frame(FrameKind::Batch, &head(77)),
        frame(FrameKind::Batch, &body(&[200, 1, 2, 3])),
        frame(FrameKind::Batch, &body(&[2, 1, 2, 3])),
    ];
    let backs = [garbage[..1_000].to_vec(), Back::Ack { stream: 9, number: 1 }.frame()];
    let broken = (batches.len() + backs.len()) as u64;
    batches.into_iter().for_each(|batch| forger.break_by_batch(1, batch));
    backs.into_iter().for_each(|back| forger.break_by_back(1, back));
    assert_eq!(counted.since(), (BTreeMap::new(), broken));
}

/// Fails if an unauthorized or impossible record is accepted or not counted, if a flood or malformed data
/// stops a node or replication between the other nodes, or if a session is lost.
#[lab_test]
fn what_a_member_forges_is_refused_and_counted_and_nothing_comes_of_it() {
    let policy = format!("{DEFAULT_POLICY}\n[timeouts]\nudp = 600\n");
    let lab = replicating("forging", 3, |spec| spec.policy = Some(policy));
    let mut victims = Victims::start(&lab);
    lab.at(LIAR).terminate().unwrap();
    let pids = HONEST.map(|node| lab.at(node).pid());
    let before = HONEST.map(|node| victims.held(node));
    let forger = ReplicationForger::instead_of(lab.at(LIAR), 3);
    wait_trusted(&lab, forger.me());
    let mut names = names();
    for node in HONEST {
        single_lies_are_refused(&victims, &forger, &mut names, node);
    }
    assert_eq!(HONEST.map(|node| victims.held(node)), before);

    a_flood_stops_nobody(&mut victims, &forger, &mut names);
    garbage_closes_the_link(&lab, &forger);
    victims.more_are_replicated();

    // All legitimate sessions are unchanged, and no forged session exists.
    for (node, before) in HONEST.into_iter().zip(&before) {
        let held = victims.held(node);
        let lost: Vec<_> = before.iter().filter(|(id, what)| held.get(*id) != Some(what)).collect();
        assert_eq!(lost, Vec::<(&String, &String)>::new(), "node{node}");
        for port in ["40000-40099", "41000", "42000"] {
            let forged = local(lab.at(node), &["--protocol", "udp", "--source-port", port]);
            assert_eq!(forged, Vec::<Value>::new(), "node{node}: forged");
        }
        assert!(!lab.at(node).log().unwrap().contains("panicked"), "node{node}");
    }
    assert_eq!(HONEST.map(|node| lab.at(node).pid()), pids);
    assert!(HONEST.iter().all(|node| !lab.at(*node).has_ended()));
    victims.streams.go_on(PATIENCE).unwrap();
    drop(forger);
    lab.at(LIAR).start(&Stop::default()).unwrap();
    wait_in_sync(&lab);
    wait_verified(lab.at(1));
}
