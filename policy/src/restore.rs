//! Plans how `policy restore` replaces a policy together with its address lists.
//!
//! A cluster changes the policy or one list at a time. A mixture of old and new parts could permit what both
//! deny, so exactly one step may change the verdict of any flow. Lists that the active rules do not use are
//! filled first. The others get temporary copies: an interim revision switches to the backup's rules with those
//! copies, and the final revision follows once the real lists have caught up.

use crate::parse::lists::ADDRESS_LISTS_MAX;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use tidegate_rules::TEMPORARY_LIST_PREFIX;
use toml::{Table, Value};

/// The first line of every interim revision.
pub const INTERIM_POLICY_HEADER: &str =
    "# An interim step of `tidegate policy restore`. If it stays active, restore again.\n";

/// The entries of an address list.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ListContents {
    pub prefixes: BTreeSet<IpNet>,
    /// The host names, each with its addresses if they are known.
    pub hosts: BTreeMap<String, Vec<IpAddr>>,
}

/// A policy text, which is empty if there is no policy, and lists by name.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PolicyAndLists {
    pub policy: String,
    pub lists: BTreeMap<String, ListContents>,
}

/// The limits on all address lists together.
#[derive(Clone, Copy)]
pub struct ListCapacity {
    pub total_prefixes_max: usize,
    /// The limit that also counts the temporary lists.
    pub prefixes_with_copies_max: usize,
    pub total_hosts_max: usize,
}

impl ListCapacity {
    /// Returns true if the daemon can store all of `lists` at once.
    pub fn can_store<'a>(&self, lists: impl Iterator<Item = (&'a String, &'a ListContents)> + Clone) -> bool {
        let permanent = lists.clone().filter(|(name, _)| !name.starts_with(TEMPORARY_LIST_PREFIX));
        permanent.map(|(_, list)| list.prefixes.len()).sum::<usize>() <= self.total_prefixes_max
            && lists.clone().map(|(_, list)| list.prefixes.len()).sum::<usize>()
                <= self.prefixes_with_copies_max
            && lists.map(|(_, list)| list.hosts.len()).sum::<usize>() <= self.total_hosts_max
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RestoreStep {
    ReplaceList(String, ListContents),
    /// Wait until the host names of these lists have addresses.
    AwaitHostNames(Vec<String>),
    ApplyInterim(String),
    /// Apply this policy without confirming it. It denies everything, but an unconfirmed policy keeps sessions.
    PauseTraffic(String),
    ApplyBackup,
}

/// Returns the steps that lead from `current` to `backup`. Fails if a policy is not valid TOML.
pub fn plan_restore(
    current: &PolicyAndLists,
    backup: &PolicyAndLists,
    is_same_policy: bool,
    capacity: ListCapacity,
) -> Result<Vec<RestoreStep>, toml::de::Error> {
    let mut planner = Planner {
        current,
        backup,
        capacity,
        active: current.policy.parse()?,
        target: backup.policy.parse()?,
    };
    let mut steps: Vec<RestoreStep> =
        planner.plan_without_pause(is_same_policy).unwrap_or_else(|| planner.plan_with_pause());
    steps.push(RestoreStep::ApplyBackup);
    // This includes the copies that an interrupted restore has left behind.
    let filled = steps.iter().filter_map(RestoreStep::replaced_list).map(|(name, _)| name);
    let temporary: BTreeSet<String> = filled
        .chain(current.lists.keys())
        .filter(|name| name.starts_with(TEMPORARY_LIST_PREFIX) && !backup.lists.contains_key(*name))
        .cloned()
        .collect();
    let stored = planner.lists_after(&steps).unwrap_or_default();
    let cleanup: Vec<RestoreStep> =
        temporary.iter().filter(|name| stored.contains_key(name)).map(empty_list).collect();
    Ok([steps, cleanup].concat())
}

impl RestoreStep {
    fn replaced_list(&self) -> Option<(&String, &ListContents)> {
        if let RestoreStep::ReplaceList(name, contents) = self { Some((name, contents)) } else { None }
    }
}

struct Planner<'a> {
    current: &'a PolicyAndLists,
    backup: &'a PolicyAndLists,
    capacity: ListCapacity,
    active: Table,
    target: Table,
}

