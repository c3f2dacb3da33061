//! Streamed responses with one JSON object per line.

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use std::convert::Infallible;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// Number of chunks that are buffered for a slow client. When the buffer is full, the producer (such as a
/// session table scan) waits, but packet forwarding does not.
pub(crate) const MAX_BUFFERED_CHUNKS: usize = 4;

pub(crate) type ChunkSender = mpsc::Sender<Result<Bytes, Infallible>>;

/// Spawns `produce` and streams the lines that it sends. If the task panics or is cancelled, the body ends with
/// an error, so that the client can detect the truncation.
pub(crate) fn stream_lines<F: Future<Output = ()> + Send + 'static>(
    produce: impl FnOnce(ChunkSender) -> F,
) -> Response {
    let (sender, receiver) = mpsc::channel(MAX_BUFFERED_CHUNKS);
    stream_chunks(receiver, tokio::spawn(produce(sender).boxed()))
}

fn stream_chunks(receiver: mpsc::Receiver<Result<Bytes, Infallible>>, producer: JoinHandle<()>) -> Response {
    let next_chunk = async |(mut receiver, producer): (
        mpsc::Receiver<Result<Bytes, Infallible>>,
        Option<JoinHandle<()>>,
    )| {
        if let Some(Ok(chunk)) = receiver.recv().await {
            return Some((Ok(chunk), (receiver, producer)));
        }
        let join_error = producer?.await.err()?;
        Some((Err(join_error), (receiver, None)))
    };
    let body = Body::from_stream(futures::stream::unfold((receiver, Some(producer)), next_chunk));
    ([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response()
}

pub(crate) fn encode_line(value: &impl serde::Serialize) -> Bytes {
    // Serialization cannot fail, because all maps in these types have string keys.
    let mut text = serde_json::to_vec(value).unwrap_or_default();
    text.push(b'\n');
    text.into()
}
