//! Tests with third-party clients: the extra data that they send, and their mistakes.
#![allow(clippy::disallowed_methods)]

mod support;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use support::{Door, Identity, NEXT_SEED, soon, start};
use tidegate_gateway::capsule::{Address, Capsule, CapsuleReader, read_varint, write_varint};
use tidegate_gateway_net::gatekeeper::Refusal;
use wtransport_proto::qpack::{Decoder, Encoder};

/// Basic authentication for `ann:correct`.
const AUTHORIZATION: (&str, &str) = ("authorization", "Basic YW5uOmNvcnJlY3Q=");
const TUNNEL: [(&str, &str); 4] = [
    (":method", "CONNECT"),
    (":protocol", "connect-ip"),
    (":path", "/.well-known/masque/ip/*/*/"),
    AUTHORIZATION,
];
/// A non-empty frame of a reserved type (RFC 9114 section 7.2.8).
const GREASED_FRAME: [u8; 5] = [0x40, 0x40, 2, 9, 9];

async fn connect(
    identity: &Identity,
    gateway: SocketAddr,
    holder: Option<&Identity>,
) -> (Endpoint, Connection) {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.certificate.clone()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let mut tls = match holder {
        None => tls.with_no_client_auth(),
        Some(it) => tls.with_client_auth_cert(vec![it.certificate.clone()], it.key.clone_key()).unwrap(),
    };
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let connecting = endpoint.connect_with(config, gateway, "127.0.0.1").unwrap();
    let connection = soon("a handshake", connecting).await.unwrap();
    (endpoint, connection)
}

/// The response on a request stream.
struct Answer {
    fields: BTreeMap<String, String>,
    receive: RecvStream,
    /// Bytes that were received but not parsed yet.
    rest: Vec<u8>,
    capsules: CapsuleReader,
}

impl Answer {
    fn status(&self) -> &str {
        &self.fields[":status"]
    }

    /// Returns the payload of the next frame, and asserts that its type is `kind`.
    async fn frame(&mut self, kind: u64) -> Vec<u8> {
        let frame = async {
            loop {
                let mut rest = &self.rest[..];
                if let (Some(found), Some(length)) = (read_varint(&mut rest), read_varint(&mut rest))
                    && let Some((payload, rest)) = rest.split_at_checked(length as usize)
                {
                    let payload = payload.to_vec();
                    self.rest = rest.to_vec();
                    // Ignore reserved frame types (RFC 9114 section 7.2.8).
                    if found % 0x1f == 0x21 % 0x1f && found >= 0x21 {
                        continue;
                    }
                    assert_eq!(found, kind);
                    return payload;
                }
                let more = self.receive.read_chunk(1000, true).await.unwrap().unwrap();
                self.rest.extend_from_slice(&more.bytes);
            }
        };
        soon("a frame", frame).await
    }

    async fn capsule(&mut self) -> Capsule {
        loop {
            if let Some(capsule) = self.capsules.next().unwrap() {
                return capsule;
            }
            let data = self.frame(0).await;
            self.capsules.push(&data);
        }
    }
}

/// Sends a request, and returns its send stream and the response.
async fn ask(connection: &Connection, fields: &[(&str, &str)]) -> (SendStream, Answer) {
    let section = Encoder::encode(fields.iter().copied());
    let mut request = GREASED_FRAME.to_vec();
    write_varint(&mut request, 1);
    write_varint(&mut request, section.len() as u64);
    request.extend_from_slice(&section);
    let (mut send, receive) = connection.open_bi().await.unwrap();
    send.write_all(&request).await.unwrap();
    let mut answer =
        Answer { fields: BTreeMap::new(), receive, rest: Vec::new(), capsules: CapsuleReader::default() };
    let section = answer.frame(1).await;
    answer.fields = Decoder::decode(section).unwrap().into_iter().collect();
    (send, answer)
}

