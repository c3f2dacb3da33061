//! `bytes_per_session`: the growth of the resident set when a table is created and filled.

use super::flows::flow_key;
use super::{BenchMethod, BenchRow, BenchRun, BetterWhen, CpuPinGuard, HASH_KEY, InprocScale, format_count};
use tidegate_dataplane::table::SessionTable;

/// The maximum memory per session.
const MAX_BYTES_PER_SESSION: f64 = 224.0;

pub(super) fn run(scale: &InprocScale, quick: bool, pinned: &CpuPinGuard) -> Vec<BenchRow> {
    let Some(bytes) = measure_bytes_per_session(scale.large_table_sessions) else { return Vec::new() };
    vec![BenchMethod { name: "bytes_per_session", generator: "distinct live IPv6 sessions, hot and cold lines written; resident set less before the table", sink: "none", cpu_placement: pinned.cpu_placement() }.build_row(&format_count(scale.large_table_sessions), "gate", "bytes", BetterWhen::Lower, (!quick).then_some(1.0), vec![BenchRun::new(bytes, MAX_BYTES_PER_SESSION)])]
}

/// Returns the bytes per session, or `None` on a system without `/proc` or without enough memory.
fn measure_bytes_per_session(sessions: u32) -> Option<f64> {
    let before = resident_bytes()?;
    let mut table = SessionTable::new(sessions, HASH_KEY);
    // The daemon does the same, so arrays that these sessions never touch count too.
    table.make_resident().ok()?;
    for n in 0..sessions {
        let key = flow_key(n);
        let hash = table.hash(&key);
        let slot = table.insert(&key, hash).expect("the table has room");
        let (hot, cold) = table.hot_and_cold_mut(slot);
        hot.last_seen_ms = n;
        cold.policy_revision = 1;
        cold.packets_by_direction = [1, 1];
        cold.id_counter = u64::from(n);
    }
    let after = resident_bytes()?;
    assert_eq!(table.len(), sessions);
    Some(after.saturating_sub(before) as f64 / f64::from(sessions))
}

fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024)
}
