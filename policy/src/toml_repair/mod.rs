//! TOML as people write it by mistake, and what they meant.
//!
//! Why it exists: a reader of TOML loses its way at a mistake, and an operator wants all mistakes at once, each with what
//! to write instead. So a text that `toml` refuses is taken apart into statements; each that is no TOML is mended where
//! it is clear what was meant, and else left out; and its reader goes on with the rest.

mod address;
mod key;
mod pair;
pub(crate) mod scalar;
mod statements;
#[cfg(test)]
mod tests;

use crate::place::{LineStarts, clip, quote};
pub use address::{address_help, has_leading_zeros};
use key::Slip;
use statements::{Statement, statements};
use std::collections::BTreeMap;
use toml::de::DeTable;

/// Behind so many mistakes no further statement is looked at.
pub const MISTAKES_MAX: usize = 200;

/// A line so long is shown whole as it should be.
const SHORT_LINE_BYTES: usize = 80;

/// One mistake in a text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mistake {
    /// Line and column, from 1.
    pub position: (u32, u32),
    /// What is wrong.
    pub message: String,
    /// What to do about it.
    pub help: Option<String>,
}

/// A text without its mistakes.
#[derive(Debug)]
pub struct Mended {
    /// It has the lines of the original, and positions in lines without a mistake are the same.
    pub text: String,
    /// In the order of the text.
    pub mistakes: Vec<Mistake>,
    /// How many more there are in the last statement that was looked at.
    pub more: usize,
    /// Whether nothing was left out: only then can something be called missing.
    pub is_whole: bool,
}

/// Finds the mistakes in a text that is no TOML. `lists` are the tables that are written `[[name]]`.
pub fn mend(text: &str, lists: &[&str]) -> Mended {
    let mut mender = Mender {
        lists,
        lines: LineStarts::new(text),
        done: Mended {
            text: String::with_capacity(text.len()),
            mistakes: Vec::new(),
            more: 0,
            is_whole: true,
        },
        headers: BTreeMap::new(),
        keys: BTreeMap::new(),
        is_skipping: false,
    };
    for statement in statements(text) {
        if mender.done.mistakes.len() == MISTAKES_MAX {
            let position = mender.lines.position(statement.at);
            let message = "too many syntax errors: the rest of the file was not checked".to_owned();
            mender.done.mistakes.push(Mistake {
                position,
                message,
                help: Some("fix the earlier errors first".to_owned()),
            });
            mender.done.is_whole = false;
            break;
        }
        mender.take(statement);
    }
    let mut done = mender.done;
    if let Err(error) = DeTable::parse(&done.text) {
        // What only the whole shows, such as a key that is a value here and a table there.
        let at = error.span().map_or(0, |span| span.start);
        let position = LineStarts::new(&done.text).position(at);
        done.mistakes.push(Mistake { position, message: words(&error), help: None });
        (done.text, done.is_whole) = (String::new(), false);
    }
    done
}

/// What `toml` says, in one line.
fn words(error: &toml::de::Error) -> String {
    error.message().lines().collect::<Vec<_>>().join("; ")
}

struct Mender<'t> {
    lists: &'t [&'t str],
    lines: LineStarts<'t>,
    done: Mended,
    /// Tables so far that may stand only once, and their lines.
    headers: BTreeMap<String, u32>,
    /// Keys of the present table, and their lines.
    keys: BTreeMap<&'t str, u32>,
    /// Whether the present table is left out.
    is_skipping: bool,
}

impl<'t> Mender<'t> {
    fn mistake(&mut self, at: usize, message: impl Into<String>, help: impl Into<Option<String>>) {
        if self.done.mistakes.len() < MISTAKES_MAX {
            let position = self.lines.position(at);
            self.done.mistakes.push(Mistake { position, message: message.into(), help: help.into() });
        } else {
            self.done.more += 1;
        }
    }

    fn take(&mut self, Statement { at, text }: Statement<'t>) {
        let content = text.trim_start();
        let start = at + text.len() - content.len();
        if content.is_empty() || content.starts_with('#') && DeTable::parse(text).is_ok() {
            self.done.text.push_str(text);
        } else if let Some((message, help)) = stray(content) {
            self.mistake(start, message, help.to_owned());
            self.leave_out(text);
        } else if content.starts_with('[') {
            self.header(start, text);
        } else {
            self.pair(at, text);
        }
    }

    /// Several mistakes in a short line are one, with the whole line as it should be.
    fn slips(&mut self, at: usize, mended: &str, slips: Vec<Slip>) {
        let line = mended.trim();
        if slips.len() > 1 && line.len() <= SHORT_LINE_BYTES && !line.contains('\n') {
            let messages: Vec<_> = slips.iter().map(|slip| slip.message.as_str()).collect();
            return self.mistake(at + slips[0].at, messages.join("; "), format!("write {line}"));
        }
        for Slip { at: offset, message, help } in slips {
            self.mistake(at + offset, message, help);
        }
    }