impl Planner<'_> {
    /// Returns `None` if the old and the new entries do not fit into the cluster together.
    fn plan_without_pause(&mut self, is_same_policy: bool) -> Option<Vec<RestoreStep>> {
        let mut used: BTreeSet<String> = rule_addresses(&mut self.active).map(|name| name.clone()).collect();
        // A list cannot be declared beside an address set of the same name.
        let sets = self.active.get("address_set").and_then(Value::as_array).into_iter().flatten();
        used.extend(sets.filter_map(|set| Some(set.get("name")?.as_str()?.to_owned())));
        let (mut in_use, mut staged): (BTreeMap<_, _>, BTreeMap<_, _>) =
            self.changed_lists().partition(|(name, _)| used.contains(name));
        let needs_no_lookup = |name: &String| self.with_known_addresses(name).hosts.is_empty();
        if is_same_policy && in_use.len() == 1 && in_use.keys().all(needs_no_lookup) {
            // Replacing this list is the one step that changes verdicts.
            staged.append(&mut in_use);
        }
        let mut switched: Table = self.target.clone();
        let free_names = (1..)
            .map(|number: u32| format!("{TEMPORARY_LIST_PREFIX}{number}"))
            .filter(|name| !used.contains(name) && !self.backup.policy.contains(name));
        for (name, copy) in in_use.keys().zip(free_names) {
            declare_list(&mut switched, &copy, find_list(&self.target, name)?)?;
            rule_addresses(&mut switched).filter(|it| *it == name).for_each(|it| it.clone_from(&copy));
            staged.insert(copy, self.with_known_addresses(name));
        }
        // An interrupted restore may have stored host names that are not resolved yet.
        let unused = self.backup.lists.iter().filter(|(name, _)| !used.contains(*name));
        staged.extend(
            unused.filter(|(name, _)| !needs_no_lookup(name)).map(|(name, it)| (name.clone(), it.clone())),
        );

        // The daemon resolves host names only in declared lists.
        let base: Table =
            if self.current.policy.is_empty() { without_rules(&self.target) } else { self.active.clone() };
        let (mut declaring, mut needs_declaration) = (base, false);
        for (name, _) in staged.iter().filter(|(_, it)| !it.hosts.is_empty()) {
            let declaration: &Value = find_list(&switched, name)?;
            needs_declaration |= find_list(&self.active, name) != Some(declaration);
            declare_list(&mut declaring, name, declaration)?;
        }
        let mut steps: Vec<RestoreStep> = Vec::new();
        steps.extend(needs_declaration.then(|| RestoreStep::ApplyInterim(interim_text(&declaring))));
        steps.extend(fill_lists(staged));
        if !in_use.is_empty() {
            steps.push(RestoreStep::ApplyInterim(interim_text(&switched)));
            steps.extend(fill_lists(in_use));
        }
        self.lists_after(&steps).is_some().then_some(steps)
    }

    /// Replaces the lists while nothing is forwarded. Empties the lists that the backup lacks, if they do not fit.
    fn plan_with_pause(&self) -> Vec<RestoreStep> {
        let changed: BTreeMap<String, ListContents> = self.changed_lists().collect();
        let others =
            self.current.lists.iter().filter(|(name, it)| {
                !self.backup.lists.contains_key(*name) && **it != ListContents::default()
            });
        let mut steps = vec![RestoreStep::PauseTraffic(interim_text(&without_rules(&self.target)))];
        if !self.capacity.can_store(self.backup.lists.iter().chain(others.clone())) {
            steps.extend(others.map(|(name, _)| empty_list(name)));
        }
        steps.extend(changed.keys().map(empty_list));
        steps.extend(fill_lists(changed));
        steps
    }

    /// Returns the backup's lists that have other entries now.
    fn changed_lists(&self) -> impl Iterator<Item = (String, ListContents)> {
        let is_changed = |(name, wanted): &(&String, &ListContents)| match self.current.lists.get(*name) {
            Some(stored) => {
                stored.prefixes != wanted.prefixes || !stored.hosts.keys().eq(wanted.hosts.keys())
            }
            None => **wanted != ListContents::default(),
        };
        self.backup.lists.iter().filter(is_changed).map(|(name, contents)| (name.clone(), contents.clone()))
    }

    /// Returns a list of the backup, in which the host names that are already resolved are replaced by their
    /// addresses. A new lookup could give other addresses, or fail.
    fn with_known_addresses(&self, name: &str) -> ListContents {
        let ListContents { mut prefixes, mut hosts } = self.backup.lists[name].clone();
        for (host, addresses) in self.current.lists.get(name).into_iter().flat_map(|stored| &stored.hosts) {
            if !addresses.is_empty() && hosts.remove(host).is_some() {
                prefixes.extend(addresses.iter().copied().map(IpNet::from));
            }
        }
        ListContents { prefixes, hosts }
    }

    /// Returns the lists that have entries after `steps`, or `None` if a step exceeds the cluster's capacity.
    fn lists_after<'s>(&'s self, steps: &'s [RestoreStep]) -> Option<BTreeMap<&'s String, &'s ListContents>> {
        let mut lists: BTreeMap<&String, &ListContents> = self.current.lists.iter().collect();
        for (name, contents) in steps.iter().filter_map(RestoreStep::replaced_list) {
            lists.insert(name, contents);
            self.capacity.can_store(lists.iter().map(|(name, list)| (*name, *list))).then_some(())?;
        }
        lists.retain(|_, contents| **contents != ListContents::default());
        Some(lists)
    }
}

