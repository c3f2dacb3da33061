//! Tests that `session verify` detects a single corrupted field in a single session.

use super::*;

#[test]
fn verify_identifies_each_corrupted_field() {
    // Fails if the digest omits a field that must agree, or if the bucket listing blames the wrong field.
    let names = ["from_zone", "to_zone", "first.facts", "reply.facts", "first.mss", "reply.mss"];
    for name in names.into_iter().chain(["first.scale", "reply.scale", "supersedes"]) {
        let mut c = EngineCluster::new(2);
        c.node(1).connect(4000, 80);
        c.node(1).connect(4001, 80);
        c.replicate();
        let digests_of = |lab: &EngineLab| {
            let mut digests = BucketDigests::default();
            lab.engine.shard_state.inspector().collect_digests(
                0,
                u32::MAX,
                lab.now,
                &|zone| u64::from(zone.0),
                &mut digests,
            );
            digests
        };
        assert_eq!(digests_of(&c.nodes[0]), digests_of(&c.nodes[1]));
        let id = c.node(1).sessions()[1].id;
        assert!(c.node(2).engine.shard_state.corrupt_session(id, CorruptibleField::from_name(name).unwrap()));
        let (one, two) = (digests_of(&c.nodes[0]), digests_of(&c.nodes[1]));
        assert_eq!(one.differing_buckets(&two).count(), 1, "{name}");
        let fields = c.verified_fields();
        let named_values = |f: &ReplicaComparisonFields| f.field_names_and_values(&|zone| zone.0.to_string());
        let differing: Vec<_> = (fields[0].iter().zip(&fields[1]))
            .flat_map(|(a, b)| {
                named_values(a).into_iter().zip(named_values(b)).filter(|(a, b)| a != b).collect::<Vec<_>>()
            })
            .map(|(a, _)| (a.0, id))
            .collect();
        assert_eq!(differing, [(name, id)]);
    }
}
