//! Describes redundancy groups that are not active on their preferred node.

use std::cmp::Reverse;
use tidegate_api::{GroupDetails, GroupNode};

/// Returns a note for `status` if a node has a higher priority than the group's active node.
pub(super) fn preferred_node_note(group: &GroupDetails, preempt: bool) -> Option<String> {
    let active: &GroupNode = group.nodes.iter().find(|it| Some(&it.node) == group.active_node.as_ref())?;
    let preferred: &str = &group
        .nodes
        .iter()
        .filter(|it| it.priority > active.priority)
        .min_by_key(|it| (Reverse(it.priority), it.node.as_str()))?
        .node;
    let id: u8 = group.id;
    let next_step: String = match (preempt, group.has_manual_override) {
        (false, _) => format!(
            "to move it back, run `tidegate cluster switchover --group {id} --to {preferred}` or set \
             `preempt = true`"
        ),
        (true, true) => format!("an operator moved it; run `tidegate group reset {id}` to let it return"),
        (true, false) => format!("it returns once {preferred} has been ready for `hold_s`"),
    };
    Some(format!(
        "group {id} is active on {}, not on its preferred node {preferred}; {next_step}",
        active.node
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn group_on_b(priorities: [u8; 2]) -> GroupDetails {
        let node = |(name, priority): (&str, u8)| GroupNode {
            node: name.to_owned(),
            priority,
            ..GroupNode::default()
        };
        GroupDetails {
            id: 1,
            active_node: Some("b".to_owned()),
            nodes: ["a", "b"].into_iter().zip(priorities).map(node).collect(),
            ..GroupDetails::default()
        }
    }

    #[test]
    fn highest_priority_needs_no_note() {
        assert_eq!(preferred_node_note(&group_on_b([100, 200]), false), None);
        assert_eq!(preferred_node_note(&group_on_b([100, 100]), false), None);
    }

    #[test]
    fn note_says_how_the_group_returns() {
        let mut group = group_on_b([200, 100]);
        let note = preferred_node_note(&group, false).unwrap();
        assert!(
            note.contains("active on b, not on its preferred node a") && note.contains("--to a"),
            "{note}"
        );
        assert!(preferred_node_note(&group, true).unwrap().contains("returns once a"));
        group.has_manual_override = true;
        assert!(preferred_node_note(&group, true).unwrap().contains("group reset 1"));
    }
}
