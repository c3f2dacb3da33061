//! Dead-peer detection (B5): one task looks after all tunnels.

use crate::h3::Code;
use quinn::Connection;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// New tunnels that wait for the task. Whoever brings one waits when there are more.
const WAITING_MAX: usize = 1024;
/// Longest time between two looks, which is how late a silence may be found.
const LOOK_EVERY_MAX: Duration = Duration::from_secs(1);
const LOOK_EVERY_MIN: Duration = Duration::from_millis(10);

/// Where tunnels are handed over that are up.
#[derive(Clone)]
pub(super) struct Watch(mpsc::Sender<Watched>);

struct Watched {
    connection: Connection,
    dpd: Duration,
    /// Received when it was last looked at.
    datagrams: u64,
    heard: Instant,
}

impl Watch {
    /// Starts the task. It ends with the last clone of the result.
    pub(super) fn start() -> Watch {
        let (sender, receiver) = mpsc::channel(WAITING_MAX);
        tokio::spawn(look_after(receiver));
        Watch(sender)
    }

    /// Closes this connection once nothing has come from its client for `dpd`.
    pub(super) async fn add(&self, connection: Connection, dpd: Duration) {
        let watched = Watched { connection, dpd, datagrams: 0, heard: Instant::now() };
        // The task lives as long as this sender.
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
