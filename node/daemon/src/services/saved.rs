//! Keeps the file up to date from which `tidegate-services.service` restores the nftables rules at boot.
//!
//! The file holds the rules of the last confirmed policy, because nothing rolls back an unconfirmed policy
//! while the daemon is down. Outdated rules could lock the operator out, so a file that cannot be replaced is
//! deleted.

use super::boot_table::{self, AddressSelectedPort};
use super::table::{NftTableInputs, build_nat_guard_chain};
use super::{STARTUP_POLICY_WAIT_TIMEOUT, collect_inputs_without_blocks};
use crate::core::NodeCore;
use crate::core::problems::ProblemRegistry;
use crate::policy::ActivePolicy;
use ipnet::IpNet;
use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidegate_config::{CLUSTER_DIRECTORY_DEFAULT, Config, InterfaceSelector, SAVED_SERVICES_FILE};
use tidegate_health::condition::Condition;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_util::files::{remove_durably, write_state_file};

/// Polling interval for confirmations and for changes to the interfaces and members.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Delay before retrying a failed save.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The inputs from which the file is generated.
#[derive(PartialEq)]
struct SavedInputs {
    policy_sha256: Option<[u8; 32]>,
    table: NftTableInputs,
    address_selected_ports: Vec<AddressSelectedPort>,
}

