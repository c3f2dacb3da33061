//! The choice between native XDP (in the driver) and generic XDP (in the kernel's receive path, on any
//! interface).

use crate::netlink::NetlinkError;
use crate::port::InterfaceInfo;
use crate::{ethtool, netdev, nic_quirks};
use std::io;

/// Part of the kernel's error message for a driver that has no XDP support.
const NO_NATIVE_XDP_MESSAGE: &str = "does not support XDP in native mode";

/// The reason that an interface is in generic mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GenericModeReason {
    /// The reason, for messages to the operator, as a clause that can follow "because".
    pub(crate) text: String,
    /// True if no change of MTU or features can make native mode possible.
    pub(crate) is_permanent: bool,
}

impl GenericModeReason {
    /// Creates a reason that a change of the interface's settings, such as its MTU, may remove.
    pub(crate) fn temporary(text: impl Into<String>) -> GenericModeReason {
        GenericModeReason { text: text.into(), is_permanent: false }
    }

    /// Returns a reason that lasts as long as the interface.
    pub(crate) fn permanent(text: impl Into<String>) -> GenericModeReason {
        GenericModeReason { text: text.into(), is_permanent: true }
    }
}

/// Returns why native mode must not be tried on an interface, or `None` if it may be.
pub(crate) fn native_mode_blocker(device: &InterfaceInfo) -> Option<GenericModeReason> {
    match device.link_kind.as_deref() {
        // A native program would run on the bond's member interfaces, whose queues are not the ones that the
        // sockets are bound to. For native mode, each member is opened instead of the bond.
        Some("bond") => Some(GenericModeReason::permanent(
            "Tidegate uses native XDP only on active-backup and 802.3ad bonds whose members all support it",
        )),
        Some(kind @ ("bridge" | "macvlan" | "vlan")) => {
            Some(GenericModeReason::permanent(format!("{kind} interfaces do not support native XDP")))
        }
        _ => {
            let driver: String = ethtool::driver_name(&device.name);
            let has_multi_buffer_xdp: bool = netdev::has_multi_buffer_xdp(device.ifindex);
            nic_quirks::splits_oversized_frames(&driver, device.mtu, has_multi_buffer_xdp).then(|| {
                GenericModeReason::temporary(format!(
                    "native XDP is unsafe with the {driver} driver when the MTU is above 1500. The driver \
                     would split an oversized frame, and the XDP program would treat each part as a \
                     separate frame"
                ))
            })
        }
    }
}

/// Returns true if generic mode may work after native mode failed with this error.
pub(super) fn allows_generic_fallback(error: &io::Error) -> bool {
    use libc::{EACCES, EBUSY, EEXIST, ENODEV, ENOMEM, EPERM};
    !matches!(error.raw_os_error(), Some(EACCES | EBUSY | EEXIST | ENODEV | ENOMEM | EPERM))
}

/// Explains why the driver refused native mode, with the driver's own message if it gave one.
pub(super) fn explain_native_failure(
    device: &InterfaceInfo,
    netlink_error: &NetlinkError,
) -> GenericModeReason {
    let name: &str = &device.name;
    let is_veth: bool = device.link_kind.as_deref() == Some("veth");
    match (netlink_error.error.raw_os_error(), netlink_error.ext_ack_message.as_deref()) {
        (Some(libc::ERANGE), _) if is_veth => GenericModeReason::temporary(format!(
            "the MTU of the interface's veth peer is too large for native XDP; lower the peer's MTU to {}",
            device.mtu
        )),
        (Some(libc::ENOSPC), _) if is_veth => GenericModeReason::temporary(format!(
            "the veth peer has more transmit queues than {name} has receive queues; add receive queues \
             with `ethtool -L {name} rx NUMBER`"
        )),
        (_, Some(message)) if message.contains(NO_NATIVE_XDP_MESSAGE) => {
            GenericModeReason::permanent("its driver does not support native XDP")
        }
        (_, Some(message)) => {
            GenericModeReason::temporary(format!("its driver rejected native XDP: \"{message}\""))
        }
        (_, None) => GenericModeReason::temporary(format!(
            "its driver rejected native XDP: {}. `dmesg` may show the reason",
            netlink_error.error
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain(code: i32, message: Option<&str>) -> GenericModeReason {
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
