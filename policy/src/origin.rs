//! The header comment that records which revision a policy file was exported from.
//!
//! Someone else may apply a change while an exported file is being edited. The header lets `policy apply`
//! detect that the file is based on an older revision. The header is not part of the policy that the cluster
//! commits.

use std::fmt;

const LEAD: &str = "# tidegate policy, revision ";
const OF: &str = " of cluster ";

/// The revision and cluster that a policy was exported from. Displays as the header line, without a line
/// ending.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Origin<'t> {
    pub revision: u32,
    /// The name of the cluster that the revision number belongs to.
    pub cluster: &'t str,
}

impl fmt::Display for Origin<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{LEAD}{}{OF}{}", self.revision, self.cluster)
    }
}

/// Splits the origin header from the rest of the text. If the first line is not such a header, returns `None`
/// and the unchanged text.
pub fn split(text: &str) -> (Option<Origin<'_>>, &str) {
    let (first, rest) = text.split_once('\n').unwrap_or((text, ""));
    let named = first.strip_prefix(LEAD).and_then(|named| named.trim_end().split_once(OF));
    let origin =
        named.and_then(|(revision, cluster)| Some(Origin { revision: revision.parse().ok()?, cluster }));
    (origin, if origin.is_some() { rest } else { text })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_says_its_origin_and_is_itself_without_it() {
        // Fails if the header does not round-trip, or if `split` removes more than the header line.
        let origin = Origin { revision: 41, cluster: "edge" };
        for end in ["\n", "\r\n"] {
            assert_eq!(split(&format!("{origin}{end}# mine\n")), (Some(origin), "# mine\n"));
        }
        assert_eq!(split(&origin.to_string()), (Some(origin), ""));
        let others =
            ["", "# revision 41\n", "# tidegate policy, revision x of cluster edge\na", "\n# tidegate"];
        others.into_iter().for_each(|text| assert_eq!(split(text), (None, text)));
    }
}
