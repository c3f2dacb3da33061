//! What a multiplier has in the kernel. Its veth pair is in a network namespace of its own, which has no name: no other program
//! sees it, and it goes with the process however that ends.

use super::{COPIES, FRAME_MAX, SLOT_WORDS, SLOTS};
use crate::{netlink, sys};
use aya::Ebpf;
use aya::maps::{DevMap, Map};
use aya::programs::Xdp;
use memmap2::{MmapOptions, MmapRaw};
use rustix::net::{SendFlags, send};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::atomic::AtomicU64;

static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/multiply.bpf.o"));

/// The end that multiplies, and the one that is sent on. That comes up last, so it finds a carrier.
const LINK: [&str; 2] = ["multiply", "trigger"];
const RING_WORDS: usize = (SLOTS + 1) * SLOT_WORDS;
/// Of the first type that is free for local experiments.
const TRIGGER: [u8; FRAME_MAX] = {
    let mut frame = [0xff; FRAME_MAX];
    (frame[12], frame[13]) = (0x88, 0xb5);
    frame
};
/// The shortest frame of Ethernet.
const TRIGGER_MIN: usize = 60;

pub(super) struct Kernel {
    _programs: Ebpf,
    ring: MmapRaw,
    /// Keeps the namespace.
    trigger: OwnedFd,
}

impl Kernel {
    pub(super) fn new(ifindex: u32) -> io::Result<Kernel> {
        // The port's number counts in the namespace of the caller.
        let mut programs = load(ifindex)?;
        let Some(Map::Array(ring)) = programs.map("ring") else { return Err(missing()) };
        let ring =
            MmapOptions::new().len(RING_WORDS * size_of::<u64>()).map_raw(ring.fd().as_fd().as_raw_fd())?;
        let make = || {
            leave_network()?;
            netlink::make_veth(LINK, 1_500)?;
            attach(&mut programs, LINK[0])?;
            let end = netlink::links()?.into_iter().find(|link| link.name == LINK[1]);
            sender(end.ok_or(io::ErrorKind::NotFound)?.ifindex)
        };
        let trigger = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, make)?;
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })?;
        Ok(Kernel { _programs: programs, ring, trigger })
    }

    /// The slots, and the words behind them.
    #[inline]
    pub(super) fn ring(&self) -> &[AtomicU64] {
        // SAFETY: the mapping begins at a page, holds so many whole words, and outlives this borrow. The kernel's program
        // writes there too, so it is read and written by atomic operations alone, which is what this type gives.
        unsafe { std::slice::from_raw_parts(self.ring.as_mut_ptr().cast::<AtomicU64>(), RING_WORDS) }
    }

    /// Sends a trigger that has room for frames of that length. One that is lost shows in the ring.
    pub(super) fn trigger(&self, longest: usize) {
        let _ = send(&self.trigger, &TRIGGER[..longest.clamp(TRIGGER_MIN, FRAME_MAX)], SendFlags::DONTWAIT);
    }
}

fn missing() -> io::Error {
    io::Error::other("this build of Tidegate lacks a required BPF program or map")
}

fn program<'a>(programs: &'a mut Ebpf, name: &str) -> io::Result<&'a mut Xdp> {
    let program: &mut Xdp =
        programs.program_mut(name).ok_or_else(missing)?.try_into().map_err(io::Error::other)?;
    program.load().map_err(io::Error::other)?;
    Ok(program)
}

/// Programs whose copies lead to that interface.
fn load(ifindex: u32) -> io::Result<Ebpf> {
    // Nothing in it depends on the kernel's types, and reading them takes longer than all else.
    let mut programs = aya::EbpfLoader::new().btf(None).load(OBJECT).map_err(io::Error::other)?;
    let fill = program(&mut programs, "fill")?.fd().map_err(io::Error::other)?.try_clone()?;
    for count in (0..=COPIES.ilog2()).map(|power| 1 << power) {
        let copies = programs.map_mut(&format!("copies_{count}")).ok_or_else(missing)?;
        let mut copies = DevMap::try_from(copies).map_err(io::Error::other)?;
        (0..count)
            .try_for_each(|place| copies.set(place, ifindex, Some(&fill), 0))
            .map_err(io::Error::other)?;
    }
    Ok(programs)
}

fn attach(programs: &mut Ebpf, interface: &str) -> io::Result<()> {
    program(programs, "multiply")?.attach(interface, Default::default()).map(drop).map_err(io::Error::other)
}

/// A program at that interface that drops what comes.
#[cfg(test)]
pub(super) fn load_at(interface: &str) -> io::Result<Ebpf> {
    let mut programs = Ebpf::load(OBJECT).map_err(io::Error::other)?;
    attach(&mut programs, interface).map(|()| programs)
}

/// Moves the calling thread into a new network namespace.
pub(super) fn leave_network() -> io::Result<()> {
    // SAFETY: it takes no pointer, and with this flag the thread keeps its memory and its descriptors.
    let ret = unsafe { libc::unshare(libc::CLONE_NEWNET) };
    if ret == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// A socket that sends frames by an interface, and receives none.
fn sender(ifindex: u32) -> io::Result<OwnedFd> {
    let socket: OwnedFd = sys::packet_socket()?;
    sys::bind_packet_socket(&socket, ifindex, 0)?;
    Ok(socket)
}
