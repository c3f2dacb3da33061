//! Readiness issues, which keep a node from fully taking over for another node. Each issue has a code for
//! JSON and a sentence for display.

use crate::service::NOTIFY_SERVICE_PREFIX;
use crate::severity::Severity;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A readiness issue of a node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "code", rename_all = "snake_case")]
#[cfg_attr(test, derive(Default, strum::EnumIter, strum::EnumMessage))]
pub enum ReadinessIssue {
    /// The redundancy group requires a `[[port]]` that the node's configuration does not have.
    NoPort { port: String },
    /// An interface is missing, administratively down, without carrier, or not set up for forwarding.
    /// `tidegate port list` shows which.
    NoCarrier {
        port: String,

        #[serde(default)]
        cause: PortDownCause,
    },
    /// An interface has carrier but does not forward.
    NotForwarding { port: String },
    /// An interface has received no packet since link-up. The switch may not be forwarding yet, for example
    /// because of spanning tree. The issue clears within a minute.
    #[serde(rename = "nothing_heard")]
    NoPacketsReceived { port: String },
    /// An interface is in a different zone than on another node.
    #[serde(rename = "other_zone")]
    ZoneMismatch {
        port: String,
        /// The zone on the affected node.
        zone: String,
        /// The zone on the other node.
        #[serde(rename = "elsewhere")]
        peer_zone: String,
    },
    /// An interface has a smaller MTU than on another node.
    #[serde(rename = "shorter_packets")]
    SmallerMtu {
        port: String,
        /// The MTU on the affected node, in bytes.
        mtu: u32,
        /// The MTU on the other node, in bytes.
        #[serde(rename = "elsewhere")]
        peer_mtu: u32,
    },
    /// A virtual address is also assigned to a local interface.
    #[serde(rename = "own_address")]
    AddressAssignedLocally { address: String },
    /// A monitored neighbour is unreachable.
    #[serde(rename = "no_neighbour")]
    MonitoredNeighbourUnreachable { address: String },
    /// A monitored route is missing or has no usable next hop.
    NoMonitoredRoute { prefix: String },
    /// The service in a namespace has failed, or could not start.
    ServiceFailed { service: String, reason: String },
    /// No program answers for a virtual service. This stops a drain, a switchover and preemption, but no failover.
    NoVirtualService {
        service: String,
        /// The virtual address and port.
        endpoint: String,
    },
    /// Another node has a route through a zone, and this node does not. Backup default routes count too.
    NoRoute {
        prefix: String,
        zone: String,
        /// The interface of the missing route, if the node has another route through the same zone.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        port: Option<String>,
    },
    /// The node has lost a route in a table that an `ip rule` selects, or that rule, and another node still has it. For
    /// an uplink's `table`, only the rule counts.
    NoRuleRoute { table: u32, zone: String },
    /// The node has no route to the hosts of some replicated sessions.
    #[serde(rename = "no_way")]
    NoRouteToHosts {
        /// The zone of the unreachable hosts.
        zone: String,
        /// Number of affected sessions.
        #[serde(rename = "sessions")]
        affected_sessions: u64,
        /// An example of an unreachable host.
        #[serde(rename = "host")]
        example_host: String,
    },
    /// The node has no source port range for new NAT connections yet.
    NoNatPorts,
    /// The VPN gateway that the policy configures, or a part of it, is not running.
    #[serde(rename = "no_gateway")]
    VpnGatewayNotRunning,
    /// The node lacks the sessions of another node, because that node is unreachable but still serves a
    /// redundancy group.
    #[serde(rename = "no_sessions")]
    PeerSessionsMissing,
    /// The cluster's current policy is not active on the node.
    OldPolicy,
    /// The node has missed an operator's change to a block or an address list.
    OldLists,
    /// The node has [lost committed changes](../operating/cluster.md#a-member-was-reverted), and has left Raft.
    ChangesLost,
    /// The Raft store has failed, so the node receives no further updates. It recovers within seconds once a
    /// full disk has free space. Any other disk fault needs a restart of the daemon.
    #[serde(rename = "no_store")]
    RaftStoreFailed,
    /// A monitor has recovered from a recent failure, but the hold-down time (`hold_s`) has not expired.
    /// A switchover is still possible.
    #[serde(rename = "failed_lately")]
    MonitorHoldDown,
    /// Monitors are failing on a peer. Its heartbeats report only how many.
    #[serde(rename = "monitors")]
    MonitorsFailing { count: u8 },
    /// An operator has drained the node.
    Drained,
    /// The node cannot serve any of the group's virtual addresses. Each has no `[[port]]`, or is also
    /// assigned to a local interface.
    #[serde(rename = "unable")]
    CannotServeVirtualAddresses,
    /// An issue that only a newer release knows.
    #[cfg_attr(test, default)]
    #[serde(other)]
    Other,
}

