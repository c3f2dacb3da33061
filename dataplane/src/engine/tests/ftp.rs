//! Tests for the FTP ALG (J12). The policy permits only the control connection, so data connections pass only
//! through pinholes.

use super::*;
use crate::session::EndReason;

mod replication;

/// A policy that permits only FTP control connections from outside to inside.
pub(super) const CONTROL_ONLY_POLICY: &str = r#"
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

/// Builds a TCP segment with `text` as its payload. `from_client` means client to server.
pub(super) fn text_segment(
    from_client: bool,
    client_port: u16,
    server_port: u16,
    seq: u32,
    ack: u32,
    text: &[u8],
) -> Vec<u8> {
    let (src, dst, from, to) = if from_client {
        (CLIENT, SERVER, client_port, server_port)
    } else {
        (SERVER, CLIENT, server_port, client_port)
    };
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

/// An FTP control connection from client port `client_port`, with the next sequence number of each side.
pub(super) struct ControlConnection {
    pub(super) client_port: u16,
    client_seq: u32,
    server_seq: u32,
}

impl ControlConnection {
    pub(super) fn open(lab: &mut EngineLab, client_port: u16) -> ControlConnection {
        lab.connect(client_port, 21);
        ControlConnection { client_port, client_seq: 1001, server_seq: 5001 }
    }

    pub(super) fn send_from_client(&mut self, lab: &mut EngineLab, text: &str) {
        let segment =
            text_segment(true, self.client_port, 21, self.client_seq, self.server_seq, text.as_bytes());
        assert_eq!(lab.verdict(OUT, segment), Verdict::Transmit(IN), "{text}");
        self.client_seq += text.len() as u32;
    }

    pub(super) fn send_from_server(&mut self, lab: &mut EngineLab, text: &str) {
        let segment =
            text_segment(false, self.client_port, 21, self.server_seq, self.client_seq, text.as_bytes());
        assert_eq!(lab.verdict(IN, segment), Verdict::Transmit(OUT), "{text}");
        self.server_seq += text.len() as u32;
    }

    /// Sends the client's FIN.
    fn send_client_fin(&mut self, lab: &mut EngineLab) {
        let fin = tcp(true, self.client_port, 21, FIN | ACK, self.client_seq, self.server_seq, 0);
        assert_eq!(lab.verdict(OUT, fin), Verdict::Transmit(IN));
    }
}

/// The server's announcement of data port 50000.
pub(super) const PASV_REPLY: &str = "227 Entering Passive Mode (10,2,0,2,195,80).\r\n";
/// The client's announcement of the same port.
pub(super) const PORT_COMMAND: &str = "PORT 10,1,0,2,195,80\r\n";

fn assert_denied(verdict: Verdict) {
    assert_eq!(drop_reason(verdict), DropReason::PolicyDefault);
}

/// Returns the session with this destination port.
pub(super) fn session_by_port(lab: &EngineLab, dport: u16) -> Option<SessionSnapshot> {
    lab.sessions().into_iter().find(|s| s.directions[0].tuple.dst_port == dport)
}

/// Fails if the announced connection is blocked, or if any other connection passes.
#[test]
fn j12_only_announced_connection_passes() {
    for is_active_mode in [false, true] {
        let mut lab = EngineLab::new(CONTROL_ONLY_POLICY, 1000);
        let mut control = ControlConnection::open(&mut lab, 4000);
        let (ingress, from, egress, to) =
            if is_active_mode { (IN, SERVER, OUT, CLIENT) } else { (OUT, CLIENT, IN, SERVER) };
        let send_syn =
            |lab: &mut EngineLab, src: &str, sport, dport| lab.verdict(ingress, syn(src, sport, to, dport));
        assert_denied(send_syn(&mut lab, from, 20, 50_000));
        match is_active_mode {
            true => control.send_from_client(&mut lab, PORT_COMMAND),
            false => control.send_from_server(&mut lab, PASV_REPLY),
        }
        let other_host = if is_active_mode { "10.2.0.3" } else { "10.1.0.3" };
        assert_denied(send_syn(&mut lab, other_host, 20, 50_000));
        assert_denied(send_syn(&mut lab, from, 20, 50_001));
        if is_active_mode {
            // An outside host spoofs the server's address.
            let mut forged = syn(SERVER, 20, CLIENT, 50_000);
            forged[..6].copy_from_slice(&port_mac(OUT).0);
            assert_denied(lab.verdict(OUT, forged));
        }
        // The opposite direction, with the same port.
        assert_denied(lab.verdict(egress, syn(to, 20, from, 50_000)));
        assert_eq!(
            send_syn(&mut lab, from, 20, 50_000),
            Verdict::Transmit(egress),
            "active: {is_active_mode}"
        );
        // A retransmitted SYN matches the new session, but a second connection is denied.
        assert_eq!(send_syn(&mut lab, from, 20, 50_000), Verdict::Transmit(egress));
        assert_denied(send_syn(&mut lab, from, 21, 50_000));
        let child = session_by_port(&lab, 50_000).unwrap();
        assert_eq!(child.ftp_control_session, session_by_port(&lab, 21).map(|s| s.id));
        assert_eq!(child.rule, session_by_port(&lab, 21).unwrap().rule);
        let counters = lab.engine.shard_state.counters().alg;
        assert_eq!(
            (counters.pinholes_opened, counters.pinholes_used, counters.refused_announcements_by_reason),
            (1, 1, [0; 5])
        );
    }
}

/// Fails if an unsafe announcement opens a pinhole, or if a refusal is not counted under the right reason.
#[test]
fn j12_unsafe_announcements_are_refused_and_counted() {
    for (from_client, line, refusal) in [
        (true, "PORT 10,1,0,3,195,80\r\n", AlgRefusal::ThirdParty),
        (true, "PORT 10,2,0,2,195,80\r\n", AlgRefusal::ThirdParty),
        (true, "EPRT |1|10.1.0.3|50000|\r\n", AlgRefusal::ThirdParty),
        (true, "EPRT |2|2001:db8::1|50000|\r\n", AlgRefusal::ThirdParty),
        (true, "PORT 10,1,0,2,0,25\r\n", AlgRefusal::LowPort),
        (true, "PORT 10,1,0,2,3,255\r\n", AlgRefusal::LowPort),
        (true, "PORT 10,1,0,2\r\n", AlgRefusal::Malformed),
        (false, "227 Passive (10,2,0,3,195,80)\r\n", AlgRefusal::ThirdParty),
        (false, "229 Extended (|||22|)\r\n", AlgRefusal::LowPort),
        (false, "227 Passive\r\n", AlgRefusal::Malformed),
    ] {
        let mut lab = EngineLab::new(CONTROL_ONLY_POLICY, 1000);
        let mut control = ControlConnection::open(&mut lab, 4000);
        match from_client {
            true => control.send_from_client(&mut lab, line),
            false => control.send_from_server(&mut lab, line),
        }
        let counters = lab.engine.shard_state.counters().alg;
        assert_eq!(
            (counters.pinholes_opened, counters.refused_announcements_by_reason[refusal as usize]),
            (0, 1),
            "{line}"
        );
        for port in [22, 25, 1023, 50_000] {
            assert_denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, port)));
            assert_denied(lab.verdict(OUT, syn(CLIENT, 5000, SERVER, port)));
        }
    }
    // Port 1024 is the lowest one allowed.
    let mut lab = EngineLab::new(CONTROL_ONLY_POLICY, 1000);
    ControlConnection::open(&mut lab, 4000).send_from_client(&mut lab, "PORT 10,1,0,2,4,0\r\n");
    assert_eq!(lab.verdict(IN, syn(SERVER, 20, CLIENT, 1024)), Verdict::Transmit(OUT));
}

