//! Expands `apply-groups`, through which a hierarchy inherits statements from configuration groups.
//!
//! Explicit statements take precedence over inherited ones, an inner `apply-groups` over an outer one, and an
//! earlier group over a later one. Inherited entries of an ordered list are appended after the existing
//! entries.

use super::super::ImportError;
use super::tree::{ConfigTree, ConfigWord, ROOT, StatementId};

/// Results of the group expansion, for the import report.
#[derive(Debug, Default)]
pub(super) struct GroupExpansion {
    /// Groups that are applied but not defined in the file, each with the line that applies it.
    pub(super) undefined_groups: Vec<(u32, String)>,
    /// The group that was substituted for `${node}`.
    pub(super) group_substituted_for_node_variable: Option<String>,
    pub(super) applied_groups: Vec<StatementId>,
}

/// A configuration group, and its subtree that corresponds to the node being expanded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct GroupSubtree {
    group_node: StatementId,
    subtree_node: StatementId,
}

/// Adds inherited statements to the configuration at `root`. Only the top-level hierarchies named in `hierarchies`
/// are expanded recursively. Fails if an applied group is conditional (`when`).
pub(super) fn expand_groups(
    tree: &mut ConfigTree<'_>,
    root: StatementId,
    hierarchies: &[&str],
) -> Result<GroupExpansion, ImportError> {
    let mut expansion = GroupExpansion::default();
    let mut path = Vec::new();
    // A logical system has the same path inside a group as in the main configuration.
    let mut ancestor = Some(root);
    while let Some(id) = ancestor.filter(|id| *id != ROOT) {
        path.insert(0, tree.clone_word(id));
        ancestor = tree.parent(id);
    }
    let mut sources = Vec::new();
    if root != ROOT {
        sources = collect_applied_groups(tree, ROOT, &[], &mut expansion);
        for word in &path {
            sources = descend_group_subtrees(tree, &sources, word);
        }
    }
    inherit_group_statements_recursively(tree, root, &mut path, sources, Some(hierarchies), &mut expansion)?;
    match expansion.applied_groups.iter().find_map(|group| tree.find_active_path(*group, &["when"])) {
        Some(when) => {
            let help = "export with `show configuration | display inheritance`, and remove the group";
            Err(ImportError::new(
                tree.line(when),
                "conditional configuration groups (`when`) are not supported",
            )
            .with_help(help))
        }
        None => Ok(expansion),
    }
}

/// Adds inherited statements to `node`, and then recursively to its children.
fn inherit_group_statements_recursively<'t>(
    tree: &mut ConfigTree<'t>,
    node: StatementId,
    path: &mut Vec<ConfigWord<'t>>,
    outer_sources: Vec<GroupSubtree>,
    only_hierarchies: Option<&[&str]>,
    expansion: &mut GroupExpansion,
) -> Result<(), ImportError> {
    if outer_sources.is_empty() && tree.all_children(node).next().is_none() {
        return Ok(());
    }
    let mut sources = collect_applied_groups(tree, node, path, expansion);
    sources.extend(outer_sources);
    // A group may itself apply other groups.
    let mut next = 0;
    while let Some(source) = sources.get(next).copied() {
        let nested = collect_applied_groups(tree, source.subtree_node, path, expansion);
        let new = nested.into_iter().filter(|nested| !sources.contains(nested)).collect::<Vec<_>>();
        sources.splice(next + 1..next + 1, new);
        next += 1;
    }
    for except in tree.active_children_at(node, &["apply-groups-except"]) {
        let group = tree.find_active_path(ROOT, &["groups", tree.word(except)]);
        sources.retain(|source| Some(source.group_node) != group);
    }
    for source in &sources {
        let subtrees = tree.active_children(source.subtree_node).collect::<Vec<_>>();
        for subtree in subtrees {
            inherit_statement(tree, node, subtree)?;
        }
    }
    let patterns = sources.iter().map(|source| wildcard_children(tree, *source)).collect::<Vec<_>>();
    let children = tree.active_children(node).filter(|id| {
        only_hierarchies.is_none_or(|only_hierarchies| only_hierarchies.contains(&tree.word(*id)))
    });
    for child in children.collect::<Vec<_>>() {
        let word = tree.clone_word(child);
        let child_sources = sources
            .iter()
            .zip(&patterns)
            .flat_map(|(source, source_patterns)| matching_children(tree, *source, source_patterns, &word));
        let child_sources = child_sources.collect();
        path.push(word);
        inherit_group_statements_recursively(tree, child, path, child_sources, None, expansion)?;
        path.pop();
    }
    Ok(())
}

