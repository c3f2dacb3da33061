//! The policy file as a trusted value: every number is in its range, every reference points at something. Outside tests only
//! the check of a policy's text makes one, so the fields are for reading.

use crate::aging::{AgingSettings, LimitSettings};
use crate::objects::{
    AddressList, AddressRef, AddressSet, Application, ApplicationRef, ListedSide, PortRange, Term, Ttl, Zone,
    ZoneRef,
};
use crate::replication::{ReplicationSettings, SetupAck};
use crate::timeouts::TIMEOUT_S_MAX;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Most bytes of a policy that a cluster agrees on.
pub const CLUSTER_BYTES_MAX: usize = 8 << 20;
/// How a policy gets shorter.
pub const LONG_HELP: &str = "to shorten the policy, remove comments and descriptions, and move \
     repeated addresses into an [[address_set]]";

/// `[timeouts]`: idle timeouts by protocol, in seconds (J2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    /// TCP once the handshake is done.
    pub tcp_s: u32,
    /// UDP.
    pub udp_s: u32,
    /// ICMP and ICMPv6.
    pub icmp_s: u32,
    /// ICMP and ICMPv6 queries that were answered.
    pub icmp_reply_s: u32,
    /// SCTP.
    pub sctp_s: u32,
    /// GRE, ESP and all others.
    pub other_s: u32,
}

impl Default for Timeouts {
    fn default() -> Self {
        Timeouts { tcp_s: 1800, udp_s: 60, icmp_s: 60, icmp_reply_s: 4, sctp_s: 60, other_s: 60 }
    }
}

/// `tcp.time_wait` (J6).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeWaitSetting {
    /// So many seconds (2..600).
    Seconds(u32),
    /// A closed session keeps its service timeout.
    Ageout,
}

/// `[tcp]` (J4 to J7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TcpSettings {
    /// Until the handshake completes, in seconds (J4).
    pub initial_timeout_s: u32,
    /// A valid RST ends the session at once (J5).
    pub rst_invalidate: bool,
    /// The completed close ends the session at once (J6).
    pub fin_invalidate: bool,
    /// Idle timeout after the second FIN (J6).
    pub time_wait: TimeWaitSetting,
    /// `time_wait` counts from the first FIN (J6).
    pub half_close_time_wait: bool,
    /// A first packet that is no SYN is dropped (J7).
    pub syn_check: bool,
    /// Payload before the handshake is done is dropped (J7).
    pub strict_syn_check: bool,
    /// A segment outside its window is dropped (J7).
    pub sequence_check: bool,
    /// A RST outside its window is dropped (J7).
    pub rst_sequence_check: bool,
    /// As `syn_check`, for packets that come out of a tunnel (J7).
    pub syn_check_in_tunnel: bool,
}

/// `[mss]` (J8).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MssSettings {
    /// Largest MSS option that a SYN passes on, in bytes (64..65535); unset: as it is.
    pub all_tcp: Option<u16>,
    /// The same for SYNs into or out of a tunnel, in place of `all_tcp`.
    pub tunnel: Option<u16>,
}

impl Default for TcpSettings {
    fn default() -> Self {
        TcpSettings {
            initial_timeout_s: 20,
            rst_invalidate: false,
            fin_invalidate: false,
            time_wait: TimeWaitSetting::Seconds(150),
            half_close_time_wait: false,
            syn_check: true,
            strict_syn_check: false,
            sequence_check: true,
            rst_sequence_check: false,
            syn_check_in_tunnel: true,
        }
    }
}

/// A `[[session_ttl.port]]` entry (F2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PortTtl {
    /// Its unique number.
    pub id: u16,
    /// Protocol number; 0 is any.
    pub protocol: u8,
    /// Destination ports of the first direction (F3); `None`: every flow of the protocol.
    pub ports: Option<PortRange>,
    /// The idle timeout.
    pub timeout: Ttl,
    /// Place in the text.
    pub at: usize,
}

/// `[session_ttl]` (F1, F2).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SessionTtl {
    /// For TCP and SCTP sessions that nothing more specific covers; `None`: the protocol's own.
    pub default: Option<Ttl>,
    /// Port entries, in file order.
    pub ports: Vec<PortTtl>,
}

