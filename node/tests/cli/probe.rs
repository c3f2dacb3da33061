//! Black-box tests of `tidegate probe`, with server and client processes over loopback.

use super::{TestProcess, utf8_lossy};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::process::{ChildStdout, Command, Stdio};

fn spawn_probe(arguments: &[&str]) -> (TestProcess, BufReader<ChildStdout>) {
    let mut command = Command::new(crate::tidegate_binary());
    command.arg("probe").args(arguments).stdin(Stdio::null());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let stdout = BufReader::new(child.stdout.take().unwrap());
    (TestProcess(child), stdout)
}

fn read_line(reader: &mut impl BufRead) -> String {
    let mut line = String::new();
    reader.read_line(&mut line).unwrap();
    line
}

/// Sends SIGINT and returns the exit code, the remaining stdout, and stderr.
fn interrupt_and_wait(
    (mut process, mut stdout): (TestProcess, BufReader<ChildStdout>),
) -> (Option<i32>, String, String) {
    kill_process(Pid::from_child(&process.0), Signal::INT).unwrap();
    let (mut output, mut errors) = (String::new(), Vec::new());
    stdout.read_to_string(&mut output).unwrap();
    process.0.stderr.take().unwrap().read_to_end(&mut errors).unwrap();
    (process.0.wait().unwrap().code(), output, utf8_lossy(&errors))
}

#[test]
fn client_reports_flows_and_exits_on_ctrl_c() {
    // Fails if progress messages are mixed into the JSON report, or the report omits the last replies. Also
    // fails if the server replies from the host's first address instead of the address that was contacted, so
    // that no datagram comes back from 127.0.0.2.
    for (listen, host) in [("0.0.0.0:0", "127.0.0.2"), ("[::]:0", "::1"), ("[::]:0", "127.0.0.2")] {
        let mut server = spawn_probe(&["server", "--listen", listen, "-o", "json"]);
        let server_report: serde_json::Value = serde_json::from_str(&read_line(&mut server.1)).unwrap();
        let port = server_report["listen"].as_str().unwrap().rsplit(':').next().unwrap().to_owned();
        let address = if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
        let mut client =
            spawn_probe(&["client", &address, "--tcp", "2", "--udp", "2", "--report", "none", "-o", "json"]);
        let mut progress = BufReader::new(client.0.0.stderr.take().unwrap());
        // The second line is a progress report, printed after five seconds.
        let lines = [(); 2].map(|()| read_line(&mut progress));
        client.0.0.stderr = Some(progress.into_inner());
        assert!(lines[0].contains("starting 2 TCP and 2 UDP flows"), "{lines:?}");
        let (code, output, errors) = interrupt_and_wait(client);
        let report: serde_json::Value = serde_json::from_str(&output).unwrap();
        assert_eq!(code, Some(0), "{lines:?}{output}{errors}");
        let flows = report["flows"].as_array().unwrap();
        assert_eq!(flows.len(), 4);
        for flow in flows {
            assert!(flow["received"].as_u64() > Some(0) && flow["received"] == flow["sent"], "{flow}");
        }
        assert_eq!(interrupt_and_wait(server).0, Some(0));
    }
}

#[test]
fn unresponsive_server_reported_once_and_at_exit() {
    // Bind the port without ever replying, so that the client cannot reach another program.
    let udp = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = udp.local_addr().unwrap();
    let _tcp = TcpListener::bind(address).unwrap();
    let mut client = spawn_probe(&["client", &address.to_string(), "--for", "4s", "--report", "none"]);
    let (mut output, mut errors) = (String::new(), String::new());
    client.1.read_to_string(&mut output).unwrap();
    client.0.0.stderr.take().unwrap().read_to_string(&mut errors).unwrap();
    assert_eq!(client.0.0.wait().unwrap().code(), Some(3), "{output}{errors}");
    assert_eq!(output.matches("no valid answer from").count(), 1, "{output}");
    assert!(errors.contains("never answered") && errors.contains("help:"), "{errors}");
}
