//! Error recovery for TOML: finds common syntax errors and repairs them so that checking can continue.
//!
//! A TOML parser cannot reliably continue after an error, but operators want to see all errors at once, each
//! with a fix. Text that the `toml` crate rejects is therefore split into statements. Each invalid statement
//! is repaired if its intent is clear, and omitted otherwise. The caller then parses the repaired text.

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

/// The rest of the file is not checked after this many syntax errors.
pub const MISTAKES_MAX: usize = 200;

/// Maximum length of a repaired line that is shown in full as the suggested fix.
const SHORT_LINE_BYTES: usize = 80;

/// A TOML syntax error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Mistake {
    /// The 1-based line and column.
    pub position: (u32, u32),
    pub message: String,
    /// A suggested fix.
    pub help: Option<String>,
}

/// A repaired text, and the syntax errors found in the original.
#[derive(Debug)]
pub struct Mended {
    /// The repaired text, or an empty string if it would still be invalid TOML. Line numbers match the
    /// original, and so do the columns of `key = value` lines without errors.
    pub text: String,
    /// The syntax errors, in statement order. An error that only shows in the complete document comes last.
    pub mistakes: Vec<Mistake>,
    /// The number of errors beyond [`MISTAKES_MAX`] in the last statement that was checked.
    pub more: usize,
    /// False if part of the original could not be understood or was not checked. The caller must then not
    /// report anything as missing. Omitting a duplicate key or table does not clear this flag.
    pub is_whole: bool,
}

/// Finds and repairs the syntax errors in invalid TOML. `lists` names the tables that must be written as
/// `[[name]]`.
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
        // Some errors appear only in the complete document, such as a key used both as a value and as a
        // table.
        let at = error.span().map_or(0, |span| span.start);
        let position = LineStarts::new(&done.text).position(at);
        done.mistakes.push(Mistake { position, message: words(&error), help: None });
        (done.text, done.is_whole) = (String::new(), false);
    }
    done
}

/// Returns the message of a `toml` error as a single line.
fn words(error: &toml::de::Error) -> String {
    error.message().lines().collect::<Vec<_>>().join("; ")
}

struct Mender<'t> {
    lists: &'t [&'t str],
    lines: LineStarts<'t>,
    done: Mended,
    /// The headers of the non-repeatable tables seen so far, with their line numbers. Also holds `[[name]]`,
    /// with line 0, for each array of tables that was already reported for single brackets.
    headers: BTreeMap<String, u32>,
    /// The keys of the current table, with their line numbers.
    keys: BTreeMap<&'t str, u32>,
    /// True if the current table is omitted from the output, because its header is invalid or a duplicate.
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

    /// Records the syntax errors of one statement. Several errors in a short line are merged into one, which
    /// suggests the entire repaired line.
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

    /// Reports a statement that cannot be repaired, and marks the output as incomplete.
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

    /// Replaces a statement with empty lines, to preserve line numbers.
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
            // This mistake is usually repeated for every entry, so report it only once.
            let message = format!("{written} needs double brackets, because it is an array of tables");
            self.mistake(at, message, format!("write each entry as {right}"));
        }
        if is_list {
            // The subtables of the previous entry may appear again in this one.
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

/// Suggests a fix for a statement that has only the generic error message from `toml`.
fn help(text: &str, message: &str) -> Option<String> {
    if !text.contains('=') {
        return Some("write `key = value`; a comment begins with `#`".into());
    }
    message
        .starts_with("unexpected key or value")
        .then(|| "write each `key = value` on a line of its own".into())
}

/// Returns a message and a fix for lines in a foreign syntax: other comment styles, Markdown fences and merge
/// conflict markers.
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
