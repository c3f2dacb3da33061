//! In-memory TLS handshakes: which peers are accepted, and which errors the others get.

use super::*;
use arc_swap::ArcSwap;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P384_SHA384, SanType};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
use tidegate_sync::cluster::{ClusterId, NodeId};

const CLUSTER: ClusterId = ClusterId([0xAB; 16]);
const OTHER: ClusterId = ClusterId([0xCD; 16]);

#[expect(clippy::disallowed_methods, reason = "rustls reads the clock of the machine")]
fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs()
}

fn ca(cluster: ClusterId) -> Ca {
    Ca::create(cluster, "east", now()).unwrap()
}

fn credentials(ca: &Ca, node: u64) -> Credentials {
    between(ca, node, now()..now() + 1_000)
}

fn between(ca: &Ca, node: u64, good: std::ops::Range<u64>) -> Credentials {
    let key = NodeKey::generate().unwrap();
    let csr = Csr::from_der(&key.csr("x").unwrap()).unwrap();
    let certificate = ca.issue_between(&csr, NodeId(node), &format!("node{node}"), good).unwrap();
    Credentials::new(certificate, key, ca.certificate().clone()).unwrap()
}

/// Returns a membership with members 1 to 3, from which node 4 was removed.
fn membership() -> Arc<ArcSwap<Membership>> {
    let named = |ids: &[u64]| -> Vec<(NodeId, String)> {
        ids.iter().map(|id| (NodeId(*id), format!("node{id}"))).collect()
    };
    let mut membership = Membership::new(CLUSTER, named(&[1, 2, 3]));
    membership.removed_for_tests(named(&[4]));
    Arc::new(ArcSwap::from_pointee(membership))
}

struct Met {
    server: Result<Accepted, PeerError>,
}

/// Runs a TLS handshake. On failure, returns the side that rejected it and the reason.
fn meet(
    client: ClientConfig,
    server: ServerConfig,
    name: ServerName<'static>,
) -> Result<Met, (&'static str, String)> {
    let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
    let mut server = ServerConnection::new(Arc::new(server)).unwrap();
    for _ in 0..10 {
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        let mut bytes = &bytes[..];
        while !bytes.is_empty() {
            server.read_tls(&mut bytes).unwrap();
            server.process_new_packets().map_err(|e| ("server", reason(&e)))?;
        }
        let mut bytes = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut bytes).unwrap();
        }
        let mut bytes = &bytes[..];
        while !bytes.is_empty() {
            client.read_tls(&mut bytes).unwrap();
            client.process_new_packets().map_err(|e| ("client", reason(&e)))?;
        }
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    let certificates = server.peer_certificates().unwrap_or_default();
    Ok(Met { server: accepted(server.alpn_protocol(), certificates) })
}

/// Connects node 1 to node 2.
fn dial(one: &Credentials, two: &Credentials) -> Result<Met, (&'static str, String)> {
    dial_as(one, two, 2)
}

fn dial_as(one: &Credentials, two: &Credentials, dialled: u64) -> Result<Met, (&'static str, String)> {
    let client = client_config(one, membership(), ALPN).unwrap();
    let server = server_config(two, membership()).unwrap();
    meet(client, server, server_name(one.ca.cluster(), NodeId(dialled)).unwrap())
}

#[test]
fn members_meet() {
    let ca = ca(CLUSTER);
    let met = dial(&credentials(&ca, 1), &credentials(&ca, 2)).unwrap_or_else(|e| panic!("{e:?}"));
    assert_eq!(met.server, Ok(Accepted::Member(NodeId(1))));
}

/// Asserts that both the client and the server reject `bad` with a message that contains `words`. Fails if
/// either verifier omits the check.
fn refused_both_ways(good: &Credentials, bad: &Credentials, words: &str) {
    let (side, why) = dial(good, bad).err().expect("dialled");
    assert!(side == "client" && why.contains(words), "{side}: {why}");
    // Give the bad client the good CA, so that it accepts the server's certificate.
    let client = Credentials {
        certificate: bad.certificate.clone(),
        key: NodeKey::from_pem(&bad.key.pem()).unwrap(),
        ca: good.ca.clone(),
        others: vec![],
    };
    let name = good.certificate.node().0;
    let (side, why) = dial_as(&client, good, name).err().expect("accepted");
    assert!(side == "server" && why.contains(words), "{side}: {why}");
}

