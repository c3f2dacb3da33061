//! Derives peer names from the comments that administrators and setup scripts put next to `[Peer]`.

use std::collections::BTreeMap;
use tidegate_policy::reader::NAME_BYTES_MAX;

/// Words that introduce a name, as in `# Name = ann`, `### Client ann` or `# BEGIN_PEER ann`.
const NAME_LABELS: [&str; 6] = ["name", "friendly_name", "client", "peer", "begin", "begin_peer"];
/// Words that close the previous peer's block.
const END_LABELS: [&str; 2] = ["end", "end_peer"];
/// A word of this length may be a key, which must not become a name.
const KEY_LIKE_WORD_BYTES: usize = 40;
/// Space for the suffix that makes a name unique.
const SUFFIX_BYTES: usize = 7;

/// Returns a valid name from the first labelled comment, or else from the first usable comment.
pub(super) fn name_from_comments(comments: &[&str]) -> Option<String> {
    comments
        .iter()
        .filter_map(|comment| parse_comment(comment))
        .min_by_key(|(_, is_labelled)| !is_labelled)
        .map(|(name, _)| name)
}

/// Returns the name in a comment, and true if a label introduces the name.
fn parse_comment(comment: &str) -> Option<(String, bool)> {
    let comment: &str = comment.trim_matches(['#', ' ', '\t']);
    let (first_word, rest): (&str, &str) = comment.split_once([' ', '\t', ':', '=']).unwrap_or((comment, ""));
    let starts_with_any = |labels: &[&str]| labels.iter().any(|label| first_word.eq_ignore_ascii_case(label));
    let is_labelled: bool = starts_with_any(&NAME_LABELS);
    let text: &str = if is_labelled { rest.trim_start_matches([' ', '\t', ':', '=']) } else { comment };
    // Some tools append an ID in parentheses.
    let text: &str = text.split(" (").next()?;
    let is_disabled_line: bool = text.contains('=') || text.starts_with('[');
    if is_disabled_line
        || starts_with_any(&END_LABELS)
        || text.split(' ').any(|word| word.len() >= KEY_LIKE_WORD_BYTES)
    {
        return None;
    }
    Some((sanitize(text)?, is_labelled))
}

/// Joins the parts of `text` that are valid in a name with hyphens. Returns `None` if no valid name remains.
pub(super) fn sanitize(text: &str) -> Option<String> {
    let words: Vec<&str> = text
        .split(|it: char| !it.is_ascii_alphanumeric() && !matches!(it, '_' | '.'))
        .map(|word| word.trim_matches('.'))
        .filter(|word| !word.is_empty())
        .collect();
    let mut name: String = words.join("-");
    name.truncate(NAME_BYTES_MAX - SUFFIX_BYTES);
    (!name.is_empty() && name != "any").then_some(name)
}

/// The names that are taken, each with the highest suffix that has been tried for it.
pub(super) struct TakenNames(BTreeMap<String, usize>);

impl TakenNames {
    pub(super) fn new<'a>(names: impl Iterator<Item = &'a str>) -> TakenNames {
        TakenNames(names.map(|name| (name.to_owned(), 1)).collect())
    }

    /// Takes `name`, with a numeric suffix if it is already taken.
    pub(super) fn claim(&mut self, name: &str) -> String {
        let mut candidate = name.to_owned();
        while self.0.contains_key(&candidate) {
            let suffix = self.0.entry(name.to_owned()).or_default();
            *suffix += 1;
            candidate = format!("{name}-{suffix}");
        }
        self.0.insert(candidate.clone(), 1);
        candidate
    }
}
