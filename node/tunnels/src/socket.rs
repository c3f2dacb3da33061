//! The virtual UDP socket of the gateway's QUIC endpoint. A kernel socket cannot be used, because virtual
//! addresses are not configured on any interface, so packets are exchanged with the workers instead (B8).

use arc_swap::ArcSwap;
use futures::task::AtomicWaker;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use tidegate_api::lock;
use tidegate_gateway::datagram::{DatagramHead, HEADER_MAX};
use tidegate_xdp::process_port::{FarEnd, ProcessPort};

/// Maximum number of datagrams in one QUIC transmit.
const SEGMENTS_MAX: usize = 32;

/// The wakers of the tasks that wait to receive or send on the in-process port to the workers.
#[derive(Default)]
pub struct SocketWakers {
    /// The newest socket's receive waker. A previous socket lives on briefly, until its clients have been
    /// notified of the close.
    received: ArcSwap<AtomicWaker>,
    room: Mutex<Vec<Waker>>,
}

impl FarEnd for SocketWakers {
    fn has_packets(&self, _: usize) {
        self.received.load().wake();
    }

    fn has_room(&self, _: usize) {
        std::mem::take(&mut *lock(&self.room)).into_iter().for_each(Waker::wake);
    }
}

/// An [`AsyncUdpSocket`] on top of an in-process port.
pub struct GatewaySocket {
    port: Arc<ProcessPort>,
    wakers: Arc<SocketWakers>,
    /// This socket's receive waker.
    received: Arc<AtomicWaker>,
    /// The UDP port number.
    number: u16,
    /// A round-robin counter that selects the worker to poll first.
    turn: AtomicUsize,
    /// The destination address of the first datagram received, used as the source address of transmits that
    /// specify none.
    own: OnceLock<IpAddr>,
}

impl GatewaySocket {
    /// Creates a socket that receives all packets from now on, replacing any previous socket.
    pub fn new(port: Arc<ProcessPort>, wakers: Arc<SocketWakers>, number: u16) -> Arc<GatewaySocket> {
        let received = Arc::<AtomicWaker>::default();
        wakers.received.store(received.clone());
        Arc::new(GatewaySocket {
            port,
            wakers,
            received,
            number,
            turn: AtomicUsize::new(0),
            own: OnceLock::new(),
        })
    }

    fn is_newest(&self) -> bool {
        Arc::ptr_eq(&self.wakers.received.load(), &self.received)
    }

    fn receive(&self, bufs: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> usize {
        let (workers, first) = (self.port.workers(), self.turn.fetch_add(1, Ordering::Relaxed));
        let mut count = 0;
        for worker in (0..workers).map(|n| (first + n) % workers) {
            while let (Some(buffer), Some(meta)) = (bufs.get_mut(count), meta.get_mut(count)) {
                let Some(length) = self.port.receive(worker, buffer) else { break };
                let Some((head, payload)) = DatagramHead::read(&buffer[..length]) else { continue };
                let length = payload.len();
                buffer.copy_within(payload, 0);
                self.own.get_or_init(|| head.dst.ip());
                *meta = RecvMeta {
                    addr: head.src,
                    len: length,
                    stride: length,
                    ecn: EcnCodepoint::from_bits(head.ecn),
                    dst_ip: Some(head.dst.ip()),
                };
                count += 1;
            }
        }
        count
    }

    fn has_room(&self) -> bool {
        (0..self.port.workers()).all(|worker| self.port.has_room(worker))
    }
}

impl AsyncUdpSocket for GatewaySocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(RoomPoller(self))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let Some(src) = transmit.src_ip.or_else(|| self.own.get().copied()) else { return Ok(()) };
        // Use one worker per client to avoid reordering.
        let worker = usize::from(transmit.destination.port()) % self.port.workers().max(1);
        if !self.port.has_room(worker) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let head = DatagramHead {
            src: SocketAddr::new(src, self.number),
            dst: transmit.destination,
            ecn: transmit.ecn.map_or(0, |ecn| ecn as u8),
        };
        for payload in transmit.contents.chunks(transmit.segment_size.unwrap_or(usize::MAX).max(1)) {
            let mut header = [0; HEADER_MAX];
            if let Some(length) = head.write(payload, &mut header) {
                // The queue had space for all segments. If another client fills it first, the packet is lost
                // as it could be on the network.
                self.port.send(worker, [&header[..length], payload]);
            }
        }
        self.port.wake(worker);
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        if !self.is_newest() {
            return Poll::Pending;
        }
        let mut count = self.receive(bufs, meta);
        if count == 0 {
            self.received.register(cx.waker());
            // A packet may have arrived before the waker was registered.
            count = self.receive(bufs, meta);
        }
        if count == 0 { Poll::Pending } else { Poll::Ready(Ok(count)) }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), self.number))
    }

    fn max_transmit_segments(&self) -> usize {
        SEGMENTS_MAX
    }

    fn may_fragment(&self) -> bool {
        false
    }
}

impl fmt::Debug for GatewaySocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GatewaySocket").field("number", &self.number).finish_non_exhaustive()
    }
}

/// Waits until at least a quarter of the ring to every worker is free.
#[derive(Debug)]
struct RoomPoller(Arc<GatewaySocket>);

impl UdpPoller for RoomPoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.0.has_room() {
            return Poll::Ready(Ok(()));
        }
        lock(&self.0.wakers.room).push(cx.waker().clone());
        if self.0.has_room() { Poll::Ready(Ok(())) } else { Poll::Pending }
    }
}