#[test]
fn certificates_that_are_not_let_in() {
    let (ours, theirs) = (ca(CLUSTER), ca(OTHER));
    let one = credentials(&ours, 1);
    refused_both_ways(&one, &credentials(&theirs, 2), &format!("belongs to cluster {OTHER}"));
    let past = now() - 500_000..now() - 100;
    refused_both_ways(&one, &between(&ours, 2, past), "of node 2 expired at 2");
    let future = now() + 2 * DAY_S..now() + 3 * DAY_S;
    let two = between(&ours, 2, future);
    refused_both_ways(&one, &two, "of node 2 is not valid until 2");
    // The message also includes the time at which the certificate was checked.
    let why = dial(&one, &two).err().unwrap().1;
    assert!(why.contains(&format!("checked it has the time {}", &peer::date(now())[..10])), "{why}");
    refused_both_ways(&one, &credentials(&ours, 4), "node 4 (node4) was removed");
    refused_both_ways(&one, &credentials(&ours, 9), "node 9 is not a member");
    refused_both_ways(&one, &self_signed(), "self-signed");
    // A different CA with the same name as the cluster's CA.
    refused_both_ways(&one, &credentials(&ca(CLUSTER), 2), "not signed by this cluster's CA");
}

fn self_signed() -> Credentials {
    let key = NodeKey::generate().unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::DnsName(node_name(CLUSTER, NodeId(2)).try_into().unwrap())];
    let certificate = NodeCertificate::from_der(params.self_signed(&key.0).unwrap().der()).unwrap();
    Credentials::new(certificate, key, ca(CLUSTER).certificate().clone()).unwrap()
}

#[test]
fn another_member_than_the_dialled_one() {
    // Fails if only membership is checked. Two members with swapped addresses would go unnoticed.
    let ca = ca(CLUSTER);
    let (side, why) = dial_as(&credentials(&ca, 1), &credentials(&ca, 2), 3).err().unwrap();
    assert!(side == "client" && why.contains("node 2 answered at the address of node 3"), "{side}: {why}");
}

#[test]
fn a_members_certificate_signs_nothing() {
    // Fails if a node's certificate is accepted as an intermediate CA.
    let ours = ca(CLUSTER);
    let two = credentials(&ours, 2);
    let key = NodeKey::generate().unwrap();
    let csr = Csr::from_der(&key.csr("x").unwrap()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_der(two.certificate.der(), &two.key.0).unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::DnsName(node_name(CLUSTER, NodeId(3)).try_into().unwrap())];
    let signed = params.signed_by(&csr.key, &issuer).unwrap();
    let three = Credentials {
        certificate: NodeCertificate::from_der(signed.der()).unwrap(),
        key,
        // The chain that it presents ends with the cluster's real CA certificate.
        ca: CaCertificate::from_der(ours.certificate().der()).unwrap(),
        others: vec![],
    };
    refused_both_ways(&credentials(&ours, 1), &three, "not signed by this cluster's CA");
}

#[test]
fn the_ca_signs_for_its_own_cluster_only() {
    // Fails without the CA's name constraint, or without the comparison of cluster IDs.
    let ours = ca(CLUSTER);
    let key = NodeKey::generate().unwrap();
    let csr = Csr::from_der(&key.csr("x").unwrap()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_der(
        ours.certificate().der(),
        NodeKey::from_pem(&ours.key_pem()).unwrap().0,
    )
    .unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::DnsName(node_name(OTHER, NodeId(2)).try_into().unwrap())];
    let signed = params.signed_by(&csr.key, &issuer).unwrap();
    let certificate = NodeCertificate::from_der(signed.der()).unwrap();
    let two = Credentials { certificate, key, ca: ours.certificate().clone(), others: vec![] };
    let one = credentials(&ours, 1);
    let (side, why) = dial(&one, &two).err().unwrap();
    assert!(side == "client" && why.contains("certificate"), "{side}: {why}");
    assert!(dial_as(&two, &one, 1).is_err());
}

