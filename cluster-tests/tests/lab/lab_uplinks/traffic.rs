//! TCP and UDP traffic that shows which public address each flow uses.

use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use tidegate_lab::sys::Netns;
use tidegate_lab::traffic::{Destination, EchoStreams, connect, wildcard_address};

use crate::common::{ATTEMPT_TIMEOUT, WAIT_TIMEOUT, sleep, wait_for, wait_until};

const TCP_SEND_INTERVAL: Duration = Duration::from_millis(250);
const UDP_SEND_INTERVAL: Duration = Duration::from_millis(50);

/// Opens a connection, and returns the source address that the server sees, or `None` if the attempt fails.
pub(super) fn observed_source(client: &Netns, server: &Netns, address: IpAddr) -> Option<IpAddr> {
    let listener = server.run(|| TcpListener::bind((address, 0))).unwrap().unwrap();
    listener.set_nonblocking(true).unwrap();
    let _stream = connect(client, listener.local_addr().unwrap(), ATTEMPT_TIMEOUT).ok()?;
    let (_, peer) = wait_for("the server accepts the connection", || listener.accept().ok());
    Some(peer.ip())
}

/// Busy TCP connections and UDP flows to one destination.
pub(super) struct Traffic {
    streams: EchoStreams,
    flows: UdpFlows,
}

impl Traffic {
    /// Starts the servers and the clients, and waits until every connection and flow works.
    pub(super) fn start(
        client: &Netns,
        server: &Netns,
        to: Destination,
        tcp_count: usize,
        udp_count: usize,
    ) -> Traffic {
        let streams = EchoStreams::open(client, server, to, tcp_count, TCP_SEND_INTERVAL).unwrap();
        let traffic = Traffic { streams, flows: UdpFlows::start(client, server, to, udp_count) };
        traffic.assert_unbroken("at the start");
        traffic
    }

    /// Asserts that everything makes progress, and that no UDP flow has ever changed its address or port.
    pub(super) fn assert_unbroken(&self, context: &str) {
        self.streams.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{context}: {error}"));
        for sources in self.flows.wait_for_replies(context) {
            assert_eq!(sources.len(), 1, "{context}: a UDP flow changed its source: {sources:?}");
        }
    }
}

/// UDP flows that send to an echo server until they are dropped. The clients' sockets are connected, so they
/// accept replies only from the address that they send to.
pub(super) struct UdpFlows {
    records: Arc<Mutex<Vec<FlowRecord>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Clone, Default)]
struct FlowRecord {
    /// The sequence number of the last datagram that the client sent.
    last_sent: u32,
    /// The highest sequence number that the client has received back.
    last_echoed: u32,
    /// The sources that the server has seen, with one entry for each change.
    sources: Vec<SocketAddr>,
}

impl UdpFlows {
    pub(super) fn start(client: &Netns, server: &Netns, to: Destination, count: usize) -> UdpFlows {
        let bind = |netns: &Netns, address: SocketAddr| {
            let socket = netns.run(|| UdpSocket::bind(address)).unwrap().unwrap();
            tidegate_lab::traffic::enlarge_receive_buffer(&socket).unwrap();
            socket.set_nonblocking(true).unwrap();
            socket
        };
        let server_socket = bind(server, to.listen_address);
        let any_source = wildcard_address(to.connect_address.ip(), 0);
        let client_sockets: Vec<UdpSocket> = (0..count).map(|_| bind(client, any_source)).collect();
        for socket in &client_sockets {
            socket.connect(to.connect_address).unwrap();
        }
        let records = Arc::new(Mutex::new(vec![FlowRecord::default(); count]));
        let stop = Arc::new(AtomicBool::new(false));
        let (shared_records, shared_stop) = (records.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            while !shared_stop.load(Ordering::Relaxed) {
                exchange_datagrams(&server_socket, &client_sockets, &mut shared_records.lock().unwrap());
                sleep(UDP_SEND_INTERVAL);
            }
        });
        UdpFlows { records, stop, thread: Some(thread) }
    }

    /// Waits until every flow has a reply to a datagram that was sent after this call. Returns, for each
    /// flow, the sequence of sources that the server has seen.
    pub(super) fn wait_for_replies(&self, context: &str) -> Vec<Vec<SocketAddr>> {
        let records = || self.records.lock().unwrap().clone();
        let before = records();
        wait_until(&format!("{context}: every UDP flow gets a reply"), || {
            records().iter().zip(&before).all(|(current, before)| current.last_echoed > before.last_sent)
        });
        records().into_iter().map(|record| record.sources).collect()
    }
}

impl Drop for UdpFlows {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has already been printed.
            let _ = thread.join();
        }
    }
}

/// Echoes the datagrams that have reached the server, collects the replies, and sends the next datagram of
/// each flow. A datagram holds the flow's index and a sequence number. Socket errors count as packet loss,
/// because they report ICMP errors.
fn exchange_datagrams(server: &UdpSocket, clients: &[UdpSocket], records: &mut [FlowRecord]) {
    let mut buffer = [0u8; 8];
    while let Ok((_, source)) = server.recv_from(&mut buffer) {
        let index = (u64::from_be_bytes(buffer) >> 32) as usize;
        let sources = &mut records[index].sources;
        if sources.last() != Some(&source) {
            sources.push(source);
        }
        let _ = server.send_to(&buffer, source);
    }
    for (index, (client, record)) in clients.iter().zip(records).enumerate() {
        while client.recv(&mut buffer).is_ok() {
            record.last_echoed = record.last_echoed.max(u64::from_be_bytes(buffer) as u32);
        }
        record.last_sent += 1;
        let datagram = ((index as u64) << 32) | u64::from(record.last_sent);
        let _ = client.send(&datagram.to_be_bytes());
    }
}
