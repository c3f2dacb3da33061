//! Represents a Junos configuration as a tree of words, in which `set a b c` and `a { b c; }` are the same
//! path.

use super::super::ImportError;
use hashbrown::HashMap;
use std::borrow::Cow;

/// A word from the configuration file.
pub(super) type ConfigWord<'t> = Cow<'t, str>;

/// Maximum number of nodes in a tree. An export typically adds one or two nodes per line.
const MAX_NODES: usize = 4_000_000;

/// Maximum depth of the tree. Real Junos paths are up to about 25 words long.
const MAX_DEPTH: u8 = 100;

/// Sentinel index for a missing node.
const NO_NODE: u32 = u32::MAX;

/// Sentinel `skip_reason_index` for a node that inherits the import status of its parent.
const INHERITED_SKIP_REASON_INDEX: u32 = u32::MAX;

/// Identifies a statement, which is a node of a [`ConfigTree`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct StatementId(u32);

pub(super) const ROOT: StatementId = StatementId(0);

#[derive(Debug)]
struct TreeNode<'t> {
    word: ConfigWord<'t>,
    line: u32,
    parent: u32,
    first_child: u32,
    last_child: u32,
    next_sibling: u32,
    previous_sibling: u32,
    /// Siblings with the same non-zero value are mutually exclusive: only the most recently added one is
    /// kept.
    mutual_exclusion_group: u8,
    inactive: bool,
    depth: u8,
    /// The import status of the node and its subtree, as an index into `ConfigTree::skip_reasons`.
    skip_reason_index: u32,
}

/// An ordered tree of configuration words. The cost of a change does not depend on the total size of the
/// tree.
#[derive(Debug)]
pub(super) struct ConfigTree<'t> {
    nodes: Vec<TreeNode<'t>>,
    child_by_parent_and_word: HashMap<(u32, ConfigWord<'t>), u32>,
    skip_reasons: Vec<String>,
}

impl<'t> ConfigTree<'t> {
    pub(super) fn new() -> Self {
        let mut tree = ConfigTree {
            nodes: Vec::new(),
            child_by_parent_and_word: HashMap::new(),
            skip_reasons: Vec::new(),
        };
        tree.nodes.push(TreeNode::new("".into(), 0, NO_NODE, 0));
        tree
    }

    pub(super) fn word(&self, id: StatementId) -> &str {
        &self.node(id).word
    }

    /// Returns the source line on which the node was first defined.
    pub(super) fn line(&self, id: StatementId) -> u32 {
        self.node(id).line
    }

    pub(super) fn parent(&self, id: StatementId) -> Option<StatementId> {
        Some(StatementId(self.node(id).parent)).filter(|parent| parent.0 != NO_NODE)
    }

    /// Returns the words from the top level down to a node, as in a `set` command.
    pub(super) fn path(&self, id: StatementId) -> String {
        match self.parent(id) {
            None | Some(ROOT) => self.word(id).to_owned(),
            Some(parent) => format!("{} {}", self.path(parent), self.word(id)),
        }
    }

    pub(super) fn is_inactive(&self, id: StatementId) -> bool {
        self.node(id).inactive
    }

    pub(super) fn set_inactive(&mut self, id: StatementId, inactive: bool) {
        self.node_mut(id).inactive = inactive;
    }

    /// Returns the child named `word`, even if it is inactive.
    pub(super) fn find_child(&self, parent: StatementId, word: &str) -> Option<StatementId> {
        self.child_by_parent_and_word.get(&(parent.0, Cow::Borrowed(word))).copied().map(StatementId)
    }

    /// Returns the node at `path`, or `None` if any node on the path is missing or inactive.
    pub(super) fn find_active_path(&self, from: StatementId, path: &[&str]) -> Option<StatementId> {
        let step = |current, word: &&str| self.find_child(current, word).filter(|id| !self.is_inactive(*id));
        path.iter().try_fold(from, step)
    }

