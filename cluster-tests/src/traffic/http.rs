//! HTTP file transfer: a server that reads the file from disk, and a client that hashes the response body.

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};

use super::TrafficThreads;
use crate::LabError;
use crate::sys::{Netns, StopFlag};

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
    let fetched = netns.run(|| -> io::Result<(u64, String)> {
        let mut stream = TcpStream::connect_timeout(&address, IO_TIMEOUT)?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        write!(stream, "GET /file HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
        let (status, expected) = read_response_header(&mut stream)?;
        if status != 200 {
            return Err(io::Error::other(format!("HTTP status {status}")));
        }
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
    })?;
    stop.check()?;
    fetched.map_err(|error| LabError::system(format!("GET http://{address}/file"), error))
}

/// Writes a file of `bytes` pseudorandom bytes, which compression or caching cannot fake, and returns its
/// SHA-256.
pub fn write_random_file(path: &Path, bytes: u64, seed: u64) -> Result<String, LabError> {
    let fail = |source| LabError::File { action: "write", path: PathBuf::from(path), source };
    let mut out = BufWriter::with_capacity(CHUNK_BYTES, File::create(path).map_err(fail)?);
    let mut hash = Sha256::new();
    let mut state = seed | 1;
    let mut chunk = vec![0u8; CHUNK_BYTES];
    let mut remaining = bytes;
    while remaining > 0 {
        for word in chunk.as_chunks_mut().0 {
            // xorshift64 is fast and has no pattern that could hide corruption from a 16-bit checksum.
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            *word = state.to_le_bytes();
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

/// Reads the response header and returns the status and content length. Leaves the stream at the start of the
/// body.
fn read_response_header(stream: &mut impl Read) -> io::Result<(u16, u64)> {
    let mut header = Vec::new();
    let mut byte = [0];
    while !header.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte)?;
        header.push(byte[0]);
        if header.len() > 8192 {
            return Err(io::Error::other("the response's head has no end"));
        }
    }
    let text = String::from_utf8_lossy(&header).to_ascii_lowercase();
    let status = text.split_ascii_whitespace().nth(1).and_then(|status| status.parse().ok());
    let length = text.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
    match (status, length) {
        (Some(status), Some(length)) => Ok((status, length)),
        _ => Err(io::Error::other("no status or content length in the response")),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_parsing_stops_at_body() {
        let mut response: &[u8] = b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nabc";
        assert_eq!(read_response_header(&mut response).unwrap(), (200, 3));
        assert_eq!(response, b"abc");
        assert!(read_response_header(&mut &b"HTTP/1.1 200 OK\r\n\r\n"[..]).is_err());
    }
}
