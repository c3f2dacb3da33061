//! Keeps the sessions of a standalone node, or of a cluster's last running node, across a clean restart.

use super::last_stop;
use crate::core::NodeCore;
use crate::replication::NodeReplicationState;
use futures::FutureExt;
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
use tidegate_sync::replication::PeerNameTable;
use tidegate_sync::replication::saved_sessions::{SavedSessions, SessionFileWriter};
use tidegate_sync_net::blocking::run_blocking;
use tidegate_util::files::{create_directory_durably, remove_durably, write_without_sync};
use tidegate_workers::replicated_engine::ReplicatedEngine;
use tokio::task::JoinSet;

const FILE_NAME: &str = "sessions";
const FILE_BYTES_MAX: u64 = 4 << 30;
const SLOTS_PER_STEP: u32 = 8_192;
const LAST_RANK: u8 = 2;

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
    for (rank, worker) in
        (0..=LAST_RANK).flat_map(|it| (0..core.workers.worker_count()).map(move |worker| (it, worker)))
    {
        let selects = move |state: State| rank_in_file(state) == rank;
        core.workers
            .scan_table_in_steps(
                worker,
                move |engine, now, cursor| {
                    engine.shard_state.replica_reader().export_sessions(cursor, SLOTS_PER_STEP, selects, now)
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

/// Established connections come first, because the table may be smaller after the restart. Finished ones come last,
/// because another session may have their NAT port by now.
fn rank_in_file(state: State) -> u8 {
    match state {
        State::Established => 0,
        State::Closed | State::Reset => LAST_RANK,
        _ => 1,
    }
}

/// Reads the file, and removes it only if it is unusable.
pub(super) fn read(config: &Config) -> Option<SavedSessions> {
    let path: PathBuf = config.cluster.state_directory.join(FILE_NAME);
    let metadata = path.symlink_metadata().ok()?;
    let open = || -> Result<SavedSessions, Box<dyn Error>> {
        let is_plausible: bool = metadata.is_file() && metadata.len() <= FILE_BYTES_MAX;
        Ok(SavedSessions::open(if is_plausible { std::fs::read(&path)? } else { Vec::new() }, now_unix_ms())?)
    };
    open()
        .inspect_err(|error| {
            tracing::warn!("ignoring the saved sessions in {}: {error}", path.display());
            drop(remove_durably(&path));
        })
        .ok()
}

/// Removes the file, and returns true on success. Only then may its sessions be restored, or a crash could bring
/// back those that have ended since.
fn remove(config: &Config) -> bool {
    let path: PathBuf = config.cluster.state_directory.join(FILE_NAME);
    remove_durably(&path)
        .inspect_err(|error| tracing::warn!("ignoring the saved sessions in {}: {error}", path.display()))
        .is_ok()
}

/// Reads and removes the file.
pub(super) fn take(config: &Config) -> Option<SavedSessions> {
    read(config).filter(|_| remove(config))
}

/// Restores or discards a member's sessions in the background. The node is not in sync until then.
pub(super) fn spawn_member_restore(
    core: Arc<NodeCore>,
    replication: Arc<NodeReplicationState>,
    mut saved: SavedSessions,
    tasks: &mut JoinSet<()>,
) {
    replication.expect_restore();
    let peers = last_stop::read_peers(&core.config.cluster.state_directory, saved.incarnation);
    let restore = async move {
        let restorable: Result<(), String> =
            replication.wait_until_restorable(&core, saved.downtime_ms, peers.as_deref()).await;
        if !replication.begin_restore() {
            return;
        }
        let is_removed = run_blocking(|| remove(&core.config));
        if let Err(reason) = restorable {
            tracing::info!("discarding the saved sessions: {reason}");
        } else if is_removed {
            let mut restored: usize = 0;
            let result = replication.insert_saved_sessions(&mut saved, &mut restored).await;
            log_restore(result, restored, saved.read_count);
        }
        replication.finish_restore(saved.read_count);
    };
    // The daemon stops when one of `tasks` ends.
    tasks.spawn(restore.then(|()| std::future::pending()).boxed());
}

/// Inserts the sessions into engines that have their policy and have not started yet.
pub(super) fn restore(
    mut saved: SavedSessions,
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
    // Names that the policy lacks get IDs that it does not use.
    let mut names = PeerNameTable { names: &mut names.clone(), learned_name_count: &mut 0 };
    let mut restored: usize = 0;
    let mut insert = || -> Result<(), String> {
        while let Some(batch) = saved.next_batch(&mut names, Now(0)).map_err(|error| error.to_string())? {
            for record in &batch {
                let shard: usize = engines[0].engine.shard_state.shard_of(&record.origin.tuple).into();
                restored += usize::from(engines[shard].engine.shard_state.restore_session(record, Now(0)));
            }
        }
        Ok(())
    };
    log_restore(insert(), restored, saved.read_count);
}

fn log_restore(result: Result<(), String>, restored: usize, total: usize) {
    match result {
        Ok(()) => tracing::info!("restored {restored} of {total} saved sessions"),
        Err(error) => tracing::warn!("restored only {restored} saved sessions: {error}"),
    }
}

fn now_unix_ms() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |it| it.as_millis() as u64)
}
