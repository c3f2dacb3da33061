//! A connection to a syslog server over TCP or TLS (RFC 5425).
//!
//! TLS is driven manually because the sender needs TCP byte offsets: it keeps each message until TCP has
//! acknowledged its bytes.

use rustix::net::{RecvFlags, sockopt};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidegate_config::SyslogTls;
use tidegate_xdp::unacknowledged_bytes;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Value for `TCP_USER_TIMEOUT`. The connection fails if data stays unacknowledged for this long.
const SILENCE_MS: u32 = 10_000;
/// Wait after the TLS handshake. With TLS 1.3, a server's rejection of the client certificate arrives only
/// after the client has finished the handshake, and messages sent before the rejection would be lost.
const REFUSAL_WITHIN: Duration = Duration::from_millis(500);

/// An established connection.
pub(super) struct Connection {
    stream: TcpStream,
    tls: Option<ClientConnection>,
    /// Total bytes written to the TCP stream.
    written: u64,
}

impl Connection {
    /// Connects to the server. The TLS files are read on each call, so renewed certificates take effect
    /// without a restart.
    pub(super) async fn open(server: SocketAddr, tls: Option<&SyslogTls>) -> io::Result<Connection> {
        let tls = tls.map(client).transpose()?;
        let stream = TcpStream::connect(server).await?;
        if let Err(error) = sockopt::set_tcp_user_timeout(&stream, SILENCE_MS) {
            tracing::debug!(
                %server,
                %error,
                "cannot set TCP_USER_TIMEOUT; detecting a dead syslog server will take longer"
            );
        }
        let mut connection = Connection { stream, tls, written: 0 };
        if connection.tls.is_some() {
            connection.shake_hands().await?;
        }
        Ok(connection)
    }

    async fn shake_hands(&mut self) -> io::Result<()> {
        self.write(b"").await?;
        while self.tls.as_ref().is_some_and(|tls| tls.is_handshaking()) {
            self.stream.peek(&mut [0]).await?;
            self.check()?;
            self.write(b"").await?;
        }
        tokio::time::sleep(REFUSAL_WITHIN).await;
        self.check()
    }

    /// Writes a message and returns the TCP stream offset of its end.
    pub(super) async fn write(&mut self, message: &[u8]) -> io::Result<u64> {
        let mut sealed = Vec::new();
        if let Some(tls) = &mut self.tls {
            tls.writer().write_all(message)?;
            while tls.wants_write() {
                tls.write_tls(&mut sealed)?;
            }
        }
        let bytes = if self.tls.is_some() { &sealed } else { message };
        self.stream.write_all(bytes).await?;
        self.written += bytes.len() as u64;
        Ok(self.written)
    }

    /// Returns the TCP stream offset up to which the server's host has acknowledged the data, or 0 if the
    /// socket cannot be queried.
    pub(super) fn acknowledged(&self) -> u64 {
        unacknowledged_bytes(&self.stream).map_or(0, |open| self.written.saturating_sub(open.into()))
    }

    /// Fails if the server has closed the connection, and discards any data from the server. Reads the socket
    /// directly instead of relying on cached readiness.
    pub(super) fn check(&mut self) -> io::Result<()> {
        let closed = || {
            io::Error::new(io::ErrorKind::ConnectionAborted, "the syslog server has closed the connection")
        };
        let mut said = [0; 4_096];
        loop {
            let mut said = match rustix::net::recv(&self.stream, &mut said[..], RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Err(closed()),
                Ok((length, _)) => &said[..length],
                Err(rustix::io::Errno::AGAIN) => return Ok(()),
                Err(error) => return Err(error.into()),
            };
            while let Some(tls) = self.tls.as_mut().filter(|_| !said.is_empty()) {
                tls.read_tls(&mut said)?;
                if tls.process_new_packets().map_err(io::Error::other)?.peer_has_closed() {
                    return Err(closed());
                }
                // Discard the plaintext. The copy fails when there is none left, which is expected.
                let _ = io::copy(&mut tls.reader(), &mut io::sink());
            }
        }
    }
}

fn client(settings: &SyslogTls) -> io::Result<ClientConnection> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(match &settings.ca {
        Some(file) => certificates(file)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(io::Error::other)?;
    let builder = builder.with_root_certificates(roots);
    let config = match &settings.certificate_and_key {
        Some((certificate, file)) => {
            let key = PrivateKeyDer::from_pem_file(file).map_err(|e| unusable(file, &e))?;
            builder.with_client_auth_cert(certificates(certificate)?, key).map_err(|e| unusable(file, &e))?
        }
        None => builder.with_no_client_auth(),
    };
    ClientConnection::new(Arc::new(config), settings.server_name.clone()).map_err(io::Error::other)
}

fn certificates(file: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
    let all = all.map_err(|e| unusable(file, &e))?;
    if all.is_empty() { Err(unusable(file, &"the file contains no certificate")) } else { Ok(all) }
}

fn unusable(file: &Path, why: &dyn std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {why}", file.display()))
}
