//! Reads, validates and compiles policies, and replaces the active policy atomically.
//!
//! [`PolicyStore`] holds the active policy and the table of zone, rule and application names, to which
//! [`PeerNameLearner`] adds the names in replicated sessions. [`commit_confirm`] tracks the unconfirmed
//! revision of a standalone node, and [`trial_record`] remembers it across restarts.
//! [`crate::core::delivery`] sends the active policy to the workers.
//! `omitted_services` decides what it means that a zone has no `services`.

pub(crate) mod commit_confirm;
mod omitted_services;
#[cfg(test)]
mod omitted_services_tests;
pub(crate) mod trial_record;

pub(crate) use omitted_services::PolicyOrigin;

use arc_swap::{ArcSwap, ArcSwapOption};
use omitted_services::{OmittedServices, Resolution};
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;
use tidegate_api::files::read_utf8;
use tidegate_config::policy::{
    CheckedPolicy, check_at_current_time, check_committed_policy, check_first_policy,
    fill_in_secret_placeholders,
};
use tidegate_config::{Config, PortConfig};
use tidegate_dataplane::names::{AppId, NameRegistry, RuleId, ZoneId};
use tidegate_policy::diagnostic::Diagnostic;
use tidegate_policy::text::TextError;
use tidegate_policy::{is_vpn_zone, zones_without_services};
use tidegate_rules::used_ids::UsedIds;
use tidegate_rules::{CompileError, Policy, PolicyFile, TUNNEL_ZONE};
use tidegate_sync::replication::{MAX_LEARNED_NAMES_PER_PEER, NameTable};
use tidegate_util::lock;
use trial_record::TrialRecord;

/// Compiles a validated policy against an empty name table, as a newly started process would.
pub(crate) fn compile_with_empty_name_registry(
    file: &PolicyFile,
) -> Result<Policy, tidegate_rules::CompileError> {
    tidegate_rules::compile(file, 0, &mut NameRegistry::default())
}

pub(crate) fn sha256(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}

/// Returns "zone a" or "zones a, b".
fn format_zone_list(names: &[&str]) -> String {
    format!("{} {}", if names.len() == 1 { "zone" } else { "zones" }, names.join(", "))
}

/// A policy that is or was active.
#[derive(Debug)]
pub(crate) struct ActivePolicy {
    /// The compiled policy.
    pub policy: Arc<Policy>,
    /// The validated policy file, for `policy show --effective`.
    pub policy_file: PolicyFile,
    /// SHA-256 of the policy text.
    pub sha256: [u8; 32],
    /// The policy's origin: a file path or the cluster.
    pub loaded_from: String,
    /// The time of activation.
    pub loaded_at: SystemTime,
    pub warnings: Vec<Diagnostic>,
    /// The zones that lack a required `services` key and are not open for that reason. Their list in
    /// `policy_file` is empty, and their ports keep their last confirmed list.
    pub zones_with_unknown_services: BTreeSet<String>,
}

impl ActivePolicy {
    /// Returns a message that names the zones, other than tunnel zones, in which this node has no interface.
    /// Returns `None` if there are none, or on a witness, which has no interfaces.
    pub(crate) fn describe_zones_without_port(&self, ports: &[PortConfig]) -> Option<String> {
        // Tunnel zones need no network interface.
        let peers = self.policy.wireguard().into_iter().flat_map(|it| &it.peers);
        let tunnel_zones: BTreeSet<&str> =
            peers.map(|peer| &*peer.zone).chain(self.policy.gateway_binding().map(|_| TUNNEL_ZONE)).collect();
        let zones =
            self.policy.zones().iter().map(|zone| &*zone.name).filter(|name| !tunnel_zones.contains(name));
        let zones_without_port: Vec<&str> =
            zones.filter(|zone| !ports.iter().any(|port| port.zone == *zone)).collect();
        let message = || {
            format!(
                "this node has no interface in {0}, so rules for {0} match no traffic on this node",
                format_zone_list(&zones_without_port)
            )
        };
        (!zones_without_port.is_empty() && !ports.is_empty()).then(message)
    }

