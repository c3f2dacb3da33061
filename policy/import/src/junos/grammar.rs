//! The Junos grammar: specifies which keywords take a value, a name or a block, so that `set` commands and
//! the curly-brace format produce the same tree.
//!
//! Only the hierarchies that the importer reads are described. Under any other keyword, each word becomes a
//! child of the previous word.

use super::super::ImportError;
use super::tree::{ConfigTree, ConfigWord, ROOT, StatementId};

/// A single word, or a list such as `[ a b ]`.
#[derive(Clone, Debug)]
pub(super) enum JunosToken<'t> {
    Word(ConfigWord<'t>),
    List(Vec<ConfigWord<'t>>),
}

/// The syntax that follows a keyword.
#[derive(Clone, Copy, Debug)]
enum KeywordSyntax {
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
struct StatementSpec {
    /// The keyword. An empty string matches any word.
    keyword: &'static str,
    syntax: KeywordSyntax,
    /// Sibling statements with the same non-zero `mutual_exclusion_group` are mutually exclusive.
    mutual_exclusion_group: u8,
}

const fn keyword_statement(word: &'static str, syntax: KeywordSyntax) -> StatementSpec {
    StatementSpec { keyword: word, syntax, mutual_exclusion_group: 0 }
}

const fn exclusive_keyword(word: &'static str, syntax: KeywordSyntax) -> StatementSpec {
    StatementSpec { keyword: word, syntax, mutual_exclusion_group: 1 }
}

use KeywordSyntax::{Any, Block, Configuration, Flag, List, Named, Ranges, Value, ZonePair};

static TOP_LEVEL: &[StatementSpec] = &[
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
static POLICY_LIST: &[StatementSpec] = &[keyword_statement("policy", Named(POLICY_STATEMENTS))];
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
static APPLY_GROUPS: &[StatementSpec] =
    &[keyword_statement("apply-groups", List), keyword_statement("apply-groups-except", List)];
static MULTIPLE_VALUES_SYNTAX: &[StatementSpec] = &[keyword_statement("", Flag)];
static SINGLE_VALUE_STATEMENTS: &[StatementSpec] = &[exclusive_keyword("", Flag)];

/// The syntax that is valid under a tree node.
#[derive(Clone, Copy, Debug)]
enum ChildSyntax {
    Statements(&'static [StatementSpec]),
    /// Names, each followed by a block of these statements: `address-book { global { ... } }`.
    Names(&'static [StatementSpec]),
    Anything,
}

/// A parser position: a tree node and the syntax that is valid under it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ParsePosition {
    pub(super) node: StatementId,
    child_syntax: ChildSyntax,
}

/// The parser position at the top level of the configuration.
pub(super) const START_POSITION: ParsePosition =
    ParsePosition { node: ROOT, child_syntax: ChildSyntax::Statements(TOP_LEVEL) };

/// The result of finding or creating a statement.
#[derive(Debug)]
pub(super) struct ParsedStatement {
    /// The nodes that represent the statement: its last word, each value of a list, or the keyword of a
    /// single-valued statement.
    pub(super) tree_node_ids: Vec<StatementId>,
    /// The position at which the remaining words of the line are parsed.
    pub(super) next_position: ParsePosition,
    /// The position at which a following curly-brace block is parsed.
    pub(super) block_position: ParsePosition,
}

/// Specifies whether missing tree nodes are created.
#[derive(Clone, Copy, Debug)]
pub(super) enum MissingNodeAction {
    Find,
    /// Creates missing nodes, and records this source line in them.
    Create(u32),
}

/// Finds or creates each statement of a configuration path, and returns the result for the last one. Returns
/// `None` if the path is empty or is not found.
pub(super) fn parse_path<'t>(
    tree: &mut ConfigTree<'t>,
    mut position: ParsePosition,
    mut tokens: &[JunosToken<'t>],
    mode: MissingNodeAction,
) -> Result<Option<ParsedStatement>, ImportError> {
    let mut found = None;
    while !tokens.is_empty() {
        let Some(parsed) = parse_statement(tree, position, &mut tokens, mode)? else { return Ok(None) };
        position = parsed.next_position;
        found = Some(parsed);
    }
    Ok(found)
}

/// Consumes the first statement of `tokens`, and finds or creates its nodes. Returns `None` if the statement
/// is not found.
pub(super) fn parse_statement<'t>(
    tree: &mut ConfigTree<'t>,
    position: ParsePosition,
    tokens: &mut &[JunosToken<'t>],
    mode: MissingNodeAction,
) -> Result<Option<ParsedStatement>, ImportError> {
    let ChildSyntax::Statements(specs) = position.child_syntax else {
        let block = if let ChildSyntax::Names(block) = position.child_syntax { Some(block) } else { None };
        return parse_named_block(tree, position.node, block, tokens, mode);
    };
    let Some(JunosToken::Word(word)) = tokens.first() else {
        return parse_words_as_nested_nodes(tree, position.node, tokens, mode);
    };
    let candidates = specs.iter().take_while(|s| !s.keyword.is_empty()).chain(APPLY_GROUPS).chain(specs);
    let Some(spec) = candidates.into_iter().find(|s| s.keyword.is_empty() || s.keyword == word.as_ref())
    else {
        // Junos accepts unique abbreviations of keywords. Reject them, because the statement would otherwise
        // be silently ignored.
        if let (Some(full_spec), MissingNodeAction::Create(line)) =
            (specs.iter().find(|s| s.keyword.starts_with(word.as_ref())), mode)
        {
            let message = format!(
                "abbreviated keywords are not supported, and `{word}` may be short for `{}`",
                full_spec.keyword
            );
            return Err(ImportError::new(line, message)
                .with_help("write the keyword in full, or export with `show configuration`"));
        }
        return parse_words_as_nested_nodes(tree, position.node, tokens, mode);
    };
    let Some(node) = find_or_create_child(tree, position.node, word, spec.mutual_exclusion_group, mode)?
    else {
        return Ok(None);
    };
    *tokens = &tokens[1..];
    let position_inside = |child_syntax| ParsePosition { node, child_syntax };
    match spec.syntax {
        Flag => Ok(Some(ParsedStatement {
            tree_node_ids: vec![node],
            next_position: position,
            block_position: position_inside(ChildSyntax::Anything),
        })),
        Value => parse_values(
            tree,
            position,
            position_inside(ChildSyntax::Statements(SINGLE_VALUE_STATEMENTS)),
            1,
            tokens,
            mode,
        ),
        List => parse_values(
            tree,
            position,
            position_inside(ChildSyntax::Statements(MULTIPLE_VALUES_SYNTAX)),
            0,
            tokens,
            mode,
        ),
        Ranges => {
            let is_to = |at: usize| matches!(tokens.get(at), Some(JunosToken::Word(word)) if word == "to");
            // In an export, the end of a range (`to 8010`) can also appear on a separate line, without the
            // first value.
            let length = (0..2).find(|at| is_to(*at)).map_or(1, |at| at + 2);
            let (range, rest) = tokens.split_at(length.min(tokens.len()));
            *tokens = rest;
            Ok(parse_words_as_nested_nodes(tree, node, &mut &*range, mode)?
                .map(|parsed| ParsedStatement { next_position: position, ..parsed }))
        }
        Block(block) => {
            let block_position = position_inside(ChildSyntax::Statements(block));
            Ok(Some(ParsedStatement {
                tree_node_ids: vec![node],
                next_position: block_position,
                block_position,
            }))
        }
        Named(block) => parse_named_block(tree, node, Some(block), tokens, mode),
        Configuration => parse_named_block(tree, node, Some(TOP_LEVEL), tokens, mode),
        ZonePair => {
            let pair_len = tokens.len().min(3);
            let (zones, rest) = tokens.split_at(pair_len);
            let Some(parsed) = parse_words_as_nested_nodes(tree, node, &mut &*zones, mode)? else {
                return Ok(None);
            };
            *tokens = rest;
            let block_position =
                ParsePosition { child_syntax: ChildSyntax::Statements(POLICY_LIST), ..parsed.block_position };
            Ok(Some(ParsedStatement { next_position: block_position, block_position, ..parsed }))
        }
        Any => parse_words_as_nested_nodes(tree, node, tokens, mode),
    }
}

/// Consumes a name and enters its block. If no name follows, the block that follows contains the names.
fn parse_named_block<'t>(
    tree: &mut ConfigTree<'t>,
    node: StatementId,
    block: Option<&'static [StatementSpec]>,
    tokens: &mut &[JunosToken<'t>],
    mode: MissingNodeAction,
) -> Result<Option<ParsedStatement>, ImportError> {
    let Some(block) = block else { return parse_words_as_nested_nodes(tree, node, tokens, mode) };
    let Some((JunosToken::Word(name), rest)) = tokens.split_first() else {
        let block_position = ParsePosition { node, child_syntax: ChildSyntax::Names(block) };
        return Ok(Some(ParsedStatement {
            tree_node_ids: vec![node],
            next_position: block_position,
            block_position,
        }));
    };
    if APPLY_GROUPS.iter().any(|s| s.keyword == name.as_ref()) {
        let position = ParsePosition { node, child_syntax: ChildSyntax::Statements(&[]) };
        return parse_statement(tree, position, tokens, mode);
    }
    let Some(node) = find_or_create_child(tree, node, name, 0, mode)? else { return Ok(None) };
    *tokens = rest;
    let block_position = ParsePosition { node, child_syntax: ChildSyntax::Statements(block) };
    Ok(Some(ParsedStatement { tree_node_ids: vec![node], next_position: block_position, block_position }))
}

/// Consumes the value or value list of the keyword whose node is `block_position.node`.
fn parse_values<'t>(
    tree: &mut ConfigTree<'t>,
    position: ParsePosition,
    block_position: ParsePosition,
    exclusion_group: u8,
    tokens: &mut &[JunosToken<'t>],
    mode: MissingNodeAction,
) -> Result<Option<ParsedStatement>, ImportError> {
    let Some((token, rest)) = tokens.split_first() else {
        return Ok(Some(ParsedStatement {
            tree_node_ids: vec![block_position.node],
            next_position: position,
            block_position,
        }));
    };
    *tokens = rest;
    let mut tree_node_ids = Vec::new();
    for value in token.words() {
        tree_node_ids.extend(find_or_create_child(tree, block_position.node, value, exclusion_group, mode)?);
    }
    if tree_node_ids.is_empty() {
        return Ok(None);
    }
    if tree_node_ids.len() < token.words().len() {
        let message = format!(
            "a later line (such as a `delete` or `deactivate`) refers to `{1} [ {0} ]`, but some of these \
             values are not set",
            token.words().join(" "),
            tree.word(block_position.node)
        );
        return Err(ImportError::new(tree.line(block_position.node), message)
            .with_help("find that line, and remove the values that are not set"));
    }
    if exclusion_group != 0 {
        // A single-valued statement is represented by its keyword node.
        tree_node_ids = vec![block_position.node];
    }
    Ok(Some(ParsedStatement { tree_node_ids, next_position: position, block_position }))
}

/// Consumes all remaining words, treating each as a child of the previous word.
fn parse_words_as_nested_nodes<'t>(
    tree: &mut ConfigTree<'t>,
    mut node: StatementId,
    tokens: &mut &[JunosToken<'t>],
    mode: MissingNodeAction,
) -> Result<Option<ParsedStatement>, ImportError> {
    let mut tree_node_ids = vec![node];
    for token in std::mem::take(tokens) {
        tree_node_ids.clear();
        for word in token.words() {
            match find_or_create_child(tree, node, word, 0, mode)? {
                Some(child) => tree_node_ids.push(child),
                None => return Ok(None),
            }
        }
        node = tree_node_ids.last().copied().unwrap_or(node);
    }
    let block_position = ParsePosition { node, child_syntax: ChildSyntax::Anything };
    Ok(Some(ParsedStatement { tree_node_ids, next_position: block_position, block_position }))
}

fn find_or_create_child<'t>(
    tree: &mut ConfigTree<'t>,
    parent: StatementId,
    word: &ConfigWord<'t>,
    exclusion_group: u8,
    mode: MissingNodeAction,
) -> Result<Option<StatementId>, ImportError> {
    match mode {
        MissingNodeAction::Find => Ok(tree.find_child(parent, word)),
        MissingNodeAction::Create(line) => {
            tree.add_child(parent, word.clone(), line, exclusion_group).map(Some)
        }
    }
}

impl<'t> JunosToken<'t> {
    fn words(&self) -> &[ConfigWord<'t>] {
        match self {
            JunosToken::Word(word) => std::slice::from_ref(word),
            JunosToken::List(words) => words,
        }
    }
}
