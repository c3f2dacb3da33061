//! The mirror's netlink connections and event debouncing.

use super::kernel::KernelRule;
use super::nexthop::{Changes, NexthopQuery};
use super::rules;
use crate::nexthop::MirrorError;
use futures::TryStreamExt;
use rtnetlink::packet_core::NetlinkMessage;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::rule::RuleMessage;
use rtnetlink::sys::AsyncSocket;
use rtnetlink::{Handle, IpVersion, MulticastGroup};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum delay between the first event of a burst and rereading the tables.
const DEBOUNCE_MAX: Duration = Duration::from_millis(10);
/// The tables are reread once no event has arrived for this long.
const DEBOUNCE_QUIET: Duration = Duration::from_millis(2);
/// Receive buffer of the event socket. An overflow triggers a full reread.
const EVENT_BUFFER_BYTES: usize = 4 << 20;

const EAFNOSUPPORT: i32 = 97;

/// The mirror's pending work: rereading the kernel's tables, or only publishing an update.
#[derive(Default)]
pub(super) struct Pending {
    pub(super) first: Option<Instant>,
    last: Option<Instant>,
    pub(super) tables: bool,
    pub(super) everything: bool,
}

impl Pending {
    pub(super) fn note(&mut self, tables: bool) {
        let now = Instant::now();
        self.first.get_or_insert(now);
        self.last = Some(now);
        self.tables |= tables;
    }

    /// Returns when the pending work is due, or `None` if there is none. A table reread waits for the burst
    /// of events to end. Without one, changes are due immediately, because packets may be waiting for a
    /// neighbour.
    pub(super) fn due(&self) -> Option<Instant> {
        if !self.tables {
            return self.first;
        }
        Some((self.first? + DEBOUNCE_MAX).min(self.last? + DEBOUNCE_QUIET))
    }
}

pub(super) async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}

pub(super) type NetlinkEvents = futures::channel::mpsc::UnboundedReceiver<(
    NetlinkMessage<RouteNetlinkMessage>,
    rtnetlink::sys::SocketAddr,
)>;

/// The mirror's netlink connections.
pub(super) struct Connections {
    /// Change notifications for links, addresses, routes, rules and neighbours.
    pub(super) events: NetlinkEvents,
    /// Change notifications for nexthop objects and interface settings.
    pub(super) changes: Changes,
    pub(super) reader: Handle,
    pub(super) objects: NexthopQuery,
    _tasks: tokio::task::JoinSet<()>,
}

/// Opens separate connections for events and for dumps, so that a dump never waits behind events and no event
/// is mistaken for a reply. Events queue in memory during the few milliseconds of a dump, and are otherwise
/// bounded by the socket buffer.
pub(super) fn connect() -> Result<Connections, MirrorError> {
    const GROUPS: [MulticastGroup; 10] = [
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
    let (mut connection, _, events) = rtnetlink::new_multicast_connection(&GROUPS)?;
    connection.socket_mut().socket_mut().set_rx_buf_sz(EVENT_BUFFER_BYTES)?;
    tasks.spawn(connection);
    let (connection, reader, _) = rtnetlink::new_connection()?;
    tasks.spawn(connection);
    let (objects, changes) = NexthopQuery::connect(&mut tasks)?;
    Ok(Connections { events, changes, reader, objects, _tasks: tasks })
}

/// Reads all routing rules in order, IPv4 first.
pub(super) async fn read_rules(reader: &Handle) -> Result<Vec<KernelRule>, MirrorError> {
    let mut all = Vec::new();
    for version in [IpVersion::V4, IpVersion::V6] {
        let asked = reader.rule().get(version.clone());
        let read: Result<Vec<RuleMessage>, _> = asked.execute().try_collect().await;
        match read {
            Ok(messages) => all.extend(messages.iter().filter_map(rules::rule)),
            // A kernel without policy routing for this family has a single table.
            Err(rtnetlink::Error::NetlinkError(error)) if error.raw_code() == -EAFNOSUPPORT => {
                all.push(rules::main_only(&version));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(all)
}