/// `[log]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogSettings {
    /// First packets that no rule matches are logged, as those of a rule with `log = true`.
    pub default_deny: bool,
}

/// What a rule does with a flow (J1).
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// Let it pass and set up a session.
    Permit,
    /// Drop it in silence.
    Deny,
    /// Drop it and tell the sender: TCP RST, or ICMP unreachable.
    Reject,
}

/// A `[[rule]]` (J1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rule {
    /// Its name, unique for its zones.
    pub name: Arc<str>,
    /// Zone that the flow's first packet comes from.
    pub from: ZoneRef,
    /// Zone that it leads to.
    pub to: ZoneRef,
    /// The source is in one of them.
    pub source: Vec<AddressRef>,
    /// The destination is in one of them.
    pub destination: Vec<AddressRef>,
    /// The first of them that matches names the flow's application.
    pub application: Vec<ApplicationRef>,
    /// What happens to the flow.
    pub action: Action,
    /// Idle timeout of its sessions (second in F5).
    pub session_ttl: Option<Ttl>,
    /// Whether its flows are logged.
    pub log: bool,
    /// A TCP packet that would be its first but is no SYN is answered with a RST (J7).
    pub tcp_rst: bool,
    /// Whether peers are told of its sessions; `None`: by `replication.protocols`.
    pub sync: Option<bool>,
    /// Whether its flows' first packets wait for peers; `None`: as `replication.setup_ack` says.
    pub setup_ack: Option<SetupAck>,
    /// Its sessions may use the reserve of the table (`limits.reserve_percent`).
    pub critical: bool,
    /// It matches only flows that came to an outside address, from which a table led them on.
    pub translated: bool,
    /// Its source and its destination, where they name lists. The search goes by `source` and `destination`, which are `any` then.
    pub listed: [Option<ListedSide>; 2],
    /// A rule that is not enabled matches nothing.
    pub enabled: bool,
    /// What an operator says about it.
    pub description: Option<Arc<str>>,
    /// Line in the file.
    pub line: u32,
    /// Place in the text.
    pub at: usize,
}

/// A policy file that passed its check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PolicyFile {
    /// `[timeouts]`.
    pub timeouts: Timeouts,
    /// `[tcp]`.
    pub tcp: TcpSettings,
    /// `[mss]`.
    pub mss: MssSettings,
    /// `[session_ttl]`.
    pub session_ttl: SessionTtl,
    /// `[log]`.
    pub log: LogSettings,
    /// `[replication]`.
    pub replication: ReplicationSettings,
    /// `[aging]`.
    pub aging: AgingSettings,
    /// `[limits]`.
    pub limits: LimitSettings,
    /// `[[group]]`, in file order.
    pub groups: Vec<crate::Group>,
    /// `[[nat_pool]]`, in file order.
    pub nat_pools: Vec<crate::NatPool>,
    /// `[[source_nat]]`, in file order: the order in which they are matched.
    pub source_nat: Vec<crate::SourceNat>,
    /// `[[destination_nat]]`, in file order: the order in which they are matched.
    pub destination_nat: Vec<crate::DestinationNat>,
    /// `[[static_nat]]` of IPv4, in file order.
    pub static_nat: Vec<crate::StaticNat>,
    /// `[[static_nat]]` of IPv6, in file order.
    pub prefix_nat: Vec<crate::PrefixNat>,
    /// `[gateway]`.
    pub gateway: Option<Arc<crate::GatewaySettings>>,
    /// `[wireguard]`.
    pub wireguard: Option<Arc<crate::WireGuardSettings>>,
    /// `[[zone]]`, in file order.
    pub zones: Vec<Zone>,
    /// `[[address_set]]`, in file order.
    pub address_sets: Vec<AddressSet>,
    /// `[[address_list]]`.
    pub address_lists: Vec<AddressList>,
    /// `[[application]]`, in file order.
    pub applications: Vec<Application>,
    /// `[[rule]]`, in file order: the order in which they are matched.
    pub rules: Vec<Rule>,
    /// The key that came last of all that it has, if a member of an older release may not know one.
    pub newest_key: Option<NewerKey>,
    /// The text that it was read from.
    pub text: Arc<str>,
    /// Address sets that `targets` of auth groups name.
    pub target_sets: BTreeSet<u32>,
    /// Rules that match no flow, each with the one before it that covers it, if that is why: no flow need be
    /// compared with them.
    pub shadowed: BTreeMap<u32, Option<u32>>,
}

