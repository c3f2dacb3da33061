//! Classifies the statements under `security nat`, `zones`, `address-book`, `applications` and `interfaces`
//! for the import report.
//!
//! A statement that is not listed here is reported as unknown, so that none is silently ignored.

use super::super::report::{ImportReport, TrafficEffect};
use super::interfaces::{LogicalInterfaces, is_loopback_or_management};
use super::tree::{ConfigTree, StatementId};

/// Specifies how a statement and its subtree are handled.
#[derive(Clone, Copy, Debug)]
enum StatementDisposition {
    /// Another module imports or reports the statement.
    HandledElsewhere,
    /// The statement is not imported, but does not affect which traffic is permitted. Contains the reason.
    Harmless(&'static str),
    /// The statement affects traffic and is not imported. Contains the message to report.
    NotImported(&'static str),
    /// A block of statements.
    Block(DispositionTable),
    /// A list of names, each with a block of statements.
    Named(DispositionTable),
}

/// Pairs of space-separated keywords and their handling. `*` matches any other keyword.
type DispositionTable = &'static [(&'static str, StatementDisposition)];

use StatementDisposition::{Block, HandledElsewhere, Harmless, Named, NotImported};

const NO_EFFECT_ON_PERMITTED_TRAFFIC: StatementDisposition =
    Harmless("the statement does not affect which traffic is permitted");
const PER_NODE_SETTING_REASON: &str =
    "interfaces and their addresses are configured on each node, not in the policy";
const PER_NODE_SETTING: StatementDisposition = Harmless(PER_NODE_SETTING_REASON);
const NAT_TUNING_OPTION: StatementDisposition = Harmless(
    "this NAT tuning option has no equivalent in Tidegate, which chooses NAT addresses and ports \
     automatically",
);
const INTERFACE_FILTER: StatementDisposition = NotImported("firewall filters on interfaces are not imported");
const INTERFACE_POLICER: StatementDisposition =
    NotImported("interface policers (rate limits) are not imported");
const NAT_PORT_RANGE: StatementDisposition = NotImported(
    "source NAT: port ranges and port blocks are not imported; a flow may be translated to any port",
);

static SECURITY_DISPOSITIONS: DispositionTable = &[
    ("nat", Block(NAT_DISPOSITIONS)),
    ("zones", Block(ZONES_SECTION_DISPOSITIONS)),
    ("address-book", Named(ADDRESS_BOOK)),
    ("*", HandledElsewhere),
];

