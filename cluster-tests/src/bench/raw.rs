//! The raw AF_XDP baseline: the `afxdp` crate moves frames between two interfaces, as in its own two-link
//! example. It rewrites the MAC addresses and inspects nothing.
//!
//! It runs as a separate process (`tidegate-lab raw-forward`) in the node's namespace until it is killed. The
//! crate is only sound while its memory area is alive, and here the area lives as long as the process.

use std::sync::Arc;

use crate::LabError;
use crate::sys::pin;
use afxdp::PENDING_LEN;
use afxdp::buf::Buf;
use afxdp::buf_mmap::BufMmap;
use afxdp::mmap_area::{MmapArea, MmapAreaOptions};
use afxdp::socket::{Socket, SocketOptions, SocketRx, SocketTx};
use afxdp::umem::{Umem, UmemCompletionQueue, UmemFillQueue};
use arraydeque::{ArrayDeque, Wrapping};

/// These sizes match the `afxdp` example.
const RING_SIZE: u32 = 2048;
const BATCH: usize = 64;
const FRAMES: usize = 16_384;
const FRAME_BYTES: usize = 2048;

/// Empty per-frame user data.
#[derive(Debug, Default, Clone, Copy)]
struct NoNote;

type RawFrame = BufMmap<'static, NoNote>;
type RawQueue = ArrayDeque<[RawFrame; PENDING_LEN], Wrapping>;

/// An interface of the raw forwarder, with the MAC addresses for frames that it transmits.
#[derive(Debug, Clone)]
pub struct RawPort {
    /// The interface name in the current namespace.
    pub ifname: String,
    /// The destination MAC address.
    pub destination: [u8; 6],
    /// The source MAC address.
    pub source: [u8; 6],
}

struct RawSide {
    completed: UmemCompletionQueue<'static, NoNote>,
    fill: UmemFillQueue<'static, NoNote>,
    rx: SocketRx<'static, NoNote>,
    tx: SocketTx<'static, NoNote>,
    lacking: usize,
    received: Box<RawQueue>,
    macs: [u8; 12],
}

/// Forwards between two interfaces, busy-polling on one CPU until the process is killed.
pub fn forward(ports: [RawPort; 2], cpu: usize) -> Result<(), LabError> {
    pin(cpu)?;
    let options = MmapAreaOptions { huge_tlb: false };
    let (area, mut pool) =
        MmapArea::new(FRAMES, FRAME_BYTES, options).map_err(|error| failed("map memory", error))?;
    let [first, second] = ports;
    let mut sides = [open(&area, &first, &mut pool)?, open(&area, &second, &mut pool)?];
    loop {
        for from in 0..2 {
            turn(&mut sides, from, &mut pool)?;
        }
    }
}

fn open(
    area: &Arc<MmapArea<'static, NoNote>>,
    port: &RawPort,
    pool: &mut Vec<RawFrame>,
) -> Result<RawSide, LabError> {
    let (umem, completed, mut fill) =
        Umem::new(area.clone(), RING_SIZE, RING_SIZE).map_err(|error| failed("register memory", error))?;
    fill.fill(pool, RING_SIZE as usize).map_err(|error| failed("fill", error))?;
    let options = SocketOptions::default();
    let (_socket, rx, tx) = Socket::new(umem, &port.ifname, 0, RING_SIZE, RING_SIZE, options)
        .map_err(|error| failed("bind", error))?;
    let mut macs = [0; 12];
    macs[..6].copy_from_slice(&port.destination);
    macs[6..].copy_from_slice(&port.source);
    Ok(RawSide { completed, fill, rx, tx, lacking: 0, received: Box::new(ArrayDeque::new()), macs })
}

fn turn(sides: &mut [RawSide; 2], from: usize, pool: &mut Vec<RawFrame>) -> Result<(), LabError> {
    let [first, second] = sides;
    let (here, there) = if from == 0 { (first, second) } else { (second, first) };
    here.completed.service(pool, BATCH).map_err(|error| failed("complete", error))?;
    let received =
        here.rx.try_recv(&mut here.received, BATCH, NoNote).map_err(|error| failed("receive", error))?;
    here.lacking += received;
    if received == 0 && here.fill.needs_wakeup() {
        here.rx.wake();
    }
    for frame in here.received.iter_mut() {
        if let Some(macs) = frame.get_data_mut().first_chunk_mut::<12>() {
            *macs = there.macs;
        }
    }
    if !here.received.is_empty() {
        there.tx.try_send(&mut here.received, BATCH).map_err(|error| failed("send", error))?;
    }
    if here.lacking >= BATCH {
        here.lacking -= here.fill.fill(pool, here.lacking).map_err(|error| failed("fill", error))?;
    }
    Ok(())
}

fn failed(what: &str, error: impl std::fmt::Debug) -> LabError {
    LabError::Check(format!("afxdp cannot {what}: {error:?}"))
}
