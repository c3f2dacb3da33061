//! The XDP program on an interface: the fail-closed guard that outlives the process.
//!
//! The program is attached through netlink, so the interface keeps the program, its maps and the last known
//! local addresses after the process exits or crashes. ARP, neighbour discovery and traffic to the node's own
//! addresses keep working, while transit traffic finds no socket and is dropped. An orderly shutdown also
//! leaves the program attached, and [`detach()`] removes it on request. At startup, a program left by an
//! earlier run is replaced atomically. Another application's program causes an error that explains how to
//! remove it.
//!
//! The program must see each frame's VLAN tag, so that traffic from another VLAN is not treated as part of
//! the interface's zone. See `vlan_tags`.
//!
//! In TC mode, a TC program with the same maps does all this, and the XDP program runs on the internal pair.

mod addresses;
mod attach;
mod bypass;
mod config;
mod detach;
mod device_bound;
pub(crate) mod fastpath;
mod mode;
mod nat_pings;
mod tc_mode;
mod variant;
mod virtual_macs;
mod vlan_tags;

pub use addresses::VlanAddress;
pub use detach::detach;
pub(crate) use detach::{detach_from_device, detach_from_vlan_interfaces, detach_tc, detach_xdp};
pub use mode::{Hook, SERVICE_LINK_ALIAS};
pub(crate) use mode::{TcModeReason, kernel_crash_risk, native_mode_blocker, tc_mode_advantage};
pub use nat_pings::nat_ping_table;
pub use virtual_macs::{VirtualMacEntries, VirtualMacEntry};

use crate::error::PortError;
use crate::internal_pair;
use crate::netlink::{self, XdpMode};
use crate::port::InterfaceInfo;
use crate::stats::ProgramStats;
use crate::sys;
use crate::tc::TcHook;
use addresses::AddressMaps;
use aya::maps::{Array, Map, PerCpuArray};
use aya::programs::{ProgramFd, ProgramInfo};
use aya::{Ebpf, EbpfLoader};
use config::{CONFIG_LEN, ProgramConfig};
use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use tc_mode::TcProgram;
use tidegate_dataplane::group::{SERVICE_ENDPOINTS_MAX, ServiceEndpoint};
use variant::BuildVariant;
use vlan_tags::VlanTagLocation;

/// The object that build.rs compiled from bpf/tidegate.bpf.c.
static BPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tidegate.bpf.o"));
/// The name of the XDP program, which also identifies a program left by an earlier run.
const PROGRAM_NAME: &str = "tidegate_xdp";
const COUNTERS_MAP_NAME: &str = "counters";
const SOCKETS_MAP_NAME: &str = "sockets";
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
enum ProgramCounterIndex {
    PassLocal,
    PassArp,
    PassLinkLocal,
    PassLinkControl,
    PassToSegmenter,
    DropNoSocket,
    DropTooLarge,
    DropOtherDevice,
    ReachedStack,
    DropInactiveMember,
    DropOtherHost,
}

/// The program's counters, which can be read while the program is being changed.
#[derive(Debug)]
pub(crate) struct ProgramCounters {
    counter_map: Map,
    /// The packets that the internal pair had dropped at its last check.
    pair_drops: AtomicU64,
}

impl ProgramCounters {
    /// Returns the counters, summed over all CPUs.
    pub(crate) fn read(&self) -> ProgramStats {
        let sum = |counter: ProgramCounterIndex| self.sum_over_cpus(counter);
        ProgramStats {
            pass_local: sum(ProgramCounterIndex::PassLocal),
            pass_arp: sum(ProgramCounterIndex::PassArp),
            pass_link_local: sum(ProgramCounterIndex::PassLinkLocal),
            pass_link_control: sum(ProgramCounterIndex::PassLinkControl),
            pass_to_segmenter: sum(ProgramCounterIndex::PassToSegmenter),
            drop_no_socket: sum(ProgramCounterIndex::DropNoSocket),
            drop_too_large: sum(ProgramCounterIndex::DropTooLarge),
            drop_pair_full: self.pair_drops.load(Relaxed),
            drop_wrong_ingress_device: sum(ProgramCounterIndex::DropOtherDevice),
            drop_inactive_member: sum(ProgramCounterIndex::DropInactiveMember),
            drop_other_host: sum(ProgramCounterIndex::DropOtherHost),
        }
    }