static NAT_DISPOSITIONS: DispositionTable = &[
    ("source", Block(SOURCE_NAT)),
    ("destination", Block(&[("pool", Named(DESTINATION_POOL)), ("rule-set", Named(RULE_SET))])),
    ("static", Block(&[("rule-set", Named(RULE_SET))])),
    ("proxy-arp", Block(&[("interface", Named(&[("address", HandledElsewhere)]))])),
    (
        "proxy-ndp",
        NotImported(
            "`proxy-ndp` is not imported; add its addresses to a redundancy group ([[group]]), or route \
             them to the nodes",
        ),
    ),
    ("natv6v4", NotImported("`natv6v4` is not supported: Tidegate does not translate IPv6 to IPv4")),
    ("traceoptions", NO_EFFECT_ON_PERMITTED_TRAFFIC),
];
static SOURCE_NAT: DispositionTable = &[
    ("pool", Named(SOURCE_POOL)),
    ("rule-set", Named(RULE_SET)),
    ("pool-utilization-alarm", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    ("address-persistent port-randomization port-round-robin port-scaling-enlargement", NAT_TUNING_OPTION),
    ("interface session-drop-hold-down session-persistence-scan", NAT_TUNING_OPTION),
    ("pool-default-port-range pool-default-twin-port-range", NAT_PORT_RANGE),
];
static SOURCE_POOL: DispositionTable = &[
    ("address host-address-base", HandledElsewhere),
    ("description pool-utilization-alarm", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    ("address-persistent address-pooling address-shared", NAT_TUNING_OPTION),
    ("port", Block(POOL_PORTS)),
    (
        "overflow-pool",
        NotImported(
            "source NAT: `overflow-pool` is not supported; new flows are refused when the pool is exhausted",
        ),
    ),
    (
        "limit-ports-per-host",
        NotImported(
            "source NAT: `limit-ports-per-host` is not imported; to limit each host, set \
            `sessions_per_source` in a [[limit]]",
        ),
    ),
    (
        "routing-instance",
        NotImported(
            "source NAT: the pool's `routing-instance` is ignored, because a node has only one routing table",
        ),
    ),
];
static POOL_PORTS: DispositionTable = &[
    (
        "no-translation",
        NotImported(
            "source NAT: `port no-translation` is not supported; hosts share the pool addresses, and \
             source ports may change",
        ),
    ),
    ("range block-allocation deterministic", NAT_PORT_RANGE),
    ("port-overloading-factor", NAT_TUNING_OPTION),
];
static DESTINATION_POOL: DispositionTable =
    &[("address routing-instance", HandledElsewhere), ("description", NO_EFFECT_ON_PERMITTED_TRAFFIC)];
static RULE_SET: DispositionTable = &[
    ("from to", HandledElsewhere),
    ("description", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    ("rule", Named(NAT_RULE)),
];
static NAT_RULE: DispositionTable = &[
    ("description", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    ("then", Block(&[("rule-session-count-alarm", NO_EFFECT_ON_PERMITTED_TRAFFIC), ("*", HandledElsewhere)])),
    ("*", HandledElsewhere),
];

static ZONES_SECTION_DISPOSITIONS: DispositionTable = &[
    ("security-zone", Named(ZONE_DISPOSITIONS)),
    (
        "functional-zone",
        Harmless(
            "Tidegate has no functional zones, and does not filter a management interface unless it is \
             configured as a [[port]]",
        ),
    ),
];
static ZONE_DISPOSITIONS: DispositionTable = &[
    ("address-book", Block(ADDRESS_BOOK)),
    ("host-inbound-traffic", Block(HOST_INBOUND)),
    ("interfaces", Named(&[("host-inbound-traffic", Block(HOST_INBOUND))])),
    ("description application-tracking source-identity-log", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    ("tcp-rst", Harmless("Tidegate has no per-zone `tcp-rst`; set `tcp_rst` in each [[rule]] instead")),
    (
        "screen",
        NotImported(
            "screens (protection against floods, scans and malformed packets) are not imported; for session \
            limits and SYN floods, add a [[limit]], and for `ip spoofing`, set `reverse_path` in the zone",
        ),
    ),
    (
        "advance-policy-based-routing-profile",
        NotImported("advanced policy-based routing (APBR) is not supported"),
    ),
    (
        "enable-reverse-reroute",
        NotImported("`enable-reverse-reroute` is not supported; replies follow the routing table"),
    ),
    (
        "unidirectional-session-refreshing",
        NotImported(
            "`unidirectional-session-refreshing` is not supported; packets in either direction refresh a \
             session",
        ),
    ),
];
static HOST_INBOUND: DispositionTable =
    &[("system-services protocols", Named(&[("except", HandledElsewhere)]))];
static ADDRESS_BOOK: DispositionTable = &[
    // Unsupported parts of an address or set are reported with the rules that they affect.
    ("address description", HandledElsewhere),
    ("address-set", Named(&[("address address-set description", HandledElsewhere)])),
    ("attach", Block(&[("zone", HandledElsewhere)])),
];

static APPLICATIONS_SECTION_DISPOSITIONS: DispositionTable = &[
    ("application", Named(APPLICATION_ENTRY_DISPOSITIONS)),
    ("application-set", Named(&[("application application-set description", HandledElsewhere)])),
];
const APPLICATION_FIELDS: &str = "protocol source-port destination-port icmp-type icmp-code icmp6-type icmp6-code \
                      inactivity-timeout alg application-protocol description";
const UNSUPPORTED_APPLICATION_FIELD: StatementDisposition = Harmless(
    "Tidegate does not support this application setting; the import summary lists the affected rules",
);
static APPLICATION_ENTRY_DISPOSITIONS: DispositionTable = &[
    (APPLICATION_FIELDS, HandledElsewhere),
    ("term", Named(&[(APPLICATION_FIELDS, HandledElsewhere), ("*", UNSUPPORTED_APPLICATION_FIELD)])),
    ("*", UNSUPPORTED_APPLICATION_FIELD),
];

static INTERFACE_DISPOSITIONS: DispositionTable = &[
    ("unit", Named(INTERFACE_UNIT)),
    ("description traps no-traps traceoptions accounting-profile", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    (
        "disable enable member member-range mtu mac speed link-mode hold-time encapsulation media-type",
        PER_NODE_SETTING,
    ),
    (
        "vlan-tagging flexible-vlan-tagging stacked-vlan-tagging native-vlan-id promiscuous-mode",
        PER_NODE_SETTING,
    ),
    ("gratuitous-arp-reply no-gratuitous-arp-reply no-gratuitous-arp-request", PER_NODE_SETTING),
    (
        "per-unit-scheduler no-per-unit-scheduler hierarchical-scheduler keepalives no-keepalives clocking dce",
        PER_NODE_SETTING,
    ),
    ("ether-options gigether-options fastether-options", Block(ETHERNET_OPTIONS)),
    ("aggregated-ether-options redundant-ether-options", Block(ETHERNET_OPTIONS)),
    (
        "fabric-options redundant-pseudo-interface-options switch-options optics-options ppp-options",
        PER_NODE_SETTING,
    ),
    (
        "atm-options dsl-options shdsl-options vdsl-options t1-options e1-options serial-options",
        PER_NODE_SETTING,
    ),
    ("dialer-options cellular-options modem-options act-sim", PER_NODE_SETTING),
];
static ETHERNET_OPTIONS: DispositionTable = &[
    (
        "source-filtering source-address-filter",
        NotImported("MAC address filters on interfaces are not imported"),
    ),
    ("*", PER_NODE_SETTING),
];
static INTERFACE_UNIT: DispositionTable = &[
    ("family", Block(INTERFACE_FAMILIES)),
    ("description alias traps no-traps accounting-profile bandwidth", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    (
        "disable enable vlan-id vlan-id-list vlan-tags native-inner-vlan-id encapsulation mac",
        PER_NODE_SETTING,
    ),
    ("point-to-point multipoint tunnel peer-unit vci dlci keepalives no-keepalives", PER_NODE_SETTING),
    ("ppp-options pppoe-options dialer-options backup-options", PER_NODE_SETTING),
    (
        "proxy-arp",
        NotImported(
            "interface-level `proxy-arp`, which answers ARP for every routable address, is not imported",
        ),
    ),
    ("filter", INTERFACE_FILTER),
    ("layer2-policer", INTERFACE_POLICER),
];
static INTERFACE_FAMILIES: DispositionTable = &[
    ("inet inet6", Block(INET_FAMILY)),
    (
        "ethernet-switching bridge",
        Block(&[("filter", INTERFACE_FILTER), ("policer", INTERFACE_POLICER), ("*", PER_NODE_SETTING)]),
    ),
    (
        "mpls iso ccc tcc vpls",
        NotImported(
            "the families `mpls`, `iso`, `ccc`, `tcc` and `vpls` are not imported: Tidegate forwards only \
             IPv4 and IPv6",
        ),
    ),
];
static INET_FAMILY: DispositionTable = &[
    ("address", Named(INTERFACE_ADDRESS_DISPOSITIONS)),
    ("sampling accounting", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    (
        "dhcp dhcp-client dhcpv6-client negotiate-address unnumbered-address primary mtu next-hop-tunnel",
        PER_NODE_SETTING,
    ),
    (
        "no-redirects no-neighbor-learn dad-disable nd6-stale-time arp-max-cache arp-new-hold-limit",
        PER_NODE_SETTING,
    ),
    ("filter simple-filter", INTERFACE_FILTER),
    ("policer", INTERFACE_POLICER),
    (
        "rpf-check",
        NotImported(
            "`rpf-check` (unicast reverse-path forwarding) is not imported; set `reverse_path` in the zone",
        ),
    ),
    ("service", NotImported("service sets on interfaces are not supported")),
    (
        "targeted-broadcast",
        NotImported("`targeted-broadcast` is not supported: Tidegate does not forward broadcasts"),
    ),
    (
        "tcp-mss",
        NotImported(
            "per-interface `tcp-mss` is not imported; use the [mss] table instead, which applies \
        to all interfaces",
        ),
    ),
];
static INTERFACE_ADDRESS_DISPOSITIONS: DispositionTable = &[
    ("primary preferred master-only broadcast destination eui-64 arp ndp", PER_NODE_SETTING),
    (
        "vrrp-group vrrp-inet6-group",
        NotImported("VRRP is not imported; add its virtual addresses to a [[group]]"),
    ),
    ("web-authentication", NotImported("`web-authentication` is not supported")),
];

/// Walks the configuration and collects the statements that are not imported, each with the reason.
struct StatementAuditor<'a, 't> {
    tree: &'a ConfigTree<'t>,
    report: &'a mut ImportReport,
    skipped_statements: Vec<(StatementId, String)>,
}

/// Reports statements that affect traffic but are not imported. Returns all statements that are not imported,
/// each with the reason.
pub(super) fn report_unimported_statements(
    tree: &ConfigTree<'_>,
    root: StatementId,
    units: &LogicalInterfaces<'_>,
    report: &mut ImportReport,
) -> Vec<(StatementId, String)> {
    let mut auditor = StatementAuditor { tree, report, skipped_statements: Vec::new() };
    for (hierarchy, statements) in
        [("security", SECURITY_DISPOSITIONS), ("applications", APPLICATIONS_SECTION_DISPOSITIONS)]
    {
        tree.find_active_path(root, &[hierarchy])
            .into_iter()
            .for_each(|id| auditor.audit_block(id, statements));
    }
    for zone in tree.statements_at(root, &["security", "zones", "security-zone"]) {
        let disposition =
            Harmless("interfaces are assigned to zones in each node's configuration, not in the policy");
        tree.find_active_path(zone, &["interfaces"])
            .into_iter()
            .for_each(|id| auditor.audit_statement(id, disposition));
    }
    tree.find_active_path(root, &["interfaces"])
        .into_iter()
        .for_each(|id| auditor.audit_statement(id, PER_NODE_SETTING));
    for interface in tree.statements_at(root, &["interfaces"]) {
        auditor.audit_interface(interface, units);
    }
    auditor.skipped_statements
}

impl StatementAuditor<'_, '_> {
    fn audit_block(&mut self, block: StatementId, statements: DispositionTable) {
        let tree = self.tree;
        for id in tree.statements_at(block, &[]) {
            let word = tree.word(id);
            match statements
                .iter()
                .find(|(keywords, _)| *keywords == "*" || keywords.split(' ').any(|keyword| keyword == word))
            {
                Some((_, disposition)) => self.audit_statement(id, *disposition),
                None => self.report_not_imported(
                    id,
                    &format!("unknown statement `{word}` under `{}`", tree.word(block)),
                ),
            }
        }
    }

    fn audit_statement(&mut self, id: StatementId, disposition: StatementDisposition) {
        let tree = self.tree;
        match disposition {
            HandledElsewhere => {}
            Harmless(reason) => self.skipped_statements.push((id, reason.to_owned())),
            NotImported(message) => self.report_not_imported(id, message),
            Block(statements) => self.audit_block(id, statements),
            Named(statements) => {
                tree.statements_at(id, &[]).for_each(|name| self.audit_block(name, statements))
            }
        }
    }

    fn report_not_imported(&mut self, id: StatementId, message: &str) {
        self.report.add_finding(self.tree.line(id), message, TrafficEffect::NotImported, None);
        self.skipped_statements.push((id, message.to_owned()));
    }

    fn audit_interface(&mut self, id: StatementId, units: &LogicalInterfaces<'_>) {
        let tree = self.tree;
        let name = tree.word(id);
        match name {
            "traceoptions" => return self.audit_statement(id, NO_EFFECT_ON_PERMITTED_TRAFFIC),
            "interface-range" => return self.audit_statement(id, Named(INTERFACE_DISPOSITIONS)),
            "interface-set" => return,
            "lo0" => {
                let families =
                    tree.statements_at(id, &["unit"]).flat_map(|unit| tree.statements_at(unit, &["family"]));
                let message = "the firewall filter on lo0, which protects the device itself, is not imported";
                return families
                    .filter_map(|id| tree.find_active_path(id, &["filter"]))
                    .for_each(|id| self.report_not_imported(id, message));
            }
            _ if is_loopback_or_management(name) => return,
            _ => self.audit_block(id, INTERFACE_DISPOSITIONS),
        }
        // An interface without a zone carries no traffic, so it does not matter if it is disabled or is an
        // IPsec tunnel.
        for (unit_name, zone) in
            units.units_of(name).filter_map(|(unit_name, unit)| Some((unit_name, unit.zone?)))
        {
            let unit = tree.find_active_path(id, &["unit", &unit_name[name.len() + 1..]]).unwrap_or(id);
            if let Some(disable_node) =
                tree.find_active_path(id, &["disable"]).or(tree.find_active_path(unit, &["disable"]))
            {
                self.report_not_imported(
                    disable_node,
                    &format!(
                        "interface {unit_name} is disabled in Junos; do not configure a [[port]] for it in zone \
                         {zone}"
                    ),
                );
            } else if name == "st0" {
                self.report_not_imported(
                    unit,
                    "IPsec tunnels (st0) are not supported, but the policies of their zones are imported. \
                     Any traffic that Tidegate forwards under these policies is sent without IPsec \
                     encryption",
                );
            }
        }
    }
}
