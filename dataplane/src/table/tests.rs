//! Tests for the session table: against a model, at its limits, and with adversarial keys.

use super::*;
use crate::addr::{Addr, proto};
use arrayvec::ArrayVec;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

const HASH_KEY: [u64; 2] = [0x0123_4567_89ab_cdef, 0xfedc_ba98_7654_3210];

/// Returns the key of flow number `n`. Every third flow is IPv4, and the others are IPv6.
fn key(n: u32) -> SessionKey {
    let addr = |last: u32| match n % 3 {
        0 => Addr::from_v4((0x0a00_0000 | last).to_be_bytes()),
        _ => Addr(0x2001_0db8_u128 << 96 | u128::from(last)),
    };
    SessionKey {
        low_addr: addr(n >> 8),
        high_addr: addr(0x00ff_0000),
        low_port: n as u16,
        high_port: 443,
        protocol: if n.is_multiple_of(2) { proto::TCP } else { proto::UDP },
    }
}

fn insert(table: &mut SessionTable, key: &SessionKey) -> Result<SlotId, InsertError> {
    table.insert(key, table.hash(key))
}

fn find(table: &SessionTable, key: &SessionKey) -> Option<SlotId> {
    table.find(key, table.hash(key))
}

fn lookup_batch(table: &SessionTable, keys: &[SessionKey]) -> Vec<Option<SlotId>> {
    let hashes: Vec<u64> = keys.iter().map(|key| table.hash(key)).collect();
    // Prefill `out` to check that the lookup overwrites every element.
    let mut out = vec![Some(SlotId(0)); keys.len()];
    table.lookup_batch(keys, &hashes, &mut out);
    out
}

/// Checks all invariants between the index, the slab and the free list.
fn check_integrity(table: &SessionTable) {
    let mut free = BTreeSet::new();
    for mut head in table.free_list_heads {
        while head != 0 {
            assert!(free.insert(head - 1), "the free list runs in a circle");
            assert!(head - 1 < table.first_unused_slot, "a fresh slot on the free list");
            head = table.hot(SlotId(head - 1)).egress_ids[0];
        }
    }
    assert_eq!(table.session_count + free.len() as u32, table.first_unused_slot);
    assert_eq!(table.hash_index.entry_count(), table.session_count as usize);
    checked_spill_count(table);
    for slot in 0..table.first_unused_slot {
        let line = table.hot(SlotId(slot));
        assert_eq!(line.in_use(), !free.contains(&slot));
        if line.in_use() {
            assert_eq!(find(table, &line.key()), Some(SlotId(slot)));
        }
    }
}

/// Returns the number of entries stored in their second bucket, and checks the spill counts that lookups rely
/// on.
fn checked_spill_count(table: &SessionTable) -> usize {
    table
        .hash_index
        .verify_and_count_spilled_entries(|slot| table.hasher.hash(&table.hot(SlotId(slot)).key()))
}

#[derive(Clone, Debug)]
enum TableOp {
    Insert(u32),
    Remove(u32),
    Find(u32),
    Batch(Vec<u32>),
    /// (mark, slice size): removes every entry whose timestamp is below the mark, sweeping in slices.
    Sweep(u32, u32),
}

fn arb_op(flows: u32) -> impl Strategy<Value = TableOp> {
    prop_oneof![
        5 => (0..flows).prop_map(TableOp::Insert),
        3 => (0..flows).prop_map(TableOp::Remove),
        2 => (0..flows).prop_map(TableOp::Find),
        1 => proptest::collection::vec(0..flows, 0..150).prop_map(TableOp::Batch),
        1 => (0..flows / 4, 1..40_u32).prop_map(|(cutoff, slice_size)| TableOp::Sweep(cutoff, slice_size)),
    ]
}

