//! A tokenizer for vendor configurations. It handles quotes, escapes and comments, and removes terminal
//! artefacts from captured output.

use super::ImportRefusal;
use std::borrow::Cow;

/// Comment markers that a device prints in place of hidden parts of its configuration.
const LEFT_OUT: [&str; 2] = ["OMITTED", "ACCESS-DENIED"];

/// A token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum TextPiece<'t> {
    /// A bare or quoted string, without the quotes.
    Word(Cow<'t, str>),
    /// A punctuation character: `{`, `}`, `;`, `[` or `]`.
    Sign(char),
}

/// Splits configuration text into tokens.
#[derive(Debug)]
pub(super) struct Words<'t> {
    text: &'t str,
    at: usize,
    /// Byte offset of the end of the line that contains `at`.
    line_end: usize,
    /// The current line number, starting at 1.
    pub(super) line: u32,
    /// Punctuation characters. Each is a token of its own and, like whitespace, ends the preceding token.
    signs: &'static [char],
}

impl<'t> Words<'t> {
    pub(super) fn new(text: &'t str, signs: &'static [char]) -> Self {
        Words { text, at: 0, line_end: end_of_line(text, 0), line: 1, signs }
    }

    pub(super) fn is_at_line_start(&self) -> bool {
        self.text[..self.at].ends_with('\n') || self.at == 0
    }

    pub(super) fn rest_of_line(&self) -> &'t str {
        &self.text[self.at..self.line_end]
    }

    /// Advances to the start of the next line. Returns false if there is no next line.
    pub(super) fn next_line(&mut self) -> bool {
        self.skip(self.rest_of_line().len());
        let more = self.at < self.text.len();
        self.skip(usize::from(more));
        more
    }

    /// Advances by `bytes` bytes and updates the line number.
    pub(super) fn skip(&mut self, bytes: usize) {
        self.line += self.text[self.at..self.at + bytes].matches('\n').count() as u32;
        self.at += bytes;
        if self.at > self.line_end {
            self.line_end = end_of_line(self.text, self.at);
        }
    }

    /// Skips whitespace and comments. A comment must start at a token boundary, and is either `#` to the end
    /// of the line or `/* ... */`.
    ///
    /// Returns an error for a comment that replaces hidden configuration, because the hidden part may deny
    /// traffic.
    fn skip_silence(&mut self, across_lines: bool) -> Result<(), ImportRefusal> {
        loop {
            let rest = &self.text[self.at..];
            let blank = |c: char| c.is_whitespace() && (across_lines || c != '\n');
            let silent = rest.len() - rest.trim_start_matches(blank).len();
            let rest = &rest[silent..];
            let hidden = LEFT_OUT.iter().find(|mark| {
                let inner = rest.strip_prefix("/*").map(str::trim_start);
                inner.is_some_and(|inner| inner.starts_with(**mark))
            });
            if let Some(mark) = hidden {
                let line = self.line + rest_lines(&self.text[self.at..self.at + silent]);
                let said = format!("part of the configuration is hidden (`/* {mark} */`)");
                return Err(ImportRefusal::new(line, said).help(
                    "run `show configuration | display set` as a user who may view the whole configuration",
                ));
            }
            let comment = match rest {
                _ if rest.starts_with("/*") => rest.find("*/").map_or(rest.len(), |end| end + 2),
                _ if rest.starts_with('#') => rest.find('\n').unwrap_or(rest.len()),
                _ => 0,
            };
            self.skip(silent + comment);
            if comment == 0 {
                return Ok(());
            }
        }
    }

    /// Returns the next token, crossing line boundaries, or `None` at the end of the text.
    pub(super) fn next(&mut self) -> Result<Option<TextPiece<'t>>, ImportRefusal> {
        self.skip_silence(true)?;
        self.piece()
    }

    /// Returns the next token on the current line, or `None` at the end of the line.
    pub(super) fn next_of_line(&mut self) -> Result<Option<TextPiece<'t>>, ImportRefusal> {
        self.skip_silence(false)?;
        if self.rest_of_line().is_empty() { Ok(None) } else { self.piece() }
    }

    fn piece(&mut self) -> Result<Option<TextPiece<'t>>, ImportRefusal> {
        let rest = &self.text[self.at..];
        let Some(first) = rest.chars().next() else { return Ok(None) };
        if self.signs.contains(&first) {
            self.skip(first.len_utf8());
            return Ok(Some(TextPiece::Sign(first)));
        }
        if first == '"' {
            return self.quoted().map(|word| Some(TextPiece::Word(word)));
        }
        let ends = |c: char| c.is_whitespace() || self.signs.contains(&c);
        // Punctuation inside `${node}` or a pattern such as `<[ab]*>` is part of the token.
        let own = match first {
            '$' if rest.starts_with("${") => rest.find('}'),
            '<' => rest.find('>').filter(|end| !rest[..*end].contains(char::is_whitespace)),
            _ => None,
        };
        let own = own.map_or(0, |end| end + 1);
        let length = rest[own..].find(ends).map_or(rest.len(), |end| own + end);
        self.skip(length);
        Ok(Some(TextPiece::Word(rest[..length].into())))
    }

    /// Reads and unescapes a quoted string, which may span lines.
    ///
    /// The closing quote must be followed by whitespace, punctuation or the end of the text. This detects a
    /// missing quote: the opening quote of the next string would then close this one, and be followed by a
    /// letter.
    fn quoted(&mut self) -> Result<Cow<'t, str>, ImportRefusal> {
        let (rest, line) = (&self.text[self.at + 1..], self.line);
        let mut escaped = false;
        let end = rest.find(|c| {
            let closes = c == '"' && !escaped;
            escaped = c == '\\' && !escaped;
            closes
        });
        let behind = end.and_then(|end| rest[end + 1..].chars().next());
        let end = match end {
            Some(end) if behind.is_none_or(|c| c.is_whitespace() || self.signs.contains(&c)) => end,
            _ => {
                return Err(ImportRefusal::new(line, "missing closing quote")
                    .help("add the closing quote on this line"));
            }
        };
        self.skip(end + 2);
        let word = &rest[..end];
        if !word.contains('\\') {
            return Ok(word.into());
        }
        let mut plain = String::with_capacity(word.len());
        let mut characters = word.chars();
        while let Some(c) = characters.next() {
            match c {
                '\\' => plain.extend(characters.next()),
                _ => plain.push(c),
            }
        }
        Ok(plain.into())
    }
}

