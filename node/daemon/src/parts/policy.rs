//! The policy in force: read, checked, compiled, swapped as a whole.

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

/// Whether a checked policy can be compiled in a process that has seen no other.
///
/// # Errors
/// Why not.
pub(crate) fn compiles(file: &PolicyFile) -> Result<Policy, tidegate_rules::CompileError> {
    tidegate_rules::compile(file, 0, &mut Names::default())
}

/// SHA-256 of a policy's text.
pub(crate) fn sha256(text: &str) -> [u8; 32] {
    Sha256::digest(text.as_bytes()).into()
}

/// Returns "zone a" or "zones a, b".
fn zone_list(names: &[&str]) -> String {
    format!("{} {}", if names.len() == 1 { "zone" } else { "zones" }, names.join(", "))
}

/// One policy that is or was in force.
#[derive(Debug)]
pub(crate) struct PolicyInForce {
    /// Compiled.
    pub policy: Arc<Policy>,
    /// As checked: for `policy show --effective`.
    pub file: PolicyFile,
    /// SHA-256 of its text.
    pub sha256: [u8; 32],
    /// Where it came from: a file, or the cluster.
    pub source: String,
    /// When it came in force.
    pub loaded_at: SystemTime,
    /// Warnings about it.
    pub warnings: Vec<Diagnostic>,
}

impl PolicyInForce {
    /// Says which zones none of a node's ports is in. A witness has no ports, and nothing to say.
    pub(crate) fn zones_without_port(&self, ports: &[PortConfig]) -> Option<String> {
        // Tunnels have no port of a device.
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

    /// Says which zones of a node's ports reach all that listens on it.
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

/// Why a policy did not come in force. The one before stays.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// The configuration names no file.
    #[error(
        "node.toml specifies no policy file\n  help: set `policy` in node.toml, or make \
         this node a cluster member with `tidegate cluster init` or `tidegate cluster join`"
    )]
    NoFile,
    /// The node is a member of a cluster, whose policy counts.
    #[error(
        "this node is a member of cluster {0}, so its policy comes from the cluster and not from a \
         file\n  help: change the cluster's policy with `tidegate policy apply FILE`"
    )]
    Agreed(String),
    /// Who is connected to the node itself could not come again.
    #[error(
        "the new policy would lock out clients that are connected now: {0}. The active policy is \
         unchanged\n  help: allow each listed port in its zone's `services`, or pass `--yes` if the lockout \
         is intended"
    )]
    LocksOut(String),
    /// The file cannot be read.
    #[error("cannot read the policy {}: {source}", file.display())]
    Read {
        /// The file.
        file: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// The file has errors.
    #[error("the new policy ({from}) has errors; the active policy is unchanged")]
    Invalid {
        /// The file, or which revision.
        from: String,
        /// Its text.
        text: String,
        /// All findings, warnings included.
        findings: Vec<Diagnostic>,
    },
    /// It could not be compiled.
    #[error("the policy {from} cannot be compiled: {source}")]
    Compile {
        /// The file, or which revision.
        from: String,
        /// Why.
        source: tidegate_rules::CompileError,
    },
}

/// The policy in force on this node, and the file that it comes from while the node is in no cluster.
pub(crate) struct PolicyStore {
    path: Option<PathBuf>,
    current: ArcSwapOption<PolicyInForce>,
    names: ArcSwap<Names>,
    /// One load at a time; revisions of the file count up.
    loading: Mutex<u32>,
}

impl PolicyStore {
    /// A store for that file; nothing is in force yet.
    pub(crate) fn new(path: Option<PathBuf>) -> Self {
        PolicyStore {
            path,
            current: ArcSwapOption::empty(),
            names: ArcSwap::from_pointee(Names::default()),
            loading: Mutex::new(0),
        }
    }

    /// The policy file.
    pub(crate) fn path(&self) -> Option<&PathBuf> {
        self.path.as_ref()
    }

    /// The policy in force.
    pub(crate) fn current(&self) -> Option<Arc<PolicyInForce>> {
        self.current.load_full()
    }

    /// Names of all zones, rules and applications so far.
    pub(crate) fn names(&self) -> Arc<Names> {
        self.names.load_full()
    }

    /// Reads, checks and compiles the file, and makes it the one in force here, under the next number.
    /// Handing it to the workers is the caller's part, and it may refuse what would follow the one in force.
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
        // With nothing in force a hidden hash is only warned about: all else is better in force than nothing.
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

    /// Checks and compiles a policy that was agreed on elsewhere, and makes it the one in force here,
    /// under that revision. `sha256` is of the text as it was agreed on, `source` is shown as where it comes from.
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

    /// Puts an earlier policy in force again, under the next number.
    pub(crate) fn restore(&self, before: &PolicyInForce) -> Result<Arc<PolicyInForce>, LoadError> {
        let mut count = lock(&self.loading);
        let (name, text) = ("rollback target", before.policy.source_text());
        let checked = check_agreed(name, text);
        let in_force = self.make((name, &before.source), (text, before.sha256), checked, *count + 1)?;
        *count += 1;
        Ok(in_force)
    }

    /// Frees the numbers of names and timeouts that neither the policy in force nor a session uses.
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

    /// Nothing is in force any more.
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

/// Gives numbers to names that come from elsewhere, a batch at a time. While it has new ones no policy is
/// compiled, and no other batch read: numbers are handed out once.
///
/// What one peer can make this process remember is bounded.
pub(crate) struct Learner<'a> {
    store: &'a PolicyStore,
    known: Arc<Names>,
    learned: u32,
    new: Option<(MutexGuard<'a, u32>, Names)>,
}

impl<'a> Learner<'a> {
    /// For names of a peer from which so many were learned before.
    pub(crate) fn new(store: &'a PolicyStore, learned: u32) -> Self {
        Learner { store, known: store.names(), learned, new: None }
    }

    /// Makes the new ones known to everybody. Returns how many were learned from the peer so far.
    pub(crate) fn keep(self) -> u32 {
        if let Some((_guard, names)) = self.new {
            self.store.names.store(Arc::new(names));
        }
        self.learned
    }

    /// The name's number as this process knows it, or a new one; and whether it is new.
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
        // Say nothing, and a zone that was renamed in one of two files is looked for in the rules.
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
        // Check it like a new one, and a node that was upgraded denies everything.
        assert!(check("p", "").1.is_none());
        assert!(PolicyStore::new(None).put(1, [0; 32], "", "test").is_ok());
    }

    #[test]
    fn a_node_starts_with_a_file_that_an_earlier_release_took() {
        // Check it like a new one, and a node does not come back from its upgrade. Check no file like a new one, and a
        // reload of an emptied one denies everything.
        let file = std::env::temp_dir().join(format!("tidegate-policy-{}", std::process::id()));
        std::fs::write(&file, "").unwrap();
        let store = PolicyStore::new(Some(file.clone()));
        let (started, reloaded) = (store.load(|_, _| Ok(())), store.load(|_, _| Ok(())));
        std::fs::remove_file(&file).unwrap();
        assert!(started.is_ok_and(|policy| !policy.warnings.is_empty()));
        assert!(reloaded.is_err());
    }
}