/// The reason why an interface carries no traffic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PortDownCause {
    /// No usable interface matches the port's configuration.
    NoInterface,
    /// The interface is administratively down.
    AdminDown,
    /// The daemon's last attempt to open the interface failed.
    OpenFailed,
    /// The interface has no carrier.
    NoCarrier,
    /// The link is up, and the daemon has not opened the interface yet.
    NotOpenedYet,
    /// Reported by a release that gives no cause, or a cause that this release does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl PortDownCause {
    /// Returns the predicate of a sentence whose subject is the port.
    fn describe(self) -> &'static str {
        match self {
            PortDownCause::NoInterface => "has no usable interface",
            PortDownCause::AdminDown => "is administratively down",
            PortDownCause::OpenFailed => "could not be set up for forwarding",
            PortDownCause::NoCarrier => "has no carrier",
            PortDownCause::NotOpenedYet => "is still being initialised",
            PortDownCause::Unknown => "is down",
        }
    }
}

/// The effect of an issue on a redundancy group that it concerns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Weight {
    /// The group's traffic is affected, so the group moves at once.
    Failure,
    /// The issue only prevents planned moves to the node.
    Minor,
    /// Like `Minor`, but the issue normally clears by itself.
    Transient,
}

pub(crate) struct IssueProperties {
    pub(crate) code: &'static str,
    pub(crate) severity: Severity,
    weight: Weight,
    pub(crate) remedy: &'static str,
}

impl ReadinessIssue {
    pub(crate) fn properties(&self) -> IssueProperties {
        use Severity::{Critical, Hidden, Warning};
        use Weight::{Failure, Minor, Transient};
        let (code, severity, weight, remedy) = match self {
            Self::NoPort { .. } => {
                ("no_port", Warning, Failure, "add the `[[port]]` to node.toml, or correct its name")
            }
            Self::NoCarrier { .. } => ("no_carrier", Warning, Failure, "check the cable and the switch port"),
            Self::NotForwarding { .. } => {
                ("not_forwarding", Critical, Failure, "check `dmesg` for NIC driver errors")
            }
            Self::NoPacketsReceived { .. } => {
                ("nothing_heard", Hidden, Transient, "wait for the switch port to start forwarding")
            }
            Self::ZoneMismatch { .. } => ("other_zone", Critical, Failure, "correct `zone` in node.toml"),
            Self::SmallerMtu { .. } => ("shorter_packets", Warning, Minor, "set the same MTU on all nodes"),
            Self::AddressAssignedLocally { .. } => {
                ("own_address", Warning, Failure, "remove the address with `ip address del`")
            }
            Self::MonitoredNeighbourUnreachable { .. } => {
                ("no_neighbour", Warning, Failure, "check the neighbour and the link to it")
            }
            Self::NoMonitoredRoute { .. } => ("no_monitored_route", Warning, Failure, "restore the route"),
            Self::ServiceFailed { service, .. } if service.starts_with(NOTIFY_SERVICE_PREFIX) => {
                ("service_failed", Warning, Failure, "repair the command, and restart a standby's daemon")
            }
            Self::ServiceFailed { .. } => {
                ("service_failed", Warning, Failure, "run `journalctl -u tidegate-service@NAME`")
            }
            Self::NoVirtualService { .. } => ("no_virtual_service", Warning, Minor, "start the program"),
            Self::NoRoute { .. } => ("no_route", Warning, Minor, "compare `ip route` on the nodes"),
            Self::NoRuleRoute { .. } => (
                "no_rule_route",
                Warning,
                Minor,
                "compare `ip rule` and `ip route show table all` on the nodes",
            ),
            Self::NoRouteToHosts { .. } => ("no_way", Warning, Minor, "compare `ip route` on the nodes"),
            Self::NoNatPorts => ("no_nat_ports", Warning, Transient, "wait for a minute"),
            Self::VpnGatewayNotRunning => ("no_gateway", Warning, Minor, "run `tidegate gateway show`"),
            Self::PeerSessionsMissing => {
                ("no_sessions", Warning, Transient, "check the network between the nodes")
            }
            Self::OldPolicy => ("old_policy", Warning, Failure, "run `tidegate cluster status`"),
            Self::OldLists => {
                ("old_lists", Warning, Failure, "check the disk and the links to the other members")
            }
            Self::ChangesLost => ("changes_lost", Warning, Failure, "run `tidegate status` on the node"),
            Self::RaftStoreFailed => ("no_store", Warning, Minor, "check the disk"),
            Self::MonitorHoldDown => ("failed_lately", Hidden, Transient, "wait for `hold_s`"),
            Self::MonitorsFailing { .. } => {
                ("monitors", Warning, Failure, "run `tidegate status` on the node")
            }
            Self::Drained => ("drained", Warning, Failure, "run `tidegate node undrain`"),
            Self::CannotServeVirtualAddresses => {
                ("unable", Warning, Failure, "run `tidegate status` on the node")
            }
            Self::Other => ("other", Warning, Minor, "run `tidegate status` on the node"),
        };
        IssueProperties { code, severity, weight, remedy }
    }

