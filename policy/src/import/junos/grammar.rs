//! The Junos grammar: specifies which keywords take a value, a name or a block, so that `set` commands and
//! the curly-brace format produce the same tree.
//!
//! Only the hierarchies that the importer reads are described. Under any other keyword, each word becomes a
//! child of the previous word.

use super::super::ImportRefusal;
use super::tree::{Id, ROOT, SourceWord, WordTree};

/// A single word, or a list such as `[ a b ]`.
#[derive(Clone, Debug)]
pub(super) enum JunosToken<'t> {
    Word(SourceWord<'t>),
    List(Vec<SourceWord<'t>>),
}

/// The syntax that follows a keyword.
#[derive(Clone, Copy, Debug)]
enum Form {
    /// No argument: `tcp-rst`.
    Flag,
    /// One value, which a later value replaces: `protocol tcp`.
    Value,
    /// Values that accumulate: `source-address [ a b ]`.
    List,
    /// Values or ranges that accumulate: `destination-port 8000 to 8010`.
    Ranges,
    /// A block of statements: `match`.
    Block(&'static [JunosStatement]),
    /// A name and a block of statements: `policy web`.
    Named(&'static [JunosStatement]),
    /// `from-zone a to-zone b` and a block of statements.
    ZonePair,
    /// A name and a complete nested configuration: `groups g`.
    Configuration,
    /// Arbitrary words.
    Any,
}

#[derive(Debug)]
struct JunosStatement {
    /// The keyword. An empty string matches any word.
    word: &'static str,
    form: Form,
    /// Sibling statements with the same non-zero `one_of` are mutually exclusive.
    one_of: u8,
}

const fn is(word: &'static str, form: Form) -> JunosStatement {
    JunosStatement { word, form, one_of: 0 }
}

const fn either(word: &'static str, form: Form) -> JunosStatement {
    JunosStatement { word, form, one_of: 1 }
}

use Form::{Any, Block, Configuration, Flag, List, Named, Ranges, Value, ZonePair};

static TOP: &[JunosStatement] = &[
    is("groups", Configuration),
    is("logical-systems", Configuration),
    is("tenants", Configuration),
    is("security", Block(SECURITY)),
    is("applications", Block(APPLICATIONS)),
];
static SECURITY: &[JunosStatement] = &[
    is("policies", Block(POLICIES)),
    is("address-book", Named(BOOK)),
    is("zones", Block(&[is("security-zone", Named(ZONE))])),
    is("flow", Block(FLOW)),
    is("nat", Block(NAT)),
    is("forwarding-options", Block(&[is("family", Named(&[is("mode", Value)]))])),
];
static POLICIES: &[JunosStatement] = &[
    is("from-zone", ZonePair),
    is("global", Block(PAIR)),
    is("default-policy", Block(&[either("permit-all", Flag), either("deny-all", Flag)])),
];
static PAIR: &[JunosStatement] = &[is("policy", Named(POLICY))];
static POLICY: &[JunosStatement] = &[
    is("match", Block(MATCH)),
    is("then", Block(THEN)),
    is("description", Value),
    is("scheduler-name", Value),
];
static MATCH: &[JunosStatement] = &[
    is("source-address", List),
    is("destination-address", List),
    is("application", List),
    is("source-address-excluded", Flag),
    is("destination-address-excluded", Flag),
    is("from-zone", List),
    is("to-zone", List),
    is("source-identity", List),
    is("dynamic-application", List),
    is("url-category", List),
];
static THEN: &[JunosStatement] = &[
    either("permit", Any),
    either("deny", Any),
    either("reject", Any),
    is("log", Block(&[is("session-init", Flag), is("session-close", Flag)])),
];
static BOOK: &[JunosStatement] = &[
    is("address", Named(ADDRESS)),
    is("address-set", Named(&[is("address", List), is("address-set", List), is("description", Value)])),
    is("attach", Block(&[is("zone", List)])),
    is("description", Value),
];
static ADDRESS: &[JunosStatement] = &[
    is("description", Value),
    either("range-address", Any),
    either("dns-name", Any),
    either("wildcard-address", Any),
    either("", Flag),
];
static ZONE: &[JunosStatement] =
    &[is("address-book", Block(BOOK)), is("tcp-rst", Flag), is("screen", Value), is("description", Value)];
static FLOW: &[JunosStatement] = &[
    is("tcp-session", Block(TCP)),
    is("tcp-mss", Block(&[is("all-tcp", Block(&[is("mss", Value)]))])),
    is("aging", Block(&[is("early-ageout", Value), is("high-watermark", Value), is("low-watermark", Value)])),
];
static NAT: &[JunosStatement] = &[
    is("source", Block(TRANSLATIONS)),
    is("destination", Block(TRANSLATIONS)),
    is("static", Block(TRANSLATIONS)),
    is("proxy-arp", Block(&[is("interface", Named(&[is("address", Any)]))])),
];
static TRANSLATIONS: &[JunosStatement] =
    &[is("pool", Named(&[is("address", Any), is("description", Value)])), is("rule-set", Named(RULE_SET))];
static RULE_SET: &[JunosStatement] = &[
    is("from", Block(NAT_CONTEXT)),
    is("to", Block(NAT_CONTEXT)),
    is("rule", Named(NAT_RULE)),
    is("description", Value),
];
static NAT_CONTEXT: &[JunosStatement] =
    &[either("zone", List), either("interface", List), either("routing-instance", List)];
static NAT_RULE: &[JunosStatement] =
    &[is("match", Block(NAT_MATCH)), is("then", Block(NAT_THEN)), is("description", Value)];
static NAT_THEN: &[JunosStatement] = &[
    is("source-nat", Block(NAT_ACTION)),
    is("destination-nat", Block(NAT_ACTION)),
    is("static-nat", Block(STATIC_ACTION)),
];
static NAT_ACTION: &[JunosStatement] = &[
    either("off", Flag),
    either("interface", Block(&[is("persistent-nat", Block(PERSISTENT))])),
    either("pool", Block(&[is("persistent-nat", Block(PERSISTENT)), either("", Flag)])),
];
static PERSISTENT: &[JunosStatement] = &[is("address-mapping", Flag), is("", Value)];
static STATIC_ACTION: &[JunosStatement] = &[
    either("prefix", Block(STATIC_PREFIX)),
    either("prefix-name", Block(STATIC_PREFIX)),
    either("nptv6-prefix", Block(STATIC_PREFIX)),
    either("nptv6-prefix-name", Block(STATIC_PREFIX)),
    either("inet", Any),
];
static STATIC_PREFIX: &[JunosStatement] =
    &[is("mapped-port", Ranges), is("routing-instance", Value), either("", Flag)];
static NAT_MATCH: &[JunosStatement] = &[
    is("source-address", List),
    is("source-address-name", List),
    is("destination-address", List),
    is("destination-address-name", List),
    is("destination-port", Ranges),
    is("source-port", Ranges),
    is("protocol", List),
    is("application", List),
];
static TCP: &[JunosStatement] = &[
    is("tcp-initial-timeout", Value),
    is(
        "time-wait-state",
        Block(&[
            either("session-timeout", Value),
            either("session-ageout", Flag),
            is("apply-to-half-close-state", Flag),
        ]),
    ),
    is("", Flag),
];
static APPLICATIONS: &[JunosStatement] = &[
    is("application", Named(APPLICATION)),
    is(
        "application-set",
        Named(&[is("application", List), is("application-set", List), is("description", Value)]),
    ),
];
static APPLICATION: &[JunosStatement] = &[is("term", Named(TERM)), is("", Value)];
static TERM: &[JunosStatement] = &[is("", Value)];
static GROUPS: &[JunosStatement] = &[is("apply-groups", List), is("apply-groups-except", List)];
static VALUES: &[JunosStatement] = &[is("", Flag)];
static ONE_VALUE: &[JunosStatement] = &[either("", Flag)];

/// The syntax that is valid under a tree node.
#[derive(Clone, Copy, Debug)]
enum AllowedBelow {
    Statements(&'static [JunosStatement]),
    /// Names, each followed by a block of these statements: `address-book { global { ... } }`.
    Names(&'static [JunosStatement]),
    Anything,
}

/// A parser position: a tree node and the syntax that is valid under it.
#[derive(Clone, Copy, Debug)]
pub(super) struct GrammarPlace {
    pub(super) node: Id,
    below: AllowedBelow,
}

/// The parser position at the top level of the configuration.
pub(super) const START: GrammarPlace = GrammarPlace { node: ROOT, below: AllowedBelow::Statements(TOP) };

/// The result of finding or creating a statement.
#[derive(Debug)]
pub(super) struct GrammarStep {
    /// The nodes that represent the statement: its last word, each value of a list, or the keyword of a
    /// single-valued statement.
    pub(super) ends: Vec<Id>,
    /// The position at which the remaining words of the line are parsed.
    pub(super) after: GrammarPlace,
    /// The position at which a following curly-brace block is parsed.
    pub(super) inner: GrammarPlace,
}

/// Specifies whether missing tree nodes are created.
#[derive(Clone, Copy, Debug)]
pub(super) enum Touch {
    Find,
    /// Creates missing nodes, and records this source line in them.
    Make(u32),
}

/// Finds or creates each statement of a configuration path, and returns the result for the last one. Returns
/// `None` if the path is empty or is not found.
pub(super) fn follow<'t>(
    tree: &mut WordTree<'t>,
    mut at: GrammarPlace,
    mut words: &[JunosToken<'t>],
    touch: Touch,
) -> Result<Option<GrammarStep>, ImportRefusal> {
    let mut found = None;
    while !words.is_empty() {
        let Some(step) = statement(tree, at, &mut words, touch)? else { return Ok(None) };
        at = step.after;
        found = Some(step);
    }
    Ok(found)
}

/// Consumes the first statement of `words`, and finds or creates its nodes. Returns `None` if the statement
/// is not found.
pub(super) fn statement<'t>(
    tree: &mut WordTree<'t>,
    at: GrammarPlace,
    words: &mut &[JunosToken<'t>],
    touch: Touch,
) -> Result<Option<GrammarStep>, ImportRefusal> {
    let AllowedBelow::Statements(known) = at.below else {
        let block = if let AllowedBelow::Names(block) = at.below { Some(block) } else { None };
        return named(tree, at.node, block, words, touch);
    };
    let Some(JunosToken::Word(word)) = words.first() else { return chain(tree, at.node, words, touch) };
    let all = known.iter().take_while(|s| !s.word.is_empty()).chain(GROUPS).chain(known);
    let Some(found) = all.into_iter().find(|s| s.word.is_empty() || s.word == word.as_ref()) else {
        // Junos accepts unique abbreviations of keywords. Reject them, because the statement would otherwise
        // be silently ignored.
        if let (Some(whole), Touch::Make(line)) =
            (known.iter().find(|s| s.word.starts_with(word.as_ref())), touch)
        {
            let said = format!(
                "abbreviated keywords are not supported, and `{word}` may be short for `{}`",
                whole.word
            );
            return Err(ImportRefusal::new(line, said)
                .help("write the keyword in full, or export with `show configuration`"));
        }
        return chain(tree, at.node, words, touch);
    };
    let Some(node) = reach(tree, at.node, word, found.one_of, touch)? else { return Ok(None) };
    *words = &words[1..];
    let within = |below| GrammarPlace { node, below };
    match found.form {
        Flag => Ok(Some(GrammarStep { ends: vec![node], after: at, inner: within(AllowedBelow::Anything) })),
        Value => values(tree, at, within(AllowedBelow::Statements(ONE_VALUE)), 1, words, touch),
        List => values(tree, at, within(AllowedBelow::Statements(VALUES)), 0, words, touch),
        Ranges => {
            let is_to = |at: usize| matches!(words.get(at), Some(JunosToken::Word(word)) if word == "to");
            // In an export, the end of a range (`to 8010`) can also appear on a separate line, without the
            // first value.
            let length = (0..2).find(|at| is_to(*at)).map_or(1, |at| at + 2);
            let (range, rest) = words.split_at(length.min(words.len()));
            *words = rest;
            Ok(chain(tree, node, &mut &*range, touch)?.map(|step| GrammarStep { after: at, ..step }))
        }
        Block(block) => {
            let inner = within(AllowedBelow::Statements(block));
            Ok(Some(GrammarStep { ends: vec![node], after: inner, inner }))
        }
        Named(block) => named(tree, node, Some(block), words, touch),
        Configuration => named(tree, node, Some(TOP), words, touch),
        ZonePair => {
            let pair = words.len().min(3);
            let (zones, rest) = words.split_at(pair);
            let Some(step) = chain(tree, node, &mut &*zones, touch)? else { return Ok(None) };
            *words = rest;
            let inner = GrammarPlace { below: AllowedBelow::Statements(PAIR), ..step.inner };
            Ok(Some(GrammarStep { after: inner, inner, ..step }))
        }
        Any => chain(tree, node, words, touch),
    }
}

/// Consumes a name and enters its block. If no name follows, the block that follows contains the names.
fn named<'t>(
    tree: &mut WordTree<'t>,
    node: Id,
    block: Option<&'static [JunosStatement]>,
    words: &mut &[JunosToken<'t>],
    touch: Touch,
) -> Result<Option<GrammarStep>, ImportRefusal> {
    let Some(block) = block else { return chain(tree, node, words, touch) };
    let Some((JunosToken::Word(name), rest)) = words.split_first() else {
        let inner = GrammarPlace { node, below: AllowedBelow::Names(block) };
        return Ok(Some(GrammarStep { ends: vec![node], after: inner, inner }));
    };
    if GROUPS.iter().any(|s| s.word == name.as_ref()) {
        let at = GrammarPlace { node, below: AllowedBelow::Statements(&[]) };
        return statement(tree, at, words, touch);
    }
    let Some(node) = reach(tree, node, name, 0, touch)? else { return Ok(None) };
    *words = rest;
    let inner = GrammarPlace { node, below: AllowedBelow::Statements(block) };
    Ok(Some(GrammarStep { ends: vec![node], after: inner, inner }))
}

/// Consumes the value or value list of the keyword whose node is `inner.node`.
fn values<'t>(
    tree: &mut WordTree<'t>,
    at: GrammarPlace,
    inner: GrammarPlace,
    one_of: u8,
    words: &mut &[JunosToken<'t>],
    touch: Touch,
) -> Result<Option<GrammarStep>, ImportRefusal> {
    let Some((token, rest)) = words.split_first() else {
        return Ok(Some(GrammarStep { ends: vec![inner.node], after: at, inner }));
    };
    *words = rest;
    let mut ends = Vec::new();
    for value in token.words() {
        ends.extend(reach(tree, inner.node, value, one_of, touch)?);
    }
    if ends.is_empty() {
        return Ok(None);
    }
    if ends.len() < token.words().len() {
        let said = format!(
            "a later line (such as a `delete` or `deactivate`) refers to `{1} [ {0} ]`, but some of these \
             values are not set",
            token.words().join(" "),
            tree.word(inner.node)
        );
        return Err(ImportRefusal::new(tree.line(inner.node), said)
            .help("find that line, and remove the values that are not set"));
    }
    if one_of != 0 {
        // A single-valued statement is represented by its keyword node.
        ends = vec![inner.node];
    }
    Ok(Some(GrammarStep { ends, after: at, inner }))
}

/// Consumes all remaining words, treating each as a child of the previous word.
fn chain<'t>(
    tree: &mut WordTree<'t>,
    mut node: Id,
    words: &mut &[JunosToken<'t>],
    touch: Touch,
) -> Result<Option<GrammarStep>, ImportRefusal> {
    let mut ends = vec![node];
    for token in std::mem::take(words) {
        ends.clear();
        for word in token.words() {
            match reach(tree, node, word, 0, touch)? {
                Some(end) => ends.push(end),
                None => return Ok(None),
            }
        }
        node = ends.last().copied().unwrap_or(node);
    }
    let inner = GrammarPlace { node, below: AllowedBelow::Anything };
    Ok(Some(GrammarStep { ends, after: inner, inner }))
}

fn reach<'t>(
    tree: &mut WordTree<'t>,
    parent: Id,
    word: &SourceWord<'t>,
    one_of: u8,
    touch: Touch,
) -> Result<Option<Id>, ImportRefusal> {
    match touch {
        Touch::Find => Ok(tree.find(parent, word)),
        Touch::Make(line) => tree.add(parent, word.clone(), line, one_of).map(Some),
    }
}

impl<'t> JunosToken<'t> {
    fn words(&self) -> &[SourceWord<'t>] {
        match self {
            JunosToken::Word(word) => std::slice::from_ref(word),
            JunosToken::List(words) => words,
        }
    }
}
