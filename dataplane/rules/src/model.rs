//! The validated policy file: every number is in range and every reference resolves. Outside tests, only the
//! policy checker constructs these types, so treat the fields as read-only.

use crate::aging::{AgingSettings, SessionLimitSettings};
use crate::objects::{
    AddressList, AddressListCondition, AddressRef, AddressSet, Application, ApplicationRef, ApplicationTerm,
    ConfiguredIdleTimeout, PortRange, Zone, ZoneRef,
};
use crate::replication::{ReplicationSettings, SetupAck};
use crate::timeouts::TIMEOUT_S_MAX;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

/// Maximum size in bytes of a policy that a cluster accepts.
pub const CLUSTER_POLICY_BYTES_MAX: usize = 8 << 20;
/// Help text for a policy that is too long.
pub const POLICY_TOO_LONG_HELP: &str = "to shorten the policy, remove comments and descriptions, and move \
     repeated addresses into an [[address_set]]";

/// `[timeouts]`: idle timeouts by protocol, in seconds (J2).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Timeouts {
    /// Applies to established TCP connections.
    pub tcp_s: u32,
    pub udp_s: u32,
    /// ICMP and ICMPv6.
    pub icmp_s: u32,
    /// ICMP and ICMPv6 queries that were answered.
    pub icmp_reply_s: u32,
    pub sctp_s: u32,
    /// GRE, ESP and all others.
    pub other_s: u32,
}

impl Default for Timeouts {
    fn default() -> Self {
        Timeouts { tcp_s: 1800, udp_s: 60, icmp_s: 60, icmp_reply_s: 4, sctp_s: 60, other_s: 60 }
    }
}

/// `tcp.time_wait`: the idle timeout of a closed TCP session (J6).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeWaitSetting {
    /// A timeout in seconds (2..600).
    Seconds(u32),
    /// A closed session keeps the idle timeout that it had while it was established.
    Ageout,
}

/// `[tcp]` (J4 to J7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TcpSettings {
    /// Timeout until the handshake completes, in seconds (J4).
    pub initial_timeout_s: u32,
    /// A valid RST ends the session immediately (J5).
    pub rst_invalidate: bool,
    /// A completed FIN exchange ends the session immediately (J6).
    pub fin_invalidate: bool,
    /// Idle timeout after the second FIN (J6).
    pub time_wait: TimeWaitSetting,
    /// `time_wait` counts from the first FIN (J6).
    pub half_close_time_wait: bool,
    /// Drop a first packet that is not a SYN (J7).
    pub syn_check: bool,
    /// Drop payload sent before the handshake completes (J7).
    pub strict_syn_check: bool,
    /// Drop out-of-window segments (J7).
    pub sequence_check: bool,
    /// Drop out-of-window RSTs (J7).
    pub rst_sequence_check: bool,
    /// Like `syn_check`, for packets from a tunnel (J7).
    pub syn_check_in_tunnel: bool,
}

/// `[mss]` (J8).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MssSettings {
    /// Clamps the MSS option of SYNs to this many bytes (64..65535). `None` leaves the option unchanged.
    pub all_tcp: Option<u16>,
    /// True for `all_tcp = "mtu"`, which sets no fixed value.
    pub fits_mtu: bool,
    /// Overrides `all_tcp` for SYNs that enter or leave a tunnel.
    pub tunnel_mss: Option<u16>,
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
pub struct SessionTtlPortEntry {
    /// The entry's unique ID.
    pub id: u16,
    /// IP protocol number, or 0 for any protocol.
    pub protocol: u8,
    /// Destination ports of the original direction (F3). `None` matches every flow of the protocol.
    pub ports: Option<PortRange>,
    pub timeout: ConfiguredIdleTimeout,
    /// Byte offset in the policy text.
    pub text_offset: usize,
}

/// `[session_ttl]` (F1, F2).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SessionTtl {
    /// Timeout for TCP and SCTP sessions that get none from their rule, a port entry or an application
    /// defined in the policy. It overrides the timeouts of predefined applications and protocols, which apply
    /// if this is `None`.
    pub default: Option<ConfiguredIdleTimeout>,
    /// Port entries, in file order.
    pub port_entries: Vec<SessionTtlPortEntry>,
}

/// `[log]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogSettings {
    /// Log first packets that match no rule, in the same way as for a rule with `log = true`.
    pub log_default_deny: bool,
}

/// The action that a rule applies to a flow (J1).
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum Action {
    /// Forward the packet and create a session.
    Permit,
    /// Drop the packet silently.
    Deny,
    /// Drop the packet and reply with a TCP RST or an ICMP unreachable error.
    Reject,
}

