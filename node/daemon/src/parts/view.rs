//! Converts the engine's ids and values to the names and units that operators see.

use data_encoding::HEXLOWER;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tidegate_api::{Leaf, SessionShow, WingShow, WingTcp};
use tidegate_dataplane::addr::{Tuple, is_icmp_query_port, proto};
use tidegate_dataplane::engine::{SessionView, WingView};
use tidegate_dataplane::names::{AppId, Names};
use tidegate_dataplane::route::{PortId, PortSet, TUNNEL_PORT};
use tidegate_dataplane::session::owner::ClusterView;
use tidegate_rules::timeouts::TimeoutSource;
use tidegate_rules::{Policy, Protocols};
use tidegate_sync::cluster::{ClusterState, NodeId};

/// IP protocols that are shown by name.
pub(crate) const PROTOCOLS: [(&str, u8); 7] = [
    ("tcp", proto::TCP),
    ("udp", proto::UDP),
    ("icmp", proto::ICMP),
    ("icmpv6", proto::ICMPV6),
    ("sctp", proto::SCTP),
    ("gre", proto::GRE),
    ("esp", proto::ESP),
];

/// Returns the protocol's name, or its number if it has none.
pub(crate) fn protocol_name(number: u8) -> String {
    let name = PROTOCOLS.iter().find(|(_, n)| *n == number);
    name.map_or_else(|| number.to_string(), |(name, _)| (*name).to_owned())
}

/// The lookup tables needed to show a session with names instead of ids.
pub(crate) struct NamesView {
    /// Names of zones, rules and applications.
    pub names: Arc<Names>,
    /// Port names, indexed by port id.
    pub ports: Vec<String>,
    /// Zone names, indexed by port id.
    pub zones: Vec<String>,
    /// The active policy, used to find the rule that permits each egress interface (leaf) of a multicast
    /// template session.
    pub policy: Option<Arc<Policy>>,
    /// This node's name.
    pub node: String,
    /// Node names by id, including removed nodes.
    pub nodes: BTreeMap<u16, String>,
    /// The live nodes, or `None` if the node is not in a cluster.
    pub view: Option<Arc<ClusterView>>,
    /// The protocols whose sessions are replicated.
    pub replicated: Option<Protocols>,
}

impl NamesView {
    /// Converts a session for display. `wall` is the current wall-clock time.
    pub(crate) fn session(&self, v: &SessionView, worker: u16, wall: SystemTime) -> SessionShow {
        let [forward, reply] = &v.wings;
        let seconds = |ms: u64| ms as f64 / 1000.0;
        let started = wall.checked_sub(Duration::from_millis(v.duration_ms)).unwrap_or(wall);
        SessionShow {
            id: v.id.to_string(),
            protocol: protocol_name(forward.tuple.protocol),
            protocol_number: forward.tuple.protocol,
            state: v.state.name().to_owned(),
            from_zone: self.names.zone_name(forward.zone).to_owned(),
            to_zone: self.names.zone_name(reply.zone).to_owned(),
            policy: self.names.rule_name(v.rule).to_owned(),
            revision: v.revision,
            application: (v.application != AppId(0))
                .then(|| self.names.application_name(v.application).to_owned()),
            timeout_s: v.timeout.and_then(|t| t.timeout_ms).map(seconds),
            timeout_source: v.timeout.map_or_else(|| "unknown".to_owned(), |t| source_name(t.source)),
            remaining_s: v.remaining_ms.map(seconds),
            idle_s: seconds(v.idle_ms),
            age_s: seconds(v.duration_ms),
            started_at: humantime::format_rfc3339_millis(started).to_string(),
            forward: self.wing(forward, reply),
            reply: self.wing(reply, forward),
            worker,
            origin: self.node_name(v.id.origin),
            owner: v.owner.map_or_else(|| self.node.clone(), |boot| self.node_name(boot.node)),
            replicas: self.replicas(v),
            leaves: v.leaves.map(|ports| self.leaves(v, ports)),
            resource_manager: v.parent.is_some(),
            parent: v.parent.map(|id| id.to_string()),
        }
    }

