//! Classifies the statements under `security nat`, `zones`, `address-book`, `applications` and `interfaces`
//! for the import report.
//!
//! A statement that is not listed here is reported as unknown, so that none is silently ignored.

use super::super::report::{Effect, ImportReport};
use super::interfaces::{Units, is_own};
use super::tree::{Id, WordTree};

/// Specifies how a statement and its subtree are handled.
#[derive(Clone, Copy, Debug)]
enum Fate {
    /// Another module imports or reports the statement.
    Read,
    /// The statement is not imported, but does not affect which traffic is permitted. Contains the reason.
    Noted(&'static str),
    /// The statement affects traffic and is not imported. Contains the message to report.
    Missing(&'static str),
    /// A block of statements.
    Block(Statements),
    /// A list of names, each with a block of statements.
    Named(Statements),
}

/// Pairs of space-separated keywords and their handling. `*` matches any other keyword.
type Statements = &'static [(&'static str, Fate)];

use Fate::{Block, Missing, Named, Noted, Read};

const IDLE: Fate = Noted("the statement does not affect which traffic is permitted");
const OF_NODES: &str = "interfaces and their addresses are configured on each node, not in the policy";
const LINK: Fate = Noted(OF_NODES);
const OWN_PORTS: Fate = Noted(
    "this NAT tuning option has no equivalent in Tidegate, which chooses NAT addresses and ports \
     automatically",
);
const FILTER: Fate = Missing("firewall filters on interfaces are not imported");
const POLICER: Fate = Missing("interface policers (rate limits) are not imported");
const PORT_RANGE: Fate =
    Missing("source NAT: port ranges and port blocks are not imported; a flow may be translated to any port");

static SECURITY: Statements =
    &[("nat", Block(NAT)), ("zones", Block(ZONES)), ("address-book", Named(BOOK)), ("*", Read)];

static NAT: Statements = &[
    ("source", Block(SOURCE)),
    ("destination", Block(&[("pool", Named(SERVER_POOL)), ("rule-set", Named(RULE_SET))])),
    ("static", Block(&[("rule-set", Named(RULE_SET))])),
    ("proxy-arp", Block(&[("interface", Named(&[("address", Read)]))])),
    (
        "proxy-ndp",
        Missing(
            "`proxy-ndp` is not imported; add its addresses to a redundancy group ([[group]]), or route \
             them to the nodes",
        ),
    ),
    ("natv6v4", Missing("`natv6v4` is not supported: Tidegate does not translate IPv6 to IPv4")),
    ("traceoptions", IDLE),
];
static SOURCE: Statements = &[
    ("pool", Named(SOURCE_POOL)),
    ("rule-set", Named(RULE_SET)),
    ("pool-utilization-alarm", IDLE),
    ("address-persistent port-randomization port-round-robin port-scaling-enlargement", OWN_PORTS),
    ("interface session-drop-hold-down session-persistence-scan", OWN_PORTS),
    ("pool-default-port-range pool-default-twin-port-range", PORT_RANGE),
];
static SOURCE_POOL: Statements = &[
    ("address host-address-base", Read),
    ("description pool-utilization-alarm", IDLE),
    ("address-persistent address-pooling address-shared", OWN_PORTS),
    ("port", Block(POOL_PORTS)),
    (
        "overflow-pool",
        Missing(
            "source NAT: `overflow-pool` is not supported; new flows are refused when the pool is exhausted",
        ),
    ),
    (
        "limit-ports-per-host",
        Missing(
            "source NAT: `limit-ports-per-host` is not imported; to limit each host, set \
            `sessions_per_source`",
        ),
    ),
    (
        "routing-instance",
        Missing(
            "source NAT: the pool's `routing-instance` is ignored, because a node has only one routing table",
        ),
    ),
];
static POOL_PORTS: Statements = &[
    (
        "no-translation",
        Missing(
            "source NAT: `port no-translation` is not supported; hosts share the pool addresses, and \
             source ports may change",
        ),
    ),
    ("range block-allocation deterministic", PORT_RANGE),
    ("port-overloading-factor", OWN_PORTS),
];
static SERVER_POOL: Statements = &[("address routing-instance", Read), ("description", IDLE)];
static RULE_SET: Statements = &[("from to", Read), ("description", IDLE), ("rule", Named(NAT_RULE))];
static NAT_RULE: Statements = &[
    ("description", IDLE),
    ("then", Block(&[("rule-session-count-alarm", IDLE), ("*", Read)])),
    ("*", Read),
];