impl Rule {
    /// Whether it names an address list.
    pub fn has_lists(&self) -> bool {
        self.listed.iter().any(Option::is_some)
    }
}

impl PolicyFile {
    /// A rule's source and destination, as they are written.
    pub fn sides_of(&self, rule: &Rule) -> [Vec<String>; 2] {
        [(&rule.source, &rule.listed[0]), (&rule.destination, &rule.listed[1])].map(|(plain, listed)| {
            let (lists, others) =
                listed.as_ref().map_or((&[][..], plain), |side| (&side.lists, &side.others));
            let lists = lists.iter().filter_map(|i| self.address_lists.get(*i as usize));
            lists
                .map(|list| list.name.to_string())
                .chain(others.iter().map(|it| self.address_name(*it)))
                .collect()
        })
    }

    /// Whether translated flows have addresses of the node's interfaces.
    pub fn shares_interfaces(&self) -> bool {
        self.source_nat.iter().any(|nat| nat.address == crate::NatAddress::Interface)
            || self.destination_nat.iter().any(|nat| nat.of_interfaces)
    }

    /// Whether a pool lets any host send to what another one was given.
    pub fn has_full_cone(&self) -> bool {
        self.nat_pools.iter().any(|pool| pool.full_cone)
    }

    /// The text that it was read from.
    pub fn text(&self) -> &Arc<str> {
        &self.text
    }

    /// The name of a zone in a rule.
    pub fn zone_name(&self, zone: ZoneRef) -> &str {
        match zone {
            ZoneRef::Any => "any",
            ZoneRef::Zone(i) => self.zones.get(usize::from(i)).map_or("?", |z| &z.name),
        }
    }

    /// An address of a rule, as written.
    pub fn address_name(&self, address: AddressRef) -> String {
        match address {
            AddressRef::Any => "any".into(),
            AddressRef::Set(i) => {
                self.address_sets.get(i as usize).map_or("?".into(), |s| s.name.to_string())
            }
            AddressRef::Prefix(p) => p.to_string(),
        }
    }

    /// An application of a rule, as written.
    pub fn application_name(&self, application: ApplicationRef) -> &str {
        match application {
            ApplicationRef::Any => "any",
            ApplicationRef::Predefined(i) => crate::PREDEFINED.get(usize::from(i)).map_or("?", |p| p.name),
            ApplicationRef::Own(i) => self.applications.get(usize::from(i)).map_or("?", |a| &a.name),
        }
    }

    /// The prefixes of an address in a rule; `None` is every address.
    pub fn prefixes<'a>(&'a self, address: &'a AddressRef) -> Option<&'a [IpNet]> {
        match address {
            AddressRef::Any => None,
            AddressRef::Set(i) => Some(self.address_sets.get(*i as usize).map_or(&[], |s| &s.prefixes)),
            AddressRef::Prefix(p) => Some(std::slice::from_ref(p)),
        }
    }

    /// The terms of an application in a rule; `None` is every flow.
    pub fn terms(&self, application: ApplicationRef) -> Option<&[Term]> {
        match application {
            ApplicationRef::Any => None,
            ApplicationRef::Predefined(i) => {
                Some(crate::PREDEFINED.get(usize::from(i)).map_or(&[], |p| p.terms))
            }
            ApplicationRef::Own(i) => {
                Some(self.applications.get(usize::from(i)).map_or(&[], |a| a.terms.as_slice()))
            }
        }
    }
}

/// A key that members of a cluster know only from a format on. Who does not know it refuses the whole policy, and would
/// go on with the one before.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewerKey {
    /// Number of the cluster's format that came with it.
    pub format: u16,
    /// The key and its table.
    pub name: String,
    /// Its line in the file.
    pub line: u32,
}

const _: () = assert!(TIMEOUT_S_MAX as u64 * 1000 <= u32::MAX as u64);
