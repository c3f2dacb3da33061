//! Determines where an XDP program can find the VLAN tags of an interface's received frames.

use crate::ethtool;
use crate::port::CandidatePort;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Tags {
    /// The tag is in the frame, where an XDP program can read it.
    InFrame,
    /// The tag is in the frame's metadata, which a program may be able to query.
    Beside,
    /// The tag is removed before an XDP program sees the frame.
    Hidden,
}

/// Returns the location of the interface's VLAN tags. On a physical NIC, first disables hardware tag
/// stripping.
pub(super) fn find(device: &CandidatePort) -> Tags {
    match device.kind.as_deref() {
        // The kernel stack at the other end of the veth pair puts the tag in the metadata, regardless of this
        // end's offload settings.
        Some("veth") => Tags::Beside,
        // Frames arrive as they were on the wire, or as another program wrote them.
        Some("tun" | "vlan" | "vxlan" | "geneve" | "gretap" | "ip6gretap") => Tags::InFrame,
        // The kernel strips the tag before it passes the frame to a bridge, a bond or a macvlan.
        Some(_) => Tags::Hidden,
        None if ethtool::keep_vlan_tags(&device.name) => Tags::InFrame,
        // Stripping cannot be disabled, and the driver may not support the metadata query.
        None => Tags::Hidden,
    }
}
