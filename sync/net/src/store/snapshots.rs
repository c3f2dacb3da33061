//! Snapshot tests for the encoding of the Raft store's records and header. The rest of the file format
//! belongs to redb.

use super::record::{PIECE, RecordPlace, SnapshotState, StoreState, seal};
use super::storage::{GuardedStorage, Mark};
use redb::backends::FileBackend;
use tidegate_snapshots::Snapshot;
use tidegate_sync::cluster::StoreId;
use tidegate_sync::codec::encode;

#[test]
fn snapshot_of_store_records() {
    let (mut snapshot, id) = (Snapshot::new("bytes-store"), StoreId([1; 16]));
    let compacted = SnapshotState { index: 6, term: 7, conf_state: vec![8], bytes: 9 };
    let state = StoreState {
        store: Some(id),
        seq: 2,
        term: 3,
        vote: 4,
        commit: 5,
        snapshot: compacted,
        last: (10, 11),
    };
    snapshot.add_bytes("state record", &seal(RecordPlace::State, 0, &encode(&state)));
    snapshot.add_bytes("entry record", &seal(RecordPlace::Entry, 12, b"entry"));
    snapshot.add_bytes("snapshot record", &seal(RecordPlace::Piece, 13, b"piece"));
    snapshot.add("snapshot record size", PIECE);
    let file = tempfile::NamedTempFile::new().unwrap();
    let storage = GuardedStorage::new(FileBackend::new(file.reopen().unwrap()).unwrap());
    storage.found(id).unwrap();
    storage.write_mark(id, &Mark { count: 15, seq: 16, commit: 17 }).unwrap();
    let header = std::fs::read(file.path()).unwrap();
    snapshot.add_bytes("file header", &header[..36]);
    snapshot.add_bytes("file mark at 1024", &header[1_024..1_052]);
    snapshot.add("file header size", header.len());
    snapshot.check();
}
