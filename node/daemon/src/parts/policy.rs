//! Reads, validates and compiles policies, and replaces the active policy atomically.

use arc_swap::{ArcSwap, ArcSwapOption};
use sha2::{Digest, Sha256};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;
use tidegate_api::files::read_utf8;
use tidegate_api::lock;
use tidegate_config::PortConfig;
use tidegate_config::policy::{CheckedPolicy, check, check_agreed, reveal};
use tidegate_dataplane::names::{AppId, Names, RuleId, ZoneId};
use tidegate_policy::diagnostic::Diagnostic;
use tidegate_policy::text::TextError;
use tidegate_rules::used_numbers::UsedNumbers;
use tidegate_rules::{CompileError, Policy, PolicyFile, TUNNEL_ZONE};
use tidegate_sync::replication::{LEARNED_MAX, NameTable};

/// Compiles a validated policy against an empty name table, as a newly started process would.
pub(crate) fn compiles(file: &PolicyFile) -> Result<Policy, tidegate_rules::CompileError> {
    tidegate_rules::compile(file, 0, &mut Names::default())
}

pub(crate) fn sha256(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}

/// Returns "zone a" or "zones a, b".
fn zone_list(names: &[&str]) -> String {
    format!("{} {}", if names.len() == 1 { "zone" } else { "zones" }, names.join(", "))
}

/// A policy that is or was active.
#[derive(Debug)]
pub(crate) struct PolicyInForce {
    /// The compiled policy.
    pub policy: Arc<Policy>,
    /// The validated policy file, for `policy show --effective`.
    pub file: PolicyFile,
    /// SHA-256 of the policy text.
    pub sha256: [u8; 32],
    /// The policy's origin: a file path or the cluster.
    pub source: String,
    /// The time of activation.
    pub loaded_at: SystemTime,
    pub warnings: Vec<Diagnostic>,
}

impl PolicyInForce {
    /// Returns a message that names the zones, other than tunnel zones, in which this node has no interface.
    /// Returns `None` if there are none, or on a witness, which has no interfaces.
    pub(crate) fn zones_without_port(&self, ports: &[PortConfig]) -> Option<String> {
        // Tunnel zones need no network interface.
        let peers = self.policy.wireguard().into_iter().flat_map(|it| &it.peers);
        let of_tunnels: BTreeSet<&str> =
            peers.map(|peer| &*peer.zone).chain(self.policy.gateway_place().map(|_| TUNNEL_ZONE)).collect();
        let zones =
            self.policy.zones().iter().map(|zone| &*zone.name).filter(|name| !of_tunnels.contains(name));
        let empty: Vec<&str> = zones.filter(|zone| !ports.iter().any(|port| port.zone == *zone)).collect();
        let says = || {
            format!(
                "this node has no interface in {0}, so rules for {0} match no traffic on this node",
                zone_list(&empty)
            )
        };
        (!empty.is_empty() && !ports.is_empty()).then(says)
    }

    /// Returns a message that names the zones that have an interface on this node and no `services`
    /// restriction, so that all of the node's services are reachable from them. Returns `None` if there are
    /// none.
    pub(crate) fn open_zones(&self, ports: &[PortConfig]) -> Option<String> {
        let has_port = |name: &str| ports.iter().any(|port| port.zone == *name);
        let zones = self.file.zones.iter().filter(|zone| zone.services.is_none() && has_port(&zone.name));
        let open: Vec<&str> = zones.map(|zone| &*zone.name).collect();
        let says = || {
            format!(
                "all network services on this node are reachable from {}; to restrict access, set the \
                 zone's `services` in the policy",
                zone_list(&open)
            )
        };
        (!open.is_empty()).then(says)
    }
}

/// The reason why a policy was not activated. The previous policy stays active.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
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
    Agreed(String),
    /// The policy would prevent clients that are connected to the node itself from reconnecting.
    #[error(
        "the new policy would lock out clients that are connected now: {0}. The active policy is \
         unchanged\n  help: allow each listed port in its zone's `services`, or pass `--yes` if the lockout \
         is intended"
    )]
    LocksOut(String),
    #[error("cannot read the policy {}: {source}", file.display())]
    Read { file: PathBuf, source: std::io::Error },
    /// The policy failed validation.
    #[error("the new policy ({from}) has errors; the active policy is unchanged")]
    Invalid {
        /// The file name or revision.
        from: String,
        /// The policy text.
        text: String,
        /// All findings, warnings included.
        findings: Vec<Diagnostic>,
    },
    #[error("the policy {from} cannot be compiled: {source}")]
    Compile {
        /// The file name or revision.
        from: String,
        source: tidegate_rules::CompileError,
    },
}

/// This node's active policy and name table, and the path of the policy file that a standalone node uses.
pub(crate) struct PolicyStore {
    path: Option<PathBuf>,
    current: ArcSwapOption<PolicyInForce>,
    names: ArcSwap<Names>,
    /// Serializes loads, and holds the last revision number assigned to a locally loaded policy.
    loading: Mutex<u32>,
}

