//! Tests rows J1 and J7 with kernel TCP at both endpoints. An endpoint must get a RST when its session is
//! gone, or it would wait indefinitely.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::connect;

use crate::common::tcp::reload_policy;
use crate::common::{TestLab, WAIT_TIMEOUT, shared_lab, wait_until};

/// Frees the port at once. A process that another test has just forked would keep a dropped listener open.
pub(crate) fn stop_listening(listener: &TcpListener) {
    socket2::SockRef::from(listener).shutdown(Shutdown::Both).unwrap();
}

/// Opens a connection through the node and sends data in both directions. Returns the client's and the
/// server's sockets.
pub(crate) fn open_connection(lab: &TestLab, address: SocketAddr) -> [TcpStream; 2] {
    let listener = lab.server().run(|| TcpListener::bind(address)).unwrap().unwrap();
    let mut client = connect(&lab.client(), address, WAIT_TIMEOUT).unwrap();
    let (mut server, _) = listener.accept().unwrap();
    stop_listening(&listener);
    for stream in [&client, &server] {
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    }
    let mut buffer = [0; 5];
    client.write_all(b"hello").unwrap();
    server.read_exact(&mut buffer).unwrap();
    server.write_all(b"there").unwrap();
    client.read_exact(&mut buffer).unwrap();
    [client, server]
}

pub(crate) fn assert_reset(stream: &mut TcpStream, endpoint_name: &str) {
    let result = stream.read(&mut [0; 16]).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::ConnectionReset), "the {endpoint_name}");
}

pub(crate) fn assert_works([client, server]: &mut [TcpStream; 2]) {
    client.write_all(b"?").unwrap();
    server.read_exact(&mut [0]).unwrap();
    server.write_all(b"!").unwrap();
    client.read_exact(&mut [0]).unwrap();
}

pub(crate) fn assert_both_reset([mut client, mut server]: [TcpStream; 2]) {
    assert_reset(&mut client, "client");
    assert_reset(&mut server, "server");
}

/// Fails unless both endpoints get a RST when either of them sends on an expired session.
#[lab_test]
fn j7_expired_session_resets_both_endpoints() {
    let lab = shared_lab(DEFAULT_POLICY);
    let with_tcp_rst = DEFAULT_POLICY.replace("action = \"permit\"", "action = \"permit\"\ntcp_rst = true");
    for (address, sender) in [
        (lab.server_v4(7100), 1),
        (lab.server_v6(7101), 1),
        (lab.server_v4(7102), 0),
        (lab.server_v6(7103), 0),
    ] {
        // The rule gets `tcp_rst` only after the expiry, which would otherwise reset the connection.
        reload_policy(&lab, DEFAULT_POLICY, "[timeouts]\ntcp = 2");
        let mut streams = open_connection(&lab, address);
        // The list omits an expired session up to a second before the sweep ends it.
        wait_until("the session's end", || lab.get("/v1/sessions/summary").unwrap()["in_use"] == 0);
        reload_policy(&lab, &with_tcp_rst, "");
        streams[sender].write_all(b"anybody there?").unwrap();
        let [mut client, mut server] = streams;
        assert_reset(&mut server, "server");
        assert_reset(&mut client, "client");
    }
}

/// Fails if established connections get no RST when a new policy rejects them.
#[lab_test]
fn j1_reject_resets_both_idle_endpoints() {
    let lab = shared_lab(DEFAULT_POLICY);
    let mut connections: Vec<_> =
        [lab.server_v4(7100), lab.server_v6(7101)].map(|address| open_connection(&lab, address)).into();
    reload_policy(&lab, &DEFAULT_POLICY.replace("action = \"permit\"", "action = \"reject\""), "");
    for [client, server] in &mut connections {
        assert_reset(client, "client");
        assert_reset(server, "server");
    }
}
