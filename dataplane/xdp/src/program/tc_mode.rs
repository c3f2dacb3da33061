//! Loads and attaches the programs of TC mode (bpf/tc.bpf.c).

use super::attach::{attach_error, attached_program_id};
use super::vlan_tags::VlanTagLocation;
use super::{TcModeReason, XdpProgram, missing_map_error, to_load_error};
use crate::error::PortError;
use crate::fastpath::FastPathMaps;
use crate::frame_limits::FrameLimits;
use crate::internal_pair::InternalPair;
use crate::netlink;
use crate::port::InterfaceInfo;
use crate::sys::ProgramKind;
use crate::tc::TcHook;
use aya::maps::DevMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering::Relaxed;

static BASIC_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tc.bpf.o"));
static FASTPATH_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/tc-fastpath.bpf.o"));
const PROGRAM_NAME: &str = "tidegate_cut";
const LINKS_MAP_NAME: &str = "cutter";

/// The program at the TC ingress hook of an interface.
#[derive(Debug)]
pub(super) struct TcProgram {
    fd: OwnedFd,
    id: Option<u32>,
    reason: TcModeReason,
}

impl TcProgram {
    pub(super) fn attach(&self, device: &InterfaceInfo) -> Result<(), PortError> {
        attach_to_hook(TcHook::ingress(device), device, &self.fd)
    }

    pub(super) fn is_attached(&self, device: &InterfaceInfo) -> bool {
        self.id.is_some() && TcHook::ingress(device).own_program_id() == self.id
    }
}

impl XdpProgram {
    /// Attaches the programs of TC mode to an interface and its pair.
    pub(crate) fn attach_in_tc_mode(
        &mut self,
        device: &InterfaceInfo,
        pair: &InternalPair,
        reason: TcModeReason,
        limits: FrameLimits,
        fastpath_maps: Option<&FastPathMaps>,
    ) -> Result<(), PortError> {
        self.release_replaced_program();
        self.prepare(device, &pair.inner, limits)?;
        self.set_tc_links(device, &pair.outer)?;
        self.attach_native(&pair.inner, VlanTagLocation::InFrame, fastpath_maps)
            .map_err(|error| attach_error(&pair.inner, error))?;
        self.attached_program_id = attached_program_id(&pair.inner);
        let mute: OwnedFd = self.load_basic_tc_program("tidegate_mute")?;
        attach_to_hook(TcHook::egress(&pair.inner), &pair.inner, &mute)?;
        attach_to_hook(
            TcHook::ingress(&pair.outer),
            &pair.outer,
            &self.load_basic_tc_program("tidegate_out")?,
        )?;
        self.attach_tc_program(device, reason, fastpath_maps)
    }

    /// Attaches only the TC program, for tests. It sends packets for the slow path to `slow_path`.
    pub fn attach_tc_for_test(
        &mut self,
        device: &InterfaceInfo,
        slow_path: &InterfaceInfo,
        maps: &FastPathMaps,
    ) -> Result<(), PortError> {
        self.config.frame_capacity = slow_path.mtu;
        self.set_tc_links(device, slow_path)?;
        self.attach_tc_program(device, TcModeReason::ordinary("a test asks for it"), Some(maps))?;
        self.fastpath_error
            .take()
            .map_or(Ok(()), |reason| Err(PortError::LoadFailed { reason, permission_denied: false }))
    }

    /// Runs the TC program on a frame as if the NIC had summed the whole packet, for tests. Fails if that sum is wrong
    /// afterwards. Kernels before Linux 6.11 refuse this as invalid input.
    pub fn test_run_with_packet_sum(&self, frame: &mut Vec<u8>) -> std::io::Result<()> {
        const BPF_F_TEST_SKB_CHECKSUM_COMPLETE: u32 = 1 << 2;
        let program: &TcProgram = self.tc_program.as_ref().ok_or(std::io::ErrorKind::NotFound)?;
        crate::sys::test_run(program.fd.as_fd(), frame, None, BPF_F_TEST_SKB_CHECKSUM_COMPLETE).map(drop)
    }

