//! Floods the session table with dummy sessions and removes them again.

use std::ops::Range;
use std::time::{Duration, Instant};
use tidegate_dataplane::engine::{Engine, dummy_ageing_window_ms, filled};
use tidegate_dataplane::time::Now;
use tidegate_workers::NodeWorkers;

/// Number of sessions that a worker creates or scans per command, which takes about 1 ms.
const SLICE: u32 = 4_096;
/// Pause between two slices on one worker, so that forwarding keeps priority.
const PAUSE: Duration = Duration::from_millis(5);

/// Fills the table of each worker to `percent`, and removes what is left of the dummy sessions at `until`.
///
/// With `is_aged`, the sessions are created idle beyond the aggressive cutoff, so aggressive ageing ends them at once. The
/// fill then stops as soon as aggressive ageing starts, because it would replace each session that ageing ends.
pub(super) async fn fill(workers: NodeWorkers, percent: u8, is_aged: bool, until: Instant) {
    let make = move |engine: &mut Engine, now: Now| {
        if is_aged && engine.book.pressure().aggressive {
            return 0;
        }
        let window: Option<Range<u64>> =
            engine.book.policy().and_then(|policy| dummy_ageing_window_ms(policy));
        let idle_ms: u32 = window.filter(|_| is_aged).map_or(0, |window| window.start as u32);
        let wanted: u32 = (u64::from(engine.book.occupancy().1) * u64::from(percent) / 100) as u32;
        engine.book.fill(wanted, SLICE, idle_ms, now)
    };
    let shared: &NodeWorkers = &workers;
    let fill_worker = |worker: u16| async move {
        while matches!(shared.call(worker, make).await, Ok(made) if made > 0) && Instant::now() < until {
            tokio::time::sleep(PAUSE).await;
        }
    };
    futures::future::join_all((0..workers.count()).map(fill_worker)).await;
    tokio::time::sleep_until(until.into()).await;
    empty(&workers).await;
}

/// Removes all dummy sessions.
pub(super) async fn empty(workers: &NodeWorkers) {
    for worker in 0..workers.count() {
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            let walk = move |engine: &mut Engine, now| engine.book.clear(at, SLICE, &filled(), now).0;
            // Skip a hung worker. `status` reports it, and its dummy sessions will expire.
            cursor = workers.call(worker, walk).await.unwrap_or(None);
        }
    }
}
