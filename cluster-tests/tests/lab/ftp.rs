//! Tests the FTP ALG with a standard client and a policy that permits only control connections (J12).

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Stdio};

use serde_json::Value;
use tidegate_lab::lab::{LabMember, Routing};
use tidegate_lab::traffic::{FtpServer, connect, wildcard_address, write_random_file};

use crate::common::replication::start_synced_cluster;
use crate::common::{TestLab, WAIT_TIMEOUT, parse_ip, start_lab, wait_for};

/// The last rule rejects all other traffic, so that no test has to wait for a timeout.
const POLICY: &str = r#"
[replication]
heartbeat_interval_ms = 100
[[zone]]
name = "outside"
services = ["any"]
[[zone]]
name = "inside"
services = ["any"]
[[rule]]
name = "files"
from = "outside"
to = "inside"
source = "any"
destination = "any"
application = "ftp"
action = "permit"
[[rule]]
name = "rest"
from = "any"
to = "any"
source = "any"
destination = "any"
application = "any"
action = "reject"
"#;

/// The Python FTP client. Its arguments are the server, the data connection command, the number of downloads,
/// and the byte count at which each download pauses until a line arrives on stdin (0 for no pause).
const CLIENT_SCRIPT: &str = r#"
import ftplib, hashlib, socket, sys
host, mode, times, half = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
ftp = ftplib.FTP(timeout=60)
ftp.connect(host, 21)
ftp.login()
ftp.set_pasv(mode in ("PASV", "EPSV"))
if mode == "EPSV":
    ftp.af = socket.AF_INET6  # by this it chooses the command
if mode == "EPRT":
    ftp.sendport = ftp.sendeprt
for n in range(times):
    if n > 0:
        ftp.voidresp()
    try:
        data = ftp.transfercmd("RETR file")
    except (OSError, ftplib.Error) as error:
        print("refused:", error, flush=True)
        sys.exit(1)
    digest, total, waits = hashlib.sha256(), 0, half > 0
    while block := data.recv(65536):
        digest.update(block)
        total += len(block)
        if waits and total >= half:
            waits = False
            print("half", flush=True)
            sys.stdin.readline()
    data.close()
    print(total, digest.hexdigest(), flush=True)
"#;

/// A running FTP client process.
struct FtpClient {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl FtpClient {
    fn start(lab: &TestLab, server: &str, mode: &str, downloads: u32, pause_at_bytes: u64) -> FtpClient {
        let arguments =
            ["-c", CLIENT_SCRIPT, server, mode, &downloads.to_string(), &pause_at_bytes.to_string()];
        let mut command = lab.client().command("python3");
        let mut child = command
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("python3 runs");
        let (stdin, stdout) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        FtpClient { child, stdin, stdout }
    }

    /// Returns the client's next output line, or an empty string if it has exited.
    fn read_line(&mut self) -> String {
        let mut line = String::new();
        self.stdout.read_line(&mut line).unwrap();
        line.trim_end().to_owned()
    }

