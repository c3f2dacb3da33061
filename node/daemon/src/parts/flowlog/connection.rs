//! A connection to a syslog server: TCP, or TLS in it (RFC 5425).
//!
//! TLS is driven by hand, because the sender counts the bytes that TCP carries: it keeps each message until they are acknowledged.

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

/// After so long without an acknowledgement a connection counts as broken, in ms.
const SILENCE_MS: u32 = 10_000;
/// A server refuses a client's certificate only after the handshake. What is sent before that would be lost.
const REFUSAL_WITHIN: Duration = Duration::from_millis(500);

/// A connection that was set up.
pub(super) struct Connection {
    stream: TcpStream,
    tls: Option<ClientConnection>,
    /// Bytes that TCP was given.
    written: u64,
}

impl Connection {
    /// Connects. The files of TLS are read each time, so that renewed ones count without a restart.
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

    /// Writes a message, and returns the place behind it among the bytes of TCP.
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

    /// Up to which place the server's machine has what was written.
    pub(super) fn acknowledged(&self) -> u64 {
        unacknowledged_bytes(&self.stream).map_or(0, |open| self.written.saturating_sub(open.into()))
    }

    /// Fails if the server has closed its side. Servers say nothing; what one says is passed over. Asks the kernel, and not what
    /// was heard of it so far.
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
                // Ends when there is no more.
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