/// Fails if a pinhole outlives its timeout or its control connection.
#[test]
fn j12_pinholes_close_on_timeout_or_control_close() {
    let mut lab = EngineLab::new(CONTROL_ONLY_POLICY, 1000);
    let mut control = ControlConnection::open(&mut lab, 4000);
    control.send_from_client(&mut lab, PORT_COMMAND);
    lab.wait_ms(59_000);
    control.send_from_client(&mut lab, "PORT 10,1,0,2,195,81\r\n");
    lab.wait_ms(2_500);
    assert_denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_000)));
    assert_eq!(lab.engine.shard_state.counters().alg.pinholes_removed_unused, 1);
    control.send_client_fin(&mut lab);
    assert_denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_001)));
    assert_eq!(lab.engine.shard_state.counters().alg.pinholes_removed_unused, 2);
    // Clearing the control session closes the pinhole immediately.
    let mut control = ControlConnection::open(&mut lab, 4001);
    control.send_from_client(&mut lab, PORT_COMMAND);
    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &SessionFilter::default(), lab.now);
    assert_denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_000)));
}

/// Opens a control connection, and a data connection from server port 20 to client port 50000.
fn open_transfer(lab: &mut EngineLab) -> ControlConnection {
    let mut control = ControlConnection::open(lab, 4000);
    control.send_from_client(lab, PORT_COMMAND);
    assert_eq!(lab.verdict(IN, tcp(false, 50_000, 20, SYN, 1000, 0, 0)), Verdict::Transmit(OUT));
    assert_eq!(lab.verdict(OUT, tcp(true, 50_000, 20, SYN | ACK, 5000, 1001, 0)), Verdict::Transmit(IN));
    assert_eq!(lab.verdict(IN, tcp(false, 50_000, 20, ACK, 1001, 5001, 0)), Verdict::Transmit(OUT));
    control
}

