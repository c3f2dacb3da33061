//! Tests for the tunnel server and client on loopback.
#![allow(clippy::disallowed_methods)]

mod support;

use std::time::Duration;
use support::{Door, Identity, NEXT_SEED, Way, change, connect, soon, start};
use tidegate_gateway_net::client::{Change, Credentials, Denied};
use tidegate_gateway_net::gatekeeper::Refusal;
use tidegate_gateway_net::packets::NotSent;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread")]
async fn a_tunnel_carries_packets_both_ways_until_its_client_leaves() {
    let (door, mut told) = Door::new(MINUTE, Refusal::Unauthorized);
    let identity = Identity::new();
    let mut config = identity.server_config();
    // The limit is so low that every client must first answer a QUIC Retry.
    config.handshakes_max = 2;
    let server = start(config, door);
    let (mut client, mut from_gateway) = connect(identity.client_config(server.local_addr().unwrap()));
    let up = change(&mut client, "up", |_| true).await;
    let Change::Up { addresses, routes, by_token: false, away: None, .. } = up else { panic!("{up:?}") };
    assert_eq!(addresses, ["10.9.0.2/32", "fd09::2/128"].map(|text| text.parse().unwrap()));
    assert_eq!(routes, ["10.1.0.0/16".parse().unwrap()]);

    // Packets of the IPv6 minimum MTU must pass from the start. Fails if the initial MTU is smaller.
    let (up, down) = (vec![1; 1280], vec![2; 1280]);
    client.sender().send(&up).unwrap();
    let mut from_client = soon("the gatekeeper's answer", told.inner.recv()).await.unwrap();
    assert_eq!(soon("a packet up", from_client.recv()).await, Some(up));
    let tunnel = soon("the gateway sees it up", told.up.recv()).await.unwrap();
    tunnel.send(&down).unwrap();
    assert_eq!(soon("a packet down", from_gateway.recv()).await, Some(down));
    let longest = tunnel.longest();
    assert!(
        matches!(tunnel.send(&vec![0; 9000]), Err(NotSent::TooLarge { longest: said }) if said >= longest)
    );

    // This times out if a task that outlives the tunnel keeps the `InnerPackets` sink.
    client.close().await;
    assert_eq!(soon("the tunnel's end", from_client.recv()).await, None);
    assert_eq!(tunnel.send(&[0; 20]), Err(NotSent::Closed));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_is_lost_at_its_start_is_tried_again() {
    // Fails if the client mistakes the lost connection for a server without tunnel support, and gives up.
    let identity = Identity::new();
    let server = identity.silent_server();
    let (mut client, _) = connect(identity.client_config(server.local_addr().unwrap()));
    let connection = soon("a connection", server.accept()).await.unwrap().await.unwrap();
    connection.close(0u8.into(), b"");
    let change = change(&mut client, "what the client makes of it", |_| true).await;
    assert!(matches!(change, Change::Waiting { .. }), "{change:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_comes_back_by_token_when_another_node_takes_over() {
    // If the second server had a different secret, the client would get no response for five seconds. If the
    // client lost the new seed, it would use the password twice.
    let (door, mut told) = Door::new(MINUTE, Refusal::Unauthorized);
    let identity = Identity::new();
    let first = start(identity.server_config(), door.clone());
    let second = start(identity.server_config(), door.clone());
    let way = Way::new(first.local_addr().unwrap()).await;
    let (folder, mut config) = (tempfile::tempdir().unwrap(), identity.client_config(way.address));
    let state = folder.path().join("mail.json");
    config.state = Some(state.clone());
    let (mut client, mut from_gateway) = connect(config);
    change(&mut client, "up", |change| matches!(change, Change::Up { .. })).await;
    soon("the gateway sees it up", told.up.recv()).await.unwrap().give_seed(NEXT_SEED);
    soon("the client has the new seed", async {
        while !std::fs::read_to_string(&state).unwrap().contains("[3,3,") {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;

    way.to.send_replace(Some(second.local_addr().unwrap()));
    client.sender().send(&[1; 100]).unwrap();
    let lost = change(&mut client, "lost", |_| true).await;
    let Change::Lost { why } = &lost else { panic!("{lost:?}") };
    assert_eq!(why, "the gateway no longer recognises the connection (QUIC stateless reset)");
    let back = change(&mut client, "back", |_| true).await;
    assert!(matches!(back, Change::Up { by_token: true, away: Some(_), .. }), "{back:?}");
    assert_eq!(door.seen(), (1, 1));
    let tunnel = soon("the second gateway sees it up", told.up.recv()).await.unwrap();
    tunnel.send(&[3; 50]).unwrap();
    assert_eq!(soon("a packet down", from_gateway.recv()).await, Some(vec![3; 50]));
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_reach_the_client() {
    // Fails if two kinds of refusal use the same HTTP status.
    let identity = Identity::new();
    let try_in = async |refusal| {
        let (door, _told) = Door::new(MINUTE, refusal);
        let server = start(identity.server_config(), door);
        let mut config = identity.client_config(server.local_addr().unwrap());
        config.credentials = Credentials::Password { user: "ann".into(), password: "wrong".into() };
        let (mut client, _packets) = connect(config);
        soon("an answer", client.change()).await
    };
    assert_eq!(try_in(Refusal::Unauthorized).await, Some(Change::Denied(Denied::Credentials)));
    let sentence = "not from here".to_owned();
    let denied = try_in(Refusal::NotAllowed(sentence.clone())).await;
    assert_eq!(denied, Some(Change::Denied(Denied::NotAllowed(sentence))));
    let too_many = try_in(Refusal::TooMany { retry_after: Duration::from_millis(6500) }).await;
    assert!(
        matches!(&too_many, Some(Change::Waiting { pause, .. }) if *pause == Duration::from_secs(7)),
        "{too_many:?}"
    );
    let unavailable = try_in(Refusal::Unavailable("no address is free".to_owned())).await;
    assert!(
        matches!(&unavailable, Some(Change::Waiting { why, .. })
            if why.contains("no address is free (HTTP 503)")),
        "{unavailable:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_client_is_dropped_and_an_idle_one_is_not() {
    let (door, mut told) = Door::new(Duration::from_secs(2), Refusal::Unauthorized);
    let identity = Identity::new();
    let server = start(identity.server_config(), door);
    let way = Way::new(server.local_addr().unwrap()).await;
    let (mut idle, _idle_packets) = connect(identity.client_config(server.local_addr().unwrap()));
    change(&mut idle, "up", |change| matches!(change, Change::Up { .. })).await;
    let mut from_idle = soon("the gatekeeper's answer", told.inner.recv()).await.unwrap();
    let (mut silent, _silent_packets) = connect(identity.client_config(way.address));
    change(&mut silent, "up", |change| matches!(change, Change::Up { .. })).await;
    let mut from_silent = soon("the gatekeeper's answer", told.inner.recv()).await.unwrap();
    // Until a tunnel is up, the longer timeout of B4 applies.
    for _ in 0..2 {
        soon("the gateway sees both up", told.up.recv()).await.unwrap();
    }

    // Without dead peer detection, this times out (B5).
    way.to.send_replace(None);
    assert_eq!(soon("the silent one's end", from_silent.recv()).await, None);
    // Without keepalives, the idle client would have been dropped too, because it connected first.
    assert!(from_idle.try_recv().is_err_and(|e| e == tokio::sync::mpsc::error::TryRecvError::Empty));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_passed_on_and_a_full_gateway_refuses() {
    // Without `client_cas`, the server requests no certificate and the first client is denied.
    let (door, _told) = Door::new(MINUTE, Refusal::Unauthorized);
    let (identity, holder) = (Identity::new(), Identity::new());
    let mut config = identity.server_config();
    (config.client_cas, config.connections_max) = (vec![holder.certificate.clone()], 1);
    let server = start(config, door);
    let mut config = identity.client_config(server.local_addr().unwrap());
    config.credentials = Credentials::Certificate { chain: vec![holder.certificate], key: holder.key };
    let (mut client, _packets) = connect(config);
    change(&mut client, "up", |change| matches!(change, Change::Up { .. })).await;

    // Without the connection limit, the second client would connect.
    let (mut second, _packets) = connect(identity.client_config(server.local_addr().unwrap()));
    let refused = soon("an answer", second.change()).await;
    assert!(matches!(&refused, Some(Change::Waiting { why, .. }) if why.contains("refused")), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_several_addresses_is_reached_by_the_one_that_answers() {
    // If the client tried only the first address, it would time out where `localhost` resolves to ::1 first.
    let identity = Identity::of("localhost");
    let (door, _told) = Door::new(MINUTE, Refusal::Unauthorized);
    let server = start(identity.server_config(), door);
    let port = server.local_addr().unwrap().port();
    let _silent = std::net::UdpSocket::bind(("::1", port));
    let mut config = identity.client_config(server.local_addr().unwrap());
    config.gateway = format!("https://localhost:{port}").parse().unwrap();
    let (mut client, _packets) = connect(config);
    let first = soon("an answer", client.change()).await;
    assert!(matches!(first, Some(Change::Up { .. })), "{first:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_outlives_a_certificate_that_is_wrong_for_a_while() {
    // Fails if the client treats the wrong certificate as fatal, as it does on its first connection attempt.
    let (identity, other) = (Identity::new(), Identity::new());
    let (door, _told) = Door::new(MINUTE, Refusal::Unauthorized);
    let right = start(identity.server_config(), door.clone());
    let (again, wrong) = (start(identity.server_config(), door.clone()), start(other.server_config(), door));
    let way = Way::new(right.local_addr().unwrap()).await;
    let (mut client, _packets) = connect(identity.client_config(way.address));
    change(&mut client, "up", |change| matches!(change, Change::Up { .. })).await;
    way.to.send_replace(Some(wrong.local_addr().unwrap()));
    client.sender().send(&[1; 100]).unwrap();
    change(&mut client, "it waits", |change| matches!(change, Change::Waiting { .. })).await;
    way.to.send_replace(Some(again.local_addr().unwrap()));
    change(&mut client, "back", |change| matches!(change, Change::Up { .. })).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_is_replaced_stops_and_says_why() {
    // If the client treated replacement as a lost connection, two clients with the same name would evict each
    // other forever.
    let identity = Identity::new();
    let (door, mut told) = Door::new(MINUTE, Refusal::Unauthorized);
    let server = start(identity.server_config(), door);
    let (mut client, _packets) = connect(identity.client_config(server.local_addr().unwrap()));
    change(&mut client, "up", |change| matches!(change, Change::Up { .. })).await;
    soon("the gateway sees it up", told.up.recv()).await.unwrap().replace();
    assert_eq!(soon("its end", client.change()).await, Some(Change::Denied(Denied::Replaced)));
}