    /// Returns one counter, summed over all CPUs.
    fn sum_over_cpus(&self, counter: ProgramCounterIndex) -> u64 {
        let values =
            PerCpuArray::<_, u64>::try_from(&self.counter_map).and_then(|map| map.get(&(counter as u32), 0));
        values.map_or(0, |values| values.iter().sum())
    }
}

/// The program's verdict on a test frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TestRunVerdict {
    /// The frame is passed to the kernel's stack.
    Passed,
    /// The frame is dropped. This includes frames for an AF_XDP socket, because a test run has no socket.
    Dropped,
    /// The fast path redirects the frame to an interface.
    Redirected,
}

/// A loaded XDP program and its maps. Dropping the value does not detach the program from its interface.
#[derive(Debug)]
pub struct XdpProgram {
    bpf: Ebpf,
    /// The basic build, which has neither the fast path nor access to VLAN metadata.
    basic_program_fd: OwnedFd,
    counters: Arc<ProgramCounters>,
    /// `None` in native mode.
    tc_program: Option<TcProgram>,
    /// The optional features of the attached build of the XDP program.
    build_variant: BuildVariant,
    /// The attached build, or `None` if that is the basic build.
    program_variant_fd: Option<OwnedFd>,
    /// A loaded copy of the attached program, which the next `replace_in_place` attaches.
    spare_program_fd: Option<OwnedFd>,
    /// The packet sockets whose filter counts the frames that reach the kernel's stack.
    stack_frame_counter_sockets: Vec<OwnedFd>,
    /// The reason that the fast-path build could not be loaded or attached.
    fastpath_error: Option<String>,
    config: ProgramConfig,
    sees_vlan_tags: bool,
    /// The kernel's id of the program, once it is attached.
    attached_program_id: Option<u32>,
    local_addresses: AddressMaps<IpAddr>,
    virtual_addresses: AddressMaps<VlanAddress>,
    virtual_services: AddressMaps<ServiceEndpoint>,
    virtual_macs: VirtualMacEntries,
    /// True while the TC program `tidegate_host` follows the XDP program.
    has_host_program: bool,
    /// The program that this one replaced, kept for a rollback until `commit` is called.
    replaced_program: Option<ProgramFd>,
}

impl XdpProgram {
    /// Loads the program with the given local addresses, without attaching it.
    pub fn load(local_addresses: &BTreeSet<IpAddr>) -> Result<XdpProgram, PortError> {
        let mut bpf = EbpfLoader::new().load(BPF_OBJECT).map_err(|e| to_load_error(&e))?;
        let kind = sys::ProgramKind::Xdp { ifindex: None, has_frags: false };
        let basic_program_fd = variant::load_with_maps(BPF_OBJECT, PROGRAM_NAME, kind, |name| bpf.map(name))
            .map_err(|e| to_load_error(&e))?;
        let counters = bpf.take_map(COUNTERS_MAP_NAME).ok_or_else(|| missing_map_error(COUNTERS_MAP_NAME))?;
        let counters = Arc::new(ProgramCounters { counter_map: counters, pair_drops: AtomicU64::new(0) });
        let local_maps = AddressMaps {
            address_kind_label: "local",
            v4_map_name: "local_v4",
            v6_map_name: "local_v6",
            max_per_family: LOCAL_ADDRESSES_MAX,
            installed_addresses: BTreeSet::new(),
        };
        let virtual_maps = AddressMaps {
            address_kind_label: "virtual",
            v4_map_name: "virtual_v4",
            v6_map_name: "virtual_v6",
            max_per_family: VIRTUAL_ADDRESSES_MAX,
            installed_addresses: BTreeSet::new(),
        };
        let mut program = XdpProgram {
            bpf,
            basic_program_fd,
            counters,
            tc_program: None,
            build_variant: BuildVariant::default(),
            program_variant_fd: None,
            spare_program_fd: None,
            stack_frame_counter_sockets: Vec::new(),
            fastpath_error: None,
            config: ProgramConfig::default(),
            sees_vlan_tags: false,
            attached_program_id: None,
            local_addresses: local_maps,
            virtual_addresses: virtual_maps,
            virtual_services: AddressMaps {
                address_kind_label: "service",
                v4_map_name: "services",
                v6_map_name: "services",
                max_per_family: SERVICE_ENDPOINTS_MAX,
                installed_addresses: BTreeSet::new(),
            },
            virtual_macs: VirtualMacEntries::new(),
            has_host_program: false,
            replaced_program: None,
        };
        program.set_local_addresses(local_addresses)?;
        Ok(program)
    }

