//! Snapshot tests for the wire format of session batches, acknowledgements and heartbeats.
//!
//! Within a sample, no two fields have the same value, so that swapping two fields changes the bytes.

use super::batch_writer::BatchWriter;
use super::comparison_message::{ComparisonMessage, RepairStep, RoundStep};
use super::heartbeat::{Heartbeat, HeartbeatHeader, HeartbeatTimers, MAX_SENT_HEARTBEAT_BYTES, SeenPeer};
use super::message::PolicyObjectKind;
use super::supplement::WireSupplement;
use super::{ReceiverFeedback, ResyncReason};
use crate::groups::{ActiveNodeClaim, ClaimReason, GroupAdvert, SharingState};
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::engine::IdleQuery;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::route::RouteScope;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::session::record::{DirectionState, SessionId};
use tidegate_dataplane::session::replica::{
    DeletionClaim, DeletionRecord, NatEndpoints, ParentSession, PinholeRecord, PolicyVersion,
    RetainedIdleTimeout, SessionOrigin, SessionRecord, SessionSummary,
};
use tidegate_dataplane::session::tcp::track_flag;
use tidegate_dataplane::session::uplink::{SessionPath, SessionUplink, UplinkTag};
use tidegate_dataplane::time::Now;
use tidegate_snapshots::Snapshot;

const SESSION_ID: SessionId = SessionId { origin_node: 1, incarnation: 2, creation_time_and_serial: 3 };

fn add_batch(snapshot: &mut Snapshot, name: &str, write: impl FnOnce(&mut BatchWriter)) {
    let mut writer = BatchWriter::new(4_096);
    write(&mut writer);
    snapshot.add_bytes(format!("batch {name}"), &writer.finish(Now(99)).unwrap().1);
}