/// A `[[rule]]` (J1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rule {
    /// The rule's name, unique within its pair of zones.
    pub name: Arc<str>,
    /// The source zone.
    pub from: ZoneRef,
    /// The destination zone.
    pub to: ZoneRef,
    /// The source address must match one of these entries.
    pub source: Vec<AddressRef>,
    /// The destination address must match one of these entries.
    pub destination: Vec<AddressRef>,
    /// The first matching entry determines the flow's application.
    pub application: Vec<ApplicationRef>,
    pub action: Action,
    /// Idle timeout of the rule's sessions. Only the `inactivity_timeout` of an application takes precedence
    /// (F5).
    pub session_ttl: Option<ConfiguredIdleTimeout>,
    pub is_logging_enabled: bool,
    /// Reply with a RST to a first TCP packet that is not a SYN (J7).
    pub tcp_rst: bool,
    /// True if the rule has `tcp_checks = false`.
    pub skips_tcp_checks: bool,
    /// True if the rule's sessions are replicated. `None` defers to `replication.protocols`.
    pub replicate_sessions: Option<bool>,
    /// The peer acknowledgements that first packets wait for. `None` defers to `replication.setup_ack`.
    pub setup_ack: Option<SetupAck>,
    /// Allows the rule's sessions to use the reserved part of the session table (`limits.reserve_percent`).
    pub may_use_session_reserve: bool,
    pub limit: crate::RuleLimit,
    /// Match only flows whose destination was translated from a public address.
    pub matches_only_dnat_flows: bool,
    /// The source and destination conditions, if they refer to address lists. The corresponding `source` or
    /// `destination` field, which the rule index uses, is then `any`.
    pub list_conditions: [Option<AddressListCondition>; 2],
    /// `None` if the rule has neither `schedule` nor `expires`.
    pub timing: Option<crate::RuleTiming>,
    /// A disabled rule matches nothing.
    pub enabled: bool,
    pub description: Option<Arc<str>>,
    /// Line in the file.
    pub line: u32,
    /// Byte offset in the policy text.
    pub text_offset: usize,
}

/// A validated policy file.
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
    pub log_settings: LogSettings,
    /// `[replication]`.
    pub replication: ReplicationSettings,
    /// `[aging]`.
    pub aging: AgingSettings,
    /// `[limits]`.
    pub limits: SessionLimitSettings,
    /// `[[limit]]`, in file order.
    pub named_limits: Vec<crate::NamedLimit>,
    /// `[[group]]`, in file order.
    pub groups: Vec<crate::RedundancyGroup>,
    pub uplinks: Vec<crate::Uplink>,
    pub virtual_services: Arc<crate::VirtualServices>,
    /// `[[nat_pool]]`, in file order.
    pub nat_pools: Vec<crate::NatPool>,
    /// `[[source_nat]]`, in file order: the order in which they are matched.
    pub source_nat: Vec<crate::SourceNat>,
    /// `[[nat64]]`, in file order: the order in which they are matched.
    pub nat64: Vec<crate::Nat64>,
    /// `[[destination_nat]]`, in file order: the order in which they are matched.
    pub destination_nat: Vec<crate::DestinationNat>,
    /// IPv4 `[[static_nat]]` rules, in file order.
    pub static_nat: Vec<crate::StaticNat>,
    /// IPv6 `[[static_nat]]` rules, in file order.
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
    /// `[[schedule]]`, in file order.
    pub schedules: Vec<crate::Schedule>,
    /// `[[application]]`, in file order.
    pub applications: Vec<Application>,
    /// `[[rule]]`, in file order: the order in which they are matched.
    pub rules: Vec<Rule>,
    /// The policy key that needs the newest cluster format version, or `None` if every supported format has
    /// all keys of this policy.
    pub key_needing_newest_format: Option<KeyRequiringClusterFormat>,
    /// The source text.
    pub text: Arc<str>,
    pub network_references: NetworkReferences,
    /// Indices of the address sets used in the `targets` of auth groups.
    pub auth_target_address_set_indices: BTreeSet<u32>,
    /// Indices of the rules that can never match, which the matcher omits. The value is the earlier rule that
    /// shadows the rule, or `None` if its source and destination have no address family in common.
    pub shadowed_rules: BTreeMap<u32, Option<u32>>,
}

impl Rule {
    /// Returns true if the rule refers to an address list.
    pub fn uses_address_lists(&self) -> bool {
        self.list_conditions.iter().any(Option::is_some)
    }

    /// Returns true if the flows that the rule matches can change without a new revision.
    pub fn is_dynamic(&self) -> bool {
        self.uses_address_lists() || self.timing.is_some()
    }
}

impl PolicyFile {
    /// Returns the entries of a rule's source and destination as they are written in the policy.
    pub fn source_and_destination_names(&self, rule: &Rule) -> [Vec<String>; 2] {
        [(&rule.source, &rule.list_conditions[0]), (&rule.destination, &rule.list_conditions[1])].map(
            |(plain, listed)| {
                let (lists, others) = listed
                    .as_ref()
                    .map_or((&[][..], plain), |side| (&side.list_indices, &side.non_list_addresses));
                let lists = lists.iter().filter_map(|i| self.address_lists.get(*i as usize));
                lists
                    .map(|list| list.name.to_string())
                    .chain(others.iter().map(|it| self.address_name(*it)))
                    .collect()
            },
        )
    }

