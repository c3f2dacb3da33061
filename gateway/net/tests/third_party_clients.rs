//! Tests with third-party clients: the extra data that they send, and their mistakes.
#![allow(clippy::disallowed_methods)]

mod support;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use support::{NEXT_SEED, TestGatekeeper, TestIdentity, await_or_panic, start_server};
use tidegate_gateway::capsule::{
    AssignedOrRequestedAddress, Capsule, CapsuleReader, read_varint, write_varint,
};
use tidegate_gateway_net::gatekeeper::TunnelRefusal;
use wtransport_proto::qpack::{Decoder, Encoder};

/// Basic authentication for `ann:correct`.
const AUTHORIZATION: (&str, &str) = ("authorization", "Basic YW5uOmNvcnJlY3Q=");
const TUNNEL_HEADERS: [(&str, &str); 4] = [
    (":method", "CONNECT"),
    (":protocol", "connect-ip"),
    (":path", "/.well-known/masque/ip/*/*/"),
    AUTHORIZATION,
];
/// A non-empty frame of a reserved type (RFC 9114 section 7.2.8).
const GREASE_FRAME: [u8; 5] = [0x40, 0x40, 2, 9, 9];

async fn connect(
    identity: &TestIdentity,
    gateway: SocketAddr,
    client_identity: Option<&TestIdentity>,
) -> (Endpoint, Connection) {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(identity.certificate.clone()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let mut tls = match client_identity {
        None => tls.with_no_client_auth(),
        Some(it) => tls.with_client_auth_cert(vec![it.certificate.clone()], it.key.clone_key()).unwrap(),
    };
    tls.alpn_protocols = vec![b"h3".to_vec()];
    let config = ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls).unwrap()));
    let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let connecting = endpoint.connect_with(config, gateway, "127.0.0.1").unwrap();
    let connection = await_or_panic("a handshake", connecting).await.unwrap();
    (endpoint, connection)
}

/// The response on a request stream.
struct Response {
    fields: BTreeMap<String, String>,
    recv_stream: RecvStream,
    /// Bytes that were received but not parsed yet.
    unparsed: Vec<u8>,
    capsules: CapsuleReader,
}

impl Response {
    fn status(&self) -> &str {
        &self.fields[":status"]
    }

    /// Returns the payload of the next frame, and asserts that its type is `kind`.
    async fn next_frame(&mut self, kind: u64) -> Vec<u8> {
        let frame = async {
            loop {
                let mut rest = &self.unparsed[..];
                if let (Some(found), Some(length)) = (read_varint(&mut rest), read_varint(&mut rest))
                    && let Some((payload, rest)) = rest.split_at_checked(length as usize)
                {
                    let payload = payload.to_vec();
                    self.unparsed = rest.to_vec();
                    // Ignore reserved frame types (RFC 9114 section 7.2.8).
                    if found % 0x1f == 0x21 % 0x1f && found >= 0x21 {
                        continue;
                    }
                    assert_eq!(found, kind);
                    return payload;
                }
                let chunk = self.recv_stream.read_chunk(1000, true).await.unwrap().unwrap();
                self.unparsed.extend_from_slice(&chunk.bytes);
            }
        };
        await_or_panic("a frame", frame).await
    }

    async fn next_capsule(&mut self) -> Capsule {
        loop {
            if let Some(capsule) = self.capsules.next().unwrap() {
                return capsule;
            }
            let data = self.next_frame(0).await;
            self.capsules.push(&data);
        }
    }
}

/// Sends a request, and returns its send stream and the response.
async fn send_request(connection: &Connection, fields: &[(&str, &str)]) -> (SendStream, Response) {
    let section = Encoder::encode(fields.iter().copied());
    let mut request = GREASE_FRAME.to_vec();
    write_varint(&mut request, 1);
    write_varint(&mut request, section.len() as u64);
    request.extend_from_slice(&section);
    let (mut send, recv_stream) = connection.open_bi().await.unwrap();
    send.write_all(&request).await.unwrap();
    let mut response = Response {
        fields: BTreeMap::new(),
        recv_stream,
        unparsed: Vec::new(),
        capsules: CapsuleReader::default(),
    };
    let section = response.next_frame(1).await;
    response.fields = Decoder::decode(section).unwrap().into_iter().collect();
    (send, response)
}

/// Opens a control stream with these settings.
async fn send_settings(connection: &Connection, settings: &[u8]) -> SendStream {
    let mut control = connection.open_uni().await.unwrap();
    control.write_all(&[&[0, 4, settings.len() as u8], settings].concat()).await.unwrap();
    control
}

