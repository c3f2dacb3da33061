//! Runs restore plans against a model of the daemon, and checks the verdicts after every step.

use crate::restore::{ListCapacity, ListContents, PolicyAndLists, RestoreStep, plan_restore};
use ipnet::IpNet;
use tidegate_rules::Action;

const CAPACITY: ListCapacity =
    ListCapacity { total_prefixes_max: 100, prefixes_with_copies_max: 100, total_hosts_max: 10 };

fn host(number: u8) -> IpNet {
    std::net::IpAddr::from([192, 0, 2, number]).into()
}

/// Builds a policy from pairs of a source and an action. Each bit of `members` puts one of four hosts into a list.
fn state(rules: &[(&str, &str)], members: [u8; 2]) -> PolicyAndLists {
    let mut state = PolicyAndLists {
        policy: "[[zone]]\nname = \"z\"\nservices = ['any']\n".to_owned(),
        ..Default::default()
    };
    for (source, action) in rules {
        state.policy += &format!(
            "[[rule]]\nname = \"r-{source}\"\nfrom = \"z\"\nto = \"z\"\nsource = \"{source}\"\n\
             destination = [\"any\"]\napplication = \"any\"\naction = \"{action}\"\n"
        );
        if let Some(index) = ["a", "b"].iter().position(|name| name == source) {
            state.policy += &format!("[[address_list]]\nname = \"{source}\"\n");
            let prefixes = (0..4).filter(|bit| members[index] >> bit & 1 == 1).map(host).collect();
            state.lists.insert(source.to_string(), ListContents { prefixes, ..Default::default() });
        }
    }
    state
}

fn permitted_hosts(state: &PolicyAndLists) -> Vec<u8> {
    if state.policy.is_empty() {
        return Vec::new();
    }
    let file = crate::check(&state.policy, "p").parsed_policy.expect(&state.policy);
    let is_permitted = |number: &u8| {
        let is_listed = |index: &u32| {
            let name = &*file.address_lists[*index as usize].name;
            state.lists.get(name).is_some_and(|list| list.prefixes.contains(&host(*number)))
        };
        file.rules
            .iter()
            .find(|rule| {
                rule.list_conditions[0].as_ref().is_none_or(|it| it.list_indices.iter().any(is_listed))
            })
            .is_some_and(|rule| rule.action == Action::Permit)
    };
    (0..4).filter(is_permitted).collect()
}

fn plan(current: &PolicyAndLists, backup: &PolicyAndLists, capacity: ListCapacity) -> Vec<RestoreStep> {
    plan_restore(current, backup, current.policy == backup.policy, capacity).unwrap()
}

/// Returns the state after each step, and asserts that the last one is the backup.
fn restore(current: &PolicyAndLists, backup: &PolicyAndLists, capacity: ListCapacity) -> Vec<PolicyAndLists> {
    let (mut state, mut states) = (current.clone(), Vec::new());
    for step in plan(current, backup, capacity) {
        match step {
            RestoreStep::ReplaceList(name, contents) => {
                state.lists.insert(name, contents);
            }
            RestoreStep::ApplyInterim(text) | RestoreStep::PauseTraffic(text) => state.policy = text,
            RestoreStep::ApplyBackup => state.policy = backup.policy.clone(),
            RestoreStep::AwaitHostNames(_) => {}
        }
        state.lists.retain(|_, list| !list.prefixes.is_empty());
        assert!(capacity.can_store(state.lists.iter()));
        states.push(state.clone());
    }
    assert_eq!(state.policy, backup.policy);
    assert!(
        backup.lists.iter().all(|(name, list)| state.lists.get(name).cloned().unwrap_or_default() == *list)
    );
    assert!(state.lists.keys().all(|name| name.len() == 1), "a temporary list remains");
    states
}

// Fails if any order of steps mixes old and new parts, also when a restore is interrupted and repeated.
#[test]
fn every_step_has_old_or_new_verdicts() {
    let policies: [&[(&str, &str)]; 4] = [
        &[("a", "deny"), ("b", "deny"), ("any", "permit")],
        &[("a", "permit"), ("b", "permit")],
        &[("a", "permit")],
        &[("b", "deny"), ("any", "permit")],
    ];
    let members = [[0b0011, 0b0100], [0b0110, 0b0001], [0b0011, 0]];
    let states: Vec<_> = policies.iter().flat_map(|rules| members.map(|it| state(rules, it))).collect();
    for current in states.iter().chain([&PolicyAndLists::default()]) {
        for backup in &states {
            let allowed = [current, backup].map(permitted_hosts);
            for interrupted in restore(current, backup, CAPACITY) {
                for state in restore(&interrupted, backup, CAPACITY).iter().chain([&interrupted]) {
                    assert!(allowed.contains(&permitted_hosts(state)), "{current:?}\n{backup:?}\n{state:?}");
                }
            }
        }
    }
}

// Fails if lists that leave no space for copies cannot be restored, or are replaced while traffic passes.
#[test]
fn full_lists_are_replaced_during_a_pause() {
    let current = state(&[("a", "deny"), ("any", "permit")], [0b0111, 0]);
    for backup in [state(&[("a", "permit")], [0b1110, 0]), state(&[("b", "permit")], [0, 0b1110])] {
        let states = restore(
            &current,
            &backup,
            ListCapacity { total_prefixes_max: 4, prefixes_with_copies_max: 4, ..CAPACITY },
        );
        assert!(states[..states.len() - 1].iter().all(|state| permitted_hosts(state).is_empty()));
    }
}

#[test]
fn room_for_copies_avoids_the_pause() {
    let rules = [("a", "permit"), ("b", "permit")];
    let [current, backup] = [[0b0011, 0b0101], [0b1001, 0b0011]].map(|lists| state(&rules, lists));
    let capacity = ListCapacity { total_prefixes_max: 4, prefixes_with_copies_max: 8, ..CAPACITY };
    assert!(restore(&current, &backup, capacity).iter().all(|state| !permitted_hosts(state).is_empty()));
}

// Fails if a deny rule becomes active before the host names in its list have addresses.
#[test]
fn host_names_resolve_before_rules_use_them() {
    use RestoreStep::*;
    let mut backup = state(&[("a", "deny"), ("any", "permit")], [1, 0]);
    assert!(matches!(plan(&Default::default(), &backup, CAPACITY)[..], [ReplaceList(..), ApplyBackup]));
    backup.lists.get_mut("a").unwrap().hosts.insert("bad.example".to_owned(), Vec::new());
    let steps = plan(&Default::default(), &backup, CAPACITY);
    assert!(
        matches!(steps[..], [ApplyInterim(_), ReplaceList(..), AwaitHostNames(_), ApplyBackup]),
        "{steps:?}"
    );
}
