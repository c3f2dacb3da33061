//! The XDP program on an interface: the fail-closed guard that outlives the process.
//!
//! The program is attached through netlink, so the interface keeps the program, its maps and the last known
//! local addresses after the process exits or crashes. ARP, neighbour discovery and traffic to the node's own
//! addresses keep working, while transit traffic finds no socket and is dropped. An orderly shutdown also
//! leaves the program attached, and [`detach`] removes it on request. At startup, a program left by an
//! earlier run is replaced atomically. Another application's program causes an error that explains how to
//! remove it.
//!
//! The program must see each frame's VLAN tag, so that traffic from another VLAN is not treated as part of
//! the interface's zone. See [`tags`].

mod addresses;
mod attach;
mod bypass;
pub(crate) mod lane;
mod mode;
mod sockets;
mod tags;
mod variant;

pub use addresses::InVlan;
pub(crate) use mode::{GenericReason, native_obstacle};

use crate::cutter;
use crate::error::PortError;
use crate::netlink::{self, Attached, XdpMode};
use crate::port::CandidatePort;
use crate::stats::ProgramStats;
use crate::sys;
use addresses::Addresses;
use aya::maps::{Array, Map, PerCpuArray};
use aya::programs::{ProgramFd, ProgramInfo, Xdp};
use aya::{Ebpf, EbpfLoader};
use sockets::{SOCKETS_LEN, SocketFacts};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::{Arc, OnceLock};
use tags::Tags;
use variant::Variant;

/// The object that build.rs compiled from bpf/tidegate.bpf.c.
static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tidegate.bpf.o"));
/// The name of the XDP program, which also identifies a program left by an earlier run.
const PROGRAM: &str = "tidegate_xdp";
const COUNTERS: &str = "counters";
const SOCKETS: &str = "sockets";
/// Maximum number of receive queues: the size of the program's socket map (`QUEUES_MAX` in the C source).
pub const QUEUES_MAX: u32 = 64;
/// Maximum number of local addresses per address family (`LOCAL_MAX` in the C source).
pub const LOCAL_ADDRESSES_MAX: usize = 65_536;
/// Maximum number of virtual addresses per interface and address family (`VIRTUAL_MAX` in the C source). A
/// policy cannot have this many.
const VIRTUAL_ADDRESSES_MAX: usize = 512;

const XDP_DROP: u32 = 1;
const XDP_PASS: u32 = 2;
const XDP_REDIRECT: u32 = 4;

/// The order must match `enum counter` in the C source.
#[derive(Clone, Copy)]
enum Counter {
    PassLocal,
    PassArp,
    PassLinkLocal,
    PassLinkControl,
    PassToCut,
    DropNoSocket,
    DropTooLarge,
    DropOtherDevice,
    ReachedStack,
}

/// The program's counters, which can be read while the program is being changed.
#[derive(Debug)]
pub(crate) struct ProgramCounters {
    map: Map,
    /// The GSO segmenter's count of oversized packets that it could not segment.
    uncut: OnceLock<Map>,
}

impl ProgramCounters {
    /// Returns the counters, summed over all CPUs.
    pub(crate) fn read(&self) -> ProgramStats {
        let sum = |which: Counter| self.sum(which);
        let uncut = self.uncut.get().and_then(|map| Array::<_, u64>::try_from(map).ok()?.get(&0, 0).ok());
        ProgramStats {
            pass_local: sum(Counter::PassLocal),
            pass_arp: sum(Counter::PassArp),
            pass_link_local: sum(Counter::PassLinkLocal),
            pass_link_control: sum(Counter::PassLinkControl),
            pass_to_cut: sum(Counter::PassToCut),
            drop_no_socket: sum(Counter::DropNoSocket),
            drop_too_large: sum(Counter::DropTooLarge) + uncut.unwrap_or_default(),
            drop_other_device: sum(Counter::DropOtherDevice),
        }
    }

    /// Returns one counter, summed over all CPUs.
    fn sum(&self, which: Counter) -> u64 {
        let values = PerCpuArray::<_, u64>::try_from(&self.map).and_then(|map| map.get(&(which as u32), 0));
        values.map_or(0, |values| values.iter().sum())
    }
}

