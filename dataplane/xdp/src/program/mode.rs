//! The properties of an interface that decide between native XDP and TC mode.

use super::device_bound::{self, UnsafeBinding};
use super::variant;
use crate::netlink::{self, NetlinkError};
use crate::port::InterfaceInfo;
use crate::tc::TcHook;
use crate::{ethtool, netdev, nic_quirks};
use std::io;

/// Part of the kernel's error message for a driver that has no XDP support.
const NO_NATIVE_XDP_MESSAGE: &str = "does not support XDP in native mode";

/// Marks a veth that leads to a service namespace. It uses TC mode, whatever the kernel and `express.mode`.
pub const SERVICE_LINK_ALIAS: &str = "tidegate-service";

/// The point at which Tidegate takes an interface's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Native XDP, in the driver.
    Xdp,
    /// TC ingress, which works on any interface and sees GSO packets whole.
    Tc,
}

impl std::fmt::Display for Hook {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if *self == Hook::Xdp { "XDP" } else { "TC" })
    }
}

/// The reason that an interface is in TC mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TcModeReason {
    /// The reason, for messages to the operator, as a clause that can follow "because".
    pub(crate) text: String,
    /// True if no change of MTU or features can make native mode possible.
    pub(crate) is_permanent: bool,
    /// True if native XDP would be the better mode, so that the operator should learn the reason.
    pub(crate) is_fallback: bool,
    /// True if a port with `hook = "xdp"` uses TC mode too, instead of staying closed.
    pub(crate) overrides_hook: bool,
}

impl TcModeReason {
    /// Creates a reason that a change of the interface's settings, such as its MTU, may remove.
    pub(crate) fn temporary(text: impl Into<String>) -> TcModeReason {
        TcModeReason { text: text.into(), is_permanent: false, is_fallback: true, overrides_hook: false }
    }

    /// Returns a reason that lasts as long as the interface.
    pub(crate) fn permanent(text: impl Into<String>) -> TcModeReason {
        TcModeReason { is_permanent: true, ..TcModeReason::temporary(text) }
    }

    /// Returns a lasting reason for which TC mode is the best or the requested one.
    pub(crate) fn ordinary(text: impl Into<String>) -> TcModeReason {
        TcModeReason { is_fallback: false, ..TcModeReason::permanent(text) }
    }
}

/// Returns a reason for a veth on which native XDP would work, but without the fast path.
/// `assume_veth_redirect` applies to kernels that cannot report whether the peer accepts redirected frames.
pub(crate) fn tc_mode_advantage(device: &InterfaceInfo, assume_veth_redirect: bool) -> Option<TcModeReason> {
    let is_service_link =
        || matches!(netlink::get_link(device.ifindex), Ok(Some(link)) if link.alias == SERVICE_LINK_ALIAS);
    let is_faster: bool = device.link_kind.as_deref() == Some("veth")
        && (!netdev::supports_redirect_tx(device.ifindex).ok().flatten().unwrap_or(assume_veth_redirect)
            || is_service_link())
        && TcHook::ingress(device).can_run_first();
    is_faster.then(|| TcModeReason {
        is_permanent: false,
        ..TcModeReason::ordinary("its veth peer is not known to accept XDP-redirected frames")
    })
}

/// Returns why native mode must not be tried on an interface, or `None` if it may be.
pub(crate) fn native_mode_blocker(device: &InterfaceInfo) -> Option<TcModeReason> {
    match device.link_kind.as_deref() {
        // A native program would run on the bond's member interfaces, whose queues are not the ones that the
        // sockets are bound to. For native mode, each member is opened instead of the bond.
        Some("bond") => Some(TcModeReason::permanent(
            "Tidegate uses native XDP only on active-backup and 802.3ad bonds whose members all support it",
        )),
        Some(kind @ ("bridge" | "macvlan" | "vlan")) => {
            Some(TcModeReason::ordinary(format!("{kind} interfaces do not support native XDP")))
        }
        _ => {
            let driver: String = ethtool::driver_name(&device.name);
            let has_multi_buffer_xdp: bool = netdev::has_multi_buffer_xdp(device.ifindex);
            nic_quirks::splits_oversized_frames(&driver, device.mtu, has_multi_buffer_xdp).then(|| {
                TcModeReason::temporary(format!(
                    "native XDP is unsafe with the {driver} driver when the MTU is above 1500. The driver \
                     would split an oversized frame, and the XDP program would treat each part as a \
                     separate frame"
                ))
            })
        }
    }
}

