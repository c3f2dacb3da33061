//! Tests rows J1 and J7 with kernel TCP at both endpoints. An endpoint must get a RST when its session is
//! gone, or it would wait indefinitely.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::connect;

use crate::common::tcp::policy;
use crate::common::{PATIENCE, TestLab, shared_lab, until};

/// Opens a connection through the node and sends data in both directions. Returns the client's and the
/// server's sockets.
pub(crate) fn connection(lab: &TestLab, address: SocketAddr) -> [TcpStream; 2] {
    let listener = lab.server().run(|| TcpListener::bind(address)).unwrap().unwrap();
    let mut client = connect(&lab.client(), address, PATIENCE).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    for end in [&client, &server] {
        end.set_read_timeout(Some(PATIENCE)).unwrap();
    }
    let mut heard = [0; 5];
    client.write_all(b"hello").unwrap();
    server.read_exact(&mut heard).unwrap();
    server.write_all(b"there").unwrap();
    client.read_exact(&mut heard).unwrap();
    [client, server]
}

fn hears_the_end(end: &mut TcpStream, who: &str) {
    let heard = end.read(&mut [0; 16]).map_err(|error| error.kind());
    assert_eq!(heard, Err(ErrorKind::ConnectionReset), "the {who}");
}

/// Fails unless both endpoints get a RST when either of them sends on an expired session.
#[lab_test]
fn j7_after_a_timeout_both_ends_hear_that_the_session_is_gone_whoever_speaks() {
    let lab = shared_lab(DEFAULT_POLICY);
    let telling = DEFAULT_POLICY.replace("action = \"permit\"", "action = \"permit\"\ntcp_rst = true");
    policy(&lab, &telling, "[timeouts]\ntcp = 2");
    for (address, speaker) in [
        (lab.server_v4(7100), 1),
        (lab.server_v6(7101), 1),
        (lab.server_v4(7102), 0),
        (lab.server_v6(7103), 0),
    ] {
        let mut ends = connection(&lab, address);
        until("the session's end", || lab.sessions(&[]).unwrap().is_empty());
        ends[speaker].write_all(b"anybody there?").unwrap();
        let [mut client, mut server] = ends;
        hears_the_end(&mut server, "server");
        hears_the_end(&mut client, "client");
    }
}

/// Fails if established connections get no RST when a new policy rejects them.
#[lab_test]
fn j1_both_ends_of_an_idle_connection_hear_that_policy_rejects_it() {
    let lab = shared_lab(DEFAULT_POLICY);
    let mut all: Vec<_> =
        [lab.server_v4(7100), lab.server_v6(7101)].map(|address| connection(&lab, address)).into();
    policy(&lab, &DEFAULT_POLICY.replace("action = \"permit\"", "action = \"reject\""), "");
    for [client, server] in &mut all {
        hears_the_end(client, "client");
        hears_the_end(server, "server");
    }
}