    /// Returns a message that names the zones that lack a required `services` key, and the VPN zones whose
    /// interfaces on this node are open because they lack it. Returns `None` if there are none.
    pub(crate) fn describe_missing_services(&self, ports: &[PortConfig]) -> Option<String> {
        let file: &PolicyFile = &self.policy_file;
        let (mut open_vpn, open): (Vec<&str>, Vec<&str>) =
            zones_without_services(file).partition(|zone| is_vpn_zone(file, zone));
        open_vpn.retain(|zone| ports.iter().any(|port| port.zone == *zone));
        let unknown: Vec<&str> = self.zones_with_unknown_services.iter().map(String::as_str).collect();
        let open_effect: &str = "hosts on the interfaces there can reach every service on the node";
        let choices: &str = r#"`services = ["ssh", "ping"]`, `[]` for no service, or `["any"]` for all"#;
        let findings = [
            (open, open_effect, choices),
            (unknown, "the interfaces there keep their last confirmed list", choices),
            (
                open_vpn,
                open_effect,
                "`services` with only what VPN peers and clients may reach too, or `services = []`, which \
                 the next policy change otherwise implies",
            ),
        ];
        let messages: Vec<String> = findings
            .iter()
            .filter(|(zones, ..)| !zones.is_empty())
            .map(|(zones, effect, fix)| {
                format!(
                    "the policy sets no `services` for {}, so {effect}; add {fix}",
                    format_zone_list(zones)
                )
            })
            .collect();
        (!messages.is_empty()).then(|| messages.join("; "))
    }
}

/// The reason why a policy was not activated. The previous policy stays active.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PolicyLoadError {
    /// The configuration names no policy file.
    #[error(
        "node.toml specifies no policy file\n  help: set `policy` in node.toml, or make \
         this node a cluster member with `tidegate cluster init` or `tidegate cluster join`"
    )]
    NoFile,
    /// The node is a member of the named cluster, which supplies its policy.
    #[error(
        "this node is a member of cluster {0}, so its policy comes from the cluster and not from a \
         file\n  help: change the cluster's policy with `tidegate policy apply FILE`"
    )]
    ManagedByCluster(String),
    /// The node has been a member, as the marker at this path says, and is none now.
    #[error(
        "this node was a cluster member and has lost its state, so it ignores its policy file and denies all \
         traffic; join the cluster again (`tidegate cluster join TOKEN`), or, to enforce the file, check that it \
         is up to date, delete {} and restart the daemon",
        .0.display()
    )]
    FormerMember(PathBuf),
    #[error(
        "cannot save the confirmed policy in {}: {io_error}. The active policy is unchanged\n  help: \
         `--confirm-within` needs a writable state directory, or a restart would make the new policy permanent",
        file.display()
    )]
    TrialNotSaved { file: PathBuf, io_error: std::io::Error },
    #[error(
        "cannot remove {}: {io_error}. Nothing was changed\n  help: make the state directory writable, and \
         repeat the command; while that file exists, a restart would return to the earlier policy",
        file.display()
    )]
    TrialNotDeleted { file: PathBuf, io_error: std::io::Error },
    #[error(
        "cannot read {}: {io_error}\n  help: the policy file may contain a policy that was never confirmed; \
         check it, and then delete the unreadable file",
        file.display()
    )]
    TrialUnreadable { file: PathBuf, io_error: std::io::Error },
    /// The policy would prevent clients that are connected to the node itself from reconnecting.
    #[error(
        "the new policy would lock out clients that are connected now: {0}. The active policy is \
         unchanged\n  help: allow each listed port in its zone's `services`, or pass `--yes` if the lockout \
         is intended"
    )]
    WouldLockOutClients(String),
    /// The policy would replace a working WireGuard key with one that no node has.
    #[error(
        "no node has the private key for the new `public_key` in [wireguard]. The active policy is \
         unchanged\n  help: correct the key, or first install the new private key in the `wireguard_key` \
         file of every node. Pass `--yes` if you will install it later"
    )]
    WouldLoseWireGuardKey,
    #[error("cannot read the policy {}: {io_error}", file.display())]
    ReadFailed { file: PathBuf, io_error: std::io::Error },
    /// The policy failed validation.
    #[error("the new policy ({source_name}) has errors; the active policy is unchanged")]
    Invalid {
        /// The file name or revision.
        source_name: String,
        /// The policy text.
        text: String,
        /// All findings, warnings included.
        diagnostics: Vec<Diagnostic>,
    },
    #[error("the policy {source_name} cannot be compiled: {compile_error}")]
    CompileFailed {
        /// The file name or revision.
        source_name: String,
        compile_error: tidegate_rules::CompileError,
    },
}

