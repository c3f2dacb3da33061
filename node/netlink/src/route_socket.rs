//! Reads routes and nexthop objects from plain netlink sockets. `rtnetlink` would queue a million messages without
//! a limit, and does not support nexthop objects.

use super::nexthop::parse_nexthop_object;
use super::parse::parse_route;
use super::route_changes::RouteChange;
use super::route_store::KernelRoutes;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, Parseable,
};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{RouteMessage, RouteMessageBuffer};
use rtnetlink::sys::{AsyncSocket, Socket, SocketAddr, TokioSocket, protocols::NETLINK_ROUTE};
use rustix::io::Errno;
use std::io;

const RTM_SETLINK: u16 = 19;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_GETROUTE: u16 = 26;
const RTM_NEWRULE: u16 = 32;
const RTM_DELRULE: u16 = 33;
const RTM_NEWNEXTHOP: u16 = 104;
const RTM_DELNEXTHOP: u16 = 105;
const RTM_GETNEXTHOP: u16 = 106;
const RTA_TABLE: u16 = 15;
const NETLINK_HEADER_BYTES: usize = 16;
const LOOPBACK_IFINDEX: u32 = 1;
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
    socket.bind(&SocketAddr::new(
        0,
        groups.into_iter().fold(0, |mask, group| mask | 1 << (group as u32 - 1)),
    ))?;

    if rustix::net::sockopt::set_socket_recv_buffer_size_force(&socket, NOTIFICATION_BUFFER_BYTES).is_err() {
        socket.set_rx_buf_sz(NOTIFICATION_BUFFER_BYTES)?;
    }
    Ok(subscription)
}

/// Passes on the changes in a datagram. Returns true at the end of a reply.
pub(super) fn parse_datagram(mut rest: &[u8], mut handle: impl FnMut(RouteChange)) -> io::Result<bool> {
    while !rest.is_empty() {
        let message = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
        let payload: &[u8] = message.payload();
        match message.message_type() {
            NLMSG_DONE | NLMSG_ERROR => {
                let code: i32 = payload.first_chunk().map_or(0, |bytes| i32::from_ne_bytes(*bytes));
                return if code < 0 { Err(io::Error::from_raw_os_error(-code)) } else { Ok(true) };
            }
            kind => parse_change(kind, message.flags(), payload).into_iter().for_each(&mut handle),
        }
        rest = rest.get((message.length() as usize).next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(false)
}

fn parse_change(kind: u16, flags: u16, payload: &[u8]) -> Option<RouteChange> {
    let route = || {
        let message =
            RouteMessageBuffer::new_checked(&payload).and_then(|buffer| RouteMessage::parse(&buffer));
        parse_route(
            &message
                .inspect_err(|error| tracing::warn!(%error, "cannot decode a route of the kernel"))
                .ok()?,
        )
    };
    match kind {
        RTM_NEWROUTE => Some(RouteChange::New(route()?, flags)),
        RTM_NEWRULE | RTM_DELRULE => Some(RouteChange::Rules),
        RTM_DELROUTE => route().map(RouteChange::Deleted),
        RTM_NEWNEXTHOP | RTM_DELNEXTHOP => parse_nexthop_object(payload)
            .map(|(id, object)| RouteChange::Nexthop(id, (kind == RTM_NEWNEXTHOP).then_some(object))),
        _ => None,
    }
}

/// Reads the nexthop objects and the routes of one table, or of all. Blocks, for seconds with a full BGP table.
pub(super) fn dump(table: Option<u32>) -> io::Result<KernelRoutes> {
    let socket: Socket = Socket::new(NETLINK_ROUTE)?;
    socket.set_netlink_get_strict_chk(true)?;
    let mut routes: KernelRoutes = KernelRoutes::default();
    // The kernel announces the loss of a link or an address before it removes the routes, and a dump does not wait
    // for that. An empty change to a link does.
    let unchanged_link: Vec<u8> = [0, LOOPBACK_IFINDEX, 0, 0].map(u32::to_ne_bytes).concat();
    drop(request(&socket, RTM_SETLINK, NLM_F_ACK, &unchanged_link, |_| {}));
    let route_request = |family: AddressFamily| {
        let filter = table
            .map(|table| [&8u16.to_ne_bytes()[..], &RTA_TABLE.to_ne_bytes(), &table.to_ne_bytes()].concat());
        (RTM_GETROUTE, [vec![family.into()], vec![0; 11], filter.unwrap_or_default()].concat())
    };
    for (kind, payload) in [
        (RTM_GETNEXTHOP, vec![0; 8]),
        route_request(AddressFamily::Inet),
        route_request(AddressFamily::Inet6),
    ] {
        let is_v4: bool = payload[0] == u8::from(AddressFamily::Inet);
        let result = request(&socket, kind, NLM_F_DUMP, &payload, |change| match change {
            // A kernel without IPv6 answers with all other families.
            RouteChange::New(route, _) if route.prefix.addr().is_ipv4() == is_v4 => routes.push(route),
            RouteChange::Nexthop(id, Some(object)) => drop(routes.nexthop_objects.insert(id, object)),
            _ => {}
        });
        // The table may not exist, and nexthop objects need Linux 5.3.
        if !result
            .as_ref()
            .is_err_and(|error| matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::OPNOTSUPP)))
        {
            result?;
        }
    }
    Ok(routes)
}

fn request(
    socket: &Socket,
    kind: u16,
    flags: u16,
    payload: &[u8],
    mut handle: impl FnMut(RouteChange),
) -> io::Result<()> {
    let mut message = NetlinkBuffer::new([&[0; NETLINK_HEADER_BYTES], payload].concat());
    message.set_length((NETLINK_HEADER_BYTES + payload.len()) as u32);
    message.set_message_type(kind);
    message.set_flags(NLM_F_REQUEST | flags);
    socket.send(&message.into_inner(), 0)?;
    let mut buffer: Vec<u8> = Vec::with_capacity(DATAGRAM_BYTES_MAX);
    while !parse_datagram(&buffer, &mut handle)? {
        buffer.clear();
        socket.recv(&mut buffer, 0)?;
    }
    Ok(())
}
