//! The HTTP/JSON client for the control socket, used by the CLI commands.

use crate::ErrorBody;
use crate::exit::{Exit, VerbFailure};
use crate::question::{Lines, Nothing, Question, asked};
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use std::marker::PhantomData;
use std::path::PathBuf;
use tokio::net::UnixStream;

/// Maximum length of a line in a streamed response, in bytes. This is far larger than the JSON of any
/// session.
const LINE_BYTES_MAX: usize = 1 << 20;
/// Maximum size of a buffered response, in bytes.
const BODY_BYTES_MAX: usize = 64 << 20;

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

    /// Calls an API endpoint that takes no parameters, and returns the parsed response.
    pub async fn get<Q>(&self, question: Q) -> Result<Q::Answer, VerbFailure>
    where
        Q: Question<Request = Nothing, Answer: DeserializeOwned>,
    {
        self.ask(question, &Nothing {}).await
    }

    /// Calls an API endpoint and returns the parsed response.
    pub async fn ask<Q>(&self, question: Q, request: &Q::Request) -> Result<Q::Answer, VerbFailure>
    where
        Q: Question<Answer: DeserializeOwned>,
    {
        let bytes = self.bytes(question, request).await?;
        serde_json::from_slice(&bytes).map_err(not_understood)
    }

    /// Sends a GET request for `path` and returns the response body as text.
    pub async fn text(&self, path: &str) -> Result<String, VerbFailure> {
        let response = self.send(path, None).await?;
        let bytes = self.successful(response).await?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Calls a streaming API endpoint and returns a reader for the response lines.
    pub async fn follow<Q, T>(
        &self,
        question: Q,
        request: &Q::Request,
    ) -> Result<StreamedLines<T>, VerbFailure>
    where
        Q: Question<Answer = Lines<T>>,
    {
        let response = self.send_question(question, request).await?;
        if !response.status().is_success() {
            return Err(failure(response.status(), &self.collect(response).await?));
        }
        let (body, socket) = (response.into_body(), self.socket.clone());
        Ok(StreamedLines { body, buffer: BytesMut::new(), socket, holds: PhantomData })
    }

    async fn bytes<Q: Question>(&self, question: Q, request: &Q::Request) -> Result<Bytes, VerbFailure> {
        let response = self.send_question(question, request).await?;
        self.successful(response).await
    }

    async fn successful(&self, response: Response<Incoming>) -> Result<Bytes, VerbFailure> {
        let status = response.status();
        let bytes = self.collect(response).await?;
        if status.is_success() { Ok(bytes) } else { Err(failure(status, &bytes)) }
    }

    async fn send_question<Q: Question>(
        &self,
        question: Q,
        request: &Q::Request,
    ) -> Result<Response<Incoming>, VerbFailure> {
        let (path, body) = asked(question, request).map_err(|e| VerbFailure::error(e.to_string()))?;
        self.send(&path, body).await
    }

    async fn collect(&self, response: Response<Incoming>) -> Result<Bytes, VerbFailure> {
        let body = http_body_util::Limited::new(response.into_body(), BODY_BYTES_MAX);
        match body.collect().await {
            Ok(body) => Ok(body.to_bytes()),
            Err(e) => Err(self.broke(&*e)),
        }
    }

    /// Sends a POST request if there is a body, and a GET request otherwise.
    async fn send(&self, path: &str, body: Option<Vec<u8>>) -> Result<Response<Incoming>, VerbFailure> {
        let method = if body.is_some() { Method::POST } else { Method::GET };
        let stream = UnixStream::connect(&self.socket).await.map_err(|e| self.unreachable(&e))?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|e| self.broke(&e))?;
        tokio::spawn(connection);
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header(hyper::header::HOST, "tidegate")
            .header(hyper::header::CONTENT_TYPE, "application/json")
            .body(Full::new(Bytes::from(body.unwrap_or_default())))
            .map_err(|e| VerbFailure::usage(format!("invalid request: {e}")))?;
        sender.send_request(request).await.map_err(|e| self.broke(&e))
    }

    fn unreachable(&self, e: &std::io::Error) -> VerbFailure {
        let socket = self.socket.display();
        let why = match e.kind() {
            std::io::ErrorKind::NotFound => format!("no control socket at {socket}"),
            std::io::ErrorKind::ConnectionRefused => format!("no daemon is listening on {socket}"),
            std::io::ErrorKind::PermissionDenied => format!("permission denied for {socket}"),
            _ => format!("cannot connect to {socket}: {e}"),
        };
        let help = if e.kind() == std::io::ErrorKind::PermissionDenied {
            "run as root"
        } else {
            "check that the daemon is running; if it uses another socket (`control.socket` in node.toml), \
             pass that path with `--control`"
        };
        VerbFailure::new(Exit::Unreachable, format!("{why}\n  help: {help}"))
    }

    fn broke(&self, e: &dyn std::fmt::Display) -> VerbFailure {
        VerbFailure::new(
            Exit::Unreachable,
            format!("lost the connection to {}: {e}\n  help: see the daemon's log", self.socket.display()),
        )
    }
}

