//! Tests for which peers are refused, and for the errors that each side reports.

use crate::support::*;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use std::path::Path;
use std::sync::Arc;
use tidegate_sync::cluster::{NodeId, Outcome, Role, StoreId};
use tidegate_sync_net::cluster::Cluster;
use tidegate_sync_net::cluster::{MemberOpenError, MembershipState, ProposeError, RecoverError, Versions};
use tidegate_sync_net::identity::Directory;
use tidegate_sync_net::pki::{ALPN, Ca, Csr, NodeCertificate, NodeKey, node_name};
use tidegate_sync_net::store::RaftStore;

const DAY_S: u64 = 24 * 3_600;

pub(crate) fn now_s() -> u64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs()
}

fn last_error(node: &TestNode, peer: u64) -> String {
    let health = node.cluster().health();
    let peer = health.peers.into_iter().find(|p| p.id == NodeId(peer));
    peer.and_then(|p| p.last_error).unwrap_or_default()
}

fn standing(node: &TestNode) -> MembershipState {
    node.cluster().standing().borrow().clone()
}

/// A verifier that accepts any server, because only the member's response matters.
#[derive(Debug)]
struct Trusting;

impl ServerCertVerifier for Trusting {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        rustls::crypto::ring::default_provider().signature_verification_algorithms.supported_schemes()
    }
}

/// Connects to a member with the given certificate chain, and returns the error that the client receives.
pub(crate) fn dial(node: &TestNode, chain: Vec<CertificateDer<'static>>, key: &NodeKey) -> String {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let pem = key.pem();
    let der = <PrivatePkcs8KeyDer<'_> as rustls::pki_types::pem::PemObject>::from_pem_slice(pem.as_bytes());
    let key = PrivateKeyDer::from(der.unwrap()).clone_key();
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Trusting))
        .with_client_auth_cert(chain, key)
        .unwrap();
    tls.alpn_protocols = vec![ALPN.to_vec()];
    let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let config = quinn::ClientConfig::new(Arc::new(crypto));
    let address = node.cluster().addresses()[0];
    node.run(async move {
        let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        match endpoint.connect_with(config, address, "any.tidegate").unwrap().await {
            Ok(connection) => connection.closed().await.to_string(),
            Err(error) => error.to_string(),
        }
    })
}

pub(crate) fn issue(ca: &Ca, node: u64, from_s: u64, life_s: u64) -> (NodeCertificate, NodeKey) {
    let key = NodeKey::generate().unwrap();
    let csr = Csr::from_der(&key.csr("x").unwrap()).unwrap();
    (ca.issue(&csr, NodeId(node), "x", from_s, life_s).unwrap(), key)
}

pub(crate) fn ca(node: &TestNode) -> Ca {
    Directory::open(&node.dir).unwrap().unwrap().ca().unwrap()
}

#[test]
fn strange_certificates_are_refused_each_in_its_own_words_on_both_sides() {
    // Each case fails without the corresponding check in the verifier.
    let home = tempfile::tempdir().unwrap();
    let (a, other) = (TestNode::found(home.path(), "a"), TestNode::found(home.path(), "x"));
    let refused = |(certificate, key): (NodeCertificate, NodeKey), words: &str| {
        let told = dial(&a, vec![certificate.der().clone()], &key);
        assert!(told.contains(words), "{told}");
        until("the member's own line", || logged(&["WARN", "was refused", words]));
    };
    refused(issue(&ca(&other), 1, now_s(), DAY_S), "the certificate belongs to cluster");
    refused(issue(&ca(&a), 1, now_s() - 3 * DAY_S, DAY_S), "the certificate of node 1 expired");
    refused(issue(&ca(&a), 1, now_s() + 3 * DAY_S, DAY_S), "is not valid until");
    refused(issue(&ca(&a), 7, now_s(), DAY_S), "node 7 is not a member");
    let impostor = Ca::create(a.cluster().cluster().0, "edge", now_s()).unwrap();
    refused(issue(&impostor, 1, now_s(), DAY_S), "not signed by this cluster's CA");
    let key = NodeKey::generate().unwrap();
    let name = node_name(a.cluster().cluster().0, NodeId(1));
    let pair = rcgen::KeyPair::from_pem(&key.pem()).unwrap();
    let own = rcgen::CertificateParams::new(vec![name]).unwrap().self_signed(&pair).unwrap();
    let told = dial(&a, vec![own.der().clone()], &key);
    assert!(told.contains("self-signed"), "{told}");
    until("the last one to be counted", || a.cluster().health().counters.handshakes_refused >= 6);
}

