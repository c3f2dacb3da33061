//! The kernel objects for XDP batch transmit. The trigger's veth pair is in a private, unnamed network
//! namespace, so other programs cannot see it, and it disappears however the process exits.

use super::{MAX_FRAME_LEN, MAX_FRAMES_PER_TRIGGER_FRAME, RING_SLOTS, TX_SLOT_WORDS};
use crate::{netlink, sys};
use aya::Ebpf;
use aya::maps::{DevMap, Map};
use aya::programs::Xdp;
use memmap2::{MmapOptions, MmapRaw};
use rustix::net::{SendFlags, send};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::AtomicU64;

static BPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/batch_tx.bpf.o"));

/// Names of the veth end that runs the `multiply` program and of the end that sends triggers. The sending end
/// is brought up last, so that it has carrier immediately.
const VETH_NAMES: [&str; 2] = ["multiply", "trigger"];
const RING_WORDS: usize = (RING_SLOTS + 1) * TX_SLOT_WORDS;
/// The trigger frame, with the first local experimental EtherType (0x88b5).
const BATCH_TX_TRIGGER_FRAME: [u8; MAX_FRAME_LEN] = {
    let mut frame = [0xff; MAX_FRAME_LEN];
    (frame[12], frame[13]) = (0x88, 0xb5);
    frame
};
/// The minimum Ethernet frame length, without the FCS.
const MIN_TRIGGER_FRAME_LEN: usize = 60;

pub(super) struct BatchTxKernelResources {
    _loaded_bpf_programs: Ebpf,
    shared_ring_mapping: MmapRaw,
    /// The packet socket that sends triggers. It also keeps the namespace alive.
    trigger_frame_socket: OwnedFd,
}

impl BatchTxKernelResources {
    pub(super) fn new(ifindex: u32) -> io::Result<BatchTxKernelResources> {
        // Load the programs before changing namespace, because `ifindex` is valid only in the caller's
        // namespace.
        let mut programs = load_object(ifindex)?;
        let Some(Map::Array(ring)) = programs.map("ring") else { return Err(missing_bpf_object_error()) };
        let shared_ring_mapping =
            MmapOptions::new().len(RING_WORDS * size_of::<u64>()).map_raw(ring.fd().as_fd().as_raw_fd())?;
        let set_up_namespace = || {
            enter_new_netns()?;
            netlink::create_veth_pair(VETH_NAMES, 1_500, 1)?;
            attach_broadcast_program(&mut programs, VETH_NAMES[0])?;
            let trigger_veth = netlink::list_links()?.into_iter().find(|link| link.name == VETH_NAMES[1]);
            open_tx_socket(trigger_veth.ok_or(io::ErrorKind::NotFound)?.ifindex)
        };
        let trigger_frame_socket = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, set_up_namespace)?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        Ok(BatchTxKernelResources {
            _loaded_bpf_programs: programs,
            shared_ring_mapping,
            trigger_frame_socket,
        })
    }

    /// Returns the shared ring: the frame slots, followed by the control words.
    #[inline]
    pub(super) fn shared_ring_words(&self) -> &[AtomicU64] {
        // SAFETY: the mapping is page-aligned, is `RING_WORDS` 64-bit words long and outlives this borrow.
        // The BPF programs write to it concurrently, so user space must access it only atomically, which
        // `AtomicU64` enforces.
        unsafe {
            std::slice::from_raw_parts(self.shared_ring_mapping.as_mut_ptr().cast::<AtomicU64>(), RING_WORDS)
        }
    }

    /// Sends a trigger that is large enough for frames of `max_frame_len` bytes. Errors are ignored, because
    /// a lost trigger is detected from the ring's cursors.
    pub(super) fn send_trigger_frame(&self, max_frame_len: usize) {
        let _ = send(
            &self.trigger_frame_socket,
            &BATCH_TX_TRIGGER_FRAME[..max_frame_len.clamp(MIN_TRIGGER_FRAME_LEN, MAX_FRAME_LEN)],
            SendFlags::DONTWAIT,
        );
    }
}

fn missing_bpf_object_error() -> io::Error {
    io::Error::other("this build of Tidegate lacks a required BPF program or map")
}

fn load_program<'a>(programs: &'a mut Ebpf, name: &str) -> io::Result<&'a mut Xdp> {
    let program: &mut Xdp = programs
        .program_mut(name)
        .ok_or_else(missing_bpf_object_error)?
        .try_into()
        .map_err(io::Error::other)?;
    sys::load_despite_signals(|| program.load()).map_err(io::Error::other)?;
    Ok(program)
}

/// Loads the BPF object and points every devmap entry at `ifindex`, with `fill` as its program.
fn load_object(ifindex: u32) -> io::Result<Ebpf> {
    // Skip the kernel's BTF: the programs do not need it, and parsing it would dominate the load time.
    let mut programs = aya::EbpfLoader::new().btf(None).load(BPF_OBJECT).map_err(io::Error::other)?;
    let fill = load_program(&mut programs, "fill")?.fd().map_err(io::Error::other)?.try_clone()?;
    for count in (0..=MAX_FRAMES_PER_TRIGGER_FRAME.ilog2()).map(|power| 1 << power) {
        let devmap = programs.map_mut(&format!("copies_{count}")).ok_or_else(missing_bpf_object_error)?;
        let mut devmap = DevMap::try_from(devmap).map_err(io::Error::other)?;
        (0..count)
            .try_for_each(|index| devmap.set(index, ifindex, Some(&fill), 0))
            .map_err(io::Error::other)?;
    }
    Ok(programs)
}

fn attach_broadcast_program(programs: &mut Ebpf, interface: &str) -> io::Result<()> {
    load_program(programs, "multiply")?
        .attach(interface, Default::default())
        .map(drop)
        .map_err(io::Error::other)
}

/// Attaches the `multiply` program to an interface, where it drops all incoming frames.
#[cfg(test)]
pub(super) fn attach_drop_program(interface: &str) -> io::Result<Ebpf> {
    let mut programs = Ebpf::load(BPF_OBJECT).map_err(io::Error::other)?;
    attach_broadcast_program(&mut programs, interface).map(|()| programs)
}

/// Moves the calling thread into a new network namespace.
pub(super) fn enter_new_netns() -> io::Result<()> {
    // SAFETY: the call takes no pointers, and with `CLONE_NEWNET` alone the thread keeps its memory and
    // descriptors.
    let ret = unsafe { libc::unshare(libc::CLONE_NEWNET) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Opens a packet socket that transmits on an interface and receives nothing.
fn open_tx_socket(ifindex: u32) -> io::Result<OwnedFd> {
    let socket: OwnedFd = sys::open_packet_socket()?;
    sys::bind_packet_socket(&socket, ifindex, 0)?;
    Ok(socket)
}
