//! Server-side handling of one connection, from the handshake until the close.

use super::client::{Client, Shared};
use super::handshakes::Handshake;
use super::request::{self, Asked, Denial};
use super::tunnel_task;
use crate::gatekeeper::TunnelRequest;
use crate::h3::fields::Fields;
use crate::h3::frames::{Frame, FrameReader};
use crate::h3::{Code, H3Error, streams};
use crate::packets::PacketLink;
use crate::tunnel::TunnelHandle;
use quinn::{Incoming, RecvStream, SendStream};
use rustls::pki_types::CertificateDer;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tidegate_gateway::token::EXPORTER_LABEL;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout_at};
use tracing::debug;

/// Handshake timeout. It allows for several lost packets, but limits how long a silent client can occupy a
/// handshake slot.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);

/// The outcome of a request.
enum Served {
    Refused,
    /// The request established a tunnel, which has now ended.
    Over,
}

/// Serves a connection until it ends. Releases the `handshake` slot as soon as the handshake completes.
pub(super) async fn serve(incoming: Incoming, handshake: Handshake, shared: Arc<Shared>) {
    let up_by = Instant::now() + shared.up_within;
    let source = incoming.remote_address();
    let connection = match incoming.accept() {
        Ok(connecting) => match timeout_at(up_by.min(Instant::now() + HANDSHAKE_MAX), connecting).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(e)) => return debug!(%source, "handshake failed: {e}"),
            Err(_) => return debug!(%source, "handshake timed out"),
        },
        Err(e) => return debug!(%source, "handshake failed: {e}"),
    };
    drop(handshake);
    let client = Arc::new(Client {
        connection: connection.clone(),
        shared,
        is_up: AtomicBool::new(false),
        tunnel: Arc::default(),
    });
    let end = run(&client, up_by).await;
    debug!(%source, "connection ended: {end}");
    match end {
        H3Error::Ended { code, why } => connection.close(code.into(), why.as_bytes()),
        H3Error::Lost(_) | H3Error::Stopped => connection.close(Code::None.into(), b""),
    }
}

async fn run(client: &Arc<Client>, up_by: Instant) -> H3Error {
    let connection = &client.connection;
    let _control = match streams::open_control(connection).await {
        Ok(stream) => stream,
        Err(e) => return e,
    };
    // The client's SETTINGS are not used. Its QUIC transport parameters show whether it supports datagrams.
    let settings = watch::Sender::new(None);
    let beside = streams::read_beside(connection, &settings);
    tokio::pin!(beside);
    // Dropping the set aborts all request tasks.
    let mut requests = JoinSet::new();
    loop {
        tokio::select! {
            end = &mut beside => return end,
            stream = connection.accept_bi() => match stream {
                Ok((send, receive)) => drop(requests.spawn(serve_request(client.clone(), send, receive))),
                Err(e) => return e.into(),
            },
            Some(served) = requests.join_next() => match served {
                Ok(Ok(Served::Refused) | Err(H3Error::Stopped)) => {}
                Ok(Ok(Served::Over)) => return H3Error::ended(Code::None, "the tunnel has ended"),
                Ok(Err(e)) => return e,
                Err(_) => return H3Error::ended(Code::None, "internal error"),
            },
            () = sleep_until(up_by), if !client.is_up.load(Ordering::Relaxed) => {
                // The tunnel may have come up since `select!` evaluated the precondition.
                if !client.is_up.load(Ordering::Relaxed) {
                    return H3Error::ended(Code::None, "timed out waiting for a tunnel to be established");
                }
            }
        }
    }
}

async fn serve_request(
    client: Arc<Client>,
    mut send: SendStream,
    receive: RecvStream,
) -> Result<Served, H3Error> {
    let mut frames = FrameReader::new(receive);
    let fields = match frames.next().await? {
        Some(Frame::Headers(section)) => Fields::read(&section)?,
        Some(_) => {
            return Err(H3Error::ended(
                Code::FrameUnexpected,
                "the request did not start with a HEADERS frame",
            ));
        }
        None => return Ok(Served::Refused),
    };
    let chain = client.connection.peer_identity().and_then(|identity| identity.downcast().ok());
    let asked = request::read(&fields, chain.map(|chain: Box<Vec<CertificateDer<'static>>>| *chain));
    let denial = match (asked, client.tunnel.clone().try_lock_owned()) {
        (Err(denial), _) => denial,
        (Ok(_), Err(_)) => {
            Denial::new(409, "the client requested a second tunnel on one connection, which is not supported")
        }
        (Ok(_), _) if client.connection.max_datagram_size().is_none() => {
            Denial::new(501, "the tunnel requires QUIC datagrams, which the client does not support")
        }
        (Ok(asked), Ok(_held)) => {
            let tunnel = TunnelHandle::new(PacketLink::new(client.connection.clone(), send.id()));
            let takes_seed = asked.takes_seed;
            let request = to_gatekeeper(&client, asked, tunnel.clone())?;
            let admitted = tokio::select! {
                admitted = client.shared.gatekeeper.admit(request) => admitted,
                // The client cancelled the request.
                _ = send.stopped() => return Ok(Served::Refused),
            };
            match admitted {
                Ok(opening) => {
                    return match tunnel_task::run(&client, (tunnel, takes_seed), opening, send, frames).await
                    {
                        // A client may also end the tunnel by aborting the stream.
                        Ok(()) | Err(H3Error::Stopped) => Ok(Served::Over),
                        Err(e) => Err(e),
                    };
                }
                Err(refusal) => refusal.into(),
            }
        }
    };
    debug!(source = %client.connection.remote_address(), status = denial.status, "request refused");
    send.write_all(&denial.write()).await?;
    // This fails only if the client has already stopped the stream.
    let _ = send.finish();
    Ok(Served::Refused)
}

fn to_gatekeeper(client: &Client, asked: Asked, tunnel: TunnelHandle) -> Result<TunnelRequest, H3Error> {
    let mut exporter = [0; 32];
    client
        .connection
        .export_keying_material(&mut exporter, EXPORTER_LABEL, b"")
        .map_err(|_| H3Error::ended(Code::None, "internal error"))?;
    let Asked { proof, app, federation, device, kind, takes_seed, asks_dns } = asked;
    let source = client.connection.remote_address();
    Ok(TunnelRequest { source, proof, app, federation, device, kind, takes_seed, asks_dns, exporter, tunnel })
}