/// The program's verdict on a test frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// The frame is passed to the kernel's stack.
    Passes,
    /// The frame is dropped. This includes frames for an AF_XDP socket, because a test run has no socket.
    Dropped,
    /// The fast path redirects the frame to an interface.
    Forwarded,
}

/// A loaded XDP program and its maps. Dropping the value does not detach the program from its interface.
#[derive(Debug)]
pub struct Program {
    bpf: Ebpf,
    counters: Arc<ProgramCounters>,
    /// The reason that the program is in generic mode, or `None` in native mode.
    generic: Option<GenericReason>,
    /// The optional features of the attached build of the XDP program.
    build: Variant,
    /// The attached build, or `None` if that is the basic build in `bpf`.
    variant: Option<OwnedFd>,
    /// A loaded copy of the attached program, which the next `replace_in_place` attaches.
    spare: Option<OwnedFd>,
    /// The packet socket whose filter counts the frames that reach the kernel's stack.
    stack_socket: Option<OwnedFd>,
    /// The reason that the fast-path build could not be loaded or attached.
    without_express: Option<String>,
    sockets: SocketFacts,
    sees_tags: bool,
    /// The kernel's id of the program, once it is attached.
    id: Option<u32>,
    local: Addresses<IpAddr>,
    behind: Addresses<InVlan>,
    /// The program that this one replaced, kept for a rollback until `keep` is called.
    before: Option<(ProgramFd, XdpMode)>,
}

impl Program {
    /// Loads the program with the given local addresses, without attaching it.
    pub fn load(local: &BTreeSet<IpAddr>) -> Result<Program, PortError> {
        let mut bpf = EbpfLoader::new().load(OBJECT).map_err(|e| load_error(&e))?;
        load(&mut bpf)?;
        let counters = bpf.take_map(COUNTERS).ok_or_else(|| no_map(COUNTERS))?;
        let counters = Arc::new(ProgramCounters { map: counters, uncut: OnceLock::new() });
        let own = Addresses {
            kind: "local",
            v4: "local_v4",
            v6: "local_v6",
            most: LOCAL_ADDRESSES_MAX,
            known: BTreeSet::new(),
        };
        let behind = Addresses {
            kind: "virtual",
            v4: "virtual_v4",
            v6: "virtual_v6",
            most: VIRTUAL_ADDRESSES_MAX,
            known: BTreeSet::new(),
        };
        let mut program = Program {
            bpf,
            counters,
            generic: None,
            build: Variant { beside: false, express: false },
            variant: None,
            spare: None,
            stack_socket: None,
            without_express: None,
            sockets: SocketFacts::default(),
            sees_tags: false,
            id: None,
            local: own,
            behind,
            before: None,
        };
        program.set_local(local)?;
        Ok(program)
    }

    /// Runs the program on a test frame (`BPF_PROG_TEST_RUN`), and returns true if the frame would be passed
    /// to the kernel's stack. A test run has no socket, so frames for the workers are dropped. The run
    /// updates the program's counters like a real frame.
    pub fn would_pass(&self, frame: &[u8]) -> io::Result<bool> {
        self.run(&mut frame.to_vec()).map(|answer| answer == Answer::Passes)
    }

    /// Runs the program on a test frame and returns the verdict. `frame` is replaced with the program's
    /// output.
    pub fn run(&self, frame: &mut Vec<u8>) -> io::Result<Answer> {
        match sys::run_xdp(self.loaded().map_err(io::Error::other)?, frame)? {
            XDP_PASS => Ok(Answer::Passes),
            XDP_DROP => Ok(Answer::Dropped),
            XDP_REDIRECT => Ok(Answer::Forwarded),
            other => Err(io::Error::other(format!("the XDP program returned unexpected action {other}"))),
        }
    }

    pub fn mode(&self) -> XdpMode {
        if self.generic.is_some() { XdpMode::Generic } else { XdpMode::Driver }
    }

    /// Returns why the program is in generic mode, or `None` in native mode.
    pub(crate) fn generic_reason(&self) -> Option<&GenericReason> {
        self.generic.as_ref()
    }

    /// Returns true if the program can see VLAN tags. Otherwise, frames of other VLANs are mistaken for
    /// untagged traffic.
    pub fn sees_tags(&self) -> bool {
        self.sees_tags
    }

