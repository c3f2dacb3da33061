//! A netfilter ruleset, whichever program printed it.

use super::super::ImportRefusal;
use super::super::draft::NameBook;
use super::numbers::IpFamily;
use super::ranges::Ranges;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Priorities of base chains at which the kernel tracks connections, and translates destinations and sources.
pub(super) const CONNTRACK: i64 = -200;
pub(super) const DSTNAT: i64 = -100;
pub(super) const SRCNAT: i64 = 100;

/// Everything that the files say.
#[derive(Debug, Default)]
pub(super) struct Ruleset {
    pub(super) tables: Vec<Table>,
    /// Rules and chains, numbered from 1 in the order in which they were read.
    places: Vec<Place>,
    /// Makes the names of `places` unique, so that the summary and the policy mean the same rule by a name.
    name_allocator: NameBook,
    /// The names of all `places`.
    reserved_names: BTreeSet<String>,
    /// Sets of addresses that have a name in the source.
    pub(super) set_names: BTreeMap<Ranges, String>,
}

/// Where a rule or a chain stands, and what people know it by.
#[derive(Debug, Default)]
pub(super) struct Place {
    /// Index of the file.
    pub(super) file: usize,
    /// 0 in JSON, which is one line.
    pub(super) line: u32,
    /// Such as `inet filter forward, handle 12`.
    pub(super) label: String,
    /// For the rules that are made of it.
    pub(super) name: String,
    pub(super) text: String,
    pub(super) comment: Option<String>,
    /// What its counter says, if it has one.
    pub(super) packets: Option<u64>,
}

impl Ruleset {
    /// Returns the number of the place.
    pub(super) fn add_place(&mut self, mut place: Place) -> u32 {
        place.name = self.name_allocator.name(&place.name, |_| true);
        self.reserved_names.insert(place.name.clone());
        self.places.push(place);
        self.places.len() as u32
    }

    pub(super) fn places(&self) -> &[Place] {
        &self.places
    }

    /// `None` for 0, which stands for no rule.
    pub(super) fn place(&self, number: u32) -> Option<&Place> {
        self.places.get((number as usize).checked_sub(1)?)
    }

    /// The name of the rule or chain at a place.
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

    /// The base chains at a hook, in the order in which packets pass them.
    pub(super) fn base_chains(&self, hook: Hook, is_nat: bool) -> Vec<(&Table, &Chain, &Base)> {
        let chains = self.tables.iter().flat_map(|table| {
            table.chains.values().filter_map(move |chain| Some((table, chain, chain.base.as_ref()?)))
        });
        let mut chains: Vec<_> =
            chains.filter(|(.., base)| base.hook == hook && base.is_nat == is_nat).collect();
        // Of equal priority, the chain that was made last is the first.
        chains.sort_by_key(|(_, chain, base)| (base.priority, std::cmp::Reverse(chain.place)));
        chains
    }
}

#[derive(Debug, Default)]
pub(super) struct Table {
    pub(super) name: String,
    /// `None`: both.
    pub(super) family: Option<IpFamily>,
    pub(super) chains: BTreeMap<String, Chain>,
    /// It is from `iptables-save`, and not from JSON.
    pub(super) is_saved: bool,
    /// The header of its file says `(nf_tables)`: it is a view of an nftables table, and not of iptables-legacy.
    pub(super) is_nft_view: bool,
}

#[derive(Debug, Default)]
pub(super) struct Chain {
    pub(super) place: u32,
    pub(super) base: Option<Base>,
    pub(super) rules: Vec<Rule>,
}

/// What makes a chain one that packets come to by themselves.
#[derive(Debug)]
pub(super) struct Base {
    pub(super) hook: Hook,
    pub(super) priority: i64,
    pub(super) is_nat: bool,
    /// Its policy is `drop`.
    pub(super) drops: bool,
    /// It sees only the packets that match: those of its devices.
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
    /// A packet must match all of them.
    pub(super) tests: Vec<Test>,
    pub(super) target: Target,
    pub(super) log: bool,
    /// What it does beside its tests, and is not taken over: rate limits, sets that change.
    pub(super) missing: Vec<String>,
}

/// The sender or the receiver of a packet; for interfaces: where it comes in, or leaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum End {
    Source,
    Destination,
}

/// The flags of the TCP segments that a connection needs: SYN, SYN and ACK, ACK, ACK and PSH.
pub(super) const SEGMENTS: [u128; 4] = [0x02, 0x12, 0x10, 0x18];

/// A condition on a packet.
#[derive(Clone, Debug)]
pub(super) enum Test {
    Is(bool),
    Not(Box<Test>),
    All(Vec<Test>),
    Any(Rc<[Test]>),
    Family(IpFamily),
    /// A name, or the begin of names if it ends with `*`.
    Interface(End, String),
    Address(End, Ranges),
    Protocol(Ranges),
    Port(End, Ranges),
    /// The protocol, and its types.
    IcmpType(u128, Ranges),
    /// Whether it holds for each of [`SEGMENTS`].
    TcpFlags([bool; 4]),
    /// Whether it holds for the first packet of a flow, and for later ones.
    State {
        new: bool,
        established: bool,
    },
    /// The packet is an answer.
    Reply,
    /// The destination of its flow was translated.
    Dnat,
    /// The address that the client of its flow named.
    OriginalAddress(Ranges),
    /// The port that the client of its flow named.
    OriginalPort(Ranges),
    /// Its destination is an address of the router.
    Local,
    /// It may hold or not, for this reason.
    Unknown(Rc<str>),
}

impl Test {
    pub(super) fn any(tests: impl IntoIterator<Item = Test>) -> Test {
        Test::Any(tests.into_iter().collect())
    }

    /// A condition of the source that a policy cannot state.
    pub(super) fn unknown(what: &str) -> Test {
        Test::Unknown(format!("Tidegate rules cannot match on `{what}`").into())
    }

    pub(super) fn negated_if(self, negated: bool) -> Test {
        if negated { Test::Not(Box::new(self)) } else { self }
    }

    pub(super) fn protocol(protocol: u128) -> Test {
        Test::Protocol(Ranges::of([protocol]))
    }

    /// The type of an address, as the kernel's routes have it.
    pub(super) fn address_type(end: End, name: &str) -> Test {
        match (name.to_ascii_lowercase().as_str(), end) {
            ("local", End::Destination) => Test::Local,
            ("unicast", End::Destination) => Test::Local.negated_if(true),
            ("unicast", End::Source) => Test::Is(true),
            ("local" | "broadcast" | "multicast" | "anycast", _) => Test::Is(false),
            _ => Test::unknown(&format!("address type {name}")),
        }
    }

    /// Visits the names of interfaces in it.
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

/// What a rule does with the packets that match.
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
    /// It lowers the MSS to this value; `None`: to what the route carries.
    Mss(Option<u32>),
    /// Something that a policy cannot do, for this reason. Its flows are denied.
    Unknown(Rc<str>),
    /// iptables made the rule, and JSON hides a part of it. Holds the verdict, if JSON shows one.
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

/// What addresses and ports become: the first and the last of each.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct NatTarget {
    pub(super) addresses: (u128, u128),
    pub(super) ports: Option<(u128, u128)>,
}

/// Said of a rule with a limit, which is read as for traffic below that limit.
pub(super) const LIMIT: &str = "the rate or connection limit is not enforced; the rule is imported as if all \
    traffic were below the limit";
/// Said of a rule that asks whether the source has a route back.
pub(super) const REVERSE_PATH: &str =
    "the reverse-path check is not enforced; no source address is treated as spoofed";
