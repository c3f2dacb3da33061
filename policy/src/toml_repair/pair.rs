//! Repairs a `key = value` statement.

use super::key::{Slip, is_blank, is_odd_blank, key, odd_blank};
use super::scalar::{grouped, scalar, text};
use super::statements::string_end;
use crate::place::clip;
use toml::de::DeTable;

/// Maximum nesting depth. The TOML parser also limits nesting.
const DEPTH_MAX: usize = 64;
/// Longer values are not searched for a missing quote.
const MISSING_QUOTE_BYTES_MAX: usize = 2_000;

/// Returns the statement as valid TOML, with the errors that were repaired. Returns `None` if the intent is
/// unclear.
pub(super) fn mend(statement: &str) -> Option<(String, Vec<Slip>)> {
    let mut slips = Vec::new();
    let (key, value_at) = key(statement, &mut slips)?;
    let value = &statement[value_at..];
    let mut mender = ValueWriter { key: key.clone(), text: value, start: value_at, ..ValueWriter::default() };
    let value = if mender.run().is_some() {
        slips.append(&mut mender.slips);
        mender.out
    } else {
        let (message, (mended, at)) = with_quote(value)
            .map(|found| ("a quote is missing", found))
            .or_else(|| inner_quotes(value).map(|found| ("unescaped quote inside a string", found)))?;
        let help = format!("write {}", clip(mended.trim()));
        slips.push(Slip { at: value_at + at, message: message.into(), help });
        mended
    };
    let mended = format!("{key} = {}", value.trim_start_matches([' ', '\t']));
    (!slips.is_empty() && DeTable::parse(&mended).is_ok()).then_some((mended, slips))
}

/// Returns the key if the statement has no value after its `=`.
pub(super) fn without_value(statement: &str) -> Option<String> {
    let (key, at) = key(statement, &mut Vec::new())?;
    is_end(&statement[at..]).then_some(key)
}

/// Tries to make the value valid TOML by inserting one double quote. Returns the repaired value and the
/// offset of that quote.
fn with_quote(value: &str) -> Option<(String, usize)> {
    if value.len() > MISSING_QUOTE_BYTES_MAX {
        return None;
    }
    let sign = |c: char| ",[]{}#=\n".contains(c);
    let borders = value.char_indices().filter(|(_, c)| sign(*c)).map(|(i, _)| i).chain([value.len()]);
    borders
        .flat_map(|at| {
            let before = value[..at].trim_end().len();
            let behind = value[at..].trim_start_matches(sign);
            [before, value.len() - behind.trim_start().len()]
        })
        .chain([value.len() - value.trim_start().len()])
        .find_map(|at| {
            let mended = format!("{}\"{}", &value[..at], &value[at..]);
            // A repair that creates an empty string is not plausible.
            let is_right = !mended.contains("\"\"") && DeTable::parse(&format!("x = {mended}")).is_ok();
            is_right.then_some((mended, at))
        })
}

/// Repairs a string with unescaped inner quotes, such as `"say "yes" here"`. Also returns the offset of the
/// first inner quote.
fn inner_quotes(value: &str) -> Option<(String, usize)> {
    let line = value.trim();
    let quote = line.chars().next().filter(|c| matches!(c, '"' | '\''))?;
    let content = line[1..].strip_suffix(quote).filter(|content| !content.contains(['\n', '=', ',']))?;
    let inner = content.find(quote)?;
    let is_inside = match content[..inner].chars().last() {
        Some(before) if quote == '\'' => before.is_alphabetic() && !content[inner + 1..].starts_with(' '),
        before => before.is_none_or(|c| c == ' '),
    };
    let end = &value[value.trim_end().len()..];
    let at = value.len() - value.trim_start().len() + 1 + inner;
    is_inside.then(|| (text(content) + end, at))
}