#[test]
fn a_change_of_membership_counts_from_the_next_handshake_on() {
    // Uses the same TLS configurations repeatedly. Fails if a TLS session is resumed, or if the configuration
    // holds a stale snapshot of the membership.
    let ca = ca(CLUSTER);
    let known = membership();
    let client = client_config(&credentials(&ca, 1), known.clone(), ALPN).unwrap();
    let server = server_config(&credentials(&ca, 2), known.clone()).unwrap();
    let name = server_name(CLUSTER, NodeId(2)).unwrap();
    assert!(meet(client.clone(), server.clone(), name.clone()).is_ok());
    let only_two = Membership::new(CLUSTER, [(NodeId(2), "node2".to_owned())]);
    known.store(Arc::new(only_two.clone()));
    let (side, why) = meet(client.clone(), server.clone(), name.clone()).err().unwrap();
    assert!(side == "server" && why.contains("node 1 is not a member"), "{side}: {why}");
    // A node that was offline learns of newer members from a member that it knows.
    known.store(Arc::new(only_two.with_newer([(NodeId(1), "node1".to_owned())])));
    assert!(meet(client, server, name).is_ok());
}

#[test]
fn what_was_removed_is_not_let_in_as_newer() {
    let newer = membership().load().as_ref().clone().with_newer([(NodeId(4), "node4".to_owned())]);
    assert!(matches!(newer.check(NodeId(4)), Err(PeerError::Removed { .. })));
}

#[test]
fn joining_shows_nothing_and_checks_the_fingerprint() {
    let ours = ca(CLUSTER);
    let server = || server_config(&credentials(&ours, 2), membership()).unwrap();
    let name = || server_name(CLUSTER, NodeId(1)).unwrap();
    let (client, seen) = join_config(ours.certificate().sha256()).unwrap();
    assert!(seen.ca().is_none() && !seen.is_foreign());
    let met = meet(client, server(), name()).unwrap_or_else(|e| panic!("{e:?}"));
    assert_eq!(met.server, Ok(Accepted::Joining));
    assert_eq!(seen.ca(), Some(ours.certificate()));

    // Fails if the CA fingerprint is not compared. The token's secret would be sent to any server that
    // answers.
    let (client, seen) = join_config(ca(CLUSTER).certificate().sha256()).unwrap();
    let (side, why) = meet(client, server(), name()).err().unwrap();
    assert!(side == "client" && why.contains("CA fingerprint does not match"), "{side}: {why}");
    assert!(seen.is_foreign() && seen.ca().is_none());

    // Fails if a matching fingerprint alone is enough, because the CA certificate is public.
    let stranger = Credentials { ca: ours.certificate().clone(), ..self_signed() };
    let server = server_config(&stranger, membership()).unwrap();
    let (client, seen) = join_config(ours.certificate().sha256()).unwrap();
    let (side, why) = meet(client, server, name()).err().unwrap();
    assert!(side == "client" && why.contains("self-signed"), "{side}: {why}");
    assert!(!seen.is_foreign() && seen.ca().is_none());
}

#[test]
fn a_member_without_certificate_is_nobody() {
    // Fails if the ALPN protocol alone makes a client a member.
    let ours = ca(CLUSTER);
    let (mut client, _) = join_config(ours.certificate().sha256()).unwrap();
    for alpn in [ALPN, ALPN_SYNC] {
        client.alpn_protocols = vec![alpn.to_vec()];
        let server = server_config(&credentials(&ours, 2), membership()).unwrap();
        let name = server_name(CLUSTER, NodeId(2)).unwrap();
        let met = meet(client.clone(), server, name).unwrap_or_else(|e| panic!("{e:?}"));
        assert_eq!(met.server, Err(PeerError::Missing));
    }
    assert_eq!(accepted(Some(b"h3"), &[]), Err(PeerError::Protocol));
    assert_eq!(accepted(None, &[]), Err(PeerError::Protocol));
}

#[test]
fn session_records_have_a_protocol_of_their_own() {
    let ours = ca(CLUSTER);
    let client = client_config(&credentials(&ours, 1), membership(), ALPN_SYNC).unwrap();
    let server = server_config(&credentials(&ours, 2), membership()).unwrap();
    let met = meet(client, server, server_name(CLUSTER, NodeId(2)).unwrap());
    assert_eq!(met.unwrap_or_else(|e| panic!("{e:?}")).server, Ok(Accepted::Sync(NodeId(1))));
}

#[test]
fn no_protocol_in_common_ends_the_handshake() {
    let ours = ca(CLUSTER);
    let mut client = client_config(&credentials(&ours, 1), membership(), ALPN).unwrap();
    client.alpn_protocols = vec![b"h3".to_vec()];
    let server = server_config(&credentials(&ours, 2), membership()).unwrap();
    let (side, _) = meet(client, server, server_name(CLUSTER, NodeId(2)).unwrap()).err().unwrap();
    assert_eq!(side, "server");
}