    /// Returns the entries of `[[source_nat]]` and `[[nat64]]`, which share the public addresses, each with the
    /// name of its table.
    pub fn source_translations(&self) -> impl Iterator<Item = (&'static str, &crate::SourceNat)> {
        let nat64 = self.nat64.iter().map(|entry| ("nat64", &entry.source_nat));
        self.source_nat.iter().map(|nat| ("source_nat", nat)).chain(nat64)
    }

    /// Returns true if any NAT rule uses the addresses of the node's interfaces.
    pub fn nat_uses_interface_addresses(&self) -> bool {
        self.source_translations().any(|(_, nat)| nat.address == crate::SourceNatAddress::Interface)
            || self.destination_nat.iter().any(|nat| nat.matches_interface_addresses)
    }

    /// Returns true if any pool uses full-cone NAT, which lets any remote host send to a mapped port.
    pub fn has_full_cone(&self) -> bool {
        self.nat_pools.iter().any(|pool| pool.full_cone)
    }

    /// Returns the source text.
    pub fn text(&self) -> &Arc<str> {
        &self.text
    }

    /// Returns the name of a zone reference.
    pub fn zone_name(&self, zone: ZoneRef) -> &str {
        match zone {
            ZoneRef::Any => "any",
            ZoneRef::Zone(i) => self.zones.get(usize::from(i)).map_or("?", |z| &z.name),
        }
    }

    /// Returns an address reference as it is written in the policy.
    pub fn address_name(&self, address: AddressRef) -> String {
        match address {
            AddressRef::Any => "any".into(),
            AddressRef::Set(i) => {
                self.address_sets.get(i as usize).map_or("?".into(), |s| s.name.to_string())
            }
            AddressRef::Prefix(p) => p.to_string(),
        }
    }

    /// Returns the name of an application reference.
    pub fn application_name(&self, application: ApplicationRef) -> &str {
        match application {
            ApplicationRef::Any => "any",
            ApplicationRef::Predefined(i) => {
                crate::PREDEFINED_APPLICATIONS.get(usize::from(i)).map_or("?", |p| p.name)
            }
            ApplicationRef::Custom(i) => self.applications.get(usize::from(i)).map_or("?", |a| &a.name),
        }
    }

    /// Returns the prefixes of an address reference, or `None` for `any`.
    pub fn address_prefixes<'a>(&'a self, address: &'a AddressRef) -> Option<&'a [IpNet]> {
        match address {
            AddressRef::Any => None,
            AddressRef::Set(i) => Some(self.address_sets.get(*i as usize).map_or(&[], |s| &s.prefixes)),
            AddressRef::Prefix(p) => Some(std::slice::from_ref(p)),
        }
    }

    /// Returns the terms of an application reference, or `None` for `any`.
    pub fn application_terms(&self, application: ApplicationRef) -> Option<&[ApplicationTerm]> {
        match application {
            ApplicationRef::Any => None,
            ApplicationRef::Predefined(i) => {
                Some(crate::PREDEFINED_APPLICATIONS.get(usize::from(i)).map_or(&[], |p| p.terms))
            }
            ApplicationRef::Custom(i) => {
                Some(self.applications.get(usize::from(i)).map_or(&[], |a| a.terms.as_slice()))
            }
        }
    }
}

/// The parts of a policy that only the nodes can validate, in source order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct NetworkReferences {
    pub interfaces: Vec<InterfaceReference>,
    /// Every prefix that `[wireguard]` routes into tunnels, with its line and column. These prefixes must not
    /// overlap a directly connected subnet.
    pub wireguard_prefixes: Vec<(IpNet, (u32, u32))>,
    /// The `prefix` of each `[[nat64]]` that has this key, with its line and column.
    pub nat64_prefixes: Vec<(IpNet, (u32, u32))>,
}

/// A reference to an interface in a redundancy group or an uplink.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InterfaceReference {
    pub interface_name: String,
    /// The virtual address on the interface, or `None` if the reference comes from a monitor or an uplink.
    pub virtual_address: Option<IpAddr>,
    /// The 1-based line and column. The column counts characters.
    pub line_and_column: (u32, u32),
}

/// A policy key that requires a minimum cluster format. A member that does not know the key would reject the
/// entire policy and keep enforcing the previous one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyRequiringClusterFormat {
    /// The cluster format that introduced the key.
    pub min_cluster_format: u16,
    /// The name of the key and of its table, for messages.
    pub name: String,
    /// Line in the policy file.
    pub line: u32,
}

const _: () = assert!(TIMEOUT_S_MAX as u64 * 1000 <= u32::MAX as u64);
