//! Represents a Junos configuration as a tree of words, in which `set a b c` and `a { b c; }` are the same
//! path.

use super::super::ImportRefusal;
use hashbrown::HashMap;
use std::borrow::Cow;

/// A word from the configuration file.
pub(super) type SourceWord<'t> = Cow<'t, str>;

/// Maximum number of nodes in a tree. An export typically adds one or two nodes per line.
const WORDS_MAX: usize = 4_000_000;

/// Maximum depth of the tree. Real Junos paths are up to about 25 words long.
const DEPTH_MAX: u8 = 100;

/// Sentinel index for a missing node.
const NONE: u32 = u32::MAX;

/// Sentinel `judgement` for a node that inherits the import status of its parent.
const UNJUDGED: u32 = u32::MAX;

/// Identifies a node of a [`WordTree`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Id(u32);

pub(super) const ROOT: Id = Id(0);

#[derive(Debug)]
struct TreeNode<'t> {
    word: SourceWord<'t>,
    line: u32,
    parent: u32,
    first: u32,
    last: u32,
    next: u32,
    previous: u32,
    /// Siblings with the same non-zero value are mutually exclusive: only the most recently added one is
    /// kept.
    one_of: u8,
    inactive: bool,
    depth: u8,
    /// The import status of the node and its subtree, as an index into `WordTree::reasons`.
    judgement: u32,
}

/// An ordered tree of configuration words. The cost of a change does not depend on the total size of the
/// tree.
#[derive(Debug)]
pub(super) struct WordTree<'t> {
    nodes: Vec<TreeNode<'t>>,
    index: HashMap<(u32, SourceWord<'t>), u32>,
    reasons: Vec<String>,
}

impl<'t> WordTree<'t> {
    pub(super) fn new() -> Self {
        let mut tree = WordTree { nodes: Vec::new(), index: HashMap::new(), reasons: Vec::new() };
        tree.nodes.push(TreeNode::new("".into(), 0, NONE, 0));
        tree
    }

    pub(super) fn word(&self, id: Id) -> &str {
        &self.node(id).word
    }

    /// Returns the source line on which the node was first defined.
    pub(super) fn line(&self, id: Id) -> u32 {
        self.node(id).line
    }

    pub(super) fn parent(&self, id: Id) -> Option<Id> {
        Some(Id(self.node(id).parent)).filter(|parent| parent.0 != NONE)
    }

    pub(super) fn is_inactive(&self, id: Id) -> bool {
        self.node(id).inactive
    }

    pub(super) fn set_inactive(&mut self, id: Id, inactive: bool) {
        self.node_mut(id).inactive = inactive;
    }

    /// Returns the child named `word`, even if it is inactive.
    pub(super) fn find(&self, parent: Id, word: &str) -> Option<Id> {
        self.index.get(&(parent.0, Cow::Borrowed(word))).copied().map(Id)
    }

    /// Returns the node at `path`, or `None` if any node on the path is missing or inactive.
    pub(super) fn at(&self, from: Id, path: &[&str]) -> Option<Id> {
        let step = |at, word: &&str| self.find(at, word).filter(|id| !self.is_inactive(*id));
        path.iter().try_fold(from, step)
    }