/// Saves the rules whenever they change. `has_unconfirmed_reload` returns true while the policy of a
/// standalone node awaits confirmation.
pub(crate) async fn save_rules_for_boot(
    core: Arc<NodeCore>,
    problems: Arc<ProblemRegistry>,
    has_unconfirmed_reload: impl Fn() -> bool,
) {
    let Some(file) = saved_rules_file(&core.config) else { return std::future::pending().await };
    let mut policies = core.update_delivery.subscribe_policy();
    let mut saved: Option<SavedInputs> = None;
    loop {
        tokio::select! {
            Ok(()) = policies.changed() => {}
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
        // A reload activates its policy before it records that the policy needs confirmation.
        let reload_guard: tokio::sync::MutexGuard<'_, ()> = core.policy_reload_lock.lock().await;
        let policy: Option<Arc<ActivePolicy>> = core.policy.active_policy();
        let is_final: bool = match (&policy, core.membership.cluster()) {
            (None, _) => core.clock.elapsed() >= STARTUP_POLICY_WAIT_TIMEOUT,
            (Some(_), None) => !has_unconfirmed_reload(),
            (Some(policy), Some(cluster)) => {
                cluster.subscribe_policy().borrow().as_ref().is_some_and(|committed| {
                    committed.text_sha256 == policy.sha256 && committed.confirm_deadline.is_none()
                })
            }
        };
        drop(reload_guard);
        let inputs: SavedInputs = SavedInputs {
            policy_sha256: policy.as_ref().map(|policy| policy.sha256),
            table: collect_inputs_without_blocks(&core),
            address_selected_ports: collect_address_selected_ports(&core),
        };
        if !is_final || saved.as_ref() == Some(&inputs) {
            continue;
        }
        let result: Result<(), String> = run_blocking(|| {
            let host_chains: Option<String> = policy.as_ref().and_then(|policy| {
                boot_table::build_host_chains(
                    &policy.policy_file,
                    &inputs.table,
                    &inputs.address_selected_ports,
                )
            });
            let nat_guard = policy.as_ref().and_then(|it| build_nat_guard_chain(&it.policy, &inputs.table));
            let script =
                boot_table::build_script(&inputs.table, nat_guard.as_deref(), host_chains.as_deref());
            match update_file(file, Some(&script)) {
                // A standalone node without `services` may run on a read-only file system.
                Err(message) if host_chains.is_none() && !file.exists() => {
                    tracing::warn!("{message}");
                    Ok(())
                }
                result => result,
            }
        });
        saved = result.is_ok().then_some(inputs);
        match result {
            Ok(()) => problems.mark_resolved(Condition::ServicesNotSaved),
            Err(message) => {
                problems.report(Condition::ServicesNotSaved, message);
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Deletes the rules that this machine saved as a firewall node. A witness has no zones, and would never
/// update them.
pub(crate) fn delete_saved_rules(config: &Config) {
    if let Some(Err(message)) = saved_rules_file(config).map(|file| update_file(file, None)) {
        tracing::warn!("{message}");
    }
}

/// Returns the file, or `None` if this daemon is not the machine's own firewall, as in a lab.
fn saved_rules_file(config: &Config) -> Option<&'static Path> {
    let systemd_directories: Option<std::ffi::OsString> = std::env::var_os("STATE_DIRECTORY");
    owns_default_directory(&config.cluster.state_directory, systemd_directories.as_deref())
        .then_some(Path::new(SAVED_SERVICES_FILE))
}

/// Returns true if `cluster.directory` or the systemd unit gives this daemon the default state directory.
/// The file's path cannot follow `cluster.directory`, because `node.toml` may be unreadable at boot.
fn owns_default_directory(cluster_directory: &Path, systemd_directories: Option<&OsStr>) -> bool {
    let default: &Path = Path::new(CLUSTER_DIRECTORY_DEFAULT);
    // The daemon resolves symlinks in `cluster.directory` at startup.
    cluster_directory == default
        || default.canonicalize().is_ok_and(|resolved| resolved == cluster_directory)
        || systemd_directories.is_some_and(|paths| std::env::split_paths(paths).any(|path| path == default))
}

fn collect_address_selected_ports(core: &NodeCore) -> Vec<AddressSelectedPort> {
    let update = core.kernel_mirror.subscribe_updates().borrow().clone();
    let ports = core.config.ports.iter().enumerate().filter_map(|(i, port)| {
        let selector: IpNet = match &port.selector {
            InterfaceSelector::Interface(_) => return None,
            InterfaceSelector::Address(address) => IpNet::from(*address),
            InterfaceSelector::Prefix(prefix) => *prefix,
        };
        let state = update.forwarding_state.ports.get(i);
        Some(AddressSelectedPort {
            zone: port.zone.clone(),
            selector,
            interface: state.and_then(|state| state.link.as_ref()).map(|link| link.name.clone()),
            addresses: state.iter().flat_map(|state| &state.addresses).map(IpNet::addr).collect(),
        })
    });
    ports.collect()
}

/// Replaces the file with `script`, or deletes it if `script` is `None`. The error is a message for the
/// operator.
fn update_file(file: &Path, script: Option<&str>) -> Result<(), String> {
    let delete = || {
        remove_durably(file).map_err(|error| {
            format!(
                "cannot delete the outdated `services` rules in {}: {error}. Delete the file, or a reboot \
                 restores them",
                file.display()
            )
        })
    };
    let Some(script) = script else { return delete() };
    // Skipping the write keeps a correct file when the daemon restarts on a full disk.
    if fs::read(file).is_ok_and(|saved| saved == script.as_bytes()) {
        return Ok(());
    }
    let Err(error) = write_state_file(file, script.as_bytes()) else { return Ok(()) };
    delete()?;
    Err(format!(
        "cannot save the nftables rules in {}: {error}. After a reboot, they do not protect this node \
         until the daemon has started",
        file.display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the rules of an earlier policy are left behind.
    #[test]
    fn file_is_replaced_and_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("state/services.nft");
        for script in [None, Some("first"), Some("second"), None] {
            update_file(&file, script).unwrap();
            assert_eq!(fs::read_to_string(&file).ok().as_deref(), script);
        }
    }

    /// Fails if outdated rules survive a failed save, or if current rules are lost on a full disk.
    #[test]
    fn failed_save_deletes_only_outdated_rules() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("services.nft");
        update_file(&file, Some("first")).unwrap();
        // A directory in place of the temporary file makes every write fail, even for root.
        fs::create_dir(dir.path().join("services.nft.tidegate-new")).unwrap();
        update_file(&file, Some("first")).unwrap();
        assert!(file.exists());
        assert!(update_file(&file, Some("second")).unwrap_err().starts_with("cannot save"));
        assert!(!file.exists());
    }

    /// Fails if a changed `cluster.directory` leaves outdated rules behind, or if a lab node overwrites the
    /// machine's rules.
    #[test]
    fn only_the_machines_daemon_saves_rules() {
        let (default, other) = (Path::new(CLUSTER_DIRECTORY_DEFAULT), Path::new("/srv/tidegate"));
        assert_eq!(Path::new(SAVED_SERVICES_FILE).parent(), Some(default));
        assert!(owns_default_directory(default, None));
        assert!(owns_default_directory(other, Some(OsStr::new("/var/lib/a:/var/lib/tidegate"))));
        assert!(!owns_default_directory(other, Some(OsStr::new("/var/lib/a"))));
        assert!(!owns_default_directory(other, None));
    }
}
