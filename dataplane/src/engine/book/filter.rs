//! The session filter shared by the list, summary, clear and watch commands (J10, J11).
//!
//! Matching has two stages, [`SessionFilter::fits_outline`] and then [`SessionFilter::fits_detail`], so that
//! a table scan reads a session's cold cache lines only if its hot cache line matches.

use crate::addr::{Addr, Tuple};
use crate::engine::Book;
use crate::names::{AppId, RuleId, ZoneId};
use crate::route::PortId;
use crate::session::State;
use crate::session::owner::ClusterView;
use crate::session::record::{SessionId, mark};
use crate::table::SlotId;
use crate::time::Now;
use ipnet::IpNet;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_rules::Judgement;

/// An inclusive range of transport-layer ports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PortFilter {
    pub first: u16,
    pub last: u16,
}

impl PortFilter {
    fn holds(self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }
}

/// An inclusive numeric range. A bound of `None` is not checked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Bounds {
    pub min: Option<u64>,
    pub max: Option<u64>,
}

impl Bounds {
    fn is_asked(self) -> bool {
        self.min.is_some() || self.max.is_some()
    }

    fn holds(self, n: u64) -> bool {
        self.min.is_none_or(|min| min <= n) && self.max.is_none_or(|max| n <= max)
    }
}

/// Selects sessions by owner.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Whose {
    /// Sessions of any owner.
    #[default]
    Anybodys,
    /// Sessions that this node owns according to its own cluster view.
    Own,
    /// Sessions that this node (the view's `me`) owns according to another node's cluster view. This lets
    /// several nodes answer a query from the same view.
    OwnBy(Arc<ClusterView>),
}

/// Specifies how a filter treats child sessions: FTP data connections that the ALG admitted for a parent
/// control session (J10, J12).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Children {
    /// Children match like any other session.
    #[default]
    Included,
    /// Only children match.
    Only,
    /// Children do not match, but clearing a parent also ends its children.
    WithParent,
    /// Children do not match, and clearing a parent leaves its children running.
    LeftAlone,
}

/// Criteria for selecting sessions. A session must meet all criteria, and `None` matches anything. Addresses
/// and ports refer to the original direction, and must match either all before NAT or all after NAT.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SessionFilter {
    pub id: Option<SessionId>,
    /// Upper-layer protocol number.
    pub protocol: Option<u8>,
    /// `true` selects IPv4 and `false` selects IPv6.
    pub v4: Option<bool>,
    pub source: Option<IpNet>,
    pub destination: Option<IpNet>,
    pub source_port: Option<PortFilter>,
    pub destination_port: Option<PortFilter>,
    /// Matches the source zone or the destination zone.
    pub zone: Option<ZoneId>,
    pub state: Option<State>,
    /// Matches the ingress or egress interface of either direction.
    pub port: Option<PortId>,
    /// Matches any of these rules. An empty list matches nothing.
    pub rules: Option<Vec<RuleId>>,
    /// Matches any of these applications. An empty list matches nothing.
    pub applications: Option<Vec<AppId>>,
    /// Time since the session was created.
    pub duration_ms: Bounds,
    /// Time until the session expires. The timeout `never` counts as `u64::MAX`.
    pub remaining_ms: Bounds,
    /// Total packets in both directions.
    pub packets: Bounds,
    /// Total bytes in both directions.
    pub bytes: Bounds,
    pub children: Children,
    /// Selects by session owner. Ignored when filtering events.
    pub whose: Whose,
}

/// The session fields that the first stage of a filter checks. They are all in the session's hot cache line.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Outline {
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// Ingress zone of each direction.
    pub zones: [ZoneId; 2],
    pub state: State,
}

/// The session fields that the second stage of a filter checks. They require the session's cold cache lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Detail {
    pub id: SessionId,
    /// The rule that permits the session.
    pub rule: RuleId,
    /// The application that the session matched.
    pub application: AppId,
    /// True if the FTP ALG opened the session.
    pub is_child: bool,
    /// The known ingress and egress interfaces of both directions.
    pub ports: [Option<PortId>; 4],
    /// Time since the session was created.
    pub duration_ms: u64,
    /// Time until the session expires, or `None` for the timeout `never`.
    pub remaining_ms: Option<u64>,
    /// Total packets in both directions.
    pub packets: u64,
    /// Total bytes in both directions.
    pub bytes: u64,
}

/// The fields that a filter can check on a packet that has no session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct StrayPacket {
    /// `None` for a non-IP packet.
    pub(in crate::engine) tuple: Option<Tuple>,
    /// Source and destination zone, if known.
    pub(in crate::engine) zones: [Option<ZoneId>; 2],
    pub(in crate::engine) ports: [Option<PortId>; 2],
    /// The rule that denied the packet. `application` is the application that the packet matched.
    pub(in crate::engine) rule: Option<RuleId>,
    pub(in crate::engine) application: Option<AppId>,
}

fn within(net: &IpNet, addr: Addr) -> bool {
    match (net, addr.to_ip()) {
        (IpNet::V4(n), IpAddr::V4(a)) => n.contains(&a),
        (IpNet::V6(n), IpAddr::V6(a)) => n.contains(&a),
        _ => false,
    }
}

/// Returns the result of an optional check. An unset criterion (`None`) passes.
fn asked(wanted: Option<bool>) -> bool {
    wanted.unwrap_or(true)
}

impl SessionFilter {
    /// Returns true if the session meets all first-stage criteria: tuple, state and zone.
    pub fn fits_outline(&self, o: &Outline) -> bool {
        self.fits_tuple(&o.tuple)
            && asked(self.state.map(|s| s == o.state))
            && asked(self.zone.map(|z| o.zones.contains(&z)))
    }

