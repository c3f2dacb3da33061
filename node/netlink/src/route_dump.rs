//! Dumps routes, rules and nexthop objects. These functions block, for seconds with a full BGP table.

use super::dump_gaps::{GapFinder, Gaps, Position};
use super::kernel_route::RT_TABLE_MAIN;
use super::route_changes::RouteChange;
use super::route_parser::{RTA_TABLE, parse_without_metrics};
use super::route_socket::{join_groups, parse_change, parse_datagram};
use super::route_store::KernelRoutes;
use rtnetlink::MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv6Ifaddr, Ipv6Route, Link, Nexthop};
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::sys::{Socket, protocols::NETLINK_ROUTE};
use rustix::io::Errno;
use std::io;
use tokio::time::Instant;

const RTM_SETLINK: u16 = 19;
const RTM_GETROUTE: u16 = 26;
const RTM_GETRULE: u16 = 34;
const RTM_GETNEXTHOP: u16 = 106;
const NETLINK_HEADER_BYTES: usize = 16;
const LOOPBACK_IFINDEX: u32 = 1;
/// The kernel adapts its datagrams to the reader's buffer. Successive dumps take turns with these sizes, so that
/// their gaps differ.
const DATAGRAM_BYTES: [usize; 5] = [32_000, 29_300, 26_900, 30_700, 24_100];

#[derive(Default)]
pub(super) struct RouteDump {
    pub(super) routes: KernelRoutes,
    pub(super) gaps: Gaps,
    pub(super) earliest_expiry: Option<Instant>,
}

/// Reads the nexthop objects and the routes of one table, or of all. `attempt` selects the size of the datagrams.
pub(super) fn dump(table: Option<u32>, attempt: usize) -> io::Result<RouteDump> {
    let (mut socket, mut dump) = (DumpSocket::open(attempt)?, RouteDump::default());
    socket.wait_for_link_changes();
    socket.request(RTM_GETNEXTHOP, NLM_F_DUMP, &[0; 8], |message, _| {
        if let Some(RouteChange::Nexthop(id, Some(object))) = parse_change(message) {
            dump.routes.nexthop_objects.insert(id, object);
        }
    })?;
    for (family, routes, addresses) in
        [(AddressFamily::Inet, Ipv4Route, Ipv4Ifaddr), (AddressFamily::Inet6, Ipv6Route, Ipv6Ifaddr)]
    {
        let mut changes: Socket = Socket::new(NETLINK_ROUTE)?;
        join_groups(&mut changes, &[routes, addresses, Link, Nexthop])?;
        changes.set_non_blocking(true)?;
        socket.wait_for_link_changes();
        let mut finder = GapFinder::default();
        socket.request_routes(family, table, |message, datagram| {
            if let Some(RouteChange::New(route, _, lifetime)) = parse_change(message)
                && finder.advance(Position::new(route.table, route.prefix), datagram)
            {
                dump.earliest_expiry =
                    lifetime.map(|it| Instant::now() + it).into_iter().chain(dump.earliest_expiry).min();
                dump.routes.push(route);
            }
        })?;
        socket.wait_for_link_changes();
        let was_undisturbed: bool =
            changes.recv_from_full().is_err_and(|it| it.kind() == io::ErrorKind::WouldBlock);
        if !was_undisturbed {
            dump.gaps.add(finder.gaps);
        }
    }
    Ok(dump)
}

/// Returns the main table's routes as messages of the netlink library, without metrics such as `mtu` or `congctl`.
pub fn read_main_routes(family: AddressFamily) -> io::Result<Vec<RouteMessage>> {
    let mut routes: Vec<RouteMessage> = Vec::new();
    DumpSocket::open(0)?.request_routes(family, Some(RT_TABLE_MAIN), |message, _| {
        routes.extend(parse_without_metrics(message.payload()))
    })?;
    Ok(routes)
}

/// Passes on the payload of each routing rule.
pub(super) fn for_each_rule(family: AddressFamily, mut handle: impl FnMut(&[u8])) -> io::Result<()> {
    let header: Vec<u8> = [vec![family.into()], vec![0; 11]].concat();
    DumpSocket::open(0)?.request(RTM_GETRULE, NLM_F_DUMP, &header, |message, _| handle(message.payload()))
}

struct DumpSocket {
    socket: Socket,
    buffer: Vec<u8>,
}

impl DumpSocket {
    fn open(attempt: usize) -> io::Result<DumpSocket> {
        let socket: Socket = Socket::new(NETLINK_ROUTE)?;
        socket.set_netlink_get_strict_chk(true)?;
        Ok(DumpSocket { socket, buffer: Vec::with_capacity(DATAGRAM_BYTES[attempt % DATAGRAM_BYTES.len()]) })
    }

    /// The kernel announces the loss of a link or an address and removes its routes in two steps, and a dump can
    /// run between them. An empty change to a link waits for both.
    fn wait_for_link_changes(&mut self) {
        let unchanged_link: Vec<u8> = [0, LOOPBACK_IFINDEX, 0, 0].map(u32::to_ne_bytes).concat();
        drop(self.request(RTM_SETLINK, NLM_F_ACK, &unchanged_link, |_, _| {}));
    }

    fn request_routes(
        &mut self,
        family: AddressFamily,
        table: Option<u32>,
        mut handle: impl FnMut(&NetlinkBuffer<&[u8]>, usize),
    ) -> io::Result<()> {
        let filter = table
            .map(|table| [&8u16.to_ne_bytes()[..], &RTA_TABLE.to_ne_bytes(), &table.to_ne_bytes()].concat());
        let payload: Vec<u8> = [vec![family.into()], vec![0; 11], filter.unwrap_or_default()].concat();
        self.request(RTM_GETROUTE, NLM_F_DUMP, &payload, |message, datagram| {
            // A kernel without IPv6 answers with all other families.
            if message.payload().first() == payload.first() {
                handle(message, datagram);
            }
        })
    }

    /// Passes on each message of the reply, with the number of its datagram.
    fn request(
        &mut self,
        kind: u16,
        flags: u16,
        payload: &[u8],
        mut handle: impl FnMut(&NetlinkBuffer<&[u8]>, usize),
    ) -> io::Result<()> {
        let mut message = NetlinkBuffer::new([&[0; NETLINK_HEADER_BYTES], payload].concat());
        message.set_length((NETLINK_HEADER_BYTES + payload.len()) as u32);
        message.set_message_type(kind);
        message.set_flags(NLM_F_REQUEST | flags);
        self.socket.send(&message.into_inner(), 0)?;
        for datagram in 0.. {
            self.buffer.clear();
            self.socket.recv(&mut self.buffer, 0)?;
            match parse_datagram(&self.buffer, |message| handle(message, datagram)) {
                Ok(false) => {}
                // The table may not exist, and nexthop objects need Linux 5.3.
                Err(error)
                    if !matches!(Errno::from_io_error(&error), Some(Errno::NOENT | Errno::OPNOTSUPP)) =>
                {
                    return Err(error);
                }
                _ => break,
            }
        }
        Ok(())
    }
}
