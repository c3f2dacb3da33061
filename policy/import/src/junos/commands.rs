//! Parses a configuration given as CLI commands: the `set` lines of `show configuration | display set`, and
//! other lines of a typed or pasted session.

use super::super::ImportError;
use super::super::tokenizer::{Token, Tokenizer};
use super::grammar::{JunosToken, MissingNodeAction, START_POSITION, parse_path};
use super::tree::{ConfigTree, ROOT, StatementId};
use std::borrow::Cow;

/// Supported commands that change the configuration.
pub(super) const EDIT_COMMANDS: [&str; 5] = ["set", "delete", "deactivate", "activate", "insert"];
/// Unsupported commands, whose effect is not confined to a single configuration path. They fail the import,
/// except for `rename` and `copy` outside the hierarchies in `IMPORTED_HIERARCHIES`.
const UNSUPPORTED_COMMANDS: [&str; 7] = ["load", "rollback", "rename", "copy", "replace", "wildcard", "up"];
/// The top-level hierarchies that the importer reads.
pub(super) const IMPORTED_HIERARCHIES: [&str; 12] = [
    "security",
    "applications",
    "schedulers",
    "interfaces",
    "firewall",
    "forwarding-options",
    "routing-options",
    "routing-instances",
    "vlans",
    "bridge-domains",
    "system",
    "snmp",
];
/// The top-level hierarchies that can contain those in `IMPORTED_HIERARCHIES`.
const CONTAINER_HIERARCHIES: [&str; 3] = ["groups", "logical-systems", "tenants"];
/// Commands that do not change the configuration and are ignored.
const IGNORED_COMMANDS: [&str; 16] = [
    "configure",
    "commit",
    "show",
    "run",
    "request",
    "status",
    "help",
    "annotate",
    "protect",
    "unprotect",
    "save",
    "cli",
    "start",
    "clear",
    "monitor",
    "exit-configuration-mode",
];
/// Prefixes of lines that are output from the device.
const DEVICE_OUTPUT_LINE_PREFIXES: [&str; 12] = [
    "{master",
    "{primary",
    "{secondary",
    "{backup",
    "{local",
    "commit complete",
    "configuration check succeeds",
    "Entering configuration mode",
    "Exiting configuration mode",
    "Users currently editing",
    "The configuration has been",
    "warning:",
];

/// Per-line parse results for the import report.
#[derive(Debug, Default)]
pub(super) struct ParsedLines {
    /// Lines that are not commands.
    pub(super) non_command_lines: Vec<u32>,
    /// Lines whose command refers to a statement that does not exist.
    pub(super) lines_referencing_missing_statements: Vec<u32>,
    /// The line number of each `set` command or curly-brace statement, with the tree node that represents it.
    pub(super) statement_line_numbers_and_nodes: Vec<(u32, StatementId)>,
}

/// Strips a leading CLI prompt from the line.
pub(super) fn strip_prompt(line: &str) -> &str {
    let line = line.trim_start();
    let Some(end) = line.find(['#', '>', '%']) else { return line };
    let (prompt, rest) = line.split_at(end);
    let is_prompt = !prompt.is_empty() && !prompt.contains([' ', '\t', '"', '<']);
    if is_prompt && rest[1..].starts_with([' ', '\t']) { rest[1..].trim_start() } else { line }
}

struct CommandInterpreter<'t> {
    tree: ConfigTree<'t>,
    parsed_lines: ParsedLines,
    /// The current `edit` level. `previous_edit_levels` is the stack of previous levels.
    edit_level: Vec<JunosToken<'t>>,
    previous_edit_levels: Vec<Vec<JunosToken<'t>>>,
    /// The lines and paths of `deactivate` commands whose statement did not exist yet.
    pending_deactivations: Vec<(u32, Vec<JunosToken<'t>>)>,
    has_edited_config: bool,
    /// The first non-command line after a configuration change. Usually this is the wrapped end of the
    /// previous line, so any further change fails the import.
    suspected_wrapped_line: Option<u32>,
}

