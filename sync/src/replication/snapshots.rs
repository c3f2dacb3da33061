//! Snapshot tests for the wire format of session batches, acknowledgements and heartbeats.
//!
//! Within a sample, no two fields have the same value, so that swapping two fields changes the bytes.

use super::batch_writer::BatchWriter;
use super::heartbeat::{HEARTBEAT_BYTES_MAX, HeardNode, Heartbeat, HeartbeatCover, Pace};
use super::{Back, ResyncWhy};
use crate::format::Format;
use crate::groups::{Claim, GroupAdvert, HolderChange};
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_dataplane::engine::Question;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::names::Names;
use tidegate_dataplane::session::EndReason;
use tidegate_dataplane::session::copy::{
    Birth, EndNote, GateNote, KeptTimeout, Parent, SessionCopy, TranslatedEnds,
};
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::session::record::{SessionId, WingFacts};
use tidegate_dataplane::session::tcp::fact;
use tidegate_dataplane::time::Now;
use tidegate_snapshots::Snapshot;

const ID: SessionId = SessionId { origin: 1, boot: 2, counter: 3 };

fn add_batch(snapshot: &mut Snapshot, name: &str, write: impl FnOnce(&mut BatchWriter)) {
    let mut writer = BatchWriter::new(4_096);
    write(&mut writer);
    snapshot.add_bytes(format!("batch {name}"), &writer.finish(Now(99)).unwrap().1);
}

fn add_batches(snapshot: &mut Snapshot) {
    let mut names = Names::default();
    let zones = [names.zone("from").unwrap(), names.zone("to").unwrap()];
    let (rule, application) =
        (names.rule("from/to/rule").unwrap(), names.application("application").unwrap());
    let tuple = Tuple {
        src: Addr::from_v4([10, 0, 0, 1]),
        dst: Addr::from_v4([10, 0, 0, 2]),
        src_port: 4,
        dst_port: 5,
        protocol: 6,
    };
    let ipv6 = Tuple { src: Addr(0x2001 << 112 | 1), dst: Addr(0x2001 << 112 | 2), ..tuple };
    let facts = WingFacts {
        seq_max: 11,
        ack_max: 12,
        edge_max: 13,
        window_max: 14,
        isn: 15,
        mss: 16,
        bits: fact::SYN,
        scale_plus_1: 8,
    };
    let birth = Birth {
        id: ID,
        tuple,
        zones,
        rule,
        application,
        revision: 7,
        supersedes: None,
        parent: None,
        outside: None,
    };
    let plain = SessionCopy {
        birth,
        facts: [facts, WingFacts::default()],
        sighted: [true, false],
        age_ms: 21,
        created_age_ms: 22,
        packets: [23, 24],
        bytes: [25, 26],
    };
    let full = SessionCopy {
        birth: Birth {
            supersedes: Some(SessionId { counter: 31, ..ID }),
            parent: Some(Parent { id: SessionId { counter: 32, ..ID }, ports: [33, 34], reversed: true }),
            outside: TranslatedEnds::of(&Tuple { src: Addr::from_v4([192, 0, 2, 1]), src_port: 35, ..tuple }),
            ..birth
        },
        facts: [WingFacts::default(), facts],
        sighted: [false, true],
        bytes: [1 << 40, 26],
        ..plain
    };
    add_batch(snapshot, "session", |to| to.copy(&plain, &names));
    add_batch(snapshot, "session with all parts", |to| to.copy(&full, &names));
    add_batch(snapshot, "IPv6 session", |to| {
        to.copy(&SessionCopy { birth: Birth { tuple: ipv6, ..birth }, ..plain }, &names)
    });
    let end = EndNote { id: ID, tuple, reason: EndReason::Closed, age_ms: 41, bits: [fact::FIN, fact::RST] };
    add_batch(snapshot, "deletion", |to| to.end(&end));
    add_batch(snapshot, "IPv6 deletion", |to| to.end(&EndNote { tuple: ipv6, ..end }));
    let gate = GateNote { parent: ID, tuple, zones, reversed: true, port: 51, number: 52, left_ms: 53 };
    add_batch(snapshot, "FTP gate", |to| to.gate(&gate));
    add_batch(snapshot, "kept timeout", |to| to.kept_timeout(&KeptTimeout { id: ID, tuple, timeout_ms: 61 }));
    add_batch(snapshot, "resync begin", |to| to.resync_begin(71, 72));
    add_batch(snapshot, "resync end", |to| to.resync_end(71, 72));
    add_batch(snapshot, "idle query", |to| to.ask(81, &[Question { id: ID, tuple, age_ms: 82 }]));
    add_batch(snapshot, "idle answer", |to| to.answered(83, 81, 84));
    add_batch(snapshot, "acknowledgement request", BatchWriter::awaited);
}

fn add_heartbeats(snapshot: &mut Snapshot) {
    let claim = Claim {
        number: 21,
        holder: Some(Boot { node: 22, boot: 23 }),
        why: HolderChange::Priority,
        manual: true,
    };
    let heartbeat = Heartbeat {
        from: Boot { node: 1, boot: 2 },
        in_sync: true,
        workers_ok: false,
        owned: 3,
        used: 4,
        capacity: 5,
        view: 6,
        heard: [HeardNode { it: Boot { node: 7, boot: 8 }, age_ms: 9, in_sync: false, mutual: true }]
            .into_iter()
            .collect(),
        latest_ms: 10,
        groups: [GroupAdvert { group: GroupId(20), claim, priority: 24, trouble: 25 }].into_iter().collect(),
        pace: Some(Pace { interval_ms: 11, detection_ms: 12 }),
        policy: 13,
    };
    for format in [Format(0), Format(1), Format(6)] {
        let mut bytes = [0; HEARTBEAT_BYTES_MAX];
        let length = heartbeat.write(HeartbeatCover { path: 14, key: 15, sequence: 16 }, format, &mut bytes);
        snapshot.add_bytes(format!("heartbeat in format {format}"), &bytes[..length]);
    }
}

#[test]
fn snapshot_of_replication_messages() {
    let mut snapshot = Snapshot::new("bytes-replication");
    add_batches(&mut snapshot);
    add_heartbeats(&mut snapshot);
    snapshot.add_bytes("reply acknowledgement", &Back::Ack { stream: 1, number: 2 }.frame());
    snapshot.add_bytes("reply table full", &Back::NoRoom.frame());
    snapshot.add_bytes("reply table has capacity", &Back::Room.frame());
    for why in ResyncWhy::ALL {
        snapshot.add_bytes(format!("reply resync {}", why.name()), &Back::Wants { why }.frame());
    }
    EndReason::ALL
        .into_iter()
        .for_each(|it| snapshot.add("deletion reasons", format!("{}={}", it.name(), it as u8)));
    HolderChange::ALL
        .into_iter()
        .for_each(|it| snapshot.add("failover causes", format!("{}={}", it.name(), it as u8)));
    let bits = [
        fact::SYN,
        fact::SYN_ACKED,
        fact::FIN,
        fact::FIN_ACKED,
        fact::RST,
        fact::MID,
        fact::FIN_CLAIMED,
        fact::FRAGMENTED,
    ];
    snapshot.add_bytes("TCP state bits", &bits);
    snapshot.check();
}
