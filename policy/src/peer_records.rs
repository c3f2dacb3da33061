//! Records which WireGuard peers came from a file, and which keys were revoked.
//!
//! The records are comment lines at the end of the committed policy, so they need no cluster format, do not move
//! any line, and expire together with an unconfirmed revision. Only the daemon writes them: it removes them from
//! every text that it receives or shows. They list the peers from files rather than the added ones, so a peer that
//! an older release has added counts as added.

use crate::origin::{origin_headers, without_origin_headers};
use crate::peer_range::wireguard_peer_ranges;
use crate::peer_tables::{PeerTable, peer_tables};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeSet;
use tidegate_rules::PublicKey;

/// Number of revoked keys that are remembered. A further revocation forgets the oldest one.
pub const REVOKED_KEYS_MAX: usize = 16_384;

/// Distinguishes empty records from a text whose records an older release has dropped.
const HEADER: &str = "# tidegate peer records";
const FROM_FILE_PREFIX: &str = "# tidegate peer from a file: ";
const REVOKED_PREFIX: &str = "# tidegate peer revoked: ";

/// How a new policy treats the WireGuard peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PeerMode {
    /// A file. It must have the peers that commands have added, unless it is an export that had them.
    #[default]
    File,
    /// A file that may remove any peer (`--remove-peers`), or into which the client has copied the peers to keep.
    RemovePeers,
    /// An edited copy of the active policy. Its new peers count as added by a command.
    Edit,
    /// Like `edit`, and admits revoked keys again (`gateway add-peer`).
    Admit,
    /// Like `edit`, and revokes the keys that it removes (`gateway remove-peer`).
    Revoke,
    /// The policy of a backup. Its revoked peers are omitted.
    Restore,
}

impl PeerMode {
    pub fn is_default(&self) -> bool {
        *self == PeerMode::File
    }
}

/// A proposed policy, and what is known about its origin.
#[derive(Clone, Copy)]
pub struct PeerChange<'a> {
    pub text: &'a str,
    pub mode: PeerMode,
    /// The keys that stay added although `text` has them: those that `--keep-peers` has appended to the file, and
    /// the added ones of an exported revision.
    pub kept: &'a [PublicKey],
    /// If `text` is an export of this cluster, the exported revision. Empty if that is no longer stored.
    pub exported: Option<&'a str>,
}

/// The names of the peers that stop a change.
#[derive(PartialEq, Eq, Debug)]
pub enum PeerRefusal {
    Revoked(Vec<String>),
    WouldRemoveAdded(Vec<String>),
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PeerRecords {
    from_file: BTreeSet<PublicKey>,
    /// Oldest first.
    revoked: Vec<PublicKey>,
}

impl PeerRecords {
    /// Returns `None` if `text` has no records.
    pub fn read(text: &str) -> Option<PeerRecords> {
        let keys = |prefix: &'static str| text.lines().filter_map(move |line| parse_key(line, prefix));
        (text.contains(HEADER) && text.lines().any(|line| line == HEADER)).then(|| PeerRecords {
            from_file: keys(FROM_FILE_PREFIX).collect(),
            revoked: keys(REVOKED_PREFIX).collect(),
        })
    }

    /// Gives each peer of `text` the origin that it has in the first of the `stored` policies with records that
    /// has its key. `stored` is ordered newest first.
    #[must_use]
    pub fn with_latest_origins<'a>(
        mut self,
        text: &str,
        stored: impl Iterator<Item = &'a str>,
    ) -> PeerRecords {
        let mut undecided: BTreeSet<PublicKey> = peer_keys(text);
        for policy in stored {
            if undecided.is_empty() {
                break;
            }
            let Some(records) = PeerRecords::read(policy) else { continue };
            for key in peer_keys(policy).into_iter().filter(|key| undecided.remove(key)) {
                if records.from_file.contains(&key) {
                    self.from_file.insert(key);
                } else {
                    self.from_file.remove(&key);
                }
            }
        }
        self
    }

    /// Drops the records that contradict the peers of `text`, as after a change through an older release.
    #[must_use]
    pub fn matched_to(mut self, text: &str) -> PeerRecords {
        let keys: BTreeSet<PublicKey> = peer_keys(text);
        self.from_file.retain(|key| keys.contains(key));
        self.revoked.retain(|key| !keys.contains(key));
        self
    }

