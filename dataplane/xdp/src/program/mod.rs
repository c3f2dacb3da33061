//! The XDP program on a port: the wall that stays when the process goes.
//!
//! It is attached through netlink, so the device keeps it, its maps and the last known local
//! addresses after the process has died or ended: the node's own ARP, neighbour discovery and
//! addresses go on, transit finds no socket and is dropped. An orderly stop leaves it there too
//! (fail closed); [`detach`] removes it on request. On start a leftover of ours is replaced in one
//! step; a program that is not ours is an error that says how to remove it.
//!
//! It must see the VLAN tag of each frame: another VLAN than the port's may not pass under the port's zone. See
//! [`tags`].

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
/// Its one program, by which a leftover is known as ours.
const PROGRAM: &str = "tidegate_xdp";
const COUNTERS: &str = "counters";
const SOCKETS: &str = "sockets";
/// Receive queues that its table of sockets has places for (`QUEUES_MAX` there).
pub const QUEUES_MAX: u32 = 64;
/// Most addresses of this node that the program knows (`LOCAL_MAX` there).
pub const LOCAL_ADDRESSES_MAX: usize = 65_536;
/// Most virtual addresses behind a port that it knows (`VIRTUAL_MAX` there): more than a policy has.
const VIRTUAL_ADDRESSES_MAX: usize = 512;

const XDP_DROP: u32 = 1;
const XDP_PASS: u32 = 2;
const XDP_REDIRECT: u32 = 4;

/// Order of the program's `enum counter`.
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
    /// Packets too large that nobody could cut.
    uncut: OnceLock<Map>,
}

impl ProgramCounters {
    /// What it has counted, over all CPUs.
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

/// What the program does with a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// It goes to the kernel's stack.
    Passes,
    /// It goes to a socket; there is none in a test.
    Dropped,
    /// It leaves by another port: the express lane.
    Forwarded,
}

/// A loaded and attached program with its maps. Dropping it leaves the program on the device.
#[derive(Debug)]
pub struct Program {
    bpf: Ebpf,
    counters: Arc<ProgramCounters>,
    /// Why the program is in generic mode; `None` in native mode.
    generic: Option<GenericReason>,
    /// The build that is attached.
    build: Variant,
    /// The attached program, unless that is the one in `bpf`.
    variant: Option<OwnedFd>,
    /// A loaded copy of the attached program, for the next replacement.
    spare: Option<OwnedFd>,
    /// The packet socket whose filter counts the frames that reach the kernel's stack.
    stack_socket: Option<OwnedFd>,
    /// Why it has no express lane.
    without_express: Option<String>,
    sockets: SocketFacts,
    sees_tags: bool,
    /// The kernel's number of it, once it is on a device.
    id: Option<u32>,
    local: Addresses<IpAddr>,
    behind: Addresses<InVlan>,
    /// What it replaced, until it is to stay.
    before: Option<(ProgramFd, XdpMode)>,
}

impl Program {
    /// Loads a program without putting it anywhere.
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

    /// Has the kernel run the program on a frame that came from nowhere (`BPF_PROG_TEST_RUN`); whether
    /// it would pass it to the kernel's stack. There is no socket on such a run, so everything else is
    /// dropped. Counts as any frame does.
    pub fn would_pass(&self, frame: &[u8]) -> io::Result<bool> {
        self.run(&mut frame.to_vec()).map(|answer| answer == Answer::Passes)
    }

    /// The same, and what it made of the frame.
    pub fn run(&self, frame: &mut Vec<u8>) -> io::Result<Answer> {
        match sys::run_xdp(self.loaded().map_err(io::Error::other)?, frame)? {
            XDP_PASS => Ok(Answer::Passes),
            XDP_DROP => Ok(Answer::Dropped),
            XDP_REDIRECT => Ok(Answer::Forwarded),
            other => Err(io::Error::other(format!("the XDP program returned unexpected action {other}"))),
        }
    }

    /// How it is attached.
    pub fn mode(&self) -> XdpMode {
        if self.generic.is_some() { XdpMode::Generic } else { XdpMode::Driver }
    }

    /// Returns why the program is in generic mode, or `None` in native mode.
    pub(crate) fn generic_reason(&self) -> Option<&GenericReason> {
        self.generic.as_ref()
    }

    /// Whether it sees the VLAN tags of frames. If not, those of other VLANs pass for the device's own.
    pub fn sees_tags(&self) -> bool {
        self.sees_tags
    }

