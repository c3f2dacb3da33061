//! Adds the words of a statement to the configuration tree, as `syntax` specifies for each keyword.

use super::super::ImportError;
use super::syntax::KeywordSyntax::{Any, Block, Configuration, Flag, List, Named, Ranges, Value, ZonePair};
use super::syntax::{
    APPLY_GROUPS, MULTIPLE_VALUES_SYNTAX, POLICY_LIST, SINGLE_VALUE_STATEMENTS, StatementSpec, TOP_LEVEL,
};
use super::tree::{ConfigTree, ConfigWord, ROOT, StatementId};

/// A single word, or a list such as `[ a b ]`.
#[derive(Clone, Debug)]
pub(super) enum JunosToken<'t> {
    Word(ConfigWord<'t>),
    List(Vec<ConfigWord<'t>>),
}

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
    if let Some(words) = expand_abbreviated_unit(tree, parent, word) {
        return words.iter().try_fold(Some(parent), |node, word| {
            node.map_or(Ok(None), |node| find_or_create_child(tree, node, word, 0, mode))
        });
    }
    match mode {
        MissingNodeAction::Find => Ok(tree.find_child(parent, word)),
        MissingNodeAction::Create(line) => {
            tree.add_child(parent, word.clone(), line, exclusion_group).map(Some)
        }
    }
}

/// Expands `lo0.0` to `lo0 unit 0` where an interface is configured. References to a unit keep their dots.
fn expand_abbreviated_unit<'t>(
    tree: &ConfigTree<'_>,
    parent: StatementId,
    word: &str,
) -> Option<[ConfigWord<'t>; 3]> {
    if tree.word(parent) != "interfaces" || !is_configuration_root(tree, tree.parent(parent)?) {
        return None;
    }
    let (name, unit) = word.split_once('.')?;
    // A group's wildcard may span both parts, as in `<ge-*.0>`.
    let is_one_pattern: bool = name.starts_with('<') && !name.ends_with('>');
    let (close, open) = if is_one_pattern { (">", "<") } else { ("", "") };
    Some([format!("{name}{close}").into(), "unit".into(), format!("{open}{unit}").into()])
}

/// Returns true for the top level, and for a group, a logical system or a tenant.
fn is_configuration_root(tree: &ConfigTree<'_>, node: StatementId) -> bool {
    tree.parent(node).is_none_or(|container| {
        TOP_LEVEL.iter().any(|it| matches!(it.syntax, Configuration) && it.keyword == tree.word(container))
    })
}

impl<'t> JunosToken<'t> {
    fn words(&self) -> &[ConfigWord<'t>] {
        match self {
            JunosToken::Word(word) => std::slice::from_ref(word),
            JunosToken::List(words) => words,
        }
    }
}
