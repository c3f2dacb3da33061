//! The configuration as a tree of words: `set a b c` and `a { b c; }` are the same path.

use super::super::ImportRefusal;
use hashbrown::HashMap;
use std::borrow::Cow;

/// A word of the source.
pub(super) type SourceWord<'t> = Cow<'t, str>;

/// Words in a tree. An export has one or two new ones a line.
const WORDS_MAX: usize = 4_000_000;

/// Words below one another. The vendor's own paths have some 25.
const DEPTH_MAX: u8 = 100;

/// No such node.
const NONE: u32 = u32::MAX;

/// A node of which nothing is said takes the judgement of the one above.
const UNJUDGED: u32 = u32::MAX;

/// A node of a [`WordTree`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) struct Id(u32);

/// The node above all others.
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
    /// Of siblings with the same number, other than 0, only the newest stays.
    one_of: u8,
    inactive: bool,
    depth: u8,
    /// What became of it and of all below it: a number in `WordTree::reasons`.
    judgement: u32,
}

/// Words below words, siblings in their order. Every change takes the same time, however large the tree.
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

    /// Where the word was first written.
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

    /// The child of that name, active or not.
    pub(super) fn find(&self, parent: Id, word: &str) -> Option<Id> {
        self.index.get(&(parent.0, Cow::Borrowed(word))).copied().map(Id)
    }

    /// The active node at the end of a path.
    pub(super) fn at(&self, from: Id, path: &[&str]) -> Option<Id> {
        let step = |at, word: &&str| self.find(at, word).filter(|id| !self.is_inactive(*id));
        path.iter().try_fold(from, step)
    }

    /// All children, in order.
    pub(super) fn all(&self, parent: Id) -> impl Iterator<Item = Id> + '_ {
        let some = |id: u32| Some(Id(id)).filter(|id| id.0 != NONE);
        std::iter::successors(some(self.node(parent).first), move |id| some(self.node(*id).next))
    }

    /// The active children, in order.
    pub(super) fn children(&self, parent: Id) -> impl Iterator<Item = Id> + '_ {
        self.all(parent).filter(|id| !self.is_inactive(*id))
    }

    /// The active children of the node at the end of a path.
    pub(super) fn below<'a>(&'a self, from: Id, path: &[&str]) -> impl Iterator<Item = Id> + use<'a, 't> {
        self.at(from, path).into_iter().flat_map(|id| self.children(id))
    }

    /// The same without `apply-groups` and its like, which may stand anywhere.
    pub(super) fn said<'a>(&'a self, from: Id, path: &[&str]) -> impl Iterator<Item = Id> + use<'a, 't> {
        const ANYWHERE: [&str; 4] = ["apply-groups", "apply-groups-except", "apply-flags", "apply-macro"];
        self.below(from, path).filter(|id| !ANYWHERE.contains(&self.word(*id)))
    }

    /// The one value at the end of a path.
    pub(super) fn value(&self, from: Id, path: &[&str]) -> Option<Id> {
        self.below(from, path).next()
    }

    /// The child of that name, made as the last one if there is none. It replaces siblings with the same `one_of`.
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

    /// Whether a child with that `one_of` is there and active.
    pub(super) fn has_one_of(&self, parent: Id, one_of: u8) -> bool {
        one_of != 0 && self.children(parent).any(|id| self.node(id).one_of == one_of)
    }

    pub(super) fn one_of(&self, id: Id) -> u8 {
        self.node(id).one_of
    }

    /// Takes a node away with all below it; it has no parent then.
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

    /// Puts a node directly before or after a sibling.
    pub(super) fn move_to(&mut self, id: Id, sibling: Id, before: bool) {
        if id == sibling {
            return;
        }
        self.unlink(id);
        let TreeNode { previous, next, .. } = *self.node(sibling);
        if before { self.link(id, previous, sibling.0) } else { self.link(id, sibling.0, next) }
    }

    /// Says why a node and all below it are not taken over; with an empty reason, that they are.
    pub(super) fn judge(&mut self, id: Id, reason: impl Into<String>) {
        let reason = reason.into();
        if self.reasons.last() != Some(&reason) {
            self.reasons.push(reason);
        }
        self.node_mut(id).judgement = self.reasons.len() as u32 - 1;
    }

    /// Why a node is not taken over; empty if it is, or is not there any more.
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

    /// The word itself, to add it elsewhere.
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