/// This node's active policy and name table, and the path of the policy file that a standalone node uses.
pub(crate) struct PolicyStore {
    path: Option<PathBuf>,
    active_policy: ArcSwapOption<ActivePolicy>,
    name_registry: ArcSwap<NameRegistry>,
    /// Serializes loads, and holds the last revision number assigned to a locally loaded policy.
    last_local_revision_lock: Mutex<u32>,
    /// True if the node starts without any state, so that its policy file must have all required keys.
    is_first_start: bool,
    omitted_services: Mutex<OmittedServices>,
    /// The member's marker, if it existed at the start. The policy file is then ignored.
    member_marker: Option<PathBuf>,
}

/// The policy with which a standalone node starts.
pub(crate) struct StartupPolicy {
    pub active_policy: Arc<ActivePolicy>,
    /// The message for the operator if the last confirmed policy has taken the place of the file.
    pub rollback_notice: Option<String>,
}

/// What the operator must know while the policy file has a text that was never confirmed.
pub(crate) const UNCONFIRMED_FILE_ADVICE: &str = "A restart keeps the confirmed policy until the file changes, but \
    `tidegate policy reload` activates the file. Revert or correct the file, and reload it";

/// A checked policy whose zones without `services` have been resolved.
type ResolvedPolicy = (CheckedPolicy, Resolution);

impl PolicyStore {
    /// Creates a store with no active policy.
    pub(crate) fn new(path: Option<PathBuf>) -> Self {
        PolicyStore {
            path,
            active_policy: ArcSwapOption::empty(),
            name_registry: ArcSwap::from_pointee(NameRegistry::default()),
            last_local_revision_lock: Mutex::new(0),
            is_first_start: false,
            omitted_services: Mutex::default(),
            member_marker: None,
        }
    }

    /// Creates the store of a node that is starting. It writes nothing before [`Self::finish_start`].
    pub(crate) fn open(config: &Config, is_first_start: bool) -> Self {
        let port_zones: BTreeSet<String> = config.ports.iter().map(|port| port.zone.clone()).collect();
        let omitted = OmittedServices::open(&config.cluster.state_directory, port_zones, is_first_start);
        PolicyStore {
            is_first_start,
            omitted_services: Mutex::new(omitted),
            member_marker: Some(config.member_marker_path()).filter(|marker| marker.exists()),
            ..Self::new(config.policy.clone())
        }
    }

    /// Starts to record in the state directory which policies predate the upgrade. `stored_revisions` has the
    /// hashes of the revisions that this member has stored, oldest first.
    pub(crate) fn finish_start(&self, state_directory: &Path, stored_revisions: &[[u8; 32]]) {
        lock(&self.omitted_services).finish_start(state_directory, stored_revisions);
    }

    /// Gives the zones without `services` the meaning that they would have if `file` were activated. `sha256` is
    /// the hash of the text as it is stored.
    /// Returns the zones whose ports keep their current lists.
    pub(crate) fn resolve_omitted_services(
        &self,
        file: &mut PolicyFile,
        sha256: &[u8; 32],
        origin: PolicyOrigin,
    ) -> BTreeSet<String> {
        lock(&self.omitted_services).resolve(file, sha256, origin).zones_with_unknown_services
    }

    fn resolve(&self, mut checked: CheckedPolicy, sha256: &[u8; 32], origin: PolicyOrigin) -> ResolvedPolicy {
        let resolution =
            checked.1.as_mut().map(|file| lock(&self.omitted_services).resolve(file, sha256, origin));
        (checked, resolution.unwrap_or_default())
    }

    /// Returns the reason why a node that is not a member must not use its policy file.
    pub(crate) fn former_member_error(&self) -> Option<PolicyLoadError> {
        self.path.as_ref().and(self.member_marker.clone()).map(PolicyLoadError::FormerMember)
    }

    /// Returns the active policy.
    pub(crate) fn active_policy(&self) -> Option<Arc<ActivePolicy>> {
        self.active_policy.load_full()
    }

    /// Returns the table of all known zone, rule and application names.
    pub(crate) fn name_registry(&self) -> Arc<NameRegistry> {
        self.name_registry.load_full()
    }

    fn policy_path(&self) -> Result<&PathBuf, PolicyLoadError> {
        self.path.as_ref().ok_or(PolicyLoadError::NoFile)
    }