/// Executes the commands, starting from an empty configuration.
pub(super) fn parse(text: &str) -> Result<(ConfigTree<'_>, ParsedLines), ImportError> {
    let mut interpreter = CommandInterpreter {
        tree: ConfigTree::new(),
        parsed_lines: ParsedLines::default(),
        edit_level: Vec::new(),
        previous_edit_levels: Vec::new(),
        pending_deactivations: Vec::new(),
        has_edited_config: false,
        suspected_wrapped_line: None,
    };
    let mut tokenizer = Tokenizer::new(text, &['[', ']']);
    loop {
        let full_line = tokenizer.rest_of_line();
        let banner_offset = full_line
            .find("[edit")
            .filter(|at| full_line[..*at].trim().is_empty() || full_line[..*at].ends_with('}'));
        if let Some(at) = banner_offset {
            tokenizer.skip_bytes(at + 1);
            let mut level = read_line_tokens(&mut tokenizer)?;
            level.remove(0);
            interpreter.edit_level = level;
        } else {
            tokenizer.skip_bytes(full_line.len() - strip_prompt(full_line).len());
            let line = tokenizer.line;
            if DEVICE_OUTPUT_LINE_PREFIXES.iter().any(|prefix| tokenizer.rest_of_line().starts_with(prefix)) {
                tokenizer.skip_bytes(tokenizer.rest_of_line().len());
            }
            let command = read_line_tokens(&mut tokenizer)?;
            interpreter.execute(line, command)?;
        }
        if !tokenizer.next_line() {
            break;
        }
    }
    for (line, path) in std::mem::take(&mut interpreter.pending_deactivations) {
        if parse_path(&mut interpreter.tree, START_POSITION, &path, MissingNodeAction::Find)?.is_some() {
            let message =
                "this `deactivate` command comes before the `set` command that creates the statement";
            return Err(ImportError::new(line, message).with_help("move this line after the `set` command"));
        }
        interpreter.parsed_lines.lines_referencing_missing_statements.push(line);
    }
    Ok((interpreter.tree, interpreter.parsed_lines))
}

/// Tokenizes the rest of the current line.
fn read_line_tokens<'t>(tokenizer: &mut Tokenizer<'t>) -> Result<Vec<JunosToken<'t>>, ImportError> {
    let mut tokens = Vec::new();
    let mut list: Option<Vec<_>> = None;
    while let Some(token) = tokenizer.next_token_on_line()? {
        match (token, &mut list) {
            (Token::Punctuation('['), None) => list = Some(Vec::new()),
            (Token::Punctuation(_), list) => tokens.extend(list.take().map(JunosToken::List)),
            (Token::Word(word), Some(list)) => list.push(word),
            (Token::Word(word), None) => tokens.push(JunosToken::Word(word)),
        }
    }
    match list {
        Some(_) => Err(ImportError::new(tokenizer.line, "missing `]` at the end of a list")
            .with_help("write the whole list on one line: `[ a b ]`")),
        None => Ok(tokens),
    }
}

