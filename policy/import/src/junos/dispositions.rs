//! Lists the known Junos statements, and how the import handles each. A statement that is not listed may deny
//! traffic, so `statements` gives it the closed outcome.

/// Specifies how a statement and its subtree are handled.
#[derive(Clone, Copy, Debug)]
pub(super) enum StatementDisposition {
    /// Another module imports or reports the statement.
    HandledElsewhere,
    /// The statement is not imported, but does not affect which traffic is permitted. Contains the reason.
    Harmless(&'static str),
    /// The statement affects traffic and is not imported. Contains the message to report.
    NotImported(&'static str),
    /// Like `NotImported`, for a policer or shaper.
    LimitsBandwidth(&'static str),
    /// The statement may deny traffic and is not imported, so that traffic is denied. Contains the name of the
    /// deny rules, and a description of the statement.
    MayDeny(&'static str, &'static str),
    /// The statement applies stateless firewall filters.
    Filter,
    /// The statement defines objects, which affect traffic only through the policies that refer to them.
    Definitions(&'static StatementDisposition),
    /// A list of security zones. The statements of a zone affect only that zone.
    Zones(DispositionTable),
    /// A list of interfaces. The statements of an interface affect only its zones.
    Interfaces,
    /// A list of logical units of an interface. The statements of a unit affect only its zone.
    Units(DispositionTable),
    /// A block of statements.
    Block(DispositionTable),
    /// A list of names, each with a block of statements.
    Named(DispositionTable),
}

/// Pairs of space-separated keywords and their handling. `*` matches any other keyword.
pub(super) type DispositionTable = &'static [(&'static str, StatementDisposition)];

use StatementDisposition::{
    Block, Definitions, Filter, HandledElsewhere, Harmless, Interfaces, LimitsBandwidth, MayDeny, Named,
    NotImported, Units, Zones,
};

pub(super) const NO_EFFECT_ON_PERMITTED_TRAFFIC: StatementDisposition =
    Harmless("the statement does not affect which traffic is permitted");
const PER_NODE_SETTING_REASON: &str =
    "interfaces and their addresses are configured on each node, not in the policy";
pub(super) const PER_NODE_SETTING: StatementDisposition = Harmless(PER_NODE_SETTING_REASON);
const NAT_TUNING_OPTION: StatementDisposition = Harmless(
    "this NAT tuning option has no equivalent in Tidegate, which chooses NAT addresses and ports \
     automatically",
);
/// A feature that takes effect only through a policy, zone or interface statement, which is reported itself.
const USED_BY_REFERENCE: StatementDisposition =
    Harmless("the statement affects traffic only where a policy, zone or interface refers to it");
const ROUTING: StatementDisposition = Harmless("routing is configured on each node, not in the policy");
const INTERFACE_POLICER: StatementDisposition =
    LimitsBandwidth("interface policers (rate limits) are not imported");
const NAT_PORT_RANGE: StatementDisposition = NotImported(
    "source NAT: port ranges and port blocks are not imported; a flow may be translated to any port",
);

pub(super) static TOP_LEVEL: DispositionTable = &[
    ("security", Block(SECURITY_DISPOSITIONS)),
    ("applications", Definitions(&Block(APPLICATIONS_SECTION_DISPOSITIONS))),
    ("interfaces", Interfaces),
    ("forwarding-options", Block(FORWARDING_OPTIONS)),
    ("routing-options", Block(ROUTING_OPTIONS)),
    ("routing-instances", Named(ROUTING_INSTANCE)),
    ("vlans bridge-domains", Named(VLAN)),
    ("groups logical-systems tenants system snmp", HandledElsewhere),
    ("firewall schedulers services access access-profile dynamic-profiles", USED_BY_REFERENCE),
    ("protocols policy-options", ROUTING),
    (
        "version chassis virtual-chassis multi-chassis poe wlan smtp event-options accounting-options",
        NO_EFFECT_ON_PERMITTED_TRAFFIC,
    ),
    (
        "class-of-service",
        LimitsBandwidth("`class-of-service` (marking, queueing and shaping) is not imported"),
    ),
    (
        "switch-options ethernet-switching-options",
        NotImported("switching options, such as port security, are not imported: Tidegate is not a switch"),
    ),
];

static FORWARDING_OPTIONS: DispositionTable = &[
    ("family", Named(&[("filter", Filter), ("route-accounting", NO_EFFECT_ON_PERMITTED_TRAFFIC)])),
    (
        "sampling accounting monitoring packet-capture port-mirroring analyzer next-hop-group",
        NO_EFFECT_ON_PERMITTED_TRAFFIC,
    ),
    ("hash-key enhanced-hash-key load-balance", ROUTING),
    (
        "dhcp-relay helpers",
        NotImported(
            "DHCP relay and UDP helpers are not imported. A DHCP relay on the nodes also needs `dhcp-server` in the \
             `services` of the server's zone",
        ),
    ),
    ("storm-control-profiles", USED_BY_REFERENCE),
];
static ROUTING_OPTIONS: DispositionTable = &[
    ("static", Block(STATIC_ROUTES)),
    ("rib", Named(&[("static", Block(STATIC_ROUTES)), ("flow", FLOW_ROUTES), ("*", ROUTING)])),
    ("flow", FLOW_ROUTES),
    ("*", ROUTING),
];
const FLOW_ROUTES: StatementDisposition = MayDeny("flow-routes", "flow routes (`routing-options flow`)");
const DISCARD_ROUTE: StatementDisposition = NotImported(
    "`discard` and `reject` routes are not imported, because routing is configured on each node; add a \
     blackhole route on each node, or a deny rule",
);
static STATIC_ROUTES: DispositionTable =
    &[("route", Named(&[("discard reject", DISCARD_ROUTE), ("*", ROUTING)])), ("*", ROUTING)];
static ROUTING_INSTANCE: DispositionTable = &[
    ("forwarding-options", Block(FORWARDING_OPTIONS)),
    ("routing-options", Block(ROUTING_OPTIONS)),
    ("vlans bridge-domains", Named(VLAN)),
    (
        "interface",
        NotImported(
            "routing instances are not imported. A node has one routing table, so zones of different \
             instances can reach each other wherever a rule permits it",
        ),
    ),
    ("description instance-type protocols system access access-profile route-distinguisher", ROUTING),
    ("vrf-target vrf-import vrf-export vrf-table-label no-vrf-advertise", ROUTING),
];
static VLAN: DispositionTable = &[
    ("filter", Filter),
    (
        "forwarding-options",
        Block(&[
            ("filter flood", Filter),
            ("dhcp-security", NotImported("`dhcp-security` is not imported: Tidegate is not a switch")),
        ]),
    ),
    (
        "description vlan-id vlan-id-list vlan-range interface l3-interface routing-interface domain-type",
        PER_NODE_SETTING,
    ),
    ("switch-options bridge-options mac-table-aging-time", PER_NODE_SETTING),
];

static SECURITY_DISPOSITIONS: DispositionTable = &[
    ("nat", Block(NAT_DISPOSITIONS)),
    ("zones", Block(ZONES_SECTION_DISPOSITIONS)),
    ("address-book", Definitions(&Named(ADDRESS_BOOK))),
    ("policies", Block(POLICIES)),
    ("flow", Block(FLOW)),
    ("alg", Named(ALG)),
    (
        "forwarding-options",
        Block(&[
            ("family", Named(&[("mode", HandledElsewhere)])),
            ("mirror-filter resource-manager", NO_EFFECT_ON_PERMITTED_TRAFFIC),
        ]),
    ),
    ("screen l3vpn", USED_BY_REFERENCE),
    ("ike ipsec group-vpn dynamic-vpn remote-access tcp-encap", USED_BY_REFERENCE),
    ("idp utm application-firewall dynamic-application dynamic-address gprs", USED_BY_REFERENCE),
    ("user-identification firewall-authentication advance-policy-based-routing", USED_BY_REFERENCE),
    (
        "log alarms traceoptions datapath-debug application-tracking resource-manager forwarding-process",
        NO_EFFECT_ON_PERMITTED_TRAFFIC,
    ),
    (
        "pki certificates ssh-known-hosts authentication-key-chains distribution-profile",
        NO_EFFECT_ON_PERMITTED_TRAFFIC,
    ),
];
static POLICIES: DispositionTable = &[
    ("from-zone", Named(&[("to-zone", HandledElsewhere)])),
    ("global", HandledElsewhere),
    ("default-policy", Block(&[("permit-all deny-all", HandledElsewhere)])),
    (
        "lookup-intact-on-commit policy-rematch policy-stats pre-id-default-policy traceoptions unified-policy",
        NO_EFFECT_ON_PERMITTED_TRAFFIC,
    ),
];
static FLOW: DispositionTable = &[
    (
        "tcp-session",
        Block(&[
            (
                "rst-invalidate-session fin-invalidate-session tcp-initial-timeout time-wait-state",
                HandledElsewhere,
            ),
            ("no-syn-check no-syn-check-in-tunnel strict-syn-check", HandledElsewhere),
            ("no-sequence-check rst-sequence-check", HandledElsewhere),
            // The grammar reads the value of `maximum-window` as a sibling statement.
            ("maximum-window 64K 128K 256K 512K 1M", NO_EFFECT_ON_PERMITTED_TRAFFIC),
        ]),
    ),
    ("tcp-mss aging", HandledElsewhere),
    (
        "traceoptions packet-log syn-flood-protection-mode route-change-timeout pending-sess-queue-length \
         sync-icmp-session force-ip-reassembly preserve-incoming-fragment-size allow-reverse-ecmp \
         no-local-favor-ecmp load-distribution enhanced-routing-mode power-mode power-mode-disable \
         power-mode-ipsec ipsec-performance-acceleration gre-performance-acceleration mcast-buffer-enhance \
         drop-flow",
        NO_EFFECT_ON_PERMITTED_TRAFFIC,
    ),
    (
        "allow-dns-reply allow-embedded-icmp",
        NotImported("Tidegate drops DNS replies and ICMP errors that belong to no session"),
    ),
    ("advanced-options", NotImported("`security flow advanced-options` is not imported")),
    ("ethernet-switching bridge", NotImported("transparent mode is not supported: Tidegate only routes")),
];
static ALG: DispositionTable = &[
    ("disable", HandledElsewhere),
    ("traceoptions", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    ("*", NotImported("ALG settings are not imported; Tidegate has only an FTP ALG, which has no options")),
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
    ("security-zone", Zones(ZONE_DISPOSITIONS)),
    (
        "functional-zone",
        Harmless(
            "Tidegate has no functional zones, and does not filter a management interface unless it is \
             configured as a [[port]]",
        ),
    ),
];
static ZONE_DISPOSITIONS: DispositionTable = &[
    ("address-book", Definitions(&Block(ADDRESS_BOOK))),
    ("host-inbound-traffic", Block(HOST_INBOUND)),
    ("interfaces", Named(&[("host-inbound-traffic", Block(HOST_INBOUND))])),
    ("description application-tracking source-identity-log", NO_EFFECT_ON_PERMITTED_TRAFFIC),
    ("tcp-rst", HandledElsewhere),
    ("screen", HandledElsewhere),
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

pub(super) static INTERFACE_DISPOSITIONS: DispositionTable = &[
    ("unit", Units(INTERFACE_UNIT)),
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
    ("source-filtering source-address-filter", MayDeny("mac-filter", "a MAC address filter")),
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
    ("filter", Filter),
    ("layer2-policer", INTERFACE_POLICER),
];
static INTERFACE_FAMILIES: DispositionTable = &[
    ("inet inet6", Block(INET_FAMILY)),
    (
        "ethernet-switching bridge",
        Block(&[("filter", Filter), ("policer", INTERFACE_POLICER), ("*", PER_NODE_SETTING)]),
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
    ("filter simple-filter", Filter),
    ("policer", INTERFACE_POLICER),
    (
        "rpf-check",
        NotImported(
            "`rpf-check` is imported only if all interfaces of the zone use it, without options, in all their \
             address families; set `reverse_path` in the zone to check all of its flows",
        ),
    ),
    ("service", MayDeny("service-set", "a service set on an interface")),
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
