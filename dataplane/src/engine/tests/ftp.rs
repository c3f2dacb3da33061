//! Tests for the FTP ALG (J12). The policy permits only the control connection, so data connections pass only
//! through gates (pinholes).

use super::*;
use crate::session::EndReason;

mod nodes;

/// A policy that permits only FTP control connections from outside to inside.
pub(super) const CONTROL_ONLY: &str = r#"
[[zone]]
name = "outside"
[[zone]]
name = "inside"
[[rule]]
name = "files"
from = "outside"
to = "inside"
source = "any"
destination = "any"
application = "ftp"
action = "permit"
"#;

/// Builds a TCP segment with `text` as its payload. `up` means client to server.
pub(super) fn say(up: bool, cport: u16, sport: u16, seq: u32, ack: u32, text: &[u8]) -> Vec<u8> {
    let (src, dst, from, to) =
        if up { (CLIENT, SERVER, cport, sport) } else { (SERVER, CLIENT, sport, cport) };
    let mut segment = Vec::new();
    segment.extend(from.to_be_bytes());
    segment.extend(to.to_be_bytes());
    segment.extend(seq.to_be_bytes());
    segment.extend(ack.to_be_bytes());
    segment.extend([0x50, ACK]);
    segment.extend(60_000u16.to_be_bytes());
    segment.extend([0, 0, 0, 0]);
    segment.extend(text);
    ipv4(src, dst, 64, proto::TCP, Some(16), &segment)
}

/// Builds a SYN between arbitrary hosts.
pub(super) fn syn(src: &str, sport: u16, dst: &str, dport: u16) -> Vec<u8> {
    let mut segment = Vec::new();
    segment.extend(sport.to_be_bytes());
    segment.extend(dport.to_be_bytes());
    segment.extend([0, 0, 0, 9, 0, 0, 0, 0, 0x50, SYN, 0xea, 0x60, 0, 0, 0, 0]);
    ipv4(src, dst, 64, proto::TCP, Some(16), &segment)
}

/// An FTP control connection from client port `cport`, with the next sequence number of each side.
pub(super) struct Channel {
    pub(super) cport: u16,
    client: u32,
    server: u32,
}

impl Channel {
    pub(super) fn open(lab: &mut EngineLab, cport: u16) -> Channel {
        lab.connect(cport, 21);
        Channel { cport, client: 1001, server: 5001 }
    }

    pub(super) fn client(&mut self, lab: &mut EngineLab, text: &str) {
        let segment = say(true, self.cport, 21, self.client, self.server, text.as_bytes());
        assert_eq!(lab.verdict(OUT, segment), Verdict::Transmit(IN), "{text}");
        self.client += text.len() as u32;
    }

    pub(super) fn server(&mut self, lab: &mut EngineLab, text: &str) {
        let segment = say(false, self.cport, 21, self.server, self.client, text.as_bytes());
        assert_eq!(lab.verdict(IN, segment), Verdict::Transmit(OUT), "{text}");
        self.server += text.len() as u32;
    }

    /// Sends the client's FIN.
    fn close(&mut self, lab: &mut EngineLab) {
        let fin = tcp(true, self.cport, 21, FIN | ACK, self.client, self.server, 0);
        assert_eq!(lab.verdict(OUT, fin), Verdict::Transmit(IN));
    }
}

/// The server's announcement of data port 50000.
pub(super) const PASSIVE: &str = "227 Entering Passive Mode (10,2,0,2,195,80).\r\n";
/// The client's announcement of the same port.
pub(super) const ACTIVE: &str = "PORT 10,1,0,2,195,80\r\n";

fn denied(verdict: Verdict) {
    assert_eq!(dropped(verdict), DropReason::PolicyDefault);
}

/// Returns the session with this destination port.
pub(super) fn session(lab: &EngineLab, dport: u16) -> Option<SessionView> {
    lab.sessions().into_iter().find(|s| s.wings[0].tuple.dst_port == dport)
}

