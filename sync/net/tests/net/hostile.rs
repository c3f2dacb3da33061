//! Tests with a malicious member and with unknown clients. Neither may disrupt the other members.

use crate::support::*;
use quinn::Connection;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{ClusterId, NodeId, Role, StoreId};
use tidegate_sync::codec;
use tidegate_sync_net::identity::{IdentityDirectory, MemberIdentity};
use tidegate_sync_net::pki::{self, TlsAllowedNodes};

/// A client that has a member's keys and sends arbitrary data.
struct MaliciousMember {
    config: quinn::ClientConfig,
    endpoint: quinn::Endpoint,
    identity: MemberIdentity,
}

/// Builds a message envelope in the wire format: version 1, kind and length.
fn encode_message(kind: u8, length: usize, body: &[u8]) -> Vec<u8> {
    let mut bytes = vec![1, kind];
    bytes.extend((length as u32).to_le_bytes());
    bytes.extend(body);
    bytes
}

impl MaliciousMember {
    fn new(node: &TestNode, directory: &IdentityDirectory) -> Self {
        let identity = directory.identity().unwrap().unwrap();
        let members = [(NodeId(1), "a".to_owned()), (NodeId(2), "b".to_owned())];
        let membership =
            Arc::new(arc_swap::ArcSwap::from_pointee(TlsAllowedNodes::new(identity.cluster_id, members)));
        let tls =
            pki::client_config(&directory.credentials().unwrap(), membership, pki::ALPN_CONTROL).unwrap();
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
        let config = quinn::ClientConfig::new(Arc::new(crypto));
        let endpoint =
            node.block_on(async { quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap() });
        MaliciousMember { config, endpoint, identity }
    }

    async fn connect(&self, address: std::net::SocketAddr) -> Connection {
        let name = pki::node_dns_name(self.identity.cluster_id, NodeId(1));
        self.endpoint.connect_with(self.config.clone(), address, &name).unwrap().await.unwrap()
    }

    /// Builds a hello message with the given identity.
    fn encode_hello(&self, cluster: ClusterId, node: NodeId, generation: u32, store: StoreId) -> Vec<u8> {
        let body = codec::encode(&(cluster, node, generation, store, [7_u8; 16], "mad\nness"));
        [&encoded_version_range()[..], &body].concat()
    }

    fn valid_hello(&self) -> Vec<u8> {
        let identity = &self.identity;
        self.encode_hello(
            identity.cluster_id,
            identity.node_id,
            identity.recovery_generation,
            identity.store_id,
        )
    }
}

async fn send_request(connection: &Connection, bytes: &[u8]) -> Vec<u8> {
    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    receive.read_to_end(1 << 20).await.unwrap_or_default()
}

/// Returns the rejection reason in the reply to a hello. The string is empty if the hello was accepted or no
/// reason was given.
fn refusal_reason(response: &[u8]) -> String {
    response.get(6 + 10..).map(|text| String::from_utf8_lossy(text).into_owned()).unwrap_or_default()
}

