//! A UDP echo server, and a client that tests which of many flows get a reply.

use std::collections::BTreeSet;
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::Ordering;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use super::{TrafficThreads, wildcard_address};
use crate::LabError;
use crate::sys::{Netns, pin_to_cpu};

/// Maximum number of concurrent flows, chosen so that their datagrams fit in the echo server's receive
/// buffer.
const MAX_CONCURRENT_FLOWS: usize = 100;

/// A UDP echo server that runs until dropped.
#[derive(Debug)]
pub struct UdpEcho {
    _threads: TrafficThreads,
}

impl UdpEcho {
    /// Listens on `address` in a namespace.
    pub fn start(netns: &Netns, address: SocketAddr) -> Result<UdpEcho, LabError> {
        UdpEcho::start_with(netns, address, || Ok(()))
    }

    /// Like `start`, but pins the server thread to `cpu`.
    pub fn start_on_cpu(netns: &Netns, address: SocketAddr, cpu: usize) -> Result<UdpEcho, LabError> {
        UdpEcho::start_with(netns, address, move || pin_to_cpu(cpu).map_err(std::io::Error::other))
    }

    fn start_with(
        netns: &Netns,
        address: SocketAddr,
        prepare: impl FnOnce() -> std::io::Result<()> + Send + 'static,
    ) -> Result<UdpEcho, LabError> {
        let mut threads = TrafficThreads::default();
        let bind = move || {
            prepare()?;
            let socket = UdpSocket::bind(address)?;
            super::enlarge_receive_buffer(&socket)?;
            socket.set_read_timeout(Some(Duration::from_millis(100)))?;
            Ok(socket)
        };
        threads.spawn(netns, bind, |socket: UdpSocket, stop| {
            let mut datagram = [0; 65_536];
            while !stop.load(Ordering::Relaxed) {
                if let Ok((length, from)) = socket.recv_from(&mut datagram) {
                    // The client may have become unreachable.
                    let _ = socket.send_to(&datagram[..length], from);
                }
            }
        })?;
        Ok(UdpEcho { _threads: threads })
    }
}

/// Sends a datagram to `destination` from each source port, and returns the ports that got a reply. Each port
/// makes up to `tries` attempts and waits up to `timeout` for each. Reusing a port in a later call reuses its
/// flow.
pub fn probe_udp_flows(
    netns: &Netns,
    destination: SocketAddr,
    ports: impl IntoIterator<Item = u16>,
    tries: u32,
    timeout: Duration,
) -> Result<BTreeSet<u16>, LabError> {
    let ports: Vec<u16> = ports.into_iter().collect();
    let answered = netns.run(|| {
        let mut answered = BTreeSet::new();
        for chunk in ports.chunks(MAX_CONCURRENT_FLOWS) {
            probe_flow_batch(destination, chunk, tries, timeout, &mut answered)?;
        }
        Ok(answered)
    })?;
    answered.map_err(|error: std::io::Error| LabError::system("send from many UDP ports", error))
}

fn probe_flow_batch(
    destination: SocketAddr,
    ports: &[u16],
    tries: u32,
    timeout: Duration,
    answered: &mut BTreeSet<u16>,
) -> std::io::Result<()> {
    let mut sockets = Vec::with_capacity(ports.len());
    for port in ports {
        let socket = Socket::new(Domain::for_address(destination), Type::DGRAM.nonblocking(), None)?;
        // A process that another thread has forked holds an earlier probe's socket until it calls `exec`.
        socket.set_reuse_address(true)?;
        socket.bind(&wildcard_address(destination.ip(), *port).into())?;
        sockets.push((*port, UdpSocket::from(socket)));
    }
    for _ in 0..tries {
        for (port, socket) in sockets.iter().filter(|(port, _)| !answered.contains(port)) {
            // An earlier ICMP error may be reported here; the datagram then counts as unanswered.
            let _ = socket.send_to(&port.to_be_bytes(), destination);
        }
        let deadline = std::time::Instant::now() + timeout;
        loop {
            collect_replies(&sockets, answered);
            if sockets.iter().all(|(port, _)| answered.contains(port)) {
                return Ok(());
            }
            if std::time::Instant::now() >= deadline {
                break;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
    Ok(())
}

fn collect_replies(sockets: &[(u16, UdpSocket)], answered: &mut BTreeSet<u16>) {
    let mut datagram = [0; 16];
    for (port, socket) in sockets {
        while let Ok((length, _)) = socket.recv_from(&mut datagram) {
            if datagram[..length] == port.to_be_bytes() {
                answered.insert(*port);
            }
        }
    }
}
