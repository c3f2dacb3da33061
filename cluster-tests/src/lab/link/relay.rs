//! The relay's I/O loop: raw sockets on the segment's ports, the clock and the control socket.

use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;

use super::switch::ImpairmentSwitch;
use super::{RelayRequest, RelayResponse};
use crate::LabError;
use crate::sys::StopFlag;
use crate::traffic::PacketSocket;

/// The maximum frame size. Segments are not coalesced on these ports.
const MAX_FRAME_BYTES: usize = 9_216;
/// The maximum number of frames read from one port before serving the next.
const MAX_BURST_FRAMES: usize = 64;
/// The maximum interval between checks for shutdown.
const STOP_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The read and write timeout for a control client.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(500);

/// Forwards frames between the ports until `stop` is set. The ports must be open, and their bridge must be
/// down.
pub(super) fn run(
    ports: &[PacketSocket],
    mut switch: ImpairmentSwitch,
    listener: &UnixListener,
    stop: &StopFlag,
) -> Result<(), LabError> {
    let start = Instant::now();
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    while !stop.is_set() {
        let now_us = elapsed_us(start);
        let wait = switch
            .next_due_us()
            .map_or(STOP_CHECK_INTERVAL, |due| Duration::from_micros(due.saturating_sub(now_us)));
        let mut poll_fds: Vec<_> =
            ports.iter().map(|port| PollFd::new(port.as_fd(), PollFlags::POLLIN)).collect();
        poll_fds.push(PollFd::new(listener.as_fd(), PollFlags::POLLIN));
        match ppoll(&mut poll_fds, Some(TimeSpec::from_duration(wait.min(STOP_CHECK_INTERVAL))), None) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => (),
            Err(errno) => return Err(LabError::system("wait for frames", errno)),
        }
        let is_ready: Vec<_> = poll_fds.iter().map(|poll_fd| poll_fd.any().unwrap_or(false)).collect();
        for (from, port) in ports.iter().enumerate().filter(|(from, _)| is_ready[*from]) {
            for _ in 0..MAX_BURST_FRAMES {
                // A port that is down returns an error once, and has no frames.
                let Ok(Some(length)) = port.try_receive_any_direction(&mut buffer) else { break };
                switch.receive(from, &buffer[..length], elapsed_us(start));
            }
        }
        switch.deliver_due(elapsed_us(start), |to, frame| ports[to].send(frame).is_ok());
        if is_ready[ports.len()]
            && let Ok((stream, _)) = listener.accept()
        {
            // Ignore errors: a client that disconnects just gets no response.
            let _ = handle_request(stream, &mut switch);
        }
    }
    Ok(())
}

fn handle_request(mut stream: UnixStream, switch: &mut ImpairmentSwitch) -> std::io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(CLIENT_TIMEOUT))?;
    stream.set_write_timeout(Some(CLIENT_TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line)?;
    let request: RelayRequest = serde_json::from_str(&line)?;
    switch.apply_request(&request);
    let mut response = serde_json::to_string(&switch.report())?;
    response.push('\n');
    stream.write_all(response.as_bytes())
}

/// Sends a request to the relay and returns its response. `timeout` is the read timeout.
pub(super) fn send_request(
    mut stream: UnixStream,
    request: &RelayRequest,
    timeout: Duration,
) -> std::io::Result<RelayResponse> {
    stream.set_read_timeout(Some(timeout))?;
    let mut text = serde_json::to_string(request)?;
    text.push('\n');
    stream.write_all(text.as_bytes())?;
    let mut line = String::new();
    BufReader::new(&stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}

fn elapsed_us(start: Instant) -> u64 {
    start.elapsed().as_micros() as u64
}