fn add_batches(snapshot: &mut Snapshot) {
    let mut names = NameRegistry::default();
    let ingress_zones = [names.intern_zone("from").unwrap(), names.intern_zone("to").unwrap()];
    let (rule, application) =
        (names.intern_rule("from/to/rule").unwrap(), names.intern_application("application").unwrap());
    let tuple = Tuple {
        src: Addr::from_v4([10, 0, 0, 1]),
        dst: Addr::from_v4([10, 0, 0, 2]),
        src_port: 4,
        dst_port: 5,
        protocol: 6,
    };
    let ipv6 = Tuple { src: Addr(0x2001 << 112 | 1), dst: Addr(0x2001 << 112 | 2), ..tuple };
    let direction_state = DirectionState {
        seq_max: 11,
        ack_max: 12,
        window_right_edge: 13,
        window_max: 14,
        isn: 15,
        mss: 16,
        tcp_tracking_flags: track_flag::SYN,
        window_scale_plus_1: 8,
    };
    let origin = SessionOrigin {
        id: SESSION_ID,
        tuple,
        ingress_zones,
        rule,
        application,
        policy_revision: 7,
        superseded_session: None,
        alg_parent: None,
        nat_endpoints: None,
    };
    let plain = SessionRecord {
        origin,
        direction_states: [direction_state, DirectionState::default()],
        directions_seen_by_sender: [true, false],
        idle_ms: 21,
        age_ms: 22,
        forwarded_packets: [23, 24],
        forwarded_bytes: [25, 26],
        path: SessionPath::UNKNOWN,
        is_dormant: false,
    };
    let full = SessionRecord {
        origin: SessionOrigin {
            superseded_session: Some(SessionId { creation_time_and_serial: 31, ..SESSION_ID }),
            alg_parent: Some(ParentSession {
                id: SessionId { creation_time_and_serial: 32, ..SESSION_ID },
                src_and_dst_ports: [33, 34],
                server_connects_to_client: true,
            }),
            nat_endpoints: NatEndpoints::from_tuple(&Tuple {
                src: Addr::from_v4([192, 0, 2, 1]),
                src_port: 35,
                ..tuple
            }),
            ..origin
        },
        direction_states: [DirectionState::default(), direction_state],
        directions_seen_by_sender: [false, true],
        forwarded_bytes: [1 << 40, 26],
        ..plain
    };
    add_batch(snapshot, "session", |writer| writer.add_session(&plain, &names));
    add_batch(snapshot, "session with all parts", |writer| writer.add_session(&full, &names));
    add_batch(snapshot, "IPv6 session", |writer| {
        writer
            .add_session(&SessionRecord { origin: SessionOrigin { tuple: ipv6, ..origin }, ..plain }, &names)
    });
    add_batch(snapshot, "session with outbound uplink", |writer| {
        let path = SessionPath::with_uplink(
            SessionUplink::Outbound { interface: UplinkTag(91), gateway: UplinkTag(92) },
            93,
        );
        writer.add_session(&SessionRecord { path, ..full }, &names)
    });
    add_batch(snapshot, "IPv6 session with inbound uplink", |writer| {
        let path = SessionPath::with_uplink(
            SessionUplink::Inbound { interface: UplinkTag(91), public_prefix: UplinkTag(92) },
            0,
        );
        let origin = SessionOrigin { tuple: ipv6, ..origin };
        writer.add_session(&SessionRecord { origin, path, ..plain }, &names)
    });
    let deletion = DeletionRecord {
        id: SESSION_ID,
        tuple,
        reason: EndReason::Closed,
        claim: None,
        idle_ms: 41,
        tcp_tracking_flags: [track_flag::FIN, track_flag::RST],
    };
    add_batch(snapshot, "deletion", |writer| writer.add_deletion(&deletion));
    add_batch(snapshot, "IPv6 deletion", |writer| {
        writer.add_deletion(&DeletionRecord { tuple: ipv6, ..deletion })
    });
    for (name, claim) in [
        ("expiry", DeletionClaim::UnconfirmedExpiry),
        ("displacement", DeletionClaim::Displacement),
        ("idle", DeletionClaim::IdleDisplacement),
        ("uplink", DeletionClaim::UplinkLoss),
        ("policy", DeletionClaim::PolicyDenial(PolicyVersion { revision: 42, lists_raft_index: 43 })),
        ("edge", DeletionClaim::Edge(PolicyVersion { revision: 42, lists_raft_index: 43 })),
    ] {
        let deletion = DeletionRecord { reason: claim.reason(), claim: Some(claim), ..deletion };
        add_batch(snapshot, &format!("deletion with {name} claim"), |writer| writer.add_deletion(&deletion));
    }
    add_batch(snapshot, "comparison round", |writer| {
        for step in [
            RoundStep::Start { bucket_bits: 6 },
            RoundStep::Digests { first_bucket: 45, digests: vec![46] },
            RoundStep::List { differing_buckets: vec![47] },
            RoundStep::Listed,
        ] {
            writer.add_comparison(ComparisonMessage::Round(44, step));
        }
    });
    for step in [
        RepairStep::Present,
        RepairStep::Missing,
        RepairStep::StillPresent,
        RepairStep::Requested,
        RepairStep::Declined,
    ] {
        let sessions = vec![SessionSummary { id: SESSION_ID, tuple, state_flags: [48, 49] }];
        add_batch(snapshot, &format!("compared sessions {step:?}"), |writer| {
            writer.add_comparison(ComparisonMessage::Sessions(step, sessions))
        });
    }
    let pinhole = PinholeRecord {
        control_session_id: SESSION_ID,
        tuple,
        ingress_zones,
        server_connects_to_client: true,
        expected_dst_port: 51,
        announcement_end_tcp_seq: 52,
        remaining_lifetime_ms: 53,
    };
    add_batch(snapshot, "FTP gate", |writer| writer.add_pinhole(&pinhole));
    add_batch(snapshot, "kept timeout", |writer| {
        writer.add_retained_idle_timeout(&RetainedIdleTimeout { id: SESSION_ID, tuple, timeout_ms: 61 })
    });
    for (name, wire) in [
        (
            "reconnecting SYN",
            WireSupplement::ReconnectingSyn {
                seq: 62,
                window: 63,
                payload_len: 64,
                mss: Some(65),
                window_scale: Some(7),
            },
        ),
        (
            "inherited counts",
            WireSupplement::InheritedCounts { total: [66, 67, 68, 69], provisional: Some([1, 2, 3, 4]) },
        ),
    ] {
        add_batch(snapshot, name, |writer| writer.add_supplement(wire.validate(&tuple).unwrap()));
    }
    add_batch(snapshot, "resync begin", |writer| writer.add_resync_begin(71, 72));
    add_batch(snapshot, "resync end", |writer| writer.add_resync_end(71, 72));
    add_batch(snapshot, "idle query", |writer| {
        writer.add_idle_queries(81, &[IdleQuery { id: SESSION_ID, tuple, idle_ms: 82 }])
    });
    add_batch(snapshot, "idle answer", |writer| writer.add_idle_query_completion(83, 81, 84));
    add_batch(snapshot, "acknowledgement request", BatchWriter::mark_urgent);
}

