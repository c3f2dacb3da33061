//! Tests for the identity files: their permissions, missing or mismatched files, and interrupted writes.

use super::*;
use crate::pki::{Ca, Csr, NodeKey};
use crate::store::RaftStore;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tidegate_sync::cluster::TokenId;

const CLUSTER: ClusterId = ClusterId([3; 16]);
const NOW_UNIX_S: u64 = 1_800_000_000;

fn test_identity(role: Role) -> MemberIdentity {
    MemberIdentity {
        cluster_id: CLUSTER,
        cluster_name: "east".to_owned(),
        node_id: NodeId(2),
        node_name: "fw2".to_owned(),
        role,
        addresses: vec!["10.0.0.2:7000".parse().unwrap(), "[fd00::2]:7000".parse().unwrap()],
        recovery_generation: 3,
        store_id: StoreId([9; 16]),
    }
}

/// Creates a complete member directory.
fn create_member_directory(path: &Path, role: Role) -> IdentityDirectory {
    let directory = IdentityDirectory::create(path).unwrap();
    let ca = Ca::create(CLUSTER, "east", NOW_UNIX_S).unwrap();
    let key_pem = ca.key_pem();
    directory.write_ca(ca.certificate(), (role == Role::Node).then_some(&key_pem)).unwrap();
    let key = NodeKey::generate().unwrap();
    let csr = Csr::from_der(&key.csr("fw2").unwrap()).unwrap();
    let certificate = ca.issue(&csr, NodeId(2), "fw2", NOW_UNIX_S, 1_000).unwrap();
    directory.write_certificate(&certificate, &key).unwrap();
    directory.write_identity(&test_identity(role)).unwrap();
    directory
}

fn file_mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
}

#[test]
fn identity_files_round_trip() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("some/where/tidegate");
    assert_eq!(IdentityDirectory::open(&path).unwrap(), None);
    let directory = create_member_directory(&path, Role::Node);
    assert_eq!(file_mode(&path), 0o700);
    assert_eq!(directory.identity().unwrap(), Some(test_identity(Role::Node)));
    assert_eq!(directory.credentials().unwrap().certificate.node(), NodeId(2));
    assert_eq!(directory.load_ca().unwrap().certificate().cluster(), CLUSTER);
    for (name, expected) in
        [("node.pem", 0o600), ("ca.key", 0o600), ("ca.pem", 0o644), ("identity.json", 0o600)]
    {
        assert_eq!(file_mode(&path.join(name)), expected, "{name}");
    }
    // The directory contains no other files.
    let mut names: Vec<_> = std::fs::read_dir(&path).unwrap().map(|e| e.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["ca.key", "ca.pem", "identity.json", "node.pem"]);
}

#[test]
fn loose_permissions_are_refused_with_fix() {
    // Fails if the permissions of any secret file are not checked.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("tidegate");
    let directory = create_member_directory(&path, Role::Node);
    directory.load_or_create_pending_join(TokenId([1; 8])).unwrap();
    for (name, loose_mode) in
        [("node.pem", 0o640), ("node.pem", 0o604), ("ca.key", 0o644), ("ca.key", 0o620), ("join.json", 0o644)]
    {
        set_mode(&path.join(name), loose_mode);
        let error = match name {
            "node.pem" => directory.credentials().map(drop),
            "ca.key" => {
                assert!(directory.check_ca_key_permissions().is_err(), "only noticed when it is to sign");
                directory.load_ca().map(drop)
            }
            _ => directory.load_or_create_pending_join(TokenId([1; 8])).map(drop),
        };
        let error = error.unwrap_err().to_string();
        assert!(error.contains(name) && error.contains(&format!("{loose_mode:o}")), "{error}");
        assert!(error.contains("chmod 600"), "{error}");
        set_mode(&path.join(name), 0o600);
    }
    set_mode(&path, 0o750);
    let error = IdentityDirectory::open(&path).unwrap_err().to_string();
    assert!(error.contains("750") && error.contains("chmod 700"), "{error}");
    let error = IdentityDirectory::create(&path).unwrap_err().to_string();
    assert!(error.contains("chmod 700"), "{error}");
}

#[test]
fn errors_name_missing_corrupt_or_mismatched_files() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("tidegate");
    let directory = create_member_directory(&path, Role::Node);
    let other = create_member_directory(&dir.path().join("other"), Role::Node);

    let read_file = |name: &str| std::fs::read(path.join(name)).unwrap();
    let (node, ca, key, json) =
        (read_file("node.pem"), read_file("ca.pem"), read_file("ca.key"), read_file("identity.json"));
    let write_file = |name: &str, bytes: &[u8]| {
        std::fs::write(path.join(name), bytes).unwrap();
        set_mode(&path.join(name), 0o600);
    };

    for name in ["node.pem", "ca.pem"] {
        let contents = read_file(name);
        std::fs::remove_file(path.join(name)).unwrap();
        let error = directory.credentials().unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("missing"), "{error}");
        write_file(name, &contents[..contents.len() / 3]);
        let error = directory.credentials().unwrap_err().to_string();
        assert!(error.contains(name) && error.contains("cannot be read"), "{error}");
        write_file(name, &contents);
    }
    // The file contains the key of another certificate.
    let (own_pem, other_credentials) =
        (String::from_utf8(node.clone()).unwrap(), other.credentials().unwrap());
    let certificate = own_pem.split_inclusive("-----END CERTIFICATE-----\n").next().unwrap();
    write_file("node.pem", (certificate.to_owned() + &other_credentials.key.pem()).as_bytes());
    let error = directory.credentials().unwrap_err().to_string();
    assert!(error.contains("restore the matching key"), "{error}");
    write_file("node.pem", &node);
    // The CA key belongs to another cluster with the same name.
    write_file("ca.key", &std::fs::read(other.path().join("ca.key")).unwrap());
    let error = directory.load_ca().unwrap_err().to_string();
    assert!(error.contains("ca.key") && error.contains("restore the matching key"), "{error}");
    write_file("ca.key", &key);
    write_file("ca.pem", &ca);

    let text = String::from_utf8(json).unwrap();
    for (from, to, expected) in [
        ("\"node\": 2", "\"node\": 7", "node 2 of cluster"),
        ("\"format\": 1", "\"format\": 2", "format version 2"),
        ("\"role\": \"node\"", "\"role\": \"king\"", "neither node nor witness"),
        ("0303", "03", "not a valid cluster ID"),
        ("{", "{\"more\": 1,", "unknown field"),
        ("}", "", "EOF"),
    ] {
        write_file("identity.json", text.replacen(from, to, 1).as_bytes());
        let error = directory.credentials().unwrap_err().to_string();
        assert!(error.contains(expected), "{from} -> {to}: {error}");
    }
    write_file("identity.json", text.as_bytes());
    directory.credentials().unwrap();
}