    pub(crate) fn read_policy_file(&self) -> Result<String, PolicyLoadError> {
        if let Some(error) = self.former_member_error() {
            return Err(error);
        }
        let file: &PathBuf = self.policy_path()?;
        read_utf8(file, tidegate_policy::FILE_BYTES_MAX).map_err(|error| match error {
            TextError::Read(io_error) => PolicyLoadError::ReadFailed { file: file.clone(), io_error },
            error => {
                let source_name: String = file.display().to_string();
                let diagnostics = vec![Diagnostic::from_text_error(&source_name, &error)];
                PolicyLoadError::Invalid { source_name, text: String::new(), diagnostics }
            }
        })
    }

    /// Activates the first policy of a node that is not a member, and writes nothing. Returns `None` if the node
    /// must wait for a cluster.
    pub(crate) fn load_at_start(
        &self,
        record: &TrialRecord,
    ) -> Result<Option<StartupPolicy>, PolicyLoadError> {
        if self.path.is_none() || self.member_marker.is_some() {
            return Ok(None);
        }
        let file_text: String = self.read_policy_file()?;
        let confirmed_text: Option<String> = record.replacement_for(&file_text)?;
        let active_policy =
            self.activate_file(confirmed_text.as_ref().unwrap_or(&file_text), |_, _| Ok(()))?;
        let rollback_notice: Option<String> = confirmed_text.map(|_| {
            format!(
                "the policy in {} was never confirmed, so the node starts with the last confirmed policy. \
                 {UNCONFIRMED_FILE_ADVICE}",
                active_policy.loaded_from
            )
        });
        Ok(Some(StartupPolicy { active_policy, rollback_notice }))
    }

    #[cfg(test)]
    pub(crate) fn load_and_activate(
        &self,
        check_change: impl FnOnce(Option<&PolicyFile>, &PolicyFile) -> Result<(), PolicyLoadError>,
    ) -> Result<Arc<ActivePolicy>, PolicyLoadError> {
        self.activate_file(&self.read_policy_file()?, check_change)
    }

    /// Validates and compiles the text of the policy file, and makes it the active policy with the next revision
    /// number. The first load validates leniently, so that a node still starts after an upgrade. `check_change`
    /// can veto the change. The caller must send the policy to the workers.
    pub(crate) fn activate_file(
        &self,
        text: &str,
        check_change: impl FnOnce(Option<&PolicyFile>, &PolicyFile) -> Result<(), PolicyLoadError>,
    ) -> Result<Arc<ActivePolicy>, PolicyLoadError> {
        let source_name: String = self.policy_path()?.display().to_string();
        let mut last_revision = lock(&self.last_local_revision_lock);
        let (diagnostics, mut parsed): CheckedPolicy = match *last_revision {
            0 if self.is_first_start => check_first_policy(&source_name, text),
            0 => check_committed_policy(&source_name, text),
            _ => check_at_current_time(&source_name, text),
        };
        let mut full_text = Cow::Borrowed(text);
        // Replace `hidden:` placeholders with the secrets from the active policy. With no active policy, a
        // placeholder is only a warning, because enforcing the rest is better than having no policy.
        if let Some(before) = self.active_policy().filter(|_| parsed.is_some()) {
            full_text = fill_in_secret_placeholders(&source_name, text, Some(before.policy.source_text()))
                .map_err(|diagnostics| PolicyLoadError::Invalid {
                    source_name: source_name.clone(),
                    text: text.to_owned(),
                    diagnostics,
                })?;
            if let Cow::Owned(full_text) = &full_text {
                parsed = check_at_current_time(&source_name, full_text).1;
            }
        }
        let text_sha256: [u8; 32] = sha256(&full_text);
        let resolved: ResolvedPolicy = self.resolve((diagnostics, parsed), &text_sha256, PolicyOrigin::File);
        if let ((_, Some(next)), _) = &resolved {
            check_change(self.active_policy().as_ref().map(|policy| &policy.policy_file), next)?;
        }
        let active_policy = self.compile_and_activate(
            &source_name,
            &source_name,
            &full_text,
            text_sha256,
            resolved,
            *last_revision + 1,
        )?;
        *last_revision += 1;
        Ok(active_policy)
    }

    /// Validates and compiles a policy that the cluster committed, and makes it the active policy as
    /// `revision`. `sha256` is the hash of the committed text, and `source` is displayed as its origin.
    pub(crate) fn activate_committed(
        &self,
        revision: u32,
        sha256: [u8; 32],
        text: &str,
        source: &str,
    ) -> Result<Arc<ActivePolicy>, PolicyLoadError> {
        let _load_guard = lock(&self.last_local_revision_lock);
        let name = format!("revision {revision}");
        let resolved = self.resolve(check_committed_policy(&name, text), &sha256, PolicyOrigin::Cluster);
        self.compile_and_activate(&name, source, text, sha256, resolved, revision)
    }

