//! Properties of NIC drivers that the kernel does not report, taken from their sources in Linux 6.1 and 7.3.

use crate::port::MAX_RX_QUEUES;
use crate::socket::SocketMode;

/// The bytes of a frame beyond the MTU, as Intel's drivers count them: Ethernet header, two VLAN tags and
/// FCS.
const FRAME_OVERHEAD_BYTES: u32 = 26;

/// Returns why a NIC cannot use the XDP fast path, with the fix, or `None` if nothing is known against it.
pub(crate) fn fastpath_blocker(
    name: &str,
    driver: &str,
    socket_mode: SocketMode,
    tx_queues: u32,
    cpu_count: u32,
) -> Option<String> {
    match driver {
        // Zero-copy sockets share the XDP transmit ring with redirected frames, and the driver then completes
        // packet buffers that are still in flight. Copy-mode sockets use the ordinary transmit rings.
        "i40e" | "ice" if socket_mode == SocketMode::ZeroCopy => Some(format!(
            "the XDP fast path does not work with the {driver} driver in zero-copy mode; to use the fast \
             path, remove `frames.zero_copy` from node.toml"
        )),
        // Each CPU sends on the queue with its own number, and drops the frame if there is no such queue.
        "i40e" | "mlx5_core" if tx_queues < cpu_count && cpu_count > MAX_RX_QUEUES => Some(format!(
            "the {driver} driver needs one queue per CPU for the XDP fast path, but this node has {cpu_count} \
             CPUs, and Tidegate supports at most {MAX_RX_QUEUES} queues"
        )),
        "i40e" | "mlx5_core" if tx_queues < cpu_count => Some(format!(
            "{name} has fewer transmit queues than this node has CPUs. The {driver} driver needs one queue \
             per CPU for the XDP fast path; run `ethtool -L {name} combined {cpu_count}`"
        )),
        _ => None,
    }
}

/// Returns true if the driver transmits redirected frames while Tidegate's XDP program is attached. Used
/// before Linux 6.3, where the kernel does not report this.
pub(crate) fn supports_redirect_tx(driver: &str) -> bool {
    matches!(driver, "ena" | "i40e" | "ice" | "igb" | "ixgbe" | "mlx5_core" | "virtio_net")
}

/// Returns true if the driver may split a frame at this MTU, and run a native program on each part.
///
/// Above the standard MTU, igb lets the NIC accept frames of up to 9,728 bytes, and runs the program on each
/// receive buffer of such a frame. The sender would choose the headers of the second part, VLAN tag included.
/// i40e and ice do the same on kernels where they lack multi-buffer XDP.
pub(crate) fn splits_oversized_frames(driver: &str, mtu: u32, has_multi_buffer_xdp: bool) -> bool {
    mtu > 1500 && (driver == "igb" || matches!(driver, "i40e" | "ice") && !has_multi_buffer_xdp)
}

/// Returns true if the driver can silently lose the frames of a zero-copy socket.
///
/// virtio_net maps a static header for DMA, which yields the address of unrelated memory if the driver is a
/// module. Once that memory is in use, the hypervisor discards every frame, but still completes it.
pub(crate) fn loses_zero_copy_frames(driver: &str) -> bool {
    driver == "virtio_net"
}

/// Returns the largest MTU at which a NIC receives every frame into one zero-copy buffer of `capacity` bytes.
/// Several Intel NICs round the buffer size down to whole KiB, so that is assumed for all drivers.
pub(crate) fn zero_copy_mtu_max(capacity: u32) -> u32 {
    capacity / 1024 * 1024 - FRAME_OVERHEAD_BYTES
}

/// Returns true if the driver keeps its XDP program when the link goes down, and replacing the program would
/// take the link down again. igc does that in Linux 6.1.
pub(crate) fn program_replacement_resets_link(driver: &str) -> bool {
    driver == "igc"
}

#[cfg(test)]
mod tests {
    use super::*;
    use SocketMode::{Copy, ZeroCopy};

    #[test]
    fn fast_path_depends_on_socket_mode_and_queues() {
        let is_excluded =
            |driver, socket_mode, queues| fastpath_blocker("eth0", driver, socket_mode, queues, 8).is_some();
        assert_eq!(["ice", "i40e"].map(|driver| is_excluded(driver, ZeroCopy, 8)), [true; 2]);
        assert_eq!(["ice", "i40e"].map(|driver| is_excluded(driver, Copy, 8)), [false; 2]);
        assert_eq!(
            ["ice", "i40e", "mlx5_core"].map(|driver| is_excluded(driver, Copy, 4)),
            [false, true, true]
        );
        assert_eq!(["veth", "virtio_net", "ena"].map(|driver| is_excluded(driver, Copy, 1)), [false; 3]);
    }

    #[test]
    fn queue_advice_respects_the_limit() {
        let advises = |cpus| fastpath_blocker("eth0", "i40e", Copy, 8, cpus).unwrap().contains("ethtool -L");
        assert_eq!([96, 256, 257].map(advises), [true, true, false]);
    }

    // A 2,048-byte buffer holds 1,792 bytes, of which the NIC uses 1,024.
    #[test]
    fn zero_copy_buffers_round_down_to_kib() {
        assert_eq!([1792, 3840].map(zero_copy_mtu_max), [998, 3046]);
    }

    #[test]
    fn intel_drivers_split_frames_without_multi_buffer_xdp() {
        for driver in ["igb", "i40e", "ice"] {
            let splits = [1500, 1501, 3046, 9000].map(|mtu| splits_oversized_frames(driver, mtu, false));
            assert_eq!(splits, [false, true, true, true], "{driver}");
            assert_eq!(splits_oversized_frames(driver, 9000, true), driver == "igb");
        }
        assert!(!splits_oversized_frames("virtio_net", 2000, false));
    }
}