/// Returns true if the path starts with a hierarchy that the importer reads, or that can contain one.
fn is_imported_path(path: &[JunosToken<'_>]) -> bool {
    let Some(JunosToken::Word(hierarchy)) = path.first() else { return false };
    IMPORTED_HIERARCHIES.contains(&hierarchy.as_ref()) || CONTAINER_HIERARCHIES.contains(&hierarchy.as_ref())
}

impl<'t> CommandInterpreter<'t> {
    fn execute(&mut self, line: u32, mut command: Vec<JunosToken<'t>>) -> Result<(), ImportError> {
        let mut from_top = false;
        while let [JunosToken::Word(first), ..] = command.as_slice()
            && first == "top"
        {
            command.remove(0);
            from_top = true;
        }
        let Some(JunosToken::Word(keyword)) = command.first().cloned() else {
            if from_top {
                self.edit_level.clear();
            }
            return Ok(());
        };
        let args = command.split_off(1);
        let base = if from_top { &[] } else { self.edit_level.as_slice() };
        let path = base.iter().cloned().chain(args).collect::<Vec<_>>();
        match keyword.as_ref() {
            "edit" => {
                self.previous_edit_levels.push(std::mem::replace(&mut self.edit_level, path));
                Ok(())
            }
            "exit" | "quit" => {
                self.edit_level = self.previous_edit_levels.pop().unwrap_or_default();
                Ok(())
            }
            keyword if IGNORED_COMMANDS.contains(&keyword) => Ok(()),
            // Commands such as `set cli screen-length 0` do not change the configuration.
            "set" if matches!(path.first(), Some(JunosToken::Word(word)) if word == "cli") => Ok(()),
            keyword if EDIT_COMMANDS.contains(&keyword) => self.apply_edit(line, keyword, path),
            "rename" | "copy" if !is_imported_path(&path) => Ok(()),
            keyword if UNSUPPORTED_COMMANDS.contains(&keyword) => {
                let message = format!("the `{keyword}` command is not supported");
                Err(ImportError::new(line, message).with_help(
                    "load and commit this file on the device, then export with `show configuration | display set`",
                ))
            }
            _ => {
                self.parsed_lines.non_command_lines.push(line);
                self.suspected_wrapped_line =
                    self.suspected_wrapped_line.or(self.has_edited_config.then_some(line));
                Ok(())
            }
        }
    }

    fn apply_edit(&mut self, line: u32, keyword: &str, path: Vec<JunosToken<'t>>) -> Result<(), ImportError> {
        if let Some(wrapped_line) = self.suspected_wrapped_line {
            let message = "this line is not a command (the terminal may have wrapped the previous line)";
            return Err(
                ImportError::new(wrapped_line, message).with_help("join the two lines, or remove this line")
            );
        }
        self.has_edited_config = true;
        match keyword {
            "set" => {
                if let Some(step) =
                    parse_path(&mut self.tree, START_POSITION, &path, MissingNodeAction::Create(line))?
                {
                    self.parsed_lines
                        .statement_line_numbers_and_nodes
                        .extend(step.tree_node_ids.last().map(|node| (line, *node)));
                }
            }
            "insert" if is_imported_path(&path) => return self.execute_insert(line, &path),
            "insert" => {}
            _ => {
                let found = match path.as_slice() {
                    [] => vec![ROOT],
                    _ => parse_path(&mut self.tree, START_POSITION, &path, MissingNodeAction::Find)?
                        .map(|s| s.tree_node_ids)
                        .unwrap_or_default(),
                };
                match keyword {
                    "delete" => found.iter().for_each(|id| self.tree.remove(*id)),
                    _ => found.iter().for_each(|id| self.tree.set_inactive(*id, keyword == "deactivate")),
                }
                match (keyword, found.is_empty()) {
                    ("deactivate", true) => self.pending_deactivations.push((line, path)),
                    (_, true) => self.parsed_lines.lines_referencing_missing_statements.push(line),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Executes a command such as `insert PATH policy a before policy b`.
    fn execute_insert(&mut self, line: u32, path: &[JunosToken<'t>]) -> Result<(), ImportError> {
        let fail = |message: &str| {
            let help = "load and commit this file on the device, then export with `show configuration | \
                display set`";
            Err(ImportError::new(line, message.to_owned()).with_help(help))
        };
        let is_keyword =
            |token: &JunosToken<'_>, word: &str| matches!(token, JunosToken::Word(w) if w == word);
        let Some(at) =
            path.iter().rposition(|token| is_keyword(token, "before") || is_keyword(token, "after"))
        else {
            return fail("`insert` requires `before` or `after`");
        };
        let (Some(JunosToken::Word(sibling)), moved) = (path.last(), &path[..at]) else {
            return fail("`insert` requires a single name after `before` or `after`");
        };
        let Some(step) = parse_path(&mut self.tree, START_POSITION, moved, MissingNodeAction::Find)? else {
            return fail("this `insert` command tries to move an entry that does not exist yet");
        };
        let id = step.tree_node_ids[0];
        let sibling_node = self
            .tree
            .parent(id)
            .and_then(|parent| self.tree.find_child(parent, &Cow::from(sibling.as_ref())));
        match sibling_node {
            Some(sibling) => {
                self.tree.move_next_to(id, sibling, is_keyword(&path[at], "before"));
                Ok(())
            }
            None => fail("the `before` or `after` target of `insert` is not defined earlier in the file"),
        }
    }
}