    /// Compiles a committed revision without activating it. The IDs of its new names exist only in the result.
    pub(crate) fn compile_committed(&self, revision: u32, text: &str) -> Option<Arc<Policy>> {
        let (_, file) = check_committed_policy(&format!("revision {revision}"), text);
        let mut names = NameRegistry::clone(&self.name_registry.load());
        tidegate_rules::compile(&file?, revision, &mut names).ok().map(Arc::new)
    }

    /// Reactivates an earlier policy with the next revision number.
    pub(crate) fn reactivate(&self, previous: &ActivePolicy) -> Result<Arc<ActivePolicy>, PolicyLoadError> {
        let mut last_revision = lock(&self.last_local_revision_lock);
        let (name, text) = ("rollback target", previous.policy.source_text());
        let resolved = self.resolve(check_committed_policy(name, text), &previous.sha256, PolicyOrigin::File);
        let active_policy = self.compile_and_activate(
            name,
            &previous.loaded_from,
            text,
            previous.sha256,
            resolved,
            *last_revision + 1,
        )?;
        *last_revision += 1;
        Ok(active_policy)
    }

    /// Frees the IDs of names and timeouts that neither the active policy nor any session uses.
    pub(crate) fn free_unused_ids(&self, used_by_sessions: &UsedIds) -> Result<(), CompileError> {
        let _load_guard = lock(&self.last_local_revision_lock);
        let mut active_names = NameRegistry::default();
        if let Some(policy) = self.active_policy() {
            tidegate_rules::compile(&policy.policy_file, 0, &mut active_names)?;
        }
        let mut names = NameRegistry::clone(&self.name_registry.load());
        names.free_unused_ids(&active_names, used_by_sessions);
        self.name_registry.store(Arc::new(names));
        Ok(())
    }

    /// Removes the active policy.
    pub(crate) fn clear_active_policy(&self) {
        let _load_guard = lock(&self.last_local_revision_lock);
        self.active_policy.store(None);
    }

    /// Compiles a validated policy and makes it the active one. `name` identifies the policy in error messages,
    /// and `source` is displayed as its origin. The caller must hold `last_local_revision_lock`.
    fn compile_and_activate(
        &self,
        name: &str,
        source: &str,
        text: &str,
        sha256: [u8; 32],
        resolved: ResolvedPolicy,
        revision: u32,
    ) -> Result<Arc<ActivePolicy>, PolicyLoadError> {
        let ((diagnostics, file), resolution): ResolvedPolicy = resolved;
        let source_name = || name.to_owned();
        let Some(policy_file) = file else {
            return Err(PolicyLoadError::Invalid {
                source_name: source_name(),
                text: text.to_owned(),
                diagnostics,
            });
        };
        let mut names = NameRegistry::clone(&self.name_registry.load());
        let policy =
            tidegate_rules::compile(&policy_file, revision, &mut names).map_err(|compile_error| {
                PolicyLoadError::CompileFailed { source_name: source_name(), compile_error }
            })?;
        lock(&self.omitted_services).remember(&resolution);
        let active_policy = Arc::new(ActivePolicy {
            policy: Arc::new(policy),
            policy_file,
            sha256,
            loaded_from: source.to_owned(),
            loaded_at: SystemTime::now(),
            warnings: diagnostics,
            zones_with_unknown_services: resolution.zones_with_unknown_services,
        });
        self.name_registry.store(Arc::new(names));
        self.active_policy.store(Some(active_policy.clone()));
        Ok(active_policy)
    }
}

/// Assigns IDs to the zone, rule and application names received from a peer, one batch at a time. From the
/// first new name on, it holds the store's lock, so that no policy compilation or other batch can assign the
/// same ID.
///
/// One peer can add at most `MAX_LEARNED_NAMES_PER_PEER` names until unused IDs are next freed.
pub(crate) struct PeerNameLearner<'a> {
    policy_store: &'a PolicyStore,
    published_names: Arc<NameRegistry>,
    learned_name_count: u32,
    lock_and_unpublished_names: Option<(MutexGuard<'a, u32>, NameRegistry)>,
}

