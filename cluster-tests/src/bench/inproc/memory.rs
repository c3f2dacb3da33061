//! `bytes_per_session`: the growth of the resident set when a table is created and filled.

use tidegate_dataplane::addr::{Addr, SessionKey, proto};
use tidegate_dataplane::table::SessionTable;

use super::pin::CpuPinGuard;
use crate::bench::BenchScale;
use crate::bench::report::{BenchMethod, BenchRow, BenchRun, BetterWhen};

pub const NAME: &str = "inproc";
/// The maximum memory per session.
const MAX_BYTES_PER_SESSION: f64 = 224.0;
/// A fixed hash key, so that every run measures the same table layout.
const HASH_KEY: [u64; 2] = [0x5851_f42d_4c95_7f2d, 0x1405_7b7e_f767_814f];

/// Measures one table. A full run needs more than 2 GB of memory.
pub fn run(scale: &BenchScale, progress: &mut dyn FnMut(&str)) -> Vec<BenchRow> {
    let (case, sessions) = if scale.is_full_run { ("10M", 10_000_000) } else { ("500k", 500_000) };
    progress(&format!("{NAME}: filling a table with {case} sessions"));
    let pinned = CpuPinGuard::pin_to_last_cpu();
    let Some(bytes) = measure_bytes_per_session(sessions) else { return Vec::new() };
    let method = BenchMethod {
        name: "bytes_per_session",
        generator: "distinct live IPv6 sessions, hot and cold lines written; resident set less before the table",
        sink: "none",
        cpu_placement: pinned.cpu_placement(),
    };
    let runs = vec![BenchRun::new(bytes, MAX_BYTES_PER_SESSION)];
    vec![method.build_row(case, "gate", "bytes", BetterWhen::Lower, scale.threshold(1.0), runs)]
}

/// Returns the key of IPv6 flow `n`. The clients are scattered over a /64 and share one server.
fn flow_key(n: u32) -> SessionKey {
    let scattered = u64::from(n).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    SessionKey {
        low_addr: Addr(0x2001_0db8_0000_0001 << 64 | u128::from(scattered)),
        high_addr: Addr(0x2001_0db8_0000_0002 << 64 | 1),
        low_port: 1024 + (scattered >> 51) as u16,
        high_port: 443,
        protocol: proto::UDP,
    }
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