    /// Returns all children in order, including inactive ones.
    pub(super) fn all_children(&self, parent: StatementId) -> impl Iterator<Item = StatementId> + '_ {
        let to_id = |id: u32| Some(StatementId(id)).filter(|id| id.0 != NO_NODE);
        std::iter::successors(to_id(self.node(parent).first_child), move |id| {
            to_id(self.node(*id).next_sibling)
        })
    }

    /// Returns the active children in order.
    pub(super) fn active_children(&self, parent: StatementId) -> impl Iterator<Item = StatementId> + '_ {
        self.all_children(parent).filter(|id| !self.is_inactive(*id))
    }

    /// Returns the active children of the node at `path`.
    pub(super) fn active_children_at<'a>(
        &'a self,
        from: StatementId,
        path: &[&str],
    ) -> impl Iterator<Item = StatementId> + use<'a, 't> {
        self.find_active_path(from, path).into_iter().flat_map(|id| self.active_children(id))
    }

    /// Returns the active children of the node at `path`, except for `apply-groups` and similar statements
    /// that are valid at any level.
    pub(super) fn statements_at<'a>(
        &'a self,
        from: StatementId,
        path: &[&str],
    ) -> impl Iterator<Item = StatementId> + use<'a, 't> {
        const APPLY_KEYWORDS: [&str; 4] =
            ["apply-groups", "apply-groups-except", "apply-flags", "apply-macro"];
        self.active_children_at(from, path).filter(|id| !APPLY_KEYWORDS.contains(&self.word(*id)))
    }

    /// Returns the first active child of the node at `path`, which is the value of a single-valued statement.
    pub(super) fn value_at(&self, from: StatementId, path: &[&str]) -> Option<StatementId> {
        self.active_children_at(from, path).next()
    }

    /// Returns true if one of `words` is the word of an active node at any depth below `id`.
    pub(super) fn contains_any_word(&self, id: StatementId, words: &[&str]) -> bool {
        self.active_children(id)
            .any(|child| words.contains(&self.word(child)) || self.contains_any_word(child, words))
    }

    /// Returns the child named `word`, appending it if it does not exist. Removes any siblings with the same
    /// non-zero `exclusion_group`.
    pub(super) fn add_child(
        &mut self,
        parent: StatementId,
        word: ConfigWord<'t>,
        line: u32,
        exclusion_group: u8,
    ) -> Result<StatementId, ImportError> {
        let id = match self.find_child(parent, &word) {
            Some(id) => id,
            None if self.nodes.len() >= MAX_NODES => {
                return Err(ImportError::new(
                    line,
                    format!("the configuration has more than {MAX_NODES} words"),
                ));
            }
            None if self.node(parent).depth >= MAX_DEPTH => {
                return Err(ImportError::new(
                    line,
                    format!("the configuration is nested more than {MAX_DEPTH} levels deep"),
                ));
            }
            None => {
                let id = self.nodes.len() as u32;
                let depth = self.node(parent).depth + 1;
                self.nodes
                    .push(TreeNode { depth, ..TreeNode::new(word.clone(), line, parent.0, exclusion_group) });
                self.child_by_parent_and_word.insert((parent.0, word), id);
                self.link_between_siblings(StatementId(id), self.node(parent).last_child, NO_NODE);
                StatementId(id)
            }
        };
        if exclusion_group != 0 {
            let conflicting = self
                .all_children(parent)
                .filter(|other| *other != id && self.node(*other).mutual_exclusion_group == exclusion_group);
            for other in conflicting.collect::<Vec<_>>() {
                self.remove(other);
            }
        }
        Ok(id)
    }

    /// Returns true if `parent` has an active child with this non-zero `exclusion_group`.
    pub(super) fn has_exclusive_child(&self, parent: StatementId, exclusion_group: u8) -> bool {
        exclusion_group != 0
            && self.active_children(parent).any(|id| self.node(id).mutual_exclusion_group == exclusion_group)
    }

    pub(super) fn mutual_exclusion_group(&self, id: StatementId) -> u8 {
        self.node(id).mutual_exclusion_group
    }

    /// Detaches a node and its subtree from the tree. For the root, detaches all children instead.
    pub(super) fn remove(&mut self, id: StatementId) {
        if id == ROOT {
            self.all_children(ROOT).collect::<Vec<_>>().into_iter().for_each(|id| self.remove(id));
            return;
        }
        let TreeNode { parent, word, .. } = self.node(id);
        let key = (*parent, word.clone());
        if self.child_by_parent_and_word.remove(&key).is_some() {
            self.unlink_from_parent(id);
            self.node_mut(id).parent = NO_NODE;
        }
    }

    /// Moves a node directly before or after a sibling.
    pub(super) fn move_next_to(&mut self, id: StatementId, sibling: StatementId, before: bool) {
        if id == sibling {
            return;
        }
        self.unlink_from_parent(id);
        let TreeNode { previous_sibling: previous, next_sibling: next, .. } = *self.node(sibling);
        if before {
            self.link_between_siblings(id, previous, sibling.0)
        } else {
            self.link_between_siblings(id, sibling.0, next)
        }
    }

    /// Records why a node and its subtree are not imported. An empty reason marks them as imported.
    pub(super) fn set_import_status(&mut self, id: StatementId, reason: impl Into<String>) {
        let reason = reason.into();
        if self.skip_reasons.last() != Some(&reason) {
            self.skip_reasons.push(reason);
        }
        self.node_mut(id).skip_reason_index = self.skip_reasons.len() as u32 - 1;
    }

    /// Returns the reason why a node is not imported, or an empty string if it is imported or has been
    /// removed. A node without a recorded status inherits that of its nearest ancestor.
    pub(super) fn skip_reason(&self, id: StatementId) -> &str {
        let mut status = None;
        let mut current = id;
        loop {
            let node = self.node(current);
            status = status.or_else(|| self.skip_reasons.get(node.skip_reason_index as usize));
            if node.inactive && status.is_none_or(|reason| !reason.is_empty()) {
                return super::INACTIVE_REASON;
            }
            match node.parent {
                NO_NODE if current == ROOT => {
                    return status.map_or(super::OUT_OF_SCOPE_REASON, String::as_str);
                }
                NO_NODE => return "",
                parent => current = StatementId(parent),
            }
        }
    }

    fn unlink_from_parent(&mut self, id: StatementId) {
        let TreeNode { previous_sibling: previous, next_sibling: next, parent, .. } = *self.node(id);
        match previous {
            NO_NODE => self.nodes[parent as usize].first_child = next,
            _ => self.nodes[previous as usize].next_sibling = next,
        }
        match next {
            NO_NODE => self.nodes[parent as usize].last_child = previous,
            _ => self.nodes[next as usize].previous_sibling = previous,
        }
    }

    fn link_between_siblings(&mut self, id: StatementId, previous: u32, next: u32) {
        let parent = self.node(id).parent as usize;
        match previous {
            NO_NODE => self.nodes[parent].first_child = id.0,
            _ => self.nodes[previous as usize].next_sibling = id.0,
        }
        match next {
            NO_NODE => self.nodes[parent].last_child = id.0,
            _ => self.nodes[next as usize].previous_sibling = id.0,
        }
        let node = self.node_mut(id);
        (node.previous_sibling, node.next_sibling) = (previous, next);
    }

    fn node(&self, id: StatementId) -> &TreeNode<'t> {
        &self.nodes[id.0 as usize]
    }

    fn node_mut(&mut self, id: StatementId) -> &mut TreeNode<'t> {
        &mut self.nodes[id.0 as usize]
    }

    /// Returns a clone of the node's word that does not borrow the tree.
    pub(super) fn clone_word(&self, id: StatementId) -> ConfigWord<'t> {
        self.node(id).word.clone()
    }
}

impl<'t> TreeNode<'t> {
    fn new(word: ConfigWord<'t>, line: u32, parent: u32, mutual_exclusion_group: u8) -> Self {
        TreeNode {
            word,
            line,
            parent,
            first_child: NO_NODE,
            last_child: NO_NODE,
            next_sibling: NO_NODE,
            previous_sibling: NO_NODE,
            mutual_exclusion_group,
            inactive: false,
            depth: 0,
            skip_reason_index: INHERITED_SKIP_REASON_INDEX,
        }
    }
}

/// Returns true if the file has no `system services`, so that it does not show which daemons run.
pub(super) fn is_partial_export(tree: &ConfigTree<'_>) -> bool {
    tree.find_child(ROOT, "system").and_then(|system| tree.find_child(system, "services")).is_none()
}