/// Sends data segment number `n` on the connection opened by `open_transfer`.
fn send_data(lab: &mut EngineLab, n: u32) -> Verdict {
    lab.verdict(IN, tcp(false, 50_000, 20, ACK, 1001 + 100 * n, 5001, 100))
}

fn clear_sessions(lab: &mut EngineLab, child_session_filter: ChildSessionFilter, dport: Option<u16>) -> u32 {
    let destination_port = dport.map(|port| PortFilter { first_port: port, last_port: port });
    let filter = SessionFilter { child_session_filter, destination_port, ..SessionFilter::default() };
    lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &filter, lab.now).1
}

/// Fails if an `Excluded` clear ends the data session, if other clears of the parent leave it alive, or if a
/// filter confuses parent and child.
#[test]
fn j10_j12_clear_selects_parent_or_child() {
    for (children, dport, cleared, remaining) in [
        (ChildSessionFilter::Only, None, 1, vec![21]),
        (ChildSessionFilter::Included, Some(50_000), 1, vec![21]),
        (ChildSessionFilter::ClearedWithParent, Some(50_000), 0, vec![21, 50_000]),
        (ChildSessionFilter::Excluded, None, 1, vec![50_000]),
        (ChildSessionFilter::ClearedWithParent, None, 1, vec![]),
        (ChildSessionFilter::Included, Some(21), 1, vec![]),
    ] {
        let mut lab = EngineLab::new(CONTROL_ONLY_POLICY, 1000);
        open_transfer(&mut lab);
        assert_eq!(clear_sessions(&mut lab, children, dport), cleared, "{children:?} {dport:?}");
        lab.wait_ms(50);
        let mut ports: Vec<u16> = lab.sessions().iter().map(|s| s.directions[0].tuple.dst_port).collect();
        ports.sort_unstable();
        assert_eq!(ports, remaining, "{children:?} {dport:?}");
        let ended = lab.engine.shard_state.counters().sessions_ended_by_reason[EndReason::Cleared as usize];
        assert_eq!(ended as usize, 2 - remaining.len());
    }
}

/// Fails if a child session is evaluated by its own tuple, which no rule permits, or survives when its parent
/// is denied. Also fails if a disabled ALG opens pinholes.
#[test]
fn j12_child_is_reevaluated_as_its_parent() {
    let alg_disabled = CONTROL_ONLY_POLICY.replace("\"ftp\"", "\"mine\"")
        + "[[application]]\nname = \"mine\"\nprotocol = \"tcp\"\ndestination_port = 21\nalg = \"ignore\"\n";
    for with_packet in [false, true] {
        let mut lab = EngineLab::new(CONTROL_ONLY_POLICY, 1000);
        let mut control = open_transfer(&mut lab);
        for (n, text) in [(0, CONTROL_ONLY_POLICY), (1, alg_disabled.as_str())] {
            lab.set_policy(text);
            if !with_packet {
                lab.wait_ms(1_500);
            }
            assert_eq!(send_data(&mut lab, n), Verdict::Transmit(OUT));
            assert_eq!(lab.sessions().len(), 2);
        }
        control.send_from_client(&mut lab, "PORT 10,1,0,2,195,81\r\n");
        assert_denied(lab.verdict(IN, syn(SERVER, 20, CLIENT, 50_001)));
        lab.set_policy(&CONTROL_ONLY_POLICY.replace("permit", "deny"));
        if with_packet {
            assert_eq!(drop_reason(send_data(&mut lab, 2)), DropReason::PolicyRevoked);
        }
        lab.wait_ms(1_500);
        assert_eq!(lab.sessions().len(), 0);
        assert_eq!(lab.engine.shard_state.counters().sessions_ended_by_reason[EndReason::Denied as usize], 2);
    }
}