/// Returns a reason for a veth on which native XDP would work, but could crash the kernel later. Only the program
/// of a veth is bound to its interface, in order to read VLAN tags.
pub(crate) fn kernel_crash_risk(device: &InterfaceInfo) -> Option<TcModeReason> {
    let is_at_risk: bool = device.link_kind.as_deref() == Some("veth")
        && variant::kernel_has_vlan_kfunc()
        && device_bound::is_blinding_unsafe();
    is_at_risk.then(|| TcModeReason {
        overrides_hook: true,
        ..TcModeReason::permanent(UnsafeBinding::Blinded.to_string())
    })
}

/// Returns true if TC mode may work after native mode failed with this error.
pub(super) fn allows_tc_fallback(error: &io::Error) -> bool {
    use libc::{EACCES, EBUSY, EEXIST, ENODEV, ENOMEM, EPERM};
    !matches!(error.raw_os_error(), Some(EACCES | EBUSY | EEXIST | ENODEV | ENOMEM | EPERM))
}

/// Explains why the driver refused native mode, with the driver's own message if it gave one.
pub(super) fn explain_native_failure(device: &InterfaceInfo, netlink_error: &NetlinkError) -> TcModeReason {
    if let Some(reason) = UnsafeBinding::in_error(&netlink_error.error) {
        return TcModeReason::permanent(reason.to_string());
    }
    let name: &str = &device.name;
    let is_veth: bool = device.link_kind.as_deref() == Some("veth");
    match (netlink_error.error.raw_os_error(), netlink_error.ext_ack_message.as_deref()) {
        (Some(libc::ERANGE), _) if is_veth => TcModeReason::temporary(format!(
            "the MTU of the interface's veth peer is too large for native XDP; lower the peer's MTU to {}",
            device.mtu
        )),
        (Some(libc::ENOSPC), _) if is_veth => TcModeReason::temporary(format!(
            "the veth peer has more transmit queues than {name} has receive queues; add receive queues \
             with `ethtool -L {name} rx NUMBER`"
        )),
        (_, Some(message)) if message.contains(NO_NATIVE_XDP_MESSAGE) => {
            TcModeReason::permanent("its driver does not support native XDP")
        }
        (_, Some(message)) => {
            TcModeReason::temporary(format!("its driver rejected native XDP: \"{message}\""))
        }
        (_, None) => TcModeReason::temporary(format!(
            "its driver rejected native XDP: {}. `dmesg` may show the reason",
            netlink_error.error
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain(code: i32, message: Option<&str>) -> TcModeReason {
        let netlink_error = NetlinkError {
            error: io::Error::from_raw_os_error(code),
            ext_ack_message: message.map(str::to_owned),
        };
        explain_native_failure(&InterfaceInfo::test_fixture(None), &netlink_error)
    }

    // virtio and Hyper-V refuse with EOPNOTSUPP and a message; mlx5 and ixgbe refuse without a message.
    #[test]
    fn native_mode_failures_are_explained() {
        for code in [libc::EINVAL, libc::EOPNOTSUPP] {
            let reason = explain(code, Some("disable GRO_HW/CSUM first"));
            assert!(reason.text.contains("disable GRO_HW/CSUM first") && !reason.is_permanent, "{reason:?}");
        }
        let silent = explain(libc::EINVAL, None);
        assert!(silent.text.contains("Invalid argument") && !silent.is_permanent, "{silent:?}");
        let unsupported =
            explain(libc::EOPNOTSUPP, Some("Underlying driver does not support XDP in native mode"));
        assert!(unsupported.is_permanent, "{unsupported:?}");
    }

    // With a native program on the bond itself, the bond would lose all transit traffic.
    #[test]
    fn bond_device_never_tries_native_mode() {
        let blocker = |kind| native_mode_blocker(&InterfaceInfo::test_fixture(kind));
        assert!(blocker(Some("bond")).unwrap().is_permanent);
        assert_eq!([blocker(None), blocker(Some("veth"))], [None, None]);
    }
}
