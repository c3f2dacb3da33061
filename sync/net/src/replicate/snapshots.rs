//! Snapshot test for the wire encoding of the replication greeting.

use super::greeting::Greeting;
use tidegate_snapshots::Snapshot;

#[test]
fn snapshot_of_link_greeting() {
    let greeting = Greeting {
        incarnation: 1,
        stream_count: 2,
        uptime_ms: 3,
        heartbeat_addresses: vec!["192.0.2.1:7401".parse().unwrap()],
    };
    let mut snapshot = Snapshot::new("bytes-link");
    snapshot.add_bytes("greeting", &greeting.encode());
    snapshot.check();
}