#[test]
fn a_peer_of_another_version_is_refused_in_clear_words_on_both_sides() {
    // Fails unless the version range precedes the rest of the hello.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = three(home.path(), Role::Node);
    nodes[2].stop();
    let Versions { max, .. } = Versions::default();
    nodes[2].options.versions = Versions { min: max + 1, max: max + 2 };
    nodes[2].open();
    until("both sides to say so", || {
        let (newer, own) = (format!("{} to {}", max + 1, max + 2), format!("1 to {max}"));
        last_error(&nodes[0], 3).contains(&format!("{newer}, but the connecting node supports version {own}"))
            && last_error(&nodes[2], 1)
                .contains(&format!("{own}, but the connecting node supports version {newer}"))
    });
    assert!(logged(&["node 3 at", "was refused: no common protocol version", "the older release"]));
    assert!(logged(&["node 1 at", "was refused: no common protocol version", "the older release"]));
    // The other members keep working.
    nodes[0].apply("next");
    nodes[2].stop();
    nodes[2].options.versions = Versions { min: 1, max: max + 1 };
    nodes[2].open();
    until("the upgraded node to follow", || nodes[2].revision() == 2);
    // A node that shares a protocol version with its peers but does not support the cluster format could not
    // read the log.
    nodes[2].stop();
    nodes[2].options.versions = Versions { min: 1, max: 1 };
    nodes[2].open();
    until("it to be told", || {
        last_error(&nodes[2], 1).contains(&format!("the cluster uses version {}", max - 1))
    });
    nodes[0].apply("without it");
    assert_eq!(nodes[2].revision(), 2);
}

#[test]
fn a_removed_node_is_told_and_stays_out() {
    // Fails if the handshake treats a removed node as merely unknown, because the node would never learn the
    // reason.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = three(home.path(), Role::Node);
    let at = leader(&nodes);
    let (away, here) = ((at + 1) % 3, (at + 2) % 3);
    until("the policy at those two", || nodes[away].revision() == 1 && nodes[here].revision() == 1);
    nodes[away].kill();
    let remove = |id| nodes[at].run(nodes[at].cluster().remove(NodeId(id), "test", LONG)).unwrap();
    assert_eq!(remove(away as u64 + 1), Outcome::Done);
    until("one voter less", || voters(&nodes[at]) < 3);
    nodes[away].open();
    until("the one that was away to hear it", || {
        matches!(standing(&nodes[away]), MembershipState::Removed { .. })
    });
    until("its policy to go", || nodes[away].cluster().policy().borrow().is_none());
    // Restart the node where no member can notify it again. Fails if the removal is not persisted.
    let (alone, dir) = (home.path().join("alone"), nodes[away].dir.clone());
    nodes[away].stop();
    std::fs::rename(&dir, &alone).unwrap();
    std::fs::write(alone.join("members.json"), b"{}").unwrap();
    nodes[away].dir = alone;
    nodes[away].open();
    assert!(matches!(standing(&nodes[away]), MembershipState::Removed { .. }));
    assert!(nodes[away].cluster().policy().borrow().is_none());
    let command = tidegate_sync::cluster::Command::ConfirmPolicy { revision: 1 };
    let error = nodes[away].run(nodes[away].cluster().propose(command, "test", LONG)).unwrap_err();
    assert!(matches!(error, ProposeError::Standing(MembershipState::Removed { .. })), "{error}");
    // Remove a node that is connected.
    let remove = |id| nodes[at].run(nodes[at].cluster().remove(NodeId(id), "test", LONG)).unwrap();
    assert_eq!(remove(here as u64 + 1), Outcome::Done);
    until("the connected one to hear it", || {
        matches!(standing(&nodes[here]), MembershipState::Removed { .. })
    });
    nodes[at].apply("alone");
    assert_eq!(nodes[at].cluster().health().peers.len(), 0);
    assert!(logged(&["was refused", "was removed from the cluster: it can join again"]));
}

