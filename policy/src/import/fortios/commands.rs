//! The commands of a text, each with the `config` and `edit` that it stands in.

use super::super::ImportRefusal;
use super::super::words::{TextPiece, Words};

const VERBS: [&str; 10] =
    ["config", "edit", "set", "unset", "append", "next", "end", "delete", "purge", "abort"];

/// A block that a line stands in.
#[derive(Debug)]
pub(super) enum OpenBlock {
    Config(String),
    Edit(String),
}

/// One line.
#[derive(Debug)]
pub(super) struct Command<'c> {
    pub(super) line: u32,
    pub(super) verb: &'c str,
    /// What follows the verb.
    pub(super) words: &'c [String],
    /// Empty outside of `config vdom`.
    pub(super) vdom: &'c str,
    /// The blocks around it, within its VDOM.
    pub(super) within: &'c [OpenBlock],
    /// A quote in it is not closed, so its words are not all there.
    pub(super) is_torn: bool,
    /// It is a prompt at which nothing was typed.
    pub(super) is_prompt: bool,
}

/// What is known of a text as a whole.
#[derive(Debug, Default)]
pub(super) struct Outline {
    pub(super) vdoms: Vec<String>,
    pub(super) has_config: bool,
    /// The text ends within a block.
    pub(super) cut_off: Option<ImportRefusal>,
}

/// `show` within a table of the firewall prints it from its `config` on. The blocks that were typed wait meanwhile.
#[derive(Debug, Default)]
struct Console {
    /// The command before was `show`.
    is_asked: bool,
    /// How many blocks are around the table, and the others.
    waiting: Option<(usize, Vec<OpenBlock>)>,
    /// The last command ended what was shown.
    has_shown: bool,
}

/// Hands every command to `take`, in order.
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
    // Who copies from a console seldom leaves the VDOM first.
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

/// The words up to the end of the line, and whether a quote is left open.
fn words_of_line(words: &mut Words<'_>) -> (Vec<String>, bool) {
    let mut all = Vec::new();
    loop {
        // FortiOS has single quotes, too: `set comments ''`.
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

/// Major, minor and patch release, from the first line of a backup: `#config-version=MODEL-7.2.5-FW-...`.
pub(super) fn release(text: &str) -> Option<[u32; 3]> {
    let (_, rest) = text.split_once("#config-version=")?;
    let numbers = rest.lines().next()?.split('-').find(|part| part.contains('.'))?;
    let mut numbers = numbers.split('.').map(|number| number.parse().ok());
    Some([numbers.next()??, numbers.next()??, numbers.next().unwrap_or(Some(0))?])
}

/// A line without the prompt before it: `edge (port) # `.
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