fn rest_lines(text: &str) -> u32 {
    text.matches('\n').count() as u32
}

fn end_of_line(text: &str, at: usize) -> usize {
    text[at..].find('\n').map_or(text.len(), |length| at + length)
}

/// Returns the text as a terminal would finally display it, without escape sequences, erased characters or
/// pager prompts. Line numbers are preserved.
pub(super) fn as_shown(text: &str) -> Cow<'_, str> {
    let touched = |line: &str| {
        let line = line.strip_suffix('\r').unwrap_or(line);
        line.contains(['\r', '\u{1b}', '\u{8}']) || line.contains("--(more") || line.contains("--More--")
    };
    if !text.split('\n').any(touched) {
        return text.into();
    }
    let lines = text.split('\n').map(|line| if touched(line) { shown(line).into() } else { Cow::from(line) });
    lines.collect::<Vec<_>>().join("\n").into()
}

fn shown(line: &str) -> String {
    let mut shown = String::new();
    let mut characters = line.strip_suffix('\r').unwrap_or(line).chars().peekable();
    while let Some(c) = characters.next() {
        match c {
            '\r' => shown.clear(),
            '\u{8}' => drop(shown.pop()),
            '\u{1b}' => {
                // A CSI sequence: ESC, `[`, parameters and a final letter.
                if characters.next_if_eq(&'[').is_some() {
                    while characters.next_if(|c| !c.is_ascii_alphabetic()).is_some() {}
                }
                characters.next();
            }
            _ => shown.push(c),
        }
    }
    for (begin, end) in [("---(more", ")---"), ("--More--", "")] {
        if let Some((before, rest)) = shown.split_once(begin) {
            let after = rest.split_once(end).map_or("", |(_, after)| after);
            shown = format!("{before}{after}");
        }
    }
    shown
}
