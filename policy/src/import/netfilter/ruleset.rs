//! A model of a netfilter ruleset, shared by the nftables and iptables parsers.

use super::super::ImportRefusal;
use super::super::draft::NameBook;
use super::numbers::IpFamily;
use super::ranges::Ranges;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Netfilter hook priorities of connection tracking, destination NAT and source NAT.
pub(super) const CONNTRACK: i64 = -200;
pub(super) const DSTNAT: i64 = -100;
pub(super) const SRCNAT: i64 = 100;

/// The combined contents of all input files.
#[derive(Debug, Default)]
pub(super) struct Ruleset {
    pub(super) tables: Vec<Table>,
    /// Source locations of all rules and chains, numbered from 1 in the order in which they were read.
    places: Vec<Place>,
    /// Makes the names in `places` unique, so that a name refers to the same rule in the summary and in the
    /// policy.
    name_allocator: NameBook,
    /// The names of all entries in `places`.
    reserved_names: BTreeSet<String>,
    /// Names of the address sets that are named in the source, keyed by their contents.
    pub(super) set_names: BTreeMap<Ranges, String>,
}

/// The source location of a rule or chain, with the details that identify it to the user.
#[derive(Debug, Default)]
pub(super) struct Place {
    /// Index of the input file.
    pub(super) file: usize,
    /// Line number, or 0 for JSON input, which is a single line.
    pub(super) line: u32,
    /// The location as shown in messages, such as `inet filter forward, handle 12`.
    pub(super) label: String,
    /// Base name for the policy rules generated from this rule or chain.
    pub(super) name: String,
    pub(super) text: String,
    pub(super) comment: Option<String>,
    /// The value of the rule's packet counter, if it has one.
    pub(super) packets: Option<u64>,
}

impl Ruleset {
    /// Records a source location, makes its name unique, and returns its 1-based number.
    pub(super) fn add_place(&mut self, mut place: Place) -> u32 {
        place.name = self.name_allocator.name(&place.name, |_| true);
        self.reserved_names.insert(place.name.clone());
        self.places.push(place);
        self.places.len() as u32
    }

    pub(super) fn places(&self) -> &[Place] {
        &self.places
    }

    /// Returns the source location with this number, or `None` for 0, which means "no rule".
    pub(super) fn place(&self, number: u32) -> Option<&Place> {
        self.places.get((number as usize).checked_sub(1)?)
    }

    /// Returns the name of the rule or chain with this location number, or "default" if there is none.
    pub(super) fn name(&self, number: u32) -> &str {
        self.place(number).map_or("default", |place| &place.name)
    }

    /// Returns a name for the next policy entry made from a source rule. The first entry gets the rule's own name,
    /// and further entries get a suffix that no other source rule has.
    pub(super) fn allocate_name(&self, number: u32, names: &mut NameBook) -> String {
        let own: &str = self.name(number);
        names.name(own, |name| name == own || !self.reserved_names.contains(name))
    }

    pub(super) fn refusal(&self, number: u32, message: &str) -> ImportRefusal {
        match self.place(number) {
            Some(Place { file, line: 0, label, .. }) => {
                ImportRefusal::new(0, format!("{label}: {message}")).in_file(*file)
            }
            Some(place) => ImportRefusal::new(place.line, message).in_file(place.file),
            None => ImportRefusal::new(0, message),
        }
    }