    #[must_use]
    pub fn with_revocations_of(self, other: &PeerRecords) -> PeerRecords {
        PeerRecords { revoked: other.revoked.clone(), ..self }
    }

    pub fn has_same_revocations(&self, other: &PeerRecords) -> bool {
        self.revoked == other.revoked
    }

    /// Returns the keys in `text` that no applied file has contained.
    pub fn added_keys(&self, text: &str) -> Vec<PublicKey> {
        peer_keys(text).difference(&self.from_file).copied().collect()
    }

    /// Returns `text`, which must have no records, followed by these records.
    pub fn append_to(&self, text: &str) -> String {
        let from_file = self.from_file.iter().map(|key| format!("{FROM_FILE_PREFIX}{key}\n"));
        let revoked = self.revoked.iter().map(|key| format!("{REVOKED_PREFIX}{key}\n"));
        format!("{text}\n{HEADER}\n{}", from_file.chain(revoked).collect::<String>())
    }

    /// Returns `text` without the peers whose keys are revoked, and the names of those peers.
    pub fn omit_revoked(&self, text: &str) -> (String, Vec<String>) {
        let names: Vec<String> = self.revoked_names(&peer_tables(text));
        let omitted: BTreeSet<&str> = names.iter().map(String::as_str).collect();
        let (mut rest, mut copied_up_to): (String, usize) = (String::new(), 0);
        for range in wireguard_peer_ranges(text, |name| omitted.contains(name)) {
            rest.push_str(&text[copied_up_to..range.start.max(copied_up_to)]);
            copied_up_to = range.end;
        }
        (rest + &text[copied_up_to..], names)
    }

    fn revoked_names(&self, peers: &[PeerTable]) -> Vec<String> {
        let revoked: BTreeSet<&PublicKey> = self.revoked.iter().collect();
        names_with_key(peers, |key| revoked.contains(key))
    }

    /// Returns the records after `change` has replaced the policy `active`, to which these records belong.
    pub fn after(&self, active: &str, change: PeerChange<'_>) -> Result<PeerRecords, PeerRefusal> {
        let (old_peers, new_peers) = (peer_tables(active), peer_tables(change.text));
        let revived: Vec<String> = self.revoked_names(&new_peers);
        if !revived.is_empty() && change.mode != PeerMode::Admit {
            return Err(PeerRefusal::Revoked(revived));
        }
        let (old, new) = (keys_of(&old_peers), keys_of(&new_peers));
        let mut next: PeerRecords = self.clone();
        match change.mode {
            PeerMode::File | PeerMode::RemovePeers => {
                let exported: BTreeSet<PublicKey> = peer_keys(change.exported.unwrap_or_default());
                let lost: Vec<String> = names_with_key(&old_peers, |key| {
                    [&new, &self.from_file, &exported].iter().all(|keys| !keys.contains(key))
                });
                if !lost.is_empty() && change.mode == PeerMode::File {
                    return Err(PeerRefusal::WouldRemoveAdded(lost));
                }
                // An export has the active peers because the cluster wrote them, so the deployed file may not.
                let copied = change.kept.iter().chain(old.iter().filter(|_| change.exported.is_some()));
                next.from_file.extend(new.difference(&copied.copied().collect()));
            }
            PeerMode::Edit | PeerMode::Admit => {}
            PeerMode::Revoke => next.revoked.extend(old.difference(&new)),
            PeerMode::Restore => {
                let saved: PeerRecords = PeerRecords::read(change.text).unwrap_or_default();
                let mut known: BTreeSet<PublicKey> = self.revoked.iter().copied().collect();
                let older = saved.revoked.into_iter().filter(|key| known.insert(*key));
                next.revoked = older.chain(next.revoked).collect();
                next.from_file = saved.from_file;
            }
        }
        next.from_file.retain(|key| new.contains(key));
        next.revoked.retain(|key| !new.contains(key));
        next.revoked.drain(..next.revoked.len().saturating_sub(REVOKED_KEYS_MAX));
        Ok(next)
    }
}

/// Returns revision 1 of a cluster that is founded with the policy file `text`, with its peers recorded as from a
/// file. Returns `None` if `text` needs no change: it has no peers, has the records of a backup, or is an export,
/// whose peers may have been added by commands.
pub fn with_founding_records(text: &str) -> Option<String> {
    let records: PeerRecords = PeerRecords { from_file: peer_keys(text), revoked: Vec::new() };
    let is_from_cluster: bool = PeerRecords::read(text).is_some() || origin_headers(text).next().is_some();
    (!is_from_cluster && !records.from_file.is_empty())
        .then(|| records.append_to(&without_peer_records(text)))
}

