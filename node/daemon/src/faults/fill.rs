//! Floods the session table with dummy sessions and removes them again.

use std::ops::Range;
use std::time::{Duration, Instant};
use tidegate_dataplane::engine::{Engine, dummy_early_ageout_range_ms, dummy_session_filter};
use tidegate_dataplane::time::Now;
use tidegate_workers::NodeWorkers;

/// Number of sessions that a worker creates or scans per command, which takes about 1 ms.
const SESSIONS_PER_BATCH: u32 = 4_096;
/// Pause between two batches on one worker, so that forwarding keeps priority.
const PAUSE_BETWEEN_FILL_BATCHES: Duration = Duration::from_millis(5);

/// Fills the table of each worker to `percent`, and removes what is left of the dummy sessions at `ends_at`.
///
/// With `create_idle`, the sessions are created idle beyond the aggressive cutoff, so aggressive ageing ends them at once. The
/// fill then stops as soon as aggressive ageing starts, because it would replace each session that ageing ends.
pub(super) async fn fill_tables(workers: NodeWorkers, percent: u8, create_idle: bool, ends_at: Instant) {
    let create_batch = move |engine: &mut Engine, now: Now| {
        if create_idle && engine.shard_state.table_pressure().aggressive_ageing {
            return 0;
        }
        let window: Option<Range<u64>> =
            engine.shard_state.policy().and_then(|policy| dummy_early_ageout_range_ms(policy));
        let idle_ms: u32 = window.filter(|_| create_idle).map_or(0, |window| window.start as u32);
        let target_sessions: u32 =
            (u64::from(engine.shard_state.config().session_capacity) * u64::from(percent) / 100) as u32;
        engine.shard_state.create_dummy_sessions(target_sessions, SESSIONS_PER_BATCH, idle_ms, now)
    };
    let workers_ref: &NodeWorkers = &workers;
    let fill_worker = |worker: u16| async move {
        while matches!(workers_ref.run_on_worker(worker, create_batch).await, Ok(created) if created > 0)
            && Instant::now() < ends_at
        {
            tokio::time::sleep(PAUSE_BETWEEN_FILL_BATCHES).await;
        }
    };
    futures::future::join_all((0..workers.worker_count()).map(fill_worker)).await;
    tokio::time::sleep_until(ends_at.into()).await;
    remove_dummy_sessions(&workers).await;
}

/// Removes all dummy sessions.
pub(super) async fn remove_dummy_sessions(workers: &NodeWorkers) {
    for worker in 0..workers.worker_count() {
        let mut cursor = Some(0);
        while let Some(at) = cursor {
            let clear_batch = move |engine: &mut Engine, now| {
                engine
                    .shard_state
                    .clear_sessions_without_resets(at, SESSIONS_PER_BATCH, &dummy_session_filter(), now)
                    .0
            };
            // Skip a hung worker. `status` reports it, and its dummy sessions will expire.
            cursor = workers.run_on_worker(worker, clear_batch).await.unwrap_or(None);
        }
    }
}
