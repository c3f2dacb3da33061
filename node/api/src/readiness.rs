//! Readiness issues, which keep a node from fully taking over for another node. Each issue has a code for
//! JSON and a sentence for display.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// A readiness issue of a node.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum Lack {
    /// The redundancy group requires a `[[port]]` that the node's configuration does not have.
    NoPort { port: String },
    /// An interface is down. The code is `no_carrier` whatever the cause, because release 0.4.0 knows no
    /// other.
    NoCarrier {
        port: String,
        /// Release 0.4.0 does not send this.
        #[serde(default)]
        cause: PortDownCause,
    },
    /// An interface has carrier but does not forward.
    NotForwarding { port: String },
    /// An interface has received no packet since link-up. The switch may not be forwarding yet.
    NothingHeard { port: String },
    /// An interface is in a different zone than on another node.
    OtherZone {
        port: String,
        /// The zone on the affected node.
        zone: String,
        /// The zone on the other node.
        elsewhere: String,
    },
    /// An interface has a smaller MTU than on another node.
    ShorterPackets {
        port: String,
        /// The MTU on the affected node, in bytes.
        mtu: u32,
        /// The MTU on the other node, in bytes.
        elsewhere: u32,
    },
    /// A virtual address is also assigned to a local interface.
    OwnAddress { address: String },
    /// A monitored neighbour is unreachable.
    NoNeighbour { address: String },
    /// A monitored route is missing or has no usable next hop.
    NoMonitoredRoute { prefix: String },
    /// Another node has a route through a zone, and this node does not.
    NoRoute { prefix: String, zone: String },
    /// The node has no route to the hosts of some replicated sessions.
    NoWay {
        /// The zone of the unreachable hosts.
        zone: String,
        /// Number of affected sessions.
        sessions: u64,
        /// An example of an unreachable host.
        host: String,
    },
    /// The node has no source port range for new NAT connections yet.
    NoNatPorts,
    /// The VPN gateway that the policy configures, or a part of it, is not running.
    NoGateway,
    /// The node lacks the sessions of another node, because that node is unreachable but still serves a
    /// redundancy group.
    NoSessions,
    /// The cluster's current policy is not active on the node.
    OldPolicy,
    /// The Raft store has failed, so the node receives no further updates.
    NoStore,
    /// A monitor has recovered from a recent failure, but the hold-down time (`hold_s`) has not expired.
    FailedLately,
    /// Monitors are failing on a peer. Its heartbeats report only how many.
    Monitors { count: u8 },
    /// An operator has drained the node.
    Drained,
    /// The node cannot serve any of the group's virtual addresses.
    Unable,
    /// An issue that only a newer release knows.
    #[serde(other)]
    Other,
}

/// The reason why an interface carries no traffic.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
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
    fn predicate(self) -> &'static str {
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

impl Lack {
    /// Returns true if the issue affects a redundancy group's traffic immediately, like a failing monitor.
    pub fn is_grave(&self) -> bool {
        matches!(
            self,
            Lack::NoPort { .. }
                | Lack::NoCarrier { .. }
                | Lack::NotForwarding { .. }
                | Lack::OtherZone { .. }
                | Lack::OwnAddress { .. }
                | Lack::NoNeighbour { .. }
                | Lack::NoMonitoredRoute { .. }
                | Lack::Monitors { .. }
                | Lack::Unable
                | Lack::Drained
                | Lack::OldPolicy
        )
    }

    /// Returns true if the issue is transient and normally clears by itself, so that it is worth waiting for.
    pub fn passes(&self) -> bool {
        matches!(self, Lack::NoNatPorts | Lack::NoSessions | Lack::NothingHeard { .. } | Lack::FailedLately)
    }

    /// Returns the name with which an operator can accept the issue as an intended difference between nodes
    /// (`node accept`), or `None` if the issue cannot be accepted.
    pub fn name(&self) -> Option<String> {
        Some(match self {
            Lack::OtherZone { port, .. } => format!("zone:{port}"),
            Lack::ShorterPackets { port, .. } => format!("mtu:{port}"),
            Lack::NoRoute { zone, .. } | Lack::NoWay { zone, .. } => format!("way:{zone}"),
            _ => return None,
        })
    }

