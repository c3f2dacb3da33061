//! The raw AF_XDP baseline: the `afxdp` crate moves frames between two interfaces, as in its own two-link
//! example. It rewrites the MAC addresses and inspects nothing.
//!
//! It runs as a separate process (`tidegate-lab raw-forward`) in the node's namespace until it is killed. The
//! crate is only sound while its memory area is alive, and here the area lives as long as the process.
//!
//! It sends 32 frames per system call, whereas Tidegate submits its entire ring.

use std::sync::Arc;

use crate::LabError;
use crate::sys::pin_to_cpu;
use afxdp::PENDING_LEN;
use afxdp::buf::Buf;
use afxdp::buf_mmap::BufMmap;
use afxdp::mmap_area::{MmapArea, MmapAreaOptions};
use afxdp::socket::{Socket, SocketOptions, SocketRx, SocketTx};
use afxdp::umem::{Umem, UmemCompletionQueue, UmemFillQueue};
use arraydeque::{ArrayDeque, Wrapping};

/// These sizes match the `afxdp` example.
const RING_SIZE: u32 = 2048;
const BATCH_SIZE: usize = 64;
const UMEM_FRAME_COUNT: usize = 16_384;
const FRAME_BYTES: usize = 2048;

/// Empty per-frame user data.
#[derive(Debug, Default, Clone, Copy)]
struct NoUserData;

type RawFrame = BufMmap<'static, NoUserData>;
type RawQueue = ArrayDeque<[RawFrame; PENDING_LEN], Wrapping>;

/// An interface of the raw forwarder, with the MAC addresses for frames that it transmits.
#[derive(Debug, Clone)]
pub struct RawPort {
    /// The interface name in the current namespace.
    pub ifname: String,
    /// The destination MAC address.
    pub destination_mac: [u8; 6],
    /// The source MAC address.
    pub source_mac: [u8; 6],
}

struct PortSocket {
    completion_queue: UmemCompletionQueue<'static, NoUserData>,
    fill_queue: UmemFillQueue<'static, NoUserData>,
    rx: SocketRx<'static, NoUserData>,
    tx: SocketTx<'static, NoUserData>,
    fill_deficit: usize,
    received: Box<RawQueue>,
    mac_header: [u8; 12],
}

/// Forwards between two interfaces, busy-polling on one CPU until the process is killed.
pub fn forward(ports: [RawPort; 2], cpu: usize) -> Result<(), LabError> {
    pin_to_cpu(cpu)?;
    let options = MmapAreaOptions { huge_tlb: false };
    let (area, mut pool) = MmapArea::new(UMEM_FRAME_COUNT, FRAME_BYTES, options)
        .map_err(|error| afxdp_error("map memory", error))?;
    let [first, second] = ports;
    let mut sockets = [open_socket(&area, &first, &mut pool)?, open_socket(&area, &second, &mut pool)?];
    loop {
        for ingress_index in 0..2 {
            forward_batch(&mut sockets, ingress_index, &mut pool)?;
        }
    }
}

fn open_socket(
    area: &Arc<MmapArea<'static, NoUserData>>,
    port: &RawPort,
    pool: &mut Vec<RawFrame>,
) -> Result<PortSocket, LabError> {
    let (umem, completion_queue, mut fill_queue) = Umem::new(area.clone(), RING_SIZE, RING_SIZE)
        .map_err(|error| afxdp_error("register memory", error))?;
    fill_queue.fill(pool, RING_SIZE as usize).map_err(|error| afxdp_error("fill", error))?;
    let options = SocketOptions::default();
    let (_socket, rx, tx) = Socket::new(umem, &port.ifname, 0, RING_SIZE, RING_SIZE, options)
        .map_err(|error| afxdp_error("bind", error))?;
    let mut mac_header = [0; 12];
    mac_header[..6].copy_from_slice(&port.destination_mac);
    mac_header[6..].copy_from_slice(&port.source_mac);
    Ok(PortSocket {
        completion_queue,
        fill_queue,
        rx,
        tx,
        fill_deficit: 0,
        received: Box::new(ArrayDeque::new()),
        mac_header,
    })
}

fn forward_batch(
    sockets: &mut [PortSocket; 2],
    ingress_index: usize,
    pool: &mut Vec<RawFrame>,
) -> Result<(), LabError> {
    let [first, second] = sockets;
    let (ingress, egress) = if ingress_index == 0 { (first, second) } else { (second, first) };
    ingress.completion_queue.service(pool, BATCH_SIZE).map_err(|error| afxdp_error("complete", error))?;
    let received = ingress
        .rx
        .try_recv(&mut ingress.received, BATCH_SIZE, NoUserData)
        .map_err(|error| afxdp_error("receive", error))?;
    ingress.fill_deficit += received;
    if received == 0 && ingress.fill_queue.needs_wakeup() {
        ingress.rx.wake();
    }
    for frame in ingress.received.iter_mut() {
        if let Some(macs) = frame.get_data_mut().first_chunk_mut::<12>() {
            *macs = egress.mac_header;
        }
    }
    if !ingress.received.is_empty() {
        egress.tx.try_send(&mut ingress.received, BATCH_SIZE).map_err(|error| afxdp_error("send", error))?;
    }
    if ingress.fill_deficit >= BATCH_SIZE {
        ingress.fill_deficit -= ingress
            .fill_queue
            .fill(pool, ingress.fill_deficit)
            .map_err(|error| afxdp_error("fill", error))?;
    }
    Ok(())
}

fn afxdp_error(operation: &str, error: impl std::fmt::Debug) -> LabError {
    LabError::CheckFailed(format!("afxdp cannot {operation}: {error:?}"))
}