/// Removes the entries whose timestamp is below `cutoff`, and returns their keys. Each step visits at most
/// `slice_size` slots and finds at most four entries.
fn remove_older_than(table: &mut SessionTable, cutoff: u32, slice_size: u32) -> BTreeSet<SessionKey> {
    let mut removed = BTreeSet::new();
    let mut from = 0;
    loop {
        let mut found: ArrayVec<SlotId, 4> = ArrayVec::new();
        let step = table.sweep_slice(from, slice_size, |line| line.last_seen_ms < cutoff, &mut found);
        assert!(step.slots_visited <= slice_size);
        for slot in found {
            assert!(removed.insert(table.hot(slot).key()));
            assert!(table.remove(slot));
        }
        from = step.next_slot;
        if from == 0 {
            return removed;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Fails if `remove` leaves behind or loses an entry, displacement moves the wrong entry, the free list
    /// is stale, a batch lookup disagrees with `find`, or the sweep skips an entry.
    #[test]
    fn table_behaves_like_bounded_map(
        capacity in 1..120_u32,
        ops in proptest::collection::vec(arb_op(160), 1..400),
    ) {
        let mut table = SessionTable::new(capacity, HASH_KEY);
        let mut model: BTreeMap<SessionKey, (SlotId, u32)> = BTreeMap::new();
        for op in ops {
            match op {
                TableOp::Insert(n) if !model.contains_key(&key(n)) => match insert(&mut table, &key(n)) {
                    Ok(slot) => {
                        prop_assert_eq!(*table.hot(slot), HotLine::for_key(&key(n)));
                        prop_assert_eq!(*table.cold_lines(slot), ColdLines::default());
                        let (hot, cold) = table.hot_and_cold_mut(slot);
                        hot.last_seen_ms = n;
                        hot.egress_ids = [u32::MAX; 2];
                        cold.packets_by_direction = [u64::from(n); 2];
                        model.insert(key(n), (slot, n));
                    }
                    Err(error) => {
                        prop_assert_eq!(error, InsertError::Full);
                        prop_assert_eq!(model.len() as u32, capacity);
                    }
                },
                TableOp::Remove(n) => {
                    if let Some((slot, _)) = model.remove(&key(n)) {
                        prop_assert!(table.remove(slot));
                        prop_assert!(!table.remove(slot), "removed twice");
                    }
                }
                TableOp::Insert(n) | TableOp::Find(n) => {
                    prop_assert_eq!(find(&table, &key(n)), model.get(&key(n)).map(|(slot, _)| *slot));
                }
                TableOp::Batch(flows) => {
                    let keys: Vec<_> = flows.into_iter().map(key).collect();
                    let expected: Vec<_> = keys.iter().map(|k| model.get(k).map(|(slot, _)| *slot)).collect();
                    prop_assert_eq!(lookup_batch(&table, &keys), expected);
                }
                TableOp::Sweep(cutoff, slice_size) => {
                    let removed = remove_older_than(&mut table, cutoff, slice_size);
                    let expected: BTreeSet<_> =
                        model.iter().filter(|(_, (_, n))| *n < cutoff).map(|(key, _)| *key).collect();
                    prop_assert_eq!(&removed, &expected);
                    model.retain(|key, _| !removed.contains(key));
                }
            }
            prop_assert_eq!(table.len() as usize, model.len());
        }
        check_integrity(&table);
        for (key, (slot, n)) in &model {
            prop_assert_eq!(find(&table, key), Some(*slot));
            prop_assert_eq!(table.hot(*slot).last_seen_ms, *n);
            prop_assert_eq!(table.cold_lines(*slot).packets_by_direction, [u64::from(*n); 2]);
        }
    }
}

/// Fails if the index is too small for the number of slots, or if displacement is disabled.
#[test]
fn j14_table_fills_to_capacity_repeatedly() {
    for capacity in [1, 2, 7, 20, 100, 1_000, 65_536] {
        let mut table = SessionTable::new(capacity, HASH_KEY);
        for round in 0..3 {
            let flows = round * capacity..(round + 1) * capacity;
            for n in flows.clone() {
                assert!(insert(&mut table, &key(n)).is_ok(), "{n} of {capacity}");
            }
            let refused = key(u32::MAX - round);
            assert_eq!(insert(&mut table, &refused), Err(InsertError::Full));
            assert_eq!(find(&table, &refused), None);
            assert_eq!(table.len(), capacity);
            check_integrity(&table);
            for n in flows {
                let slot = find(&table, &key(n)).expect("the first sessions live");
                assert!(table.remove(slot));
            }
            assert!(table.is_empty());
            check_integrity(&table);
        }
        assert_eq!(table.index_full_failures(), 0);
        assert_eq!(table.slot_high_water_mark(), capacity);
    }
}

/// Freed slots must be reused before untouched memory. Fails if `insert` prefers fresh slots, because any
/// churn would then grow the resident set to the full capacity.
#[test]
fn churn_reuses_freed_slots_first() {
    let mut table = SessionTable::new(10_000, HASH_KEY);
    for n in 0..50_000 {
        let slot = insert(&mut table, &key(n)).unwrap();
        if n >= 10 {
            let oldest = find(&table, &key(n - 10)).unwrap();
            assert!(table.remove(oldest));
        }
        assert!(slot.0 <= 10);
    }
    assert_eq!(table.slot_high_water_mark(), 11);
    check_integrity(&table);
}

/// Fails if a field keeps its old value when a slot is reused.
#[test]
fn reused_slot_is_cleared() {
    let mut table = SessionTable::new(4, HASH_KEY);
    let slot = insert(&mut table, &key(1)).unwrap();
    let (hot, cold) = table.hot_and_cold_mut(slot);
    (hot.connection_state, hot.last_seen_ms, hot.egress_ids) = (7, 99, [3, 4]);
    (cold.packets_by_direction, cold.id_counter) = ([1, 2], 3);
    assert!(table.remove(slot));
    assert_eq!(find(&table, &key(1)), None);
    assert_eq!(insert(&mut table, &key(2)), Ok(slot));
    assert_eq!(*table.hot(slot), HotLine::for_key(&key(2)));
    assert_eq!(*table.cold_lines(slot), ColdLines::default());
}

/// Removes empty and nonexistent slots. Fails if `remove` does not validate its argument.
#[test]
fn removing_empty_slot_changes_nothing() {
    let mut table = SessionTable::new(4, HASH_KEY);
    insert(&mut table, &key(1)).unwrap();
    for slot in [1, 3, 4, u32::MAX] {
        assert!(!table.remove(SlotId(slot)));
    }
    assert_eq!(table.len(), 1);
    check_integrity(&table);
}

/// A slice ends when `found` is full. Fails if the cursor advances further and skips sessions.
#[test]
fn sweep_resumes_after_last_match() {
    let mut table = SessionTable::new(100, HASH_KEY);
    for n in 0..50 {
        insert(&mut table, &key(n)).unwrap();
    }
    let mut found: ArrayVec<SlotId, 8> = ArrayVec::new();
    let step = table.sweep_slice(0, 1_000, |_| true, &mut found);
    assert_eq!(step, SweepProgress { next_slot: 8, slots_visited: 8 });
    assert_eq!(found.len(), 8);
    assert_eq!(
        table.sweep_slice(8, 1_000, |_| true, &mut found),
        SweepProgress { next_slot: 8, slots_visited: 0 }
    );
    found.clear();
    assert_eq!(
        table.sweep_slice(45, 1_000, |_| false, &mut found),
        SweepProgress { next_slot: 0, slots_visited: 5 }
    );
    // A cursor beyond the last used slot restarts at 0.
    assert_eq!(
        table.sweep_slice(77, 10, |_| true, &mut found),
        SweepProgress { next_slot: 0, slots_visited: 0 }
    );
}

/// Tuples that collide under one hash key must be scattered under another, so that an attacker who does not
/// know the key cannot force collisions. Fails if the key does not affect the hash.
#[test]
fn collisions_depend_on_hash_key() {
    let known_hasher = TupleHasher::new([1, 2]);
    // An attacker who knew the key would send tuples that all fall into one thousandth of the hash space.
    let colliding: Vec<SessionKey> =
        (0..3_000_000).map(key).filter(|k| known_hasher.hash(k) < u64::MAX / 1_000).collect();
    assert!(colliding.len() > 2_000);
    let mut table = SessionTable::new(colliding.len() as u32, HASH_KEY);
    for key in &colliding {
        insert(&mut table, key).unwrap();
    }
    check_integrity(&table);
    assert!(checked_spill_count(&table) < colliding.len() / 20);
}

/// Fails if flows cluster in one shard, or if a shard's flows cluster in one part of its index.
#[test]
fn flows_spread_evenly_over_shards_and_buckets() {
    for shards in [1, 2, 3, 8] {
        let mut tables: Vec<_> = (0..shards).map(|_| SessionTable::new(20_000, HASH_KEY)).collect();
        let flows = 15_000 * u32::from(shards);
        for n in 0..flows {
            let hash = tables[0].hash(&key(n));
            let table = &mut tables[usize::from(shard_for_flow_hash(hash, shards))];
            table.insert(&key(n), hash).unwrap();
        }
        for table in &tables {
            assert!((14_000..16_000).contains(&table.len()), "{} of 15,000", table.len());
            let spill_count = checked_spill_count(table);
            assert!(spill_count < 15_000 / 50, "{spill_count} entries had no room in their first bucket");
        }
    }
}

/// IPv4 keys are hashed in a shorter form. Fails if that form omits a field.
#[test]
fn every_key_field_affects_hash() {
    let table = SessionTable::new(1, HASH_KEY);
    for n in [3, 4] {
        let k = key(n);
        let others = [
            SessionKey { low_addr: Addr(k.low_addr.0 ^ 1), ..k },
            SessionKey { high_addr: Addr(k.high_addr.0 ^ (1 << 31)), ..k },
            SessionKey { low_port: k.low_port ^ 0x100, ..k },
            SessionKey { high_port: k.high_port ^ 1, ..k },
            SessionKey { protocol: k.protocol ^ 1, ..k },
            SessionKey { low_addr: Addr(k.low_addr.0 ^ (1 << 120)), ..k },
        ];
        for other in others {
            assert_ne!(table.hash(&k), table.hash(&other));
        }
    }
}

/// Fails if the fields overlap in the words that are hashed.
#[test]
#[cfg(target_endian = "little")]
fn hash_is_siphash_of_serialized_key() {
    let table = SessionTable::new(1, HASH_KEY);
    let reference = siphasher::sip::SipHasher13::new_with_keys(HASH_KEY[0], HASH_KEY[1]);
    for k in (70_000..70_006).map(key) {
        let address_len: usize = if k.low_addr.is_v4() { 4 } else { 16 };
        let bytes: Vec<u8> = [
            &k.low_addr.0.to_le_bytes()[..address_len],
            &k.high_addr.0.to_le_bytes()[..address_len],
            &k.low_port.to_le_bytes(),
            &k.high_port.to_le_bytes(),
            &[k.protocol],
        ]
        .concat();
        assert_eq!(table.hash(&k), reference.hash(&bytes));
    }
}

/// Fails if a capacity is accepted that index entries cannot address.
#[test]
fn invalid_capacities_are_rejected() {
    assert!(matches!(SessionTable::try_new(0, HASH_KEY), Err(TableError::Capacity(0))));
    assert!(matches!(SessionTable::try_new(CAPACITY_MAX + 1, HASH_KEY), Err(TableError::Capacity(_))));
}

/// Checks the budget of 224 bytes per session against the reserved address space, which is an upper bound on
/// resident memory.
#[test]
fn session_costs_at_most_224_bytes() {
    let table = SessionTable::new(1_000_000, HASH_KEY);
    assert!(table.reserved_bytes() / 1_000_000 <= 218);
}

/// Returns true if the page that holds `value` is in memory. The size of the whole process would also depend on
/// the tests in other threads.
#[cfg(target_os = "linux")]
fn is_resident<T>(value: &T) -> bool {
    use std::os::unix::fs::FileExt;
    let (page, mut entry) = (std::ptr::from_ref(value).addr() / 4096, [0; 8]);
    std::fs::File::open("/proc/self/pagemap").unwrap().read_exact_at(&mut entry, page as u64 * 8).unwrap();
    u64::from_ne_bytes(entry) >> 63 == 1
}

/// J14, "allocated at start": the arrays become resident, and the table's contents are unchanged. Fails if pages
/// are left to be faulted in under load, on a kernel that can prefault them.
#[test]
#[cfg(target_os = "linux")]
fn j14_make_resident_prefaults_table() {
    let mut table = SessionTable::new(262_144, HASH_KEY);
    let slot = insert(&mut table, &key(5)).unwrap();
    let residency = |table: &SessionTable| {
        [is_resident(table.hot(SlotId(131_072))), is_resident(table.cold_lines(SlotId(131_072)))]
    };
    assert_eq!(residency(&table), [false; 2]);
    table.make_resident().unwrap();
    assert_eq!(residency(&table), [true; 2]);
    assert_eq!(find(&table, &key(5)), Some(slot));
    check_integrity(&table);
}

// Fails if sessions keep reusing the slots without a fast-path entry, which are freed last after a peak.
#[test]
fn preferred_slots_are_reused_first() {
    let mut table = SessionTable::new(8, HASH_KEY);
    table.prefer_first_slots(3);
    for slot in (0..6).map(|n| insert(&mut table, &key(n)).unwrap()).collect::<Vec<_>>() {
        table.remove(slot);
    }
    check_integrity(&table);
    assert_eq!(table.inserts_beyond_preferred_slots(), 3);
    let slots: Vec<_> = (10..18).map(|n| insert(&mut table, &key(n)).unwrap().0).collect();
    assert_eq!(slots, [2, 1, 0, 5, 4, 3, 6, 7]);
    assert_eq!(table.inserts_beyond_preferred_slots(), 8);
    assert_eq!(insert(&mut table, &key(99)), Err(InsertError::Full));
    check_integrity(&table);
}
