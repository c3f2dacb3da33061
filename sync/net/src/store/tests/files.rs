//! Tests for the store's file: its permissions, its lock and its name.

use super::*;
use crate::store::StoreOpenError;
use std::os::unix::fs::PermissionsExt;

#[test]
fn store_file_is_locked_and_private() {
    // Fails without the lock, which would allow two daemons on one store, or if other users could modify the
    // stored votes.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    assert!(matches!(RaftStore::open_file(&path), Err(StoreOpenError::File { .. })));
    let mut store = RaftStore::create_file(&path, STORE_ID).unwrap();
    let mode = || std::fs::metadata(&path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(), 0o600);
    lifecycle_calls()[..3].iter().for_each(|call| call.run(&mut store).unwrap());
    let contents = read_contents(&store).unwrap();

    let error = RaftStore::open_file(&path).unwrap_err();
    assert!(matches!(error, StoreOpenError::Locked(_)), "{error}");
    assert!(error.to_string().contains("Stop the daemon"), "{error}");
    let error = RaftStore::create_file(&path, STORE_ID).unwrap_err();
    assert!(error.to_string().contains("exists"), "{error}");
    store.close().unwrap();

    for loose_mode in [0o640, 0o604, 0o660, 0o644] {
        std::fs::set_permissions(&path, PermissionsExt::from_mode(loose_mode)).unwrap();
        let error = RaftStore::open_file(&path).unwrap_err();
        assert!(matches!(error, StoreOpenError::InsecureMode(_)), "{error}");
        assert!(error.to_string().contains("chmod 600"), "{error}");
    }
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
    assert_eq!(read_contents(&RaftStore::open_file(&path).unwrap()).unwrap(), contents);
    let names: Vec<_> = std::fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
    assert_eq!(names, ["raft.redb"]);
}

#[test]
fn invalid_file_error_names_path_and_fix() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    for bytes in [vec![], b"tidegate".to_vec(), vec![0; 100_000]] {
        std::fs::write(&path, bytes).unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).unwrap();
        let error = RaftStore::open_file(&path).unwrap_err().to_string();
        assert!(error.contains("raft.redb") && error.contains("damaged"), "{error}");
        assert!(error.contains("cluster remove") && error.contains("new token"), "{error}");
    }
}

#[test]
fn interrupted_creation_can_be_retried() {
    // Fails if a leftover from an earlier attempt is treated as a store, or blocks the new attempt.
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("raft.redb");
    std::fs::write(dir.path().join("raft.redb.tidegate-new"), vec![1; 50_000]).unwrap();
    RaftStore::create_file(&path, STORE_ID).unwrap().close().unwrap();
    assert!(RaftStore::open_file(&path).unwrap().is_empty());
}