static ZONES: Statements = &[
    ("security-zone", Named(ZONE)),
    (
        "functional-zone",
        Noted(
            "Tidegate has no functional zones, and does not filter a management interface unless it is \
             configured as a [[port]]",
        ),
    ),
];
static ZONE: Statements = &[
    ("address-book", Block(BOOK)),
    ("host-inbound-traffic", Block(INBOUND)),
    ("interfaces", Named(&[("host-inbound-traffic", Block(INBOUND))])),
    ("description application-tracking source-identity-log", IDLE),
    ("tcp-rst", Noted("Tidegate has no per-zone `tcp-rst`; set `tcp_rst` in each [[rule]] instead")),
    ("screen", Missing("screens (protection against floods, scans and malformed packets) are not imported")),
    (
        "advance-policy-based-routing-profile",
        Missing("advanced policy-based routing (APBR) is not supported"),
    ),
    (
        "enable-reverse-reroute",
        Missing("`enable-reverse-reroute` is not supported; replies follow the routing table"),
    ),
    (
        "unidirectional-session-refreshing",
        Missing(
            "`unidirectional-session-refreshing` is not supported; packets in either direction refresh a \
             session",
        ),
    ),
];
static INBOUND: Statements = &[("system-services protocols", Named(&[("except", Read)]))];
static BOOK: Statements = &[
    // Unsupported parts of an address or set are reported with the rules that they affect.
    ("address description", Read),
    ("address-set", Named(&[("address address-set description", Read)])),
    ("attach", Block(&[("zone", Read)])),
];

static APPLICATIONS: Statements = &[
    ("application", Named(APPLICATION)),
    ("application-set", Named(&[("application application-set description", Read)])),
];
const FIELDS: &str = "protocol source-port destination-port icmp-type icmp-code icmp6-type icmp6-code \
                      inactivity-timeout alg application-protocol description";
const NO_FIELD: Fate =
    Noted("Tidegate does not support this application setting; the import summary lists the affected rules");
static APPLICATION: Statements =
    &[(FIELDS, Read), ("term", Named(&[(FIELDS, Read), ("*", NO_FIELD)])), ("*", NO_FIELD)];

static INTERFACE: Statements = &[
    ("unit", Named(UNIT)),
    ("description traps no-traps traceoptions accounting-profile", IDLE),
    ("disable enable member member-range mtu mac speed link-mode hold-time encapsulation media-type", LINK),
    ("vlan-tagging flexible-vlan-tagging stacked-vlan-tagging native-vlan-id promiscuous-mode", LINK),
    ("gratuitous-arp-reply no-gratuitous-arp-reply no-gratuitous-arp-request", LINK),
    (
        "per-unit-scheduler no-per-unit-scheduler hierarchical-scheduler keepalives no-keepalives clocking dce",
        LINK,
    ),
    ("ether-options gigether-options fastether-options", Block(ETHERNET)),
    ("aggregated-ether-options redundant-ether-options", Block(ETHERNET)),
    ("fabric-options redundant-pseudo-interface-options switch-options optics-options ppp-options", LINK),
    ("atm-options dsl-options shdsl-options vdsl-options t1-options e1-options serial-options", LINK),
    ("dialer-options cellular-options modem-options act-sim", LINK),
];
static ETHERNET: Statements = &[
    ("source-filtering source-address-filter", Missing("MAC address filters on interfaces are not imported")),
    ("*", LINK),
];
static UNIT: Statements = &[
    ("family", Block(FAMILIES)),
    ("description alias traps no-traps accounting-profile bandwidth", IDLE),
    ("disable enable vlan-id vlan-id-list vlan-tags native-inner-vlan-id encapsulation mac", LINK),
    ("point-to-point multipoint tunnel peer-unit vci dlci keepalives no-keepalives", LINK),
    ("ppp-options pppoe-options dialer-options backup-options", LINK),
    (
        "proxy-arp",
        Missing("interface-level `proxy-arp`, which answers ARP for every routable address, is not imported"),
    ),
    ("filter", FILTER),
    ("layer2-policer", POLICER),
];
static FAMILIES: Statements = &[
    ("inet inet6", Block(FAMILY)),
    ("ethernet-switching bridge", Block(&[("filter", FILTER), ("policer", POLICER), ("*", LINK)])),
    (
        "mpls iso ccc tcc vpls",
        Missing(
            "the families `mpls`, `iso`, `ccc`, `tcc` and `vpls` are not imported: Tidegate forwards only \
             IPv4 and IPv6",
        ),
    ),
];
static FAMILY: Statements = &[
    ("address", Named(ADDRESS)),
    ("sampling accounting", IDLE),
    ("dhcp dhcp-client dhcpv6-client negotiate-address unnumbered-address primary mtu next-hop-tunnel", LINK),
    ("no-redirects no-neighbor-learn dad-disable nd6-stale-time arp-max-cache arp-new-hold-limit", LINK),
    ("filter simple-filter", FILTER),
    ("policer", POLICER),
    ("rpf-check", Missing("`rpf-check` (unicast reverse-path forwarding) is not imported")),
    ("service", Missing("service sets on interfaces are not supported")),
    (
        "targeted-broadcast",
        Missing("`targeted-broadcast` is not supported: Tidegate does not forward broadcasts"),
    ),
    (
        "tcp-mss",
        Missing(
            "per-interface `tcp-mss` is not imported; use the [mss] table instead, which applies \
        to all interfaces",
        ),
    ),
];
static ADDRESS: Statements = &[
    ("primary preferred master-only broadcast destination eui-64 arp ndp", LINK),
    (
        "vrrp-group vrrp-inet6-group",
        Missing("VRRP is not imported; add its virtual addresses to a [[group]]"),
    ),
    ("web-authentication", Missing("`web-authentication` is not supported")),
];

