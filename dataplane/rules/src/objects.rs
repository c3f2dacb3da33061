//! What rules name: zones, address sets, applications with their ports and timeouts.

use ipnet::IpNet;
use std::fmt;
use std::sync::Arc;

/// Ports from `first` to `last`, both included; `first <= last`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PortRange {
    /// Lowest port.
    pub first: u16,
    /// Highest port.
    pub last: u16,
}

impl PortRange {
    /// Every port.
    pub const ALL: PortRange = PortRange { first: 0, last: u16::MAX };

    /// Whether the range holds that port.
    #[inline]
    pub fn contains(self, port: u16) -> bool {
        self.first <= port && port <= self.last
    }

    /// How many ports it holds.
    pub fn width(self) -> u32 {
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
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Term {
    /// Protocol number.
    pub protocol: u8,
    /// Source ports of the first direction.
    pub source: PortRange,
    /// Destination ports of the first direction.
    pub destination: PortRange,
}

impl Term {
    /// Whether a flow's first direction is of this protocol and these ports.
    #[inline]
    pub fn matches(&self, protocol: u8, source: u16, destination: u16) -> bool {
        self.protocol == protocol && self.destination.contains(destination) && self.source.contains(source)
    }
}

/// An element of a rule's `application`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ApplicationRef {
    /// Every flow; the application's label is the predefined one of its port, if there is one.
    Any,
    /// Index into [`crate::PREDEFINED`].
    Predefined(u16),
    /// Index into [`PolicyFile::applications`].
    Own(u16),
}

/// An element of a rule's `source` or `destination`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AddressRef {
    /// Every address of both families.
    Any,
    /// Index into [`PolicyFile::address_sets`].
    Set(u32),
    /// A prefix written in the rule itself.
    Prefix(IpNet),
}

/// An `[[address_list]]`. Its entries are not in the policy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressList {
    /// Its name.
    pub name: Arc<str>,
    /// Who is asked for its host names; none: the servers of `/etc/resolv.conf`.
    pub dns: Vec<std::net::SocketAddr>,
    /// Byte offset in the file.
    pub at: usize,
}

/// A rule's `source` or `destination` that names lists.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListedSide {
    /// Indices into the policy's address lists.
    pub lists: Vec<u32>,
    /// What stands beside them.
    pub others: Vec<AddressRef>,
}

/// A zone in a rule.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ZoneRef {
    /// Every zone that the policy declares.
    Any,
    /// Index into [`PolicyFile::zones`].
    Zone(u16),
}

/// An `[[application]]` (J3).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Application {
    /// Its name.
    pub name: Arc<str>,
    /// A flow that matches any of them is of this application.
    pub terms: Vec<Term>,
    /// Its own idle timeout (first in F5).
    pub inactivity_timeout: Option<Ttl>,
    /// Which helper reads its flows.
    pub alg: Alg,
    /// Place in the text.
    pub at: usize,
}

/// An `[[address_set]]`: a name for prefixes of either family.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AddressSet {
    /// Its name.
    pub name: Arc<str>,
    /// Its prefixes, without host bits.
    pub prefixes: Vec<IpNet>,
    /// Place in the text.
    pub at: usize,
}

/// An idle timeout as written: seconds, or `never` (F6).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Ttl {
    /// So many seconds (1..2764800 or narrower, by the key).
    Seconds(u32),
    /// It does not end by being idle (F6).
    Never,
}

impl Ttl {
    /// In milliseconds; `None` is `never`.
    pub fn timeout_ms(self) -> Option<u64> {
        match self {
            Ttl::Seconds(s) => Some(u64::from(s) * 1000),
            Ttl::Never => None,
        }
    }
}

impl fmt::Display for Ttl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Ttl::Seconds(s) => write!(f, "{s}"),
            Ttl::Never => f.write_str("never"),
        }
    }
}

impl serde::Serialize for Ttl {
    fn serialize<S: serde::Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match self {
            Ttl::Seconds(n) => s.serialize_u32(*n),
            Ttl::Never => s.serialize_str("never"),
        }
    }
}

/// `alg` of an application: the helper that reads its flows (J3, J12).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Alg {
    /// The one of the destination port, if there is one: FTP for TCP 21.
    #[default]
    ByPort,
    /// None.
    Ignore,
    /// FTP, whatever the port.
    Ftp,
}

/// An entry of `services`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Service {
    /// What is let in.
    pub what: ServiceRef,
    /// For whom.
    pub source: Vec<AddressRef>,
}

/// What an entry names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServiceRef {
    /// An application, as in rules.
    Application(ApplicationRef),
    /// Index into [`crate::NODE_SERVICES`].
    OfNode(u16),
}

/// A `[[zone]]`: a name for a set of ports. Which ports is the node's own configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Zone {
    /// Its name.
    pub name: Arc<str>,
    /// What an operator says about it.
    pub description: Option<Arc<str>>,
    /// What of the nodes themselves answers it; `None`: everything.
    pub services: Option<Vec<Service>>,
    /// Place in the text.
    pub at: usize,
}
