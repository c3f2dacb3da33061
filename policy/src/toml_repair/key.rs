//! Parses and repairs the key and the separator of a `key = value` statement.

use super::statements::string_end;
use crate::place::{clip, quote};

/// Returns true for non-ASCII whitespace and zero-width characters.
pub(super) fn is_odd_blank(c: char) -> bool {
    (c.is_whitespace() && !c.is_ascii()) || matches!(c, '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
}

pub(super) fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t') || is_odd_blank(c)
}

pub(super) fn odd_blank(at: usize) -> Slip {
    let message = "non-ASCII space character, possibly copied from a web page".into();
    Slip { at, message, help: "replace it with an ordinary space".into() }
}

/// Returns the repaired key at the start of a statement and the offset of the value, and appends any syntax
/// errors to `slips`. Returns `None` if the statement does not look like a key-value pair.
pub(super) fn key(statement: &str, slips: &mut Vec<Slip>) -> Option<(String, usize)> {
    let skip = |at: usize| at + statement[at..].find(|c| !is_blank(c)).unwrap_or(statement.len() - at);
    let start = skip(0);
    let rest = &statement[start..];
    let end = match rest.chars().next()? {
        '"' | '\'' => string_end(rest)?,
        _ => rest.find(|c: char| !(c.is_ascii_alphanumeric() || "_-.".contains(c))).unwrap_or(rest.len()),
    };
    let mut key = rest[..end].to_owned();
    let mut at = skip(start + end);
    // A key that contains spaces, such as `session ttl = 5`.
    let (words, _) = statement[at..].split_once('=').unwrap_or_default();
    let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | ' ');
    if end > 0 && !words.is_empty() && words.chars().all(is_word) {
        let whole = format!("{key} {}", words.trim());
        key = whole.split_whitespace().collect::<Vec<_>>().join("_");
        slips.push(Slip {
            at: start,
            message: format!("{} is not a valid key", quote(&whole)),
            help: format!("write `{key}`"),
        });
        at += words.len();
    }
    if let Some(odd) = statement[..at].find(is_odd_blank) {
        slips.push(odd_blank(odd));
    }
    let sign = ["=>", ":=", "==", "->", "=", ":"].into_iter().find(|sign| statement[at..].starts_with(sign));
    match sign {
        _ if end == 0 => None,
        Some("=") => Some((key, at + 1)),
        Some(sign) => {
            let message = format!("expected `=` after the key, found `{sign}`");
            slips.push(Slip { at, message, help: format!("write {} = ...", clip(&key)) });
            Some((key, at + sign.len()))
        }
        // A missing `=`, as in `tcp 1800`. If anything other than a number, string or list follows, the line
        // could be arbitrary text.
        None if statement[at..].starts_with(|c: char| c.is_ascii_digit() || "\"'[".contains(c)) => {
            slips.push(Slip {
                at,
                message: "`=` is missing".into(),
                help: format!("write {} = ...", clip(&key)),
            });
            Some((key, at))
        }
        None => None,
    }
}

/// A syntax error at a byte offset within a statement, with a suggested fix.
#[derive(Debug)]
pub(super) struct Slip {
    pub(super) at: usize,
    pub(super) message: String,
    pub(super) help: String,
}