fn fill_lists(lists: BTreeMap<String, ListContents>) -> impl Iterator<Item = RestoreStep> {
    let with_hosts: Vec<String> =
        lists.iter().filter(|(_, it)| !it.hosts.is_empty()).map(|(name, _)| name.clone()).collect();
    let lookups = (!with_hosts.is_empty()).then_some(RestoreStep::AwaitHostNames(with_hosts));
    lists.into_iter().map(|(name, contents)| RestoreStep::ReplaceList(name, contents)).chain(lookups)
}

fn empty_list(name: impl Into<String>) -> RestoreStep {
    RestoreStep::ReplaceList(name.into(), ListContents::default())
}

fn interim_text(policy: &Table) -> String {
    format!("{INTERIM_POLICY_HEADER}{policy}")
}

fn without_rules(policy: &Table) -> Table {
    let mut policy: Table = policy.clone();
    policy.remove("rule");
    policy
}

/// Returns every entry of the rules' `source` and `destination`.
fn rule_addresses(policy: &mut Table) -> impl Iterator<Item = &mut String> {
    let rules = policy.get_mut("rule").and_then(Value::as_array_mut).into_iter().flatten();
    rules
        .filter_map(Value::as_table_mut)
        .flatten()
        .filter(|(key, _)| matches!(key.as_str(), "source" | "destination"))
        .flat_map(|(_, value)| match value {
            Value::Array(entries) => entries.as_mut_slice(),
            entry => std::slice::from_mut(entry),
        })
        .filter_map(|entry| if let Value::String(name) = entry { Some(name) } else { None })
}

fn has_name(table: &Value, name: &str) -> bool {
    table.get("name").and_then(Value::as_str) == Some(name)
}

fn find_list<'t>(policy: &'t Table, name: &str) -> Option<&'t Value> {
    policy.get("address_list")?.as_array()?.iter().find(|list| has_name(list, name))
}

/// Declares the list `name` with the settings of `template`. Returns `None` if the policy has too many lists.
fn declare_list(policy: &mut Table, name: &str, template: &Value) -> Option<()> {
    let mut declaration: Table = template.as_table()?.clone();
    declaration.insert("name".to_owned(), name.into());
    let lists = policy.entry("address_list").or_insert(Value::Array(Vec::new())).as_array_mut()?;
    lists.retain(|list| !has_name(list, name));
    lists.push(declaration.into());
    (lists.len() <= ADDRESS_LISTS_MAX).then_some(())
}
