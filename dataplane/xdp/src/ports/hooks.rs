//! Chooses the hook of a device from its ports' settings and its own properties, and attaches the programs there.

use super::{PortManager, PortTable};
use crate::error::PortError;
use crate::frame_limits::FrameLimits;
use crate::internal_pair::{self, InternalPair};
use crate::pipeline::PacketPipeline;
use crate::port::{InterfaceInfo, MAX_RX_QUEUES};
use crate::program::{self, TcModeReason, XdpProgram};
use crate::tc::TcHook;
use crate::{ethtool, socket};
use std::io;
use std::time::Instant;
use tidegate_dataplane::route::{PortId, PortSet};

/// What the caller already knows about the hook of a device that it opens.
#[derive(Default)]
pub(super) struct HookRequest {
    /// The reason, if any, that native XDP must not be tried.
    pub(super) tc_reason: Option<TcModeReason>,
    /// True if the device must stay closed rather than use TC mode.
    pub(super) must_be_native: bool,
}

impl PortTable {
    /// Returns true if a VLAN of this interface is a configured port, even one that is down.
    fn has_configured_vlan(&self, ifindex: u32) -> bool {
        self.configured_interfaces
            .values()
            .any(|info| info.vlan.is_some_and(|it| it.parent_ifindex == ifindex))
    }

    /// Returns true if one of `ports` is on this interface or on one of its VLANs.
    fn has_any_port(&self, ifindex: u32, ports: PortSet) -> bool {
        let mut interfaces = ports.iter().filter_map(|port| self.configured_interfaces.get(&port));
        interfaces
            .any(|info| info.ifindex == ifindex || info.vlan.is_some_and(|it| it.parent_ifindex == ifindex))
    }

    /// Returns true if `device` must leave native XDP should it hide VLAN tags there. `served` is the interface of
    /// its ports. Behind an operator's filter, the TC program may get no packets at all.
    pub(super) fn needs_vlan_tags(&self, device: &InterfaceInfo, served: u32) -> bool {
        self.has_configured_vlan(served)
            || !self.has_any_port(served, self.settings.forced_xdp_ports)
                && TcHook::ingress(device).can_run_first()
    }

    /// Returns why native XDP should not be tried on `device`, which serves the ports on the interface `served`.
    /// The two differ only for the member of a bond.
    pub(super) fn reason_for_tc_mode(&self, device: &InterfaceInfo, served: u32) -> Option<TcModeReason> {
        if self.has_any_port(served, self.settings.forced_tc_ports) {
            return Some(TcModeReason::ordinary("a `[[port]]` entry on it has `hook = \"tc\"`"));
        }
        let assume_veth_redirect: bool =
            self.fastpath_ports.maps.as_ref().is_ok_and(|it| it.assume_veth_accepts_redirect);
        program::native_mode_blocker(device)
            .or_else(|| {
                program::tc_mode_advantage(device, assume_veth_redirect)
                    .filter(|_| !self.has_any_port(served, self.settings.forced_xdp_ports))
            })
            .or_else(|| program::kernel_crash_risk(device))
            .or_else(|| {
                // Other kinds of interfaces rarely have native XDP, which is then the better reason.
                (matches!(device.link_kind.as_deref(), None | Some("veth"))
                    && self.needs_vlan_tags(device, served)
                    && program::probe_vlan_tags_hidden(device))
                .then(hidden_vlan_tags)
            })
    }

    /// Fails if the port must use native XDP, and the device with this ifindex is in TC mode.
    pub(super) fn check_forced_hook(&self, port: PortId, ifindex: u32) -> Result<(), PortError> {
        let device =
            self.devices_by_ifindex.get(&ifindex).filter(|_| self.settings.forced_xdp_ports.contains(port));
        device
            .and_then(|it| {
                let reason: &TcModeReason = it.program.tc_mode_reason()?;
                (!reason.overrides_hook).then(|| native_unavailable(&it.info, reason))
            })
            .map_or(Ok(()), Err)
    }