    /// Runs the program on a test frame (`BPF_PROG_TEST_RUN`), and returns true if the frame would be passed
    /// to the kernel's stack. A test run has no socket, so frames for the workers are dropped. The run
    /// updates the program's counters like a real frame.
    pub fn would_pass_to_stack(&self, frame: &[u8]) -> io::Result<bool> {
        self.test_run(&mut frame.to_vec()).map(|verdict| verdict == TestRunVerdict::Passed)
    }

    /// Runs the program on a test frame and returns the verdict. `frame` is replaced with the program's
    /// output.
    pub fn test_run(&self, frame: &mut Vec<u8>) -> io::Result<TestRunVerdict> {
        self.test_run_split(frame, None)
    }

    /// Like [`XdpProgram::test_run`], with a length for the frame's first buffer. Kernels before Linux 6.18 refuse
    /// such a length as invalid input.
    pub fn test_run_split(
        &self,
        frame: &mut Vec<u8>,
        first_buffer_len: Option<u32>,
    ) -> io::Result<TestRunVerdict> {
        match sys::test_run(self.selected_build_fd(), frame, first_buffer_len, 0)? {
            XDP_PASS => Ok(TestRunVerdict::Passed),
            XDP_DROP => Ok(TestRunVerdict::Dropped),
            XDP_REDIRECT => Ok(TestRunVerdict::Redirected),
            other => Err(io::Error::other(format!("the XDP program returned unexpected action {other}"))),
        }
    }

    pub fn hook(&self) -> Hook {
        if self.tc_program.is_some() { Hook::Tc } else { Hook::Xdp }
    }

    /// Returns true if the program can see VLAN tags. Otherwise, frames of other VLANs are mistaken for
    /// untagged traffic.
    pub fn sees_vlan_tags(&self) -> bool {
        self.sees_vlan_tags
    }

    /// Replaces the set of the node's own addresses. Fails without changing anything if either family has
    /// more than [`LOCAL_ADDRESSES_MAX`].
    pub fn set_local_addresses(&mut self, addresses: &BTreeSet<IpAddr>) -> Result<(), PortError> {
        self.local_addresses.replace_addresses(&mut self.bpf, addresses)
    }

    /// Replaces the interface's virtual addresses. ARP and neighbour discovery for an address in its VLAN go
    /// to the sockets instead of the kernel. Including `ff02::2` does the same for router solicitations.
    pub fn set_virtual_addresses(&mut self, addresses: &BTreeSet<VlanAddress>) -> Result<(), PortError> {
        self.virtual_addresses.replace_addresses(&mut self.bpf, addresses)
    }

    /// Writes `self.config` to the program's `sockets` map (`struct port_config` in the C source).
    fn write_config(&mut self) -> Result<(), PortError> {
        let map = self.bpf.map_mut(SOCKETS_MAP_NAME).ok_or_else(|| missing_map_error(SOCKETS_MAP_NAME))?;
        let result = Array::<_, [u8; CONFIG_LEN]>::try_from(map)
            .and_then(|mut map| map.set(0, self.config.to_bytes(), 0));
        result.map_err(|e| to_load_error(&e))
    }

    /// Returns the counters, summed over all CPUs.
    pub fn stats(&self) -> ProgramStats {
        self.counters.read()
    }

    /// Returns a handle for reading the counters without taking the lock that protects this `XdpProgram`.
    pub(crate) fn counters(&self) -> Arc<ProgramCounters> {
        Arc::clone(&self.counters)
    }

    /// Returns true if this program is still attached to the interface. An operator may have removed it. Also
    /// returns false if the interface cannot be queried.
    pub fn is_attached(&self, device: &InterfaceInfo) -> bool {
        self.tc_program
            .as_ref()
            .map_or_else(|| self.is_xdp_attached(device.ifindex), |it| it.is_attached(device))
    }

    fn is_xdp_attached(&self, ifindex: u32) -> bool {
        let attached_id = netlink::get_link(ifindex).ok().flatten().and_then(|l| l.xdp).map(|a| a.id);
        self.attached_program_id.is_some() && self.attached_program_id == attached_id
    }