    fn resume(&mut self) {
        self.stdin.write_all(b"\n").unwrap();
    }
}

impl Drop for FtpClient {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts IPv4 and IPv6 servers for a file of `bytes` bytes. Also returns the line that the client prints
/// after a correct download.
fn start_servers(lab: &TestLab, bytes: u64) -> (Vec<FtpServer>, String) {
    let path: PathBuf = lab.plan().dir.join("file");
    let hash = write_random_file(&path, bytes, 7).unwrap();
    let start = |address: SocketAddr| FtpServer::start(&lab.server(), address, &path).unwrap();
    (vec![start(lab.server_v4(21)), start(lab.server_v6(21))], format!("{bytes} {hash}"))
}

/// Returns the FTP data sessions that a node lists.
fn data_sessions(member: LabMember<'_>) -> Vec<Value> {
    member.sessions(&["--resource-manager"]).unwrap()
}

/// Fails if the ALG misses one of PASV, EPSV, PORT and EPRT, if data passes with the ALG disabled, or if a
/// data session is not listed as such.
#[lab_test]
fn j12_alg_supports_all_transfer_modes() {
    let lab = start_lab("ftp", |spec| spec.policy = Some(POLICY.to_owned()));
    // The file must exceed both socket buffers, so that the last transfer is still running when it is
    // inspected.
    let (_servers, success_line) = start_servers(&lab, 20_000_000);
    let (v4, v6) = (lab.plan().server.ipv4.clone(), lab.plan().server.ipv6.clone());
    let cases = [(&v4, "PASV"), (&v4, "EPSV"), (&v4, "PORT"), (&v4, "EPRT"), (&v6, "EPSV"), (&v6, "EPRT")];
    for (server, mode) in cases {
        assert_eq!(
            FtpClient::start(&lab, server, mode, 2, 0).read_line(),
            success_line,
            "{mode} to {server}"
        );
    }
    let mut client = FtpClient::start(&lab, &v4, "PORT", 1, 1_000_000);
    assert_eq!(client.read_line(), "half");
    let sessions = data_sessions(lab.member(1));
    let transfer =
        sessions.iter().find(|s| s["state"] == "established").unwrap_or_else(|| panic!("none: {sessions:?}"));
    let parent = lab.json(&["session", "show", transfer["parent"].as_str().unwrap()]).unwrap();
    assert_eq!((&transfer["resource_manager"], &parent["resource_manager"]), (&true.into(), &false.into()));
    assert_eq!((&parent["application"], &parent["forward"]["destination_port"]), (&"ftp".into(), &21.into()));
    // J10: clearing all sessions does not end the transfer.
    lab.json(&["--yes", "session", "clear", "--all"]).unwrap();
    assert!(
        data_sessions(lab.member(1)).iter().any(|s| s["id"] == transfer["id"]),
        "the transfer was cleared"
    );
    client.resume();
    assert_eq!(client.read_line(), success_line);
    lab.json(&["--yes", "session", "clear", "--resource-manager"]).unwrap();
    assert_eq!(data_sessions(lab.member(1)), [Value::Null; 0]);
    let alg_disabled_toml =
        "[[application]]\nname = \"plain\"\nprotocol = \"tcp\"\ndestination_port = 21\nalg = \"ignore\"\n";
    std::fs::write(
        &lab.plan().nodes[0].policy_path,
        POLICY.replace("\"ftp\"", "\"plain\"") + alg_disabled_toml,
    )
    .unwrap();
    lab.json(&["policy", "reload"]).unwrap();
    for (server, mode) in cases {
        let line = FtpClient::start(&lab, server, mode, 1, 0).read_line();
        assert!(line.starts_with("refused: "), "{mode} to {server}: {line}");
    }
}

/// Fails if the client is given the server's private address, or gets a data connection from that address.
#[lab_test]
fn j12_transfers_work_through_destination_nat() {
    const PUBLIC_ADDRESS: &str = "10.81.1.254";
    let lab = start_lab("ftpnat", |spec| {
        let tables = format!(
            "[[group]]\nid = 1\naddresses = {{ outside = \"{PUBLIC_ADDRESS}\" }}\n[[destination_nat]]\nname = \"files\"\n\
             destination = \"{PUBLIC_ADDRESS}\"\nprotocol = \"tcp\"\ndestination_port = 21\naddress = \"10.81.2.10\"\n"
        );
        spec.policy = Some(format!("{POLICY}{tables}"));
    });
    assert_eq!(lab.plan().server.ipv4, "10.81.2.10");
    let (_servers, success_line) = start_servers(&lab, 100_000);
    // Make the server's private address unreachable from the client.
    lab.client().ip("route add blackhole 10.81.2.0/24").unwrap();
    for mode in ["PASV", "EPSV", "PORT", "EPRT"] {
        assert_eq!(FtpClient::start(&lab, PUBLIC_ADDRESS, mode, 2, 0).read_line(), success_line, "{mode}");
    }
}

/// Fails if a client can make the server connect to a third party (FTP bounce).
#[lab_test]
fn j12_ftp_bounce_is_blocked() {
    let lab = start_lab("ftpbounce", |spec| {
        (spec.policy, spec.extra_client_addresses) = (Some(POLICY.to_owned()), 1)
    });
    let (_servers, success_line) = start_servers(&lab, 10_000);
    let client_ip = parse_ip(&lab.plan().client.ipv4);
    let third_party_ip = parse_ip(&lab.plan().links[0].host_ipv4(1));
    let bound = connect(&lab.client(), lab.server_v4(21), WAIT_TIMEOUT).unwrap();
    assert_eq!(bound.local_addr().unwrap().ip(), client_ip);
    for (address, expected_code) in [(third_party_ip, "425"), (client_ip, "150")] {
        let listen = || TcpListener::bind(wildcard_address(client_ip, 0));
        let listener = lab.client().run(listen).unwrap().unwrap();
        let [high, low] = listener.local_addr().unwrap().port().to_be_bytes();
        let host = address.to_string().replace('.', ",");
        let mut control = connect(&lab.client(), lab.server_v4(21), WAIT_TIMEOUT).unwrap();
        assert_eq!(send_command(&mut control, ""), "220");
        assert_eq!(send_command(&mut control, &format!("PORT {host},{high},{low}\r\n")), "200");
        assert_eq!(send_command(&mut control, "RETR file\r\n"), expected_code, "{address}");
        if expected_code == "150" {
            let mut file = Vec::new();
            listener.accept().unwrap().0.read_to_end(&mut file).unwrap();
            assert!(success_line.starts_with(&file.len().to_string()));
        }
    }
    let refused = lab.metrics().unwrap().sum("tidegate_helper_refused_total", &[("reason", "third_party")]);
    assert_eq!(refused, Some(1.0));
}

/// Sends `line` and returns the code of the next reply.
fn send_command(control: &mut TcpStream, line: &str) -> String {
    control.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    control.write_all(line.as_bytes()).unwrap();
    let (mut reply, mut byte) = (String::new(), [0]);
    while byte != *b"\n" {
        control.read_exact(&mut byte).unwrap();
        reply.push(char::from(byte[0]));
    }
    reply[..3].to_owned()
}

/// Fails if the pinhole is not replicated to the node that receives the data connection, or if that node
/// denies a connection that arrives before the pinhole.
#[lab_test]
fn j12_data_connection_may_use_another_node() {
    // Fetch only a few files, because almost every transfer is held for the maximum time.
    for (routing, files) in [(Routing::Asymmetric, 1), (Routing::Ecmp, 3)] {
        let lab = start_synced_cluster("ftpways", 2, |spec| {
            // This is long enough for the pinhole to reach the other node, even on a busy machine.
            let policy =
                POLICY.replace("heartbeat_interval_ms = 100", "heartbeat_interval_ms = 100\npark_ms = 1000");
            (spec.routing, spec.policy) = (routing, Some(policy));
        });
        let (_servers, success_line) = start_servers(&lab, 100_000);
        let pinholes_used = |number| {
            let metrics = lab.member(number).metrics().unwrap();
            metrics.sum("tidegate_helper_gates_total", &[("result", "used")]).unwrap()
        };
        for mode in ["PASV", "PORT"] {
            let mut client = FtpClient::start(&lab, &lab.plan().server.ipv4, mode, files, 0);
            for n in 0..files {
                assert_eq!(client.read_line(), success_line, "{}: {mode}, file {n}", routing.name());
            }
        }
        if routing == Routing::Asymmetric {
            assert_eq!((pinholes_used(1), pinholes_used(2)), (1.0, 1.0));
        }
        assert_eq!(pinholes_used(1) + pinholes_used(2), f64::from(2 * files));
    }
}

mod smoke {
    use super::*;

