//! Keeps two files up to date: the ports' memory, and the script from which `tidegate-services.service` restores the
//! nftables rules at boot.
//!
//! The script holds the last confirmed lists, because nothing rolls back an unconfirmed policy
//! while the daemon is down. Outdated rules could lock the operator out, so a script that cannot be replaced is
//! deleted.

use super::boot_table::{self, AddressSelectedPort};
use super::memory::PortMemory;
use super::table::{InterfaceMatch, NftTableInputs, PortRules, build_nat_guard_chain};
use super::{STARTUP_POLICY_WAIT_TIMEOUT, ZoneServicesStatus, member_addresses, node_ports};
use crate::core::NodeCore;
use crate::core::problems::ProblemRegistry;
use crate::policy::ActivePolicy;
use ipnet::IpNet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tidegate_config::{
    CLUSTER_DIRECTORY_DEFAULT, Config, InterfaceSelector, PORT_MEMORY_FILE_NAME, SAVED_SERVICES_FILE,
};
use tidegate_health::condition::Condition;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_util::files::{remove_durably, write_state_file};
use tidegate_util::lock;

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

/// Saves both files whenever they change. `has_unconfirmed_reload` returns true while the policy of a
/// standalone node awaits confirmation.
pub(crate) async fn save_rules_for_boot(
    core: Arc<NodeCore>,
    status: Arc<ZoneServicesStatus>,
    problems: Arc<ProblemRegistry>,
    has_unconfirmed_reload: impl Fn() -> bool,
) {
    let (script_file, memory_file) = (saved_rules_file(&core.config), port_memory_file(&core.config));
    let awaits_policy: bool = LocalClusterMember::is_member_directory(&core.config.cluster.state_directory);
    let mut policies = core.update_delivery.subscribe_policy();
    let (mut saved_memory, mut saved_inputs) = (None, None);
    loop {
        let policy: Option<Arc<ActivePolicy>> =
            status.remember_confirmed_policy(&core, &has_unconfirmed_reload);
        let has_no_policy: bool = core.policy.active_policy().is_none()
            && (!awaits_policy || core.clock.elapsed() >= STARTUP_POLICY_WAIT_TIMEOUT);
        let mut memory: PortMemory = lock(&status.memory).clone();
        let mut errors: Vec<String> = Vec::new();
        if let Some(file) = script_file.filter(|_| policy.is_some() || has_no_policy) {
            let inputs: SavedInputs = collect_saved_inputs(&core, &mut memory, policy.as_deref());
            if saved_inputs.as_ref() != Some(&inputs) {
                let result = run_blocking(|| save_script(file, &inputs, policy.as_deref()));
                saved_inputs = result.is_ok().then_some(inputs);
                errors.extend(result.err());
            }
        }
        if saved_memory.as_ref() != Some(&memory) {
            match run_blocking(|| save_memory(&memory_file, &memory)) {
                Err(message) if core.membership.cluster().is_some() => errors.push(message),
                // A standalone node always starts with its policy, and may run on a read-only file system.
                result => {
                    result.unwrap_or_else(|message| tracing::warn!("{message}"));
                    saved_memory = Some(memory);
                }
            }
        }
        problems.replace(Condition::ServicesNotSaved, &errors);
        tokio::select! {
            Ok(()) = policies.changed() => {}
            () = tokio::time::sleep(if errors.is_empty() { POLL_INTERVAL } else { RETRY_DELAY }) => {}
        }
    }
}

/// Returns the path of the ports' memory. It lies beside the script if there is one, where `port release` finds it.
pub(super) fn port_memory_file(config: &Config) -> PathBuf {
    let directory = saved_rules_file(config).and_then(Path::parent);
    directory.unwrap_or(&config.cluster.state_directory).join(PORT_MEMORY_FILE_NAME)
}

fn save_memory(file: &Path, memory: &PortMemory) -> Result<(), String> {
    let write = || -> std::io::Result<()> {
        let bytes: Vec<u8> = serde_json::to_vec(memory)?;
        if fs::read(file).is_ok_and(|saved| saved == bytes) { Ok(()) } else { write_state_file(file, &bytes) }
    };
    write().map_err(|error| format!("cannot save the ports' `services` in {}: {error}", file.display()))
}

fn save_script(file: &Path, inputs: &SavedInputs, policy: Option<&ActivePolicy>) -> Result<(), String> {
    let host_chains = boot_table::build_host_chains(&inputs.table, &inputs.address_selected_ports);
    let nat_guard = policy.and_then(|it| build_nat_guard_chain(&it.policy, &inputs.table));
    let script = boot_table::build_script(&inputs.table, nat_guard.as_deref(), host_chains.as_deref());
    match update_file(file, Some(&script)) {
        // A standalone node that permits everything may run on a read-only file system.
        Err(message) if host_chains.is_none() && !file.exists() => {
            tracing::warn!("{message}");
            Ok(())
        }
        result => result,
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

fn collect_saved_inputs(
    core: &NodeCore,
    memory: &mut PortMemory,
    policy: Option<&ActivePolicy>,
) -> SavedInputs {
    let (mut ports, mut address_selected_ports) = (Vec::new(), Vec::new());
    for (index, port) in core.config.ports.iter().enumerate() {
        let record = memory.record_mut(port);
        let last = record.interface.as_ref();
        let last_name: Option<&String> = last.map(|it| &it.name);
        let (name, selector): (Option<&String>, Option<IpNet>) = match &port.selector {
            InterfaceSelector::Interface(name) => (Some(name), None),
            InterfaceSelector::Address(address) => (last_name, Some(IpNet::from(*address))),
            InterfaceSelector::Prefix(prefix) => (last_name, Some(*prefix)),
        };
        let addresses = last.map(|it| it.addresses.clone()).unwrap_or_default();
        address_selected_ports.extend(selector.map(|selector| AddressSelectedPort {
            index,
            selector,
            addresses,
        }));
        ports.push(PortRules {
            zone: port.zone.clone(),
            interfaces: name.and_then(|it| InterfaceMatch::by_name(it)).into_iter().collect(),
            masters: last.and_then(|it| InterfaceMatch::by_name(it.master.as_ref()?)).into_iter().collect(),
            services: record.services_or_default(),
            accepts_advertisements: record.accepts_advertisements(port),
        });
    }
    let table = NftTableInputs {
        ports,
        member_addresses: member_addresses(core),
        node_ports: node_ports(core),
        ..NftTableInputs::default()
    };
    SavedInputs { policy_sha256: policy.map(|it| it.sha256), table, address_selected_ports }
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