#[test]
fn repeated_join_reuses_key_and_store() {
    // Fails if the key is regenerated. The cluster would reject its own member as a second user of the token.
    let dir = tempfile::tempdir().unwrap();
    let directory = IdentityDirectory::create(&dir.path().join("t")).unwrap();
    let first = directory.load_or_create_pending_join(TokenId([1; 8])).unwrap();
    let again = directory.load_or_create_pending_join(TokenId([1; 8])).unwrap();
    assert_eq!(
        (first.private_key.public_key_sha256(), first.store_id),
        (again.private_key.public_key_sha256(), again.store_id)
    );
    let other = directory.load_or_create_pending_join(TokenId([2; 8])).unwrap();
    assert!(
        other.private_key.public_key_sha256() != first.private_key.public_key_sha256()
            && other.store_id != first.store_id
    );
    directory.remove_pending_join().unwrap();
    directory.remove_pending_join().unwrap();
    let after_finish = directory.load_or_create_pending_join(TokenId([2; 8])).unwrap();
    assert!(after_finish.private_key.public_key_sha256() != other.private_key.public_key_sha256());
}

#[test]
fn reissue_works_offline_after_expiry() {
    let dir = tempfile::tempdir().unwrap();
    let directory = create_member_directory(&dir.path().join("t"), Role::Node);
    let old = directory.credentials().unwrap();
    let much_later = NOW_UNIX_S + 10 * 365 * 86_400;
    let issued = reissue_node_certificate(&directory, much_later, 5_000).unwrap();
    let new = directory.credentials().unwrap();
    assert_eq!(new.certificate, issued);
    assert_eq!((issued.node(), issued.not_after_unix_s()), (NodeId(2), much_later + 5_000));
    assert_ne!(new.key.public_key_sha256(), old.key.public_key_sha256());
    assert_eq!(file_mode(&directory.path().join("node.pem")), 0o600);
}

#[test]
fn reissue_needs_stopped_daemon_and_ca_key() {
    let dir = tempfile::tempdir().unwrap();
    let directory = create_member_directory(&dir.path().join("t"), Role::Node);
    // Simulate a running daemon, which holds the store's lock.
    let locked_store = RaftStore::create_file(&directory.raft_store_path(), StoreId([9; 16])).unwrap();
    let before = directory.credentials().unwrap().certificate;
    let error = reissue_node_certificate(&directory, NOW_UNIX_S, 5_000).unwrap_err().to_string();
    assert!(error.contains("Stop the daemon"), "{error}");
    assert_eq!(directory.credentials().unwrap().certificate, before);
    drop(locked_store);
    reissue_node_certificate(&directory, NOW_UNIX_S, 5_000).unwrap();

    let witness = create_member_directory(&dir.path().join("w"), Role::Witness);
    let error = reissue_node_certificate(&witness, NOW_UNIX_S, 5_000).unwrap_err().to_string();
    assert!(error.contains("no CA key"), "{error}");
    let empty = IdentityDirectory::create(&dir.path().join("n")).unwrap();
    assert!(
        reissue_node_certificate(&empty, NOW_UNIX_S, 5_000)
            .unwrap_err()
            .to_string()
            .contains("identity.json is missing")
    );
}

#[test]
fn failed_write_keeps_old_file() {
    // Fails if files are overwritten in place.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    files::write_atomic(&path, b"old", 0o600).unwrap();
    // Block the temporary file's path with a directory, which cannot be unlinked.
    std::fs::create_dir(dir.path().join("file.tidegate-new")).unwrap();
    let error = files::write_atomic(&path, b"new", 0o600).unwrap_err().to_string();
    assert!(error.contains("cannot write"), "{error}");
    assert_eq!(files::read(&path, true).unwrap().unwrap(), b"old");
    std::fs::remove_dir(dir.path().join("file.tidegate-new")).unwrap();
    // A leftover from an earlier attempt, with permissions that are too loose.
    std::fs::write(dir.path().join("file.tidegate-new"), b"half").unwrap();
    files::write_atomic(&path, b"new", 0o600).unwrap();
    assert_eq!((files::read(&path, true).unwrap().unwrap(), file_mode(&path)), (b"new".to_vec(), 0o600));
    std::fs::write(&path, vec![0; (1 << 20) + 1]).unwrap();
    assert!(matches!(files::read(&path, true), Err(files::FileError::TooLarge { .. })));
}