    /// Returns the NAT or filter base chains at a hook, in the order in which packets traverse them.
    pub(super) fn base_chains(&self, hook: Hook, is_nat: bool) -> Vec<(&Table, &Chain, &Base)> {
        let chains = self.tables.iter().flat_map(|table| {
            table.chains.values().filter_map(move |chain| Some((table, chain, chain.base.as_ref()?)))
        });
        let mut chains: Vec<_> =
            chains.filter(|(.., base)| base.hook == hook && base.is_nat == is_nat).collect();
        // Among chains of equal priority, the most recently created one runs first.
        chains.sort_by_key(|(_, chain, base)| (base.priority, std::cmp::Reverse(chain.place)));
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
    pub(super) is_saved: bool,
    /// True if the file header contains `(nf_tables)`, so the table is a view of an nftables table rather
    /// than an iptables-legacy table.
    pub(super) is_nft_view: bool,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    pub(super) place: u32,
    pub(super) base: Option<Base>,
    pub(super) rules: Vec<Rule>,
}

/// The properties of a base chain: a chain that is attached to a hook rather than reached by a jump.
#[derive(Debug)]
pub(super) struct Base {
    pub(super) hook: Hook,
    pub(super) priority: i64,
    pub(super) is_nat: bool,
    /// True if the chain policy is `drop`.
    pub(super) drops: bool,
    /// Restricts the chain to packets on the devices that it is bound to.
    pub(super) only: Option<Test>,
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
    pub(super) fn named(name: &str) -> Option<Hook> {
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
    pub(super) place: u32,
    /// Match conditions. A packet must satisfy all of them.
    pub(super) tests: Vec<Test>,
    pub(super) target: Target,
    pub(super) log: bool,
    /// Descriptions of the rule's features that are not imported, such as rate limits and dynamic sets.
    pub(super) missing: Vec<String>,
}

/// Selects the source or destination of a packet. For interfaces, this means ingress or egress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum End {
    Source,
    Destination,
}

/// TCP flag combinations that every connection needs: SYN, SYN+ACK, ACK and PSH+ACK.
pub(super) const SEGMENTS: [u128; 4] = [0x02, 0x12, 0x10, 0x18];

/// A match condition on a packet.
#[derive(Clone, Debug)]
pub(super) enum Test {
    Is(bool),
    Not(Box<Test>),
    All(Vec<Test>),
    Any(Rc<[Test]>),
    Family(IpFamily),
    /// An interface name, or a name prefix if it ends with `*`.
    Interface(End, String),
    Address(End, Ranges),
    Protocol(Ranges),
    Port(End, Ranges),
    /// The protocol number (ICMP or ICMPv6) and the matching ICMP types.
    IcmpType(u128, Ranges),
    /// The match result for each flag combination in [`SEGMENTS`].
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
    OriginalAddress(Ranges),
    /// The flow's destination port before NAT.
    OriginalPort(Ranges),
    /// The destination is one of the router's own addresses.
    Local,
    /// A condition that the import cannot evaluate, with the reason.
    Unknown(Rc<str>),
}

impl Test {
    pub(super) fn any(tests: impl IntoIterator<Item = Test>) -> Test {
        Test::Any(tests.into_iter().collect())
    }

    /// Creates the placeholder for a condition of the original ruleset that a policy cannot express.
    pub(super) fn unknown(what: &str) -> Test {
        Test::Unknown(format!("Tidegate rules cannot match on `{what}`").into())
    }

    pub(super) fn negated_if(self, negated: bool) -> Test {
        if negated { Test::Not(Box::new(self)) } else { self }
    }

    pub(super) fn protocol(protocol: u128) -> Test {
        Test::Protocol(Ranges::of([protocol]))
    }

    /// Converts a match on the kernel's route type for an address, such as `local` or `unicast`.
    pub(super) fn address_type(end: End, name: &str) -> Test {
        match (name.to_ascii_lowercase().as_str(), end) {
            ("local", End::Destination) => Test::Local,
            ("unicast", End::Destination) => Test::Local.negated_if(true),
            ("unicast", End::Source) => Test::Is(true),
            ("local" | "broadcast" | "multicast" | "anycast", _) => Test::Is(false),
            _ => Test::unknown(&format!("address type {name}")),
        }
    }

    /// Calls `visit` for every interface name in this condition, including nested conditions.
    pub(super) fn interfaces<'t>(&'t self, visit: &mut impl FnMut(&'t str)) {
        match self {
            Test::Interface(_, name) => visit(name),
            Test::Not(test) => test.interfaces(visit),
            Test::All(tests) => tests.iter().for_each(|test| test.interfaces(visit)),
            Test::Any(tests) => tests.iter().for_each(|test| test.interfaces(visit)),
            _ => {}
        }
    }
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
    /// Clamps the MSS to this value, or to the path MTU if `None`.
    Mss(Option<u32>),
    /// An action that a policy cannot express, with the reason. Matching flows are denied.
    Unknown(Rc<str>),
    /// A rule created by iptables, which the nftables JSON shows only in part. Holds the verdict, if the JSON
    /// shows one.
    Hidden(Option<Box<Target>>),
}

impl Target {
    pub(super) fn unknown(what: &str) -> Target {
        Target::Unknown(format!("`{what}` is not supported").into())
    }

    pub(super) fn redirect() -> Target {
        Target::Unknown(
            "redirecting traffic to the node itself is not supported; matching traffic is denied".into(),
        )
    }
}

/// The addresses and ports to translate to, each as an inclusive range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct NatTarget {
    pub(super) addresses: (u128, u128),
    pub(super) ports: Option<(u128, u128)>,
}

/// The finding for a rule with a rate or connection limit.
pub(super) const LIMIT: &str = "the rate or connection limit is not enforced; the rule is imported as if all \
    traffic were below the limit";
/// The finding for a rule with a reverse-path check.
pub(super) const REVERSE_PATH: &str =
    "the reverse-path check is not enforced; no source address is treated as spoofed";
