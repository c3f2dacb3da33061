//! Tests connections that close on a different node from the one that carried their data.

use std::io::{Read, Write};
use std::net::Shutdown;

use tidegate_lab::sys::StopFlag;

use crate::common::replication::{start_synced_cluster, wait_in_sync};
use crate::common::wait_until;
use crate::tcp_resets::open_connection;

const BYTES: usize = 100_000;

/// Fails if a graceful shutdown does not replicate the connections' latest state. Also fails if the surviving
/// node does not recognize a close because its sequence numbers are stale, which would block reuse of the
/// ports.
#[lab_test]
fn j6_connection_closes_on_surviving_node() {
    let lab = start_synced_cluster("close", 2, |_| ());
    for (stopped, survivor, is_killed) in [(1, 2, false), (2, 1, true)] {
        lab.route_via(stopped).unwrap();
        let address = lab.server_v4(7200);
        let [mut client, mut server] = open_connection(&lab, address);
        let port = client.local_addr().unwrap().port().to_string();
        client.write_all(&[0x5a; BYTES]).unwrap();
        server.read_exact(&mut [0; BYTES]).unwrap();
        match is_killed {
            true => lab.member(stopped).kill().unwrap(),
            false => assert_eq!(lab.member(stopped).terminate().unwrap(), Some(0)),
        }
        lab.route_via(survivor).unwrap();
        let sessions =
            || lab.member(survivor).sessions(&["--protocol", "tcp", "--source-port", &port]).unwrap();
        // The session briefly has no owner.
        wait_until("it is listed", || !sessions().is_empty());
        let replica = sessions().remove(0);
        println!("the replica on node{survivor} before the close: {replica}");
        let bytes = replica["forward"]["bytes"].as_u64().unwrap();
        assert!(is_killed || bytes > BYTES as u64, "{bytes} bytes are known of node{stopped}");
        server.shutdown(Shutdown::Write).unwrap();
        assert_eq!(client.read(&mut [0; 9]).unwrap(), 0, "the client hears the end");
        drop(client);
        wait_until("it has closed", || sessions().iter().all(|session| session["state"] == "closed"));
        lab.member(stopped).start(&StopFlag::default()).unwrap();
        wait_in_sync(&lab);
    }
}
