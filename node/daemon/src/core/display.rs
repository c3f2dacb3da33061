//! Converts the engine's ids and values to the names and units that operators see.

use data_encoding::HEXLOWER;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tidegate_api::session_row::SessionRow;
use tidegate_api::{
    BandwidthLimitDetails, DirectionDetails, DirectionTcpState, MulticastLeaf, SessionDetails, UplinkDetails,
};
use tidegate_dataplane::addr::{Tuple, is_icmp_query_port, proto};
use tidegate_dataplane::engine::{SessionDirectionSnapshot, SessionOverview, SessionSnapshot};
use tidegate_dataplane::names::{AppId, NameRegistry};
use tidegate_dataplane::route::{PortId, PortSet, TUNNEL_PORT};
use tidegate_dataplane::session::owner::{ClusterLivenessView, NodeIncarnation};
use tidegate_rules::timeouts::TimeoutSource;
use tidegate_rules::{NamedLimit, Policy, ProtocolSet};
use tidegate_sync::cluster::{ClusterState, NodeId};

/// IP protocols that are shown by name.
pub(crate) const PROTOCOL_NAMES: [(&str, u8); 7] = [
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
    borrowed_protocol_name(number).into_owned()
}

fn borrowed_protocol_name(number: u8) -> Cow<'static, str> {
    let name = PROTOCOL_NAMES.iter().find(|(_, n)| *n == number);
    name.map_or_else(|| number.to_string().into(), |(name, _)| (*name).into())
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

/// The lookup tables needed to show a session with names instead of ids.
pub(crate) struct NameResolver {
    /// Names of zones, rules and applications.
    pub name_registry: Arc<NameRegistry>,
    /// Port names, indexed by port id.
    pub port_names: Vec<String>,
    /// Zone names, indexed by port id.
    pub zone_names_by_port: Vec<String>,
    /// The active policy, used to find the rule that permits each egress interface (leaf) of a multicast
    /// template session.
    pub policy: Option<Arc<Policy>>,
    /// This node's name.
    pub local_node_name: String,
    /// Node names by id, including removed nodes.
    pub node_names: BTreeMap<u16, String>,
    /// The live nodes, or `None` if the node is not in a cluster.
    pub cluster_view: Option<Arc<ClusterLivenessView>>,
    /// The protocols whose sessions are replicated.
    pub replicated_protocols: Option<ProtocolSet>,
}

pub(crate) fn bandwidth_limit_details(limit: &NamedLimit) -> BandwidthLimitDetails {
    let rates: Vec<String> = [(limit.bandwidth_per_source, "per source"), (limit.bandwidth, "in total")]
        .into_iter()
        .filter(|(bandwidth, _)| bandwidth.is_limited())
        .map(|(bandwidth, scope)| format!("{scope} ({bandwidth})"))
        .collect();
    BandwidthLimitDetails {
        name: limit.name.to_string(),
        rates: rates.join(", "),
        is_log_only: limit.is_log_only,
    }
}

