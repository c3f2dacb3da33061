//! A model of a netfilter ruleset, shared by the nftables and iptables parsers.

use super::super::ImportError;
use super::super::draft::NameAllocator;
use super::encoding::IpFamily;
use super::flows::FlowAxis;
use super::ranges::RangeSet;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Netfilter hook priorities of connection tracking, destination NAT and source NAT.
pub(super) const PRIORITY_CONNTRACK: i64 = -200;
pub(super) const PRIORITY_DSTNAT: i64 = -100;
pub(super) const PRIORITY_SRCNAT: i64 = 100;

/// The combined contents of all input files.
#[derive(Debug, Default)]
pub(super) struct Ruleset {
    pub(super) tables: Vec<Table>,
    /// Source locations of all rules and chains, numbered from 1 in the order in which they were read.
    source_locations: Vec<SourceLocation>,
    /// Makes the names in `locations` unique, so that a name refers to the same rule in the summary and in the
    /// policy.
    name_allocator: NameAllocator,
    /// The names of all entries in `locations`.
    location_names: BTreeSet<String>,
    /// Names of the address sets that are named in the source, keyed by their contents.
    pub(super) set_names_by_addresses: BTreeMap<RangeSet, String>,
    /// The ipsets that rules fill with `-j SET`.
    pub(super) ipsets_filled_by_rules: BTreeSet<String>,
}

/// The source location of a rule or chain, with the details that identify it to the user.
#[derive(Debug, Default)]
pub(super) struct SourceLocation {
    /// Index of the input file.
    pub(super) file_index: usize,
    /// Line number, or 0 for JSON input, which is a single line.
    pub(super) line: u32,
    /// The location as shown in messages, such as `inet filter forward, handle 12`.
    pub(super) display_text: String,
    /// Base name for the policy rules generated from this rule or chain.
    pub(super) name: String,
    pub(super) text: String,
    pub(super) comment: Option<String>,
    /// The value of the rule's packet counter, if it has one.
    pub(super) packet_count: Option<u64>,
}

impl Ruleset {
    /// Records a source location, makes its name unique, and returns its 1-based number.
    pub(super) fn add_location(&mut self, mut location: SourceLocation) -> u32 {
        location.name = self.name_allocator.allocate(&location.name, |_| true);
        self.location_names.insert(location.name.clone());
        self.source_locations.push(location);
        self.source_locations.len() as u32
    }

    pub(super) fn source_locations(&self) -> &[SourceLocation] {
        &self.source_locations
    }

    /// Returns the source location with this number, or `None` for 0, which means "no rule".
    pub(super) fn source_location(&self, location_id: u32) -> Option<&SourceLocation> {
        self.source_locations.get((location_id as usize).checked_sub(1)?)
    }

    /// Returns the name of the rule or chain with this location number, or "default" if there is none.
    pub(super) fn rule_or_chain_name(&self, location_id: u32) -> &str {
        self.source_location(location_id).map_or("default", |location| &location.name)
    }

    /// Returns a name for the next policy entry made from a source rule. The first entry gets the rule's own name,
    /// and further entries get a suffix that no other source rule has.
    pub(super) fn allocate_policy_entry_name(&self, location_id: u32, names: &mut NameAllocator) -> String {
        let base_name: &str = self.rule_or_chain_name(location_id);
        names.allocate(base_name, |name| name == base_name || !self.location_names.contains(name))
    }

    pub(super) fn error_at(&self, location_id: u32, message: &str) -> ImportError {
        match self.source_location(location_id) {
            Some(SourceLocation { file_index, line: 0, display_text, .. }) => {
                ImportError::new(0, format!("{display_text}: {message}")).in_file(*file_index)
            }
            Some(location) => ImportError::new(location.line, message).in_file(location.file_index),
            None => ImportError::new(0, message),
        }
    }

    /// Returns the NAT or filter base chains at a hook, in the order in which packets traverse them.
    pub(super) fn base_chains(&self, hook: Hook, is_nat: bool) -> Vec<(&Table, &Chain, &BaseChainConfig)> {
        let chains = self.tables.iter().flat_map(|table| {
            table
                .chains
                .values()
                .filter_map(move |chain| Some((table, chain, chain.base_chain_config.as_ref()?)))
        });
        let mut chains: Vec<_> =
            chains.filter(|(.., base)| base.hook == hook && base.is_nat == is_nat).collect();
        // Among chains of equal priority, the most recently created one runs first.
        chains.sort_by_key(|(_, chain, base)| (base.priority, std::cmp::Reverse(chain.location_id)));
        chains
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) name: String,
    /// `None` if the table applies to both IPv4 and IPv6.
    pub(super) family: Option<IpFamily>,
    pub(super) chains: BTreeMap<String, Chain>,
    /// True if the table was read from `iptables-save` output rather than from nftables JSON.
    pub(super) is_from_iptables_save: bool,
    /// True if the file header contains `(nf_tables)`, so the table is a view of an nftables table rather
    /// than an iptables-legacy table.
    pub(super) is_from_iptables_nft: bool,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    pub(super) location_id: u32,
    pub(super) base_chain_config: Option<BaseChainConfig>,
    pub(super) rules: Vec<Rule>,
}

