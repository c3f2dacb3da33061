//! Which sessions an operator means: one filter for list, summary, clear and watch (J10, J11).
//!
//! A filter is asked in two steps, so that a walk over the table reads a session's cold lines only
//! when the hot one fits: [`SessionFilter::fits_outline`], then [`SessionFilter::fits_detail`].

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

/// Ports from `first` to `last`, both included.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PortFilter {
    /// Lowest port.
    pub first: u16,
    /// Highest port.
    pub last: u16,
}

impl PortFilter {
    fn holds(self, port: u16) -> bool {
        (self.first..=self.last).contains(&port)
    }
}

/// A number within bounds, both included; what is `None` is not asked.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Bounds {
    /// Smallest.
    pub min: Option<u64>,
    /// Largest.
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

/// Whose sessions are meant.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Whose {
    /// Anybody's.
    #[default]
    Anybodys,
    /// What this node owns, as it believes.
    Own,
    /// What this node (the view's `me`) owns as another one believes: so several nodes answer by one view.
    OwnBy(Arc<ClusterView>),
}

/// Whether sessions that a helper opened are meant (J10, J12).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Children {
    /// Like any other session.
    #[default]
    Included,
    /// Only they.
    Only,
    /// Only with their parents: a clear that ends a parent ends its children.
    WithParent,
    /// Not at all: a clear that ends a parent lets its children go on.
    LeftAlone,
}

/// What a session must be; what is `None` is not asked. All that is asked must hold. Addresses and
/// ports are those of the first direction, all before its translation or all behind it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SessionFilter {
    /// Just this session.
    pub id: Option<SessionId>,
    /// Upper-layer protocol number.
    pub protocol: Option<u8>,
    /// IPv4 (`true`) or IPv6.
    pub v4: Option<bool>,
    /// Source of the first direction.
    pub source: Option<IpNet>,
    /// Destination of the first direction.
    pub destination: Option<IpNet>,
    /// Source port of the first direction.
    pub source_port: Option<PortFilter>,
    /// Destination port of the first direction.
    pub destination_port: Option<PortFilter>,
    /// Either zone.
    pub zone: Option<ZoneId>,
    /// Derived state.
    pub state: Option<State>,
    /// Either wing comes in or leaves by this port.
    pub port: Option<PortId>,
    /// Any of these rules. An empty list matches nothing.
    pub rules: Option<Vec<RuleId>>,
    /// Any of these applications. An empty list matches nothing.
    pub applications: Option<Vec<AppId>>,
    /// Milliseconds since it was set up.
    pub duration_ms: Bounds,
    /// Milliseconds until it ages out; `never` is longer than any bound.
    pub remaining_ms: Bounds,
    /// Packets of both wings.
    pub packets: Bounds,
    /// Bytes of both wings.
    pub bytes: Bounds,
    /// Whether sessions that a helper opened are meant.
    pub children: Children,
    /// Whose they are. Not asked of events.
    pub whose: Whose,
}

/// What the first step of a filter asks about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Outline {
    /// First direction.
    pub tuple: Tuple,
    /// Ingress zone of each wing.
    pub zones: [ZoneId; 2],
    /// Derived state.
    pub state: State,
}

/// What the second step of a filter asks about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Detail {
    /// Identity.
    pub id: SessionId,
    /// Rule that permits it.
    pub rule: RuleId,
    /// Application that it matched as.
    pub application: AppId,
    /// Whether a helper opened it.
    pub is_child: bool,
    /// Every port that it is known to come in or leave by.
    pub ports: [Option<PortId>; 4],
    /// Milliseconds since it was set up.
    pub duration_ms: u64,
    /// Milliseconds until it ages out; `None` for `never`.
    pub remaining_ms: Option<u64>,
    /// Packets of both wings.
    pub packets: u64,
    /// Bytes of both wings.
    pub bytes: u64,
}

/// What a filter can ask of a packet that has no session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::engine) struct StrayPacket {
    /// `None`: it is not IP.
    pub(in crate::engine) tuple: Option<Tuple>,
    /// Where it comes from, and where it was to go if that is known.
    pub(in crate::engine) zones: [Option<ZoneId>; 2],
    pub(in crate::engine) ports: [Option<PortId>; 2],
    /// The rule that refused it, and as what.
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

/// What is not asked holds.
fn asked(wanted: Option<bool>) -> bool {
    wanted.unwrap_or(true)
}

impl SessionFilter {
    /// Whether everything that is asked of the outline holds.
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

    /// Whether a session may come to be meant, or cease to be, while it lives.
    pub fn changes_with_time(&self) -> bool {
        [self.duration_ms, self.remaining_ms, self.packets, self.bytes].iter().any(|b| b.is_asked())
    }

    /// Whether a packet without a session is meant: never by what only a session has.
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

    /// Whether anything beyond the outline is asked.
    pub fn needs_detail(&self) -> bool {
        self.id.is_some()
            || self.port.is_some()
            || self.rules.is_some()
            || self.applications.is_some()
            || self.children != Children::Included
            || self.changes_with_time()
    }

    /// Whether everything that is asked of the detail holds.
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
    /// Whether the session in a slot is one that the filter means.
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
        // A stream is found by each zone that it leads to, and by the rule that lets it in there (J13).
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

    /// The ports are looked up only when the filter asks for one.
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