    /// Fails if a transfer breaks or loses data when its node dies, or if the node that takes over cannot parse
    /// the control connection.
    #[lab_test]
    fn j12_transfer_survives_node_failure() {
        for mode in ["PASV", "PORT"] {
            let lab = start_synced_cluster("ftpdeath", 2, |spec| spec.policy = Some(POLICY.to_owned()));
            let (_servers, success_line) = start_servers(&lab, 32_000_000);
            lab.route_via(1).unwrap();
            let server = lab.plan().server.ipv4.clone();
            let mut client = FtpClient::start(&lab, &server, mode, 2, 10_000_000);
            assert_eq!(client.read_line(), "half", "{mode}");
            let replica = wait_for("node2 holds the transfer", || {
                let replicas = lab.member(2).sessions(&["--local", "--resource-manager"]).ok()?;
                replicas.first().cloned()
            });
            assert!(replica["parent"].is_string() && replica["owner"] == "node1", "{replica}");
            lab.member(1).kill().unwrap();
            lab.route_via(2).unwrap();
            client.resume();
            assert_eq!(client.read_line(), success_line, "{mode}: the transfer that was under way");
            assert_eq!(client.read_line(), "half", "{mode}: the next one, by the same control connection");
            client.resume();
            assert_eq!(client.read_line(), success_line, "{mode}");
        }
    }
}
