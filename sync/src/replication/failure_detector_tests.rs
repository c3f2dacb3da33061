use super::*;

const LOCAL: NodeIncarnation = NodeIncarnation { node: 1, incarnation: 10 };
const PEER_B: NodeIncarnation = NodeIncarnation { node: 2, incarnation: 20 };
const PEER_C: NodeIncarnation = NodeIncarnation { node: 3, incarnation: 30 };

#[test]
fn transitions_match_state_table() {
    // Checks every cell of the state table in the module documentation.
    use DetectorInput::{MutualHeartbeat, OneWayHeartbeat, Restarted, Timeout, WorkersHung as NotRunning};
    use PeerHeartbeatState::{Alive, Hung, OneWay, Silent, Unknown};
    let inputs = [MutualHeartbeat, OneWayHeartbeat, NotRunning, Timeout, Restarted];
    let table = [
        (Unknown, [Alive, OneWay, Hung, Unknown, Unknown]),
        (OneWay, [Alive, OneWay, Hung, Silent, Unknown]),
        (Hung, [Alive, OneWay, Hung, Silent, Unknown]),
        (Alive, [Alive, OneWay, Hung, Silent, Unknown]),
        (Silent, [Alive, OneWay, Hung, Silent, Unknown]),
    ];
    for (state, row) in table {
        for (input, expected) in inputs.into_iter().zip(row) {
            assert_eq!(next_state(state, input), expected, "{state:?} and {input:?}");
        }
    }
}

fn seen_peer(incarnation: NodeIncarnation, last_heartbeat_age_ms: u16, mutually_reachable: bool) -> SeenPeer {
    SeenPeer {
        incarnation,
        last_heartbeat_age_ms,
        in_sync: true,
        mutually_reachable,
        is_owed_restored_sessions: false,
    }
}

fn heartbeat(from: NodeIncarnation, peers: &[SeenPeer]) -> Heartbeat {
    let seen_peers = peers.iter().copied().collect();
    Heartbeat { in_sync: true, workers_ok: true, seen_peers, ..Heartbeat::new(from) }
}

fn detector() -> FailureDetector {
    FailureDetector::new(LOCAL, DetectorConfig { interval_ms: 20, max_missed_heartbeats: 5 })
}

fn alive_peers(d: &FailureDetector, now: u64) -> Vec<(u16, u32, bool)> {
    d.alive_peers(Now(now)).iter().map(|l| (l.id.node, l.id.incarnation, l.is_directly_reachable)).collect()
}

#[test]
fn liveness_needs_mutual_heartbeats_and_running_workers() {
    let mut d = detector();
    let mutual = heartbeat(PEER_B, &[seen_peer(LOCAL, 3, false)]);
    d.on_heartbeat(&heartbeat(PEER_B, &[]), Now(1_000));
    assert_eq!(alive_peers(&d, 1_000), [], "it does not hear me");
    assert_eq!(
        d.seen_peers(Now(1_004)).as_slice(),
        [SeenPeer { mutually_reachable: false, ..seen_peer(PEER_B, 4, false) }]
    );
    d.on_heartbeat(&mutual, Now(1_010));
    assert_eq!(alive_peers(&d, 1_010), [(2, 20, true)]);
    d.mark_timed_out_peers_silent(Now(1_109));
    assert_eq!(alive_peers(&d, 1_109), [(2, 20, true)], "99 ms of silence are no death");
    d.mark_timed_out_peers_silent(Now(1_110));
    assert_eq!(alive_peers(&d, 1_110), [], "100 ms are one");
    assert!(d.seen_peers(Now(1_110)).is_empty());
    d.on_heartbeat(&mutual, Now(1_200));
    assert_eq!(alive_peers(&d, 1_200), [(2, 20, true)], "back");
    d.on_heartbeat(&Heartbeat { workers_ok: false, ..mutual.clone() }, Now(1_210));
    assert_eq!(alive_peers(&d, 1_210), [], "its workers hang");
    assert!(d.seen_peers(Now(1_210)).is_empty(), "so nobody vouches for it");
    // B reports another incarnation of this node, which does not count.
    d.on_heartbeat(
        &heartbeat(PEER_B, &[seen_peer(NodeIncarnation { incarnation: 9, ..LOCAL }, 0, true)]),
        Now(1_220),
    );
    assert_eq!(alive_peers(&d, 1_220), []);
}

#[test]
fn new_incarnation_supersedes_old_one() {
    let mut d = detector();
    d.on_heartbeat(&heartbeat(PEER_B, &[seen_peer(LOCAL, 0, true)]), Now(10));
    let restarted = NodeIncarnation { incarnation: 21, ..PEER_B };
    d.set_incarnation(restarted);
    assert_eq!(alive_peers(&d, 10), [], "a handshake of the new boot proves the death of the old one");
    d.on_heartbeat(&heartbeat(PEER_B, &[seen_peer(LOCAL, 0, true)]), Now(20));
    assert_eq!((alive_peers(&d, 20), d.old_incarnation_heartbeats_ignored()), (vec![], 1));
    d.on_heartbeat(&heartbeat(restarted, &[seen_peer(LOCAL, 0, true)]), Now(30));
    assert_eq!(alive_peers(&d, 30), [(2, 21, true)]);
}

#[test]
fn indirect_reports_expire_after_detection_time() {
    let mut d = detector();
    let report_from_b = |peers: &[SeenPeer]| {
        let mut all = vec![seen_peer(LOCAL, 0, true)];
        all.extend(peers);
        heartbeat(PEER_B, &all)
    };
    d.on_heartbeat(&report_from_b(&[seen_peer(PEER_C, 40, true)]), Now(1_000));
    assert_eq!(alive_peers(&d, 1_000), [(2, 20, true), (3, 30, false)]);
    d.on_heartbeat(&report_from_b(&[seen_peer(PEER_C, 60, true)]), Now(1_020));
    assert_eq!(alive_peers(&d, 1_059).len(), 2, "99 ms old");
    assert_eq!(alive_peers(&d, 1_060).len(), 1, "100 ms old: no rumour outlives a detection time");
    // The reachability is not mutual: C does not receive B's heartbeats.
    d.on_heartbeat(&report_from_b(&[seen_peer(PEER_C, 0, false)]), Now(1_060));
    assert_eq!(alive_peers(&d, 1_060).len(), 1);
    // If C itself reports hung workers, no peer can vouch for it. If C only fails to receive this node's
    // heartbeats, B's report keeps it alive.
    d.on_heartbeat(&report_from_b(&[seen_peer(PEER_C, 0, true)]), Now(1_070));
    d.on_heartbeat(&Heartbeat { workers_ok: false, ..heartbeat(PEER_C, &[]) }, Now(1_071));
    assert_eq!(alive_peers(&d, 1_071).len(), 1);
    d.on_heartbeat(&heartbeat(PEER_C, &[seen_peer(PEER_B, 0, true)]), Now(1_072));
    assert_eq!(alive_peers(&d, 1_072), [(2, 20, true), (3, 30, false)]);
    // Only C itself can announce a new incarnation of C.
    d.on_heartbeat(
        &report_from_b(&[seen_peer(NodeIncarnation { incarnation: 99, ..PEER_C }, 0, true)]),
        Now(1_080),
    );
    assert_eq!(alive_peers(&d, 1_080).len(), 1);
    // A node that does not receive this node's heartbeats cannot vouch for others.
    d.on_heartbeat(&heartbeat(PEER_B, &[seen_peer(PEER_C, 0, true)]), Now(1_090));
    assert_eq!(alive_peers(&d, 1_090), []);
}
