//! Queries an interface's XDP features through the generic netlink family `netdev` (Linux 6.3).

use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_GENERIC};
use std::io;

const REQUEST: u16 = 1;
const ERROR: u16 = 2;
/// `GENL_ID_CTRL`, the family that resolves family names to ids.
const CONTROL: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
/// `NETDEV_CMD_DEV_GET` and its attributes, from <linux/netdev.h>.
const GET_DEVICE: u8 = 1;
const IFINDEX: u16 = 1;
const XDP_FEATURES: u16 = 3;
/// `NETDEV_XDP_ACT_NDO_XMIT`: the interface can transmit XDP-redirected frames.
const SENDS: u64 = 4;
const MESSAGE_HEADER: usize = 16;
const GENERIC_HEADER: usize = 4;
const ATTRIBUTE_HEADER: usize = 4;

/// Returns whether the interface can currently transmit XDP-redirected frames, or `None` if the kernel cannot
/// report it.
pub(crate) fn takes_frames(ifindex: u32) -> io::Result<Option<bool>> {
    let family = match ask(CONTROL, GET_FAMILY, FAMILY_NAME, b"netdev\0", FAMILY_ID) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        family => family?,
    };
    let features = ask(family as u16, GET_DEVICE, IFINDEX, &ifindex.to_ne_bytes(), XDP_FEATURES)?;
    Ok(Some(features & SENDS != 0))
}

/// Sends a request with one attribute, and returns the integer attribute `wanted` from the reply.
fn ask(family: u16, command: u8, key: u16, value: &[u8], wanted: u16) -> io::Result<u64> {
    let mut socket = Socket::new(NETLINK_GENERIC)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    let attribute = ATTRIBUTE_HEADER + value.len();
    let total = MESSAGE_HEADER + GENERIC_HEADER + attribute.next_multiple_of(4);
    let mut message = Vec::with_capacity(total);
    message.extend((total as u32).to_ne_bytes());
    message.extend(family.to_ne_bytes());
    message.extend(REQUEST.to_ne_bytes());
    // Sequence number and port id. Constants suffice, because the socket is used for only one request.
    message.extend([1, 0, 0, 0, 0, 0, 0, 0]);
    message.extend([command, 1, 0, 0]);
    message.extend((attribute as u16).to_ne_bytes());
    message.extend(key.to_ne_bytes());
    message.extend(value);
    message.resize(total, 0);
    socket.send(&message, 0)?;
    let (answer, _) = socket.recv_from_full()?;
    number(&answer, wanted)
}

/// Returns the integer attribute `wanted` from a netlink reply, or the error that the reply carries.
fn number(answer: &[u8], wanted: u16) -> io::Result<u64> {
    let short = || io::Error::new(io::ErrorKind::InvalidData, "cannot parse the kernel's netlink reply");
    let header = answer.first_chunk::<MESSAGE_HEADER>().ok_or_else(short)?;
    if u16::from_ne_bytes([header[4], header[5]]) == ERROR {
        let code = answer[MESSAGE_HEADER..].first_chunk().map_or(0, |code| i32::from_ne_bytes(*code));
        return Err(io::Error::from_raw_os_error(code.abs()));
    }
    let mut rest = answer.get(MESSAGE_HEADER + GENERIC_HEADER..).unwrap_or(&[]);
    while let Some([a, b, c, d]) = rest.first_chunk() {
        let length = usize::from(u16::from_ne_bytes([*a, *b]));
        let value = rest.get(ATTRIBUTE_HEADER..length).ok_or_else(short)?;
        if u16::from_ne_bytes([*c, *d]) == wanted {
            let mut bytes = [0; 8];
            let into = bytes.get_mut(..value.len()).ok_or_else(short)?;
            into.copy_from_slice(value);
            return Ok(u64::from_le_bytes(bytes));
        }
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or(&[]);
    }
    Err(short())
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if an attribute is read from the wrong offset, or a truncated reply causes a panic.
    #[test]
    fn an_answer_is_read_to_its_end_and_no_further() {
        let mut answer = vec![0; MESSAGE_HEADER + GENERIC_HEADER];
        answer.extend([8, 0, 1, 0, 7, 0, 0, 0]);
        answer.extend([12, 0, 3, 0, 0x17, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(number(&answer, XDP_FEATURES).unwrap(), 0x17);
        assert_eq!(number(&answer, IFINDEX).unwrap(), 7);
        assert!(number(&answer, 9).is_err());
        for end in 0..answer.len() {
            assert!(number(&answer[..end], XDP_FEATURES).is_err(), "{end}");
        }
    }
}
