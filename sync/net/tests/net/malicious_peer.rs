//! Tests with a malicious member that sends invalid replication streams and heartbeats, and with unknown
//! clients. Their messages must be rejected and counted, and have no effect.

use crate::support::replication::*;
use crate::support::*;
use quinn::Connection;
use ring::hmac;
use std::collections::BTreeMap;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_sync::cluster::{NodeId, Role};
use tidegate_sync::codec;
use tidegate_sync::replication::heartbeat::{
    AUTH_TAG_BYTES, Heartbeat, HeartbeatHeader, MAX_SENT_HEARTBEAT_BYTES, SeenPeer,
};
use tidegate_sync_net::identity::{IdentityDirectory, MemberIdentity};
use tidegate_sync_net::pki::{self, TlsAllowedNodes};
use tidegate_sync_net::replicate::{MAX_ACK_BYTES, MAX_BATCH_BYTES};

/// A process that has node 2's keys and address, and sends arbitrary data to node 1.
struct MaliciousPeer {
    runtime: tokio::runtime::Runtime,
    endpoint: quinn::Endpoint,
    identity: MemberIdentity,
    target_address: SocketAddr,
    heartbeat_socket: UdpSocket,
}

/// The envelope kinds that this process sends to node 1, with their values on the wire.
const KIND_HELLO: u8 = 1;
const KIND_HELLO_RESPONSE: u8 = 2;

fn encode_message(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[1, kind][..], &(body.len() as u32).to_le_bytes(), body].concat()
}

fn encode_greeting(incarnation: u32, streams: u16, heartbeat_addresses: &[SocketAddr]) -> Vec<u8> {
    let body = codec::encode(&(incarnation, streams, 5_u64, heartbeat_addresses));
    [&(body.len() as u32).to_le_bytes()[..], &body].concat()
}

impl MaliciousPeer {
    /// Stops node `b` and impersonates it.
    fn impersonate(b: &mut TestNode, a: &TestNode) -> MaliciousPeer {
        let address = b.cluster().advertised_addresses()[0];
        b.stop();
        let directory = IdentityDirectory::open(&b.dir).unwrap().unwrap();
        let identity = directory.identity().unwrap().unwrap();
        let members = [(NodeId(1), "a".to_owned()), (NodeId(2), "b".to_owned())];
        let membership =
            Arc::new(arc_swap::ArcSwap::from_pointee(TlsAllowedNodes::new(identity.cluster_id, members)));
        let credentials = directory.credentials().unwrap();
        let server = pki::server_config(&credentials, membership.clone()).unwrap();
        let server = quinn::crypto::rustls::QuicServerConfig::try_from(server).unwrap();
        let client = pki::client_config(&credentials, membership, pki::ALPN_SYNC).unwrap();
        let client = quinn::crypto::rustls::QuicClientConfig::try_from(client).unwrap();
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let mut endpoint = runtime.block_on(async {
            quinn::Endpoint::server(quinn::ServerConfig::with_crypto(Arc::new(server)), address).unwrap()
        });
        endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(client)));
        let heartbeat_socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        heartbeat_socket.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        MaliciousPeer {
            runtime,
            endpoint,
            identity,
            target_address: a.cluster().advertised_addresses()[0],
            heartbeat_socket,
        }
    }

    fn encode_hello(&self, node: NodeId) -> Vec<u8> {
        let identity = &self.identity;
        codec::encode(&(
            identity.cluster_id,
            node,
            identity.recovery_generation,
            identity.store_id,
            [7_u8; 16],
            "mad",
        ))
    }

    async fn dial(&self) -> Connection {
        let key_id = pki::node_dns_name(self.identity.cluster_id, NodeId(1));
        self.endpoint.connect(self.target_address, &key_id).unwrap().await.unwrap()
    }

    /// Connects, and sends a hello followed by `greeting`. Returns the connection and the reply.
    async fn send_hello(&self, node: NodeId, greeting: &[u8]) -> (Connection, Vec<u8>) {
        let connection = self.dial().await;
        let (mut send, mut receive) = connection.open_bi().await.unwrap();
        let hello = [&encoded_version_range()[..], &self.encode_hello(node)].concat();
        let _ = send.write_all(&[encode_message(KIND_HELLO, &hello), greeting.to_vec()].concat()).await;
        let _ = send.finish();
        let response = receive.read_to_end(1 << 20).await.unwrap_or_default();
        (connection, response)
    }

    /// Accepts node 1's replication connection, and replies to its hello.
    async fn accept(&self, greeting: &[u8]) -> Connection {
        loop {
            let Ok(connection) = self.endpoint.accept().await.unwrap().await else { continue };
            let data = connection.handshake_data().unwrap();
            let data = data.downcast::<quinn::crypto::rustls::HandshakeData>().unwrap();
            if data.protocol.as_deref() != Some(pki::ALPN_SYNC) {
                continue;
            }
            let Ok((mut send, mut receive)) = connection.accept_bi().await else { continue };
            let _ = receive.read_to_end(1 << 20).await;
            let members = codec::encode(&BTreeMap::<u64, u64>::new());
            let body = [&[0, 0, 1, 0][..], &self.encode_hello(NodeId(2)), &members].concat();
            let _ = send
                .write_all(&[encode_message(KIND_HELLO_RESPONSE, &body), greeting.to_vec()].concat())
                .await;
            let _ = send.finish();
            return connection;
        }
    }

    /// Establishes a complete link as incarnation `incarnation`. Returns the outgoing connection, node 1's
    /// connection, and node 1's heartbeat address.
    fn establish_link(
        &self,
        incarnation: u32,
        transport_a: &TestTransport,
    ) -> (Connection, Connection, SocketAddr) {
        let before = transport_a.with_observations(|s| s.link_events.len());
        let greeting = encode_greeting(incarnation, 2, &[self.heartbeat_socket.local_addr().unwrap()]);
        let (outbound, inbound, response) = self.runtime.block_on(async {
            let inbound = self.accept(&greeting);
            let ((outbound, response), inbound) =
                tokio::join!(self.send_hello(NodeId(2), &greeting), inbound);
            (outbound, inbound, response)
        });
        let response_len = 6 + u32::from_le_bytes(response[2..6].try_into().unwrap()) as usize;
        let (_, _, _, heartbeat_addresses): (u32, u16, u64, Vec<SocketAddr>) =
            codec::decode::<_, 1_024>(&response[response_len + 4..]).unwrap();
        wait_until("the link", || {
            transport_a.with_observations(|s| {
                s.link_events.len() > before
                    && s.links.get(&2).is_some_and(|l| l.incarnation.incarnation == incarnation)
            })
        });
        (outbound, inbound, heartbeat_addresses[0])
    }

    /// Waits until node 1 has closed the connection.
    fn wait_for_close(&self, connection: &Connection, description: &str) {
        let closed =
            self.runtime.block_on(async { tokio::time::timeout(TEST_TIMEOUT, connection.closed()).await });
        assert!(closed.is_ok(), "{description}: left open");
    }
}

