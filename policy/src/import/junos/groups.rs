//! `apply-groups`: statements that a part of the configuration takes over from `groups`.
//!
//! Its own statements count before a group's, those of an inner `apply-groups` before an outer one's, and of several
//! groups the first named. What a group adds to a list with an order stands behind what is there.

use super::super::ImportRefusal;
use super::tree::{Id, ROOT, SourceWord, WordTree};

/// What the groups leave to say.
#[derive(Debug, Default)]
pub(super) struct Inherited {
    /// Groups that are applied and not in the file, with the line that applies them.
    pub(super) missing: Vec<(u32, String)>,
    /// The group that stands for `${node}`.
    pub(super) node: Option<String>,
    /// Groups that were applied.
    pub(super) applied: Vec<Id>,
}

/// A group's part that belongs to the place where one is, and the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct GroupPart {
    group: Id,
    part: Id,
}

/// Fills in what `groups` adds to `top`, a whole configuration, in the parts that are read.
pub(super) fn inherit(tree: &mut WordTree<'_>, top: Id, parts: &[&str]) -> Result<Inherited, ImportRefusal> {
    let mut inherited = Inherited::default();
    let mut path = Vec::new();
    // The path of a logical system within a group is the same as within the whole.
    let mut above = Some(top);
    while let Some(id) = above.filter(|id| *id != ROOT) {
        path.insert(0, tree.word_of(id));
        above = tree.parent(id);
    }
    let mut sources = Vec::new();
    if top != ROOT {
        sources = named(tree, ROOT, &[], &mut inherited);
        for word in &path {
            sources = narrowed(tree, &sources, word);
        }
    }
    fill(tree, top, &mut path, sources, Some(parts), &mut inherited)?;
    match inherited.applied.iter().find_map(|group| tree.at(*group, &["when"])) {
        Some(when) => {
            let help = "export with `show configuration | display inheritance`, and remove the group";
            Err(ImportRefusal::new(
                tree.line(when),
                "conditional configuration groups (`when`) are not supported",
            )
            .help(help))
        }
        None => Ok(inherited),
    }
}

/// Fills one place, then what is below it.
fn fill<'t>(
    tree: &mut WordTree<'t>,
    at: Id,
    path: &mut Vec<SourceWord<'t>>,
    outer: Vec<GroupPart>,
    only: Option<&[&str]>,
    inherited: &mut Inherited,
) -> Result<(), ImportRefusal> {
    if outer.is_empty() && tree.all(at).next().is_none() {
        return Ok(());
    }
    let mut sources = named(tree, at, path, inherited);
    sources.extend(outer);
    // A group may apply groups itself.
    let mut next = 0;
    while let Some(source) = sources.get(next).copied() {
        let more = named(tree, source.part, path, inherited);
        let new = more.into_iter().filter(|more| !sources.contains(more)).collect::<Vec<_>>();
        sources.splice(next + 1..next + 1, new);
        next += 1;
    }
    for except in tree.below(at, &["apply-groups-except"]) {
        let group = tree.at(ROOT, &["groups", tree.word(except)]);
        sources.retain(|source| Some(source.group) != group);
    }
    for source in &sources {
        let parts = tree.children(source.part).collect::<Vec<_>>();
        for part in parts {
            add(tree, at, part)?;
        }
    }
    let patterns = sources.iter().map(|source| patterns(tree, *source)).collect::<Vec<_>>();
    let children = tree.children(at).filter(|id| only.is_none_or(|only| only.contains(&tree.word(*id))));
    for child in children.collect::<Vec<_>>() {
        let word = tree.word_of(child);
        let below = sources.iter().zip(&patterns).flat_map(|(source, own)| parts(tree, *source, own, &word));
        let below = below.collect();
        path.push(word);
        fill(tree, child, path, below, None, inherited)?;
        path.pop();
    }
    Ok(())
}

