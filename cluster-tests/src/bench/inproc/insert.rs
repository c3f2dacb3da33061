//! `table_insert`: fills an empty, preallocated table with distinct flows.

use super::flows::key;
use super::peer::HashbrownTable;
use super::{BenchRow, Better, HASH_KEY, InprocScale, Method, Pinned, alternate, count_name, seconds};
use tidegate_dataplane::table::Table;

pub(super) fn run(scale: &InprocScale, pinned: &Pinned) -> Vec<BenchRow> {
    [scale.small, scale.large]
        .into_iter()
        .map(|sessions| {
            let runs = alternate(scale.runs, || fill_ours(sessions), || fill_theirs(sessions));
            Method {
                name: "table_insert",
                generator: "distinct IPv6 flows into an empty table; first touch of its memory included",
                sink: "none",
                cpu_placement: pinned.placement(),
            }
            .row(&count_name(sessions), "hashbrown", "M inserts/s", Better::Higher, None, runs)
        })
        .collect()
}

/// Returns the session table's rate in millions of insertions per second. Also writes the cold cache lines,
/// as the engine does.
fn fill_ours(sessions: u32) -> f64 {
    let mut table = Table::new(sessions, HASH_KEY);
    let elapsed_s = seconds(|| {
        for n in 0..sessions {
            let key = key(n);
            let hash = table.hash(&key);
            let slot = table.insert(&key, hash).expect("the table has room");
            let cold = table.cold_mut(slot);
            cold.revision = 1;
            cold.id_counter = u64::from(n);
        }
    });
    assert_eq!(table.len(), sessions);
    f64::from(sessions) / elapsed_s / 1e6
}

/// Returns hashbrown's rate in millions of insertions per second.
fn fill_theirs(sessions: u32) -> f64 {
    let mut peer = HashbrownTable::new(sessions, HASH_KEY);
    let elapsed_s = seconds(|| {
        for n in 0..sessions {
            let session = peer.insert(&key(n));
            session.cold.revision = 1;
            session.cold.id_counter = u64::from(n);
        }
    });
    f64::from(sessions) / elapsed_s / 1e6
}
