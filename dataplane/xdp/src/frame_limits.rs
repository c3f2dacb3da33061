//! Chooses how an interface receives frames that are larger than one packet buffer.

use crate::area::JUMBO_FRAME_CAPACITY;
use crate::{internal_pair, socket, sys};

/// The bytes that a frame needs beyond the MTU: the Ethernet header and one VLAN tag.
const FRAME_OVERHEAD_BYTES: u32 = 18;
/// The longest frame that drivers keep in one receive buffer at a jumbo MTU. The kernel does not deliver a
/// frame that spans several receive buffers to a single-buffer socket, however large the socket's buffers are.
const DRIVER_BUFFER_BYTES: u32 = 3072;

/// The kind of XDP program and sockets that an interface needs for its MTU, and the resulting frame limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameLimits {
    /// The program is loaded with `BPF_F_XDP_HAS_FRAGS` (Linux 5.18), so it accepts multi-buffer frames.
    pub(crate) has_frags_program: bool,
    /// The sockets are bound with `XDP_USE_SG` (Linux 6.6), always in copy mode.
    pub(crate) uses_multi_buffer_sockets: bool,
    /// The length of the longest frame that reaches the workers whole, in bytes.
    pub(crate) max_frame_len: u32,
}

impl FrameLimits {
    /// Returns the limits for an interface on this kernel. One packet buffer holds `buffer_capacity` bytes.
    pub(crate) fn choose(mtu: u32, buffer_capacity: u32) -> FrameLimits {
        if mtu.saturating_add(FRAME_OVERHEAD_BYTES) <= buffer_capacity {
            return FrameLimits {
                has_frags_program: false,
                uses_multi_buffer_sockets: false,
                max_frame_len: buffer_capacity,
            };
        }
        let has_frags: bool = sys::kernel_supports_xdp_frags();
        FrameLimits::for_large_mtu(buffer_capacity, has_frags, socket::kernel_supports_multi_buffer())
    }

    /// Like [`FrameLimits::choose`], for an interface whose frames cross an internal pair.
    pub(crate) fn choose_for_pair(mtu: u32, buffer_capacity: u32) -> FrameLimits {
        FrameLimits::choose(mtu, buffer_capacity.min(internal_pair::SINGLE_BUFFER_MTU + FRAME_OVERHEAD_BYTES))
    }

    /// Returns the limits for an MTU that does not fit one packet buffer, given the kernel's features.
    fn for_large_mtu(buffer_capacity: u32, has_frags: bool, has_multi_buffer_sockets: bool) -> FrameLimits {
        let uses_multi_buffer_sockets: bool = has_frags && has_multi_buffer_sockets;
        let max_frame_len: u32 = if uses_multi_buffer_sockets {
            JUMBO_FRAME_CAPACITY as u32
        } else {
            buffer_capacity.min(DRIVER_BUFFER_BYTES)
        };
        FrameLimits { has_frags_program: has_frags, uses_multi_buffer_sockets, max_frame_len }
    }

    /// Returns the size of the largest IP packet that reaches the workers whole, with or without a VLAN tag.
    pub(crate) fn forwarding_mtu(self) -> u32 {
        self.max_frame_len.saturating_sub(FRAME_OVERHEAD_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(limits: FrameLimits) -> (bool, bool, u32) {
        (limits.has_frags_program, limits.uses_multi_buffer_sockets, limits.forwarding_mtu())
    }

    #[test]
    fn mtu_within_one_buffer_needs_no_frags() {
        assert_eq!(summary(FrameLimits::choose(1500, 1792)), (false, false, 1774));
        assert_eq!(summary(FrameLimits::choose(1774, 1792)), (false, false, 1774));
        assert_eq!(summary(FrameLimits::choose(3822, 3840)), (false, false, 3822));
    }

    #[test]
    fn large_mtu_depends_on_kernel_features() {
        assert_eq!(summary(FrameLimits::for_large_mtu(1792, true, true)), (true, true, 9454));
        assert_eq!(summary(FrameLimits::for_large_mtu(1792, true, false)), (true, false, 1774));
        assert_eq!(summary(FrameLimits::for_large_mtu(3840, true, false)), (true, false, 3054));
        assert_eq!(summary(FrameLimits::for_large_mtu(1792, false, false)), (false, false, 1774));
    }
}