#[test]
fn a_changed_request_is_refused_at_every_byte() {
    // Fails if the CSR's signature is not verified.
    let key = NodeKey::generate().unwrap();
    let request = key.csr("node7").unwrap();
    assert_eq!(Csr::from_der(&request).unwrap().key_sha256(), key.sha256());
    use x509_parser::prelude::{FromDer, X509CertificationRequest};
    let (_, parsed) = X509CertificationRequest::from_der(&request).unwrap();
    let signed = parsed.certification_request_info.raw.len() + 2;
    let mut by_signature = 0;
    for at in 0..request.len() {
        let mut changed = request.clone();
        changed[at] ^= 0x10;
        match Csr::from_der(&changed) {
            // The encoding of the signature algorithm is not signed, and changing it is harmless.
            Ok(csr) => assert!(at > signed && csr.key_sha256() == key.sha256(), "changed at byte {at}"),
            Err(PkiError::Request) => by_signature += 1,
            Err(PkiError::Malformed { .. } | PkiError::Algorithm(_)) => {}
            Err(other) => panic!("at byte {at}: {other}"),
        }
    }
    assert!(by_signature > 100, "only {by_signature}");
    assert!(matches!(Csr::from_der(&[]), Err(PkiError::Malformed { .. })));
    assert!(Csr::from_der(&[&request[..], &[0]].concat()).is_err());
    assert!(Csr::from_der(&vec![0x30; Csr::LONGEST + 1]).unwrap_err().to_string().contains("too long"));
}

#[test]
fn what_is_in_a_request_beside_its_key_does_not_count() {
    // The CSR asks for another node's name and for CA status. Fails if either ends up in the certificate.
    let key = NodeKey::generate().unwrap();
    let mut params = CertificateParams::default();
    params.subject_alt_names = vec![SanType::DnsName(node_name(CLUSTER, NodeId(1)).try_into().unwrap())];
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let request = params.serialize_request(&key.0).unwrap();
    let ca = ca(CLUSTER);
    let csr = Csr::from_der(request.der()).unwrap();
    let certificate = ca.issue(&csr, NodeId(5), "node5", now(), 1_000).unwrap();
    assert_eq!((certificate.cluster(), certificate.node()), (CLUSTER, NodeId(5)));
    use x509_parser::prelude::{FromDer, X509Certificate};
    let (_, parsed) = X509Certificate::from_der(certificate.der()).unwrap();
    assert!(!parsed.is_ca());
}

#[test]
fn only_keys_of_two_kinds() {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P384_SHA384).unwrap();
    let request = CertificateParams::default().serialize_request(&key).unwrap();
    assert!(matches!(Csr::from_der(request.der()), Err(PkiError::Algorithm(_))));
    assert!(matches!(NodeKey::from_pem(&key.serialize_pem()), Err(PkiError::Algorithm(_))));
}

#[test]
fn what_a_certificate_says_survives_pem() {
    let ca = ca(CLUSTER);
    let start = now();
    let it = between(&ca, 7, start..start + 90 * 86_400).certificate;
    assert_eq!(NodeCertificate::from_pem(&it.pem()).unwrap(), it);
    assert_eq!(it.not_after_unix_s(), start + 90 * 86_400);
    assert_eq!(it.not_before_unix_s(), start - DAY_S);
    let again = CaCertificate::from_pem(&ca.certificate().pem()).unwrap();
    assert_eq!((&again, again.sha256()), (ca.certificate(), ca.certificate().sha256()));
    let loaded = Ca::new(again, NodeKey::from_pem(&ca.key_pem()).unwrap()).unwrap();
    let three = between(&loaded, 3, start..start + 100);
    assert!(dial(&credentials(&ca, 1), &between(&loaded, 2, start..start + 100)).is_ok());
    // A node certificate is not accepted as a CA certificate, or vice versa.
    assert!(CaCertificate::from_der(it.der()).is_err());
    assert!(NodeCertificate::from_der(ca.certificate().der()).is_err());
    // A certificate is not accepted with the wrong key.
    let key = NodeKey::generate().unwrap();
    assert!(matches!(Ca::new(ca.certificate().clone(), key), Err(PkiError::Mismatch { .. })));
    let key = NodeKey::generate().unwrap();
    let mixed = Credentials::new(three.certificate, key, ca.certificate().clone());
    assert!(matches!(mixed, Err(PkiError::Mismatch { .. })));
}

