//! The HTTP/JSON client for the control socket, used by the CLI commands.

use crate::exit::{CommandFailure, Exit};
use crate::request::{ApiRequest, JsonLines, NoParams, encode_request};
use crate::{ErrorBody, HealthProbe};
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use std::io::{BufRead, ErrorKind};
use std::marker::PhantomData;
use std::path::PathBuf;
use tokio::net::UnixStream;

/// Maximum length of a line in a streamed response, in bytes. This is far larger than the JSON of any
/// session.
const STREAMED_LINE_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a buffered response, in bytes.
const BODY_BYTES_MAX: usize = 64 << 20;
/// The advice for a daemon that an upgrade has left running.
const RESTART_HELP: &str = "help: restart the daemon to finish an upgrade; in a cluster, first check that \
    `tidegate status --require redundant` succeeds";

/// A client for one daemon's control socket.
#[derive(Clone, Debug)]
pub struct ControlClient {
    socket: PathBuf,
}

impl ControlClient {
    /// Creates a client for the control socket at this path. Each request opens a new connection.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        ControlClient { socket: socket.into() }
    }

    pub fn socket(&self) -> &std::path::Path {
        &self.socket
    }

    /// Calls an API endpoint that takes no parameters, and returns the parsed response.
    pub async fn get<Q>(&self, endpoint: Q) -> Result<Q::Response, CommandFailure>
    where
        Q: ApiRequest<Request = NoParams, Response: DeserializeOwned>,
    {
        self.query(endpoint, &NoParams {}).await
    }

    /// Calls an API endpoint and returns the parsed response.
    pub async fn query<Q>(&self, endpoint: Q, request: &Q::Request) -> Result<Q::Response, CommandFailure>
    where
        Q: ApiRequest<Response: DeserializeOwned>,
    {
        let bytes = self.query_raw_body(endpoint, request).await?;
        serde_json::from_slice(&bytes).map_err(failure_from_json_error)
    }

    /// Sends a GET request for `path` and returns the response body as text.
    pub async fn get_text(&self, path: &str) -> Result<String, CommandFailure> {
        let response = self.send_get_or_post(path, None).await?;
        let bytes = self.read_success_body(response).await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Returns the result of `/readyz`.
    pub async fn readiness_probe(&self) -> Result<HealthProbe, CommandFailure> {
        let response = self.send_get_or_post("/readyz", None).await?;
        let (status, body) = (response.status(), self.read_body(response).await?);
        serde_json::from_slice(&body).map_err(|_| failure_from_response(status, &body))
    }

    /// Calls a streaming API endpoint and returns a reader for the response lines.
    pub async fn open_stream<Q, T>(
        &self,
        endpoint: Q,
        request: &Q::Request,
    ) -> Result<StreamedLines<T>, CommandFailure>
    where
        Q: ApiRequest<Response = JsonLines<T>>,
    {
        let response = self.send_request(endpoint, request).await?;
        if !response.status().is_success() {
            return Err(failure_from_response(response.status(), &self.read_body(response).await?));
        }
        let (body, socket_path) = (response.into_body(), self.socket.clone());
        Ok(StreamedLines { body, buffer: BytesMut::new(), socket_path, item_type: PhantomData })
    }

    async fn query_raw_body<Q: ApiRequest>(
        &self,
        endpoint: Q,
        request: &Q::Request,
    ) -> Result<Bytes, CommandFailure> {
        let response = self.send_request(endpoint, request).await?;
        self.read_success_body(response).await
    }

    async fn read_success_body(&self, response: Response<Incoming>) -> Result<Bytes, CommandFailure> {
        let status = response.status();
        let bytes = self.read_body(response).await?;
        if status.is_success() { Ok(bytes) } else { Err(failure_from_response(status, &bytes)) }
    }

    async fn send_request<Q: ApiRequest>(
        &self,
        endpoint: Q,
        request: &Q::Request,
    ) -> Result<Response<Incoming>, CommandFailure> {
        let (path, body) =
            encode_request(endpoint, request).map_err(|e| CommandFailure::error(e.to_string()))?;
        self.send_get_or_post(&path, body).await
    }

    async fn read_body(&self, response: Response<Incoming>) -> Result<Bytes, CommandFailure> {
        let body = http_body_util::Limited::new(response.into_body(), BODY_BYTES_MAX);
        match body.collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(e) => Err(self.connection_lost_error(&*e)),
        }
    }

    /// Sends a POST request if there is a body, and a GET request otherwise.
    async fn send_get_or_post(
        &self,
        path: &str,
        body: Option<Vec<u8>>,
    ) -> Result<Response<Incoming>, CommandFailure> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(hyper::header::HOST, "tidegate")
            .header(hyper::header::CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(body.unwrap_or_default())))
            .map_err(|e| CommandFailure::usage_error(format!("invalid request: {e}")))?;
        let mut result = exchange(self.connect().await?, request.clone()).await;
        // The daemon closes a silent connection, and a busy machine can stall this process after it has connected.
        if result.as_ref().is_err_and(is_request_unread) {
            result = exchange(self.connect().await?, request).await;
        }
        result.map_err(|e| self.connection_lost_error(&e))
    }

    async fn connect(&self) -> Result<UnixStream, CommandFailure> {
        UnixStream::connect(&self.socket).await.map_err(|e| self.connect_error(&e))
    }

    fn connect_error(&self, e: &std::io::Error) -> CommandFailure {
        let socket = self.socket.display();
        let reason = match e.kind() {
            ErrorKind::NotFound => format!("no control socket at {socket}"),
            ErrorKind::ConnectionRefused => format!("no daemon is listening on {socket}"),
            ErrorKind::PermissionDenied => format!("permission denied for {socket}"),
            _ => format!("cannot connect to {socket}: {e}"),
        };
        let help = if e.kind() == ErrorKind::PermissionDenied {
            "run as root"
        } else {
            "check that the daemon is running; if it uses another socket (`control.socket` in node.toml), \
             pass that path with `--control`"
        };
        CommandFailure::new(Exit::Unreachable, format!("{reason}\n  help: {help}"))
    }

    fn connection_lost_error(&self, e: &dyn std::fmt::Display) -> CommandFailure {
        CommandFailure::new(
            Exit::Unreachable,
            format!("lost the connection to {}: {e}\n  help: see the daemon's log", self.socket.display()),
        )
    }
}

