//! The header comment that records which revision a policy file was exported from.
//!
//! Someone else may apply a change while an exported file is being edited. The header lets `policy apply`
//! detect that the file is based on an older revision. The header is not part of the policy that the cluster
//! commits.

use std::borrow::Cow;
use std::fmt;

const REVISION_HEADER_PREFIX: &str = "# tidegate policy, revision ";
const HEADER_CLUSTER_SEPARATOR: &str = " of cluster ";

/// The revision and cluster that a policy was exported from. Displays as the header line, without a line
/// ending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ExportOrigin<'t> {
    pub revision: u32,
    /// The name of the cluster that the revision number belongs to.
    pub cluster: &'t str,
}

impl fmt::Display for ExportOrigin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{REVISION_HEADER_PREFIX}{}{HEADER_CLUSTER_SEPARATOR}{}", self.revision, self.cluster)
    }
}

/// Returns the headers among the comments at the start of `text`.
pub fn origin_headers(text: &str) -> impl Iterator<Item = ExportOrigin<'_>> {
    leading_comments(text).filter_map(parse_header)
}

/// Returns `text` without the lines of [`origin_headers`].
pub fn without_origin_headers(text: &str) -> Cow<'_, str> {
    if origin_headers(text).next().is_none() {
        return Cow::Borrowed(text);
    }
    let body: &str = &text[leading_comments(text).map(str::len).sum()..];
    leading_comments(text).filter(|line| parse_header(line).is_none()).chain([body]).collect()
}

/// Returns the comments and blank lines before the first key or table, with their line endings.
fn leading_comments(text: &str) -> impl Iterator<Item = &str> {
    text.split_inclusive('\n').take_while(|line| trim(line).chars().next().is_none_or(|first| first == '#'))
}

fn parse_header(line: &str) -> Option<ExportOrigin<'_>> {
    let (revision, cluster) =
        trim(line).strip_prefix(REVISION_HEADER_PREFIX)?.split_once(HEADER_CLUSTER_SEPARATOR)?;
    Some(ExportOrigin { revision: revision.parse().ok()?, cluster })
}

fn trim(line: &str) -> &str {
    line.trim_start_matches('\u{feff}').trim()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_is_found_among_leading_comments() {
        // Fails if a comment or a byte order mark hides the header, or if more than the header is removed.
        let origin = ExportOrigin { revision: 41, cluster: "edge" };
        for (text, rest) in [
            (format!("{origin}"), ""),
            (format!("\u{feff}{origin}\r\n# mine\n"), "# mine\n"),
            (format!("# Change 7\n\n  {origin}\na = 1\n"), "# Change 7\n\na = 1\n"),
        ] {
            assert_eq!(origin_headers(&text).collect::<Vec<_>>(), [origin]);
            assert_eq!(without_origin_headers(&text), rest);
        }
        for text in ["", "# tidegate policy, revision x of cluster edge\na", &format!("a = 1\n{origin}\n")] {
            assert_eq!((origin_headers(text).next(), &*without_origin_headers(text)), (None, text));
        }
    }
}