/// Fails if the announced connection is blocked, or if any other connection passes.
#[test]
fn j12_an_announced_connection_passes_and_no_other_one() {
    for active in [false, true] {
        let mut lab = EngineLab::new(CONTROL_ONLY, 1000);
        let mut channel = Channel::open(&mut lab, 4000);
        let (here, from, there, to) =
            if active { (IN, SERVER, OUT, CLIENT) } else { (OUT, CLIENT, IN, SERVER) };
        let first =
            |lab: &mut EngineLab, src: &str, sport, dport| lab.verdict(here, syn(src, sport, to, dport));
        denied(first(&mut lab, from, 20, 50_000));
        match active {
            true => channel.client(&mut lab, ACTIVE),
            false => channel.server(&mut lab, PASSIVE),
        }
        let stranger = if active { "10.2.0.3" } else { "10.1.0.3" };
        denied(first(&mut lab, stranger, 20, 50_000));
        denied(first(&mut lab, from, 20, 50_001));
        if active {
            // An outside host spoofs the server's address.
            let mut forged = syn(SERVER, 20, CLIENT, 50_000);
            forged[..6].copy_from_slice(&port_mac(OUT).0);
            denied(lab.verdict(OUT, forged));
        }
        // The opposite direction, with the same port.
        denied(lab.verdict(there, syn(to, 20, from, 50_000)));
        assert_eq!(first(&mut lab, from, 20, 50_000), Verdict::Transmit(there), "active: {active}");
        // A retransmitted SYN matches the new session, but a second connection is denied.
        assert_eq!(first(&mut lab, from, 20, 50_000), Verdict::Transmit(there));
        denied(first(&mut lab, from, 21, 50_000));
        let child = session(&lab, 50_000).unwrap();
        assert_eq!(child.parent, session(&lab, 21).map(|s| s.id));
        assert_eq!(child.rule, session(&lab, 21).unwrap().rule);
        let counted = lab.engine.book.counters().helper;
        assert_eq!((counted.opened, counted.used, counted.refused), (1, 1, [0; 5]));
    }
}

/// Fails if an unsafe announcement opens a gate, or if a refusal is not counted under the right reason.
#[test]
fn j12_what_is_refused_is_counted_and_opens_nothing() {
    for (up, line, why) in [
        (true, "PORT 10,1,0,3,195,80\r\n", HelperRefusal::ThirdParty),
        (true, "PORT 10,2,0,2,195,80\r\n", HelperRefusal::ThirdParty),
        (true, "EPRT |1|10.1.0.3|50000|\r\n", HelperRefusal::ThirdParty),
        (true, "EPRT |2|2001:db8::1|50000|\r\n", HelperRefusal::ThirdParty),
        (true, "PORT 10,1,0,2,0,25\r\n", HelperRefusal::LowPort),
        (true, "PORT 10,1,0,2,3,255\r\n", HelperRefusal::LowPort),
        (true, "PORT 10,1,0,2\r\n", HelperRefusal::Unclear),
        (false, "227 Passive (10,2,0,3,195,80)\r\n", HelperRefusal::ThirdParty),
        (false, "229 Extended (|||22|)\r\n", HelperRefusal::LowPort),
        (false, "227 Passive\r\n", HelperRefusal::Unclear),
    ] {
        let mut lab = EngineLab::new(CONTROL_ONLY, 1000);
        let mut channel = Channel::open(&mut lab, 4000);
        match up {
            true => channel.client(&mut lab, line),
            false => channel.server(&mut lab, line),
        }
        let counted = lab.engine.book.counters().helper;
        assert_eq!((counted.opened, counted.refused[why as usize]), (0, 1), "{line}");
        for port in [22, 25, 1023, 50_000] {
            denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, port)));
            denied(lab.verdict(OUT, syn(CLIENT, 5000, SERVER, port)));
        }
    }
    // Port 1024 is the lowest one allowed.
    let mut lab = EngineLab::new(CONTROL_ONLY, 1000);
    Channel::open(&mut lab, 4000).client(&mut lab, "PORT 10,1,0,2,4,0\r\n");
    assert_eq!(lab.verdict(IN, syn(SERVER, 20, CLIENT, 1024)), Verdict::Transmit(OUT));
}

/// Fails if a gate outlives its timeout or its control connection.
#[test]
fn j12_gates_go_with_time_and_with_their_control_connection() {
    let mut lab = EngineLab::new(CONTROL_ONLY, 1000);
    let mut channel = Channel::open(&mut lab, 4000);
    channel.client(&mut lab, ACTIVE);
    lab.wait_ms(59_000);
    channel.client(&mut lab, "PORT 10,1,0,2,195,81\r\n");
    lab.wait_ms(2_500);
    denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_000)));
    assert_eq!(lab.engine.book.counters().helper.unused, 1);
    channel.close(&mut lab);
    denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_001)));
    assert_eq!(lab.engine.book.counters().helper.unused, 2);
    // Clearing the control session closes the gate immediately.
    let mut channel = Channel::open(&mut lab, 4001);
    channel.client(&mut lab, ACTIVE);
    lab.engine.book.clear(0, u32::MAX, &SessionFilter::default(), lab.now);
    denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_000)));
}

