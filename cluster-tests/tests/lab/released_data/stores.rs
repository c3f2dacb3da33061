//! Reads the Raft stores of a release without a daemon.

use std::net::Ipv4Addr;
use std::path::Path;

use argon2::{Argon2, PasswordHash, PasswordVerifier};
use ipnet::IpNet;
use raft::{GetEntriesContext, Storage as _};
use sha2::{Digest, Sha256};
use tidegate_policy::{check_committed_policy, secrets};
use tidegate_sync::cluster::lists::AddressLists;
use tidegate_sync::cluster::{ClusterState, Proposal, RevisionState};
use tidegate_sync::codec;
use tidegate_sync::format::Format;
use tidegate_sync::raft::{apply_log_tail_as_committed, decode_snapshot};
use tidegate_sync_net::pki::SecretSealer;
use tidegate_sync_net::store::RaftStore;

use super::{Release, read_text};

/// How a revision differs from the one before.
#[derive(Clone, Copy)]
enum Change {
    Adds(&'static str),
    Removes(&'static str),
    ReturnsTo(u32),
    /// A revision that was not confirmed in time.
    Expired,
}
use Change::{Adds, Expired, Removes, ReturnsTo};

/// The revisions from 2 on. Each release since 0.4.0 has repeated the history of its predecessor, and extended it.
const GROWING_HISTORY: [Change; 13] = [
    Adds("full_cone = true"),
    Adds("name = \"branch\""),
    Adds("name = \"ann-phone\""),
    Adds("syn_flood = 500"),
    Adds("name = \"backup\""),
    Removes("name = \"backup\""),
    Adds("[[virtual_service]]"),
    Removes("[[virtual_service]]"),
    Adds("balance = [\"inside\"]"),
    Adds("table = 4000000000"),
    Adds("displace_idle = \"50%\""),
    Adds("name = \"well-known\""),
    Removes("name = \"well-known\""),
];

/// Returns the revisions from 2 on. The last one is active.
fn history(release: &Release) -> &'static [Change] {
    match release.format {
        0 => &[Adds("heartbeat_interval_ms = 90"), ReturnsTo(1)],
        1 => &[Adds("[[user]]"), ReturnsTo(1), Adds("[[user]]")],
        5 => &[Adds("icmp_type"), Adds("[[user]]"), Expired, ReturnsTo(2)],
        format => &GROWING_HISTORY[..[3, 4, 6, 8, 9, 11, 13][usize::from(format) - 6]],
    }
}

/// Returns the state after the last entry of a member's store. Asserts that the snapshot and each entry encode to the
/// stored bytes again, which proves that decoding has lost nothing.
pub(super) fn replay(cluster_dir: &Path) -> ClusterState {
    let store = RaftStore::open_file(&cluster_dir.join("raft.redb")).unwrap();
    let snapshot = store.snapshot(0, 0).unwrap();
    let mut state = decode_snapshot(&snapshot).unwrap();
    // The state follows an eight-byte checksum.
    assert!(state.to_bytes() == snapshot.data[8..], "the snapshot in {cluster_dir:?}");
    let (first, end) = (state.applied_index + 1, store.last_index().unwrap() + 1);
    let entries = store.entries(first, end, None, GetEntriesContext::empty(false)).unwrap();
    for entry in &entries {
        let bytes = if entry.context.is_empty() { &entry.data } else { &entry.context };
        if !bytes.is_empty() {
            let (_, body) = Format::parse_header(bytes).unwrap();
            let proposal: Proposal = codec::decode::<_, { 16 << 20 }>(body).unwrap();
            assert!(codec::encode(&proposal) == body, "entry {} in {cluster_dir:?}", entry.index);
        }
    }
    apply_log_tail_as_committed(&mut state, &entries);
    state
}

/// Fails if a store loses anything, or if its entries lead to another state than before. Members replay their logs
/// from different snapshots, so their states would then differ.
pub(super) fn stores_open_whole(release: &Release) {
    let unpacked = release.unpack("cluster");
    let sealer = SecretSealer::new(&read_text(&unpacked.path().join("node1/cluster/ca.key"))).unwrap();
    for name in ["node1", "node2", "witness"] {
        let mut state = replay(&unpacked.path().join(name).join("cluster"));
        assert_eq!((state.name.as_str(), state.format), ("rel", Format(release.format)));
        let members: Vec<_> = state.members.values().map(|it| (it.name.as_str(), it.voter)).collect();
        assert_eq!(members, [("node1", true), ("node2", true), ("witness", true)]);
        assert_eq!(state.tokens.values().filter(|it| it.used_by_node_and_key_hash.is_none()).count(), 1);
        // Only the cluster of 0.3.0 has removed a stolen node, which replaced its CA.
        assert_eq!(state.removed_members.values().eq(["node3"]), release.format == 5);
        assert_eq!(state.ca_rotation.ca_sha256 != [0; 32], release.format == 5);
        assert_revisions(release, &state, &sealer);
        if release.format >= 6 {
            assert_lists_and_blocks(release, &state.address_lists);
        }
        // The members that stopped later have the empty entry of another election.
        state.applied_index = 0;
        let digest: String = state.digest()[..6].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(digest, release.digest, "the state of {name}");
    }
}

fn assert_revisions(release: &Release, state: &ClusterState, sealer: &SecretSealer) {
    let text = |number: u32| state.policy.get(number).unwrap().text.as_deref().unwrap();
    let unsealed = |number: u32| secrets::unseal(text(number), |secret| sealer.unseal(secret));
    for revision in state.policy.iter() {
        let number = revision.number;
        assert_eq!(Sha256::digest(text(number))[..], revision.sha256, "revision {number}");
        assert!(!unsealed(number).contains("sealed:"), "revision {number} keeps a sealed secret");
        let errors = check_committed_policy(&unsealed(number), "policy.toml").errors;
        assert!(errors.is_empty(), "revision {number}: {errors:?}");
        if [6, 7].contains(&number) {
            assert!(revision.comment.as_ref().is_some_and(|it| !it.is_empty()), "revision {number}");
        }
    }
    for (number, change) in (2..).zip(history(release)) {
        let is_as_stored = match *change {
            Adds(part) => text(number).contains(part) && !text(number - 1).contains(part),
            Removes(part) => !text(number).contains(part) && text(number - 1).contains(part),
            ReturnsTo(earlier) => text(number) == text(earlier),
            Expired => state.policy.get(number).unwrap().state == RevisionState::Expired,
        };
        assert!(is_as_stored, "revision {number}:\n{}", text(number));
    }
    assert_eq!(state.policy.active_revision().unwrap().number as usize, history(release).len() + 1);
    if release.format == 5 {
        // The password was sealed with the key of the CA that has since been replaced.
        assert!(text(3).contains("password = \"sealed:"));
        let policy = unsealed(3);
        let hash = policy.split('"').find(|it| it.starts_with("$argon2")).unwrap();
        Argon2::default().verify_password(b"pass-of-ann", &PasswordHash::new(hash).unwrap()).unwrap();
    }
}

fn assert_lists_and_blocks(release: &Release, stored: &AddressLists) {
    let entries =
        |list: &str| stored.lists[list].addresses().iter().map(IpNet::to_string).collect::<Vec<_>>();
    let scanners =
        ["192.0.2.10/31", "192.0.2.12/31", "198.51.100.0/24", "203.0.113.7/32", "2001:db8:bad::/48"];
    assert_eq!(entries("scanners"), scanners[if release.format == 6 { 2 } else { 0 }..]);
    assert_eq!(entries("mirrors"), ["192.0.2.64/30", "192.0.2.80/32"]);
    assert!(stored.lists["mirrors"].hosts.keys().eq(["deb.lab.example"]));
    if release.format >= 9 {
        let first = Ipv4Addr::new(100, 64, 0, 0).to_bits();
        let large = (first..first + 270_000).map(|bits| IpNet::V4(Ipv4Addr::from_bits(bits).into()));
        let prefixes = &stored.lists["large"].prefixes;
        assert!(
            prefixes.iter().copied().eq(large),
            "{} prefixes up to {:?}",
            prefixes.len(),
            prefixes.last()
        );
    }
    let blocks = stored.blocked_prefixes.values().map(|it| (it.prefix.to_string(), it.expires_unix_ms));
    assert_eq!(blocks.collect::<Vec<_>>(), [("10.81.1.66/32".to_owned(), None)]);
    assert_eq!(stored.removed_block_ids.len(), 1);
}