    /// Returns true if the issue affects a redundancy group's traffic immediately, like a failing monitor.
    pub fn affects_traffic(&self) -> bool {
        self.properties().weight == Weight::Failure
    }

    /// Returns true if the issue normally clears by itself, so that it is worth waiting for.
    pub fn is_transient(&self) -> bool {
        self.properties().weight == Weight::Transient
    }

    /// Returns the name of the interface, if the issue is that an interface carries no traffic.
    pub fn failed_port(&self) -> Option<&str> {
        match self {
            Self::NoCarrier { port, .. } | Self::NotForwarding { port } => Some(port),
            _ => None,
        }
    }

    /// `way:ZONE` also covers the rules' tables, because a stored acceptance may use that name for them.
    pub fn is_accepted(&self, accepted_names: &[String]) -> bool {
        self.accept_command_argument().is_some_and(|name| accepted_names.contains(&name))
            || matches!(self, Self::NoRuleRoute { zone, .. } if accepted_names.contains(&format!("way:{zone}")))
    }

    /// Returns the name with which an operator can accept the issue as an intended difference between nodes
    /// (`node accept`), or `None` if the issue cannot be accepted.
    pub fn accept_command_argument(&self) -> Option<String> {
        Some(match self {
            ReadinessIssue::ZoneMismatch { port, .. } => format!("zone:{port}"),
            ReadinessIssue::SmallerMtu { port, .. } => format!("mtu:{port}"),
            ReadinessIssue::NoVirtualService { service, .. } => format!("service:{service}"),
            ReadinessIssue::NoRuleRoute { table, .. } => format!("table:{table}"),
            ReadinessIssue::NoRoute { zone, .. } | ReadinessIssue::NoRouteToHosts { zone, .. } => {
                format!("way:{zone}")
            }
            _ => return None,
        })
    }

    /// Returns true if `other` is the same issue, ignoring details such as counts and causes. For failing
    /// monitors, `other` must have at least as many.
    pub fn is_same_issue(&self, other: &ReadinessIssue) -> bool {
        match (self, other) {
            (
                ReadinessIssue::NoRouteToHosts { zone, .. },
                ReadinessIssue::NoRouteToHosts { zone: theirs, .. },
            ) => zone == theirs,
            (ReadinessIssue::SmallerMtu { port, .. }, ReadinessIssue::SmallerMtu { port: theirs, .. }) => {
                port == theirs
            }
            (ReadinessIssue::NoCarrier { port, .. }, ReadinessIssue::NoCarrier { port: theirs, .. }) => {
                port == theirs
            }
            (
                ReadinessIssue::MonitorsFailing { count },
                ReadinessIssue::MonitorsFailing { count: theirs },
            ) => count <= theirs,
            (Self::ServiceFailed { service, .. }, Self::ServiceFailed { service: theirs, .. }) => {
                service == theirs
            }
            _ => self == other,
        }
    }
}