impl NameResolver {
    /// Converts a session for display. `wall_time` is the current wall-clock time.
    pub(crate) fn session_details(
        &self,
        session: &SessionSnapshot,
        worker: u16,
        wall_time: SystemTime,
    ) -> SessionDetails {
        let [forward, reply] = &session.directions;
        let started = wall_time.checked_sub(Duration::from_millis(session.duration_ms)).unwrap_or(wall_time);
        SessionDetails {
            id: session.id.to_string(),
            protocol: protocol_name(forward.tuple.protocol),
            protocol_number: forward.tuple.protocol,
            state: session.state.into_str().to_owned(),
            from_zone: self.name_registry.zone_name(forward.zone).to_owned(),
            to_zone: self.name_registry.zone_name(reply.zone).to_owned(),
            policy_rule: self.name_registry.rule_name(session.rule).to_owned(),
            policy_revision: session.policy_revision,
            application: (session.application != AppId(0))
                .then(|| self.name_registry.application_name(session.application).to_owned()),
            timeout_s: session.idle_timeout.and_then(|t| t.timeout_ms).map(seconds),
            timeout_source: session
                .idle_timeout
                .map_or_else(|| "unknown".to_owned(), |t| timeout_source_name(t.source)),
            remaining_s: session.remaining_ms.map(seconds),
            idle_s: seconds(session.idle_ms),
            age_s: seconds(session.duration_ms),
            started_at: humantime::format_rfc3339_millis(started).to_string(),
            forward: self.direction_details(forward, reply),
            reply: self.direction_details(reply, forward),
            uplink: self.uplink_details(session),
            bandwidth_limit: session.bandwidth_limit.and_then(|id| {
                self.policy
                    .as_ref()?
                    .named_limits()
                    .iter()
                    .find(|it| it.id == id)
                    .map(bandwidth_limit_details)
            }),
            worker,
            origin_node: self.node_name(session.id.origin_node).into_owned(),
            owner_node: self.owner_name(session.owner).into_owned(),
            replica_nodes: self.replica_nodes(session),
            multicast_leaves: session.multicast_egress.map(|ports| self.multicast_leaves(session, ports)),
            is_opened_by_alg: session.ftp_control_session.is_some(),
            parent_session_id: session.ftp_control_session.map(|id| id.to_string()),
        }
    }

    /// Replaces `row` with the session's row in the table of `session list`.
    pub(crate) fn write_session_row(
        &self,
        session: &SessionOverview,
        owner: Option<NodeIncarnation>,
        row: &mut String,
    ) {
        let tuple = &session.tuple;
        let values = SessionRow {
            id: &session.id,
            protocol: &borrowed_protocol_name(tuple.protocol),
            state: session.state.into_str(),
            source: (&tuple.src, l4_port_for_display(tuple, tuple.src_port)),
            destination: (&tuple.dst, l4_port_for_display(tuple, tuple.dst_port)),
            policy_rule: self.name_registry.rule_name(session.rule),
            remaining_s: session.remaining_ms().map(seconds),
            packets: session.total_packets(),
            bytes: session.total_bytes(),
            owner_node: &self.owner_name(owner),
        };
        values.write(row);
    }

    /// Returns the session's uplink, or `None` if the session is not pinned to one.
    fn uplink_details(&self, session: &SessionSnapshot) -> Option<UplinkDetails> {
        let outgoing: &SessionDirectionSnapshot = &session.directions[session.uplink_direction?];
        Some(UplinkDetails {
            port: self.port_name(outgoing.egress),
            gateway: outgoing.gateway.map(|gateway| gateway.to_string()),
            is_lost: session.is_uplink_lost,
        })
    }

    /// Returns the leaves (egress interfaces) of a multicast template (J13).
    fn multicast_leaves(&self, session: &SessionSnapshot, ports: PortSet) -> Vec<MulticastLeaf> {
        let leaf = |port: PortId| {
            let zone = self.zone_names_by_port.get(usize::from(port.0))?;
            let (first, to) = (&session.directions[0], self.name_registry.find_zone(zone)?);
            let decision =
                self.policy.as_ref()?.for_existing_sessions().evaluate(first.zone, to, &first.tuple);
            let application = Some(decision.application).filter(|id| *id != AppId(0));
            Some(MulticastLeaf {
                egress_port: self.port_name(Some(port))?,
                zone: zone.clone(),
                policy_rule: decision
                    .rule
                    .map(|rule| self.name_registry.rule_name(rule).to_owned())
                    .unwrap_or_default(),
                application: application.map(|id| self.name_registry.application_name(id).to_owned()),
                timeout_s: -1,
            })
        };
        ports.iter().filter_map(leaf).collect()
    }