#[tokio::test(flavor = "multi_thread")]
async fn skips_unknown_data_and_refuses_second_tunnel() {
    let (gatekeeper, mut admissions) =
        TestGatekeeper::new(Duration::from_secs(60), TunnelRefusal::Unauthorized);
    let identity = TestIdentity::new();
    let server = start_server(identity.server_config(), gatekeeper);
    let (_endpoint, connection) = connect(&identity, server.local_addr().unwrap(), None).await;
    let mut grease_stream = connection.open_uni().await.unwrap();
    grease_stream.write_all(&[0x40, 0x40, 1, 2, 3]).await.unwrap();
    let mut control = connection.open_uni().await.unwrap();
    control.write_all(&[&[0, 4, 0][..], &GREASE_FRAME].concat()).await.unwrap();

    // A client that first tries without credentials may retry with them on the same connection.
    let (_, refused) = send_request(&connection, &TUNNEL_HEADERS[..3]).await;
    assert_eq!(refused.status(), "401");
    let (mut send, response) = send_request(&connection, &TUNNEL_HEADERS).await;
    assert_eq!(response.status(), "200");
    // Send one frame that contains an unknown capsule and a DATAGRAM capsule (RFC 9297 section 3.5).
    send.write_all(&[0, 9, 0x17, 2, 9, 9, 0, 3, 0, 0x45, 0x46]).await.unwrap();
    let mut packets =
        await_or_panic("the gatekeeper's answer", admissions.packet_receivers.recv()).await.unwrap();
    assert_eq!(await_or_panic("the packet", packets.recv()).await, Some(vec![0x45, 0x46]));
    let (_, second) = send_request(&connection, &TUNNEL_HEADERS).await;
    assert_eq!(second.status(), "409");
    assert_eq!(connection.close_reason(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_without_tunnel_times_out() {
    // Without the `tunnel_setup_timeout` limit, this test times out (B4).
    let (gatekeeper, _admissions) = TestGatekeeper::new(Duration::from_secs(60), TunnelRefusal::Unauthorized);
    let identity = TestIdentity::new();
    let mut config = identity.server_config();
    config.tunnel_setup_timeout = Duration::from_millis(300);
    let server = start_server(config, gatekeeper);
    let (_endpoint, connection) = connect(&identity, server.local_addr().unwrap(), None).await;
    let close_reason = await_or_panic("its end", connection.closed()).await;
    assert!(
        matches!(&close_reason, ConnectionError::ApplicationClosed(close)
            if &close.reason[..] == b"timed out waiting for a tunnel to be established"),
        "{close_reason:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_ip_go_is_served() {
    // Imitates the connect-ip-go client: an arbitrary path, only the header fields that the protocol
    // requires, and a certificate instead of a password. That client disconnects on an unknown capsule or an
    // address request.
    let (gatekeeper, mut admissions) =
        TestGatekeeper::new(Duration::from_secs(60), TunnelRefusal::Unauthorized);
    let (identity, client_identity) = (TestIdentity::new(), TestIdentity::new());
    let mut config = identity.server_config();
    config.client_cas = vec![client_identity.certificate.clone()];
    let server = start_server(config, gatekeeper);
    let gateway = server.local_addr().unwrap();
    let (_endpoint, connection) = connect(&identity, gateway, Some(&client_identity)).await;
    let _control = send_settings(&connection, &[0x33, 1]).await;
    let fields = [
        (":method", "CONNECT"),
        (":protocol", "connect-ip"),
        (":scheme", "https"),
        (":authority", &*gateway.to_string()),
        (":path", "/vpn"),
        ("capsule-protocol", "?1"),
    ];
    let (_send, mut response) = send_request(&connection, &fields).await;
    assert_eq!((response.status(), &*response.fields["capsule-protocol"]), ("200", "?1"));
    assert!(matches!(response.next_capsule().await, Capsule::AddressAssign(all) if all.len() == 2));
    assert!(matches!(response.next_capsule().await, Capsule::RouteAdvertisement(all) if all.len() == 1));

    // Packets are sent as datagrams, prefixed with the quarter stream ID and context ID 0.
    let mut from_client =
        await_or_panic("the gatekeeper's answer", admissions.packet_receivers.recv()).await.unwrap();
    connection.send_datagram(vec![0, 0, 0x45, 1].into()).unwrap();
    assert_eq!(await_or_panic("a packet up", from_client.recv()).await, Some(vec![0x45, 1]));
    let tunnel = await_or_panic("the gateway sees it up", admissions.tunnels_up.recv()).await.unwrap();
    tunnel.send(&[0x45, 2]).unwrap();
    assert_eq!(
        await_or_panic("a packet down", connection.read_datagram()).await.unwrap()[..],
        [0, 0, 0x45, 2]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn xray_is_served() {
    // Imitates the Xray client: a custom path, configurable header fields, and a request for one address of
    // each family. That client waits until both are answered.
    let (gatekeeper, mut admissions) =
        TestGatekeeper::new(Duration::from_secs(60), TunnelRefusal::Unauthorized);
    let identity = TestIdentity::new();
    let server = start_server(identity.server_config(), gatekeeper);
    let (_endpoint, connection) = connect(&identity, server.local_addr().unwrap(), None).await;
    let _control = send_settings(&connection, &[0x33, 1]).await;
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
    let (mut send, mut response) = send_request(&connection, &fields).await;
    assert_eq!(response.status(), "200");
    for _ in 0..2 {
        assert!(!matches!(response.next_capsule().await, Capsule::ReconnectSeed { .. }));
    }
    // Capsules that are specific to Tidegate clients must not be sent in between.
    await_or_panic("the gateway sees it up", admissions.tunnels_up.recv())
        .await
        .unwrap()
        .send_reconnect_seed(NEXT_SEED);
    let requested = [(1, "0.0.0.0/32"), (2, "::/128")].map(|(request_id, prefix)| {
        AssignedOrRequestedAddress { request_id, prefix: prefix.parse().unwrap() }
    });
    let (mut capsule, mut frame) = (Vec::new(), vec![0]);
    Capsule::AddressRequest(requested.to_vec()).encode(&mut capsule);
    write_varint(&mut frame, capsule.len() as u64);
    send.write_all(&[frame, capsule].concat()).await.unwrap();
    let Capsule::AddressAssign(assigned) = response.next_capsule().await else { panic!("no answer") };
    let assigned: Vec<_> = assigned.iter().map(|it| (it.request_id, it.prefix.to_string())).collect();
    assert_eq!(assigned, [(1, "10.9.0.2/32".to_owned()), (2, "fd09::2/128".to_owned())]);
}