/// Checks that protocol violations after a valid hello are counted.
fn assert_violations_are_counted(a: &TestNode, malicious: &MaliciousMember) {
    let address = a.cluster().advertised_addresses()[0];
    // After a valid hello, send a malformed request, an envelope of the wrong kind, streams of garbage, and
    // the announcement of an oversized snapshot.
    let violations: [(bool, Vec<u8>); 5] = [
        (true, encode_message(3, 3, &[200, 1, 1])),
        (true, encode_message(5, 0, &[])),
        (false, [encode_message(5, 0, &[]), vec![255; 4]].concat()),
        (false, vec![3; 100]),
        (false, encode_message(6, (256 << 20) + 1, &[])),
    ];
    let refused_count = |a: &TestNode| a.cluster().health().counters.messages_refused;
    for (is_bidirectional, bytes) in violations {
        let before = refused_count(a);
        a.block_on(async {
            let connection = malicious.connect(address).await;
            let hello = malicious.valid_hello();
            let response = send_request(&connection, &encode_message(1, hello.len(), &hello)).await;
            assert_eq!(response.get(6..8), Some(&[0, 0][..]), "{}", refusal_reason(&response));
            if is_bidirectional {
                send_request(&connection, &bytes).await;
            } else {
                let mut stream = connection.open_uni().await.unwrap();
                let _ = stream.write_all(&bytes).await;
                let _ = stream.finish();
            }
            let closed = tokio::time::timeout(TEST_TIMEOUT, connection.closed()).await;
            assert!(closed.is_ok(), "{bytes:?}: left open");
        });
        assert!(refused_count(a) > before, "{bytes:?}: not counted");
    }
    // Well-formed frames with invalid Raft messages are counted, but the connection stays open.
    let before = refused_count(a);
    a.block_on(async {
        let connection = malicious.connect(address).await;
        let hello = malicious.valid_hello();
        send_request(&connection, &encode_message(1, hello.len(), &hello)).await;
        let mut stream = connection.open_uni().await.unwrap();
        stream.write_all(&[encode_message(5, 0, &[]), vec![3, 0, 0, 0, 1, 2, 3]].concat()).await.unwrap();
        let mut snapshot_stream = connection.open_uni().await.unwrap();
        snapshot_stream.write_all(&encode_message(6, 200 << 20, &[1, 2, 3])).await.unwrap();
        tokio::time::timeout(TEST_TIMEOUT, async {
            while refused_count(a) == before {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        })
        .await
        .expect("counted");
        assert!(connection.close_reason().is_none());
    });
}

#[test]
fn malicious_member_cannot_disrupt_cluster() {
    // Each message must get a reply or close the connection. Fails if one of them stops the member instead.
    let temp_dir = tempfile::tempdir().unwrap();
    let a = TestNode::create_cluster(temp_dir.path(), "a");
    let mut b = TestNode::join(temp_dir.path(), "b", &a.create_token(Role::Node));
    wait_until("the new node to hear of the policy", || b.active_revision() == 1);
    let malicious = MaliciousMember::new(&a, &IdentityDirectory::open(&b.dir).unwrap().unwrap());
    b.kill();
    let address = a.cluster().advertised_addresses()[0];
    let identity = malicious.identity.clone();
    let invalid_hellos = [
        (
            malicious.encode_hello(ClusterId([1; 16]), identity.node_id, 1, identity.store_id),
            "the hello message is from node 2 of cluster 0101",
        ),
        (
            malicious.encode_hello(identity.cluster_id, NodeId(1), 1, identity.store_id),
            "the hello message is from node 1",
        ),
        (
            malicious.encode_hello(identity.cluster_id, identity.node_id, 0, identity.store_id),
            "rebuilt the cluster without node 2",
        ),
        (
            malicious.encode_hello(identity.cluster_id, identity.node_id, 1, StoreId([9; 16])),
            "a different Raft store",
        ),
        (vec![99, 0, 99, 0], "no common protocol version"),
        ([&encoded_version_range()[..], &[255, 255]].concat(), "not a valid message"),
    ];
    for (hello, expected) in invalid_hellos {
        let response = a.block_on(async {
            let connection = malicious.connect(address).await;
            let response = send_request(&connection, &encode_message(1, hello.len(), &hello)).await;
            // The member must close the connection, since this client does not.
            let closed = tokio::time::timeout(TEST_TIMEOUT, connection.closed()).await;
            assert!(closed.is_ok(), "{expected}: left open");
            response
        });
        assert!(
            refusal_reason(&response).contains(expected),
            "{expected}: {}",
            String::from_utf8_lossy(&response)
        );
    }
    // A missing hello, an envelope of the wrong kind, a length beyond all limits, and garbage.
    let invalid_first_messages = [
        encode_message(3, 1, &[0]),
        encode_message(1, usize::MAX, &[]),
        vec![9; 64],
        encode_message(77, 0, &[]),
    ];
    for bytes in invalid_first_messages {
        a.block_on(async {
            let connection = malicious.connect(address).await;
            send_request(&connection, &bytes).await;
            assert!(tokio::time::timeout(TEST_TIMEOUT, connection.closed()).await.is_ok());
        });
    }
    assert_violations_are_counted(&a, &malicious);
    assert_eq!(a.apply_policy("goes on"), 2);
    assert!(!was_logged(&["mad\nness"]));
}

#[test]
fn malformed_join_is_refused_and_counted() {
    let temp_dir = tempfile::tempdir().unwrap();
    let a = TestNode::create_cluster(temp_dir.path(), "a");
    let token = a.create_token(Role::Node);
    let address = a.cluster().advertised_addresses()[0];
    let (tls, _) = pki::join_client_config(token.ca_sha256).unwrap();
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(crypto));
    let malformed_requests = [
        encode_message(7, 6, &[1, 0, 1, 0, 9, 9]),
        encode_message(7, 4, &[98, 0, 99, 0]),
        encode_message(7, (64 << 10) + 1, &[]),
        encode_message(3, 1, &[0]),
    ];
    let count = malformed_requests.len() as u64;
    for bytes in malformed_requests {
        a.block_on(async {
            let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
            let connection =
                endpoint.connect_with(config.clone(), address, "join.tidegate").unwrap().await.unwrap();
            send_request(&connection, &bytes).await;
            assert!(tokio::time::timeout(TEST_TIMEOUT, connection.closed()).await.is_ok());
        });
    }
    assert_eq!(a.cluster().health().counters.joins_refused, count);
    // A client without a certificate cannot use the member protocol, but can still join.
    let _b = TestNode::join(temp_dir.path(), "b", &token);
}