#[test]
fn an_antedated_certificate_is_good_from_now_for_the_same_key_until_the_same_end() {
    let ours = ca(CLUSTER);
    let later = between(&ours, 2, now() + 10 * DAY_S..now() + 100 * DAY_S);
    let (old, at) = (&later.certificate, now());
    let new = ours.antedate(old, "node2", at).unwrap();
    assert_eq!((new.not_before_unix_s(), new.not_after_unix_s()), (at - DAY_S, old.not_after_unix_s()));
    assert_eq!((new.node(), new.cluster(), new.key_sha256()), (old.node(), old.cluster(), old.key_sha256()));
    // The certificate has a longer lifetime than usual, but is due for renewal no later than other
    // certificates.
    assert!(new.renewal_due_unix_s() < at + 60 * DAY_S);
    let two = Credentials::new(new, later.key, later.ca).unwrap();
    assert!(dial(&credentials(&ours, 1), &two).is_ok());

    // Fails if only the start of the validity period is checked.
    let expired = between(&ours, 2, at - 2 * DAY_S..at - 10).certificate;
    let why = ours.antedate(&expired, "node2", at).unwrap_err().to_string();
    assert!(why.contains("expired"), "{why}");
    let theirs = between(&ca(CLUSTER), 2, at + 10 * DAY_S..at + 100 * DAY_S).certificate;
    let why = ours.antedate(&theirs, "node2", at).unwrap_err().to_string();
    assert!(why.contains("not signed by this cluster's CA"), "{why}");
}

#[test]
fn renewal_is_due_after_two_thirds() {
    assert_eq!(renewal_due_unix_s(1_000, 1_000 + 90 * DAY_S), 1_000 + 60 * DAY_S);
    assert_eq!(renewal_due_unix_s(1_000, 1_003), 1_002);
    // A certificate that ends before it starts is due for renewal immediately.
    assert_eq!(renewal_due_unix_s(1_000, 10), 1_000);
}

#[test]
fn names_are_read_as_they_are_written_only() {
    let name = node_name(CLUSTER, NodeId(12));
    assert_eq!(name, "n12.abababababababababababababababab.tidegate");
    assert_eq!(name::parse_node(&name), Some((CLUSTER, NodeId(12))));
    let cluster = CLUSTER.to_string();
    for wrong in [
        "n12.tidegate".to_owned(),
        name.to_uppercase(),
        name.replace("n12", "n012"),
        name.replace("n12", "n+12"),
        name.replace("n12", "12"),
        format!("{name}."),
        format!("x.{name}"),
        format!("n12.{cluster}.example"),
        format!("n12.{}.tidegate", cluster.to_uppercase()),
        format!("n12.{}.tidegate", &cluster[2..]),
    ] {
        assert_eq!(name::parse_node(&wrong), None, "{wrong}");
    }
    assert_eq!(name::parse_ca(&name::ca_name(CLUSTER)), Some(CLUSTER));
    assert_eq!(name::parse_ca(&name), None);
}

#[test]
fn nonsense_certificates_are_refused() {
    // Flips a bit in each byte of a valid certificate. Verification must never panic, and must never accept
    // the modified certificate.
    let ours = ca(CLUSTER);
    let two = credentials(&ours, 2);
    let mut roots = rustls::RootCertStore::empty();
    roots.add(ours.certificate().der().clone()).unwrap();
    let at_now = rustls::pki_types::UnixTime::since_unix_epoch(std::time::Duration::from_secs(now()));
    let good = two.certificate.der();
    assert!(peer::verify(ours.certificate(), &roots, good, at_now).is_ok());
    for at in 0..good.len() {
        let mut changed = good.to_vec();
        changed[at] ^= 0x01;
        let changed = CertificateDer::from(changed);
        if let Ok(seen) = peer::verify(ours.certificate(), &roots, &changed, at_now) {
            panic!("changed at byte {at}: {seen:?}");
        }
    }
    let key: PrivateKeyDer<'static> = two.key.der();
    assert!(matches!(key, PrivateKeyDer::Pkcs8(_)));
}