/// The properties of a base chain: a chain that is attached to a hook rather than reached by a jump.
#[derive(Debug)]
pub(super) struct BaseChainConfig {
    pub(super) hook: Hook,
    pub(super) priority: i64,
    pub(super) is_nat: bool,
    /// True if the chain policy is `drop`.
    pub(super) is_policy_drop: bool,
    /// Restricts the chain to packets on the devices that it is bound to.
    pub(super) device_condition: Option<MatchCondition>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Hook {
    Prerouting,
    Input,
    Forward,
    Output,
    Postrouting,
}

impl Hook {
    pub(super) fn from_name(name: &str) -> Option<Hook> {
        Some(match name.to_ascii_lowercase().as_str() {
            "prerouting" => Hook::Prerouting,
            "input" => Hook::Input,
            "forward" => Hook::Forward,
            "output" => Hook::Output,
            "postrouting" => Hook::Postrouting,
            _ => return None,
        })
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Rule {
    pub(super) location_id: u32,
    /// Match conditions. A packet must satisfy all of them.
    pub(super) conditions: Vec<MatchCondition>,
    pub(super) target: Target,
    pub(super) log: bool,
    /// Descriptions of the rule's effects that are not imported, such as setting a mark or assigning a helper.
    pub(super) unimported_features: Vec<String>,
    /// The lists to which the rule adds a packet's address, each with the number of leading `conditions` that
    /// the packet must satisfy for that.
    pub(super) list_additions: Vec<(DynamicList, usize)>,
}

/// A `recent` list, ipset or nftables set that rules fill, and the address of a packet that is its key.
#[derive(Clone, Debug)]
pub(super) struct DynamicList {
    /// The kind and the name, as messages show them.
    pub(super) name: Rc<str>,
    pub(super) side: PacketSide,
}

impl DynamicList {
    pub(super) fn new(kind: &str, name: &str, is_keyed_by_destination: bool) -> DynamicList {
        let side = if is_keyed_by_destination { PacketSide::Destination } else { PacketSide::Source };
        DynamicList { name: format!("{kind} {name}").into(), side }
    }
}

/// Selects the source or destination of a packet. For interfaces, this means ingress or egress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PacketSide {
    Source,
    Destination,
}

/// TCP flag combinations that every connection needs: SYN, SYN+ACK, ACK and PSH+ACK.
pub(super) const ESSENTIAL_TCP_FLAG_COMBINATIONS: [u128; 4] = [0x02, 0x12, 0x10, 0x18];

/// A match condition on a packet.
#[derive(Clone, Debug)]
pub(super) enum MatchCondition {
    Constant(bool),
    Not(Box<MatchCondition>),
    All(Vec<MatchCondition>),
    Any(Rc<[MatchCondition]>),
    Family(IpFamily),
    /// An interface name, or a name prefix if it ends with `*`.
    Interface(PacketSide, String),
    Address(PacketSide, RangeSet),
    Protocol(RangeSet),
    Port(PacketSide, RangeSet),
    /// The protocol number (ICMP or ICMPv6) and the matching ICMP types.
    IcmpType(u128, RangeSet),
    /// The match result for each flag combination in [`ESSENTIAL_TCP_FLAG_COMBINATIONS`].
    TcpFlags([bool; 4]),
    /// A conntrack state match: the result for the first packet of a flow and for later packets.
    State {
        new: bool,
        established: bool,
    },
    /// The packet travels in the reply direction.
    Reply,
    /// Destination NAT was applied to the packet's flow.
    Dnat,
    /// The flow's destination address before NAT.
    OriginalAddress(RangeSet),
    /// The flow's destination port before NAT.
    OriginalPort(RangeSet),
    /// The destination is one of the router's own addresses.
    LocalDestination,
    /// The packet is a broadcast or multicast, and therefore belongs to no flow.
    BroadcastOrMulticast,
    /// The packet violates a guard. Ordinary traffic violates none.
    Violates(Rc<Guard>),
    /// The address is a member of the ipset with this name.
    InIpset(PacketSide, Rc<str>),
    /// The flow has itself passed a rule that adds it to the list.
    AddedItself(DynamicList),
    /// The packet arrives at one of these values of a time axis.
    Time(FlowAxis, RangeSet),
    /// A condition that the import cannot evaluate, with the reason.
    Unsupported(Rc<str>),
}

/// A check that ordinary traffic passes, such as a rate limit. The rules are imported as if every guard passed.
/// A guard that affects a verdict then becomes a limit or a zone setting, or is reported as missing.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Guard {
    /// A source may have at most `max` connections. `prefix_len` groups sources; `None` means single addresses.
    SessionsPerSource { max: u32, prefix_len: Option<u8> },
    /// A destination address may have at most `max` connections.
    SessionsPerDestination { max: u32 },
    /// A source may send `count` matching packets in `period_s` seconds, and `burst` at once.
    RatePerSource { count: u32, period_s: u32, burst: u32, prefix_len: Option<u8> },
    /// The route back to the source must use the ingress interface.
    ReversePath,
    /// A limit of bytes per second. The text is a noun phrase.
    Bandwidth(String),
    /// A check without an equivalent. The text is a noun phrase, such as "the rate limit for all sources together".
    Other(String),
}

impl MatchCondition {
    pub(super) fn violates(guard: Guard) -> MatchCondition {
        MatchCondition::Violates(Rc::new(guard))
    }