    fn fits_tuple(&self, t: &Tuple) -> bool {
        asked(self.protocol.map(|p| p == t.protocol))
            && asked(self.v4.map(|v4| v4 == t.src.is_v4()))
            && asked(self.source.as_ref().map(|n| within(n, t.src)))
            && asked(self.destination.as_ref().map(|n| within(n, t.dst)))
            && asked(self.source_port.map(|r| r.holds(t.src_port)))
            && asked(self.destination_port.map(|r| r.holds(t.dst_port)))
    }

    /// Returns true if the filter checks times or counters, so that a session can start or stop matching
    /// during its lifetime.
    pub fn changes_with_time(&self) -> bool {
        [self.duration_ms, self.remaining_ms, self.packets, self.bytes].iter().any(|b| b.is_asked())
    }

    /// Returns true if the filter matches a packet that has no session. A filter on any session-only field
    /// never matches.
    pub(in crate::engine) fn fits_stray(&self, p: &StrayPacket) -> bool {
        let asks_session = self.id.is_some() || self.state.is_some() || self.children == Children::Only;
        let asks_ends = self.source.is_some() || self.destination.is_some() || self.v4.is_some();
        let asks_service = self.protocol.is_some() || self.source_port.or(self.destination_port).is_some();
        !asks_session
            && !self.changes_with_time()
            && p.tuple.map_or(!asks_ends && !asks_service, |tuple| self.fits_tuple(&tuple))
            && asked(self.zone.map(|z| p.zones.contains(&Some(z))))
            && asked(self.port.map(|port| p.ports.contains(&Some(port))))
            && asked(self.rules.as_ref().map(|r| p.rule.is_some_and(|rule| r.contains(&rule))))
            && asked(self.applications.as_ref().map(|a| p.application.is_some_and(|app| a.contains(&app))))
    }

    /// Returns true if the filter has second-stage criteria.
    pub fn needs_detail(&self) -> bool {
        self.id.is_some()
            || self.port.is_some()
            || self.rules.is_some()
            || self.applications.is_some()
            || self.children != Children::Included
            || self.changes_with_time()
    }

    /// Returns true if the session meets all second-stage criteria.
    pub fn fits_detail(&self, d: &Detail) -> bool {
        asked(self.id.map(|id| id == d.id))
            && asked(self.port.map(|p| d.ports.contains(&Some(p))))
            && asked(self.rules.as_ref().map(|r| r.contains(&d.rule)))
            && asked(self.applications.as_ref().map(|a| a.contains(&d.application)))
            && match self.children {
                Children::Included => true,
                Children::Only => d.is_child,
                Children::WithParent | Children::LeftAlone => !d.is_child,
            }
            && self.duration_ms.holds(d.duration_ms)
            && self.remaining_ms.holds(d.remaining_ms.unwrap_or(u64::MAX))
            && self.packets.holds(d.packets)
            && self.bytes.holds(d.bytes)
    }
}

impl Book {
    /// Returns true if the session in `slot` matches the filter.
    pub(in crate::engine) fn matches(&self, slot: SlotId, f: &SessionFilter, now: Now) -> bool {
        let hot = self.sessions.hot(slot);
        let outline = Outline {
            tuple: self.sessions.first_tuple(slot),
            zones: hot.zone,
            state: State::from_u8(hot.state),
        };
        let fits = |outline: &Outline, leaf: Option<&Judgement>| {
            let detail = || Detail {
                rule: leaf.and_then(|leaf| leaf.rule).unwrap_or(self.sessions.cold(slot).rule),
                application: leaf.map_or(self.sessions.cold(slot).application, |leaf| leaf.application),
                ..self.detail(slot, f, now)
            };
            f.fits_outline(outline)
                && self.is_of(slot, &f.whose)
                && (!f.needs_detail() || f.fits_detail(&detail()))
        };
        // A multicast stream matches on each of its egress zones, together with the rule that permits the
        // stream into that zone (J13).
        let leads_to =
            |to, leaf: &Judgement| fits(&Outline { zones: [outline.zones[0], to], ..outline }, Some(leaf));
        let translated =
            || self.outside_ends(slot).is_some_and(|tuple| fits(&Outline { tuple, ..outline }, None));
        fits(&outline, None) || translated() || self.any_leaf(slot, leads_to)
    }

    fn is_of(&self, slot: SlotId, whose: &Whose) -> bool {
        match whose {
            Whose::Anybodys => true,
            Whose::Own => self.is_mine(slot),
            Whose::OwnBy(view) => view.is_mine(self.sessions.cold(slot).id()),
        }
    }

    /// Collects the second-stage fields. Resolves the interfaces only if the filter specifies one.
    fn detail(&self, slot: SlotId, f: &SessionFilter, now: Now) -> Detail {
        let (_, cold) = self.sessions.as_seen(slot);
        let (packets, bytes) = self.others(slot);
        let mut ports = if f.port.is_some() { self.ports_of(slot) } else { [None; 4] };
        ports[2] = self.leaf_named(slot, f.port).or(ports[2]);
        Detail {
            id: cold.id(),
            rule: cold.rule,
            application: cold.application,
            is_child: cold.marks & mark::CHILD != 0,
            ports,
            duration_ms: cold.age_ms(now),
            remaining_ms: self.remaining_ms(slot, now),
            packets: cold.packets.iter().chain(&packets).fold(0, |sum, n| sum.saturating_add(*n)),
            bytes: cold.bytes.iter().chain(&bytes).fold(0, |sum, n| sum.saturating_add(*n)),
        }
    }
}
