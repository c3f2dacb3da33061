//! Parses a configuration given as CLI commands: the `set` lines of `show configuration | display set`, and
//! other lines of a typed or pasted session.

use super::super::ImportRefusal;
use super::super::words::{TextPiece, Words};
use super::grammar::{JunosToken, START, Touch, follow};
use super::tree::{Id, ROOT, WordTree};
use std::borrow::Cow;

/// Supported commands that change the configuration.
pub(super) const CHANGES: [&str; 5] = ["set", "delete", "deactivate", "activate", "insert"];
/// Unsupported commands, whose effect is not confined to a single configuration path. They fail the import,
/// except for `rename` and `copy` outside the hierarchies in `READ`.
const REFUSED: [&str; 7] = ["load", "rollback", "rename", "copy", "replace", "wildcard", "up"];
/// The top-level hierarchies that the importer reads, or that can contain such hierarchies.
const READ: [&str; 5] = ["security", "applications", "groups", "logical-systems", "tenants"];
/// Commands that do not change the configuration and are ignored.
const SILENT: [&str; 16] = [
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
const PRINTED: [&str; 12] = [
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
pub(super) struct ReadCommands {
    /// Lines that are not commands.
    pub(super) strays: Vec<u32>,
    /// Lines whose command refers to a statement that does not exist.
    pub(super) idle: Vec<u32>,
    /// The line number of each `set` command or curly-brace statement, with the tree node that represents it.
    pub(super) lines: Vec<(u32, Id)>,
}

/// Strips a leading CLI prompt from the line.
pub(super) fn command(line: &str) -> &str {
    let line = line.trim_start();
    let Some(end) = line.find(['#', '>', '%']) else { return line };
    let (prompt, rest) = line.split_at(end);
    let is_prompt = !prompt.is_empty() && !prompt.contains([' ', '\t', '"', '<']);
    if is_prompt && rest[1..].starts_with([' ', '\t']) { rest[1..].trim_start() } else { line }
}

struct CommandSession<'t> {
    tree: WordTree<'t>,
    read: ReadCommands,
    /// The current `edit` level. `levels_before` is the stack of previous levels.
    level: Vec<JunosToken<'t>>,
    levels_before: Vec<Vec<JunosToken<'t>>>,
    /// The lines and paths of `deactivate` commands whose statement did not exist yet.
    early: Vec<(u32, Vec<JunosToken<'t>>)>,
    has_changed: bool,
    /// The first non-command line after a configuration change. Usually this is the wrapped end of the
    /// previous line, so any further change fails the import.
    cut: Option<u32>,
}

/// Executes the commands, starting from an empty configuration.
pub(super) fn read(text: &str) -> Result<(WordTree<'_>, ReadCommands), ImportRefusal> {
    let mut session = CommandSession {
        tree: WordTree::new(),
        read: ReadCommands::default(),
        level: Vec::new(),
        levels_before: Vec::new(),
        early: Vec::new(),
        has_changed: false,
        cut: None,
    };
    let mut words = Words::new(text, &['[', ']']);
    loop {
        let whole = words.rest_of_line();
        let banner =
            whole.find("[edit").filter(|at| whole[..*at].trim().is_empty() || whole[..*at].ends_with('}'));
        if let Some(at) = banner {
            words.skip(at + 1);
            let mut level = tokens(&mut words)?;
            level.remove(0);
            session.level = level;
        } else {
            words.skip(whole.len() - command(whole).len());
            let line = words.line;
            if PRINTED.iter().any(|begin| words.rest_of_line().starts_with(begin)) {
                words.skip(words.rest_of_line().len());
            }
            let command = tokens(&mut words)?;
            session.run(line, command)?;
        }
        if !words.next_line() {
            break;
        }
    }
    for (line, path) in std::mem::take(&mut session.early) {
        if follow(&mut session.tree, START, &path, Touch::Find)?.is_some() {
            let said = "this `deactivate` command comes before the `set` command that creates the statement";
            return Err(ImportRefusal::new(line, said).help("move this line after the `set` command"));
        }
        session.read.idle.push(line);
    }
    Ok((session.tree, session.read))
}

/// Tokenizes the rest of the current line.
fn tokens<'t>(words: &mut Words<'t>) -> Result<Vec<JunosToken<'t>>, ImportRefusal> {
    let mut tokens = Vec::new();
    let mut list: Option<Vec<_>> = None;
    while let Some(piece) = words.next_of_line()? {
        match (piece, &mut list) {
            (TextPiece::Sign('['), None) => list = Some(Vec::new()),
            (TextPiece::Sign(_), list) => tokens.extend(list.take().map(JunosToken::List)),
            (TextPiece::Word(word), Some(list)) => list.push(word),
            (TextPiece::Word(word), None) => tokens.push(JunosToken::Word(word)),
        }
    }
    match list {
        Some(_) => Err(ImportRefusal::new(words.line, "missing `]` at the end of a list")
            .help("write the whole list on one line: `[ a b ]`")),
        None => Ok(tokens),
    }
}

