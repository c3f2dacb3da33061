//! Keeps a standalone node's sessions across a clean restart.

use crate::core::NodeCore;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use tidegate_config::Config;
use tidegate_dataplane::group::VirtualAddresses;
use tidegate_dataplane::names::NameRegistry;
use tidegate_dataplane::route::PortId;
use tidegate_dataplane::session::State;
use tidegate_dataplane::time::Now;
use tidegate_sync::replication::saved_sessions::{SavedSessions, SessionFileWriter};
use tidegate_util::files::{create_directory_durably, remove_durably, write_without_sync};
use tidegate_workers::replicated_engine::ReplicatedEngine;

const FILE_NAME: &str = "sessions";
const FILE_BYTES_MAX: u64 = 4 << 30;
const SLOTS_PER_STEP: u32 = 8_192;

/// Stops forwarding, so that no session changes any more, and writes the file.
pub(super) async fn save(core: &NodeCore, incarnation: u32) {
    match try_save(core, incarnation).await {
        Ok(0) => {}
        Ok(sessions) => tracing::info!(sessions, "saved the sessions for the next start"),
        Err(error) => tracing::warn!(
            "cannot save the sessions in {}, so the restart ends them: {error}",
            core.config.cluster.state_directory.display()
        ),
    }
}

async fn try_save(core: &NodeCore, incarnation: u32) -> Result<usize, Box<dyn Error>> {
    core.workers.run_on_all(|engine, _| engine.shard_state.set_policy_stale(true)).await;
    let (mut writer, names, mut count) =
        (SessionFileWriter::new(incarnation, now_unix_ms()), core.policy.name_registry(), 0);
    // Established connections come first, because the table may be smaller after the restart.
    for (is_established, worker) in [true, false]
        .into_iter()
        .flat_map(|it| (0..core.workers.worker_count()).map(move |worker| (it, worker)))
    {
        let selects = move |state: State| (state == State::Established) == is_established;
        core.workers
            .scan_table_in_steps(
                worker,
                move |engine, now, cursor| {
                    engine.shard_state.export_sessions(cursor, SLOTS_PER_STEP, selects, now)
                },
                |records| {
                    count += records.len();
                    records.iter().for_each(|record| writer.add(record, &names));
                },
            )
            .await?;
    }
    if count > 0 {
        let directory: &Path = &core.config.cluster.state_directory;
        create_directory_durably(directory, 0o700)?;
        // A slow disk must not prolong the downtime. The checksum reveals a file that a power cut has damaged.
        write_without_sync(&directory.join(FILE_NAME), &writer.finish(), Some(0o600))?;
    }
    Ok(count)
}

/// Reads and removes the file. Otherwise, a crash could bring back sessions that have ended since.
pub(super) fn take(config: &Config) -> Option<SavedSessions> {
    let path: PathBuf = config.cluster.state_directory.join(FILE_NAME);
    let metadata = path.symlink_metadata().ok()?;
    let read = || -> Result<SavedSessions, Box<dyn Error>> {
        let bytes = if metadata.is_file() && metadata.len() <= FILE_BYTES_MAX {
            std::fs::read(&path)
        } else {
            Ok(Vec::new())
        };
        remove_durably(&path)?;
        Ok(SavedSessions::open(bytes?, now_unix_ms())?)
    };
    read()
        .inspect_err(|error| tracing::warn!("ignoring the saved sessions in {}: {error}", path.display()))
        .ok()
}

/// Inserts the sessions into engines that have their policy and have not started yet.
pub(super) fn restore(
    saved: SavedSessions,
    names: &NameRegistry,
    config: &Config,
    engines: &mut [ReplicatedEngine],
) {
    let Some(policy) = engines.first().and_then(|it| it.engine.shard_state.policy()) else { return };
    // A packet may arrive before the groups have started. It would end a session whose NAT address is unknown.
    let port_named =
        |name: &str| config.ports.iter().position(|port| *port.name == *name).map(|it| PortId(it as u8));
    let addresses = Arc::new(VirtualAddresses::of_groups(policy.groups(), port_named));
    for ReplicatedEngine { engine, .. } in &mut *engines {
        engine.forwarder.set_virtual_addresses(&mut engine.shard_state, addresses.clone());
    }
    let (mut total, mut restored): (u64, u64) = (0, 0);
    let result = saved.for_each(names.clone(), |record| {
        let shard: u16 = engines[0].engine.shard_state.shard_of(&record.origin.tuple);
        total += 1;
        restored += u64::from(engines[usize::from(shard)].engine.shard_state.restore_session(record, Now(0)));
    });
    match result {
        Ok(()) => tracing::info!("restored {restored} of {total} saved sessions"),
        Err(error) => tracing::warn!("restored only {restored} saved sessions: {error}"),
    }
}

fn now_unix_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |it| it.as_millis() as u64)
}
