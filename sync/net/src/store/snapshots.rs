//! Snapshot tests for the encoding of the Raft store's records and header. The rest of the file format
//! belongs to redb.

use super::record::{SNAPSHOT_CHUNK_BYTES, SnapshotInfo, StoreRecordKind, StoreState, prepend_checksum};
use super::storage::{CommitMarker, FailStopStorage};
use redb::backends::FileBackend;
use tidegate_snapshots::Snapshot;
use tidegate_sync::cluster::StoreId;
use tidegate_sync::codec::encode;

#[test]
fn snapshot_of_store_records() {
    let (mut snapshot, id) = (Snapshot::new("bytes-store"), StoreId([1; 16]));
    let compacted = SnapshotInfo { index: 6, term: 7, conf_state: vec![8], size_bytes: 9 };
    let state = StoreState {
        store: Some(id),
        transaction_seq: 2,
        term: 3,
        voted_for: 4,
        commit_index: 5,
        snapshot: compacted,
        last_index_and_term: (10, 11),
    };
    snapshot.add_bytes("state record", &prepend_checksum(StoreRecordKind::State, 0, &encode(&state)));
    snapshot.add_bytes("entry record", &prepend_checksum(StoreRecordKind::Entry, 12, b"entry"));
    snapshot.add_bytes("snapshot record", &prepend_checksum(StoreRecordKind::SnapshotChunk, 13, b"piece"));
    snapshot.add("snapshot record size", SNAPSHOT_CHUNK_BYTES);
    let file = tempfile::NamedTempFile::new().unwrap();
    let storage = FailStopStorage::new(FileBackend::new(file.reopen().unwrap()).unwrap());
    storage.write_header(id).unwrap();
    storage
        .write_commit_marker(id, &CommitMarker { marker_seq: 15, transaction_seq: 16, commit_index: 17 })
        .unwrap();
    let header = std::fs::read(file.path()).unwrap();
    snapshot.add_bytes("file header", &header[..36]);
    snapshot.add_bytes("file mark at 1024", &header[1_024..1_052]);
    snapshot.add("file header size", header.len());
    snapshot.check();
}
