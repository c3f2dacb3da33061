//! Expands `apply-groups`, through which a hierarchy inherits statements from configuration groups.
//!
//! Explicit statements take precedence over inherited ones, an inner `apply-groups` over an outer one, and an
//! earlier group over a later one. Inherited entries of an ordered list are appended after the existing
//! entries.

use super::super::ImportRefusal;
use super::tree::{Id, ROOT, SourceWord, WordTree};

/// Results of the group expansion, for the import report.
#[derive(Debug, Default)]
pub(super) struct Inherited {
    /// Groups that are applied but not defined in the file, each with the line that applies it.
    pub(super) missing: Vec<(u32, String)>,
    /// The group that was substituted for `${node}`.
    pub(super) node: Option<String>,
    pub(super) applied: Vec<Id>,
}

/// A configuration group, and its subtree that corresponds to the node being expanded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct GroupPart {
    group: Id,
    part: Id,
}

/// Adds inherited statements to the configuration at `top`. Only the top-level hierarchies named in `parts`
/// are expanded recursively. Fails if an applied group is conditional (`when`).
pub(super) fn inherit(tree: &mut WordTree<'_>, top: Id, parts: &[&str]) -> Result<Inherited, ImportRefusal> {
    let mut inherited = Inherited::default();
    let mut path = Vec::new();
    // A logical system has the same path inside a group as in the main configuration.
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

/// Adds inherited statements to the node `at`, and then recursively to its children.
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
    // A group may itself apply other groups.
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

/// Copies the group's node `part` under `at`, unless an existing statement takes precedence. The caller
/// copies the children later.
fn add(tree: &mut WordTree<'_>, at: Id, part: Id) -> Result<(), ImportRefusal> {
    let word = tree.word_of(part);
    if pattern(&word).is_some() || word.starts_with("apply-groups") {
        return Ok(());
    }
    match tree.find(at, &word) {
        Some(own) if !tree.is_inactive(own) => return Ok(()),
        // An inactive statement is treated as absent.
        Some(own) => tree.remove(own),
        None => {}
    }
    if !tree.has_one_of(at, tree.one_of(part)) {
        tree.add(at, word, tree.line(part), tree.one_of(part))?;
    }
    Ok(())
}

/// Returns the subtrees at `path` of the groups that `apply-groups` lists at the node `at`. Records applied
/// and missing groups in `inherited`.
fn named(tree: &WordTree<'_>, at: Id, path: &[SourceWord<'_>], inherited: &mut Inherited) -> Vec<GroupPart> {
    let mut sources = Vec::new();
    for applied in tree.below(at, &["apply-groups"]) {
        let name = match tree.word(applied) {
            // Each node of a chassis cluster has its own group. Use the first.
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

/// Descends one level in each group, to the children that match `word`.
fn narrowed(tree: &WordTree<'_>, sources: &[GroupPart], word: &str) -> Vec<GroupPart> {
    sources.iter().flat_map(|source| parts(tree, *source, &patterns(tree, *source), word)).collect()
}

/// Returns the children of a group's subtree that are wildcard patterns, such as `<*>`.
fn patterns(tree: &WordTree<'_>, source: GroupPart) -> Vec<Id> {
    let is_pattern = |id: &Id| pattern(tree.word(*id)).is_some();
    tree.children(source.part).filter(is_pattern).collect()
}

fn pattern(word: &str) -> Option<&str> {
    word.strip_prefix('<')?.strip_suffix('>')
}

/// Returns the children of a group's subtree that match `word`: first the exact match, then matching
/// patterns.
fn parts(tree: &WordTree<'_>, source: GroupPart, patterns: &[Id], word: &str) -> Vec<GroupPart> {
    let same = tree.at(source.part, &[word]);
    let fits = |id: &Id| pattern(tree.word(*id)).is_some_and(|p| fits(p.as_bytes(), word.as_bytes()));
    let fitting = patterns.iter().copied().filter(fits);
    same.into_iter().chain(fitting).map(|part| GroupPart { part, ..source }).collect()
}

/// Returns true if `word` matches a glob pattern. Supports `*`, `?`, `[a-z]` and `[!a]`.
fn fits(pattern: &[u8], word: &[u8]) -> bool {
    let (mut p, mut w) = (0, 0);
    // Backtracking position for the last `*`, as (pattern index, word index).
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

/// Returns the length of the pattern's first element if that element matches `byte`.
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
