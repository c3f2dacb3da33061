//! Parses the curly-brace format that `show configuration` prints.

use super::super::ImportError;
use super::super::tokenizer::{Token, Tokenizer};
use super::commands::{ParsedLines, strip_prompt};
use super::grammar::{JunosToken, MissingNodeAction, ParsePosition, START_POSITION, parse_statement};
use super::tree::ConfigTree;
use std::borrow::Cow;

struct BracesParser<'t> {
    tree: ConfigTree<'t>,
    parsed_lines: ParsedLines,
    position: ParsePosition,
    /// Stack of the enclosing parser positions, each with the line on which the nested block was opened.
    enclosing_blocks: Vec<(ParsePosition, u32)>,
    /// The tokens of the current statement, which starts on `statement_line_number`.
    statement_tokens: Vec<JunosToken<'t>>,
    statement_line_number: u32,
}

pub(super) fn parse(text: &str) -> Result<(ConfigTree<'_>, ParsedLines), ImportError> {
    let mut parser = BracesParser {
        tree: ConfigTree::new(),
        parsed_lines: ParsedLines::default(),
        position: START_POSITION,
        enclosing_blocks: Vec::new(),
        statement_tokens: Vec::new(),
        statement_line_number: 0,
    };
    let mut tokenizer = Tokenizer::new(text, &['{', '}', ';', '[', ']']);
    loop {
        if parser.statement_tokens.is_empty() {
            skip_prompts_and_banners(&mut tokenizer);
        }
        let Some(token) = tokenizer.next_token()? else { break };
        match token {
            Token::Word(word) => parser.push_word(word, tokenizer.line)?,
            Token::Punctuation('[') => {
                let list = parse_list(&mut tokenizer)?;
                parser.statement_tokens.push(JunosToken::List(list));
            }
            Token::Punctuation('{') => parser.open_block(tokenizer.line)?,
            Token::Punctuation('}') => parser.close_block(tokenizer.line)?,
            Token::Punctuation(_) => drop(parser.finish_statement()?),
        }
    }
    if let Some((_, line)) = parser.enclosing_blocks.last() {
        let message = "the file ends inside the block that starts on this line";
        return Err(ImportError::new(*line, message)
            .with_help("the file is truncated; export the configuration again"));
    }
    parser.finish_statement()?;
    Ok((parser.tree, parser.parsed_lines))
}

/// Skips blank lines, prompts and banners in a terminal transcript.
fn skip_prompts_and_banners(tokenizer: &mut Tokenizer<'_>) {
    loop {
        let line = tokenizer.rest_of_line();
        if !tokenizer.is_at_line_start() && !line.trim().is_empty() {
            return;
        }
        let trimmed = line.trim();
        let has_prompt = strip_prompt(line).len() < line.trim_start().len();
        let is_banner = trimmed.starts_with("[edit")
            || (trimmed.starts_with('{') && trimmed.len() > 1 && trimmed.ends_with('}'));
        if !(trimmed.is_empty() || has_prompt || is_banner) || !tokenizer.next_line() {
            return;
        }
    }
}

fn parse_list<'t>(tokenizer: &mut Tokenizer<'t>) -> Result<Vec<Cow<'t, str>>, ImportError> {
    let (line, mut list) = (tokenizer.line, Vec::new());
    while let Some(token) = tokenizer.next_token()? {
        match token {
            Token::Word(word) => list.push(word),
            Token::Punctuation(']') => return Ok(list),
            Token::Punctuation(_) => break,
        }
    }
    Err(ImportError::new(line, "missing `]` at the end of a list")
        .with_help("export the configuration again"))
}

impl<'t> BracesParser<'t> {
    fn push_word(&mut self, word: Cow<'t, str>, line: u32) -> Result<(), ImportError> {
        if self.statement_tokens.is_empty() {
            self.statement_line_number = line;
        } else if line != self.statement_line_number && !word.contains('\n') {
            return Err(ImportError::new(self.statement_line_number, "missing `;` at the end of this line")
                .with_help("add the semicolon, or export the configuration again"));
        }
        self.statement_tokens.push(JunosToken::Word(word));
        Ok(())
    }

    fn open_block(&mut self, line: u32) -> Result<(), ImportError> {
        let block_position = self.finish_statement()?;
        self.enclosing_blocks.push((self.position, line));
        self.position = block_position.unwrap_or(self.position);
        Ok(())
    }

    fn close_block(&mut self, line: u32) -> Result<(), ImportError> {
        // The last statement of a block may omit its semicolon.
        self.finish_statement()?;
        let Some((enclosing, _)) = self.enclosing_blocks.pop() else {
            return Err(ImportError::new(line, "unmatched `}`").with_help("export the whole configuration"));
        };
        self.position = enclosing;
        Ok(())
    }

    /// Adds the current statement to the tree. Returns the position for a block that follows it, or `None` if
    /// there is no statement.
    fn finish_statement(&mut self) -> Result<Option<ParsePosition>, ImportError> {
        let tokens = std::mem::take(&mut self.statement_tokens);
        let mut remaining = tokens.as_slice();
        let mut inactive = false;
        while let Some(JunosToken::Word(tag)) = remaining.first() {
            match tag.as_ref() {
                "inactive:" => inactive = true,
                // Tools that generate firewall filters write these tags. The file still contains the complete
                // subtree, so the tags can be ignored.
                "protect:" | "replace:" => {}
                "delete:" | "rename:" | "insert:" => {
                    let message = format!(
                        "`{tag}` describes a change to an existing configuration, but the file does not \
                         contain that configuration"
                    );
                    return Err(ImportError::new(self.statement_line_number, message)
                        .with_help("apply the change on the device, then export with `show configuration`"));
                }
                _ => break,
            }
            remaining = &remaining[1..];
        }
        let (mut position, mut block_position, mut last_node) = (self.position, None, None);
        while !remaining.is_empty() {
            let Some(step) = parse_statement(
                &mut self.tree,
                position,
                &mut remaining,
                MissingNodeAction::Create(self.statement_line_number),
            )?
            else {
                break;
            };
            if std::mem::take(&mut inactive) {
                step.tree_node_ids.iter().for_each(|id| self.tree.set_inactive(*id, true));
            }
            position = step.next_position;
            last_node = step.tree_node_ids.last().copied();
            block_position = Some(step.block_position);
        }
        self.parsed_lines
            .statement_line_numbers_and_nodes
            .extend(last_node.map(|last_node| (self.statement_line_number, last_node)));
        Ok(block_position)
    }
}
