//! The relay's I/O loop: raw sockets on the segment's ports, the clock and the control socket.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;

use super::switch::Switch;
use super::{LinkOrder, LinkReply};
use crate::LabError;
use crate::sys::Stop;
use crate::traffic::RawWire;

/// The maximum frame size. Segments are not coalesced on these ports.
const FRAME_MAX: usize = 9_216;
/// The maximum number of frames read from one port before serving the next.
const BURST: usize = 64;
/// The maximum interval between checks for shutdown.
const TURN: Duration = Duration::from_millis(100);
/// The read and write timeout for a control client.
const ORDER_PATIENCE: Duration = Duration::from_millis(500);

/// Forwards frames between the ports until `stop` is set. The ports must be open and must not belong to a
/// bridge.
pub(super) fn run(
    ports: &[RawWire],
    mut switch: Switch,
    orders: &UnixListener,
    stop: &Stop,
) -> Result<(), LabError> {
    let start = Instant::now();
    let mut buffer = vec![0; FRAME_MAX];
    while !stop.is_set() {
        let now_us = micros(start);
        let wait = switch.next_due_us().map_or(TURN, |due| Duration::from_micros(due.saturating_sub(now_us)));
        let mut ready: Vec<_> =
            ports.iter().map(|port| PollFd::new(port.as_fd(), PollFlags::POLLIN)).collect();
        ready.push(PollFd::new(orders.as_fd(), PollFlags::POLLIN));
        match ppoll(&mut ready, Some(TimeSpec::from_duration(wait.min(TURN))), None) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => (),
            Err(errno) => return Err(LabError::system("wait for frames", errno)),
        }
        let is_ready: Vec<_> = ready.iter().map(|one| one.any().unwrap_or(false)).collect();
        for (from, port) in ports.iter().enumerate().filter(|(from, _)| is_ready[*from]) {
            for _ in 0..BURST {
                // A port that is down returns an error once, and has no frames.
                let Ok(Some(length)) = port.take(&mut buffer) else { break };
                switch.take(from, &buffer[..length], micros(start));
            }
        }
        switch.deliver(micros(start), |to, frame| ports[to].send(frame).is_ok());
        if is_ready[ports.len()]
            && let Ok((stream, _)) = orders.accept()
        {
            // Ignore errors: a client that disconnects just gets no response.
            let _ = obey(stream, &mut switch);
        }
    }
    Ok(())
}

fn obey(mut stream: UnixStream, switch: &mut Switch) -> std::io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(ORDER_PATIENCE))?;
    stream.set_write_timeout(Some(ORDER_PATIENCE))?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line)?;
    let order: LinkOrder = serde_json::from_str(&line)?;
    switch.obey(&order);
    let mut answer = serde_json::to_string(&switch.report())?;
    answer.push('\n');
    stream.write_all(answer.as_bytes())
}

/// Sends a request to the relay and returns its response. `patience` is the read timeout.
pub(super) fn tell(
    mut stream: UnixStream,
    order: &LinkOrder,
    patience: Duration,
) -> std::io::Result<LinkReply> {
    stream.set_read_timeout(Some(patience))?;
    let mut text = serde_json::to_string(order)?;
    text.push('\n');
    stream.write_all(text.as_bytes())?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

fn micros(start: Instant) -> u64 {
    start.elapsed().as_micros() as u64
}