/// Returns `text` without its records. This reverses [`PeerRecords::append_to`] exactly.
pub fn without_peer_records(text: &str) -> Cow<'_, str> {
    if ![HEADER, FROM_FILE_PREFIX, REVOKED_PREFIX].iter().any(|start| text.contains(start)) {
        return Cow::Borrowed(text);
    }
    let mut rest: String = text.split_inclusive('\n').filter(|line| !is_record(line)).collect();
    if text.lines().next_back().is_some_and(is_record) && !rest.ends_with("\r\n") {
        rest.pop();
    }
    Cow::Owned(rest)
}

fn is_record(line: &str) -> bool {
    let line: &str = line.trim_end_matches(['\r', '\n']);
    line == HEADER || parse_key(line, FROM_FILE_PREFIX).or_else(|| parse_key(line, REVOKED_PREFIX)).is_some()
}

fn parse_key(line: &str, prefix: &str) -> Option<PublicKey> {
    line.strip_prefix(prefix)?.parse().ok()
}

fn peer_keys(text: &str) -> BTreeSet<PublicKey> {
    keys_of(&peer_tables(text))
}

fn keys_of(peers: &[PeerTable]) -> BTreeSet<PublicKey> {
    peers.iter().filter_map(PeerTable::key).collect()
}

fn names_with_key(peers: &[PeerTable], is_wanted: impl Fn(&PublicKey) -> bool) -> Vec<String> {
    let wanted = peers.iter().filter(|peer| peer.key().is_some_and(|key| is_wanted(&key)));
    wanted.map(|peer| peer.name.clone()).collect()
}

