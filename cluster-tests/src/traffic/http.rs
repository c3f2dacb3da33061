//! HTTP file transfer: a server that reads the file from disk, and a client that hashes the response body.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidegate_test_support::SeededRng;

use sha2::{Digest, Sha256};

use super::TrafficThreads;
use crate::LabError;
use crate::sys::{HttpConnection, Netns, StopFlag};

const CHUNK_BYTES: usize = 256 * 1024;
const IO_TIMEOUT: Duration = Duration::from_secs(20);

/// An HTTP server that answers every request with the same file, until dropped.
#[derive(Debug)]
pub struct HttpServer {
    _threads: TrafficThreads,
}

impl HttpServer {
    /// Listens on `address` in a namespace.
    pub fn start(netns: &Netns, address: SocketAddr, file: &Path) -> Result<HttpServer, LabError> {
        let file = file.to_owned();
        // Ignore errors, because the client reports an aborted transfer.
        let threads =
            TrafficThreads::serve(netns, address, move |stream, _| drop(serve_file(stream, &file)))?;
        Ok(HttpServer { _threads: threads })
    }
}

/// Fetches `http://address/file` from within `netns`, and returns the byte count and the hexadecimal SHA-256.
/// Calls `progress` with the number of bytes received so far.
pub fn fetch(
    netns: &Netns,
    address: SocketAddr,
    stop: &StopFlag,
    mut progress: impl FnMut(u64) + Send,
) -> Result<(u64, String), LabError> {
    let mut connection = HttpConnection::connect_tcp(netns, address)?;
    let fetched = connection.send("GET", "/file", "").and_then(|head| {
        let (200, Some(expected)) = head else {
            return Err(io::Error::other(format!("HTTP status {}", head.0)));
        };
        let mut stream = connection.into_body();
        let mut hash = Sha256::new();
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut total = 0;
        while total < expected && !stop.is_set() {
            match stream.read(&mut buffer)? {
                0 => {
                    return Err(io::Error::other(format!(
                        "the transfer ended after {total} of {expected} bytes"
                    )));
                }
                length => {
                    hash.update(&buffer[..length]);
                    total += length as u64;
                    progress(total);
                }
            }
        }
        Ok((total, hex(&hash.finalize())))
    });
    stop.check()?;
    fetched.map_err(|error| LabError::system(format!("GET http://{address}/file"), error))
}

/// Writes a file of `bytes` pseudorandom bytes, which compression or caching cannot fake, and returns its
/// SHA-256.
pub fn write_random_file(path: &Path, bytes: u64, seed: u64) -> Result<String, LabError> {
    let fail = |source| LabError::File { action: "write", path: PathBuf::from(path), source };
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, File::create(path).map_err(fail)?);
    let mut hash = Sha256::new();
    let mut rng = SeededRng::new(seed);
    let mut chunk = vec![0u8; CHUNK_BYTES];
    let mut remaining = bytes;
    while remaining > 0 {
        for word in chunk.as_chunks_mut().0 {
            *word = rng.next_u64().to_le_bytes();
        }
        let length = remaining.min(CHUNK_BYTES as u64) as usize;
        hash.update(&chunk[..length]);
        out.write_all(&chunk[..length]).map_err(fail)?;
        remaining -= length as u64;
    }
    out.flush().map_err(fail)?;
    Ok(hex(&hash.finalize()))
}

fn serve_file(mut stream: TcpStream, file: &Path) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    let mut request = Vec::new();
    let mut buffer = [0; 512];
    while !request.windows(4).any(|window| window == b"\r\n\r\n") && request.len() < 8192 {
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            length => request.extend_from_slice(&buffer[..length]),
        }
    }
    let mut source = File::open(file)?;
    let length = source.metadata()?.len();
    write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n")?;
    io::copy(&mut source, &mut stream).map(drop)
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
