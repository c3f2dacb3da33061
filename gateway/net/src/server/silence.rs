//! Dead peer detection (B5). A single task monitors all tunnels.

use crate::h3::Code;
use quinn::Connection;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Capacity of the queue of new tunnels for the monitor task. `Watch::add` waits while the queue is full.
const WAITING_MAX: usize = 1024;
/// Maximum interval between checks, which bounds the delay in detecting a silent client.
const LOOK_EVERY_MAX: Duration = Duration::from_secs(1);
const LOOK_EVERY_MIN: Duration = Duration::from_millis(10);

/// A handle for registering established tunnels with the monitor task.
#[derive(Clone)]
pub(super) struct Watch(mpsc::Sender<Watched>);

struct Watched {
    connection: Connection,
    dpd: Duration,
    /// Total number of UDP datagrams received on the connection when `is_alive` last ran.
    datagrams: u64,
    heard: Instant,
}

impl Watch {
    /// Spawns the monitor task, which exits when the last clone of the returned handle is dropped.
    pub(super) fn start() -> Watch {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        tokio::spawn(look_after(receiver));
        Watch(sender)
    }

    /// Registers a connection, which will be closed if nothing is received from its client for `dpd`.
    pub(super) async fn add(&self, connection: Connection, dpd: Duration) {
        let watched = Watched { connection, dpd, datagrams: 0, heard: Instant::now() };
        // The send cannot fail, because the task runs as long as a sender exists.
        let _ = self.0.send(watched).await;
    }
}

async fn look_after(mut new: mpsc::Receiver<Watched>) {
    let mut all: Vec<Watched> = Vec::new();
    let mut next_look = Instant::now() + LOOK_EVERY_MAX;
    loop {
        tokio::select! {
            watched = new.recv() => match watched {
                Some(watched) => {
                    next_look = next_look.min(watched.heard + watched.look_every());
                    all.push(watched);
                }
                None => return,
            },
            () = tokio::time::sleep_until(next_look) => {
                let now = Instant::now();
                all.retain_mut(|watched| watched.is_alive(now));
                next_look = now + all.iter().map(Watched::look_every).min().unwrap_or(LOOK_EVERY_MAX);
            }
        }
    }
}

impl Watched {
    fn look_every(&self) -> Duration {
        (self.dpd / 8).clamp(LOOK_EVERY_MIN, LOOK_EVERY_MAX)
    }

    fn is_alive(&mut self, now: Instant) -> bool {
        if self.connection.close_reason().is_some() {
            return false;
        }
        let datagrams = self.connection.stats().udp_rx.datagrams;
        if datagrams != self.datagrams {
            (self.datagrams, self.heard) = (datagrams, now);
        }
        let is_silent = now - self.heard >= self.dpd;
        if is_silent {
            let reason: &[u8] = b"no packets from this client reached the gateway (dead peer detection)";
            self.connection.close(Code::None.into(), reason);
        }
        !is_silent
    }
}