/// Opens a control stream with these settings.
async fn say_settings(connection: &Connection, settings: &[u8]) -> SendStream {
    let mut control = connection.open_uni().await.unwrap();
    control.write_all(&[&[0, 4, settings.len() as u8], settings].concat()).await.unwrap();
    control
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_unknown_is_skipped_and_what_is_too_much_refused() {
    let (door, mut told) = Door::new(Duration::from_secs(60), Refusal::Unauthorized);
    let identity = Identity::new();
    let server = start(identity.server_config(), door);
    let (_endpoint, connection) = connect(&identity, server.local_addr().unwrap(), None).await;
    let mut greased = connection.open_uni().await.unwrap();
    greased.write_all(&[0x40, 0x40, 1, 2, 3]).await.unwrap();
    let mut control = connection.open_uni().await.unwrap();
    control.write_all(&[&[0, 4, 0][..], &GREASED_FRAME].concat()).await.unwrap();

    // A client that first tries without credentials may retry with them on the same connection.
    let (_, refused) = ask(&connection, &TUNNEL[..3]).await;
    assert_eq!(refused.status(), "401");
    let (mut send, answer) = ask(&connection, &TUNNEL).await;
    assert_eq!(answer.status(), "200");
    // Send one frame that contains an unknown capsule and a DATAGRAM capsule (RFC 9297 section 3.5).
    send.write_all(&[0, 9, 0x17, 2, 9, 9, 0, 3, 0, 0x45, 0x46]).await.unwrap();
    let mut packets = soon("the gatekeeper's answer", told.inner.recv()).await.unwrap();
    assert_eq!(soon("the packet", packets.recv()).await, Some(vec![0x45, 0x46]));
    let (_, second) = ask(&connection, &TUNNEL).await;
    assert_eq!(second.status(), "409");
    assert_eq!(connection.close_reason(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_without_a_tunnel_does_not_stay() {
    // Without the `up_within` limit, this test times out (B4).
    let (door, _told) = Door::new(Duration::from_secs(60), Refusal::Unauthorized);
    let identity = Identity::new();
    let mut config = identity.server_config();
    config.up_within = Duration::from_millis(300);
    let server = start(config, door);
    let (_endpoint, connection) = connect(&identity, server.local_addr().unwrap(), None).await;
    let end = soon("its end", connection.closed()).await;
    assert!(
        matches!(&end, ConnectionError::ApplicationClosed(close)
            if &close.reason[..] == b"timed out waiting for a tunnel to be established"),
        "{end:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_ip_go_is_served() {
    // Imitates the connect-ip-go client: an arbitrary path, only the header fields that the protocol
    // requires, and a certificate instead of a password. That client disconnects on an unknown capsule or an
    // address request.
    let (door, mut told) = Door::new(Duration::from_secs(60), Refusal::Unauthorized);
    let (identity, holder) = (Identity::new(), Identity::new());
    let mut config = identity.server_config();
    config.client_cas = vec![holder.certificate.clone()];
    let server = start(config, door);
    let gateway = server.local_addr().unwrap();
    let (_endpoint, connection) = connect(&identity, gateway, Some(&holder)).await;
    let _control = say_settings(&connection, &[0x33, 1]).await;
    let fields = [
        (":method", "CONNECT"),
        (":protocol", "connect-ip"),
        (":scheme", "https"),
        (":authority", &*gateway.to_string()),
        (":path", "/vpn"),
        ("capsule-protocol", "?1"),
    ];
    let (_send, mut answer) = ask(&connection, &fields).await;
    assert_eq!((answer.status(), &*answer.fields["capsule-protocol"]), ("200", "?1"));
    assert!(matches!(answer.capsule().await, Capsule::AddressAssign(all) if all.len() == 2));
    assert!(matches!(answer.capsule().await, Capsule::RouteAdvertisement(all) if all.len() == 1));

    // Packets are sent as datagrams, prefixed with the quarter stream ID and context ID 0.
    let mut up = soon("the gatekeeper's answer", told.inner.recv()).await.unwrap();
    connection.send_datagram(vec![0, 0, 0x45, 1].into()).unwrap();
    assert_eq!(soon("a packet up", up.recv()).await, Some(vec![0x45, 1]));
    let tunnel = soon("the gateway sees it up", told.up.recv()).await.unwrap();
    tunnel.send(&[0x45, 2]).unwrap();
    assert_eq!(soon("a packet down", connection.read_datagram()).await.unwrap()[..], [0, 0, 0x45, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn xray_is_served() {
    // Imitates the Xray client: a custom path, configurable header fields, and a request for one address of
    // each family. That client waits until both are answered.
    let (door, mut told) = Door::new(Duration::from_secs(60), Refusal::Unauthorized);
    let identity = Identity::new();
    let server = start(identity.server_config(), door);
    let (_endpoint, connection) = connect(&identity, server.local_addr().unwrap(), None).await;
    let _control = say_settings(&connection, &[0x33, 1]).await;
    let fields = [
        (":method", "CONNECT"),
        (":protocol", "connect-ip"),
        (":scheme", "https"),
        (":authority", "vpn.example"),
        (":path", "/"),
        ("capsule-protocol", "?1"),
        ("user-agent", "Mozilla/5.0"),
        AUTHORIZATION,
    ];
    let (mut send, mut answer) = ask(&connection, &fields).await;
    assert_eq!(answer.status(), "200");
    for _ in 0..2 {
        assert!(!matches!(answer.capsule().await, Capsule::Seed { .. }));
    }
    // Capsules that are specific to Tidegate clients must not be sent in between.
    soon("the gateway sees it up", told.up.recv()).await.unwrap().give_seed(NEXT_SEED);
    let asked = [(1, "0.0.0.0/32"), (2, "::/128")]
        .map(|(request, prefix)| Address { request, prefix: prefix.parse().unwrap() });
    let (mut capsule, mut frame) = (Vec::new(), vec![0]);
    Capsule::AddressRequest(asked.to_vec()).write(&mut capsule);
    write_varint(&mut frame, capsule.len() as u64);
    send.write_all(&[frame, capsule].concat()).await.unwrap();
    let Capsule::AddressAssign(given) = answer.capsule().await else { panic!("no answer") };
    let given: Vec<_> = given.iter().map(|it| (it.request, it.prefix.to_string())).collect();
    assert_eq!(given, [(1, "10.9.0.2/32".to_owned()), (2, "fd09::2/128".to_owned())]);
}