async fn exchange(stream: UnixStream, request: Request<Full<Bytes>>) -> hyper::Result<Response<Incoming>> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);
    sender.send_request(request).await
}

/// Returns true if the daemon closed the connection before it had read the whole request, so that repeating the
/// request is safe. A Unix socket reports a reset only if the peer has left data unread.
fn is_request_unread(error: &hyper::Error) -> bool {
    let cause: Option<&std::io::Error> = std::error::Error::source(error).and_then(|it| it.downcast_ref());
    error.is_canceled()
        || cause.is_some_and(|it| matches!(it.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset))
}

/// A streamed response with one JSON value per line.
pub struct StreamedLines<T> {
    body: Incoming,
    buffer: BytesMut,
    socket_path: PathBuf,
    item_type: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> StreamedLines<T> {
    /// Returns the next parsed value, or `None` at the end of the stream.
    pub async fn next_value(&mut self) -> Result<Option<T>, CommandFailure> {
        let line = self.next_line().await?;
        line.map(|line| serde_json::from_slice(&line)).transpose().map_err(failure_from_json_error)
    }
}

impl<T> StreamedLines<T> {
    /// Returns the next line without its newline, or `None` at the end of the stream.
    pub async fn next_line(&mut self) -> Result<Option<Bytes>, CommandFailure> {
        loop {
            if let Some(mut line) = split_first_line(&mut self.buffer) {
                line.truncate(line.len() - 1);
                return Ok(Some(line));
            }
            if self.buffer.len() > STREAMED_LINE_BYTES_MAX {
                return Err(CommandFailure::error("the daemon's response contains a line that is too long"));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                Some(Err(e)) => {
                    let message = format!("lost the connection to {}: {e}", self.socket_path.display());
                    return Err(CommandFailure::new(Exit::Unreachable, message));
                }
                None if self.buffer.is_empty() => return Ok(None),
                None => {
                    return Err(CommandFailure::error("the daemon's response ends in the middle of a line"));
                }
            }
        }
    }
}

/// Removes the first line from `buffer` and returns it with its newline, if the line is complete.
pub fn split_first_line(buffer: &mut BytesMut) -> Option<Bytes> {
    // Unlike `position`, `skip_until` examines many bytes at a time.
    let length = (&buffer[..]).skip_until(b'\n').ok()?;
    buffer[..length].ends_with(b"\n").then(|| buffer.split_to(length).freeze())
}

/// Describes a response of the daemon that cannot be parsed.
pub fn failure_from_json_error(e: serde_json::Error) -> CommandFailure {
    CommandFailure::error(format!(
        "the daemon may run an older release, because its response cannot be parsed ({e})\n  {RESTART_HELP}"
    ))
}

/// Converts an error response to a command failure. Uses the daemon's error message, or the HTTP status and
/// raw body if the body cannot be parsed.
fn failure_from_response(status: StatusCode, body: &[u8]) -> CommandFailure {
    match serde_json::from_slice::<ErrorBody>(body) {
        // Every release returns this message for an unknown path.
        Ok(ErrorBody { message, .. }) if message == "no such path" => CommandFailure::error(format!(
            "the daemon runs an older release that does not support this command\n  {RESTART_HELP}"
        )),
        Ok(ErrorBody { exit_code: exit, message, diagnostics }) => {
            let mut text = tidegate_policy::diagnostic::render(&diagnostics, None);
            text.push_str(&message);
            CommandFailure::new(exit, text)
        }
        Err(_) => {
            CommandFailure::error(format!("the daemon answered {status}: {}", String::from_utf8_lossy(body)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_path_reports_older_daemon() {
        // Fails if "no such path" is shown unchanged, which would send the operator looking for a path that
        // they never typed.
        let body =
            ErrorBody { exit_code: Exit::Error, message: "no such path".into(), diagnostics: Vec::new() };
        let error = failure_from_response(StatusCode::NOT_FOUND, &serde_json::to_vec(&body).unwrap());
        assert!(error.message.contains("older release") && error.exit_code == Exit::Error, "{error}");
    }

    #[test]
    fn only_complete_lines_are_split() {
        let mut buffer = BytesMut::from("a\n\nb");
        let lines: Vec<Bytes> = std::iter::from_fn(|| split_first_line(&mut buffer)).collect();
        assert_eq!(lines, ["a\n", "\n"]);
        assert_eq!(buffer, "b");
        assert_eq!(split_first_line(&mut BytesMut::new()), None);
    }

    #[test]
    fn unparsable_response_advises_a_restart() {
        let error = failure_from_json_error(serde_json::from_str::<crate::Status>("{}").unwrap_err());
        assert!(
            error.message.contains("older release") && error.message.contains("restart the daemon"),
            "{error}"
        );
    }

    /// Fails if a command fails because it was slow to send its request, or if a request can run twice.
    #[tokio::test]
    async fn only_an_unread_request_is_repeated() {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};
        for (bytes_to_read, expected) in [(0, Some("ok")), (1, Some("ok")), (4096, None)] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("control.sock");
            let listener = tokio::net::UnixListener::bind(&path).unwrap();
            tokio::spawn(async move {
                let mut buffer = [0; 4096];
                let mut first = listener.accept().await.unwrap().0;
                assert!(bytes_to_read == 0 || first.read(&mut buffer[..bytes_to_read]).await.unwrap() > 0);
                drop(first);
                let mut second = listener.accept().await.unwrap().0;
                assert!(second.read(&mut buffer).await.unwrap() > 0);
                second.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await.unwrap();
            });
            assert_eq!(
                ControlClient::new(path).get_text("/").await.ok().as_deref(),
                expected,
                "{bytes_to_read}"
            );
        }
    }
}