    pub(super) fn violates_other(description: &str) -> MatchCondition {
        MatchCondition::violates(Guard::Other(description.to_owned()))
    }

    pub(super) fn any(conditions: impl IntoIterator<Item = MatchCondition>) -> MatchCondition {
        MatchCondition::Any(conditions.into_iter().collect())
    }

    /// Creates the placeholder for a condition of the original ruleset that a policy cannot express.
    pub(super) fn unsupported(construct: &str) -> MatchCondition {
        MatchCondition::Unsupported(format!("Tidegate rules cannot match on `{construct}`").into())
    }

    pub(super) fn negated_if(self, negated: bool) -> MatchCondition {
        if negated { MatchCondition::Not(Box::new(self)) } else { self }
    }

    pub(super) fn protocol(protocol: u128) -> MatchCondition {
        MatchCondition::Protocol(RangeSet::from_values([protocol]))
    }

    /// Converts a match on the kernel's route type for an address, such as `local` or `unicast`.
    pub(super) fn from_address_type(side: PacketSide, name: &str) -> MatchCondition {
        match (name.to_ascii_lowercase().as_str(), side) {
            ("local", PacketSide::Destination) => MatchCondition::LocalDestination,
            ("unicast", PacketSide::Destination) => MatchCondition::LocalDestination.negated_if(true),
            ("unicast", PacketSide::Source) => MatchCondition::Constant(true),
            ("broadcast" | "multicast", PacketSide::Destination) => MatchCondition::BroadcastOrMulticast,
            ("local" | "broadcast" | "multicast" | "anycast", _) => MatchCondition::Constant(false),
            _ => MatchCondition::unsupported(&format!("address type {name}")),
        }
    }

    /// Converts a match on the link-layer packet type, such as `host` or `broadcast`.
    pub(super) fn from_packet_type(name: &str) -> MatchCondition {
        match name.to_ascii_lowercase().as_str() {
            "broadcast" | "bcast" | "multicast" | "mcast" => MatchCondition::BroadcastOrMulticast,
            name => MatchCondition::Constant(matches!(name, "host" | "unicast")),
        }
    }

    /// Calls `visit` for every interface name in this condition, including nested conditions.
    pub(super) fn visit_interfaces<'t>(&'t self, visit: &mut impl FnMut(&'t str)) {
        match self {
            MatchCondition::Interface(_, name) => visit(name),
            MatchCondition::Not(condition) => condition.visit_interfaces(visit),
            MatchCondition::All(conditions) => {
                conditions.iter().for_each(|condition| condition.visit_interfaces(visit))
            }
            MatchCondition::Any(conditions) => {
                conditions.iter().for_each(|condition| condition.visit_interfaces(visit))
            }
            _ => {}
        }
    }
}

/// The value to which a rule clamps the MSS.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MssClamp {
    Fixed(u32),
    PathMtu,
    /// The rule computes the value, or the export hides it.
    Unknown,
}

/// The action that a rule applies to matching packets.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) enum Target {
    #[default]
    Continue,
    Accept,
    Drop,
    Reject,
    Return,
    Jump(String),
    Goto(String),
    Dnat(NatTarget),
    Snat(NatTarget),
    Masquerade,
    ClampMss(MssClamp),
    /// An action that a policy cannot express, with the reason. Matching flows are denied.
    Unsupported(Rc<str>),
    /// A rule created by iptables, which the nftables JSON shows only in part. Holds the verdict, if the JSON
    /// shows one.
    IptablesExtension(Option<Box<Target>>),
}

impl Target {
    pub(super) fn unsupported(construct: &str) -> Target {
        Target::Unsupported(format!("`{construct}` is not supported").into())
    }

    pub(super) fn unsupported_redirect() -> Target {
        Target::Unsupported(
            "redirecting traffic to the node itself is not supported; matching traffic is denied".into(),
        )
    }
}

/// The addresses and ports to translate to, each as an inclusive range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct NatTarget {
    pub(super) address_range: (u128, u128),
    pub(super) port_range: Option<(u128, u128)>,
}
