//! Counts the kernel's tracked TCP connections by state, with a netlink dump.

use std::io::{Read, Write};

use socket2::{Domain, Protocol, Socket, Type};

use crate::LabError;

const AF_NETLINK: i32 = 16;
const NETLINK_NETFILTER: i32 = 12;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// `IPCTNL_MSG_CT_GET` in the subsystem `NFNL_SUBSYS_CTNETLINK`.
const GET_CONNECTIONS: u16 = 0x0101;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP_FLAGS: u16 = 0x0301;
/// The length of `nlmsghdr` and `nfgenmsg` together.
const HEADER_BYTES: usize = 20;
/// The bits of an attribute's type that are not flags.
const ATTRIBUTE_TYPE_MASK: u16 = 0x3fff;
/// The nested attributes `CTA_PROTOINFO`, `CTA_PROTOINFO_TCP` and `CTA_PROTOINFO_TCP_STATE`.
const TCP_STATE_PATH: [u16; 3] = [4, 1, 1];
const TCP_CONNTRACK_TIME_WAIT: u8 = 7;
/// The size of the receive buffer. The kernel's dump datagrams have at most 32 KiB.
const BUFFER_BYTES: usize = 64 * 1024;

/// The numbers of TCP connections in a conntrack table.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TcpEntries {
    pub(super) total: u64,
    pub(super) time_wait: u64,
}

impl TcpEntries {
    /// Counts the entries of the calling thread's namespace.
    pub(super) fn dump() -> Result<TcpEntries, LabError> {
        TcpEntries::request_dump().map_err(|source| LabError::system("dump the conntrack table", source))
    }

    fn request_dump() -> std::io::Result<TcpEntries> {
        let mut socket: Socket =
            Socket::new(Domain::from(AF_NETLINK), Type::RAW, Some(Protocol::from(NETLINK_NETFILTER)))?;
        socket.write_all(&build_message(GET_CONNECTIONS, DUMP_FLAGS, &[]))?;
        let (mut entries, mut buffer): (TcpEntries, Vec<u8>) = (TcpEntries::default(), vec![0; BUFFER_BYTES]);
        loop {
            let length: usize = socket.read(&mut buffer)?;
            if entries.add_datagram(&buffer[..length])? {
                return Ok(entries);
            }
        }
    }

    /// Counts the entries in a datagram of the dump. Returns true if the datagram ends the dump.
    fn add_datagram(&mut self, mut datagram: &[u8]) -> std::io::Result<bool> {
        while let Some(header) = datagram.first_chunk::<HEADER_BYTES>() {
            match u16::from_ne_bytes([header[4], header[5]]) {
                NLMSG_DONE => return Ok(true),
                NLMSG_ERROR => {
                    let code: i32 = i32::from_ne_bytes([header[16], header[17], header[18], header[19]]);
                    return Err(std::io::Error::from_raw_os_error(-code));
                }
                _ => {}
            }
            let length: usize = u32::from_ne_bytes([header[0], header[1], header[2], header[3]]) as usize;
            let attributes: &[u8] =
                datagram.get(HEADER_BYTES..length).ok_or(std::io::ErrorKind::InvalidData)?;
            if let Some([state]) = TCP_STATE_PATH.into_iter().try_fold(attributes, find_attribute) {
                self.total += 1;
                self.time_wait += u64::from(*state == TCP_CONNTRACK_TIME_WAIT);
            }
            datagram = datagram.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
        Ok(false)
    }
}

/// Returns a netfilter netlink message for all address families.
fn build_message(kind: u16, flags: u16, attributes: &[u8]) -> Vec<u8> {
    let mut message: Vec<u8> = ((HEADER_BYTES + attributes.len()) as u32).to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend(flags.to_ne_bytes());
    message.resize(HEADER_BYTES, 0);
    message.extend(attributes);
    message
}

/// Returns the value of the first netlink attribute of type `kind`.
fn find_attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let header: &[u8; 4] = attributes.first_chunk()?;
        let length: usize = u16::from_ne_bytes([header[0], header[1]]).into();
        let value: &[u8] = attributes.get(header.len()..length)?;
        if u16::from_ne_bytes([header[2], header[3]]) & ATTRIBUTE_TYPE_MASK == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let mut bytes = [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    fn tcp_entry(state: u8) -> Vec<u8> {
        let protocol_info = attribute(0x8004, &attribute(0x8001, &attribute(1, &[state])));
        build_message(0x0100, 2, &[attribute(3, &[7]), protocol_info].concat())
    }

    #[test]
    fn counts_tcp_entries_by_state() {
        let udp_entry = build_message(0x0100, 2, &attribute(3, &[7]));
        let mut entries = TcpEntries::default();
        assert!(!entries.add_datagram(&[tcp_entry(7), udp_entry, tcp_entry(3)].concat()).unwrap());
        assert!(entries.add_datagram(&[tcp_entry(7), build_message(NLMSG_DONE, 2, &[])].concat()).unwrap());
        assert_eq!(entries, TcpEntries { total: 3, time_wait: 2 });
    }

    #[test]
    fn error_or_truncation_fails_dump() {
        assert!(TcpEntries::default().add_datagram(&build_message(NLMSG_ERROR, 0, &[])).is_err());
        assert!(TcpEntries::default().add_datagram(&tcp_entry(7)[..24]).is_err());
    }
}