    /// Returns the leaves (egress interfaces) of a multicast template (J13).
    fn leaves(&self, v: &SessionView, ports: PortSet) -> Vec<Leaf> {
        let leaf = |port: PortId| {
            let zone = self.zones.get(usize::from(port.0))?;
            let (first, to) = (&v.wings[0], self.names.find_zone(zone)?);
            let judgement = self.policy.as_ref()?.evaluate(first.zone, to, &first.tuple);
            let application = Some(judgement.application).filter(|id| *id != AppId(0));
            Some(Leaf {
                port: self.port(Some(port))?,
                zone: zone.clone(),
                policy: judgement.rule.map(|rule| self.names.rule_name(rule).to_owned()).unwrap_or_default(),
                application: application.map(|id| self.names.application_name(id).to_owned()),
                timeout_s: -1,
            })
        };
        ports.iter().filter_map(leaf).collect()
    }

    /// Returns the node's name, or its id if the node is unknown. On a standalone node, always returns this
    /// node's name.
    fn node_name(&self, id: u16) -> String {
        match &self.view {
            Some(_) => self.nodes.get(&id).cloned().unwrap_or_else(|| id.to_string()),
            None => self.node.clone(),
        }
    }

    /// Returns the nodes other than the owner that have the session: this node, and every in-sync node if the
    /// session is replicated.
    fn replicas(&self, v: &SessionView) -> Vec<String> {
        let (Some(view), Some(owner)) = (&self.view, v.owner) else { return Vec::new() };
        let is_replicated = v.shared || self.replicated.is_some_and(|p| p.holds(v.wings[0].tuple.protocol));
        let others = view.alive().iter().filter(|b| **b != owner);
        let hold = others.filter(|b| **b == view.me || (is_replicated && view.in_sync().contains(b)));
        hold.map(|b| self.node_name(b.node)).collect()
    }

    /// Returns the logical name of a port.
    pub(crate) fn port(&self, port: Option<PortId>) -> Option<String> {
        let port = port?;
        (port == TUNNEL_PORT)
            .then(|| "tunnel".to_owned())
            .or_else(|| self.ports.get(usize::from(port.0)).cloned())
    }

    fn wing(&self, wing: &WingView, other: &WingView) -> WingShow {
        let t = &wing.tuple;
        let f = &wing.facts;
        WingShow {
            source: t.src.to_string(),
            source_port: shown_port(t, t.src_port),
            destination: t.dst.to_string(),
            destination_port: shown_port(t, t.dst_port),
            zone: self.names.zone_name(wing.zone).to_owned(),
            ingress_port: self.port(wing.ingress.or(other.egress)),
            egress_port: self.port(wing.egress),
            packets: wing.packets,
            bytes: wing.bytes,
            tcp: (t.protocol == proto::TCP).then(|| WingTcp {
                sequence_max: f.seq_max,
                acknowledgement_max: f.ack_max,
                window_bytes_max: f.window_max,
                window_scale: f.scale_plus_1.checked_sub(1),
                mss_bytes: (f.mss != 0).then_some(f.mss),
            }),
        }
    }
}

/// Returns the port to display, or `None` if the protocol has no ports. One port field of an ICMP query's
/// tuple only encodes the direction, and also yields `None`.
pub(crate) fn shown_port(tuple: &Tuple, port: u16) -> Option<u16> {
    match tuple.protocol {
        proto::TCP | proto::UDP | proto::SCTP => Some(port),
        proto::ICMP | proto::ICMPV6 => (!is_icmp_query_port(tuple.protocol, port)).then_some(port),
        _ => None,
    }
}

/// Returns the name that `session show` prints for the source of a timeout (F5).
pub(crate) fn source_name(source: TimeoutSource) -> String {
    match source {
        TimeoutSource::Application => "application".to_owned(),
        TimeoutSource::Rule => "rule".to_owned(),
        TimeoutSource::PortEntry(id) => format!("session_ttl.port {id}"),
        TimeoutSource::SessionTtlDefault => "session_ttl.default".to_owned(),
        TimeoutSource::PredefinedApplication => "predefined application".to_owned(),
        TimeoutSource::Protocol => "protocol".to_owned(),
        TimeoutSource::IcmpReply => "timeouts.icmp_reply".to_owned(),
        TimeoutSource::TcpInitial => "tcp.initial_timeout".to_owned(),
        TimeoutSource::TcpTimeWait => "tcp.time_wait".to_owned(),
        TimeoutSource::TcpLastAck => "tcp last ACK".to_owned(),
        TimeoutSource::EarlierPolicy => "earlier policy".to_owned(),
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Returns a node's name, even if the node has been removed from the cluster.
pub(crate) fn name_of(state: &ClusterState, node: NodeId) -> String {
    let member = state.members.get(&node).map(|m| &m.name).or_else(|| state.removed.get(&node));
    member.map_or_else(|| format!("node {node}"), Clone::clone)
}
