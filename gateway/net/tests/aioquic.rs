//! Interoperability test with an independent client, `cluster-tests/aioquic/connect_ip.py`.
#![allow(clippy::disallowed_methods)]

mod support;

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use support::{PASSWORD, TestGatekeeper, TestIdentity, USER, await_or_panic, start_server};
use tidegate_gateway_net::gatekeeper::TunnelRefusal;
use tokio::process::Command;

fn client_command() -> Command {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../cluster-tests/aioquic/client.sh");
    let mut command = Command::new(script);
    command.stdin(Stdio::null());
    command
}

/// Builds the reply to an ICMP echo request.
fn echo_reply(request: &[u8]) -> Vec<u8> {
    let mut reply = request.to_vec();
    reply[12..16].copy_from_slice(&request[16..20]);
    reply[16..20].copy_from_slice(&request[12..16]);
    // Change the type from 8 to 0, and increase the checksum by the same amount.
    reply[20] = 0;
    let (sum, carry) = u16::from_be_bytes([request[22], request[23]]).overflowing_add(0x0800);
    reply[22..24].copy_from_slice(&(sum + u16::from(carry)).to_be_bytes());
    reply
}

#[tidegate_test_macros::needs_tools]
#[tokio::test(flavor = "multi_thread")]
async fn independent_client_gets_tunnel() {
    let help_output = client_command().arg("--help").output().await.unwrap();
    assert!(help_output.status.success(), "{}", String::from_utf8_lossy(&help_output.stderr));
    let (gatekeeper, mut admissions) =
        TestGatekeeper::new(Duration::from_secs(60), TunnelRefusal::Unauthorized);
    let identity = TestIdentity::new();
    let server = start_server(identity.server_config(), gatekeeper);
    let dir = tempfile::tempdir().unwrap();
    let ca = dir.path().join("ca.pem");
    std::fs::write(&ca, identity.pem()).unwrap();
    let port = server.local_addr().unwrap().port().to_string();
    let client = client_command()
        .args(["127.0.0.1", &port, "--user", USER, "--password", PASSWORD, "--ping", "10.1.0.10", "--ca"])
        .arg(&ca)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let echo_responder = async {
        let tunnel = admissions.tunnels_up.recv().await.unwrap();
        let mut packets = admissions.packet_receivers.recv().await.unwrap();
        while let Some(request) = packets.recv().await {
            tunnel.send(&echo_reply(&request)).unwrap();
        }
        // The client has disconnected. Wait for its output.
        std::future::pending::<()>().await;
    };
    let output = await_or_panic("the client", async {
        tokio::select! {
            output = client.wait_with_output() => output.unwrap(),
            () = echo_responder => unreachable!(),
        }
    })
    .await;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(
        String::from_utf8_lossy(&output.stdout),
        "{\"addresses\": [\"10.9.0.2/32\", \"fd09::2/128\"], \
         \"routes\": [{\"first\": \"10.1.0.0\", \"last\": \"10.1.255.255\", \"protocol\": 0}]}\n\
         {\"from\": \"10.1.0.10\", \"icmp_type\": 0, \"data\": \"tidegate\"}\n"
    );
}