#[test]
fn recovery_starts_a_generation_that_fences_the_old_one() {
    // Fails if the hello does not compare generations. The old majority would keep running alongside the new
    // cluster.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = three(home.path(), Role::Witness);
    until("the policy everywhere", || nodes.iter().all(|n| n.revision() == 1));
    assert_eq!(nodes[0].apply("second"), 2);
    until("it everywhere", || nodes.iter().all(|n| n.revision() == 2));
    let running = Cluster::recover(&nodes[0].dir, &[], "test").unwrap_err();
    assert!(running.to_string().contains("has this store open"), "{running}");
    nodes.iter_mut().for_each(TestNode::kill);
    let (dir, witness) = (nodes[0].dir.clone(), nodes[2].dir.clone());
    let recovered = |dir: &Path| {
        let mut result = Cluster::recover(dir, &[], "test");
        until("the killed store to be free", || {
            let busy = matches!(&result, Err(e) if e.to_string().contains("has this store open"));
            if busy {
                result = Cluster::recover(dir, &[], "test");
            }
            !busy
        });
        result
    };
    assert!(matches!(recovered(&witness), Err(RecoverError::Witness)));
    assert_eq!(recovered(&dir).unwrap(), 2);
    nodes[0].open();
    assert_eq!(nodes[0].apply("third"), 3);
    assert_eq!(nodes[0].cluster().health().generation, 2);
    for n in [1, 2] {
        nodes[n].open();
        until("the old one to be fenced", || {
            standing(&nodes[n]) == MembershipState::Fenced { own: 1, now: 2 }
        });
        until("its policy to go", || nodes[n].cluster().policy().borrow().is_none());
    }
    assert!(logged(&["was refused", "rebuilt the cluster without node"]));
    // The survivor accepts new members.
    let d = TestNode::join(home.path(), "d", &nodes[0].token(Role::Node));
    until("the new node to follow", || d.revision() == 3);
    assert_eq!((d.id(), d.cluster().health().generation), (NodeId(4), 2));
}

#[test]
fn a_wiped_store_does_not_come_back_under_its_old_id() {
    // The first half fails without the store ID in the identity file, and the second half without the store
    // ID in the membership.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = three(home.path(), Role::Node);
    nodes[2].stop();
    let directory = Directory::open(&nodes[2].dir).unwrap().unwrap();
    std::fs::remove_file(directory.store_path()).unwrap();
    let error = nodes[2].try_open().unwrap_err();
    assert!(matches!(error, MemberOpenError::WipedStore(_)), "{error}");
    let id = StoreId([9; 16]);
    drop(RaftStore::create_file(&directory.store_path(), id).unwrap());
    let error = nodes[2].try_open().unwrap_err();
    assert!(matches!(error, MemberOpenError::WipedStore(_)), "{error}");
    // Edit the identity file to match the new store.
    let mut identity = directory.identity().unwrap().unwrap();
    identity.store = id;
    directory.write_identity(&identity).unwrap();
    nodes[2].open();
    until("the others to refuse it", || last_error(&nodes[2], 1).contains("wiped or replaced"));
    until("the member's line", || logged(&["was refused", "a different Raft store from the one"]));
    until("the other direction too", || {
        last_error(&nodes[0], 3).contains("node 3 has lost its cluster data")
    });
    nodes[0].apply("next");
    assert_eq!(nodes[2].revision(), 0);
}

#[test]
fn a_member_that_has_lost_its_identity_is_no_new_node() {
    // If only the identity file were checked, the daemon would fall back to its local policy file.
    let home = tempfile::tempdir().unwrap();
    let mut node = TestNode::found(home.path(), "a");
    node.stop();
    std::fs::remove_file(node.dir.join("identity.json")).unwrap();
    assert!(Cluster::exists(&node.dir));
    let error = node.try_open().unwrap_err().to_string();
    assert!(error.contains("identity.json is missing"), "{error}");
    assert!(!Cluster::exists(home.path()));
}

#[test]
fn a_copied_directory_does_not_make_two_nodes_of_one_id() {
    // Fails without `only_one`, because both nodes would vote.
    let home = tempfile::tempdir().unwrap();
    let mut nodes = three(home.path(), Role::Node);
    nodes[2].stop();
    let copy = home.path().join("copy");
    let made = std::process::Command::new("cp").arg("-a").args([&nodes[2].dir, &copy]).status().unwrap();
    assert!(made.success());
    nodes[2].open();
    until("the real one to be in", || {
        nodes[0].cluster().health().peers.iter().all(|p| p.connected && p.connected_from)
    });
    let mut copy = TestNode::new(home.path(), "copy");
    copy.options.listen = loopback();
    copy.open();
    until("the copy to be refused", || last_error(&copy, 1).contains("two nodes share one identity"));
    until("the member's line", || logged(&["was refused", "two nodes share one identity"]));
    // The real node is unaffected.
    nodes[2].apply("next");
}