/// Formats the issue as a clause that can follow "not ready for group 1: ". Peers print it too, so it never
/// says "this node".
impl fmt::Display for ReadinessIssue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ReadinessIssue::NoPort { port } => {
                write!(f, "the group requires port {port}, but node.toml has no `[[port]]` with that name")
            }
            ReadinessIssue::NoCarrier { port, cause } => write!(f, "port {port} {}", cause.describe()),
            ReadinessIssue::NotForwarding { port } => write!(f, "port {port} is not forwarding"),
            ReadinessIssue::NoPacketsReceived { port } => {
                write!(
                    f,
                    "port {port} has received no packets since link-up (the connected switch may not be \
                     forwarding yet)"
                )
            }
            ReadinessIssue::ZoneMismatch { port, zone, peer_zone } => {
                write!(f, "port {port} is in zone {zone}, but another node has that port in zone {peer_zone}")
            }
            ReadinessIssue::SmallerMtu { port, mtu, peer_mtu } => {
                write!(f, "port {port} has MTU {mtu}, but another node has MTU {peer_mtu} on that port")
            }
            ReadinessIssue::AddressAssignedLocally { address } => write!(
                f,
                "virtual address {address} is also assigned to a local interface. The kernel answers for \
                 this address even when the node is a standby. Remove the address with `ip address del`"
            ),
            ReadinessIssue::MonitoredNeighbourUnreachable { address } => {
                write!(f, "monitored neighbour {address} is unreachable")
            }
            ReadinessIssue::NoMonitoredRoute { prefix } => {
                write!(f, "monitored route {prefix} is missing or has no usable next hop")
            }
            ReadinessIssue::NoRoute { prefix, zone, port: Some(port) } => write!(
                f,
                "the node is missing a route to {prefix} via port {port} (zone {zone}) that another node has"
            ),
            ReadinessIssue::NoRoute { prefix, zone, port: None } => {
                write!(
                    f,
                    "the node has no usable route to {prefix} via zone {zone}, but another node has \
                     such a route"
                )
            }
            ReadinessIssue::NoRuleRoute { table, zone } => {
                write!(
                    f,
                    "the node lacks a route via zone {zone} in routing table {table}, or the `ip rule` for it, \
                     which another node has"
                )
            }
            ReadinessIssue::NoRouteToHosts { zone, affected_sessions: sessions, example_host: host } => {
                write!(
                    f,
                    "the node has no route to some hosts in zone {zone}, such as {host}. A takeover would \
                     break {sessions} of the replicated firewall sessions"
                )
            }
            ReadinessIssue::ServiceFailed { service, reason }
                if service.starts_with(NOTIFY_SERVICE_PREFIX) =>
            {
                write!(f, "the notify command has failed: {reason}")
            }
            ReadinessIssue::ServiceFailed { service, reason } => {
                write!(f, "service {service} has failed: {reason}")
            }
            ReadinessIssue::NoVirtualService { service, endpoint } => write!(
                f,
                "no program answers for virtual service {service} at {endpoint} (start it, or run `tidegate node \
                 accept service:{service}`)"
            ),
            ReadinessIssue::NoNatPorts => f.write_str(
                "the node cannot create new source NAT connections yet. Each node needs its own range of \
                 source ports, and normally gets one within a minute",
            ),
            ReadinessIssue::VpnGatewayNotRunning => f.write_str(
                "the VPN gateway is not running (`tidegate status` on the affected node shows why)",
            ),
            ReadinessIssue::PeerSessionsMissing => {
                f.write_str("firewall sessions from other nodes have not been replicated to the node yet")
            }
            ReadinessIssue::OldPolicy => {
                f.write_str("the cluster's current policy is not active on the node")
            }
            ReadinessIssue::OldLists => {
                f.write_str("the node has missed a change to the blocks or address lists")
            }
            ReadinessIssue::ChangesLost => f.write_str(
                "the node has lost committed changes (`tidegate status` on the affected node shows the recovery)",
            ),
            ReadinessIssue::RaftStoreFailed => f.write_str(
                "the node cannot save cluster data to disk, so it receives no policy updates. Check whether \
                 its disk is full or faulty",
            ),
            ReadinessIssue::MonitorHoldDown => f.write_str(
                "a monitor failed recently and has recovered, but the hold-down time (`hold_s`) has not \
                 expired yet",
            ),
            ReadinessIssue::MonitorsFailing { count: 1 } => f.write_str("a monitor is failing"),
            ReadinessIssue::MonitorsFailing { count } => write!(f, "{count} monitors are failing"),
            ReadinessIssue::Drained => f.write_str("the node is drained"),
            ReadinessIssue::CannotServeVirtualAddresses => f.write_str(
                "the node cannot serve any of the group's virtual addresses. Check that its node.toml \
                 lists the group's interfaces, and that the addresses are not also configured in Linux \
                 (`ip address`)",
            ),
            ReadinessIssue::Other => f.write_str(
                "the node reports a problem that this release does not recognise \
                 (run `tidegate status` on that node)",
            ),
        }
    }
}