    /// Replaces the set of the node's own addresses. Fails without changing anything if either family has
    /// more than [`LOCAL_ADDRESSES_MAX`].
    pub fn set_local(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<(), PortError> {
        self.local.replace(&mut self.bpf, addresses)
    }

    /// Replaces the interface's virtual addresses. ARP and neighbour discovery for an address in its VLAN go
    /// to the sockets instead of the kernel. Including `ff02::2` does the same for router solicitations.
    pub fn set_virtual(&mut self, addresses: &BTreeSet<InVlan>) -> Result<(), PortError> {
        self.behind.replace(&mut self.bpf, addresses)
    }

    /// Sets whether NAT also translates to the node's own addresses. If so, IPv4 packets for these addresses
    /// that may belong to a NAT session go to the AF_XDP sockets: TCP and UDP packets that no local socket
    /// expects, ICMP replies and errors for translated flows, and all fragments.
    pub fn share_local(&mut self, shares: bool) -> Result<(), PortError> {
        self.sockets.shares = shares;
        self.tell_sockets()
    }

    /// Writes `self.sockets` to the program's `sockets` map (`struct sockets` in the C source).
    fn tell_sockets(&mut self) -> Result<(), PortError> {
        let map = self.bpf.map_mut(SOCKETS).ok_or_else(|| no_map(SOCKETS))?;
        let set = Array::<_, [u8; SOCKETS_LEN]>::try_from(map)
            .and_then(|mut map| map.set(0, self.sockets.bytes(), 0));
        set.map_err(|e| load_error(&e))
    }

    /// Makes the program pass frames that may hold several packets to the GSO segmenter. `whole` is the
    /// maximum frame length of a single packet. `uncut` is the map that counts oversized packets that cannot
    /// be segmented.
    pub(crate) fn have_cut(&mut self, whole: u16, uncut: Map) -> Result<(), PortError> {
        // Ignore the error: a program is given a segmenter only once, so the cell is still empty.
        let _ = self.counters.uncut.set(uncut);
        self.sockets.whole = whole;
        self.tell_sockets()
    }

    /// Returns the counters, summed over all CPUs.
    pub fn stats(&self) -> ProgramStats {
        self.counters.read()
    }

    /// Returns a handle for reading the counters without taking the lock that protects this `Program`.
    pub(crate) fn counters(&self) -> Arc<ProgramCounters> {
        Arc::clone(&self.counters)
    }

    /// Returns true if this program is still attached to the interface. An operator may have removed it. Also
    /// returns false if the interface cannot be queried.
    pub fn is_attached(&self, ifindex: u32) -> bool {
        let there = netlink::link(ifindex).ok().flatten().and_then(|l| l.xdp).map(|a| a.id);
        self.id.is_some() && self.id == there
    }

    /// Returns the descriptor of the build that is attached, or that would be attached.
    fn loaded(&self) -> Result<BorrowedFd<'_>, PortError> {
        self.variant.as_ref().map_or_else(|| self.plain(), |fd| Ok(fd.as_fd()))
    }

    /// Returns the descriptor of the basic build, which has neither the fast path nor access to VLAN
    /// metadata.
    fn plain(&self) -> Result<BorrowedFd<'_>, PortError> {
        let program: Option<&Xdp> = self.bpf.program(PROGRAM).and_then(|p| p.try_into().ok());
        program
            .and_then(|p| p.fd().ok())
            .map(AsFd::as_fd)
            .ok_or_else(|| PortError::Load { reason: "the program is not loaded".into(), permission: false })
    }
}

/// Returns true if VLAN tags are removed before any XDP program sees the frames of this interface. Returns
/// false for a veth, even if the kernel is too old to read tags from frame metadata. As a side effect,
/// disables VLAN tag stripping on a physical NIC.
pub(crate) fn hides_tags(device: &CandidatePort) -> bool {
    tags::find(device) == Tags::Hidden
}

/// Returns true if an XDP program is attached to the interface in generic mode.
pub(crate) fn has_generic_program(device: &CandidatePort) -> bool {
    let link = netlink::link(device.ifindex).ok().flatten();
    link.and_then(|link| link.xdp?.mode) == Some(XdpMode::Generic)
}

