//! Converts engine events to records with names and wall-clock times.

use super::syslog::RecordKind;
use crate::core::display::{NameResolver, l4_port_for_display, protocol_name};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tidegate_api::{FlowRecord, WatchLine};
use tidegate_dataplane::addr::Tuple;
use tidegate_dataplane::engine::{EngineEvent, RefusedFlow, SessionEvent, SessionEventKind};
use tidegate_dataplane::names::{AppId, NameRegistry};
use tidegate_dataplane::time::{Now, UptimeClock};

/// Converts engine timestamps to wall-clock time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WallClockConverter {
    pub(crate) engine_clock: UptimeClock,
}

impl WallClockConverter {
    /// Converts `at` by subtracting its age from the current wall-clock time.
    pub(super) fn to_system_time(self, at: Now) -> SystemTime {
        let age_ms = self.engine_clock.now().ms_since(at);
        let now = SystemTime::now();
        now.checked_sub(Duration::from_millis(age_ms)).unwrap_or(now)
    }
}

/// Builds the log records of this node.
pub(super) struct RecordBuilder {
    pub(super) node_name: String,
    pub(super) port_names: Vec<String>,
    pub(super) clock: WallClockConverter,
}

impl RecordBuilder {
    /// Returns an event's record, or `None` if the event is not logged.
    pub(super) fn build(
        &self,
        event: &EngineEvent,
        name_registry: Arc<NameRegistry>,
    ) -> Option<(RecordKind, FlowRecord)> {
        let kind: RecordKind = RecordKind::of_event(event)?;
        let names = NameResolver {
            name_registry,
            port_names: self.port_names.clone(),
            zone_names_by_port: Vec::new(),
            policy: None,
            local_node_name: self.node_name.clone(),
            node_names: Default::default(),
            cluster_view: None,
            replicated_protocols: None,
        };
        match event {
            EngineEvent::Session(e) => Some((kind, session_record(e, &names, self.clock))),
            EngineEvent::Refused(e) => Some((kind, refused_flow_record(e, &names, self.clock))),
            _ => None,
        }
    }
}

fn format_rfc3339(time: SystemTime) -> String {
    humantime::format_rfc3339_millis(time).to_string()
}

/// Builds a record from the original tuple and whichever endpoints NAT translates.
fn flow_record_from_tuple(
    names: &NameResolver,
    tuple: &Tuple,
    nat_tuple: Option<Tuple>,
    at: SystemTime,
) -> FlowRecord {
    let source =
        nat_tuple.filter(|nat_tuple| (nat_tuple.src, nat_tuple.src_port) != (tuple.src, tuple.src_port));
    let destination =
        nat_tuple.filter(|nat_tuple| (nat_tuple.dst, nat_tuple.dst_port) != (tuple.dst, tuple.dst_port));
    FlowRecord {
        nat_source: source.map(|nat_tuple| nat_tuple.src.to_string()),
        nat_source_port: source.map(|nat_tuple| nat_tuple.src_port),
        nat_destination: destination.map(|nat_tuple| nat_tuple.dst.to_string()),
        nat_destination_port: destination
            .and_then(|nat_tuple| l4_port_for_display(&nat_tuple, nat_tuple.dst_port)),
        time: format_rfc3339(at),
        node: names.local_node_name.clone(),
        protocol: protocol_name(tuple.protocol),
        protocol_number: tuple.protocol,
        source: tuple.src.to_string(),
        source_port: l4_port_for_display(tuple, tuple.src_port),
        destination: tuple.dst.to_string(),
        destination_port: l4_port_for_display(tuple, tuple.dst_port),
        ..FlowRecord::default()
    }
}

fn application_name(names: &NameResolver, id: AppId) -> Option<String> {
    (id != AppId(0)).then(|| names.name_registry.application_name(id).to_owned())
}

/// Builds the record for a session event.
pub(crate) fn session_record(
    event: &SessionEvent,
    names: &NameResolver,
    clock: WallClockConverter,
) -> FlowRecord {
    let at = clock.to_system_time(event.occurred_at);
    let lifetime = Duration::from_millis(event.occurred_at.ms_since(event.created_at));
    FlowRecord {
        session_id: Some(event.id.to_string()),
        source_mac: event.source_mac.map(|mac| mac.to_string()),
        state: Some(event.state.into_str().to_owned()),
        previous_state: match event.kind {
            SessionEventKind::StateChanged { from } => Some(from.into_str().to_owned()),
            _ => None,
        },
        end_reason: match event.kind {
            SessionEventKind::Ended(reason) => Some(reason.into_str().to_owned()),
            _ => None,
        },
        displaced: event.is_displaced.then_some(true),
        idle_s: event.is_displaced.then(|| event.occurred_at.ms_since(event.last_packet_at) as f64 / 1000.0),
        from_zone: names.name_registry.zone_name(event.zones[0]).to_owned(),
        to_zone: names.name_registry.zone_name(event.zones[1]).to_owned(),
        ingress_port: names.port_name(event.ingress_and_egress_ports[0]),
        egress_port: names.port_name(event.ingress_and_egress_ports[1]),
        policy_rule: names.name_registry.rule_name(event.rule).to_owned(),
        application: application_name(names, event.application),
        opened_by_alg: event.is_alg_child.then_some(true),
        policy_revision: Some(event.policy_revision),
        started_at: Some(format_rfc3339(at.checked_sub(lifetime).unwrap_or(at))),
        duration_s: Some(lifetime.as_millis() as f64 / 1000.0),
        packets: event.packets_by_direction[0],
        bytes: event.bytes_by_direction[0],
        reply_packets: event.packets_by_direction[1],
        reply_bytes: event.bytes_by_direction[1],
        ..flow_record_from_tuple(
            names,
            &event.tuple,
            event.nat_endpoints.map(|it| it.tuple(event.tuple.protocol)),
            at,
        )
    }
}

/// Builds the record for a refused flow.
pub(crate) fn refused_flow_record(
    event: &RefusedFlow,
    names: &NameResolver,
    clock: WallClockConverter,
) -> FlowRecord {
    FlowRecord {
        from_zone: names.name_registry.zone_name(event.zones[0]).to_owned(),
        to_zone: names.name_registry.zone_name(event.zones[1]).to_owned(),
        ingress_port: names.port_name(event.ingress_and_egress_ports[0]),
        egress_port: names.port_name(event.ingress_and_egress_ports[1]),
        policy_rule: event.rule.map_or("default", |r| names.name_registry.rule_name(r)).to_owned(),
        application: application_name(names, event.application),
        source_mac: event.source_mac.map(|mac| mac.to_string()),
        packets: 1,
        bytes: event.ip_len.into(),
        ..flow_record_from_tuple(
            names,
            &event.tuple,
            event.post_dnat_tuple,
            clock.to_system_time(event.refused_at),
        )
    }
}

/// Builds a line of `session watch` output.
pub(crate) fn session_watch_line(
    event: &SessionEvent,
    names: &NameResolver,
    clock: WallClockConverter,
) -> WatchLine {
    let record = Box::new(session_record(event, names, clock));
    match event.kind {
        SessionEventKind::Created => WatchLine::Created(record),
        SessionEventKind::StateChanged { .. } => WatchLine::Changed(record),
        SessionEventKind::Ended(_) => WatchLine::Ended(record),
    }
}
