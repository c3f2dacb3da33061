//! Attaches the XDP program to an interface: initially, after it was removed externally, or as a replacement
//! for itself.

use super::config::ProgramConfig;
use super::device_bound::UnsafeBinding;
use super::mode::{self, TcModeReason};
use super::variant::{self, BuildVariant};
use super::vlan_tags::{self, VlanTagLocation};
use super::{XdpProgram, find_loaded_program, find_own_program, to_load_error};
use crate::error::PortError;
use crate::fastpath::FastPathMaps;
use crate::frame_limits::FrameLimits;
use crate::netlink::{self, NetlinkError};
use crate::port::InterfaceInfo;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

impl XdpProgram {
    /// Attaches the program in native mode, in place of any that an earlier run left. `limits` describes the frames
    /// that the interface's sockets accept. Returns the reason if the driver refuses and TC mode may work.
    pub(crate) fn attach(
        &mut self,
        device: &InterfaceInfo,
        limits: FrameLimits,
        fastpath_maps: Option<&FastPathMaps>,
    ) -> Result<Option<TcModeReason>, PortError> {
        let previous_id: Option<u32> = find_own_program(device)?;
        self.prepare(device, device, limits)?;
        self.replaced_program = previous_id.and_then(|id| find_loaded_program(id)?.fd().ok());
        if let Err(refusal) =
            self.attach_native(device, vlan_tags::probe_vlan_tag_location(device), fastpath_maps)
        {
            return match mode::allows_tc_fallback(&refusal.error) {
                true => Ok(Some(mode::explain_native_failure(device, &refusal))),
                false => Err(attach_error(device, refusal)),
            };
        }
        self.attached_program_id = attached_program_id(device);
        // Attaching makes some drivers recompute their offloads.
        self.restore_vlan_tags(device);
        Ok(None)
    }

    /// Writes the settings for an interface whose sockets are on `socket_device`, and selects the simplest build.
    pub(super) fn prepare(
        &mut self,
        device: &InterfaceInfo,
        socket_device: &InterfaceInfo,
        limits: FrameLimits,
    ) -> Result<(), PortError> {
        self.update_config(ProgramConfig {
            ifindex: socket_device.ifindex,
            frame_capacity: limits.max_frame_len,
            mac: device.mac,
            has_local_senders: matches!(device.link_kind.as_deref(), Some("veth" | "bridge" | "macvlan")),
            is_bridge: device.link_kind.as_deref() == Some("bridge"),
            truncates_oversized: device.mtu > limits.forwarding_mtu(),
            ..self.config
        })?;
        self.fastpath_error = None;
        self.build_variant = BuildVariant { has_frags: limits.has_frags_program, ..BuildVariant::default() };
        let loaded = limits.has_frags_program.then(|| self.load_variant(self.build_variant, None, None));
        self.program_variant_fd = loaded.transpose().map_err(|e| to_load_error(&e))?;
        Ok(())
    }

    /// Switches VLAN tag stripping off if it has returned, and records whether the program sees the tags.
    pub(crate) fn restore_vlan_tags(&mut self, device: &InterfaceInfo) {
        self.sees_vlan_tags = self.tc_program.is_some()
            || self.build_variant.reads_vlan_from_metadata
            || vlan_tags::probe_vlan_tag_location(device) == VlanTagLocation::InFrame;
    }

