//! Rewords audit entries and refusals for operators.
//!
//! The stored text is part of the replicated state, which must be byte-identical on members of different
//! releases. It therefore cannot change, and unclear phrases are replaced only when they are displayed.

/// Each stored phrase, and its replacement. Every stored phrase contains a space, so that it cannot match a
/// node name.
const STORED_PHRASE_REPLACEMENTS: [(&str, &str); 27] = [
    ("found cluster ", "create cluster "),
    ("let nodes ", "allow nodes "),
    ("new addresses of ", "change the addresses of "),
    ("new certificate of ", "renew the certificate of "),
    ("and end all join tokens", "and revoke all join tokens"),
    ("are done with the old CA", "finished switching to the cluster's new certificate authority (CA)"),
    ("give ports of ", "the nodes divide the source NAT ports among themselves, and "),
    (" to who has joined", " gave some of its ports to newly joined nodes"),
    (
        " ms are left to confirm ",
        " ms left before the automatic rollback: the cluster is still waiting for confirmation of ",
    ),
    ("raise the cluster's format to ", "upgrade the cluster format version to "),
    ("recover as generation ", "`tidegate cluster recover` rebuilt the cluster as recovery generation "),
    ("every member speaks it", "all members support it"),
    ("copy the token whole", "copy the complete token"),
    ("no member is called or numbered ", "no member has the name or ID "),
    (
        "is the last that may vote; a cluster ends by stopping it, not by removing it",
        "is the last voter and cannot be removed; to shut the cluster down, stop its daemon",
    ),
    (
        "only members can vote, and at least one must",
        "the voters were not changed, because the new list is empty or includes a non-member",
    ),
    ("the policy's revision moved from ", "someone else changed the policy from revision "),
    (" meanwhile: look at ", " in the meantime: review "),
    ("there is no text of revision ", "the policy history does not contain revision "),
    ("does not wait for a confirmation", "is not awaiting confirmation"),
    (
        "is the last that forwards and can admit others;",
        "is the last firewall node, and a witness cannot admit new members;",
    ),
    (" blocks, which is the most:", " blocked addresses, which is the maximum:"),
    ("which is the most:", "which is the maximum:"),
    (
        "all lists together hold at most ",
        "this change would take the address lists over their combined limit of ",
    ),
    ("join neighbouring ones", "aggregate adjacent prefixes"),
    ("end some, or put many addresses into", "remove some, or move the addresses to"),
    (
        "leave comments and descriptions out, and write addresses that stand in several rules as an [[address_set]]",
        tidegate_rules::POLICY_TOO_LONG_HELP,
    ),
];

/// Returns an audit entry's text, or the text of a refusal, as operators should see it.
pub fn stored_text_for_display(stored: &str) -> String {
    let text =
        STORED_PHRASE_REPLACEMENTS.iter().fold(stored.to_owned(), |text, (old, new)| text.replace(old, new));
    match text.strip_suffix(" vote") {
        Some(voters) if text.starts_with("allow nodes ") => format!("{voters} to vote"),
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::super::ProposalRefusal;
    use super::*;

    /// Fails if someone rewords a stored text, or if a phrase above has a typo.
    #[test]
    fn stored_phrases_are_unchanged() {
        let sources = [
            include_str!("apply.rs"),
            include_str!("lists.rs"),
            include_str!("outcome.rs"),
            include_str!("state.rs"),
        ];
        for (stored, _) in STORED_PHRASE_REPLACEMENTS {
            assert!(sources.iter().any(|source| source.contains(stored)), "{stored}");
        }
    }

    #[test]
    fn unclear_phrases_are_replaced() {
        assert_eq!(stored_text_for_display("let nodes 1, 2 vote"), "allow nodes 1, 2 to vote");
        assert_eq!(
            stored_text_for_display(
                &ProposalRefusal::RevisionConflict { base_revision: 3, active_revision: 4 }.to_string()
            ),
            "someone else changed the policy from revision 3 to 4 in the meantime: review `tidegate policy diff`, then \
             apply again"
        );
        assert_eq!(stored_text_for_display("apply policy"), "apply policy");
    }
}
