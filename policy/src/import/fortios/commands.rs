//! Splits a FortiOS configuration into commands, and tracks the `config` and `edit` blocks that enclose each
//! command.

use super::super::ImportRefusal;
use super::super::words::{TextPiece, Words};

const VERBS: [&str; 10] =
    ["config", "edit", "set", "unset", "append", "next", "end", "delete", "purge", "abort"];

/// A `config` or `edit` block that has not been closed yet.
#[derive(Debug)]
pub(super) enum OpenBlock {
    Config(String),
    Edit(String),
}

/// One parsed command line.
#[derive(Debug)]
pub(super) struct Command<'c> {
    pub(super) line: u32,
    pub(super) verb: &'c str,
    /// The arguments after the command keyword.
    pub(super) words: &'c [String],
    /// The name of the enclosing VDOM. Empty outside `config vdom`.
    pub(super) vdom: &'c str,
    /// The enclosing blocks within the VDOM, outermost first.
    pub(super) within: &'c [OpenBlock],
    /// True if the line has an unterminated quote, so the arguments are incomplete.
    pub(super) is_torn: bool,
    /// True if the line is a console prompt without a command.
    pub(super) is_prompt: bool,
}

/// File-level information that is collected while the commands are parsed.
#[derive(Debug, Default)]
pub(super) struct Outline {
    pub(super) vdoms: Vec<String>,
    pub(super) has_config: bool,
    /// The error to report if the file ends inside a block.
    pub(super) cut_off: Option<ImportRefusal>,
}

/// Handles `show` output in a console transcript. Inside a firewall table, `show` prints the table starting
/// with its `config` line, so the blocks that the user had opened are suspended until the output ends.
#[derive(Debug, Default)]
struct Console {
    /// True if the previous command was `show`.
    is_asked: bool,
    /// While a table is being printed: the nesting depth at which the output ends, and the suspended blocks
    /// to restore then.
    waiting: Option<(usize, Vec<OpenBlock>)>,
    /// True if the `show` output has ended and only empty prompts have followed.
    has_shown: bool,
}

/// Parses `text` and calls `take` for each command, in order.
pub(super) fn walk(text: &str, mut take: impl FnMut(&Command<'_>)) -> Outline {
    let mut outline = Outline::default();
    let mut blocks: Vec<OpenBlock> = Vec::new();
    let mut words = Words::new(text, &[]);
    let mut last = 0;
    let mut console = Console::default();
    loop {
        let whole = words.rest_of_line();
        words.skip(whole.len() - without_prompt(whole).len());
        let line = words.line;
        let (all, is_torn) = words_of_line(&mut words);
        if let Some((verb, rest)) = all.split_first() {
            console.before(&mut blocks, verb, rest);
            let (vdom, within) = match blocks.as_slice() {
                [OpenBlock::Config(kind), OpenBlock::Edit(vdom), within @ ..] if kind == "vdom" => {
                    (vdom.as_str(), within)
                }
                within => ("", within),
            };
            let is_prompt = !VERBS.contains(&verb.as_str()) && whole.trim_end().ends_with(['#', '$']);
            take(&Command { line, verb, words: rest, vdom, within, is_torn, is_prompt });
            outline.follow(&mut blocks, verb, rest);
            console.after(&mut blocks, verb, is_prompt);
            last = line;
        }
        if !words.next_line() {
            break;
        }
    }
    // Console transcripts usually end inside a VDOM, so an open `vdom` or `global` block does not indicate
    // truncation.
    let open = blocks.iter().find_map(|block| match block {
        OpenBlock::Config(path) if path != "vdom" && path != "global" => Some(path),
        _ => None,
    });
    outline.cut_off = open.filter(|_| !console.has_shown).map(|path| {
        ImportRefusal::new(last, format!("the file ends inside `config {path}`"))
            .help("the file is truncated; export it again, including the last `end`")
    });
    outline
}

impl Outline {
    fn follow(&mut self, blocks: &mut Vec<OpenBlock>, verb: &str, rest: &[String]) {
        match verb {
            "config" => {
                self.has_config = true;
                blocks.push(OpenBlock::Config(rest.join(" ")));
            }
            "edit" => {
                let name = rest.join(" ");
                if matches!(blocks.as_slice(), [OpenBlock::Config(kind)] if kind == "vdom")
                    && !self.vdoms.contains(&name)
                {
                    self.vdoms.push(name.clone());
                }
                blocks.push(OpenBlock::Edit(name));
            }
            "next" | "abort" if matches!(blocks.last(), Some(OpenBlock::Edit(_))) => drop(blocks.pop()),
            "end" | "abort" => while let Some(OpenBlock::Edit(_)) = blocks.pop() {},
            _ => {}
        }
    }
}

impl Console {
    fn before(&mut self, blocks: &mut Vec<OpenBlock>, verb: &str, rest: &[String]) {
        if self.is_asked && verb == "config" && rest.first().is_some_and(|first| first == "firewall") {
            let shown = rest.join(" ");
            let at =
                blocks.iter().position(|block| matches!(block, OpenBlock::Config(path) if *path == shown));
            self.waiting = at.map(|at| (at, blocks.split_off(at)));
        }
    }

    fn after(&mut self, blocks: &mut Vec<OpenBlock>, verb: &str, is_prompt: bool) {
        self.is_asked = verb == "show";
        self.has_shown &= is_prompt;
        if let Some((_, typed)) = self.waiting.take_if(|(around, _)| *around == blocks.len()) {
            blocks.extend(typed);
            self.has_shown = true;
        }
    }
}

/// Returns the remaining tokens of the line, and true if a quote is unterminated.
fn words_of_line(words: &mut Words<'_>) -> (Vec<String>, bool) {
    let mut all = Vec::new();
    loop {
        // FortiOS also uses single quotes, as in `set comments ''`.
        let rest = words.rest_of_line();
        let single = rest.trim_start().strip_prefix('\'').and_then(|inner| inner.split_once('\''));
        if let Some((word, behind)) = single {
            all.push(word.to_owned());
            words.skip(rest.len() - behind.len());
            continue;
        }
        match words.next_of_line() {
            Ok(Some(TextPiece::Word(word))) => all.push(word.into_owned()),
            Ok(_) => return (all, false),
            Err(_) => return (all, true),
        }
    }
}

/// Returns the major, minor and patch version from the first line of a backup:
/// `#config-version=MODEL-7.2.5-FW-...`.
pub(super) fn release(text: &str) -> Option<[u32; 3]> {
    let (_, rest) = text.split_once("#config-version=")?;
    let numbers = rest.lines().next()?.split('-').find(|part| part.contains('.'))?;
    let mut numbers = numbers.split('.').map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next().unwrap_or(Some(0))?])
}

/// Strips a leading console prompt, such as `edge (port) # `, from the line.
fn without_prompt(line: &str) -> &str {
    let line = line.trim_start();
    let Some((host, rest)) = line.split_once(' ').filter(|(host, _)| !VERBS.contains(host)) else {
        return line;
    };
    let rest = rest.trim_start();
    let rest = rest
        .strip_prefix('(')
        .and_then(|rest| rest.split_once(')'))
        .map_or(rest, |(_, rest)| rest.trim_start());
    let command = rest.strip_prefix("# ").or_else(|| rest.strip_prefix("$ "));
    command.filter(|_| !host.starts_with('#')).map_or(line, str::trim_start)
}
