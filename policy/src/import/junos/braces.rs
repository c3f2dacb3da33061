//! Parses the curly-brace format that `show configuration` prints.

use super::super::ImportRefusal;
use super::super::words::{TextPiece, Words};
use super::commands::{ReadCommands, command};
use super::grammar::{GrammarPlace, JunosToken, START, Touch, statement};
use super::tree::WordTree;
use std::borrow::Cow;

struct BracesReader<'t> {
    tree: WordTree<'t>,
    read: ReadCommands,
    place: GrammarPlace,
    /// Stack of the enclosing parser positions, each with the line on which the nested block was opened.
    outside: Vec<(GrammarPlace, u32)>,
    /// The tokens of the current statement, which starts on `line`.
    tokens: Vec<JunosToken<'t>>,
    line: u32,
}

pub(super) fn read(text: &str) -> Result<(WordTree<'_>, ReadCommands), ImportRefusal> {
    let mut reader = BracesReader {
        tree: WordTree::new(),
        read: ReadCommands::default(),
        place: START,
        outside: Vec::new(),
        tokens: Vec::new(),
        line: 0,
    };
    let mut words = Words::new(text, &['{', '}', ';', '[', ']']);
    loop {
        if reader.tokens.is_empty() {
            skip_session(&mut words);
        }
        let Some(piece) = words.next()? else { break };
        match piece {
            TextPiece::Word(word) => reader.word(word, words.line)?,
            TextPiece::Sign('[') => {
                let list = list(&mut words)?;
                reader.tokens.push(JunosToken::List(list));
            }
            TextPiece::Sign('{') => reader.open(words.line)?,
            TextPiece::Sign('}') => reader.close(words.line)?,
            TextPiece::Sign(_) => drop(reader.finish()?),
        }
    }
    if let Some((_, line)) = reader.outside.last() {
        let said = "the file ends inside the block that starts on this line";
        return Err(
            ImportRefusal::new(*line, said).help("the file is truncated; export the configuration again")
        );
    }
    reader.finish()?;
    Ok((reader.tree, reader.read))
}

/// Skips blank lines, prompts and banners in a terminal transcript.
fn skip_session(words: &mut Words<'_>) {
    loop {
        let line = words.rest_of_line();
        if !words.is_at_line_start() && !line.trim().is_empty() {
            return;
        }
        let trimmed = line.trim();
        let prompt = command(line).len() < line.trim_start().len();
        let printed = trimmed.starts_with("[edit")
            || (trimmed.starts_with('{') && trimmed.len() > 1 && trimmed.ends_with('}'));
        if !(trimmed.is_empty() || prompt || printed) || !words.next_line() {
            return;
        }
    }
}

fn list<'t>(words: &mut Words<'t>) -> Result<Vec<Cow<'t, str>>, ImportRefusal> {
    let (line, mut list) = (words.line, Vec::new());
    while let Some(piece) = words.next()? {
        match piece {
            TextPiece::Word(word) => list.push(word),
            TextPiece::Sign(']') => return Ok(list),
            TextPiece::Sign(_) => break,
        }
    }
    Err(ImportRefusal::new(line, "missing `]` at the end of a list").help("export the configuration again"))
}

impl<'t> BracesReader<'t> {
    fn word(&mut self, word: Cow<'t, str>, line: u32) -> Result<(), ImportRefusal> {
        if self.tokens.is_empty() {
            self.line = line;
        } else if line != self.line && !word.contains('\n') {
            return Err(ImportRefusal::new(self.line, "missing `;` at the end of this line")
                .help("add the semicolon, or export the configuration again"));
        }
        self.tokens.push(JunosToken::Word(word));
        Ok(())
    }

    fn open(&mut self, line: u32) -> Result<(), ImportRefusal> {
        let inner = self.finish()?;
        self.outside.push((self.place, line));
        self.place = inner.unwrap_or(self.place);
        Ok(())
    }

    fn close(&mut self, line: u32) -> Result<(), ImportRefusal> {
        // The last statement of a block may omit its semicolon.
        self.finish()?;
        let Some((outside, _)) = self.outside.pop() else {
            return Err(ImportRefusal::new(line, "unmatched `}`").help("export the whole configuration"));
        };
        self.place = outside;
        Ok(())
    }

    /// Adds the current statement to the tree. Returns the position for a block that follows it, or `None` if
    /// there is no statement.
    fn finish(&mut self) -> Result<Option<GrammarPlace>, ImportRefusal> {
        let all = std::mem::take(&mut self.tokens);
        let mut words = all.as_slice();
        let mut inactive = false;
        while let Some(JunosToken::Word(tag)) = words.first() {
            match tag.as_ref() {
                "inactive:" => inactive = true,
                // Tools that generate firewall filters write these tags. The file still contains the complete
                // subtree, so the tags can be ignored.
                "protect:" | "replace:" => {}
                "delete:" | "rename:" | "insert:" => {
                    let said = format!(
                        "`{tag}` describes a change to an existing configuration, but the file does not \
                         contain that configuration"
                    );
                    return Err(ImportRefusal::new(self.line, said)
                        .help("apply the change on the device, then export with `show configuration`"));
                }
                _ => break,
            }
            words = &words[1..];
        }
        let (mut at, mut inner, mut end) = (self.place, None, None);
        while !words.is_empty() {
            let Some(step) = statement(&mut self.tree, at, &mut words, Touch::Make(self.line))? else {
                break;
            };
            if std::mem::take(&mut inactive) {
                step.ends.iter().for_each(|id| self.tree.set_inactive(*id, true));
            }
            at = step.after;
            end = step.ends.last().copied();
            inner = Some(step.inner);
        }
        self.read.lines.extend(end.map(|end| (self.line, end)));
        Ok(inner)
    }
}