/// Returns the names of the interfaces that have Tidegate's XDP program, whether or not a daemon is running.
/// The veth pairs of GSO segmenters are omitted.
pub fn interfaces() -> Result<Vec<String>, PortError> {
    let failed = |what: String| move |source| PortError::Kernel { what, source };
    let mut ours = Vec::new();
    for link in netlink::links().map_err(failed("cannot list interfaces".into()))? {
        let Some(attached) = link.xdp.filter(|_| !cutter::is_end(&link.name)) else { continue };
        let what = format!("cannot identify the XDP program on {} (run as root)", link.name);
        let name = program_name(attached.id).ok_or_else(|| io::Error::from_raw_os_error(libc::EPERM));
        if name.map_err(failed(what))? == PROGRAM {
            ours.push(link.name);
        }
    }
    Ok(ours)
}

/// Removes Tidegate's XDP program and GSO segmenter from an interface, so that an operator can use kernel
/// forwarding again. Returns true if the program was attached. Another application's program is left in place
/// and reported as an error.
pub fn detach(port: &CandidatePort) -> Result<bool, PortError> {
    cutter::remove(port.ifindex);
    match leftover(port)? {
        Some(Attached { mode: Some(mode), .. }) => {
            netlink::set_xdp(port.ifindex, None, mode).map(|()| true).map_err(|refused| PortError::Detach {
                name: port.name.clone(),
                mtu: port.mtu,
                source: refused.into(),
            })
        }
        _ => Ok(false),
    }
}

/// Removes Tidegate's XDP programs from all VLAN interfaces of `device`.
pub(crate) fn detach_vlans(device: &CandidatePort) -> Result<(), PortError> {
    let failed = |source| PortError::Kernel { what: "cannot list interfaces".into(), source };
    for link in netlink::links().map_err(failed)? {
        if link.xdp.is_some() && link.vlan.is_some_and(|vlan| vlan.parent == device.ifindex) {
            detach(&CandidatePort::at(link.ifindex)?)?;
        }
    }
    Ok(())
}

/// Returns the attached program if it is Tidegate's, or `None` if there is no program. Fails if the program
/// is another application's.
fn leftover(port: &CandidatePort) -> Result<Option<Attached>, PortError> {
    let link = netlink::link(port.ifindex).map_err(|source| PortError::Kernel {
        what: format!("cannot read the state of {}", port.name),
        source,
    })?;
    let Some(attached) = link.and_then(|l| l.xdp) else { return Ok(None) };
    let name = program_name(attached.id);
    if name.as_deref() == Some(PROGRAM) && attached.mode.is_some() {
        return Ok(Some(attached));
    }
    Err(PortError::ForeignProgram {
        name: port.name.clone(),
        program: name.unwrap_or_else(|| "?".into()),
        id: attached.id,
    })
}

fn program_name(id: u32) -> Option<String> {
    loaded(id)?.name_as_str().map(str::to_owned)
}

fn loaded(id: u32) -> Option<ProgramInfo> {
    aya::programs::loaded_programs().filter_map(Result::ok).find(|p| p.id() == id)
}

fn load(bpf: &mut Ebpf) -> Result<(), PortError> {
    let program: &mut Xdp = bpf
        .program_mut(PROGRAM)
        .ok_or_else(|| PortError::Load {
            reason: format!("the BPF object has no program named {PROGRAM}"),
            permission: false,
        })?
        .try_into()
        .map_err(|e: aya::programs::ProgramError| load_error(&e))?;
    program.load().map_err(|e| load_error(&e))
}

fn no_map(name: &str) -> PortError {
    PortError::Load { reason: format!("the BPF object has no map named {name}"), permission: false }
}

/// Flattens an aya error and its chain of sources into one message, because the real cause is several levels
/// down.
fn load_error(e: &(dyn std::error::Error + 'static)) -> PortError {
    let mut reason = e.to_string();
    let mut permission = false;
    let mut source = Some(e);
    while let Some(e) = source {
        let text = e.to_string();
        if !reason.contains(&text) {
            reason = format!("{reason}: {text}");
        }
        if let Some(io) = e.downcast_ref::<io::Error>() {
            permission |= matches!(io.raw_os_error(), Some(libc::EPERM | libc::EACCES));
        }
        source = e.source();
    }
    PortError::Load { reason, permission }
}
