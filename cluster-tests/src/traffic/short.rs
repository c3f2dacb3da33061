//! Opens short TCP connections one after another, to check that new connections get through.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::Crew;
use crate::LabError;
use crate::sys::Netns;

/// Timeout for each step of a connection. A lost SYN is retransmitted after one second.
const STEP_PATIENCE: Duration = Duration::from_secs(4);
/// The payload that each connection sends and expects back.
const MESSAGE: [u8; 300] = [0xa7; 300];
/// Number of consecutive successes that show that new connections get through.
const IN_A_ROW: u64 = 3;

/// A series of short connections from a client to an echo server. Dropping it stops the series.
#[derive(Debug)]
pub struct ShortConnections {
    seen: Arc<Mutex<SeenShort>>,
    _crew: Crew,
}

/// Progress of the series. Connections are numbered from 1.
#[derive(Debug, Default)]
struct SeenShort {
    begun: u64,
    /// Number of the last connection that finished.
    ended: u64,
    /// Number of the last connection that failed. `why` holds its error.
    failed: u64,
    why: String,
    /// Failure count since the last [`ShortConnections::forget`].
    failures: u64,
}

impl SeenShort {
    /// Returns the length of the current run of successes, counting only connections numbered above `after`.
    fn in_a_row(&self, after: u64) -> u64 {
        self.ended.saturating_sub(self.failed.max(after))
    }
}

impl ShortConnections {
    /// Starts connecting to the echo server at `to`, pausing for `every` after each connection ends.
    pub fn start(client: &Netns, to: SocketAddr, every: Duration) -> Result<ShortConnections, LabError> {
        let (seen, mut crew) = (Arc::new(Mutex::new(SeenShort::default())), Crew::default());
        let shared = seen.clone();
        crew.hire(client, || Ok(()), move |(), stop| make_all(to, every, &shared, stop))?;
        Ok(ShortConnections { seen, _crew: crew })
    }

    /// Returns the failure count since the start or the last [`ShortConnections::forget`], and the last error
    /// message.
    pub fn failures(&self) -> (u64, String) {
        let seen = lock(&self.seen);
        (seen.failures, seen.why.clone())
    }

    /// Resets the failure count.
    pub fn forget(&self) {
        lock(&self.seen).failures = 0;
    }

    /// Waits until `IN_A_ROW` consecutive connections started after this call have succeeded.
    pub fn go_on(&self, patience: Duration) -> Result<(), LabError> {
        let (start, from) = (Instant::now(), lock(&self.seen).begun);
        while lock(&self.seen).in_a_row(from) < IN_A_ROW {
            if start.elapsed() >= patience {
                let seen = lock(&self.seen);
                let of_all = format!("{} were tried", seen.begun - from);
                return Err(LabError::Check(format!("new connections do not pass: {of_all}, {}", seen.why)));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(())
    }
}

fn make_all(to: SocketAddr, every: Duration, seen: &Mutex<SeenShort>, stop: &AtomicBool) {
    while !stop.load(Ordering::Relaxed) {
        lock(seen).begun += 1;
        let result = one(to);
        let mut seen = lock(seen);
        seen.ended = seen.begun;
        if let Err(error) = result {
            (seen.failed, seen.why) = (seen.begun, format!("number {}: {error}", seen.begun));
            seen.failures += 1;
        }
        drop(seen);
        std::thread::sleep(every);
    }
}

fn one(to: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&to, STEP_PATIENCE)?;
    stream.set_read_timeout(Some(STEP_PATIENCE))?;
    stream.write_all(&MESSAGE)?;
    let mut answer = [0; MESSAGE.len()];
    stream.read_exact(&mut answer)?;
    if answer != MESSAGE {
        return Err(io::Error::other("the answer is not what was sent"));
    }
    stream.shutdown(Shutdown::Write)?;
    match stream.read(&mut answer)? {
        0 => Ok(()),
        _ => Err(io::Error::other("more came back than was sent")),
    }
}

fn lock(seen: &Mutex<SeenShort>) -> MutexGuard<'_, SeenShort> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if earlier connections are counted, or if a failure does not reset the run of successes.
    #[test]
    fn a_row_begins_behind_what_failed() {
        let seen = |ended, failed| SeenShort { begun: ended, ended, failed, ..SeenShort::default() };
        assert_eq!(seen(10, 0).in_a_row(7), 3);
        assert_eq!(seen(10, 9).in_a_row(7), 1);
        assert_eq!(seen(7, 7).in_a_row(7), 0);
    }
}
