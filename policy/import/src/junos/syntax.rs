//! The Junos grammar: specifies which keywords take a value, a name or a block, so that `set` commands and
//! the curly-brace format produce the same tree.
//!
//! Only the hierarchies that the importer reads are described. Under any other keyword, each word becomes a
//! child of the previous word.

/// The syntax that follows a keyword.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeywordSyntax {
    /// No argument: `tcp-rst`.
    Flag,
    /// One value, which a later value replaces: `protocol tcp`.
    Value,
    /// Values that accumulate: `source-address [ a b ]`.
    List,
    /// Values or ranges that accumulate: `destination-port 8000 to 8010`.
    Ranges,
    /// A block of statements: `match`.
    Block(&'static [StatementSpec]),
    /// A name and a block of statements: `policy web`.
    Named(&'static [StatementSpec]),
    /// `from-zone a to-zone b` and a block of statements.
    ZonePair,
    /// A name and a complete nested configuration: `groups g`.
    Configuration,
    /// Arbitrary words.
    Any,
}

#[derive(Debug)]
pub(super) struct StatementSpec {
    /// The keyword. An empty string matches any word.
    pub(super) keyword: &'static str,
    pub(super) syntax: KeywordSyntax,
    /// Sibling statements with the same non-zero `mutual_exclusion_group` are mutually exclusive.
    pub(super) mutual_exclusion_group: u8,
}

const fn keyword_statement(word: &'static str, syntax: KeywordSyntax) -> StatementSpec {
    StatementSpec { keyword: word, syntax, mutual_exclusion_group: 0 }
}

const fn exclusive_keyword(word: &'static str, syntax: KeywordSyntax) -> StatementSpec {
    StatementSpec { keyword: word, syntax, mutual_exclusion_group: 1 }
}

use KeywordSyntax::{Any, Block, Configuration, Flag, List, Named, Ranges, Value, ZonePair};

pub(super) static TOP_LEVEL: &[StatementSpec] = &[
    keyword_statement("groups", Configuration),
    keyword_statement("logical-systems", Configuration),
    keyword_statement("tenants", Configuration),
    keyword_statement("security", Block(SECURITY_STATEMENTS)),
    keyword_statement("applications", Block(APPLICATIONS_STATEMENTS)),
];
static SECURITY_STATEMENTS: &[StatementSpec] = &[
    keyword_statement("policies", Block(SECURITY_POLICIES_STATEMENTS)),
    keyword_statement("address-book", Named(ADDRESS_BOOK)),
    keyword_statement("zones", Block(&[keyword_statement("security-zone", Named(ZONE_STATEMENTS))])),
    keyword_statement("flow", Block(SECURITY_FLOW_STATEMENTS)),
    keyword_statement("nat", Block(NAT_STATEMENTS)),
    keyword_statement("screen", Block(&[keyword_statement("ids-option", Named(SCREEN_STATEMENTS))])),
    keyword_statement(
        "forwarding-options",
        Block(&[keyword_statement("family", Named(&[keyword_statement("mode", Value)]))]),
    ),
];
static SECURITY_POLICIES_STATEMENTS: &[StatementSpec] = &[
    keyword_statement("from-zone", ZonePair),
    keyword_statement("global", Block(POLICY_LIST)),
    keyword_statement(
        "default-policy",
        Block(&[exclusive_keyword("permit-all", Flag), exclusive_keyword("deny-all", Flag)]),
    ),
];
pub(super) static POLICY_LIST: &[StatementSpec] = &[keyword_statement("policy", Named(POLICY_STATEMENTS))];
static POLICY_STATEMENTS: &[StatementSpec] = &[
    keyword_statement("match", Block(POLICY_MATCH)),
    keyword_statement("then", Block(POLICY_THEN)),
    keyword_statement("description", Value),
    keyword_statement("scheduler-name", Value),
];
static POLICY_MATCH: &[StatementSpec] = &[
    keyword_statement("source-address", List),
    keyword_statement("destination-address", List),
    keyword_statement("application", List),
    keyword_statement("source-address-excluded", Flag),
    keyword_statement("destination-address-excluded", Flag),
    keyword_statement("from-zone", List),
    keyword_statement("to-zone", List),
    keyword_statement("source-identity", List),
    keyword_statement("dynamic-application", List),
    keyword_statement("url-category", List),
];
static POLICY_THEN: &[StatementSpec] = &[
    exclusive_keyword("permit", Any),
    exclusive_keyword("deny", Any),
    exclusive_keyword("reject", Any),
    keyword_statement(
        "log",
        Block(&[keyword_statement("session-init", Flag), keyword_statement("session-close", Flag)]),
    ),
];
static ADDRESS_BOOK: &[StatementSpec] = &[
    keyword_statement("address", Named(ADDRESS_STATEMENTS)),
    keyword_statement(
        "address-set",
        Named(&[
            keyword_statement("address", List),
            keyword_statement("address-set", List),
            keyword_statement("description", Value),
        ]),
    ),
    keyword_statement("attach", Block(&[keyword_statement("zone", List)])),
    keyword_statement("description", Value),
];
static ADDRESS_STATEMENTS: &[StatementSpec] = &[
    keyword_statement("description", Value),
    exclusive_keyword("range-address", Any),
    exclusive_keyword("dns-name", Any),
    exclusive_keyword("wildcard-address", Any),
    exclusive_keyword("", Flag),
];
static ZONE_STATEMENTS: &[StatementSpec] = &[
    keyword_statement("address-book", Block(ADDRESS_BOOK)),
    keyword_statement("tcp-rst", Flag),
    keyword_statement("screen", Value),
    keyword_statement("description", Value),
];
static SECURITY_FLOW_STATEMENTS: &[StatementSpec] = &[
    keyword_statement("tcp-session", Block(TCP_SESSION)),
    keyword_statement(
        "tcp-mss",
        Block(&[keyword_statement("all-tcp", Block(&[keyword_statement("mss", Value)]))]),
    ),
    keyword_statement(
        "aging",
        Block(&[
            keyword_statement("early-ageout", Value),
            keyword_statement("high-watermark", Value),
            keyword_statement("low-watermark", Value),
        ]),
    ),
];
static SCREEN_STATEMENTS: &[StatementSpec] = &[
    keyword_statement("alarm-without-drop", Flag),
    keyword_statement("description", Value),
    keyword_statement("limit-session", Block(SCREEN_THRESHOLDS)),
    keyword_statement("tcp", Block(&[keyword_statement("syn-flood", Block(SCREEN_THRESHOLDS))])),
];
static SCREEN_THRESHOLDS: &[StatementSpec] =
    &[keyword_statement("white-list", Any), keyword_statement("", Value)];
static NAT_STATEMENTS: &[StatementSpec] = &[
    keyword_statement("source", Block(NAT_SECTION)),
    keyword_statement("destination", Block(NAT_SECTION)),
    keyword_statement("static", Block(NAT_SECTION)),
    keyword_statement(
        "proxy-arp",
        Block(&[keyword_statement("interface", Named(&[keyword_statement("address", Any)]))]),
    ),
];
static NAT_SECTION: &[StatementSpec] = &[
    keyword_statement(
        "pool",
        Named(&[keyword_statement("address", Any), keyword_statement("description", Value)]),
    ),
    keyword_statement("rule-set", Named(RULE_SET)),
];
static RULE_SET: &[StatementSpec] = &[
    keyword_statement("from", Block(NAT_CONTEXT)),
    keyword_statement("to", Block(NAT_CONTEXT)),
    keyword_statement("rule", Named(NAT_RULE)),
    keyword_statement("description", Value),
];
static NAT_CONTEXT: &[StatementSpec] = &[
    exclusive_keyword("zone", List),
    exclusive_keyword("interface", List),
    exclusive_keyword("routing-instance", List),
];
static NAT_RULE: &[StatementSpec] = &[
    keyword_statement("match", Block(NAT_MATCH)),
    keyword_statement("then", Block(NAT_THEN)),
    keyword_statement("description", Value),
];
static NAT_THEN: &[StatementSpec] = &[
    keyword_statement("source-nat", Block(NAT_ACTION)),
    keyword_statement("destination-nat", Block(NAT_ACTION)),
    keyword_statement("static-nat", Block(STATIC_NAT_ACTION)),
];
static NAT_ACTION: &[StatementSpec] = &[
    exclusive_keyword("off", Flag),
    exclusive_keyword("interface", Block(&[keyword_statement("persistent-nat", Block(PERSISTENT_NAT))])),
    exclusive_keyword(
        "pool",
        Block(&[keyword_statement("persistent-nat", Block(PERSISTENT_NAT)), exclusive_keyword("", Flag)]),
    ),
];
static PERSISTENT_NAT: &[StatementSpec] =
    &[keyword_statement("address-mapping", Flag), keyword_statement("", Value)];
static STATIC_NAT_ACTION: &[StatementSpec] = &[
    exclusive_keyword("prefix", Block(STATIC_NAT_PREFIX)),
    exclusive_keyword("prefix-name", Block(STATIC_NAT_PREFIX)),
    exclusive_keyword("nptv6-prefix", Block(STATIC_NAT_PREFIX)),
    exclusive_keyword("nptv6-prefix-name", Block(STATIC_NAT_PREFIX)),
    exclusive_keyword("inet", Any),
];
static STATIC_NAT_PREFIX: &[StatementSpec] = &[
    keyword_statement("mapped-port", Ranges),
    keyword_statement("routing-instance", Value),
    exclusive_keyword("", Flag),
];
static NAT_MATCH: &[StatementSpec] = &[
    keyword_statement("source-address", List),
    keyword_statement("source-address-name", List),
    keyword_statement("destination-address", List),
    keyword_statement("destination-address-name", List),
    keyword_statement("destination-port", Ranges),
    keyword_statement("source-port", Ranges),
    keyword_statement("protocol", List),
    keyword_statement("application", List),
];
static TCP_SESSION: &[StatementSpec] = &[
    keyword_statement("tcp-initial-timeout", Value),
    keyword_statement(
        "time-wait-state",
        Block(&[
            exclusive_keyword("session-timeout", Value),
            exclusive_keyword("session-ageout", Flag),
            keyword_statement("apply-to-half-close-state", Flag),
        ]),
    ),
    keyword_statement("", Flag),
];
static APPLICATIONS_STATEMENTS: &[StatementSpec] = &[
    keyword_statement("application", Named(APPLICATION_STATEMENTS)),
    keyword_statement(
        "application-set",
        Named(&[
            keyword_statement("application", List),
            keyword_statement("application-set", List),
            keyword_statement("description", Value),
        ]),
    ),
];
static APPLICATION_STATEMENTS: &[StatementSpec] =
    &[keyword_statement("term", Named(APPLICATION_TERM_STATEMENTS)), keyword_statement("", Value)];
static APPLICATION_TERM_STATEMENTS: &[StatementSpec] = &[keyword_statement("", Value)];
pub(super) static APPLY_GROUPS: &[StatementSpec] =
    &[keyword_statement("apply-groups", List), keyword_statement("apply-groups-except", List)];
pub(super) static MULTIPLE_VALUES_SYNTAX: &[StatementSpec] = &[keyword_statement("", Flag)];
pub(super) static SINGLE_VALUE_STATEMENTS: &[StatementSpec] = &[exclusive_keyword("", Flag)];