    /// Returns the descriptor of the build that is attached, or that would be attached.
    fn selected_build_fd(&self) -> BorrowedFd<'_> {
        self.program_variant_fd.as_ref().unwrap_or(&self.basic_program_fd).as_fd()
    }
}

/// Returns true if no XDP program can see the VLAN tags of this interface. As a side effect, disables VLAN tag
/// stripping on a physical NIC.
pub(crate) fn probe_vlan_tags_hidden(device: &InterfaceInfo) -> bool {
    match vlan_tags::probe_vlan_tag_location(device) {
        VlanTagLocation::InFrame => false,
        VlanTagLocation::InMetadata => !variant::kernel_has_vlan_kfunc(),
        VlanTagLocation::Hidden => true,
    }
}

/// Returns true if an XDP program is attached to the interface in generic mode.
pub(crate) fn has_generic_mode_program(device: &InterfaceInfo) -> bool {
    let link = netlink::get_link(device.ifindex).ok().flatten();
    link.and_then(|link| link.xdp?.mode) == Some(XdpMode::Generic)
}

/// Returns the names of the interfaces that have Tidegate's program at either hook, whether or not a daemon is
/// running. Internal pairs are omitted.
pub fn interfaces_with_tidegate_program() -> Result<Vec<String>, PortError> {
    let kernel_error = |context: String| move |source| PortError::KernelRequestFailed { context, source };
    let mut names = Vec::new();
    for link in netlink::list_links().map_err(kernel_error("cannot list interfaces".into()))? {
        if internal_pair::served_ifindex(&link.name).is_some() {
            continue;
        }
        if InterfaceInfo::from_ifindex(link.ifindex)
            .is_ok_and(|it| TcHook::ingress(&it).own_program_id().is_some())
        {
            names.push(link.name);
            continue;
        }
        let Some(attached) = link.xdp else { continue };
        let context = format!("cannot identify the XDP program on {} (run as root)", link.name);
        let name = program_name(attached.id).ok_or_else(|| io::Error::from_raw_os_error(libc::EPERM));
        if name.map_err(kernel_error(context))? == PROGRAM_NAME {
            names.push(link.name);
        }
    }
    Ok(names)
}

/// Returns the ID of the attached program if it is Tidegate's, or `None` if there is no program. Fails if the
/// program is another application's, or a leftover in generic mode.
pub(crate) fn find_own_program(device: &InterfaceInfo) -> Result<Option<u32>, PortError> {
    let link = netlink::get_link(device.ifindex).map_err(|source| PortError::KernelRequestFailed {
        context: format!("cannot read the state of {}", device.name),
        source,
    })?;
    let Some(attached) = link.and_then(|l| l.xdp) else { return Ok(None) };
    let name = program_name(attached.id);
    match attached.mode.filter(|_| name.as_deref() == Some(PROGRAM_NAME)) {
        Some(XdpMode::Driver) => Ok(Some(attached.id)),
        Some(XdpMode::Generic) => Err(PortError::LeftoverGenericProgram { name: device.name.clone() }),
        None => Err(PortError::ForeignProgram {
            name: device.name.clone(),
            program: name.unwrap_or_else(|| "?".into()),
            id: attached.id,
        }),
    }
}

fn program_name(id: u32) -> Option<String> {
    find_loaded_program(id)?.name_as_str().map(str::to_owned)
}

fn find_loaded_program(id: u32) -> Option<ProgramInfo> {
    aya::programs::loaded_programs().filter_map(Result::ok).find(|p| p.id() == id)
}

fn missing_map_error(name: &str) -> PortError {
    PortError::LoadFailed {
        reason: format!("the BPF object has no map named {name}"),
        permission_denied: false,
    }
}

/// Flattens an aya error and its chain of sources into one message, because the real cause is several levels
/// down.
fn to_load_error(e: &(dyn std::error::Error + 'static)) -> PortError {
    let mut reason = e.to_string();
    let mut permission_denied = false;
    let mut source = Some(e);
    while let Some(e) = source {
        let text = e.to_string();
        if !reason.contains(&text) {
            reason = format!("{reason}: {text}");
        }
        if let Some(io) = e.downcast_ref::<io::Error>() {
            permission_denied |= io.kind() == io::ErrorKind::PermissionDenied;
        }
        source = e.source();
    }
    PortError::LoadFailed { reason, permission_denied }
}