    /// Returns true if `other` is the same issue, ignoring details such as counts and causes. For failing
    /// monitors, `other` must have at least as many.
    pub fn is_like(&self, other: &Lack) -> bool {
        match (self, other) {
            (Lack::NoWay { zone, .. }, Lack::NoWay { zone: theirs, .. }) => zone == theirs,
            (Lack::ShorterPackets { port, .. }, Lack::ShorterPackets { port: theirs, .. }) => port == theirs,
            (Lack::NoCarrier { port, .. }, Lack::NoCarrier { port: theirs, .. }) => port == theirs,
            (Lack::Monitors { count }, Lack::Monitors { count: theirs }) => count <= theirs,
            _ => self == other,
        }
    }
}

/// Formats the issue as a clause that can follow "not ready for group 1: ". Peers print it too, so it never
/// says "this node".
impl fmt::Display for Lack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lack::NoPort { port } => {
                write!(f, "the group requires port {port}, but node.toml has no `[[port]]` with that name")
            }
            Lack::NoCarrier { port, cause } => write!(f, "port {port} {}", cause.predicate()),
            Lack::NotForwarding { port } => write!(f, "port {port} is not forwarding"),
            Lack::NothingHeard { port } => {
                write!(
                    f,
                    "port {port} has received no packets since link-up (the connected switch may not be \
                     forwarding yet)"
                )
            }
            Lack::OtherZone { port, zone, elsewhere } => {
                write!(f, "port {port} is in zone {zone}, but another node has that port in zone {elsewhere}")
            }
            Lack::ShorterPackets { port, mtu, elsewhere } => {
                write!(f, "port {port} has MTU {mtu}, but another node has MTU {elsewhere} on that port")
            }
            Lack::OwnAddress { address } => write!(
                f,
                "virtual address {address} is also assigned to a local interface. The kernel answers for \
                 this address even when the node is a standby. Remove the address with `ip address del`"
            ),
            Lack::NoNeighbour { address } => write!(f, "monitored neighbour {address} is unreachable"),
            Lack::NoMonitoredRoute { prefix } => {
                write!(f, "monitored route {prefix} is missing or has no usable next hop")
            }
            Lack::NoRoute { prefix, zone } => {
                write!(
                    f,
                    "the node has no usable route to {prefix} via zone {zone}, but another node has \
                     such a route"
                )
            }
            Lack::NoWay { zone, sessions, host } => {
                write!(
                    f,
                    "the node has no route to some hosts in zone {zone}, such as {host}. A takeover would \
                     break {sessions} of the replicated firewall sessions"
                )
            }
            Lack::NoNatPorts => f.write_str(
                "the node cannot create new source NAT connections yet. Each node needs its own range of \
                 source ports, and normally gets one within a minute",
            ),
            Lack::NoGateway => f.write_str(
                "the VPN gateway is not running (`tidegate status` on the affected node shows why)",
            ),
            Lack::NoSessions => {
                f.write_str("firewall sessions from other nodes have not been replicated to the node yet")
            }
            Lack::OldPolicy => f.write_str("the cluster's current policy is not active on the node"),
            Lack::NoStore => f.write_str(
                "the node cannot save cluster data to disk, so it receives no policy updates. Check whether \
                 its disk is full or faulty, then restart its daemon",
            ),
            Lack::FailedLately => f.write_str(
                "a monitor failed recently and has recovered, but the hold-down time (`hold_s`) has not \
                 expired yet",
            ),
            Lack::Monitors { count: 1 } => f.write_str("a monitor is failing"),
            Lack::Monitors { count } => write!(f, "{count} monitors are failing"),
            Lack::Drained => f.write_str("the node is drained"),
            Lack::Unable => f.write_str(
                "the node cannot serve any of the group's virtual addresses. Check that its node.toml \
                 lists the group's interfaces, and that the addresses are not also configured in Linux \
                 (`ip address`)",
            ),
            Lack::Other => f.write_str(
                "the node reports a problem that this release does not recognise \
                 (run `tidegate status` on that node)",
            ),
        }
    }
}

/// Returns the readiness issues of the failover target that the active node does not have. Issues that both
/// nodes share do not make a failover worse.
pub fn lacks_beside(heir: &[Lack], holder: &[Lack]) -> Vec<Lack> {
    heir.iter().filter(|lack| !holder.iter().any(|other| lack.is_like(other))).cloned().collect()
}

/// Like `lacks_beside`, but for a planned switchover. Ignores `Drained`, because a drained node does not
/// become active anyway, and `FailedLately`, because the monitor has recovered.
pub fn loses_by_move(heir: &[Lack], holder: &[Lack]) -> Vec<Lack> {
    let mut lacks = lacks_beside(heir, holder);
    lacks.retain(|lack| !matches!(lack, Lack::Drained | Lack::FailedLately));
    lacks
}