    /// Replaces the set of this node's addresses. More than [`LOCAL_ADDRESSES_MAX`] of a family are refused as a whole.
    pub fn set_local(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<(), PortError> {
        self.local.replace(&mut self.bpf, addresses)
    }

    /// Replaces the set of virtual addresses behind the device: what asks for them in their VLAN goes to the sockets, not to
    /// the kernel. `ff02::2` among them stands for router solicitations.
    pub fn set_virtual(&mut self, addresses: &BTreeSet<InVlan>) -> Result<(), PortError> {
        self.behind.replace(&mut self.bpf, addresses)
    }

    /// Says whether translated flows have addresses of this node, too: what comes there and no program of the node waits for goes
    /// to the sockets.
    pub fn share_local(&mut self, shares: bool) -> Result<(), PortError> {
        self.sockets.shares = shares;
        self.tell_sockets()
    }

    /// Tells the program what it may hand to the sockets: `struct sockets` there.
    fn tell_sockets(&mut self) -> Result<(), PortError> {
        let map = self.bpf.map_mut(SOCKETS).ok_or_else(|| no_map(SOCKETS))?;
        let set = Array::<_, [u8; SOCKETS_LEN]>::try_from(map)
            .and_then(|mut map| map.set(0, self.sockets.bytes(), 0));
        set.map_err(|e| load_error(&e))
    }

    /// From now on frames that may hold several packets are cut behind it. One packet has at most `whole` bytes, and `uncut`
    /// counts larger ones that cannot be cut.
    pub(crate) fn have_cut(&mut self, whole: u16, uncut: Map) -> Result<(), PortError> {
        // A program gets a cutter once.
        let _ = self.counters.uncut.set(uncut);
        self.sockets.whole = whole;
        self.tell_sockets()
    }

    /// What it has counted, over all CPUs.
    pub fn stats(&self) -> ProgramStats {
        self.counters.read()
    }

    /// The same, for whoever must not wait for the program's owner.
    pub(crate) fn counters(&self) -> Arc<ProgramCounters> {
        Arc::clone(&self.counters)
    }

    /// Whether it is still what the device runs. (An operator may have removed it by hand.)
    pub fn is_attached(&self, ifindex: u32) -> bool {
        let there = netlink::link(ifindex).ok().flatten().and_then(|l| l.xdp).map(|a| a.id);
        self.id.is_some() && self.id == there
    }

    /// The program that is, or would be, on the device.
    fn loaded(&self) -> Result<BorrowedFd<'_>, PortError> {
        self.variant.as_ref().map_or_else(|| self.plain(), |fd| Ok(fd.as_fd()))
    }

    /// The program as aya loaded it.
    fn plain(&self) -> Result<BorrowedFd<'_>, PortError> {
        let program: Option<&Xdp> = self.bpf.program(PROGRAM).and_then(|p| p.try_into().ok());
        program
            .and_then(|p| p.fd().ok())
            .map(AsFd::as_fd)
            .ok_or_else(|| PortError::Load { reason: "the program is not loaded".into(), permission: false })
    }
}

/// Whether no program on a device can see the VLAN tags of its frames.
pub(crate) fn hides_tags(device: &CandidatePort) -> bool {
    tags::find(device) == Tags::Hidden
}

/// Returns true if an XDP program is attached to the interface in generic mode.
pub(crate) fn has_generic_program(device: &CandidatePort) -> bool {
    let link = netlink::link(device.ifindex).ok().flatten();
    link.and_then(|link| link.xdp?.mode) == Some(XdpMode::Generic)
}

/// Names of the interfaces that our program is on, whether a daemon runs or not.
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

/// Takes our program off a device, for an operator who wants the kernel to forward by itself again.
/// Whether there was one; somebody else's is left alone and reported.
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

/// Takes our programs off the interfaces of a device's VLANs.
pub(crate) fn detach_vlans(device: &CandidatePort) -> Result<(), PortError> {
    let failed = |source| PortError::Kernel { what: "cannot list interfaces".into(), source };
    for link in netlink::links().map_err(failed)? {
        if link.xdp.is_some() && link.vlan.is_some_and(|vlan| vlan.parent == device.ifindex) {
            detach(&CandidatePort::at(link.ifindex)?)?;
        }
    }
    Ok(())
}

/// What is on the device already, if it is ours.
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

/// Flattens aya's error: the reason is a few sources down.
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