/// Returns `text` without the comments that Tidegate writes: the origin headers and the peer records.
pub fn without_reserved_comments(text: &str) -> Cow<'_, str> {
    match without_origin_headers(text) {
        Cow::Borrowed(text) => without_peer_records(text),
        Cow::Owned(text) => Cow::Owned(without_peer_records(&text).into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::origin::ExportOrigin;

    fn key(letter: char) -> PublicKey {
        PublicKey([letter as u8; 32])
    }

    /// Returns a policy with one peer for each letter.
    fn policy(peers: &str) -> String {
        let table = |it| format!("\n[[wireguard.peer]]\nname = \"{it}\"\npublic_key = \"{}\"\n", key(it));
        format!("[wireguard]\n{}", peers.chars().map(table).collect::<String>())
    }

    fn records(from_file: &str, revoked: &str) -> PeerRecords {
        PeerRecords {
            from_file: from_file.chars().map(key).collect(),
            revoked: revoked.chars().map(key).collect(),
        }
    }

    fn change(text: &str, mode: PeerMode) -> PeerChange<'_> {
        PeerChange { text, mode, kept: &[], exported: None }
    }

    /// The active policy has `f` from a file and `a` from a command, and `r` is revoked.
    fn apply(change: PeerChange<'_>) -> Result<PeerRecords, PeerRefusal> {
        records("f", "r").after(&policy("fa"), change)
    }

    #[test]
    fn each_mode_updates_the_records() {
        let lost = || Err(PeerRefusal::WouldRemoveAdded(vec!["a".into()]));
        let revoked = || Err(PeerRefusal::Revoked(vec!["r".into()]));
        for (peers, mode, expected) in [
            ("an", PeerMode::File, Ok(records("an", "r"))),
            ("f", PeerMode::File, lost()),
            ("f", PeerMode::RemovePeers, Ok(records("f", "r"))),
            ("far", PeerMode::File, revoked()),
            ("far", PeerMode::RemovePeers, revoked()),
            ("far", PeerMode::Edit, revoked()),
            ("fn", PeerMode::Edit, Ok(records("f", "r"))),
            ("far", PeerMode::Admit, Ok(records("f", ""))),
            ("a", PeerMode::Revoke, Ok(records("", "rf"))),
        ] {
            assert_eq!(apply(change(&policy(peers), mode)), expected, "{peers} {mode:?}");
        }
    }

    /// Fails if a new name evades a revocation, or if a file's peer displaces an added one of the same name.
    #[test]
    fn key_identifies_a_peer() {
        let renamed: String = policy("far").replace("\"r\"", "\"x\"");
        assert_eq!(apply(change(&renamed, PeerMode::File)), Err(PeerRefusal::Revoked(vec!["x".into()])));
        let displaced: String = policy("fn").replace("\"n\"", "\"a\"");
        assert!(matches!(apply(change(&displaced, PeerMode::File)), Err(PeerRefusal::WouldRemoveAdded(_))));
    }

    /// Fails if `--keep-peers` or an edited export lets the next deployment delete an added peer.
    #[test]
    fn copied_peers_stay_added() {
        let (both, only_f) = (policy("fa"), policy("f"));
        let kept = PeerChange { kept: &[key('a')], ..change(&both, PeerMode::File) };
        assert_eq!(apply(kept), Ok(records("f", "r")));
        let export = |text: &str, exported: &str| {
            apply(PeerChange { exported: Some(exported), ..change(text, PeerMode::File) })
        };
        assert_eq!(export(&policy("fan"), &both), Ok(records("fn", "r")));
        assert_eq!(export(&only_f, &both), Ok(records("f", "r")));
        assert!(export(&only_f, &only_f).is_err());
    }

    /// Fails if a file can forge records, or if a backup loses its own or those of the cluster.
    #[test]
    fn only_a_backup_brings_records() {
        let text: String = records("n", "ax").append_to(&policy("n"));
        assert_eq!(apply(change(&text, PeerMode::RemovePeers)), Ok(records("n", "r")));
        assert_eq!(apply(change(&text, PeerMode::Restore)), Ok(records("n", "axr")));
    }

    /// Fails if the file that founded a rebuilt cluster overrides the backup's origins or revocations.
    #[test]
    fn restore_takes_the_records_of_the_backup() {
        let backup: String = records("f", "s").append_to(&policy("fa"));
        let restored = records("fas", "").after(&policy("fas"), change(&backup, PeerMode::Restore));
        assert_eq!(restored, Ok(records("f", "s")));
    }

    /// Fails if a cluster that is founded with a backup or an export lets a deployment delete added peers.
    #[test]
    fn only_a_plain_file_gets_founding_records() {
        assert_eq!(with_founding_records(&policy("fa")), Some(records("fa", "").append_to(&policy("fa"))));
        let export: String = format!("{}\n{}", ExportOrigin { revision: 3, cluster: "edge" }, policy("fa"));
        for text in [records("f", "r").append_to(&policy("fa")), export, policy("")] {
            assert_eq!(with_founding_records(&text), None, "{text}");
        }
    }

    /// Fails if a peer that was deleted from the file returns as an added one, or an older record wins.
    #[test]
    fn latest_record_of_a_key_decides() {
        let stored = [
            policy("fal"),
            records("f", "").append_to(&policy("fa")),
            records("al", "").append_to(&policy("al")),
        ];
        let merged =
            records("ao", "r").with_latest_origins(&policy("falno"), stored.iter().map(String::as_str));
        assert_eq!(merged, records("flo", "r"));
    }

    /// Fails if applying a file again would count as a change, or if the removal joins two lines.
    #[test]
    fn records_leave_the_text_intact() {
        for text in ["a = 1", "a = 1\n", "a = 1\r\n", "a = 1\n\n", "# tidegate peer revoked: soon\n"] {
            let stored: String = records("f", "sr").append_to(text);
            assert_eq!(PeerRecords::read(&stored), Some(records("f", "sr")));
            assert_eq!((PeerRecords::read(text), &*without_peer_records(&stored)), (None, text));
        }
        assert_eq!(without_peer_records(&(records("f", "").append_to("a") + "b\n")), "a\nb\n");
    }

    #[test]
    fn revoked_peers_are_omitted() {
        let (text, names) = records("", "rs").omit_revoked(&policy("arsb"));
        assert_eq!((text, names.concat()), (policy("ab"), "rs".to_owned()));
    }

    #[test]
    fn oldest_revocation_is_forgotten() {
        let mut full: PeerRecords = records("", "o");
        full.revoked.resize(REVOKED_KEYS_MAX, key('r'));
        let next: PeerRecords = full.after(&policy("a"), change(&policy(""), PeerMode::Revoke)).unwrap();
        assert_eq!((next.revoked.len(), next.revoked[0]), (REVOKED_KEYS_MAX, key('r')));
        assert_eq!(next.revoked.last(), Some(&key('a')));
    }
}