    /// What was meant is not clear: the statement is missing from now on.
    fn unclear(&mut self, at: usize, text: &str, error: &toml::de::Error) {
        self.done.is_whole = false;
        if let Some(key) = pair::without_value(text) {
            let start = at + text.len() - text.trim_start().len();
            return self.mistake(
                start,
                format!("{} has no value", quote(&key)),
                "add a value, or remove the line".to_owned(),
            );
        }
        let message = words(error);
        let help = help(text, &message);
        self.mistake(at + error.span().map_or(0, |span| span.start), message, help);
    }

    /// Keeps the lines of a statement, and nothing in them.
    fn leave_out(&mut self, text: &str) {
        self.done.text.extend(text.matches('\n'));
    }

    fn header(&mut self, at: usize, text: &'t str) {
        let content = text.trim();
        let inner = content.trim_start_matches('[');
        let (name, behind) = inner.split_at(inner.find([']', '#']).unwrap_or(inner.len()));
        let name = name.trim();
        let is_name =
            !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c));
        let is_list = self.lists.contains(&name) || content.starts_with("[[") && DeTable::parse(text).is_ok();
        let right = if is_list { format!("[[{name}]]") } else { format!("[{name}]") };
        self.keys.clear();
        self.is_skipping = !is_name;
        if !is_name {
            let message =
                format!("{} is not a valid table header", quote(content.lines().next().unwrap_or_default()));
            self.mistake(at, message, "write [name] or [[name]], with no spaces in the name".to_owned());
            self.done.is_whole = false;
            return self.leave_out(text);
        }
        let is_toml = DeTable::parse(text).is_ok();
        let behind = behind.trim_start_matches([']', ' ', '\t']);
        let written = quote(content.split(['#', '\n']).next().unwrap_or_default().trim());
        if !is_toml {
            let is_alone = behind.is_empty() || behind.starts_with(['#', '/']);
            let and = if is_alone { "" } else { " on a line of its own" };
            self.done.is_whole &= is_alone;
            self.mistake(at, format!("{written} is not a valid table header"), format!("write {right}{and}"));
        } else if is_list && !content.starts_with("[[") && self.headers.insert(right.clone(), 0).is_none() {
            // Who writes one bracket does so throughout: say it once.
            let message = format!("{written} needs double brackets, because it is an array of tables");
            self.mistake(at, message, format!("write each entry as {right}"));
        }
        if is_list {
            // Tables inside the entry before may come again.
            let inside = format!("{name}.");
            self.headers.retain(|header, _| !header.starts_with(&inside));
        } else {
            let line = self.lines.position(at).0;
            if let Some(first) = self.headers.insert(name.to_owned(), line) {
                self.headers.insert(name.to_owned(), first);
                let message = format!("[{}] is already defined on line {first}", clip(name));
                self.mistake(
                    at,
                    message,
                    "move these keys to the first definition, and remove this header".to_owned(),
                );
                self.is_skipping = true;
                return self.leave_out(text);
            }
        }
        self.done.text.push_str(&right);
        self.leave_out(text);
    }

    fn pair(&mut self, at: usize, text: &'t str) {
        let mended = match DeTable::parse(text) {
            Ok(_) => None,
            Err(error) => match pair::mend(text) {
                Some((mended, slips)) => {
                    self.slips(at, &mended, slips);
                    Some(mended)
                }
                None => {
                    self.unclear(at, text, &error);
                    return self.leave_out(text);
                }
            },
        };
        let written = text.split(['=', ':']).next().unwrap_or_default();
        let (key, start) = (written.trim(), at + written.len() - written.trim_start().len());
        let line = self.lines.position(start).0;
        let first = *self.keys.entry(key).or_insert(line);
        if first != line {
            let message = format!("{} is already defined on line {first}", quote(key));
            self.mistake(start, message, "remove one of the two".to_owned());
        }
        if first != line || self.is_skipping {
            return self.leave_out(text);
        }
        self.done.text.push_str(mended.as_deref().unwrap_or(text));
    }
}

/// What to do about a statement that only `toml` has words for.
fn help(text: &str, message: &str) -> Option<String> {
    if !text.contains('=') {
        return Some("write `key = value`; a comment begins with `#`".into());
    }
    message
        .starts_with("unexpected key or value")
        .then(|| "write each `key = value` on a line of its own".into())
}

/// Lines that have come into the file from elsewhere.
fn stray(content: &str) -> Option<(&'static str, &'static str)> {
    let starts = |signs: &[&str]| signs.iter().any(|sign| content.starts_with(sign));
    if starts(&["//", "/*", "*/", ";", "--", "!"]) {
        Some(("invalid comment syntax", "start the comment with `#`"))
    } else if starts(&["```", "~~~"]) {
        Some(("this line is a Markdown code fence, which was probably pasted by mistake", "remove this line"))
    } else if starts(&["<<<<<<<", "=======", ">>>>>>>"]) {
        Some((
            "unresolved merge conflict marker",
            "resolve the merge conflict, and remove the conflict markers",
        ))
    } else {
        None
    }
}