/// A streamed response with one JSON value per line.
pub struct StreamedLines<T> {
    body: Incoming,
    buffer: BytesMut,
    socket: PathBuf,
    holds: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> StreamedLines<T> {
    /// Returns the next parsed value, or `None` at the end of the stream.
    pub async fn next_value(&mut self) -> Result<Option<T>, VerbFailure> {
        let line = self.next().await?;
        line.map(|line| serde_json::from_slice(&line)).transpose().map_err(not_understood)
    }
}

impl<T> StreamedLines<T> {
    /// Returns the next line without its newline, or `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<Bytes>, VerbFailure> {
        loop {
            if let Some(end) = self.buffer.iter().position(|b| *b == b'\n') {
                let line = self.buffer.split_to(end + 1).freeze();
                return Ok(Some(line.slice(..end)));
            }
            if self.buffer.len() > LINE_BYTES_MAX {
                return Err(VerbFailure::error("the daemon's response contains a line that is too long"));
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                Some(Err(e)) => {
                    let message = format!("lost the connection to {}: {e}", self.socket.display());
                    return Err(VerbFailure::new(Exit::Unreachable, message));
                }
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(VerbFailure::error("the daemon's response ends in the middle of a line")),
            }
        }
    }
}

fn not_understood(e: serde_json::Error) -> VerbFailure {
    VerbFailure::error(format!(
        "cannot parse the daemon's response ({e}); check whether the daemon runs a different release"
    ))
}

/// Converts an error response to a command failure. Uses the daemon's error message, or the HTTP status and
/// raw body if the body cannot be parsed.
fn failure(status: StatusCode, body: &[u8]) -> VerbFailure {
    match serde_json::from_slice::<ErrorBody>(body) {
        // Every release returns this message for an unknown path.
        Ok(ErrorBody { message, .. }) if message == "no such path" => VerbFailure::error(
            "the daemon runs an older release that does not support this command\n  \
             help: `tidegate status` shows the daemon's release; restart the daemon after an upgrade",
        ),
        Ok(ErrorBody { exit, message, diagnostics }) => {
            let mut text = tidegate_policy::diagnostic::render(&diagnostics, None);
            text.push_str(&message);
            VerbFailure::new(exit, text)
        }
        Err(_) => {
            VerbFailure::error(format!("the daemon answered {status}: {}", String::from_utf8_lossy(body)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_daemon_is_named_as_the_cause() {
        // Fails if "no such path" is shown unchanged, which would send the operator looking for a path that
        // they never typed.
        let body = ErrorBody { exit: Exit::Error, message: "no such path".into(), diagnostics: Vec::new() };
        let told = failure(StatusCode::NOT_FOUND, &serde_json::to_vec(&body).unwrap());
        assert!(told.message.contains("older release") && told.exit == Exit::Error, "{told}");
    }
}
