//! Deletes entries of the kernel's connection tracking. A busy UDP flow would otherwise keep an outdated translation
//! for ever. These functions block, and act on the calling thread's network namespace.

use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NlasIterator,
};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType, netlink};
use std::io;
use std::net::{IpAddr, SocketAddr};
use tidegate_dataplane::addr::proto;

const IPCTNL_MSG_CT_GET: u16 = 0x0101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x0102;
const NETLINK_HEADER_BYTES: usize = 16;
/// A netfilter header that selects all address families.
const ALL_FAMILIES: [u8; 4] = [0; 4];
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;

/// The attribute types that lead to one end of a flow.
struct End {
    tuple: u16,
    ipv4: u16,
    ipv6: u16,
    port: u16,
}
const ORIGINAL_DESTINATION: End = End { tuple: 1, ipv4: 2, ipv6: 4, port: 3 };
const REPLY_SOURCE: End = End { tuple: 2, ipv4: 1, ipv6: 3, port: 2 };

pub fn forget_all_flows() -> io::Result<()> {
    request(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, &ALL_FAMILIES, &mut |_| Ok(()))
}

/// `is_outdated` gets each UDP flow's destination, before and after translation.
pub fn forget_udp_flows(is_outdated: impl Fn(SocketAddr, SocketAddr) -> bool) -> io::Result<()> {
    request(IPCTNL_MSG_CT_GET, NLM_F_DUMP, &ALL_FAMILIES, &mut |entry| {
        let ends = udp_address(entry, &ORIGINAL_DESTINATION).zip(udp_address(entry, &REPLY_SOURCE));
        if !ends.is_some_and(|(original, translated)| is_outdated(original, translated)) {
            return Ok(());
        }
        match request(IPCTNL_MSG_CT_DELETE, NLM_F_ACK, entry, &mut |_| Ok(())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    })
}

fn udp_address(entry: &[u8], end: &End) -> Option<SocketAddr> {
    let tuple: &[u8] = attribute(entry.get(ALL_FAMILIES.len()..)?, end.tuple)?;
    let (ip, transport) = (attribute(tuple, CTA_TUPLE_IP)?, attribute(tuple, CTA_TUPLE_PROTO)?);
    let address: IpAddr = match attribute(ip, end.ipv4) {
        Some(bytes) => IpAddr::from(*bytes.first_chunk::<4>()?),
        None => IpAddr::from(*attribute(ip, end.ipv6)?.first_chunk::<16>()?),
    };
    let port: u16 = u16::from_be_bytes(*attribute(transport, end.port)?.first_chunk()?);
    (attribute(transport, CTA_PROTO_NUM)? == [proto::UDP]).then_some(SocketAddr::new(address, port))
}

fn attribute(attributes: &[u8], kind: u16) -> Option<&[u8]> {
    let found = NlasIterator::new(attributes).map_while(Result::ok).find(|it| it.kind() == kind)?;
    let length: usize = found.length().into();
    found.into_inner().get(length - found.value_length()..length)
}

fn request(
    kind: u16,
    flags: u16,
    payload: &[u8],
    on_entry: &mut dyn FnMut(&[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let socket = rustix::net::socket(AddressFamily::NETLINK, SocketType::RAW, Some(netlink::NETFILTER))?;
    let mut message = NetlinkBuffer::new([&[0; NETLINK_HEADER_BYTES], payload].concat());
    message.set_length((NETLINK_HEADER_BYTES + payload.len()) as u32);
    message.set_message_type(kind);
    message.set_flags(NLM_F_REQUEST | flags);
    rustix::net::send(&socket, &message.into_inner(), SendFlags::empty())?;
    let mut buffer: Vec<u8> = vec![0; 32_768];
    loop {
        let (length, _) = rustix::net::recv(&socket, &mut buffer[..], RecvFlags::empty())?;
        let mut rest: &[u8] = &buffer[..length];
        while !rest.is_empty() {
            let answer = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
            if [NLMSG_DONE, NLMSG_ERROR].contains(&answer.message_type()) {
                return match answer.payload().first_chunk().map_or(0, |code| i32::from_ne_bytes(*code)) {
                    0 => Ok(()),
                    code => Err(io::Error::from_raw_os_error(-code)),
                };
            }
            on_entry(answer.payload())?;
            rest = &rest[answer.length() as usize..];
        }
    }
}
