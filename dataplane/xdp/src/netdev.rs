//! Queries an interface's XDP features through the generic netlink family `netdev` (Linux 6.3).

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_GENERIC};
use std::io;
use std::sync::OnceLock;

const NLM_F_REQUEST: u16 = 1;
const NLMSG_ERROR: u16 = 2;
/// `GENL_ID_CTRL`, the family that resolves family names to ids.
const GENL_ID_CTRL: u16 = 16;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
/// `NETDEV_CMD_DEV_GET` and its attributes, from <linux/netdev.h>.
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
/// `NETDEV_XDP_ACT_NDO_XMIT`: the interface can transmit XDP-redirected frames.
const NETDEV_XDP_ACT_NDO_XMIT: u64 = 4;
/// `NETDEV_XDP_ACT_RX_SG`: the driver passes a frame that spans several buffers to XDP as one frame.
const NETDEV_XDP_ACT_RX_SG: u64 = 32;
/// `NETDEV_XDP_ACT_NDO_XMIT_SG`: the interface can transmit redirected frames that span several buffers.
const NETDEV_XDP_ACT_NDO_XMIT_SG: u64 = 64;
const NLMSG_HDRLEN: usize = 16;
const GENL_HDRLEN: usize = 4;
const NLA_HDRLEN: usize = 4;

/// Returns whether the interface can currently transmit XDP-redirected frames, or `None` if the kernel cannot
/// report it.
pub(crate) fn supports_redirect_tx(ifindex: u32) -> io::Result<Option<bool>> {
    has_xdp_feature(ifindex, NETDEV_XDP_ACT_NDO_XMIT)
}

/// Returns true if the kernel reports that the interface's driver has multi-buffer XDP.
pub(crate) fn has_multi_buffer_xdp(ifindex: u32) -> bool {
    matches!(has_xdp_feature(ifindex, NETDEV_XDP_ACT_RX_SG), Ok(Some(true)))
}

/// Returns true if the kernel reports that the interface can currently transmit redirected multi-buffer frames.
pub(crate) fn supports_multi_buffer_tx(ifindex: u32) -> bool {
    matches!(has_xdp_feature(ifindex, NETDEV_XDP_ACT_NDO_XMIT_SG), Ok(Some(true)))
}

/// Returns the ID of the family, or `None` if the kernel lacks it. The family is built in, so its ID never changes.
fn family_id() -> io::Result<Option<u16>> {
    static ID: OnceLock<Option<u16>> = OnceLock::new();
    if let Some(id) = ID.get() {
        return Ok(*id);
    }
    let id: Option<u16> = match query_attribute(
        GENL_ID_CTRL,
        CTRL_CMD_GETFAMILY,
        CTRL_ATTR_FAMILY_NAME,
        b"netdev\0",
        CTRL_ATTR_FAMILY_ID,
    ) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        id => Some(id? as u16),
    };
    Ok(*ID.get_or_init(|| id))
}

fn has_xdp_feature(ifindex: u32, feature: u64) -> io::Result<Option<bool>> {
    let Some(family) = family_id()? else { return Ok(None) };
    let features = query_attribute(
        family,
        NETDEV_CMD_DEV_GET,
        NETDEV_A_DEV_IFINDEX,
        &ifindex.to_ne_bytes(),
        NETDEV_A_DEV_XDP_FEATURES,
    )?;
    Ok(Some(features & feature != 0))
}

/// Sends a request with one attribute, and returns the integer attribute `reply_attr` from the reply.
fn query_attribute(
    family: u16,
    command: u8,
    request_attr: u16,
    value: &[u8],
    reply_attr: u16,
) -> io::Result<u64> {
    let mut socket = Socket::new(NETLINK_GENERIC)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let attribute_len = NLA_HDRLEN + value.len();
    let total = NLMSG_HDRLEN + GENL_HDRLEN + attribute_len.next_multiple_of(4);
    let mut message = Vec::with_capacity(total);
    message.extend((total as u32).to_ne_bytes());
    message.extend(family.to_ne_bytes());
    message.extend(NLM_F_REQUEST.to_ne_bytes());
    // Sequence number and port id. Constants suffice, because the socket is used for only one request.
    message.extend([1, 0, 0, 0, 0, 0, 0, 0]);
    message.extend([command, 1, 0, 0]);
    message.extend((attribute_len as u16).to_ne_bytes());
    message.extend(request_attr.to_ne_bytes());
    message.extend(value);
    message.resize(total, 0);
    socket.send(&message, 0)?;
    let (reply, _) = socket.recv_from_full()?;
    parse_integer_attribute(&reply, reply_attr)
}

/// Returns the integer attribute `reply_attr` from a netlink reply, or the error that the reply carries.
fn parse_integer_attribute(reply: &[u8], reply_attr: u16) -> io::Result<u64> {
    let parse_error =
        || io::Error::new(io::ErrorKind::InvalidData, "cannot parse the kernel's netlink reply");
    let header = reply.first_chunk::<NLMSG_HDRLEN>().ok_or_else(parse_error)?;
    if u16::from_ne_bytes([header[4], header[5]]) == NLMSG_ERROR {
        let code = reply[NLMSG_HDRLEN..].first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
        return Err(io::Error::from_raw_os_error(code.abs()));
    }
    let mut rest = reply.get(NLMSG_HDRLEN + GENL_HDRLEN..).unwrap_or(&[]);
    while let Some([a, b, c, d]) = rest.first_chunk() {
        let length = usize::from(u16::from_ne_bytes([*a, *b]));
        let value = rest.get(NLA_HDRLEN..length).ok_or_else(parse_error)?;
        if u16::from_ne_bytes([*c, *d]) == reply_attr {
            let mut bytes = [0; 8];
            let destination = bytes.get_mut(..value.len()).ok_or_else(parse_error)?;
            destination.copy_from_slice(value);
            return Ok(u64::from_le_bytes(bytes));
        }
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or(&[]);
    }
    Err(parse_error())
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if an attribute is read from the wrong offset, or a truncated reply causes a panic.
    #[test]
    fn reply_parsing_stays_in_bounds() {
        let mut reply = vec![0; NLMSG_HDRLEN + GENL_HDRLEN];
        reply.extend([8, 0, 1, 0, 7, 0, 0, 0]);
        reply.extend([12, 0, 3, 0, 0x17, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(parse_integer_attribute(&reply, NETDEV_A_DEV_XDP_FEATURES).unwrap(), 0x17);
        assert_eq!(parse_integer_attribute(&reply, NETDEV_A_DEV_IFINDEX).unwrap(), 7);
        assert!(parse_integer_attribute(&reply, 9).is_err());
        for end in 0..reply.len() {
            assert!(parse_integer_attribute(&reply[..end], NETDEV_A_DEV_XDP_FEATURES).is_err(), "{end}");
        }
    }
}
