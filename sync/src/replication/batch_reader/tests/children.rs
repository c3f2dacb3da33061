//! Tests for replicating FTP data connections: their parent sessions, and the gates that announce them.

use super::*;
use tidegate_dataplane::names::ZoneId;
use tidegate_dataplane::session::copy::{GateNote, Parent};

fn gate(of: &SessionCopy) -> GateNote {
    let Birth { id, tuple, zones, .. } = of.birth;
    GateNote { parent: id, tuple, zones, reversed: true, port: 50_000, number: 7, left_ms: 900 }
}

/// Fails if a replica loses its parent in transit, or if a gate keeps the sender's zone IDs.
#[test]
fn a_child_names_its_parent_and_a_gate_its_control_session() {
    let mut there = names();
    let (mut writer, mut here) = (BatchWriter::new(4096), TestReader::new());
    let mut child = copy(&mut there, 1);
    let parent = SessionId { origin: 3, boot: 1, counter: 9 };
    child.birth.parent = Some(Parent { id: parent, ports: [40_000, 21], reversed: true });
    writer.copy(&child, &there);
    writer.gate(&gate(&child));
    let decoded = here.read(&body(&mut writer)).unwrap();
    let [Item::Copy(copy), Item::Gate(told)] = &decoded.shards[1][..] else { panic!("{decoded:?}") };
    assert_eq!(copy.birth.parent, child.birth.parent);
    assert_ne!(copy.birth.zones, child.birth.zones);
    assert_eq!(*told, GateNote { zones: copy.birth.zones, ..gate(&child) });
}

/// Each case would be accepted without the corresponding check.
#[test]
fn parents_and_gates_that_cannot_be_are_refused() {
    let mut there = names();
    let (mut writer, mut here) = (BatchWriter::new(4096), TestReader::new());
    let truth = copy(&mut there, 1);
    for (id, ports, doubt) in [
        (truth.birth.id, [40_000, 21], Doubt::Identity),
        (SessionId::default(), [0, 21], Doubt::Tuple),
        (SessionId::default(), [40_000, 0], Doubt::Tuple),
    ] {
        let mut lied = truth;
        lied.birth.parent = Some(Parent { id, ports, reversed: false });
        writer.copy(&lied, &there);
        assert_eq!(doubt_of(&here.read(&body(&mut writer)).unwrap()), Some(doubt));
    }
    let udp = Tuple { protocol: proto::UDP, ..truth.birth.tuple };
    for (lied, doubt) in [
        (GateNote { tuple: udp, ..gate(&truth) }, Doubt::Tuple),
        (GateNote { zones: [ZoneId(500); 2], ..gate(&truth) }, Doubt::Name),
    ] {
        writer.gate(&lied);
        assert_eq!(doubt_of(&here.read(&body(&mut writer)).unwrap()), Some(doubt));
    }
}
