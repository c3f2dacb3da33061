//! The objects that rules refer to: zones, address sets, and applications with their ports and timeouts.

use ipnet::IpNet;
use std::fmt;
use std::sync::Arc;

/// An inclusive range of ports, with `first <= last`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub struct PortRange {
    pub first: u16,
    pub last: u16,
}

impl PortRange {
    pub const ALL: PortRange = PortRange { first: 0, last: u16::MAX };

    #[inline]
    pub fn contains(self, port: u16) -> bool {
        self.first <= port && port <= self.last
    }

    /// Returns the number of ports in the range.
    pub fn port_count(self) -> u32 {
        u32::from(self.last) - u32::from(self.first) + 1
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first == self.last {
            write!(f, "{}", self.first)
        } else {
            write!(f, "{}-{}", self.first, self.last)
        }
    }
}

/// One protocol and port combination of an application.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, serde::Serialize, serde::Deserialize)]
pub struct ApplicationTerm {
    /// IP protocol number.
    pub protocol: u8,
    /// Source ports of the original direction.
    pub source_ports: PortRange,
    /// Destination ports of the original direction.
    pub destination_ports: PortRange,
}

impl ApplicationTerm {
    /// Returns true if the term matches the protocol and ports of a flow's original direction.
    #[inline]
    pub fn matches(&self, protocol: u8, source: u16, destination: u16) -> bool {
        self.protocol == protocol
            && self.destination_ports.contains(destination)
            && self.source_ports.contains(source)
    }
}

/// An element of a rule's `application`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ApplicationRef {
    /// Matches every flow. The flow is labelled with the predefined application for its port, if there is
    /// one.
    Any,
    /// Index into [`crate::PREDEFINED_APPLICATIONS`].
    Predefined(u16),
    /// Index into [`crate::PolicyFile::applications`].
    Custom(u16),
}

/// An element of a rule's `source` or `destination`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AddressRef {
    /// Matches every IPv4 and IPv6 address.
    Any,
    /// Index into [`crate::PolicyFile::address_sets`].
    Set(u32),
    /// A prefix written in the rule itself.
    Prefix(IpNet),
}

/// An `[[address_list]]`. Its entries are stored outside the policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressList {
    pub name: Arc<str>,
    /// The DNS servers that resolve the list's host names. If empty, the servers in `/etc/resolv.conf` are
    /// used.
    pub dns_servers: Vec<std::net::SocketAddr>,
    /// The list is outdated if it has not been replaced for this long.
    pub max_age_s: Option<u32>,
    /// Byte offset in the policy text.
    pub text_offset: usize,
}

/// A rule's `source` or `destination` that refers to address lists.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressListCondition {
    /// Indices into the policy's address lists.
    pub list_indices: Vec<u32>,
    /// The entries that are not address lists.
    pub non_list_addresses: Vec<AddressRef>,
}

/// A rule's reference to a zone.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ZoneRef {
    /// Every zone that the policy declares.
    Any,
    /// Index into [`crate::PolicyFile::zones`].
    Zone(u16),
}

/// An `[[application]]` (J3).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Application {
    pub name: Arc<str>,
    /// A flow belongs to the application if it matches any of these terms.
    pub terms: Vec<ApplicationTerm>,
    /// The application's idle timeout, which takes precedence over those of rules, `[session_ttl]` and
    /// protocols (F5).
    pub inactivity_timeout: Option<ConfiguredIdleTimeout>,
    /// The ALG that inspects the application's flows.
    pub alg: Alg,
    /// Byte offset in the policy text.
    pub text_offset: usize,
}

/// An `[[address_set]]`: a named set of IPv4 and IPv6 prefixes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressSet {
    pub name: Arc<str>,
    /// The prefixes, with their host bits cleared.
    pub prefixes: Vec<IpNet>,
    /// Byte offset in the policy text.
    pub text_offset: usize,
}

/// A configured idle timeout: a number of seconds, or `never` (F6).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ConfiguredIdleTimeout {
    /// The range is 1..2764800, or narrower for some keys.
    Seconds(u32),
    /// The session never expires for being idle (F6).
    Never,
}

impl ConfiguredIdleTimeout {
    /// Returns the timeout in milliseconds, or `None` for `never`.
    pub fn timeout_ms(self) -> Option<u64> {
        match self {
            ConfiguredIdleTimeout::Seconds(s) => Some(u64::from(s) * 1000),
            ConfiguredIdleTimeout::Never => None,
        }
    }
}

impl fmt::Display for ConfiguredIdleTimeout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ConfiguredIdleTimeout::Seconds(s) => write!(f, "{s}"),
            ConfiguredIdleTimeout::Never => f.write_str("never"),
        }
    }
}

impl serde::Serialize for ConfiguredIdleTimeout {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match self {
            ConfiguredIdleTimeout::Seconds(n) => s.serialize_u32(*n),
            ConfiguredIdleTimeout::Never => s.serialize_str("never"),
        }
    }
}

/// An application's `alg` setting, which selects the application-layer gateway for its flows (J3, J12).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Alg {
    /// Select the ALG by destination port: FTP for TCP port 21, otherwise none.
    #[default]
    ByPort,
    /// Use no ALG.
    Ignore,
    /// Use the FTP ALG on any port.
    Ftp,
}

/// An entry in a zone's `services` list.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ZoneService {
    /// The permitted service.
    pub service_ref: ServiceRef,
    /// The source addresses that may use the service.
    pub permitted_sources: Vec<AddressRef>,
}

/// The service that a `services` entry refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServiceRef {
    /// An application, as in rules.
    Application(ApplicationRef),
    /// Index into [`crate::NODE_SERVICES`].
    NodeService(u16),
}

/// How a zone checks the source address of a new flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReversePath {
    /// `reverse_path = false`.
    Off,
    /// Drops the firewall's own addresses, and those of other zones' inside networks.
    #[default]
    Narrow,
    /// `reverse_path = true`: the route to the source must lead into this zone.
    Strict,
}

/// A `[[zone]]`: a named set of interfaces. Each node's own configuration assigns its interfaces to zones.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Zone {
    pub name: Arc<str>,
    pub description: Option<Arc<str>>,
    /// The services on the nodes that hosts in this zone may reach. `None` permits all.
    pub permitted_host_services: Option<Vec<ZoneService>>,
    /// The limit for flows from this zone whose rule has no `limit` key.
    pub limit: Option<crate::LimitIndex>,
    pub reverse_path: ReversePath,
    /// Byte offset in the policy text.
    pub text_offset: usize,
}
