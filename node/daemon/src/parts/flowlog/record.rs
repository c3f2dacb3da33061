//! Converts engine events to records with names and wall-clock times.

use crate::parts::view::{NamesView, protocol_name, shown_port};
use std::time::{Duration, SystemTime};
use tidegate_api::{FlowRecord, WatchLine};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{Happened, RefusedFlow, SessionEvent};
use tidegate_dataplane::names::AppId;
use tidegate_dataplane::session::copy::TranslatedEnds;
use tidegate_dataplane::time::{Now, Started};

/// Converts engine timestamps to wall-clock time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WallClock {
    /// The origin of the engines' clock.
    pub(crate) start: Started,
}

impl WallClock {
    /// Converts `at` by subtracting its age from the current wall-clock time.
    pub(super) fn wall(self, at: Now) -> SystemTime {
        let since = self.start.reading().since(at);
        let now = SystemTime::now();
        now.checked_sub(Duration::from_millis(since)).unwrap_or(now)
    }
}

fn rfc3339(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

/// Builds a record from the original tuple and whichever endpoints NAT translates.
fn flow(names: &NamesView, tuple: &Tuple, outside: Option<TranslatedEnds>, at: SystemTime) -> FlowRecord {
    let outside = outside.map(|ends| ends.tuple(tuple.protocol));
    let source = outside.filter(|outside| (outside.src, outside.src_port) != (tuple.src, tuple.src_port));
    let destination =
        outside.filter(|outside| (outside.dst, outside.dst_port) != (tuple.dst, tuple.dst_port));
    FlowRecord {
        nat_source: source.map(|outside| outside.src.to_string()),
        nat_source_port: source.map(|outside| outside.src_port),
        nat_destination: destination.map(|outside| outside.dst.to_string()),
        nat_destination_port: destination.and_then(|outside| shown_port(&outside, outside.dst_port)),
        time: rfc3339(at),
        node: names.node.clone(),
        protocol: protocol_name(tuple.protocol),
        protocol_number: tuple.protocol,
        source: tuple.src.to_string(),
        source_port: shown_port(tuple, tuple.src_port),
        destination: tuple.dst.to_string(),
        destination_port: shown_port(tuple, tuple.dst_port),
        ..FlowRecord::default()
    }
}

fn application(names: &NamesView, id: AppId) -> Option<String> {
    (id != AppId(0)).then(|| names.names.application_name(id).to_owned())
}

/// Builds the record for a session event.
pub(crate) fn session(e: &SessionEvent, names: &NamesView, clock: WallClock) -> FlowRecord {
    let at = clock.wall(e.at);
    let lived = Duration::from_millis(e.at.since(e.created));
    FlowRecord {
        id: Some(e.id.to_string()),
        state: Some(e.state.name().to_owned()),
        previous_state: match e.what {
            Happened::Changed { from } => Some(from.name().to_owned()),
            _ => None,
        },
        reason: match e.what {
            Happened::Ended(reason) => Some(reason.name().to_owned()),
            _ => None,
        },
        from_zone: names.names.zone_name(e.zones[0]).to_owned(),
        to_zone: names.names.zone_name(e.zones[1]).to_owned(),
        ingress_port: names.port(e.ports[0]),
        egress_port: names.port(e.ports[1]),
        policy: names.names.rule_name(e.rule).to_owned(),
        application: application(names, e.application),
        revision: Some(e.revision),
        started_at: Some(rfc3339(at.checked_sub(lived).unwrap_or(at))),
        duration_s: Some(lived.as_millis() as f64 / 1000.0),
        packets: e.packets[0],
        bytes: e.bytes[0],
        reply_packets: e.packets[1],
        reply_bytes: e.bytes[1],
        ..flow(names, &e.tuple, e.outside, at)
    }
}

/// Builds the record for a refused flow.
pub(crate) fn refused(e: &RefusedFlow, names: &NamesView, clock: WallClock) -> FlowRecord {
    FlowRecord {
        from_zone: names.names.zone_name(e.zones[0]).to_owned(),
        to_zone: names.names.zone_name(e.zones[1]).to_owned(),
        ingress_port: names.port(e.ports[0]),
        egress_port: names.port(e.ports[1]),
        policy: e.rule.map_or("default", |r| names.names.rule_name(r)).to_owned(),
        application: application(names, e.application),
        packets: 1,
        bytes: e.bytes.into(),
        ..flow(names, &e.tuple, e.outside, clock.wall(e.at))
    }
}

/// Builds a line of `session watch` output.
pub(crate) fn watch_line(e: &SessionEvent, names: &NamesView, clock: WallClock) -> WatchLine {
    let record = Box::new(session(e, names, clock));
    match e.what {
        Happened::Created => WatchLine::Created(record),
        Happened::Changed { .. } => WatchLine::Changed(record),
        Happened::Ended(_) => WatchLine::Ended(record),
    }
}