    /// Counts an attempt to move an interface from TC mode to native XDP. Returns a reason if there were too many.
    fn limit_native_attempts(&mut self, info: &InterfaceInfo) -> Option<TcModeReason> {
        // Beside the XDP program, a TC program serves only the virtual MAC addresses.
        TcHook::ingress(info)
            .own_program_id()
            .filter(|_| !matches!(program::find_own_program(info), Ok(Some(_))))?;
        let history = self.repair_history_by_ifindex.entry(info.ifindex).or_default();
        (!history.native_xdp_retry_limiter.try_acquire(Instant::now())).then(|| {
            TcModeReason::temporary(
                "repeated attempts to switch to native XDP failed, and Tidegate has reached its retry \
                 limit for native XDP. To try again, restart the daemon",
            )
        })
    }
}

impl<P: PacketPipeline> PortManager<P> {
    /// Records the interface of a port that need not be open, because the ports on a device decide its hook together.
    pub fn register_interface(&self, port: PortId, ifindex: u32) {
        if let Ok(info) = InterfaceInfo::from_ifindex(ifindex) {
            self.lock_table().configured_interfaces.insert(port, info);
        }
    }

    /// Attaches `program` at the best hook, and only then clears the other hook. Returns the frame limits and, in
    /// TC mode, the pair on which the sockets belong.
    pub(super) fn attach_at_best_hook(
        &self,
        table: &mut PortTable,
        info: &InterfaceInfo,
        program: &mut XdpProgram,
        request: HookRequest,
    ) -> Result<(FrameLimits, Option<InternalPair>), PortError> {
        if let Some(inner_end) = internal_pair::find_inner_end(info.ifindex) {
            ensure_not_in_use(info, inner_end.ifindex)?;
        }
        let mut tc_reason: Option<TcModeReason> = request.tc_reason;
        if tc_reason.is_none() && !request.must_be_native {
            tc_reason = table.limit_native_attempts(info);
        }
        let maps = table.fastpath_ports.maps.as_ref().ok();
        let limits: FrameLimits = FrameLimits::choose(info.mtu, self.frame_capacity());
        if tc_reason.is_none() {
            if info.rx_queues > MAX_RX_QUEUES {
                let (name, queues) = (info.name.clone(), info.rx_queues);
                return Err(PortError::TooManyQueues { name, queues, max: MAX_RX_QUEUES });
            }
            tc_reason = program.attach(info, limits, maps)?.or_else(|| {
                (!program.sees_vlan_tags() && table.needs_vlan_tags(info, info.ifindex))
                    .then(hidden_vlan_tags)
            });
        }
        let Some(reason) = tc_reason else {
            return program::detach_tc(info).map(|_| (limits, None));
        };
        if request.must_be_native {
            return Err(native_unavailable(info, &reason));
        }
        if program::find_own_program(info)?.is_some() {
            ensure_not_in_use(info, info.ifindex)?;
        }
        // The kernel cannot restore the packets that LRO has merged.
        ethtool::set_features(&info.name, &["rx-lro"], false);
        let limits: FrameLimits = FrameLimits::choose_for_pair(info.mtu, self.frame_capacity());
        let pair: InternalPair =
            InternalPair::create(info, limits.has_frags_program, self.workers.worker_count().into())?;
        program.attach_in_tc_mode(info, &pair, reason, limits, maps)?;
        program::detach_xdp(info).map(|_| (limits, Some(pair)))
    }
}

/// Fails if another daemon serves the interface through sockets on `socket_ifindex`.
fn ensure_not_in_use(info: &InterfaceInfo, socket_ifindex: u32) -> Result<(), PortError> {
    if socket::is_interface_in_use(socket_ifindex) {
        let source: io::Error = io::Error::from_raw_os_error(libc::EBUSY);
        return Err(PortError::BindFailed { name: info.name.clone(), queue: 0, source });
    }
    Ok(())
}

fn hidden_vlan_tags() -> TcModeReason {
    TcModeReason::temporary(
        "XDP programs cannot see its VLAN tags, and would treat tagged frames as untagged",
    )
}

fn native_unavailable(info: &InterfaceInfo, reason: &TcModeReason) -> PortError {
    PortError::NativeXdpUnavailable { name: info.name.clone(), reason: reason.text.clone() }
}