/// Returns the readiness issues of the failover target that the active node does not have. Issues that both
/// nodes share do not make a failover worse.
pub fn new_issues_after_failover(
    target: &[ReadinessIssue],
    active: &[ReadinessIssue],
) -> Vec<ReadinessIssue> {
    target.iter().filter(|issue| !active.iter().any(|other| issue.is_same_issue(other))).cloned().collect()
}

/// Like `new_issues_after_failover`, but for a planned switchover. Ignores `Drained`, because a drained node does not
/// become active anyway, and `MonitorHoldDown`, because the monitor has recovered.
pub fn new_issues_after_switchover(
    target: &[ReadinessIssue],
    active: &[ReadinessIssue],
) -> Vec<ReadinessIssue> {
    let mut issues = new_issues_after_failover(target, active);
    issues.retain(|issue| !matches!(issue, ReadinessIssue::Drained | ReadinessIssue::MonitorHoldDown));
    issues
}

/// Removes the missing routes that a failed port may explain, so that a report names only the cause.
pub fn without_consequences(issues: &[ReadinessIssue]) -> Vec<ReadinessIssue> {
    let failed_ports: Vec<&str> = issues.iter().filter_map(ReadinessIssue::failed_port).collect();
    let is_cause = |issue: &&ReadinessIssue| match issue {
        ReadinessIssue::NoRoute { port: Some(port), .. } => !failed_ports.contains(&port.as_str()),
        ReadinessIssue::NoRoute { .. }
        | ReadinessIssue::NoRuleRoute { .. }
        | ReadinessIssue::NoRouteToHosts { .. } => failed_ports.is_empty(),
        _ => true,
    };
    issues.iter().filter(is_cause).cloned().collect()
}

/// Joins the issues with semicolons, to form the end of a sentence.
pub fn describe_issues(issues: &[ReadinessIssue]) -> String {
    issues.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_issues_are_ignored_and_unknown_codes_parse() {
        let port_down =
            |port: &str| ReadinessIssue::NoCarrier { port: port.to_owned(), cause: PortDownCause::Unknown };
        let no_route = |sessions| ReadinessIssue::NoRouteToHosts {
            zone: "wan".to_owned(),
            affected_sessions: sessions,
            example_host: "h".to_owned(),
        };
        assert_eq!(
            new_issues_after_failover(
                &[port_down("a"), port_down("b"), no_route(3)],
                &[port_down("b"), no_route(9)]
            ),
            [port_down("a")]
        );
        assert_eq!(
            new_issues_after_failover(
                &[ReadinessIssue::MonitorsFailing { count: 2 }],
                &[ReadinessIssue::MonitorsFailing { count: 1 }]
            )
            .len(),
            1
        );
        let parsed: Vec<ReadinessIssue> =
            serde_json::from_str(r#"[{"code":"no_carrier","port":"a"},{"code":"later","x":1}]"#).unwrap();
        assert_eq!(parsed, [port_down("a"), ReadinessIssue::Other]);
    }

    #[test]
    fn accepted_table_does_not_cover_its_zone() {
        let in_table = ReadinessIssue::NoRuleRoute { table: 100, zone: "wan".into() };
        let in_main = ReadinessIssue::NoRoute { prefix: "0.0.0.0/0".into(), zone: "wan".into(), port: None };
        let covered =
            |name: String| [&in_table, &in_main].map(|it| it.is_accepted(std::slice::from_ref(&name)));
        assert_eq!(covered(in_table.accept_command_argument().unwrap()), [true, false]);
        assert_eq!(covered("way:wan".into()), [true, true]);
    }

    #[test]
    fn port_down_cause_is_compatible_across_releases() {
        #[derive(PartialEq, Debug, Deserialize)]
        #[serde(tag = "code", rename_all = "snake_case")]
        enum ReleasedIssue {
            NoCarrier { port: String },
        }
        let starting = ReadinessIssue::NoCarrier { port: "a".to_owned(), cause: PortDownCause::NotOpenedYet };
        assert_eq!(starting.to_string(), "port a is still being initialised");
        let sent: String = serde_json::to_string(&starting).unwrap();
        assert_eq!(
            serde_json::from_str::<ReleasedIssue>(&sent).unwrap(),
            ReleasedIssue::NoCarrier { port: "a".to_owned() }
        );
        let newer: ReadinessIssue =
            serde_json::from_str(r#"{"code":"no_carrier","port":"a","cause":"later"}"#).unwrap();
        assert_eq!(newer.to_string(), "port a is down");
        assert!(newer.is_same_issue(&starting));
    }
}