/// Opens a control connection, and a data connection from server port 20 to client port 50000.
fn transfer(lab: &mut EngineLab) -> Channel {
    let mut channel = Channel::open(lab, 4000);
    channel.client(lab, ACTIVE);
    assert_eq!(lab.verdict(IN, tcp(false, 50_000, 20, SYN, 1000, 0, 0)), Verdict::Transmit(OUT));
    assert_eq!(lab.verdict(OUT, tcp(true, 50_000, 20, SYN | ACK, 5000, 1001, 0)), Verdict::Transmit(IN));
    assert_eq!(lab.verdict(IN, tcp(false, 50_000, 20, ACK, 1001, 5001, 0)), Verdict::Transmit(OUT));
    channel
}

/// Sends data segment number `n` on the connection opened by `transfer`.
fn data(lab: &mut EngineLab, n: u32) -> Verdict {
    lab.verdict(IN, tcp(false, 50_000, 20, ACK, 1001 + 100 * n, 5001, 100))
}

fn clear(lab: &mut EngineLab, children: Children, dport: Option<u16>) -> u32 {
    let destination_port = dport.map(|port| PortFilter { first: port, last: port });
    let filter = SessionFilter { children, destination_port, ..SessionFilter::default() };
    lab.engine.book.clear(0, u32::MAX, &filter, lab.now).1
}

/// Fails if a `LeftAlone` clear ends the data session, if other clears of the parent leave it alive, or if a
/// filter confuses parent and child.
#[test]
fn j10_j12_a_transfer_is_cleared_by_itself_or_with_its_parent() {
    for (children, dport, cleared, left) in [
        (Children::Only, None, 1, vec![21]),
        (Children::Included, Some(50_000), 1, vec![21]),
        (Children::WithParent, Some(50_000), 0, vec![21, 50_000]),
        (Children::LeftAlone, None, 1, vec![50_000]),
        (Children::WithParent, None, 1, vec![]),
        (Children::Included, Some(21), 1, vec![]),
    ] {
        let mut lab = EngineLab::new(CONTROL_ONLY, 1000);
        transfer(&mut lab);
        assert_eq!(clear(&mut lab, children, dport), cleared, "{children:?} {dport:?}");
        lab.wait_ms(50);
        let mut ports: Vec<u16> = lab.sessions().iter().map(|s| s.wings[0].tuple.dst_port).collect();
        ports.sort_unstable();
        assert_eq!(ports, left, "{children:?} {dport:?}");
        let ended = lab.engine.book.counters().ended[EndReason::Cleared as usize];
        assert_eq!(ended as usize, 2 - left.len());
    }
}

/// Fails if a child session is evaluated by its own tuple, which no rule permits, or survives when its parent
/// is denied. Also fails if a disabled ALG opens gates.
#[test]
fn j12_a_new_policy_judges_the_child_as_its_parent() {
    let off = CONTROL_ONLY.replace("\"ftp\"", "\"mine\"")
        + "[[application]]\nname = \"mine\"\nprotocol = \"tcp\"\ndestination_port = 21\nalg = \"ignore\"\n";
    for with_packet in [false, true] {
        let mut lab = EngineLab::new(CONTROL_ONLY, 1000);
        let mut channel = transfer(&mut lab);
        for (n, text) in [(0, CONTROL_ONLY), (1, off.as_str())] {
            lab.policy(text);
            if !with_packet {
                lab.wait_ms(1_500);
            }
            assert_eq!(data(&mut lab, n), Verdict::Transmit(OUT));
            assert_eq!(lab.sessions().len(), 2);
        }
        channel.client(&mut lab, "PORT 10,1,0,2,195,81\r\n");
        denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_001)));
        lab.policy(&CONTROL_ONLY.replace("permit", "deny"));
        if with_packet {
            assert_eq!(dropped(data(&mut lab, 2)), DropReason::PolicyRevoked);
        }
        lab.wait_ms(1_500);
        assert_eq!(lab.sessions().len(), 0);
        assert_eq!(lab.engine.book.counters().ended[EndReason::Denied as usize], 2);
    }
}