    /// Attaches, in native mode, the build with the most features that the kernel and the driver accept.
    pub(super) fn attach_native(
        &mut self,
        device: &InterfaceInfo,
        tag_location: VlanTagLocation,
        fastpath_maps: Option<&FastPathMaps>,
    ) -> Result<(), NetlinkError> {
        // If the kernel cannot read VLAN tags from frame metadata, no build can distinguish other VLANs from
        // the interface's own traffic.
        let reads_vlan_from_metadata: bool =
            tag_location == VlanTagLocation::InMetadata && variant::kernel_has_vlan_kfunc();
        let has_frags: bool = self.build_variant.has_frags;
        let builds: [BuildVariant; 2] = [
            BuildVariant { reads_vlan_from_metadata, has_fastpath: true, has_frags },
            BuildVariant { reads_vlan_from_metadata, has_fastpath: false, has_frags },
        ];
        for build in builds
            .into_iter()
            .filter(|v| if v.has_fastpath { fastpath_maps.is_some() } else { v.reads_vlan_from_metadata })
        {
            let attached = self.load_variant(build, Some(device), fastpath_maps).and_then(|fd| {
                attach_fd(device, fd.as_fd())?;
                Ok(fd)
            });
            match attached {
                Ok(fd) => {
                    (self.build_variant, self.program_variant_fd) = (build, Some(fd));
                    return Ok(());
                }
                // A simpler build would lack the fast path, or would mistake tagged frames for untagged ones.
                Err(error) if UnsafeBinding::in_error(&error).is_some() => return Err(error.into()),
                Err(error) => {
                    tracing::debug!(
                        device = device.name,
                        with_fast_path = build.has_fastpath,
                        with_vlan_metadata = build.reads_vlan_from_metadata,
                        %error,
                        "the kernel rejected the XDP program with optional features enabled; retrying with \
                         fewer features"
                    );
                    if build.has_fastpath {
                        self.fastpath_error =
                            Some(format!("cannot load or attach the XDP fast path program ({error})"));
                    }
                }
            }
        }
        attach_fd(device, self.selected_build_fd())
    }

    /// Commits to this program by releasing the XDP program that it replaced. After this,
    /// [`XdpProgram::restore_replaced_program`] does nothing.
    pub fn release_replaced_program(&mut self) {
        self.replaced_program = None;
    }

    /// Restores the program that this one replaced, which may belong to another daemon. If there was none,
    /// this one stays attached and drops transit traffic.
    pub fn restore_replaced_program(&self, device: &InterfaceInfo) -> Result<(), PortError> {
        let Some(fd) = &self.replaced_program else { return Ok(()) };
        attach_fd(device, fd.as_fd()).map_err(|netlink_error| attach_error(device, netlink_error))
    }

    /// Attaches the program again after somebody removed it. Its sockets are still bound. Fails if the
    /// interface now has a foreign program.
    pub(crate) fn reattach(&self, device: &InterfaceInfo) -> Result<(), PortError> {
        find_own_program(device)?;
        if let Some(program) = &self.tc_program {
            return program.attach(device);
        }
        attach_fd(device, self.selected_build_fd())
            .map_err(|netlink_error| attach_error(device, netlink_error))
    }

    /// Atomically replaces the attached program with a copy that uses the same maps, and so the same sockets.
    /// This repairs a driver that has dropped its reference to the program. A copy is needed because the
    /// kernel does not call the driver when the same program is attached twice. A TC program moves to the front.
    pub(crate) fn replace_in_place(
        &mut self,
        device: &InterfaceInfo,
        fastpath_maps: Option<&FastPathMaps>,
    ) -> Result<(), PortError> {
        if self.tc_program.is_some() {
            return self.reattach(device);
        }
        let copy: OwnedFd = match self.spare_program_fd.take() {
            Some(copy) => copy,
            None => self
                .load_variant(self.build_variant, Some(device), fastpath_maps)
                .map_err(|e| to_load_error(&e))?,
        };
        // Loading takes long enough for somebody to attach a foreign program meanwhile.
        find_own_program(device)?;
        attach_fd(device, copy.as_fd()).map_err(|netlink_error| attach_error(device, netlink_error))?;
        self.spare_program_fd = self.program_variant_fd.replace(copy);
        self.attached_program_id = attached_program_id(device);
        Ok(())
    }
}

/// Attaches a program in native mode. The caller has checked that any program that this replaces is ours.
fn attach_fd(device: &InterfaceInfo, program: BorrowedFd<'_>) -> Result<(), NetlinkError> {
    netlink::set_xdp_program(device.ifindex, Some(program))
}

pub(super) fn attached_program_id(device: &InterfaceInfo) -> Option<u32> {
    Some(netlink::get_link(device.ifindex).ok()??.xdp?.id)
}

pub(super) fn attach_error(device: &InterfaceInfo, netlink_error: NetlinkError) -> PortError {
    PortError::AttachFailed { name: device.name.clone(), source: netlink_error.into() }
}
