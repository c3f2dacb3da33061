//! What a node lacks to do the work of another one: one word for each fact, and a sentence where it is printed.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// One thing that a node lacks.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(tag = "code", rename_all = "snake_case")]
pub enum Lack {
    /// A port of that name.
    NoPort {
        /// The port.
        port: String,
    },
    /// A port is down. The code is `no_carrier` whatever the cause, because release 0.4.0 knows no other.
    NoCarrier {
        /// The port.
        port: String,
        /// Why it is down. Release 0.4.0 does not send this.
        #[serde(default)]
        cause: PortDownCause,
    },
    /// An interface has carrier and does not forward.
    NotForwarding {
        /// The port.
        port: String,
    },
    /// Any packet at a port since it has its carrier: the switch may not pass frames yet.
    NothingHeard {
        /// The port.
        port: String,
    },
    /// A port is in another zone than on other nodes.
    OtherZone {
        /// The port.
        port: String,
        /// Its zone.
        zone: String,
        /// That on another node.
        elsewhere: String,
    },
    /// A port carries shorter packets than on other nodes.
    ShorterPackets {
        /// The port.
        port: String,
        /// The longest here, in bytes.
        mtu: u32,
        /// The longest on another node.
        elsewhere: u32,
    },
    /// A virtual address is the machine's own.
    OwnAddress {
        /// The address.
        address: String,
    },
    /// A monitored neighbour does not answer.
    NoNeighbour {
        /// Its address.
        address: String,
    },
    /// A monitored route leads nowhere.
    NoMonitoredRoute {
        /// Its prefix.
        prefix: String,
    },
    /// A route of another node that leads into a zone.
    NoRoute {
        /// Its prefix.
        prefix: String,
        /// The zone.
        zone: String,
    },
    /// Routes for sessions of other nodes.
    NoWay {
        /// The zone that they do not lead to.
        zone: String,
        /// How many sessions.
        sessions: u64,
        /// A host of one of them.
        host: String,
    },
    /// Ports for new translated connections.
    NoNatPorts,
    /// The tunnel gateway of the policy, or a part of it, does not run.
    NoGateway,
    /// Sessions of other nodes.
    NoSessions,
    /// The newest policy.
    OldPolicy,
    /// The store of what the cluster agrees on has failed: nothing new is heard.
    NoStore,
    /// A monitor failed a short while ago.
    FailedLately,
    /// Monitors that fail, as heartbeats count them.
    Monitors {
        /// How many.
        count: u8,
    },
    /// An operator has taken the node out.
    Drained,
    /// The addresses cannot be answered for.
    Unable,
    /// Something that only a newer release knows.
    #[serde(other)]
    Other,
}

/// Why a port carries no traffic.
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
    /// Whether the traffic of a group suffers from it at once: as from a monitor that fails.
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

    /// Whether it ends by itself within a minute.
    pub fn passes(&self) -> bool {
        matches!(self, Lack::NoNatPorts | Lack::NoSessions | Lack::NothingHeard { .. } | Lack::FailedLately)
    }

    /// By which name an operator accepts it: a difference between nodes that is meant.
    pub fn name(&self) -> Option<String> {
        Some(match self {
            Lack::OtherZone { port, .. } => format!("zone:{port}"),
            Lack::ShorterPackets { port, .. } => format!("mtu:{port}"),
            Lack::NoRoute { zone, .. } | Lack::NoWay { zone, .. } => format!("way:{zone}"),
            _ => return None,
        })
    }

    /// Whether both are about the same thing, whatever the numbers or the cause.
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

/// A clause that can follow "not ready for group 1: ". Peers print it too, so it never says "this node".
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

/// What a heir lacks that the holder has: only that makes a move a loss.
pub fn lacks_beside(heir: &[Lack], holder: &[Lack]) -> Vec<Lack> {
    heir.iter().filter(|lack| !holder.iter().any(|other| lack.is_like(other))).cloned().collect()
}

/// The same for a planned move: a node that is out holds nothing anyway, and a monitor that is well again counts no more.
pub fn loses_by_move(heir: &[Lack], holder: &[Lack]) -> Vec<Lack> {
    let mut lacks = lacks_beside(heir, holder);
    lacks.retain(|lack| !matches!(lack, Lack::Drained | Lack::FailedLately));
    lacks
}

/// Lacks in one sentence's end.
pub fn lacks_in_words(lacks: &[Lack]) -> String {
    lacks.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// What members tell each other, so that each can compare.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeReadiness {
    /// Its ports.
    pub ports: Vec<PortReadiness>,
    /// Its default routes.
    pub routes: Vec<ZoneRoute>,
    /// Number of the policy in force.
    pub policy_revision: Option<u32>,
    /// What it lacks whatever the group.
    pub lacks: Vec<Lack>,
    /// All that it lacks for each group.
    pub groups: BTreeMap<u8, Vec<Lack>>,
    /// Differences that an operator has accepted there.
    pub accepted: Vec<String>,
    /// How well it would forward. An older release does not say.
    #[serde(default)]
    pub fitness: Fitness,
}

/// How well a node would forward what routers send to it, the best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fitness {
    /// Nothing is wrong.
    #[default]
    Fit,
    /// An operator has taken it out.
    Drained,
    /// It lacks sessions, or the newest policy.
    Behind,
    /// It lacks something that another node has.
    Lacking,
    /// Nothing would pass; or a word of a newer release.
    #[serde(other)]
    Unable,
}

/// One port.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PortReadiness {
    /// Its name.
    pub port: String,
    /// Its zone.
    pub zone: String,
    /// Whether it carries traffic.
    pub up: bool,
    /// True if `up` is false although the link is up. Release 0.4.0 does not send this.
    #[serde(default)]
    pub not_forwarding: bool,
    /// Why the port is down, unless `up` or `not_forwarding` is true. Release 0.4.0 does not send this.
    #[serde(default)]
    pub down_cause: PortDownCause,
    /// Longest packet in bytes.
    pub mtu: Option<u32>,
}

/// A route, and the zone that it leads to.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct ZoneRoute {
    /// Its prefix.
    pub prefix: String,
    /// The zone.
    pub zone: String,
}

/// `node accept`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AcceptRequest {
    /// Names of differences; none: only show them.
    #[serde(default)]
    pub names: Vec<String>,
    /// They count again.
    #[serde(default)]
    pub again: bool,
}

/// What `node accept` left.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct AcceptReply {
    /// This node.
    pub node: String,
    /// Accepted differences.
    pub accepted: Vec<String>,
    /// Differences that count.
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