impl<'a> PeerNameLearner<'a> {
    /// Starts a batch for a peer that has already added `learned_name_count` names.
    pub(crate) fn new(policy_store: &'a PolicyStore, learned_name_count: u32) -> Self {
        PeerNameLearner {
            policy_store,
            published_names: policy_store.name_registry(),
            learned_name_count,
            lock_and_unpublished_names: None,
        }
    }

    /// Publishes the new names. Returns the total number of names learned from the peer.
    pub(crate) fn publish_and_count_learned_names(self) -> u32 {
        if let Some((_guard, names)) = self.lock_and_unpublished_names {
            self.policy_store.name_registry.store(Arc::new(names));
        }
        self.learned_name_count
    }

    /// Returns the name's ID, allocating one if needed, and whether the ID is new. Returns `None` if a limit
    /// is reached.
    fn find_or_allocate_id<T>(
        &mut self,
        find: impl Fn(&NameRegistry) -> Option<T>,
        add: impl FnOnce(&mut NameRegistry) -> Option<T>,
    ) -> Option<(T, bool)> {
        if let Some(id) = find(self.names()) {
            return Some((id, false));
        }
        if self.learned_name_count >= MAX_LEARNED_NAMES_PER_PEER {
            return None;
        }
        self.learned_name_count += 1;
        let pending = self.lock_and_unpublished_names.get_or_insert_with(|| {
            let guard = lock(&self.policy_store.last_local_revision_lock);
            let names = NameRegistry::clone(&self.policy_store.name_registry.load());
            (guard, names)
        });
        add(&mut pending.1).map(|id| (id, true))
    }
}

impl NameTable for PeerNameLearner<'_> {
    fn intern_zone(&mut self, name: &str) -> Option<(ZoneId, bool)> {
        self.find_or_allocate_id(|n| n.find_zone(name), |n| n.intern_zone(name).ok())
    }

    fn intern_rule(&mut self, name: &str) -> Option<(RuleId, bool)> {
        self.find_or_allocate_id(|n| n.find_rule(name), |n| n.intern_rule(name).ok())
    }

    fn intern_application(&mut self, name: &str) -> Option<(AppId, bool)> {
        self.find_or_allocate_id(|n| n.find_application(name), |n| n.intern_application(name).ok())
    }

    fn names(&self) -> &NameRegistry {
        self.lock_and_unpublished_names.as_ref().map_or(&*self.published_names, |(_, names)| names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_config::parse;

    const THREE_ZONE_POLICY: &str =
        "[[zone]]\nname = \"a\"\n[[zone]]\nname = \"b\"\n[[zone]]\nname = \"c\"\n";

    #[test]
    fn zones_without_port_are_reported() {
        // Without this message, an operator who renamed a zone in only one of the policy and node.toml would
        // look for the fault in the rules.
        let ports = |zones: &[&str]| {
            let port = |z: &&str| format!("[[port]]\nname = \"{z}\"\nzone = \"{z}\"\ninterface = \"{z}\"\n");
            let text = format!("policy = \"p\"\n{}", zones.iter().map(port).collect::<String>());
            parse(Path::new("/n.toml"), text).unwrap().ports
        };
        let active_policy =
            PolicyStore::new(None).activate_committed(1, [0; 32], THREE_ZONE_POLICY, "test").unwrap();
        let message = active_policy.describe_zones_without_port(&ports(&["b"])).unwrap();
        assert!(message.starts_with("this node has no interface in zones a, c, so"), "{message}");
        assert_eq!(active_policy.describe_zones_without_port(&ports(&["a", "b", "c"])), None);
        assert_eq!(active_policy.describe_zones_without_port(&[]), None);
    }

    #[test]
    fn committed_policy_is_validated_leniently() {
        // Fails if a committed policy is validated as strictly as a new one, which would make an upgraded
        // node deny all traffic.
        assert!(check_at_current_time("p", "").1.is_none());
        assert!(PolicyStore::new(None).activate_committed(1, [0; 32], "", "test").is_ok());
    }

    #[test]
    fn validation_is_lenient_only_at_startup() {
        // Strict validation at startup would keep a node from starting after an upgrade. Lenient validation
        // on reload would let an emptied file deny all traffic.
        let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
        std::fs::write(&file, "").unwrap();
        let store = PolicyStore::new(Some(file.to_path_buf()));
        let (started, reloaded) =
            (store.load_and_activate(|_, _| Ok(())), store.load_and_activate(|_, _| Ok(())));
        assert!(started.is_ok_and(|policy| !policy.warnings.is_empty()));
        assert!(reloaded.is_err());
    }
}
