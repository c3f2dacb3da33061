//! Decides what it means that a zone has no `services`.
//!
//! Releases before 0.11.0 left such a zone open. It stays open in a *legacy* policy, so that an upgrade locks
//! nobody out. In every other policy, its list is empty. A VPN zone without a port needs no list: tunnels then reach
//! nothing on the node, and their peers can still ping the virtual addresses. A policy is a legacy policy if:
//!
//! 1. the node had it at its first start after the upgrade, or
//! 2. it omits a required key, and comes from a cluster, or the node has not yet moved to a complete policy.
//!
//! A policy that differs from an earlier one only in its WireGuard peers is of the same kind as that one,
//! although a peer decides whether its zone requires the key.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use tidegate_policy::secrets::redact;
use tidegate_policy::{is_vpn_zone, zones_without_services};
use tidegate_rules::PolicyFile;
use tidegate_sync::cluster::PolicyLog;
use tidegate_util::files::write_state_file;

const RECORD_FILE_NAME: &str = "services-omitted.json";
/// Maximum number of legacy texts in the record. The oldest is forgotten first.
const LEGACY_TEXTS_MAX: usize = PolicyLog::REVISIONS_MAX;
/// Maximum number of policies without peers in the record. The least recently active is forgotten first.
const PEERLESS_POLICIES_MAX: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PolicyOrigin {
    File,
    Cluster,
}

/// The contents of the record file. Hashes are SHA-256 in hexadecimal.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// True if the node has activated a policy that has all required keys, and has not returned to a legacy file.
    has_loaded_complete_policy: bool,
    legacy_texts: Vec<String>,
    peerless_policies: Vec<PeerlessPolicy>,
}

/// The kind of all policies that are equal except for their WireGuard peers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct PeerlessPolicy {
    sha256: String,
    is_legacy: bool,
}

/// The result of [`OmittedServices::resolve`].
#[derive(Debug, Default)]
pub(super) struct Resolution {
    /// The zones that omit a required key in a policy that is not a legacy policy.
    pub zones_with_unknown_services: BTreeSet<String>,
    is_complete: bool,
    legacy_file_sha256: Option<String>,
    peerless_policy: Option<PeerlessPolicy>,
}

/// What a node remembers about the policies that omit `services`.
#[derive(Debug, Default)]
pub(super) struct OmittedServices {
    record: Record,
    /// The zones of this node's ports.
    port_zones: BTreeSet<String>,
    /// True during the first start after the upgrade.
    is_upgrading: bool,
    /// Where the record is saved. `None` until the start has succeeded.
    record_path: Option<PathBuf>,
    is_saved: bool,
}

