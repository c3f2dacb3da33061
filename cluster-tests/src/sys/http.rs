//! The lab's blocking HTTP client, which keeps its connection. Benchmarks use it to measure response time without connection setup, and
//! labs use it to poll a daemon without starting the CLI.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use super::Netns;
use crate::LabError;

/// The read timeout. It only guards against hangs.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

trait HttpStream: Read + Write + Send {}
impl<T: Read + Write + Send> HttpStream for T {}

/// An open connection to an HTTP server.
pub struct HttpConnection {
    stream: BufReader<Box<dyn HttpStream>>,
    peer: String,
}

impl HttpConnection {
    /// Connects to a daemon's control socket.
    pub fn connect_unix(socket: &Path) -> Result<HttpConnection, LabError> {
        let connect = || {
            let stream = UnixStream::connect(socket)?;
            stream.set_read_timeout(Some(READ_TIMEOUT)).map(|()| stream)
        };
        let fail = |source| LabError::File { action: "connect to", path: socket.into(), source };
        Ok(HttpConnection::from_stream(connect().map_err(fail)?, socket.display().to_string()))
    }

    /// Connects to an address inside a namespace.
    pub fn connect_tcp(netns: &Netns, address: SocketAddr) -> Result<HttpConnection, LabError> {
        let connected = netns.run(|| {
            let stream = TcpStream::connect_timeout(&address, Duration::from_secs(30))?;
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(READ_TIMEOUT)).map(|()| stream)
        })?;
        let fail = |source| LabError::system(format!("connect to {address}"), source);
        Ok(HttpConnection::from_stream(connected.map_err(fail)?, address.to_string()))
    }

    fn from_stream(stream: impl HttpStream + 'static, peer: String) -> HttpConnection {
        HttpConnection { stream: BufReader::new(Box::new(stream)), peer }
    }

    /// Posts a JSON body and returns the response. Fails unless the status is 2xx.
    pub fn post(&mut self, path: &str, body: &Value) -> Result<Value, LabError> {
        self.request("POST", path, &body.to_string())
    }

    /// Sends a GET request and returns the JSON response. Fails unless the status is 2xx.
    pub fn get(&mut self, path: &str) -> Result<Value, LabError> {
        self.request("GET", path, "")
    }

    /// Sends a GET request and returns the JSON value on each line of the response. Fails unless the status is 2xx.
    pub fn get_lines(&mut self, path: &str) -> Result<Vec<Value>, LabError> {
        let response: String = self.request_text("GET", path, "")?;
        response.lines().filter(|line| !line.is_empty()).map(|line| self.parse(path, line)).collect()
    }

    fn request(&mut self, method: &str, path: &str, body: &str) -> Result<Value, LabError> {
        let response: String = self.request_text(method, path, body)?;
        self.parse(path, &response)
    }

    fn parse(&self, path: &str, json: &str) -> Result<Value, LabError> {
        serde_json::from_str(json)
            .map_err(|error| LabError::CheckFailed(format!("{path} at {}: {error}: {json}", self.peer)))
    }

    fn request_text(&mut self, method: &str, path: &str, body: &str) -> Result<String, LabError> {
        let (status, response) = self.exchange(method, path, body)?;
        if !(200..300).contains(&status) {
            let response = response.trim();
            return Err(LabError::CheckFailed(format!(
                "{method} {path} to {}: HTTP {status} {response}",
                self.peer
            )));
        }
        Ok(response)
    }

    /// Sends a request, and returns the response's status and body.
    pub fn exchange(&mut self, method: &str, path: &str, body: &str) -> Result<(u16, String), LabError> {
        let response = self.send(method, path, body).and_then(|(status, length)| {
            let bytes = match length {
                Some(length) => self.read_bytes(length as usize)?,
                None => self.read_chunked_body()?,
            };
            Ok((status, String::from_utf8_lossy(&bytes).into_owned()))
        });
        response.map_err(|source| LabError::system(format!("{method} {path} to {}", self.peer), source))
    }

    /// Sends a request, and reads the head of the response. Returns the status, and the body's length unless it is chunked.
    pub fn send(&mut self, method: &str, path: &str, body: &str) -> std::io::Result<(u16, Option<u64>)> {
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: lab\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        // Use a single write. A second write would wait for the ACK of the first.
        self.stream.get_mut().write_all(request.as_bytes())?;
        let mut head = String::new();
        while !head.ends_with("\n\n") {
            head += &(self.read_line()? + "\n");
        }
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        response.parse(head.as_bytes()).map_err(std::io::Error::other)?;
        let header = |name: &str| response.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name));
        let length = header("content-length").map_or("0".into(), |it| String::from_utf8_lossy(it.value));
        let length = length.parse().map_err(std::io::Error::other)?;
        let status = response.code.ok_or_else(|| std::io::Error::other("no HTTP status"))?;
        Ok((status, header("transfer-encoding").is_none().then_some(length)))
    }

    /// Returns the stream, which is at the start of the body after [`HttpConnection::send`].
    pub fn into_body(self) -> impl Read {
        self.stream
    }

    fn read_line(&mut self) -> std::io::Result<String> {
        let mut line = String::new();
        if self.stream.read_line(&mut line)? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        Ok(line.trim_end().to_owned())
    }

    fn read_bytes(&mut self, length: usize) -> std::io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.stream.read_exact(&mut bytes).map(|()| bytes)
    }

    fn read_chunked_body(&mut self) -> std::io::Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let size = usize::from_str_radix(&self.read_line()?, 16).map_err(std::io::Error::other)?;
            body.extend(self.read_bytes(size)?);
            self.read_line()?;
            if size == 0 {
                return Ok(body);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn post_with_canned_response(response: &'static str) -> Result<Value, LabError> {
        let (client, mut server) = UnixStream::pair().unwrap();
        server.write_all(response.as_bytes()).unwrap();
        HttpConnection::from_stream(client, "test".into()).post("/x", &Value::Null)
    }

    #[test]
    fn reads_fixed_length_and_chunked_responses() {
        let plain = "HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\n{\"a\": 1}";
        assert_eq!(post_with_canned_response(plain).unwrap()["a"], 1);
        let chunked =
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\n{\"a\"\r\n3\r\n:2}\r\n0\r\n\r\n";
        assert_eq!(post_with_canned_response(chunked).unwrap()["a"], 2);
        assert!(
            post_with_canned_response("HTTP/1.1 503 No\r\ncontent-length: 2\r\n\r\nno")
                .unwrap_err()
                .to_string()
                .contains("503 no")
        );
        assert!(post_with_canned_response("garbage\r\n\r\n").is_err());
    }
}
