//! Tests for the names in a replication stream and their numeric IDs.

use super::*;
use tidegate_rules::used_numbers::{NumberKind, UsedNumbers};

/// Frees all zone IDs and reassigns them, first to filler names and then to the names in `anew`.
fn give_out_anew(names: &mut Names, anew: &[&str]) {
    names.make_room(&Names::default(), &UsedNumbers::default());
    for n in 0.. {
        if names.shared(NumberKind::Zone, 0xfffe).is_some() {
            break;
        }
        names.zone(&format!("filler-{n}")).unwrap();
    }
    for zone in anew {
        names.zone(zone).unwrap();
    }
}

#[test]
fn numbers_that_were_given_out_anew_keep_nobodys_name() {
    // Fails if a session shows the wrong zone because the sender or the receiver has reassigned an ID to
    // another name.
    let (mut there, mut here) = (names(), TestReader::new());
    let mut writer = BatchWriter::new(4096);
    // Free IDs are reassigned in name order, so these come last.
    for spare in ["z1", "z2"] {
        here.names.zone(spare).unwrap();
    }
    let first = copy(&mut there, 1);
    let zones = |read: &Decoded, names: &Names| {
        let items = read.shards.iter().flatten();
        let births = items.filter_map(|item| if let Item::Copy(it) = item { Some(it.birth) } else { None });
        births.map(|birth| birth.zones.map(|zone| names.zone_name(zone).to_owned())).collect::<Vec<_>>()
    };
    writer.copy(&first, &there);
    let read = here.read(&body(&mut writer)).unwrap();
    assert_eq!(zones(&read, &here.names), [["trust", "untrust"]]);
    let stale = here.names.find_zone("trust").unwrap();

    give_out_anew(&mut here.names, &["x", "y"]);
    assert_eq!(here.names.zone_name(stale), "x");
    writer.copy(&first, &there);
    let read = here.read(&body(&mut writer)).unwrap();
    assert_eq!(
        (read.records.names, zones(&read, &here.names)),
        (0, vec![["trust".into(), "untrust".into()]])
    );

    give_out_anew(&mut there, &["x"]);
    assert_eq!(there.zone_name(first.birth.zones[0]), "x");
    let second = SessionCopy { birth: Birth { zones: [first.birth.zones[0]; 2], ..first.birth }, ..first };
    writer.copy(&second, &there);
    let read = here.read(&body(&mut writer)).unwrap();
    assert_eq!(zones(&read, &here.names), [["x", "x"]]);
}

#[test]
fn names_are_bounded_and_must_have_been_said() {
    let mut there = names();
    let mut here = TestReader::new();
    let wire = |names: &mut Names, text: &str, number: u32| {
        let mut writer = BatchWriter::new(4096);
        writer.copy(&copy(names, 0), names);
        let whole = body(&mut writer);
        let mut rest = &whole[16..];
        let mut out = whole[..16].to_vec();
        while !rest.is_empty() {
            match read_item(&mut rest).unwrap() {
                WireItem::Name { kind, number: n, .. } if kind == NameKind::Rule as u8 => {
                    WireItem::Name { kind, number: number + n, text }.write(&mut out);
                }
                item => item.write(&mut out),
            }
        }
        out
    };
    // Three cases: an undefined ID, a name that no policy can contain, and an ID that no process can have.
    let said_else = here.read(&wire(&mut there, "a/b/c", 1)).unwrap();
    assert_eq!(doubt_of(&said_else), Some(Doubt::Name));
    let bad = TestReader::new().read(&wire(&mut there, "a\nb", 0)).unwrap();
    assert_eq!(doubt_of(&bad), Some(Doubt::Name));
    let absurd = TestReader::new().read(&wire(&mut there, "a/b/c", 1 << 24));
    assert!(matches!(absurd, Err(BatchReadError::Name { .. })), "{absurd:?}");

    // Peers must not exhaust the IDs that policies need. Names that are already known still resolve.
    let plain = wire(&mut there, "trust/untrust/web", 0);
    let mut full = TestReader { learned: LEARNED_MAX, ..TestReader::new() };
    assert_eq!(doubt_of(&full.read(&plain).unwrap()), Some(Doubt::NamesFull));
    assert_eq!(full.names.find_zone("trust"), None);
    let mut known = TestReader { learned: LEARNED_MAX, names: names(), ..TestReader::new() };
    assert_eq!(doubt_of(&known.read(&plain).unwrap()), None);
}