/// Walks the configuration and collects the statements that are not imported, each with the reason.
struct Audit<'a, 't> {
    tree: &'a WordTree<'t>,
    report: &'a mut ImportReport,
    judged: Vec<(Id, String)>,
}

/// Reports statements that affect traffic but are not imported. Returns all statements that are not imported,
/// each with the reason.
pub(super) fn audit(
    tree: &WordTree<'_>,
    top: Id,
    units: &Units<'_>,
    report: &mut ImportReport,
) -> Vec<(Id, String)> {
    let mut audit = Audit { tree, report, judged: Vec::new() };
    for (part, statements) in [("security", SECURITY), ("applications", APPLICATIONS)] {
        tree.at(top, &[part]).into_iter().for_each(|id| audit.block(id, statements));
    }
    for zone in tree.said(top, &["security", "zones", "security-zone"]) {
        let said = Noted("interfaces are assigned to zones in each node's configuration, not in the policy");
        tree.at(zone, &["interfaces"]).into_iter().for_each(|id| audit.statement(id, said));
    }
    tree.at(top, &["interfaces"]).into_iter().for_each(|id| audit.statement(id, LINK));
    for interface in tree.said(top, &["interfaces"]) {
        audit.interface(interface, units);
    }
    audit.judged
}

impl Audit<'_, '_> {
    fn block(&mut self, block: Id, statements: Statements) {
        let tree = self.tree;
        for id in tree.said(block, &[]) {
            let word = tree.word(id);
            match statements
                .iter()
                .find(|(words, _)| *words == "*" || words.split(' ').any(|one| one == word))
            {
                Some((_, fate)) => self.statement(id, *fate),
                None => self.missing(id, &format!("unknown statement `{word}` under `{}`", tree.word(block))),
            }
        }
    }

    fn statement(&mut self, id: Id, fate: Fate) {
        let tree = self.tree;
        match fate {
            Read => {}
            Noted(why) => self.judged.push((id, why.to_owned())),
            Missing(what) => self.missing(id, what),
            Block(statements) => self.block(id, statements),
            Named(statements) => tree.said(id, &[]).for_each(|name| self.block(name, statements)),
        }
    }

    fn missing(&mut self, id: Id, what: &str) {
        self.report.finding(self.tree.line(id), what, Effect::Missing, None);
        self.judged.push((id, what.to_owned()));
    }

    fn interface(&mut self, id: Id, units: &Units<'_>) {
        let tree = self.tree;
        let name = tree.word(id);
        match name {
            "traceoptions" => return self.statement(id, IDLE),
            "interface-range" => return self.statement(id, Named(INTERFACE)),
            "interface-set" => return,
            "lo0" => {
                let families = tree.said(id, &["unit"]).flat_map(|unit| tree.said(unit, &["family"]));
                let what = "the firewall filter on lo0, which protects the device itself, is not imported";
                return families
                    .filter_map(|id| tree.at(id, &["filter"]))
                    .for_each(|id| self.missing(id, what));
            }
            _ if is_own(name) => return,
            _ => self.block(id, INTERFACE),
        }
        // An interface without a zone carries no traffic, so it does not matter if it is disabled or is an
        // IPsec tunnel.
        for (full, zone) in units.of_interface(name).filter_map(|(full, unit)| Some((full, unit.zone?))) {
            let unit = tree.at(id, &["unit", &full[name.len() + 1..]]).unwrap_or(id);
            if let Some(off) = tree.at(id, &["disable"]).or(tree.at(unit, &["disable"])) {
                self.missing(
                    off,
                    &format!(
                        "interface {full} is disabled in Junos; do not configure a [[port]] for it in zone \
                         {zone}"
                    ),
                );
            } else if name == "st0" {
                self.missing(
                    unit,
                    "IPsec tunnels (st0) are not supported, but the policies of their zones are imported. \
                     Any traffic that Tidegate forwards under these policies is sent without IPsec \
                     encryption",
                );
            }
        }
    }
}