impl PolicyStore {
    /// Creates a store with no active policy.
    pub(crate) fn new(path: Option<PathBuf>) -> Self {
        PolicyStore {
            path,
            current: ArcSwapOption::empty(),
            names: ArcSwap::from_pointee(Names::default()),
            loading: Mutex::new(0),
        }
    }

    pub(crate) fn path(&self) -> Option<&PathBuf> {
        self.path.as_ref()
    }

    /// Returns the active policy.
    pub(crate) fn current(&self) -> Option<Arc<PolicyInForce>> {
        self.current.load_full()
    }

    /// Returns the table of all known zone, rule and application names.
    pub(crate) fn names(&self) -> Arc<Names> {
        self.names.load_full()
    }

    /// Reads, validates and compiles the policy file, and makes it the active policy with the next revision
    /// number. The first load validates leniently, so that a node still starts after an upgrade. `may_follow`
    /// can veto the change. The caller must send the policy to the workers.
    pub(crate) fn load(
        &self,
        may_follow: impl FnOnce(Option<&PolicyFile>, &PolicyFile) -> Result<(), LoadError>,
    ) -> Result<Arc<PolicyInForce>, LoadError> {
        let file = self.path.as_ref().ok_or(LoadError::NoFile)?;
        let from = file.display().to_string();
        let text = read_utf8(file, tidegate_policy::FILE_BYTES_MAX).map_err(|error| match error {
            TextError::Read(source) => LoadError::Read { file: file.clone(), source },
            error => {
                let findings = vec![Diagnostic::of_text(&from, &error)];
                LoadError::Invalid { from: from.clone(), text: String::new(), findings }
            }
        })?;
        let mut count = lock(&self.loading);
        let mut checked = if *count == 0 { check_agreed(&from, &text) } else { check(&from, &text) };
        let mut whole = Cow::Borrowed(text.as_str());
        // Replace `hidden:` placeholders with the secrets from the active policy. With no active policy, a
        // placeholder is only a warning, because enforcing the rest is better than having no policy.
        if let Some(before) = self.current().filter(|_| checked.1.is_some()) {
            whole = reveal(&from, &text, Some(before.policy.source_text())).map_err(|findings| {
                LoadError::Invalid { from: from.clone(), text: text.clone(), findings }
            })?;
            if let Cow::Owned(whole) = &whole {
                checked.1 = check(&from, whole).1;
            }
        }
        if let Some(next) = &checked.1 {
            may_follow(self.current().as_ref().map(|policy| &policy.file), next)?;
        }
        let in_force = self.make((&from, &from), (&whole, sha256(&whole)), checked, *count + 1)?;
        *count += 1;
        Ok(in_force)
    }

    /// Validates and compiles a policy that the cluster committed, and makes it the active policy as
    /// `revision`. `sha256` is the hash of the committed text, and `source` is displayed as its origin.
    pub(crate) fn put(
        &self,
        revision: u32,
        sha256: [u8; 32],
        text: &str,
        source: &str,
    ) -> Result<Arc<PolicyInForce>, LoadError> {
        let _one_at_a_time = lock(&self.loading);
        let name = format!("revision {revision}");
        self.make((&name, source), (text, sha256), check_agreed(&name, text), revision)
    }

    /// Reactivates an earlier policy with the next revision number.
    pub(crate) fn restore(&self, before: &PolicyInForce) -> Result<Arc<PolicyInForce>, LoadError> {
        let mut count = lock(&self.loading);
        let (name, text) = ("rollback target", before.policy.source_text());
        let checked = check_agreed(name, text);
        let in_force = self.make((name, &before.source), (text, before.sha256), checked, *count + 1)?;
        *count += 1;
        Ok(in_force)
    }

    /// Frees the IDs of names and timeouts that neither the active policy nor any session uses.
    pub(crate) fn make_room(&self, sessions: &UsedNumbers) -> Result<(), CompileError> {
        let _one_at_a_time = lock(&self.loading);
        let mut in_force = Names::default();
        if let Some(policy) = self.current() {
            tidegate_rules::compile(&policy.file, 0, &mut in_force)?;
        }
        let mut names = Names::clone(&self.names.load());
        names.make_room(&in_force, sessions);
        self.names.store(Arc::new(names));
        Ok(())
    }

    /// Removes the active policy.
    pub(crate) fn withdraw(&self) {
        let _one_at_a_time = lock(&self.loading);
        self.current.store(None);
    }

    fn make(
        &self,
        (name, source): (&str, &str),
        (text, sha256): (&str, [u8; 32]),
        (findings, checked): CheckedPolicy,
        revision: u32,
    ) -> Result<Arc<PolicyInForce>, LoadError> {
        let from = || name.to_owned();
        let Some(file) = checked else {
            return Err(LoadError::Invalid { from: from(), text: text.to_owned(), findings });
        };
        let mut names = Names::clone(&self.names.load());
        let policy = tidegate_rules::compile(&file, revision, &mut names)
            .map_err(|source| LoadError::Compile { from: from(), source })?;
        let in_force = Arc::new(PolicyInForce {
            policy: Arc::new(policy),
            file,
            sha256,
            source: source.to_owned(),
            loaded_at: SystemTime::now(),
            warnings: findings,
        });
        self.names.store(Arc::new(names));
        self.current.store(Some(in_force.clone()));
        Ok(in_force)
    }
}