fn start_with_malicious_peer() -> (tempfile::TempDir, TestNode, TestTransport, MaliciousPeer) {
    let temp_dir = tempfile::tempdir().unwrap();
    let a = TestNode::create_cluster(temp_dir.path(), "a");
    let mut b = TestNode::join(temp_dir.path(), "b", &a.create_token(Role::Node));
    wait_until("the members", || a.cluster().subscribe_state().borrow().members.len() == 2);
    let malicious = MaliciousPeer::impersonate(&mut b, &a);
    let transport_a = start_replication(&a, 1, 2);
    (temp_dir, a, transport_a, malicious)
}

#[test]
fn invalid_streams_close_link_and_are_counted() {
    let (_temp_dir, _a, transport_a, malicious) = start_with_malicious_peer();
    let records_header = |number: u16| [&b"R\x01"[..], &number.to_le_bytes()].concat();
    let with_declared_length =
        |header: &[u8], length: usize| [header, &(length as u32).to_le_bytes(), &[0; 9]].concat();
    let ack_header = b"B\x01\0\0";
    let rejected_batch = [&records_header(0)[..], &8_u32.to_le_bytes(), b"nonsense"].concat();
    // (description, streams on the forger's connection, back channel on node 1's connection).
    type ViolationCase = (&'static str, Vec<Vec<u8>>, Vec<u8>);
    let violations: [ViolationCase; 9] = [
        ("no stream of records", vec![b"X\x01\0\0".to_vec()], vec![]),
        ("another version", vec![b"R\x02\0\0".to_vec()], vec![]),
        ("a stream too many", vec![records_header(2)], vec![]),
        ("a stream twice", vec![records_header(1), records_header(1)], vec![]),
        ("an empty batch", vec![with_declared_length(&records_header(0), 0)], vec![]),
        ("a batch too long", vec![with_declared_length(&records_header(0), MAX_BATCH_BYTES + 1)], vec![]),
        ("a batch that the node refuses", vec![rejected_batch], vec![]),
        ("no way back", vec![], b"R\x01\0\0".to_vec()),
        ("a way back too long", vec![], with_declared_length(ack_header, MAX_ACK_BYTES + 1)),
    ];
    for (description, streams, ack_stream_bytes) in violations {
        let (outbound, inbound, _) = malicious.establish_link(9, &transport_a);
        let before = transport_a.peer_stats(2).protocol_violations;
        // Keep the streams open, because dropping them would also end the link.
        let mut open_streams = Vec::new();
        malicious.runtime.block_on(async {
            for bytes in streams {
                let mut stream = outbound.open_uni().await.unwrap();
                let _ = stream.write_all(&bytes).await;
                open_streams.push(stream);
            }
            if !ack_stream_bytes.is_empty() {
                let mut stream = inbound.open_uni().await.unwrap();
                let _ = stream.write_all(&ack_stream_bytes).await;
                open_streams.push(stream);
            }
        });
        malicious.wait_for_close(&outbound, description);
        malicious.wait_for_close(&inbound, description);
        wait_until(description, || transport_a.peer_stats(2).protocol_violations == before + 1);
        assert_eq!(
            transport_a.received_batch_count(2, 0) + transport_a.received_batch_count(2, 1),
            0,
            "{description}"
        );
    }
    // The peer can open no more streams than it announced, or than the four that any client may open. Fails
    // without the stream limit.
    let (outbound, _inbound, _) = malicious.establish_link(9, &transport_a);
    let opened = malicious.runtime.block_on(async {
        let mut opened = Vec::new();
        while opened.len() < 100
            && let Ok(stream) = tokio::time::timeout(Duration::from_millis(300), outbound.open_uni()).await
        {
            opened.push(stream.unwrap());
        }
        opened.len()
    });
    assert!(opened <= 4, "{opened} streams");
}

#[test]
fn invalid_greetings_and_identities_are_refused() {
    let (_temp_dir, a, transport_a, malicious) = start_with_malicious_peer();
    let address = malicious.heartbeat_socket.local_addr().unwrap();
    let valid_greeting = encode_greeting(9, 2, &[address]);
    let invalid_greetings = [
        ("no streams", NodeId(2), encode_greeting(9, 0, &[address])),
        ("too many streams", NodeId(2), encode_greeting(9, 65, &[address])),
        ("no addresses", NodeId(2), encode_greeting(9, 2, &[])),
        ("an address that is none", NodeId(2), encode_greeting(9, 2, &["0.0.0.0:5".parse().unwrap()])),
        ("a length beyond the limit", NodeId(2), vec![255; 8]),
        ("bytes that are left", NodeId(2), [&9_u32.to_le_bytes()[..], &[0; 9]].concat()),
        ("another's name", NodeId(1), valid_greeting),
    ];
    for (description, node, greeting) in invalid_greetings {
        let before = transport_a.stats().connections_refused;
        let (connection, _) = malicious.runtime.block_on(malicious.send_hello(node, &greeting));
        malicious.wait_for_close(&connection, description);
        wait_until(description, || transport_a.stats().connections_refused == before + 1);
    }
    assert!(transport_a.with_observations(|s| s.link_events.is_empty()));
    assert_eq!(
        transport_a.peer_stats(2).protocol_violations,
        6,
        "the greetings; who lies about its name is told so"
    );
    // Connect without a certificate, using the replication protocol and then an unrelated one.
    let refused_count = || a.cluster().health().counters.handshakes_refused;
    let token = a.create_token(Role::Node);
    for alpn in [pki::ALPN_SYNC, b"h3"] {
        let before = refused_count();
        let (mut tls, _) = pki::join_client_config(token.ca_sha256).unwrap();
        tls.alpn_protocols = vec![alpn.to_vec()];
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
        let config = quinn::ClientConfig::new(Arc::new(crypto));
        malicious.runtime.block_on(async {
            let connecting =
                malicious.endpoint.connect_with(config, malicious.target_address, "any.tidegate").unwrap();
            if let Ok(connection) = connecting.await {
                assert!(tokio::time::timeout(TEST_TIMEOUT, connection.closed()).await.is_ok());
            }
        });
        wait_until("the count", || refused_count() > before);
    }
    assert!(transport_a.with_observations(|s| s.link_events.is_empty()));
}

#[test]
fn node_without_replication_closes_connection() {
    let (_temp_dir, _a, mut transport_a, malicious) = start_with_malicious_peer();
    transport_a.transport = None;
    let connection = malicious.runtime.block_on(malicious.dial());
    malicious.wait_for_close(&connection, "no exchange");
}

/// Returns a connection's heartbeat key and key ID, exported as in RFC 5705.
fn derive_heartbeat_key(connection: &Connection, client_id: u64, server_id: u64) -> (hmac::Key, u64) {
    let mut secret = [0; 40];
    let context = [client_id.to_be_bytes(), server_id.to_be_bytes()].concat();
    connection.export_keying_material(&mut secret, b"EXPORTER-tidegate-heartbeat", &context).unwrap();
    let key_id = u64::from_le_bytes(secret[32..].try_into().unwrap());
    (hmac::Key::new(hmac::HMAC_SHA256, &secret[..32]), key_id)
}

fn write_auth_tag(key: &hmac::Key, bytes: &mut [u8]) {
    let tag_offset = bytes.len() - AUTH_TAG_BYTES;
    let tag = hmac::sign(key, &bytes[..tag_offset]);
    bytes[tag_offset..].copy_from_slice(&tag.as_ref()[..AUTH_TAG_BYTES]);
}

/// Builds an authenticated heartbeat from incarnation `incarnation` of node 2, which reports node 1 as reachable.
fn signed_heartbeat(incarnation: u32, header: HeartbeatHeader, key: &hmac::Key) -> Vec<u8> {
    let seen_peer = SeenPeer {
        incarnation: NodeIncarnation { node: 1, incarnation: 1 },
        last_heartbeat_age_ms: 0,
        in_sync: false,
        mutually_reachable: true,
        is_owed_restored_sessions: false,
    };
    let heartbeat = Heartbeat {
        workers_ok: true,
        owned_sessions: 1,
        used_slots: 2,
        session_capacity: 3,
        view_digest: 4,
        seen_peers: [seen_peer].into_iter().collect(),
        ..Heartbeat::new(NodeIncarnation { node: 2, incarnation })
    };
    let mut bytes = [0; MAX_SENT_HEARTBEAT_BYTES];
    let length = heartbeat.encode(header, &mut bytes);
    write_auth_tag(key, &mut bytes[..length]);
    bytes[..length].to_vec()
}

#[test]
fn forged_and_replayed_heartbeats_are_refused() {
    let (_temp_dir, _a, transport_a, malicious) = start_with_malicious_peer();
    let (outbound, inbound, heartbeat_address) = malicious.establish_link(9, &transport_a);
    let (outbound_key, key_id) = derive_heartbeat_key(&outbound, 2, 1);
    let header = |sequence| HeartbeatHeader { path_index: 0, key_id, sequence };
    let other_socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    // A link alone does not make a peer alive.
    assert_eq!(transport_a.alive_incarnations(), [(1, 1)]);
    let mut sequence = 0;
    let mut send_until_alive = |incarnations: &[(u16, u32)]| {
        wait_until("the honest heartbeat's effect", || {
            sequence += 1;
            malicious
                .heartbeat_socket
                .send_to(&signed_heartbeat(9, header(sequence), &outbound_key), heartbeat_address)
                .unwrap();
            transport_a.alive_incarnations() == incarnations
        });
        sequence
    };
    let last_valid_seq = send_until_alive(&[(1, 1), (2, 9)]);
    wait_until("all that was said", || transport_a.peer_stats(2).heartbeats_received == last_valid_seq);
    let valid_heartbeat = signed_heartbeat(9, header(last_valid_seq), &outbound_key);
    // Receive a heartbeat from node 1, which uses the key of node 1's outgoing connection.
    let (inbound_key, inbound_key_id) = derive_heartbeat_key(&inbound, 1, 2);
    let mut bytes = [0; 2_000];
    let (length, _) = malicious.heartbeat_socket.recv_from(&mut bytes).unwrap();
    let received_heartbeat = bytes[..length].to_vec();
    let (node, received_header) = Heartbeat::parse_header(&received_heartbeat).unwrap();
    assert_eq!((node, received_header.key_id), (1, inbound_key_id));
    let mut signed_again = received_heartbeat.clone();
    write_auth_tag(&inbound_key, &mut signed_again);
    assert_eq!(signed_again, received_heartbeat, "sealed with the key of the connection that it dialled");
    // Each of these heartbeats must be rejected and increment the right counter.
    type CounterGetter = fn(&TestTransport) -> u64;
    let stale_count: CounterGetter = |it| it.peer_stats(2).heartbeats_stale;
    let forged_count: CounterGetter = |it| it.peer_stats(2).heartbeats_forged;
    let unknown_key_count: CounterGetter = |it| it.stats().heartbeats_unknown_key;
    let malformed_count: CounterGetter = |it| it.stats().heartbeats_malformed;
    let tampered_at = |offset: usize| {
        let mut tampered = signed_heartbeat(9, header(last_valid_seq + 1_000), &outbound_key);
        tampered[offset] ^= 1;
        tampered
    };
    let wrong_key = hmac::Key::new(hmac::HMAC_SHA256, &[3; 32]);
    let invalid_heartbeats: [(&str, Vec<u8>, CounterGetter); 11] = [
        ("the same again", valid_heartbeat.clone(), stale_count),
        ("an older one", signed_heartbeat(9, header(last_valid_seq - 1), &outbound_key), stale_count),
        ("a changed flag", tampered_at(24), forged_count),
        ("a changed sequence", tampered_at(17), forged_count),
        ("a changed seal", tampered_at(valid_heartbeat.len() - 1), forged_count),
        (
            "another key under this name",
            signed_heartbeat(9, header(last_valid_seq + 1_000), &wrong_key),
            forged_count,
        ),
        (
            "another boot under this key",
            signed_heartbeat(8, header(last_valid_seq + 1_001), &outbound_key),
            forged_count,
        ),
        (
            "another name",
            signed_heartbeat(
                9,
                HeartbeatHeader { key_id: key_id ^ 1, ..header(last_valid_seq + 1_002) },
                &outbound_key,
            ),
            unknown_key_count,
        ),
        ("node 1's own, sent back", received_heartbeat.clone(), unknown_key_count),
        ("too short", valid_heartbeat[..40].to_vec(), malformed_count),
        ("too long", vec![1; 1_400], malformed_count),
    ];
    for (description, bytes, counter) in invalid_heartbeats {
        let (before, received_before) =
            (counter(&transport_a), transport_a.peer_stats(2).heartbeats_received);
        other_socket.send_to(&bytes, heartbeat_address).unwrap();
        wait_until(description, || counter(&transport_a) == before + 1);
        assert_eq!(transport_a.peer_stats(2).heartbeats_received, received_before, "{description}");
    }
    // The forged heartbeats with high sequence numbers did not advance the replay window. The one from
    // another incarnation did, because its MAC was valid.
    assert_heartbeat_accepted(
        &transport_a,
        &malicious,
        &outbound_key,
        header(last_valid_seq + 2_000),
        heartbeat_address,
    );
    // Heartbeats continue with the same key after the QUIC connections close.
    outbound.close(6_u32.into(), b"");
    inbound.close(6_u32.into(), b"");
    wait_until("the link's end", || transport_a.with_observations(|s| s.links.is_empty()));
    assert_heartbeat_accepted(
        &transport_a,
        &malicious,
        &outbound_key,
        header(last_valid_seq + 3_000),
        heartbeat_address,
    );
    // A new incarnation invalidates the key of the old one.
    let (_outbound, _inbound, _) = malicious.establish_link(10, &transport_a);
    let before = unknown_key_count(&transport_a);
    malicious
        .heartbeat_socket
        .send_to(&signed_heartbeat(9, header(last_valid_seq + 4_000), &outbound_key), heartbeat_address)
        .unwrap();
    wait_until("the old key to be unknown", || unknown_key_count(&transport_a) == before + 1);
    transport_a.wait_for_view(&[(1, 1)]);
}

/// Asserts that a valid heartbeat with a sequence number after the one in `header` is accepted and keeps node
/// 2 alive.
fn assert_heartbeat_accepted(
    transport_a: &TestTransport,
    malicious: &MaliciousPeer,
    key: &hmac::Key,
    mut header: HeartbeatHeader,
    heartbeat_address: SocketAddr,
) {
    let received_before = transport_a.peer_stats(2).heartbeats_received;
    wait_until("an honest heartbeat", || {
        header.sequence += 1;
        malicious.heartbeat_socket.send_to(&signed_heartbeat(9, header, key), heartbeat_address).unwrap();
        transport_a.peer_stats(2).heartbeats_received > received_before
            && transport_a.alive_incarnations() == [(1, 1), (2, 9)]
    });
}
