//! Connections that end on another node than the one that carried them.

use std::io::{Read, Write};
use std::net::Shutdown;

use tidegate_lab::sys::Stop;

use crate::common::repl::{replicating, wait_in_sync};
use crate::common::until;
use crate::ends_told::connection;

const BYTES: usize = 100_000;

/// Red when a node that ends in order takes with it what its connections did last; or when the other one does not believe
/// that they have closed, because it was not told how far they had come: new ones from the same ports would not come up.
#[lab_test]
fn j6_a_connection_closes_on_the_node_that_takes_over() {
    let lab = replicating("close", 2, |_| ());
    for (gone, heir, is_killed) in [(1, 2, false), (2, 1, true)] {
        lab.route_via(gone).unwrap();
        let address = lab.server_v4(7200);
        let [mut client, mut server] = connection(&lab, address);
        let port = client.local_addr().unwrap().port().to_string();
        client.write_all(&[0x5a; BYTES]).unwrap();
        server.read_exact(&mut [0; BYTES]).unwrap();
        match is_killed {
            true => lab.at(gone).kill().unwrap(),
            false => assert_eq!(lab.at(gone).terminate().unwrap(), Some(0)),
        }
        lab.route_via(heir).unwrap();
        let sessions = || lab.at(heir).sessions(&["--protocol", "tcp", "--source-port", &port]).unwrap();
        // For a moment nobody owns it.
        until("it is listed", || !sessions().is_empty());
        let bytes = sessions()[0]["forward"]["bytes"].as_u64().unwrap();
        assert!(is_killed || bytes > BYTES as u64, "{bytes} bytes are known of node{gone}");
        server.shutdown(Shutdown::Write).unwrap();
        assert_eq!(client.read(&mut [0; 9]).unwrap(), 0, "the client hears the end");
        drop(client);
        until("it has closed", || sessions().iter().all(|session| session["state"] == "closed"));
        lab.at(gone).start(&Stop::default()).unwrap();
        wait_in_sync(&lab);
    }
}