    /// Attaches or removes `tidegate_host`. Without it, the kernel drops the frames for a virtual MAC address that the
    /// XDP program passes on a veth.
    pub(crate) fn update_host_program(&mut self, device: &InterfaceInfo) -> Result<(), PortError> {
        let is_needed: bool = self.config.has_virtual_macs
            && self.tc_program.is_none()
            && device.link_kind.as_deref() == Some("veth");
        match (self.has_host_program, is_needed) {
            (false, true) => attach_to_hook(
                TcHook::ingress(device),
                device,
                &self.load_basic_tc_program("tidegate_host")?,
            )?,
            (true, false) => _ = super::detach_tc(device)?,
            _ => {}
        }
        self.has_host_program = is_needed;
        Ok(())
    }

    /// Returns why the interface is in TC mode, or `None` in native mode.
    pub(crate) fn tc_mode_reason(&self) -> Option<&TcModeReason> {
        self.tc_program.as_ref().map(|it| &it.reason)
    }

    /// Updates the count of the pair's drops. Returns false if the pair is gone, is down or lacks a program.
    pub(crate) fn check_pair(&self, pair: &InternalPair) -> bool {
        let Ok(Some(outer)) = netlink::get_link(pair.outer.ifindex) else { return false };
        self.counters.pair_drops.store(outer.tx_dropped, Relaxed);
        outer.has_carrier
            && self.is_xdp_attached(pair.inner.ifindex)
            && TcHook::ingress(&pair.outer).own_program_id().is_some()
    }

    fn attach_tc_program(
        &mut self,
        device: &InterfaceInfo,
        reason: TcModeReason,
        fastpath_maps: Option<&FastPathMaps>,
    ) -> Result<(), PortError> {
        let with_fastpath: Option<OwnedFd> = fastpath_maps.and_then(|maps| {
            self.load_with_own_maps(FASTPATH_OBJECT, PROGRAM_NAME, ProgramKind::Tc, Some(maps))
                .inspect_err(|error| {
                    self.fastpath_error = Some(format!("cannot load the TC fast path program ({error})"))
                })
                .ok()
        });
        let fd: OwnedFd = with_fastpath.map_or_else(|| self.load_basic_tc_program(PROGRAM_NAME), Ok)?;
        let hook: TcHook<'_> = TcHook::ingress(device);
        attach_to_hook(hook, device, &fd)?;
        self.tc_program = Some(TcProgram { fd, id: hook.own_program_id(), reason });
        self.sees_vlan_tags = true;
        Ok(())
    }

    fn set_tc_links(&mut self, device: &InterfaceInfo, outer_end: &InterfaceInfo) -> Result<(), PortError> {
        let map = self.bpf.map_mut(LINKS_MAP_NAME).ok_or_else(|| missing_map_error(LINKS_MAP_NAME))?;
        let mut links = DevMap::try_from(map).map_err(|e| to_load_error(&e))?;
        for (slot, target) in (0..).zip([outer_end, device]) {
            links.set(slot, target.ifindex, None, 0).map_err(|e| to_load_error(&e))?;
        }
        self.config.pair_frame_len = u16::try_from(outer_end.mtu + libc::ETH_HLEN as u32).unwrap_or(u16::MAX);
        self.write_config()
    }

    fn load_basic_tc_program(&self, name: &str) -> Result<OwnedFd, PortError> {
        self.load_with_own_maps(BASIC_OBJECT, name, ProgramKind::Tc, None).map_err(|e| to_load_error(&e))
    }
}

fn attach_to_hook(hook: TcHook<'_>, device: &InterfaceInfo, program: &OwnedFd) -> Result<(), PortError> {
    hook.attach(program.as_fd()).map_err(|source| PortError::KernelRequestFailed {
        context: format!(
            "cannot attach a TC program to {} (before Linux 6.6, that needs the kernel modules sch_ingress and cls_bpf)",
            device.name
        ),
        source,
    })
}