/// Joins the issues with semicolons, to form the end of a sentence.
pub fn lacks_in_words(lacks: &[Lack]) -> String {
    lacks.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// The readiness report that members exchange to compare their configuration and state.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeReadiness {
    pub ports: Vec<PortReadiness>,
    /// The node's default routes.
    pub routes: Vec<ZoneRoute>,
    /// The active policy revision.
    pub policy_revision: Option<u32>,
    /// Issues that apply to every redundancy group.
    pub lacks: Vec<Lack>,
    /// All issues for each redundancy group, by group ID.
    pub groups: BTreeMap<u8, Vec<Lack>>,
    /// Names of the differences between nodes that an operator has accepted on the reporting node (`node
    /// accept`).
    pub accepted: Vec<String>,
    /// The node's ability to forward. Older releases do not send this.
    #[serde(default)]
    pub fitness: Fitness,
}

/// A node's ability to forward the traffic that routers send to it, ordered from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fitness {
    /// No issues.
    #[default]
    Fit,
    /// An operator has drained the node.
    Drained,
    /// The node is not in sync, or does not have the current policy.
    Behind,
    /// The node has a readiness issue that another node does not have.
    Lacking,
    /// The node cannot forward at all. Unknown values from a newer release also map to this.
    #[serde(other)]
    Unable,
}

/// The state of one interface in a readiness report.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PortReadiness {
    pub port: String,
    pub zone: String,
    /// True if the interface carries traffic.
    pub up: bool,
    /// True if `up` is false although the link is up. Release 0.4.0 does not send this.
    #[serde(default)]
    pub not_forwarding: bool,
    /// The reason why the interface is down, unless `up` or `not_forwarding` is true. Release 0.4.0 does not
    /// send this.
    #[serde(default)]
    pub down_cause: PortDownCause,
    pub mtu: Option<u32>,
}

/// A route and its egress zone.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct ZoneRoute {
    pub prefix: String,
    pub zone: String,
}

/// Request of `node accept`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AcceptRequest {
    /// Names of the differences between nodes to accept, such as `way:wan`. If empty, the differences are
    /// only listed.
    #[serde(default)]
    pub names: Vec<String>,
    /// Undo the acceptance, so that the differences count as problems again.
    #[serde(default)]
    pub again: bool,
}

/// Response of `node accept`: the state after the change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AcceptReply {
    /// Name of the responding node.
    pub node: String,
    /// Names of the accepted differences.
    pub accepted: Vec<String>,
    /// Differences that still count as problems.
    pub open: Vec<Lack>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_the_holder_has_counts_and_unknown_words_of_newer_releases_are_read() {
        let no = |port: &str| Lack::NoCarrier { port: port.to_owned(), cause: PortDownCause::Unknown };
        let way = |sessions| Lack::NoWay { zone: "wan".to_owned(), sessions, host: "h".to_owned() };
        assert_eq!(lacks_beside(&[no("a"), no("b"), way(3)], &[no("b"), way(9)]), [no("a")]);
        assert_eq!(lacks_beside(&[Lack::Monitors { count: 2 }], &[Lack::Monitors { count: 1 }]).len(), 1);
        let read: Vec<Lack> =
            serde_json::from_str(r#"[{"code":"no_carrier","port":"a"},{"code":"later","x":1}]"#).unwrap();
        assert_eq!(read, [no("a"), Lack::Other]);
    }

    #[test]
    fn port_down_cause_is_compatible_across_releases() {
        #[derive(PartialEq, Debug, Deserialize)]
        #[serde(tag = "code", rename_all = "snake_case")]
        enum Released {
            NoCarrier { port: String },
        }
        let starting = Lack::NoCarrier { port: "a".to_owned(), cause: PortDownCause::NotOpenedYet };
        assert_eq!(starting.to_string(), "port a is still being initialised");
        let sent: String = serde_json::to_string(&starting).unwrap();
        assert_eq!(
            serde_json::from_str::<Released>(&sent).unwrap(),
            Released::NoCarrier { port: "a".to_owned() }
        );
        let newer: Lack =
            serde_json::from_str(r#"{"code":"no_carrier","port":"a","cause":"later"}"#).unwrap();
        assert_eq!(newer.to_string(), "port a is down");
        assert!(newer.is_like(&starting));
    }
}