/// Scans a value and rewrites it as valid TOML.
#[derive(Default)]
struct ValueWriter<'t> {
    key: String,
    text: &'t str,
    /// Byte offset of the value within its statement.
    start: usize,
    at: usize,
    out: String,
    slips: Vec<Slip>,
    /// The stack of open brackets with their offsets. The offset is `None` for a bracket that the repair
    /// inserted.
    open: Vec<(char, Option<usize>)>,
    /// True if a value has just ended, so the next value needs a comma before it.
    ended: bool,
    /// The length of `out`, excluding trailing whitespace and comments.
    filled: usize,
}

impl ValueWriter<'_> {
    fn slip(&mut self, message: impl Into<String>, help: impl Into<String>) {
        self.slips.push(Slip { at: self.start + self.at, message: message.into(), help: help.into() });
    }

    fn copy(&mut self, length: usize) {
        self.out.push_str(&self.text[self.at..self.at + length]);
        self.at += length;
    }

    fn run(&mut self) -> Option<()> {
        while let Some(c) = self.text[self.at..].chars().next() {
            let rest = &self.text[self.at..];
            let line = || &rest[..rest.find('\n').unwrap_or(rest.len())];
            match c {
                ' ' | '\t' | '\r' | '\n' => self.copy(1),
                '#' => self.copy(line().len()),
                ',' => self.comma(&rest[1..]),
                ';' if !self.open.is_empty() => {
                    self.slip("values cannot be separated by `;`", "use a comma");
                    (self.ended, self.at) = (false, self.at + 1);
                    self.out.push(',');
                }
                ';' if is_end(&rest[1..]) => {
                    self.slip("unexpected semicolon at the end of the line", "remove the semicolon");
                    self.at += 1;
                }
                _ if rest.starts_with("//") || rest.starts_with("/*") || c == ';' => {
                    self.slip("invalid comment syntax", "start the comment with `#`");
                    self.at += line().len();
                }
                ']' | '}' => {
                    self.open.pop()?;
                    self.copy(1);
                    self.end();
                }
                _ if is_odd_blank(c) => {
                    self.slips.push(odd_blank(self.start + self.at));
                    self.out.push(' ');
                    self.at += c.len_utf8();
                }
                _ => self.value(c)?,
            }
        }
        self.close();
        Some(())
    }

    fn end(&mut self) {
        (self.ended, self.filled) = (true, self.out.len());
    }

    /// Handles a comma. Outside brackets, it is either a stray comma at the end of the line, or part of a
    /// list whose brackets are missing.
    fn comma(&mut self, behind: &str) {
        if self.open.is_empty() && is_end(behind) {
            self.slip("unexpected comma at the end of the line", "remove the comma");
            self.at += 1;
            return;
        }
        self.ended = false;
        if !self.open.is_empty() {
            self.copy(1);
            self.filled = self.out.len();
            return;
        }
        self.slip("several values without brackets", format!("write {} = [..., ...]", clip(&self.key)));
        self.out.insert(0, '[');
        self.open.push(('[', None));
        self.copy(1);
    }

    fn value(&mut self, c: char) -> Option<()> {
        if std::mem::take(&mut self.ended) {
            if self.open.is_empty() {
                return None;
            }
            self.slip("a comma is missing", "add a comma between the values");
            self.out.push(',');
        }
        let rest = &self.text[self.at..];
        match c {
            '[' | '{' if self.open.len() < DEPTH_MAX => {
                self.open.push((c, Some(self.at)));
                self.copy(1);
                self.filled = self.out.len();
                return Some(());
            }
            '[' | '{' => return None,
            _ if self.open.last().is_some_and(|(c, _)| *c == '{') && !self.out.ends_with("= ") => {
                return self.inner_key(rest);
            }
            '"' | '\'' => self.quoted(rest)?,
            _ if is_typographic(c) => self.typographic(&rest[c.len_utf8()..], c.len_utf8()),
            _ => self.bare(rest)?,
        }
        self.end();
        Some(())
    }

    /// Handles a key in an inline table, such as `application = `.
    fn inner_key(&mut self, rest: &str) -> Option<()> {
        let mut slips = Vec::new();
        let (key, length) = key(rest, &mut slips)?;
        let at = self.start + self.at;
        self.slips.extend(slips.into_iter().map(|slip| Slip { at: at + slip.at, ..slip }));
        self.out.push_str(&format!("{key} = "));
        self.key = key;
        self.at += length;
        self.at += self.text[self.at..].find(|c| !is_blank(c)).unwrap_or(0);
        Some(())
    }

    fn quoted(&mut self, rest: &str) -> Option<()> {
        let triple = ["\"\"\"", "'''"].into_iter().find(|quotes| rest.starts_with(quotes));
        let length = match triple {
            Some(quotes) => rest[3..].find(quotes).map(|end| end + 6)?,
            None => match string_end(rest) {
                Some(length) => length,
                None => {
                    let line = rest[1..].lines().next().unwrap_or_default();
                    if !line.contains(is_typographic) {
                        return None;
                    }
                    self.typographic(&rest[1..], 1);
                    return Some(());
                }
            },
        };
        self.copy(length);
        Some(())
    }

    /// Repairs a string with typographic quotes. `quote` is the length of the opening quote in bytes.
    fn typographic(&mut self, rest: &str, quote: usize) {
        let closing = |c: char| is_typographic(c) || matches!(c, '"' | '\'');
        let end = rest.find(|c| closing(c) || c == '\n').unwrap_or(rest.len());
        let (content, length) = match rest[end..].chars().next().filter(|c| closing(*c)) {
            Some(c) => (&rest[..end], end + c.len_utf8()),
            None => {
                let end = rest[..end].find([',', ']', '}', '#']).unwrap_or(end);
                (rest[..end].trim_end(), end)
            }
        };
        let value = text(content);
        self.slip(
            "typographic quotes and backticks are not valid in TOML",
            format!("write {}", clip(&value)),
        );
        self.out.push_str(&value);
        self.at += quote + length;
    }

    fn bare(&mut self, rest: &str) -> Option<()> {
        let grouped = if self.open.is_empty() { grouped(rest) } else { 0 };
        let is_end = |c: char| ",;[]{}#\n\"".contains(c) || is_typographic(c);
        let mut word = &rest[..grouped + rest[grouped..].find(is_end).unwrap_or(rest.len() - grouped)];
        if let Some(comment) = word.find(" //").or_else(|| word.find("\t//")) {
            word = &word[..comment];
        }
        word = word.trim_end_matches(|c: char| is_blank(c) || c == '\r');
        if word.is_empty() {
            return None;
        }
        let found = scalar(&self.key, word);
        if let Some((message, help)) = found.wrong {
            self.slip(message, help);
        }
        self.out.push_str(&found.value);
        self.at += word.len();
        Some(())
    }

    /// Closes all open brackets, directly after the last value.
    fn close(&mut self) {
        while let Some((bracket, at)) = self.open.pop() {
            let (closing, what) = if bracket == '[' { (']', "list") } else { ('}', "table") };
            self.out.insert(self.filled, closing);
            self.filled += 1;
            if let Some(at) = at {
                self.at = at;
                self.slip(format!("this {what} is not closed"), format!("add the closing `{closing}`"));
            }
        }
    }
}

/// Returns true if the rest of the line is blank or a comment.
fn is_end(behind: &str) -> bool {
    let behind = behind.trim_start_matches([' ', '\t', '\r']);
    behind.is_empty() || behind.starts_with(['#', '\n']) || behind.starts_with("//")
}

/// Returns true for typographic quotes, and for accents that are mistaken for quotes.
fn is_typographic(c: char) -> bool {
    matches!(
        c,
        '\u{2018}'..='\u{201f}' | '\u{2032}' | '\u{2033}' | '«' | '»' | '‹' | '›' | '`' | '´' | '＂' | '＇'
    )
}