    /// Returns all children in order, including inactive ones.
    pub(super) fn all(&self, parent: Id) -> impl Iterator<Item = Id> + '_ {
        let some = |id: u32| Some(Id(id)).filter(|id| id.0 != NONE);
        std::iter::successors(some(self.node(parent).first), move |id| some(self.node(*id).next))
    }

    /// Returns the active children in order.
    pub(super) fn children(&self, parent: Id) -> impl Iterator<Item = Id> + '_ {
        self.all(parent).filter(|id| !self.is_inactive(*id))
    }

    /// Returns the active children of the node at `path`.
    pub(super) fn below<'a>(&'a self, from: Id, path: &[&str]) -> impl Iterator<Item = Id> + use<'a, 't> {
        self.at(from, path).into_iter().flat_map(|id| self.children(id))
    }

    /// Returns the active children of the node at `path`, except for `apply-groups` and similar statements
    /// that are valid at any level.
    pub(super) fn said<'a>(&'a self, from: Id, path: &[&str]) -> impl Iterator<Item = Id> + use<'a, 't> {
        const ANYWHERE: [&str; 4] = ["apply-groups", "apply-groups-except", "apply-flags", "apply-macro"];
        self.below(from, path).filter(|id| !ANYWHERE.contains(&self.word(*id)))
    }

    /// Returns the first active child of the node at `path`, which is the value of a single-valued statement.
    pub(super) fn value(&self, from: Id, path: &[&str]) -> Option<Id> {
        self.below(from, path).next()
    }

    /// Returns the child named `word`, appending it if it does not exist. Removes any siblings with the same
    /// non-zero `one_of`.
    pub(super) fn add(
        &mut self,
        parent: Id,
        word: SourceWord<'t>,
        line: u32,
        one_of: u8,
    ) -> Result<Id, ImportRefusal> {
        let id = match self.find(parent, &word) {
            Some(id) => id,
            None if self.nodes.len() >= WORDS_MAX => {
                return Err(ImportRefusal::new(
                    line,
                    format!("the configuration has more than {WORDS_MAX} words"),
                ));
            }
            None if self.node(parent).depth >= DEPTH_MAX => {
                return Err(ImportRefusal::new(
                    line,
                    format!("the configuration is nested more than {DEPTH_MAX} levels deep"),
                ));
            }
            None => {
                let id = self.nodes.len() as u32;
                let depth = self.node(parent).depth + 1;
                self.nodes.push(TreeNode { depth, ..TreeNode::new(word.clone(), line, parent.0, one_of) });
                self.index.insert((parent.0, word), id);
                self.link(Id(id), self.node(parent).last, NONE);
                Id(id)
            }
        };
        if one_of != 0 {
            let others = self.all(parent).filter(|other| *other != id && self.node(*other).one_of == one_of);
            for other in others.collect::<Vec<_>>() {
                self.remove(other);
            }
        }
        Ok(id)
    }

    /// Returns true if `parent` has an active child with this non-zero `one_of`.
    pub(super) fn has_one_of(&self, parent: Id, one_of: u8) -> bool {
        one_of != 0 && self.children(parent).any(|id| self.node(id).one_of == one_of)
    }

    pub(super) fn one_of(&self, id: Id) -> u8 {
        self.node(id).one_of
    }

    /// Detaches a node and its subtree from the tree. For the root, detaches all children instead.
    pub(super) fn remove(&mut self, id: Id) {
        if id == ROOT {
            self.all(ROOT).collect::<Vec<_>>().into_iter().for_each(|id| self.remove(id));
            return;
        }
        let TreeNode { parent, word, .. } = self.node(id);
        let key = (*parent, word.clone());
        if self.index.remove(&key).is_some() {
            self.unlink(id);
            self.node_mut(id).parent = NONE;
        }
    }

    /// Moves a node directly before or after a sibling.
    pub(super) fn move_to(&mut self, id: Id, sibling: Id, before: bool) {
        if id == sibling {
            return;
        }
        self.unlink(id);
        let TreeNode { previous, next, .. } = *self.node(sibling);
        if before { self.link(id, previous, sibling.0) } else { self.link(id, sibling.0, next) }
    }

    /// Records why a node and its subtree are not imported. An empty reason marks them as imported.
    pub(super) fn judge(&mut self, id: Id, reason: impl Into<String>) {
        let reason = reason.into();
        if self.reasons.last() != Some(&reason) {
            self.reasons.push(reason);
        }
        self.node_mut(id).judgement = self.reasons.len() as u32 - 1;
    }

    /// Returns the reason why a node is not imported, or an empty string if it is imported or has been
    /// removed. A node without a recorded status inherits that of its nearest ancestor.
    pub(super) fn judgement(&self, id: Id) -> &str {
        let mut judged = None;
        let mut at = id;
        loop {
            let node = self.node(at);
            judged = judged.or_else(|| self.reasons.get(node.judgement as usize));
            if node.inactive && judged.is_none_or(|reason| !reason.is_empty()) {
                return super::INACTIVE;
            }
            match node.parent {
                NONE if at == ROOT => return judged.map_or(super::OTHER, String::as_str),
                NONE => return "",
                parent => at = Id(parent),
            }
        }
    }

    fn unlink(&mut self, id: Id) {
        let TreeNode { previous, next, parent, .. } = *self.node(id);
        match previous {
            NONE => self.nodes[parent as usize].first = next,
            _ => self.nodes[previous as usize].next = next,
        }
        match next {
            NONE => self.nodes[parent as usize].last = previous,
            _ => self.nodes[next as usize].previous = previous,
        }
    }

    fn link(&mut self, id: Id, previous: u32, next: u32) {
        let parent = self.node(id).parent as usize;
        match previous {
            NONE => self.nodes[parent].first = id.0,
            _ => self.nodes[previous as usize].next = id.0,
        }
        match next {
            NONE => self.nodes[parent].last = id.0,
            _ => self.nodes[next as usize].previous = id.0,
        }
        let node = self.node_mut(id);
        (node.previous, node.next) = (previous, next);
    }

    fn node(&self, id: Id) -> &TreeNode<'t> {
        &self.nodes[id.0 as usize]
    }

    fn node_mut(&mut self, id: Id) -> &mut TreeNode<'t> {
        &mut self.nodes[id.0 as usize]
    }

    /// Returns a clone of the node's word that does not borrow the tree.
    pub(super) fn word_of(&self, id: Id) -> SourceWord<'t> {
        self.node(id).word.clone()
    }
}

impl<'t> TreeNode<'t> {
    fn new(word: SourceWord<'t>, line: u32, parent: u32, one_of: u8) -> Self {
        TreeNode {
            word,
            line,
            parent,
            first: NONE,
            last: NONE,
            next: NONE,
            previous: NONE,
            one_of,
            inactive: false,
            depth: 0,
            judgement: UNJUDGED,
        }
    }
}
