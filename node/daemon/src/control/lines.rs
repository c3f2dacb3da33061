//! Streamed responses with one JSON object per line.

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use std::convert::Infallible;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Number of chunks that are buffered for a slow client. When the buffer is full, the producer (such as a
/// session table scan) waits, but packet forwarding does not.
pub(super) const CHUNKS: usize = 4;

pub(super) type Sender = mpsc::Sender<Result<Bytes, Infallible>>;

/// Spawns `make` and streams the lines that it sends. If the task panics or is cancelled, the body ends with
/// an error, so that the client can detect the truncation.
pub(super) fn lines<F: Future<Output = ()> + Send + 'static>(make: impl FnOnce(Sender) -> F) -> Response {
    let (sender, receiver) = mpsc::channel(CHUNKS);
    let making = tokio::spawn(make(sender));
    let next = async |(mut receiver, making): (
        mpsc::Receiver<Result<Bytes, Infallible>>,
        Option<JoinHandle<()>>,
    )| {
        if let Some(Ok(chunk)) = receiver.recv().await {
            return Some((Ok(chunk), (receiver, making)));
        }
        let failed = making?.await.err()?;
        Some((Err(failed), (receiver, None)))
    };
    let body = Body::from_stream(futures::stream::unfold((receiver, Some(making)), next));
    ([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

pub(super) fn line(line: &impl serde::Serialize) -> Bytes {
    // Serialization cannot fail, because all maps in these types have string keys.
    let mut text = serde_json::to_vec(line).unwrap_or_default();
    text.push(b'\n');
    text.into()
}
