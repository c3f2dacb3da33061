//! Opens short TCP connections at a steady rate. Unlike the long flows, they need the nodes to replicate.

use super::ProbeClientShared;
use super::handshake::{exchange_one_chunk, unmeasured_request};
use super::pace::FlowPacer;
use crate::chunk::ProbeRequest;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

/// Time for the handshake, and again for the reply. It ends before TCP repeats a SYN, so every lost one counts.
const STEP_TIMEOUT: Duration = Duration::from_millis(900);
/// This covers both timeouts at the highest rate.
pub(super) const PENDING_MAX: usize = 2 * crate::MAX_NEW_CONNECTIONS_PER_S as usize;

pub(super) async fn open_connections(shared: Arc<ProbeClientShared>, server: SocketAddr, interval: Duration) {
    let (sender, mut attempts) = mpsc::channel(PENDING_MAX);
    let start = async {
        let mut pacer = FlowPacer::new(Instant::now() + interval, interval);
        while !shared.is_stopping() {
            let task = tokio::spawn(connect(unmeasured_request(&shared), server));
            _ = sender.send((shared.started_at.elapsed(), task)).await;
            pacer.wait_for_next_send().await;
        }
    };
    let collect = async {
        while let Some((started_at, task)) = attempts.recv().await {
            let has_succeeded: bool = matches!(task.await, Ok(Ok(())));
            shared.with_stats(|stats, _| {
                stats.new_connections_mut().record(started_at, interval, has_succeeded)
            });
        }
    };
    tokio::join!(start, collect);
}

async fn connect(request: ProbeRequest, server: SocketAddr) -> io::Result<()> {
    let mut stream: TcpStream = timeout(STEP_TIMEOUT, TcpStream::connect(server)).await??;
    timeout(STEP_TIMEOUT, exchange_one_chunk(request, &mut stream)).await?
}
