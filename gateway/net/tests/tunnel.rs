//! Tests for the tunnel server and client on loopback.
#![allow(clippy::disallowed_methods)]

mod support;

use std::time::Duration;
use support::{
    NEXT_SEED, TestGatekeeper, TestIdentity, UdpRelay, await_or_panic, start_client, start_server,
    wait_for_event,
};
use tidegate_gateway_net::client::{ClientEvent, Credentials, FatalError};
use tidegate_gateway_net::gatekeeper::TunnelRefusal;
use tidegate_gateway_net::packets::TunnelSendError;

const MINUTE: Duration = Duration::from_secs(60);

/// Sends a packet that a new server answers with a stateless reset. An acknowledgement that was still in flight may
/// have caused the reset already.
fn provoke_reset(client: &tidegate_gateway_net::client::GatewayClient) {
    let sent = client.sender().send(&[1; 100]);
    assert!(matches!(sent, Ok(()) | Err(TunnelSendError::Closed)), "{sent:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnel_carries_both_directions_until_client_closes() {
    let (gatekeeper, mut admissions) = TestGatekeeper::new(MINUTE, TunnelRefusal::Unauthorized);
    let identity = TestIdentity::new();
    let mut config = identity.server_config();
    // The limit is so low that every client must first answer a QUIC Retry.
    config.handshakes_max = 2;
    let server = start_server(config, gatekeeper);
    let (mut client, mut from_gateway) = start_client(identity.client_config(server.local_addr().unwrap()));
    let up = wait_for_event(&mut client, "up", |_| true).await;
    let ClientEvent::Up { addresses, routes, used_token: false, downtime: None, .. } = up else {
        panic!("{up:?}")
    };
    assert_eq!(addresses, ["10.9.0.2/32", "fd09::2/128"].map(|text| text.parse().unwrap()));
    assert_eq!(routes, ["10.1.0.0/16".parse().unwrap()]);

    // Packets of the IPv6 minimum MTU must pass from the start. Fails if the initial MTU is smaller.
    let (upstream, downstream) = (vec![1; 1280], vec![2; 1280]);
    client.sender().send(&upstream).unwrap();
    let mut from_client =
        await_or_panic("the gatekeeper's answer", admissions.packet_receivers.recv()).await.unwrap();
    assert_eq!(await_or_panic("a packet up", from_client.recv()).await, Some(upstream));
    let tunnel = await_or_panic("the gateway sees it up", admissions.tunnels_up.recv()).await.unwrap();
    tunnel.send(&downstream).unwrap();
    assert_eq!(await_or_panic("a packet down", from_gateway.recv()).await, Some(downstream));
    let mtu = tunnel.mtu();
    assert!(
        matches!(tunnel.send(&vec![0; 9000]), Err(TunnelSendError::TooLarge { mtu: reported_mtu }) if reported_mtu >= mtu)
    );

    // This times out if a task that outlives the tunnel keeps the `TunnelPacketSink` sink.
    client.close().await;
    assert_eq!(await_or_panic("the tunnel's end", from_client.recv()).await, None);
    assert_eq!(tunnel.send(&[0; 20]), Err(TunnelSendError::Closed));
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_lost_during_setup_is_retried() {
    // Fails if the client mistakes the lost connection for a server without tunnel support, and gives up.
    let identity = TestIdentity::new();
    let server = identity.start_silent_server();
    let (mut client, _) = start_client(identity.client_config(server.local_addr().unwrap()));
    let connection = await_or_panic("a connection", server.accept()).await.unwrap().await.unwrap();
    connection.close(0u8.into(), b"");
    let event = wait_for_event(&mut client, "what the client makes of it", |_| true).await;
    assert!(matches!(event, ClientEvent::Retrying { .. }), "{event:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_reconnects_with_token_after_takeover() {
    // If the second server had a different secret, the client would get no response for five seconds. If the
    // client lost the new seed, it would use the password twice.
    let (gatekeeper, mut admissions) = TestGatekeeper::new(MINUTE, TunnelRefusal::Unauthorized);
    let identity = TestIdentity::new();
    let first = start_server(identity.server_config(), gatekeeper.clone());
    let second = start_server(identity.server_config(), gatekeeper.clone());
    let relay = UdpRelay::new(first.local_addr().unwrap()).await;
    let (dir, mut config) = (tempfile::tempdir().unwrap(), identity.client_config(relay.address));
    let state_file = dir.path().join("mail.json");
    config.state_file = Some(state_file.clone());
    let (mut client, mut from_gateway) = start_client(config);
    wait_for_event(&mut client, "up", |event| matches!(event, ClientEvent::Up { .. })).await;
    await_or_panic("the gateway sees it up", admissions.tunnels_up.recv())
        .await
        .unwrap()
        .send_reconnect_seed(NEXT_SEED);
    await_or_panic("the client has the new seed", async {
        while !std::fs::read_to_string(&state_file).unwrap().contains("[3,3,") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;

    relay.target_tx.send_replace(Some(second.local_addr().unwrap()));
    provoke_reset(&client);
    let lost = wait_for_event(&mut client, "lost", |_| true).await;
    let ClientEvent::Lost { reason } = &lost else { panic!("{lost:?}") };
    assert_eq!(reason, "the gateway no longer recognises the connection (QUIC stateless reset)");
    let reconnected = wait_for_event(&mut client, "back", |_| true).await;
    assert!(
        matches!(reconnected, ClientEvent::Up { used_token: true, downtime: Some(_), .. }),
        "{reconnected:?}"
    );
    assert_eq!(gatekeeper.admission_counts(), (1, 1));
    let tunnel = await_or_panic("the second gateway sees it up", admissions.tunnels_up.recv()).await.unwrap();
    tunnel.send(&[3; 50]).unwrap();
    assert_eq!(await_or_panic("a packet down", from_gateway.recv()).await, Some(vec![3; 50]));
}

#[tokio::test(flavor = "multi_thread")]
async fn client_without_password_or_login_gives_up() {
    let (identity, (gatekeeper, _admissions)) =
        (TestIdentity::new(), TestGatekeeper::new(MINUTE, TunnelRefusal::Unauthorized));
    let server = start_server(identity.server_config(), gatekeeper);
    let mut config = identity.client_config(server.local_addr().unwrap());
    config.credentials = Credentials::SavedLogin { user: "user1".into() };
    let (mut client, _packets) = start_client(config);
    let event = await_or_panic("an answer", client.next_event()).await;
    assert_eq!(event, Some(ClientEvent::Fatal(FatalError::SavedLoginEnded)));
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_reach_the_client() {
    // Fails if two kinds of refusal use the same HTTP status.
    let identity = TestIdentity::new();
    let connect_with_refusal = async |refusal| {
        let (gatekeeper, _admissions) = TestGatekeeper::new(MINUTE, refusal);
        let server = start_server(identity.server_config(), gatekeeper);
        let mut config = identity.client_config(server.local_addr().unwrap());
        config.credentials = Credentials::Password { user: "ann".into(), password: "wrong".into() };
        let (mut client, _packets) = start_client(config);
        await_or_panic("an answer", client.next_event()).await
    };
    assert_eq!(
        connect_with_refusal(TunnelRefusal::Unauthorized).await,
        Some(ClientEvent::Fatal(FatalError::CredentialsRejected))
    );
    let message = "not from here".to_owned();
    let denied = connect_with_refusal(TunnelRefusal::Forbidden(message.clone())).await;
    assert_eq!(denied, Some(ClientEvent::Fatal(FatalError::Forbidden(message))));
    let too_many =
        connect_with_refusal(TunnelRefusal::TooManyRequests { retry_after: Duration::from_millis(6500) })
            .await;
    assert!(
        matches!(&too_many, Some(ClientEvent::Retrying { retry_delay, .. }) if *retry_delay == Duration::from_secs(7)),
        "{too_many:?}"
    );
    let unavailable = connect_with_refusal(TunnelRefusal::Unavailable("no address is free".to_owned())).await;
    assert!(
        matches!(&unavailable, Some(ClientEvent::Retrying { reason, .. })
            if reason.contains("no address is free (HTTP 503)")),
        "{unavailable:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn dpd_drops_silent_but_not_idle_client() {
    let (gatekeeper, mut admissions) =
        TestGatekeeper::new(Duration::from_secs(2), TunnelRefusal::Unauthorized);
    let identity = TestIdentity::new();
    let server = start_server(identity.server_config(), gatekeeper);
    let relay = UdpRelay::new(server.local_addr().unwrap()).await;
    let (mut idle, _idle_packets) = start_client(identity.client_config(server.local_addr().unwrap()));
    wait_for_event(&mut idle, "up", |event| matches!(event, ClientEvent::Up { .. })).await;
    let mut from_idle =
        await_or_panic("the gatekeeper's answer", admissions.packet_receivers.recv()).await.unwrap();
    let (mut silent, _silent_packets) = start_client(identity.client_config(relay.address));
    wait_for_event(&mut silent, "up", |event| matches!(event, ClientEvent::Up { .. })).await;
    let mut from_silent =
        await_or_panic("the gatekeeper's answer", admissions.packet_receivers.recv()).await.unwrap();
    // Until a tunnel is up, the longer timeout of B4 applies.
    for _ in 0..2 {
        await_or_panic("the gateway sees both up", admissions.tunnels_up.recv()).await.unwrap();
    }

    // Without dead peer detection, this times out (B5).
    relay.target_tx.send_replace(None);
    assert_eq!(await_or_panic("the silent one's end", from_silent.recv()).await, None);
    // Without keepalives, the idle client would have been dropped too, because it connected first.
    assert!(from_idle.try_recv().is_err_and(|e| e == tokio::sync::mpsc::error::TryRecvError::Empty));
}

#[tokio::test(flavor = "multi_thread")]
async fn accepts_client_certificate_and_enforces_connection_limit() {
    // Without `client_cas`, the server requests no certificate and the first client is denied.
    let (gatekeeper, _admissions) = TestGatekeeper::new(MINUTE, TunnelRefusal::Unauthorized);
    let (identity, client_identity) = (TestIdentity::new(), TestIdentity::new());
    let mut config = identity.server_config();
    (config.client_cas, config.connections_max) = (vec![client_identity.certificate.clone()], 1);
    let server = start_server(config, gatekeeper);
    let mut config = identity.client_config(server.local_addr().unwrap());
    config.credentials =
        Credentials::Certificate { chain: vec![client_identity.certificate], key: client_identity.key };
    let (mut client, _packets) = start_client(config);
    wait_for_event(&mut client, "up", |event| matches!(event, ClientEvent::Up { .. })).await;

    // Without the connection limit, the second client would connect.
    let (mut second, _packets) = start_client(identity.client_config(server.local_addr().unwrap()));
    let refused = await_or_panic("an answer", second.next_event()).await;
    assert!(
        matches!(&refused, Some(ClientEvent::Retrying { reason, .. }) if reason.contains("refused")),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn client_connects_to_first_responding_address() {
    // If the client tried only the first address, it would time out where `localhost` resolves to ::1 first.
    let identity = TestIdentity::for_host("localhost");
    let (gatekeeper, _admissions) = TestGatekeeper::new(MINUTE, TunnelRefusal::Unauthorized);
    let server = start_server(identity.server_config(), gatekeeper);
    let port = server.local_addr().unwrap().port();
    let _silent = std::net::UdpSocket::bind(("::1", port));
    let mut config = identity.client_config(server.local_addr().unwrap());
    config.gateway = format!("https://localhost:{port}").parse().unwrap();
    let (mut client, _packets) = start_client(config);
    let first = await_or_panic("an answer", client.next_event()).await;
    assert!(matches!(first, Some(ClientEvent::Up { .. })), "{first:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_survives_temporarily_wrong_certificate() {
    // Fails if the client treats the wrong certificate as fatal, as it does on its first connection attempt.
    let (identity, other) = (TestIdentity::new(), TestIdentity::new());
    let (gatekeeper, _admissions) = TestGatekeeper::new(MINUTE, TunnelRefusal::Unauthorized);
    let original = start_server(identity.server_config(), gatekeeper.clone());
    let (restored, wrong) = (
        start_server(identity.server_config(), gatekeeper.clone()),
        start_server(other.server_config(), gatekeeper),
    );
    let relay = UdpRelay::new(original.local_addr().unwrap()).await;
    let (mut client, _packets) = start_client(identity.client_config(relay.address));
    wait_for_event(&mut client, "up", |event| matches!(event, ClientEvent::Up { .. })).await;
    relay.target_tx.send_replace(Some(wrong.local_addr().unwrap()));
    provoke_reset(&client);
    wait_for_event(&mut client, "it waits", |event| matches!(event, ClientEvent::Retrying { .. })).await;
    relay.target_tx.send_replace(Some(restored.local_addr().unwrap()));
    wait_for_event(&mut client, "back", |event| matches!(event, ClientEvent::Up { .. })).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_client_stops_and_reports_reason() {
    // If the client treated replacement as a lost connection, two clients with the same name would evict each
    // other forever.
    let identity = TestIdentity::new();
    let (gatekeeper, mut admissions) = TestGatekeeper::new(MINUTE, TunnelRefusal::Unauthorized);
    let server = start_server(identity.server_config(), gatekeeper);
    let (mut client, _packets) = start_client(identity.client_config(server.local_addr().unwrap()));
    wait_for_event(&mut client, "up", |event| matches!(event, ClientEvent::Up { .. })).await;
    await_or_panic("the gateway sees it up", admissions.tunnels_up.recv()).await.unwrap().close_as_replaced();
    assert_eq!(
        await_or_panic("its end", client.next_event()).await,
        Some(ClientEvent::Fatal(FatalError::Replaced))
    );
}