/// Fails if the control session expires during a long transfer or never expires after it, or if closing the
/// control connection ends the transfer.
#[test]
fn j12_transfer_keeps_control_session_alive() {
    let mut lab =
        EngineLab::new(&format!("{CONTROL_ONLY_POLICY}\n[timeouts]\ntcp = 10\n[tcp]\ntime_wait = 5\n"), 1000);
    open_transfer(&mut lab);
    for n in 0..20 {
        lab.wait_ms(4_000);
        assert_eq!(send_data(&mut lab, n), Verdict::Transmit(OUT));
    }
    assert!(session_by_port(&lab, 21).is_some());
    lab.wait_ms(12_000);
    assert_eq!(lab.sessions().len(), 0);
    let mut lab =
        EngineLab::new(&format!("{CONTROL_ONLY_POLICY}\n[timeouts]\ntcp = 10\n[tcp]\ntime_wait = 5\n"), 1000);
    let mut control = open_transfer(&mut lab);
    control.send_client_fin(&mut lab);
    let fin = tcp(false, 4000, 21, FIN | ACK, control.server_seq, control.client_seq + 1, 0);
    assert_eq!(lab.verdict(IN, fin), Verdict::Transmit(OUT));
    for n in 0..20 {
        lab.wait_ms(4_000);
        assert_eq!(send_data(&mut lab, n), Verdict::Transmit(OUT));
    }
    assert!(session_by_port(&lab, 21).is_none() && session_by_port(&lab, 50_000).is_some());
}

/// Fails if a worker does not see a pinhole opened by another worker, or if a parent in another shard expires
/// or is cleared without its child.
#[test]
fn j12_workers_share_pinholes() {
    let mut shards = ShardedNode::new(4);
    let mut cross_shard = 0;
    for client_port in 4000..4032 {
        shards.connect(client_port);
        let line = format!("PORT 10,1,0,2,{},{}\r\n", client_port >> 8, client_port & 255);
        let control = shards.verdict(OUT, text_segment(true, client_port, 21, 1001, 5001, line.as_bytes()));
        assert_eq!(control.1, Verdict::Transmit(IN));
        let child = shards.verdict(IN, syn(SERVER, 20, CLIENT, client_port));
        assert_eq!(child.1, Verdict::Transmit(OUT), "{client_port}");
        cross_shard += u32::from(control.0 != child.0);
    }
    assert!(cross_shard > 0);
    let count_controls =
        |lab: &EngineLab| lab.sessions().iter().filter(|s| s.ftp_control_session.is_none()).count();
    assert_eq!(shards.0.iter().map(count_controls).sum::<usize>(), 32);
    let filter = SessionFilter {
        child_session_filter: ChildSessionFilter::ClearedWithParent,
        ..SessionFilter::default()
    };
    for lab in &mut shards.0 {
        lab.engine.shard_state.clear_sessions_without_resets(0, u32::MAX, &filter, lab.now);
    }
    shards.0.iter_mut().for_each(|lab| lab.wait_ms(100));
    assert!(shards.0.iter().all(|lab| lab.sessions().is_empty()));
}

/// The engines of one node, one per shard.
struct ShardedNode(Vec<EngineLab>);

impl ShardedNode {
    fn new(count: u16) -> ShardedNode {
        let alg_state = Arc::<SharedAlgState>::default();
        let lab = |shard_index| {
            let mut lab = EngineLab::new(CONTROL_ONLY_POLICY, 1000);
            let config = EngineConfig { shard_index, shard_count: count, ..*lab.engine.shard_state.config() };
            lab.engine = Engine::new(config, Arc::new(RouteSnapshot::empty())).unwrap();
            lab.engine.shard_state.set_shared_alg_state(alg_state.clone());
            lab.set_policy(CONTROL_ONLY_POLICY);
            lab.set_routes(RoutingSetup::default());
            lab
        };
        ShardedNode((0..count).map(lab).collect())
    }

    /// Processes a frame, following a handover. Returns the index of the responsible shard and its verdict.
    fn verdict(&mut self, port: PortId, bytes: Vec<u8>) -> (usize, Verdict) {
        match self.0[0].verdict(port, bytes.clone()) {
            Verdict::Handover(shard) => (shard.into(), self.0[usize::from(shard)].verdict(port, bytes)),
            verdict => (0, verdict),
        }
    }

    fn connect(&mut self, client_port: u16) {
        self.verdict(OUT, tcp(true, client_port, 21, SYN, 1000, 0, 0));
        self.verdict(IN, tcp(false, client_port, 21, SYN | ACK, 5000, 1001, 0));
        self.verdict(OUT, tcp(true, client_port, 21, ACK, 1001, 5001, 0));
    }
}
