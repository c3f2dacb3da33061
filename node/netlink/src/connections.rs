//! The mirror's netlink connections and event debouncing.

use super::kernel::KernelRule;
use super::nexthop::{NexthopDumpConnection, NexthopEvents};
use super::rules;
use super::xfrm::XfrmConnection;
use crate::error::MirrorError;
use futures::TryStreamExt;
use rtnetlink::packet_core::NetlinkMessage;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::rule::RuleMessage;
use rtnetlink::sys::AsyncSocket;
use rtnetlink::{Handle, IpVersion, MulticastGroup};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum delay between the first event of a burst and rereading the tables.
const DEBOUNCE_MAX_DELAY: Duration = Duration::from_millis(10);
/// The tables are reread once no event has arrived for this long.
const DEBOUNCE_QUIET_PERIOD: Duration = Duration::from_millis(2);
/// Receive buffer of the event socket. An overflow triggers a full reread.
const EVENT_BUFFER_BYTES: usize = 4 << 20;

const EAFNOSUPPORT: i32 = 97;

/// The mirror's pending work: rereading the kernel's tables, or only publishing an update.
#[derive(Default)]
pub(super) struct PendingMirrorRefresh {
    pub(super) first_event_at: Option<Instant>,
    last_event_at: Option<Instant>,
    pub(super) needs_non_neighbour_tables_reread: bool,
    pub(super) needs_ipsec_reread: bool,
    pub(super) needs_full_reread: bool,
}

impl PendingMirrorRefresh {
    pub(super) fn schedule_after_event(&mut self, reread_tables: bool) {
        let now = Instant::now();
        self.first_event_at.get_or_insert(now);
        self.last_event_at = Some(now);
        self.needs_non_neighbour_tables_reread |= reread_tables;
    }

    /// Returns when the pending work is due, or `None` if there is none. A table reread waits for the burst
    /// of events to end. Without one, changes are due immediately, because packets may be waiting for a
    /// neighbour.
    pub(super) fn due_at(&self) -> Option<Instant> {
        if !self.needs_non_neighbour_tables_reread {
            return self.first_event_at;
        }
        Some((self.first_event_at? + DEBOUNCE_MAX_DELAY).min(self.last_event_at? + DEBOUNCE_QUIET_PERIOD))
    }
}

pub(super) async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

pub(super) type NetlinkEvents = futures::channel::mpsc::UnboundedReceiver<(
    NetlinkMessage<RouteNetlinkMessage>,
    rtnetlink::sys::SocketAddr,
)>;

/// The mirror's netlink connections.
pub(super) struct NetlinkConnections {
    /// Change notifications for links, addresses, routes, rules and neighbours.
    pub(super) events: NetlinkEvents,
    /// Change notifications for nexthop objects and interface settings.
    pub(super) nexthop_events: NexthopEvents,
    pub(super) dump_handle: Handle,
    pub(super) nexthop_dump_connection: NexthopDumpConnection,
    pub(super) xfrm: Option<XfrmConnection>,
    _tasks: tokio::task::JoinSet<()>,
}

/// Opens separate connections for events and for dumps, so that a dump never waits behind events and no event
/// is mistaken for a reply. Events queue in memory during the few milliseconds of a dump, and are otherwise
/// bounded by the socket buffer.
pub(super) fn open_netlink_connections() -> Result<NetlinkConnections, MirrorError> {
    const MULTICAST_GROUPS: [MulticastGroup; 10] = [
        MulticastGroup::Link,
        MulticastGroup::Neigh,
        MulticastGroup::Ipv4Ifaddr,
        MulticastGroup::Ipv6Ifaddr,
        MulticastGroup::Ipv4Route,
        MulticastGroup::Ipv6Route,
        MulticastGroup::Ipv4Mroute,
        MulticastGroup::Ipv6Mroute,
        MulticastGroup::Ipv4Rule,
        MulticastGroup::Ipv6Rule,
    ];
    let mut tasks = tokio::task::JoinSet::new();
    let (mut connection, _, events) = rtnetlink::new_multicast_connection(&MULTICAST_GROUPS)?;
    connection.socket_mut().socket_mut().set_rx_buf_sz(EVENT_BUFFER_BYTES)?;
    tasks.spawn(connection);
    let (connection, dump_handle, _) = rtnetlink::new_connection()?;
    tasks.spawn(connection);
    let (nexthop_dump_connection, nexthop_events) = NexthopDumpConnection::connect(&mut tasks)?;
    let xfrm = XfrmConnection::connect(&mut tasks)?;
    Ok(NetlinkConnections {
        events,
        nexthop_events,
        dump_handle,
        nexthop_dump_connection,
        xfrm,
        _tasks: tasks,
    })
}

/// Reads all routing rules in order, IPv4 first.
pub(super) async fn read_rules(dump_handle: &Handle) -> Result<Vec<KernelRule>, MirrorError> {
    let mut kernel_rules = Vec::new();
    for version in [IpVersion::V4, IpVersion::V6] {
        let request = dump_handle.rule().get(version.clone());
        let result: Result<Vec<RuleMessage>, _> = request.execute().try_collect().await;
        match result {
            Ok(messages) => kernel_rules.extend(messages.iter().filter_map(rules::parse_rule)),
            // A kernel without policy routing for this family has a single table.
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -EAFNOSUPPORT => {
                kernel_rules.push(rules::main_table_rule(&version));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(kernel_rules)
}
