//! Escapes untrusted text for terminals, logs, pages and reports, so that it can neither hide content nor
//! alter its surroundings.

use std::borrow::Cow;

/// Maximum length of a name or message, in characters.
const DISPLAYED_CHARS_MAX: usize = 2000;

/// Escapes a name or message like [`escape_line`], and truncates it after `DISPLAYED_CHARS_MAX` characters.
pub fn escape_invisible(text: &str) -> String {
    match text.char_indices().nth(DISPLAYED_CHARS_MAX) {
        Some((end, _)) => format!("{}...", escape_line(&text[..end])),
        None => escape_line(text).into_owned(),
    }
}

/// Replaces invisible characters, and characters that affect how adjacent text is rendered, with escape
/// sequences such as `\n` and `\u{1b}`. The result is a single line, and escaping it again changes nothing.
pub fn escape_line(text: &str) -> Cow<'_, str> {
    escape_except(text, |_, _| false)
}

/// Escapes a message like [`escape_line`], after joining its `help:` line to the text before it.
pub fn escape_message(text: &str) -> String {
    escape_line(&text.replace("\n  help:", "; help:")).into_owned()
}

/// Escapes text like [`escape_line`], but keeps its tabs and its LF or CRLF line ends.
pub fn escape_multiline(text: &str) -> Cow<'_, str> {
    escape_except(text, |c, rest| matches!(c, '\n' | '\t') || (c == '\r' && rest.starts_with('\n')))
}

/// Escapes the invisible characters for which `is_kept`, given the text that follows, returns false.
fn escape_except(text: &str, is_kept: fn(char, &str) -> bool) -> Cow<'_, str> {
    if text.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len());
    for (offset, c) in text.char_indices() {
        let (before, rest) = (&text[..offset], &text[offset + c.len_utf8()..]);
        if is_invisible_char(c) && !is_kept(c, rest) && !is_joiner_in_use(before, c, rest) {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    Cow::Owned(out)
}

/// Returns true for a zero-width joiner or non-joiner between two visible non-ASCII characters. Emoji
/// sequences, Persian and the Indic scripts need them there.
fn is_joiner_in_use(before: &str, c: char, after: &str) -> bool {
    let is_joinable = |neighbour: char| !neighbour.is_ascii() && !is_invisible_char(neighbour);
    matches!(c, '\u{200c}' | '\u{200d}') && before.ends_with(is_joinable) && after.starts_with(is_joinable)
}

/// Returns true for control characters, line separators, zero-width characters, bidirectional controls, and
/// the noncharacters U+FFFE and U+FFFF.
fn is_invisible_char(c: char) -> bool {
    c.is_control()
        || matches!(c,
            '\u{ad}' | '\u{61c}' | '\u{115f}' | '\u{1160}' | '\u{180e}' | '\u{200b}'..='\u{200f}'
            | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{3164}' | '\u{feff}' | '\u{ffa0}'
            | '\u{fff9}'..='\u{fffb}' | '\u{fffe}' | '\u{ffff}' | '\u{e0000}'..='\u{e0fff}')
}

/// Escapes the special characters of HTML and XML. The result is also safe in attribute values.
pub fn escape_xml_special_chars(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            c => out.push(c),
        }
    }
    out
}

/// Escapes a name or message for HTML, and makes hidden characters visible.
pub fn escape_for_html(text: &str) -> String {
    escape_xml_special_chars(&escape_invisible(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn controls_become_visible_once() {
        let escaped = escape_line("a\x1b[2J\n\t\x7f\u{9b}\u{202e}b\u{200d}c");
        assert_eq!(escaped, r"a\u{1b}[2J\n\t\u{7f}\u{9b}\u{202e}b\u{200d}c");
        assert_eq!(escape_line(&escaped), escaped);
    }

    /// Fails if a lone carriage return, which overwrites the line, passes as a line end.
    #[test]
    fn multiline_text_keeps_tabs_and_line_ends() {
        assert_eq!(escape_multiline("a\tb\r\nc\rd\x1b\n"), "a\tb\r\nc\\rd\\u{1b}\n");
    }

    #[test]
    fn help_joins_its_message() {
        assert_eq!(escape_message("no key\n  help: create one\nx"), r"no key; help: create one\nx");
    }

    #[test]
    fn ordinary_text_is_unchanged() {
        for text in ["C:\\new \"x\"", "Büro 東京 🔥", "👩\u{200d}💻", "\u{6cc}\u{200c}\u{62e}"] {
            assert_eq!(escape_line(text), text);
        }
    }

    #[test]
    fn only_names_and_messages_are_truncated() {
        let text = "ü".repeat(DISPLAYED_CHARS_MAX + 1);
        assert_eq!(escape_multiline(&text), text);
        assert_eq!(escape_invisible(&text), "ü".repeat(DISPLAYED_CHARS_MAX) + "...");
    }
}