/// Assigns IDs to the zone, rule and application names received from a peer, one batch at a time. From the
/// first new name on, it holds the store's lock, so that no policy compilation or other batch can assign the
/// same ID.
///
/// One peer can add at most `LEARNED_MAX` names until unused IDs are next freed.
pub(crate) struct Learner<'a> {
    store: &'a PolicyStore,
    known: Arc<Names>,
    learned: u32,
    new: Option<(MutexGuard<'a, u32>, Names)>,
}

impl<'a> Learner<'a> {
    /// Starts a batch for a peer that has already added `learned` names.
    pub(crate) fn new(store: &'a PolicyStore, learned: u32) -> Self {
        Learner { store, known: store.names(), learned, new: None }
    }

    /// Publishes the new names. Returns the total number of names learned from the peer.
    pub(crate) fn keep(self) -> u32 {
        if let Some((_guard, names)) = self.new {
            self.store.names.store(Arc::new(names));
        }
        self.learned
    }

    /// Returns the name's ID, allocating one if needed, and whether the ID is new. Returns `None` if a limit
    /// is reached.
    fn number<T>(
        &mut self,
        find: impl Fn(&Names) -> Option<T>,
        add: impl FnOnce(&mut Names) -> Option<T>,
    ) -> Option<(T, bool)> {
        if let Some(id) = find(self.known()) {
            return Some((id, false));
        }
        if self.learned >= LEARNED_MAX {
            return None;
        }
        self.learned += 1;
        let new = self.new.get_or_insert_with(|| {
            let guard = lock(&self.store.loading);
            let names = Names::clone(&self.store.names.load());
            (guard, names)
        });
        add(&mut new.1).map(|id| (id, true))
    }
}

impl NameTable for Learner<'_> {
    fn zone(&mut self, name: &str) -> Option<(ZoneId, bool)> {
        self.number(|n| n.find_zone(name), |n| n.zone(name).ok())
    }

    fn rule(&mut self, name: &str) -> Option<(RuleId, bool)> {
        self.number(|n| n.find_rule(name), |n| n.rule(name).ok())
    }

    fn application(&mut self, name: &str) -> Option<(AppId, bool)> {
        self.number(|n| n.find_application(name), |n| n.application(name).ok())
    }

    fn known(&self) -> &Names {
        self.new.as_ref().map_or(&*self.known, |(_, names)| names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use tidegate_config::parse;

    const POLICY: &str = "[[zone]]\nname = \"a\"\n[[zone]]\nname = \"b\"\n[[zone]]\nname = \"c\"\n";

    #[test]
    fn zones_without_a_port_are_named() {
        // Without this message, an operator who renamed a zone in only one of the policy and node.toml would
        // look for the fault in the rules.
        let ports = |zones: &[&str]| {
            let port = |z: &&str| format!("[[port]]\nname = \"{z}\"\nzone = \"{z}\"\ninterface = \"{z}\"\n");
            let text = format!("policy = \"p\"\n{}", zones.iter().map(port).collect::<String>());
            parse(Path::new("/n.toml"), text).unwrap().ports
        };
        let in_force = PolicyStore::new(None).put(1, [0; 32], POLICY, "test").unwrap();
        let said = in_force.zones_without_port(&ports(&["b"])).unwrap();
        assert!(said.starts_with("this node has no interface in zones a, c, so"), "{said}");
        assert_eq!(in_force.zones_without_port(&ports(&["a", "b", "c"])), None);
        assert_eq!(in_force.zones_without_port(&[]), None);
    }

    #[test]
    fn a_policy_that_was_agreed_on_before_stays_in_force() {
        // Fails if a committed policy is validated as strictly as a new one, which would make an upgraded
        // node deny all traffic.
        assert!(check("p", "").1.is_none());
        assert!(PolicyStore::new(None).put(1, [0; 32], "", "test").is_ok());
    }

    #[test]
    fn a_node_starts_with_a_file_that_an_earlier_release_took() {
        // Strict validation at startup would keep a node from starting after an upgrade. Lenient validation
        // on reload would let an emptied file deny all traffic.
        let file = std::env::temp_dir().join(format!("tidegate-policy-{}", std::process::id()));
        std::fs::write(&file, "").unwrap();
        let store = PolicyStore::new(Some(file.clone()));
        let (started, reloaded) = (store.load(|_, _| Ok(())), store.load(|_, _| Ok(())));
        std::fs::remove_file(&file).unwrap();
        assert!(started.is_ok_and(|policy| !policy.warnings.is_empty()));
        assert!(reloaded.is_err());
    }
}
