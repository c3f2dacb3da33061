//! Reads routes and nexthop objects from plain netlink sockets. `rtnetlink` would queue a million messages without
//! a limit, and does not support nexthop objects.

use super::nexthop::parse_nexthop_object;
use super::route_changes::RouteChange;
use super::route_parser::parse_route;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer};
use rtnetlink::sys::{AsyncSocket, Socket, SocketAddr, TokioSocket, protocols::NETLINK_ROUTE};
use std::io;

const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_NEWRULE: u16 = 32;
const RTM_DELRULE: u16 = 33;
const RTM_NEWNEXTHOP: u16 = 104;
const RTM_DELNEXTHOP: u16 = 105;
pub(super) const DATAGRAM_BYTES_MAX: usize = 64 << 10;
/// Enough for about 40,000 notifications. After an overflow, the routes are dumped.
const NOTIFICATION_BUFFER_BYTES: usize = 16 << 20;

pub(super) fn subscribe() -> io::Result<TokioSocket> {
    let groups = [
        MulticastGroup::Ipv4Route,
        MulticastGroup::Ipv6Route,
        MulticastGroup::Ipv4Rule,
        MulticastGroup::Ipv6Rule,
        MulticastGroup::Nexthop,
    ];
    let mut subscription: TokioSocket = TokioSocket::new(NETLINK_ROUTE)?;
    let socket: &mut Socket = subscription.socket_mut();
    join_groups(socket, &groups)?;
    if rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, NOTIFICATION_BUFFER_BYTES).is_err() {
        socket.set_rx_buf_sz(NOTIFICATION_BUFFER_BYTES)?;
    }
    Ok(subscription)
}

pub(super) fn join_groups(socket: &mut Socket, groups: &[MulticastGroup]) -> io::Result<()> {
    socket.bind(&SocketAddr::new(0, groups.iter().fold(0, |mask, group| mask | 1 << (*group as u32 - 1))))
}

/// Passes on the messages in a datagram. Returns true at the end of a reply.
pub(super) fn parse_datagram(
    mut rest: &[u8],
    mut handle: impl FnMut(&NetlinkBuffer<&[u8]>),
) -> io::Result<bool> {
    while !rest.is_empty() {
        let message = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
        let payload: &[u8] = message.payload();
        match message.message_type() {
            NLMSG_DONE | NLMSG_ERROR => {
                let code: i32 = payload.first_chunk().map_or(0, |bytes| i32::from_ne_bytes(*bytes));
                return if code < 0 { Err(io::Error::from_raw_os_error(-code)) } else { Ok(true) };
            }
            _ => handle(&message),
        }
        rest = rest.get((message.length() as usize).next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(false)
}

pub(super) fn parse_change(message: &NetlinkBuffer<&[u8]>) -> Option<RouteChange> {
    let (kind, payload): (u16, &[u8]) = (message.message_type(), message.payload());
    match kind {
        RTM_NEWROUTE => {
            parse_route(payload).map(|(route, lifetime)| RouteChange::New(route, message.flags(), lifetime))
        }
        RTM_NEWRULE | RTM_DELRULE => Some(RouteChange::Rules),
        RTM_DELROUTE => parse_route(payload).map(|(route, _)| RouteChange::Deleted(route)),
        RTM_NEWNEXTHOP | RTM_DELNEXTHOP => parse_nexthop_object(payload)
            .map(|(id, object)| RouteChange::Nexthop(id, (kind == RTM_NEWNEXTHOP).then_some(object))),
        _ => None,
    }
}