/// Adds a word of a group where it is missing; what is below it follows later.
fn add(tree: &mut WordTree<'_>, at: Id, part: Id) -> Result<(), ImportRefusal> {
    let word = tree.word_of(part);
    if pattern(&word).is_some() || word.starts_with("apply-groups") {
        return Ok(());
    }
    match tree.find(at, &word) {
        Some(own) if !tree.is_inactive(own) => return Ok(()),
        // What is inactive is as if it were not there.
        Some(own) => tree.remove(own),
        None => {}
    }
    if !tree.has_one_of(at, tree.one_of(part)) {
        tree.add(at, word, tree.line(part), tree.one_of(part))?;
    }
    Ok(())
}

/// The parts of the groups that are applied at this place.
fn named(tree: &WordTree<'_>, at: Id, path: &[SourceWord<'_>], inherited: &mut Inherited) -> Vec<GroupPart> {
    let mut sources = Vec::new();
    for applied in tree.below(at, &["apply-groups"]) {
        let name = match tree.word(applied) {
            // Both nodes of a pair have their own group.
            "${node}" => "node0",
            name => name,
        };
        let Some(group) = tree.at(ROOT, &["groups", name]) else {
            let missing = (tree.line(applied), name.to_owned());
            if !inherited.missing.contains(&missing) {
                inherited.missing.push(missing);
            }
            continue;
        };
        if tree.word(applied) != name {
            inherited.node = Some(name.to_owned());
        }
        if !inherited.applied.contains(&group) {
            inherited.applied.push(group);
        }
        let mut parts = vec![GroupPart { group, part: group }];
        for word in path {
            parts = narrowed(tree, &parts, word);
        }
        sources.extend(parts);
    }
    sources
}

/// The parts of groups that belong to a word below.
fn narrowed(tree: &WordTree<'_>, sources: &[GroupPart], word: &str) -> Vec<GroupPart> {
    sources.iter().flat_map(|source| parts(tree, *source, &patterns(tree, *source), word)).collect()
}

/// The patterns, such as `<*>`, that a group has at a place.
fn patterns(tree: &WordTree<'_>, source: GroupPart) -> Vec<Id> {
    let is_pattern = |id: &Id| pattern(tree.word(*id)).is_some();
    tree.children(source.part).filter(is_pattern).collect()
}

fn pattern(word: &str) -> Option<&str> {
    word.strip_prefix('<')?.strip_suffix('>')
}

/// What a group has below a place for that word: by its name, then by patterns that fit.
fn parts(tree: &WordTree<'_>, source: GroupPart, patterns: &[Id], word: &str) -> Vec<GroupPart> {
    let same = tree.at(source.part, &[word]);
    let fits = |id: &Id| pattern(tree.word(*id)).is_some_and(|p| fits(p.as_bytes(), word.as_bytes()));
    let fitting = patterns.iter().copied().filter(fits);
    same.into_iter().chain(fitting).map(|part| GroupPart { part, ..source }).collect()
}

/// Whether a shell pattern fits: `*`, `?`, `[a-z]`, `[!a]`.
fn fits(pattern: &[u8], word: &[u8]) -> bool {
    let (mut p, mut w) = (0, 0);
    // Where to go on with one more byte for the last `*`.
    let mut star = None;
    while w < word.len() {
        if pattern.get(p) == Some(&b'*') {
            p += 1;
            star = Some((p, w));
        } else if let Some(length) = element(&pattern[p..], word[w]) {
            (p, w) = (p + length, w + 1);
        } else if let Some((after, from)) = star {
            star = Some((after, from + 1));
            (p, w) = (after, from + 1);
        } else {
            return false;
        }
    }
    pattern[p..].iter().all(|b| *b == b'*')
}

/// The length of the pattern's first element, if the byte fits it.
fn element(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [b'?', ..] => Some(1),
        [b'[', rest @ ..] => {
            let end = 1 + rest.iter().skip(1).position(|b| *b == b']')?;
            let (not, set) = match &rest[..end] {
                [b'!' | b'^', set @ ..] => (true, set),
                set => (false, set),
            };
            let in_range = set.windows(3).any(|r| r[1] == b'-' && (r[0]..=r[2]).contains(&byte));
            ((in_range || set.contains(&byte)) != not).then_some(end + 2)
        }
        [first, ..] if *first == byte => Some(1),
        _ => None,
    }
}