    /// Returns the node's name, or its id if the node is unknown. On a standalone node, always returns this
    /// node's name.
    fn node_name(&self, id: u16) -> Cow<'_, str> {
        match &self.cluster_view {
            Some(_) => self.node_names.get(&id).map_or_else(|| id.to_string().into(), Cow::from),
            None => Cow::from(&self.local_node_name),
        }
    }

    fn owner_name(&self, owner: Option<NodeIncarnation>) -> Cow<'_, str> {
        owner.map_or(Cow::from(&self.local_node_name), |owner| self.node_name(owner.node))
    }

    /// Returns the nodes other than the owner that have the session: this node, and every in-sync node if the
    /// session is replicated.
    fn replica_nodes(&self, session: &SessionSnapshot) -> Vec<String> {
        let (Some(cluster_view), Some(owner)) = (&self.cluster_view, session.owner) else {
            return Vec::new();
        };
        let is_replicated = session.is_known_on_other_node
            || self.replicated_protocols.is_some_and(|p| p.contains(session.directions[0].tuple.protocol));
        let others = cluster_view.alive_nodes().iter().filter(|b| **b != owner);
        let replicas = others.filter(|b| {
            **b == cluster_view.local_node || (is_replicated && cluster_view.in_sync_nodes().contains(b))
        });
        replicas.map(|b| self.node_name(b.node).into_owned()).collect()
    }

    /// Returns the logical name of a port.
    pub(crate) fn port_name(&self, port: Option<PortId>) -> Option<String> {
        let port = port?;
        (port == TUNNEL_PORT)
            .then(|| "tunnel".to_owned())
            .or_else(|| self.port_names.get(usize::from(port.0)).cloned())
    }

    fn direction_details(
        &self,
        direction: &SessionDirectionSnapshot,
        opposite: &SessionDirectionSnapshot,
    ) -> DirectionDetails {
        let t = &direction.tuple;
        let tcp_state = &direction.tcp_state;
        DirectionDetails {
            source: t.src.to_string(),
            source_port: l4_port_for_display(t, t.src_port),
            destination: t.dst.to_string(),
            destination_port: l4_port_for_display(t, t.dst_port),
            ingress_zone: self.name_registry.zone_name(direction.zone).to_owned(),
            ingress_port: self.port_name(direction.ingress.or(opposite.egress)),
            egress_port: self.port_name(direction.egress),
            packets: direction.packets,
            bytes: direction.bytes,
            tcp: (t.protocol == proto::TCP).then(|| DirectionTcpState {
                sequence_max: tcp_state.seq_max,
                acknowledgement_max: tcp_state.ack_max,
                window_bytes_max: tcp_state.window_max,
                window_scale: tcp_state.window_scale_plus_1.checked_sub(1),
                mss_bytes: (tcp_state.mss != 0).then_some(tcp_state.mss),
            }),
        }
    }
}

/// Returns the port to display, or `None` if the protocol has no ports. One port field of an ICMP query's
/// tuple only encodes the direction, and also yields `None`.
pub(crate) fn l4_port_for_display(tuple: &Tuple, port: u16) -> Option<u16> {
    match tuple.protocol {
        proto::TCP | proto::UDP | proto::SCTP => Some(port),
        proto::ICMP | proto::ICMPV6 => (!is_icmp_query_port(tuple.protocol, port)).then_some(port),
        _ => None,
    }
}

/// Returns the name that `session show` prints for the source of a timeout (F5).
pub(crate) fn timeout_source_name(source: TimeoutSource) -> String {
    match source {
        TimeoutSource::Application => "application".to_owned(),
        TimeoutSource::Rule => "rule".to_owned(),
        TimeoutSource::SessionTtlPortEntry(id) => format!("session_ttl.port {id}"),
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

pub(crate) fn to_hex(bytes: &[u8]) -> String {
    HEXLOWER.encode(bytes)
}

/// Returns a node's name, even if the node has been removed from the cluster.
pub(crate) fn member_name(state: &ClusterState, node: NodeId) -> String {
    let member = state.members.get(&node).map(|m| &m.name).or_else(|| state.removed_members.get(&node));
    member.map_or_else(|| format!("node {node}"), Clone::clone)
}