/// Fails if the control session expires during a long transfer or never expires after it, or if closing the
/// control connection ends the transfer.
#[test]
fn j12_a_transfer_keeps_its_control_connection() {
    let mut lab =
        EngineLab::new(&format!("{CONTROL_ONLY}\n[timeouts]\ntcp = 10\n[tcp]\ntime_wait = 5\n"), 1000);
    transfer(&mut lab);
    for n in 0..20 {
        lab.wait_ms(4_000);
        assert_eq!(data(&mut lab, n), Verdict::Transmit(OUT));
    }
    assert!(session(&lab, 21).is_some());
    lab.wait_ms(12_000);
    assert_eq!(lab.sessions().len(), 0);
    let mut lab =
        EngineLab::new(&format!("{CONTROL_ONLY}\n[timeouts]\ntcp = 10\n[tcp]\ntime_wait = 5\n"), 1000);
    let mut channel = transfer(&mut lab);
    channel.close(&mut lab);
    let fin = tcp(false, 4000, 21, FIN | ACK, channel.server, channel.client + 1, 0);
    assert_eq!(lab.verdict(IN, fin), Verdict::Transmit(OUT));
    for n in 0..20 {
        lab.wait_ms(4_000);
        assert_eq!(data(&mut lab, n), Verdict::Transmit(OUT));
    }
    assert!(session(&lab, 21).is_none() && session(&lab, 50_000).is_some());
}

/// Fails if a worker does not see a gate opened by another worker, or if a parent in another shard expires or
/// is cleared without its child.
#[test]
fn j12_all_workers_of_a_node_share_gates() {
    let mut shards = Shards::new(4);
    let mut elsewhere = 0;
    for cport in 4000..4032 {
        shards.connect(cport);
        let line = format!("PORT 10,1,0,2,{},{}\r\n", cport >> 8, cport & 255);
        let control = shards.verdict(OUT, say(true, cport, 21, 1001, 5001, line.as_bytes()));
        assert_eq!(control.1, Verdict::Transmit(IN));
        let child = shards.verdict(IN, syn(SERVER, 20, CLIENT, cport));
        assert_eq!(child.1, Verdict::Transmit(OUT), "{cport}");
        elsewhere += u32::from(control.0 != child.0);
    }
    assert!(elsewhere > 0);
    let controls = |lab: &EngineLab| lab.sessions().iter().filter(|s| s.parent.is_none()).count();
    assert_eq!(shards.0.iter().map(controls).sum::<usize>(), 32);
    let filter = SessionFilter { children: Children::WithParent, ..SessionFilter::default() };
    for lab in &mut shards.0 {
        lab.engine.book.clear(0, u32::MAX, &filter, lab.now);
    }
    shards.0.iter_mut().for_each(|lab| lab.wait_ms(100));
    assert!(shards.0.iter().all(|lab| lab.sessions().is_empty()));
}

/// The engines of one node, one per shard.
struct Shards(Vec<EngineLab>);

impl Shards {
    fn new(count: u16) -> Shards {
        let helpers = Arc::<SharedHelpers>::default();
        let lab = |shard| {
            let mut lab = EngineLab::new(CONTROL_ONLY, 1000);
            let config = EngineConfig { shard, shards: count, ..*lab.engine.book.config() };
            lab.engine = Engine::new(config, Arc::new(Snapshot::empty())).unwrap();
            lab.engine.book.share_helpers(helpers.clone());
            lab.policy(CONTROL_ONLY);
            lab.routes(LabRoutes::default());
            lab
        };
        Shards((0..count).map(lab).collect())
    }

    /// Processes a frame, following a handover. Returns the index of the responsible shard and its verdict.
    fn verdict(&mut self, port: PortId, bytes: Vec<u8>) -> (usize, Verdict) {
        match self.0[0].verdict(port, bytes.clone()) {
            Verdict::Handover(shard) => (shard.into(), self.0[usize::from(shard)].verdict(port, bytes)),
            verdict => (0, verdict),
        }
    }

    fn connect(&mut self, cport: u16) {
        self.verdict(OUT, tcp(true, cport, 21, SYN, 1000, 0, 0));
        self.verdict(IN, tcp(false, cport, 21, SYN | ACK, 5000, 1001, 0));
        self.verdict(OUT, tcp(true, cport, 21, ACK, 1001, 5001, 0));
    }
}