impl OmittedServices {
    /// Reads the record. Nothing is written before [`Self::finish_start`].
    pub(super) fn open(state_directory: &Path, port_zones: BTreeSet<String>, is_first_start: bool) -> Self {
        let path: PathBuf = state_directory.join(RECORD_FILE_NAME);
        let empty = OmittedServices { port_zones, ..OmittedServices::default() };
        match std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)) {
            Ok(record) => OmittedServices { record, is_saved: true, ..empty },
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                OmittedServices { is_upgrading: !is_first_start, ..empty }
            }
            Err(error) => {
                tracing::warn!(
                    "cannot read {}: {error}; set `services` in every zone that has an interface",
                    path.display()
                );
                empty
            }
        }
    }

    /// Saves the record, now and after every change. `stored_revisions` has the hashes of the revisions that
    /// this member has stored, oldest first.
    pub(super) fn finish_start(&mut self, state_directory: &Path, stored_revisions: &[[u8; 32]]) {
        if std::mem::take(&mut self.is_upgrading) {
            stored_revisions.iter().for_each(|sha256| self.record.add_legacy_text(to_hex(sha256)));
        }
        self.record_path = Some(state_directory.join(RECORD_FILE_NAME));
        self.save();
    }

    /// Gives each zone that lacks and needs `services` an empty list, unless `file` is a legacy policy. `sha256` is
    /// the hash of the text as it is stored.
    pub(super) fn resolve(
        &self,
        file: &mut PolicyFile,
        sha256: &[u8; 32],
        origin: PolicyOrigin,
    ) -> Resolution {
        if zones_without_services(file).next().is_none() {
            return Resolution { is_complete: true, ..Resolution::default() };
        }
        let incomplete_zones: BTreeSet<String> =
            zones_without_services(file).filter(|zone| !is_vpn_zone(file, zone)).map(str::to_owned).collect();
        let (is_complete, sha256): (bool, String) = (incomplete_zones.is_empty(), to_hex(sha256));
        let affects_port: bool = zones_without_services(file).any(|zone| self.port_zones.contains(zone));
        let predates_upgrade: bool = self.is_upgrading || self.record.legacy_texts.contains(&sha256);
        // Hashing parses the text again. Without a port, the kind of a policy affects no traffic, so a site that has
        // no legacy policy skips the work.
        let needs_hash: bool =
            affects_port || predates_upgrade || self.record.peerless_policies.iter().any(|it| it.is_legacy);
        let peerless_sha256: Option<String> = needs_hash.then(|| hash_without_peers(&file.text)).flatten();
        let relative: Option<&PeerlessPolicy> =
            self.record.peerless_policies.iter().find(|it| Some(&it.sha256) == peerless_sha256.as_ref());
        let may_be_incomplete: bool =
            origin == PolicyOrigin::Cluster || !self.record.has_loaded_complete_policy;
        let is_legacy: bool =
            predates_upgrade || relative.map_or(!is_complete && may_be_incomplete, |it| it.is_legacy);
        if !is_legacy {
            let needs_list = |zone: &str| incomplete_zones.contains(zone) || self.port_zones.contains(zone);
            for zone in file.zones.iter_mut().filter(|zone| needs_list(&zone.name)) {
                zone.permitted_host_services.get_or_insert_default();
            }
        }
        Resolution {
            zones_with_unknown_services: if is_legacy { BTreeSet::new() } else { incomplete_zones },
            is_complete,
            legacy_file_sha256: (is_legacy && origin == PolicyOrigin::File).then_some(sha256),
            peerless_policy: peerless_sha256.map(|sha256| PeerlessPolicy { sha256, is_legacy }),
        }
    }

    /// Records the resolution of a policy that becomes active.
    pub(super) fn remember(&mut self, resolution: &Resolution) {
        let before: Record = self.record.clone();
        // The rollback of a trial returns to a legacy policy, whose file the operator may edit as before.
        if resolution.is_complete || resolution.legacy_file_sha256.is_some() {
            self.record.has_loaded_complete_policy = resolution.is_complete;
        }
        if let Some(sha256) = &resolution.legacy_file_sha256 {
            self.record.add_legacy_text(sha256.clone());
        }
        if let Some(policy) = &resolution.peerless_policy {
            self.record.peerless_policies.retain(|it| it.sha256 != policy.sha256);
            push_bounded(&mut self.record.peerless_policies, policy.clone(), PEERLESS_POLICIES_MAX);
        }
        self.is_saved &= self.record == before;
        self.save();
    }

    /// Writes the record if it has changed. After a failure, the next activation tries again.
    fn save(&mut self) {
        let Some(path) = self.record_path.as_ref().filter(|_| !self.is_saved) else { return };
        let bytes = serde_json::to_vec(&self.record).map_err(std::io::Error::from);
        match bytes.and_then(|bytes| write_state_file(path, &bytes)) {
            Ok(()) => self.is_saved = true,
            Err(error) => tracing::warn!("cannot write {}: {error}", path.display()),
        }
    }
}

impl Record {
    fn add_legacy_text(&mut self, sha256: String) {
        if !self.legacy_texts.contains(&sha256) {
            push_bounded(&mut self.legacy_texts, sha256, LEGACY_TEXTS_MAX);
        }
    }
}

/// Appends `item`, and removes the first items if there are more than `len_max`.
fn push_bounded<T>(items: &mut Vec<T>, item: T, len_max: usize) {
    items.push(item);
    items.drain(..items.len().saturating_sub(len_max));
}

fn to_hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

/// Hashes a policy without its WireGuard peers, comments and layout. Secrets are redacted first, so that their
/// plain, encrypted and hidden forms are equal.
fn hash_without_peers(text: &str) -> Option<String> {
    let mut policy: toml::Table = redact(text).parse().ok()?;
    if let Some(wireguard) = policy.get_mut("wireguard").and_then(toml::Value::as_table_mut) {
        wireguard.remove("peer");
    }
    Some(to_hex(&Sha256::digest(serde_json::to_vec(&policy).ok()?)))
}