/// Returns true if the path starts with one of the hierarchies in `READ`.
fn is_read(path: &[JunosToken<'_>]) -> bool {
    matches!(path.first(), Some(JunosToken::Word(part)) if READ.contains(&part.as_ref()))
}

impl<'t> CommandSession<'t> {
    fn run(&mut self, line: u32, mut command: Vec<JunosToken<'t>>) -> Result<(), ImportRefusal> {
        let mut from_top = false;
        while let [JunosToken::Word(first), ..] = command.as_slice()
            && first == "top"
        {
            command.remove(0);
            from_top = true;
        }
        let Some(JunosToken::Word(verb)) = command.first().cloned() else {
            if from_top {
                self.level.clear();
            }
            return Ok(());
        };
        let rest = command.split_off(1);
        let base = if from_top { &[] } else { self.level.as_slice() };
        let path = base.iter().cloned().chain(rest).collect::<Vec<_>>();
        match verb.as_ref() {
            "edit" => {
                self.levels_before.push(std::mem::replace(&mut self.level, path));
                Ok(())
            }
            "exit" | "quit" => {
                self.level = self.levels_before.pop().unwrap_or_default();
                Ok(())
            }
            verb if SILENT.contains(&verb) => Ok(()),
            // Commands such as `set cli screen-length 0` do not change the configuration.
            "set" if matches!(path.first(), Some(JunosToken::Word(word)) if word == "cli") => Ok(()),
            verb if CHANGES.contains(&verb) => self.change(line, verb, path),
            "rename" | "copy" if !is_read(&path) => Ok(()),
            verb if REFUSED.contains(&verb) => {
                let said = format!("the `{verb}` command is not supported");
                Err(ImportRefusal::new(line, said).help(
                    "load and commit this file on the device, then export with `show configuration | display set`",
                ))
            }
            _ => {
                self.read.strays.push(line);
                self.cut = self.cut.or(self.has_changed.then_some(line));
                Ok(())
            }
        }
    }

    fn change(&mut self, line: u32, verb: &str, path: Vec<JunosToken<'t>>) -> Result<(), ImportRefusal> {
        if let Some(cut) = self.cut {
            let said = "this line is not a command (the terminal may have wrapped the previous line)";
            return Err(ImportRefusal::new(cut, said).help("join the two lines, or remove this line"));
        }
        self.has_changed = true;
        match verb {
            "set" => {
                if let Some(step) = follow(&mut self.tree, START, &path, Touch::Make(line))? {
                    self.read.lines.extend(step.ends.last().map(|end| (line, *end)));
                }
            }
            "insert" if is_read(&path) => return self.insert(line, &path),
            "insert" => {}
            _ => {
                let found = match path.as_slice() {
                    [] => vec![ROOT],
                    _ => {
                        follow(&mut self.tree, START, &path, Touch::Find)?.map(|s| s.ends).unwrap_or_default()
                    }
                };
                match verb {
                    "delete" => found.iter().for_each(|id| self.tree.remove(*id)),
                    _ => found.iter().for_each(|id| self.tree.set_inactive(*id, verb == "deactivate")),
                }
                match (verb, found.is_empty()) {
                    ("deactivate", true) => self.early.push((line, path)),
                    (_, true) => self.read.idle.push(line),
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Executes a command such as `insert PATH policy a before policy b`.
    fn insert(&mut self, line: u32, path: &[JunosToken<'t>]) -> Result<(), ImportRefusal> {
        let wrong = |said: &str| {
            let help = "load and commit this file on the device, then export with `show configuration | \
                display set`";
            Err(ImportRefusal::new(line, said.to_owned()).help(help))
        };
        let is = |token: &JunosToken<'_>, word: &str| matches!(token, JunosToken::Word(w) if w == word);
        let Some(at) = path.iter().rposition(|token| is(token, "before") || is(token, "after")) else {
            return wrong("`insert` requires `before` or `after`");
        };
        let (Some(JunosToken::Word(sibling)), moved) = (path.last(), &path[..at]) else {
            return wrong("`insert` requires a single name after `before` or `after`");
        };
        let Some(step) = follow(&mut self.tree, START, moved, Touch::Find)? else {
            return wrong("this `insert` command tries to move an entry that does not exist yet");
        };
        let id = step.ends[0];
        let beside =
            self.tree.parent(id).and_then(|parent| self.tree.find(parent, &Cow::from(sibling.as_ref())));
        match beside {
            Some(sibling) => {
                self.tree.move_to(id, sibling, is(&path[at], "before"));
                Ok(())
            }
            None => wrong("the `before` or `after` target of `insert` is not defined earlier in the file"),
        }
    }
}
