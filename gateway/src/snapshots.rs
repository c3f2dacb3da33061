//! Snapshot test of the reconnect token encoding, which clients continue to use across gateway upgrades.

use crate::token::{FederationId, Seed, Token};
use tidegate_snapshots::Snapshot;

#[test]
fn snapshot_of_reconnect_token() {
    let mut snapshot = Snapshot::new("bytes-gateway");
    snapshot.add("reconnect token", Token::new(&Seed([1; 32]), FederationId([2; 16]), "app", 3, &[4; 32]));
    snapshot.check();
}