fn add_heartbeats(snapshot: &mut Snapshot) {
    let winning_claim = ActiveNodeClaim {
        sequence_number: 21,
        active_node: Some(NodeIncarnation { node: 22, incarnation: 23 }),
        reason: ClaimReason::Priority,
        is_manual_switchover: true,
    };
    let heartbeat = Heartbeat {
        sender: NodeIncarnation { node: 1, incarnation: 2 },
        in_sync: true,
        workers_ok: false,
        owned_sessions: 3,
        used_slots: 4,
        session_capacity: 5,
        view_digest: 6,
        seen_peers: [SeenPeer {
            incarnation: NodeIncarnation { node: 7, incarnation: 8 },
            last_heartbeat_age_ms: 9,
            in_sync: false,
            mutually_reachable: true,
            is_owed_restored_sessions: false,
        }]
        .into_iter()
        .collect(),
        latest_journal_event_unix_ms: 10,
        group_adverts: [GroupAdvert {
            group_id: GroupId(20),
            winning_claim,
            priority: 24,
            health_penalty: 25,
            sharing: Default::default(),
        }]
        .into_iter()
        .collect(),
        timers: Some(HeartbeatTimers { interval_ms: 11, detection_ms: 12 }),
        policy_revision: 13,
        forwarding_adverts: [crate::forwarding_advert::ForwardingAdvert::from_bytes(std::array::from_fn(
            |at| 31 + at as u8,
        ))]
        .into_iter()
        .collect(),
    };
    let mut bytes = [0; MAX_SENT_HEARTBEAT_BYTES];
    let length = heartbeat.encode(HeartbeatHeader { path_index: 14, key_id: 15, sequence: 16 }, &mut bytes);
    snapshot.add_bytes("heartbeat", &bytes[..length]);
}

#[test]
fn snapshot_of_replication_messages() {
    let mut snapshot = Snapshot::new("bytes-replication");
    add_batches(&mut snapshot);
    add_heartbeats(&mut snapshot);
    snapshot.add_bytes("reply acknowledgement", &ReceiverFeedback::Ack { stream: 1, number: 2 }.to_frame());
    snapshot.add_bytes("reply table full", &ReceiverFeedback::TableFull.to_frame());
    snapshot.add_bytes("reply table has capacity", &ReceiverFeedback::CapacityRestored.to_frame());
    for reason in ResyncReason::ALL {
        snapshot.add_bytes(
            format!("reply resync {}", reason.into_str()),
            &ReceiverFeedback::ResyncRequest { reason }.to_frame(),
        );
    }
    EndReason::ALL
        .into_iter()
        .for_each(|it| snapshot.add("deletion reasons", format!("{}={}", it.into_str(), it as u8)));
    ClaimReason::ALL
        .into_iter()
        .for_each(|it| snapshot.add("failover causes", format!("{}={}", it.into_str(), it as u8)));
    let track_flags = [
        track_flag::SYN,
        track_flag::SYN_ACKED,
        track_flag::FIN,
        track_flag::FIN_ACKED,
        track_flag::RST,
        track_flag::PICKED_UP_MIDSTREAM,
        track_flag::FIN_UNVERIFIED,
        track_flag::FRAGMENTED_SEGMENT_SEEN,
    ];
    snapshot.add_bytes("TCP state bits", &track_flags);
    snapshot.check();
}

/// The snapshots name the numbers of the other enums.
#[test]
fn wire_numbers_stay() {
    assert_eq!(
        SharingState::ALL.map(|it| format!("{it:?}={}", it as u8)).join(" "),
        "Off=0 Sharing=1 Waiting=2 NotReady=3 NotInSync=4 NoContact=5 PriorityZero=6 \
             AcceptedDifference=7"
    );
    assert_eq!(
        PolicyObjectKind::ALL.map(|it| format!("{it:?}={}", it as u8)).join(" "),
        "Zone=0 Rule=1 Application=2"
    );
    assert_eq!(
        RouteScope::ALL.map(|it| format!("{it:?}={}", it as u8)).join(" "),
        "Unknown=0 Tunnel=1 Specific=2 Default=3"
    );
}