/// Copies the group's node `subtree` under `node`, unless an existing statement takes precedence. The caller
/// copies the children later.
fn inherit_statement(
    tree: &mut ConfigTree<'_>,
    node: StatementId,
    subtree: StatementId,
) -> Result<(), ImportError> {
    let word = tree.clone_word(subtree);
    if glob_pattern(&word).is_some() || word.starts_with("apply-groups") {
        return Ok(());
    }
    match tree.find_child(node, &word) {
        Some(existing) if !tree.is_inactive(existing) => return Ok(()),
        // An inactive statement is treated as absent.
        Some(existing) => tree.remove(existing),
        None => {}
    }
    if !tree.has_exclusive_child(node, tree.mutual_exclusion_group(subtree)) {
        tree.add_child(node, word, tree.line(subtree), tree.mutual_exclusion_group(subtree))?;
    }
    Ok(())
}

/// Returns the subtrees at `path` of the groups that `apply-groups` lists at `node`. Records applied and
/// missing groups in `expansion`.
fn collect_applied_groups(
    tree: &ConfigTree<'_>,
    node: StatementId,
    path: &[ConfigWord<'_>],
    expansion: &mut GroupExpansion,
) -> Vec<GroupSubtree> {
    let mut sources = Vec::new();
    for reference in tree.active_children_at(node, &["apply-groups"]) {
        let name = match tree.word(reference) {
            // Each node of a chassis cluster has its own group. Use the first.
            "${node}" => "node0",
            name => name,
        };
        let Some(group_node) = tree.find_active_path(ROOT, &["groups", name]) else {
            let missing = (tree.line(reference), name.to_owned());
            if !expansion.undefined_groups.contains(&missing) {
                expansion.undefined_groups.push(missing);
            }
            continue;
        };
        if tree.word(reference) != name {
            expansion.group_substituted_for_node_variable = Some(name.to_owned());
        }
        if !expansion.applied_groups.contains(&group_node) {
            expansion.applied_groups.push(group_node);
        }
        let mut subtrees = vec![GroupSubtree { group_node, subtree_node: group_node }];
        for word in path {
            subtrees = descend_group_subtrees(tree, &subtrees, word);
        }
        sources.extend(subtrees);
    }
    sources
}

/// Descends one level in each group, to the children that match `word`.
fn descend_group_subtrees(tree: &ConfigTree<'_>, sources: &[GroupSubtree], word: &str) -> Vec<GroupSubtree> {
    sources
        .iter()
        .flat_map(|source| matching_children(tree, *source, &wildcard_children(tree, *source), word))
        .collect()
}

/// Returns the children of a group's subtree that are wildcard patterns, such as `<*>`.
fn wildcard_children(tree: &ConfigTree<'_>, source: GroupSubtree) -> Vec<StatementId> {
    let is_pattern = |id: &StatementId| glob_pattern(tree.word(*id)).is_some();
    tree.active_children(source.subtree_node).filter(is_pattern).collect()
}

fn glob_pattern(word: &str) -> Option<&str> {
    word.strip_prefix('<')?.strip_suffix('>')
}

/// Returns the children of a group's subtree that match `word`: first the exact match, then matching
/// patterns.
fn matching_children(
    tree: &ConfigTree<'_>,
    source: GroupSubtree,
    patterns: &[StatementId],
    word: &str,
) -> Vec<GroupSubtree> {
    let exact = tree.find_active_path(source.subtree_node, &[word]);
    let is_match = |id: &StatementId| {
        glob_pattern(tree.word(*id)).is_some_and(|p| glob_matches(p.as_bytes(), word.as_bytes()))
    };
    let matching = patterns.iter().copied().filter(is_match);
    exact.into_iter().chain(matching).map(|subtree_node| GroupSubtree { subtree_node, ..source }).collect()
}

/// Returns true if `word` matches a glob pattern. Supports `*`, `?`, `[a-z]` and `[!a]`.
fn glob_matches(pattern: &[u8], word: &[u8]) -> bool {
    let (mut p, mut w) = (0, 0);
    // Backtracking position for the last `*`, as (pattern index, word index).
    let mut star = None;
    while w < word.len() {
        if pattern.get(p) == Some(&b'*') {
            p += 1;
            star = Some((p, w));
        } else if let Some(length) = match_glob_element(&pattern[p..], word[w]) {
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
fn match_glob_element(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [b'?', ..] => Some(1),
        [b'[', rest @ ..] => {
            let end = 1 + rest.iter().skip(1).position(|b| *b == b']')?;
            let (negated, set) = match &rest[..end] {
                [b'!' | b'^', set @ ..] => (true, set),
                set => (false, set),
            };
            let in_range = set.windows(3).any(|r| r[1] == b'-' && (r[0]..=r[2]).contains(&byte));
            ((in_range || set.contains(&byte)) != negated).then_some(end + 2)
        }
        [first, ..] if *first == byte => Some(1),
        _ => None,
    }
}
