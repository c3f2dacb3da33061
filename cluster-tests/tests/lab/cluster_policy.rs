//! Tests that an acknowledged policy revision survives any member failure.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidegate_lab::sys::Stop;

use crate::common::cluster::{
    apply, apply_in_the_end, cluster, history, leader, length, numbered_policy, sha256, view, wait_leader,
    wait_whole,
};
use crate::common::{PATIENCE, TestLab, eventually, now, pause};

/// Delay between two leader kills.
const BETWEEN_KILLS: Duration = Duration::from_secs(2);

/// Fails if, after leaders or all members are killed, an acknowledged revision is missing, renumbered or
/// altered on any node, or if the engines do not enforce the newest one.
#[lab_test]
fn every_acknowledged_revision_survives_the_death_of_leaders_and_of_all_at_once() {
    let lab = cluster("kills", 3, false, |_| ());
    let (applies, kills) = (length(100, 1_000), length(3, 30));
    let (enough, killed) = (AtomicBool::new(false), AtomicBool::new(false));
    let acknowledged = std::thread::scope(|scope| {
        let applying = scope.spawn(|| apply_in_turn(&lab, applies, &killed));
        let killing = scope.spawn(|| kill_leaders(&lab, kills, &enough));
        let deaths = killing.join();
        killed.store(true, Ordering::SeqCst);
        assert!(deaths.expect("the killer's own trouble is above") >= kills);
        applying.join().expect("the trouble of whoever applies is above")
    });
    assert!(acknowledged.len() >= applies);
    wait_whole(&lab);
    check(&lab, &acknowledged);

    for member in lab.members() {
        member.kill().unwrap();
    }
    lab.start_all(&Stop::default()).unwrap();
    wait_whole(&lab);
    check(&lab, &acknowledged);
    let text = numbered_policy(usize::MAX);
    assert!(apply_in_the_end(lab.at(2), &text) > *acknowledged.last_key_value().unwrap().0);
}

/// Applies numbered policies through the nodes in turn, at least `applies` times and until `killed` is set.
/// Returns the SHA-256 of each acknowledged revision.
fn apply_in_turn(lab: &TestLab, applies: usize, killed: &AtomicBool) -> BTreeMap<u32, String> {
    let mut acknowledged = BTreeMap::new();
    let mut number = 0;
    while number < applies || !killed.load(Ordering::SeqCst) {
        let text = numbered_policy(number);
        let revision = apply_somewhere(lab, number, &text);
        let newest = acknowledged.last_key_value().map_or(0, |(newest, _)| *newest);
        assert!(revision > newest, "revision {revision} was acknowledged after {newest}");
        acknowledged.insert(revision, sha256(&text));
        number += 1;
    }
    acknowledged
}

/// Applies a policy through the node selected by `turn`, moving on to the next node after each failure.
fn apply_somewhere(lab: &TestLab, turn: usize, text: &str) -> u32 {
    let start = now();
    let mut refusals = Vec::new();
    for node in (0..3).cycle().skip(turn % 3) {
        match apply(lab.at(node + 1), text, &[]) {
            Ok(revision) => return revision,
            Err(refused) => refusals.push(refused),
        }
        let last = refusals.last();
        assert!(start.elapsed() < PATIENCE, "nobody applies number {turn} for {PATIENCE:?}: {last:?}");
        pause(Duration::from_millis(50));
    }
    unreachable!("an endless iterator has ended")
}

/// Kills and restarts the current Raft leader up to `kills` times, and returns the number of kills.
fn kill_leaders(lab: &TestLab, kills: usize, enough: &AtomicBool) -> usize {
    let mut killed = 0;
    while killed < kills && !enough.load(Ordering::SeqCst) {
        pause(BETWEEN_KILLS);
        let Some(leader) = leader(lab) else { continue };
        lab.at(leader).kill().unwrap();
        killed += 1;
        pause(BETWEEN_KILLS / 4);
        lab.at(leader).start(&Stop::default()).unwrap();
    }
    killed
}

/// Asserts that all nodes have the same history, that it includes every acknowledged revision, and that the
/// engines enforce its last entry.
fn check(lab: &TestLab, acknowledged: &BTreeMap<u32, String>) {
    let histories: Vec<_> = lab.members().map(|member| history(member).unwrap()).collect();
    assert!(histories.windows(2).all(|pair| pair[0] == pair[1]), "histories differ: {histories:#?}");
    let history = &histories[0];
    assert!(
        history.windows(2).all(|pair| pair[0].number + 1 == pair[1].number),
        "not in order: {history:#?}"
    );
    for (number, sha256) in acknowledged {
        let found = history.iter().find(|revision| revision.number == *number);
        assert_eq!(found.map(|revision| &revision.sha256), Some(sha256), "revision {number}");
    }
    let newest = history.last().expect("there is a policy");
    for member in lab.members() {
        let policy = view(member).unwrap()["policy"].clone();
        assert_eq!(policy["enforced_revision"], newest.number, "{} enforces {policy}", member.name());
        assert_eq!(policy["enforced_sha256"], newest.sha256.as_str(), "{} enforces {policy}", member.name());
    }
}

/// Fails if:
///
/// - two concurrent changes based on the same revision both succeed
/// - applying the same text again creates a revision
/// - rollback, diff, show or export returns the wrong revision
/// - applying a stale export undoes later changes
/// - a misspelt name in a group removes its addresses from every node
#[lab_test]
fn policy_verbs_answer_for_the_cluster_on_any_node() {
    let lab = cluster("verbs", 3, false, |_| ());
    let texts: Vec<_> = (1..=3).map(numbered_policy).collect();
    let first = apply_in_the_end(lab.at(1), &texts[0]);
    assert_eq!(apply(lab.at(2), &texts[0], &[]).unwrap(), first, "the same text is no new revision");

    let path = lab.at(3).file("other.toml", &texts[1]).unwrap().display().to_string();
    let dry = lab.at(3).json(&["policy", "apply", &path, "--dry-run"]).unwrap();
    assert!(dry["diff"].as_str().unwrap().contains("+# number 2"), "{dry}");
    assert_eq!(history(lab.at(1)).unwrap().last().unwrap().number, first, "a dry run changed something");

    let second = apply(lab.at(3), &texts[1], &[]).unwrap();
    assert_eq!(second, first + 1);
    // Of two changes based on the same revision, one must be committed and the other rejected as stale.
    let racing: Vec<_> = std::thread::scope(|scope| {
        let at = |node, text: &str| apply(lab.at(node), text, &["--base", &second.to_string()]);
        let racers = [
            scope.spawn(move || at(1, &numbered_policy(10))),
            scope.spawn(move || at(2, &numbered_policy(20))),
        ];
        racers.into_iter().map(|racer| racer.join().unwrap()).collect()
    });
    let (won, lost): (Vec<_>, Vec<_>) = racing.iter().partition(|result| result.is_ok());
    assert_eq!((won.len(), lost.len()), (1, 1), "{racing:?}");
    let lost = lost[0].as_ref().unwrap_err();
    assert!(
        lost.said.contains("someone else changed the policy") && lost.said.contains(&second.to_string()),
        "{lost:?}"
    );

    let exported = lab.at(2).must(&["policy", "export"]).unwrap();
    let number = exported.lines().find(|line| line.starts_with("# number")).unwrap();
    assert_eq!(number, if racing[0].is_ok() { "# number 10" } else { "# number 20" });
    let diff = lab.at(1).must(&["policy", "diff", &second.to_string()]).unwrap();
    assert!(diff.contains("number 2") && diff.contains(number), "{diff}");
    let rolled = lab.at(2).json(&["policy", "rollback", &first.to_string(), "--yes"]).unwrap();
    assert_eq!(rolled["revision"], second + 2, "{rolled}");
    let shown = lab.at(1).json(&["policy", "show"]).unwrap();
    assert_eq!(shown["sha256"], sha256(&texts[0]).as_str(), "{shown}");
    let exported = lab.at(3).must(&["policy", "export"]).unwrap();
    let (origin, text) = exported.split_once('\n').unwrap();
    assert_eq!(text, texts[0]);
    assert!(origin.starts_with('#') && origin.contains(&format!("revision {}", second + 2)), "{origin}");

    assert_eq!(
        apply(lab.at(1), &exported, &[]).unwrap(),
        second + 2,
        "what was only exported changes nothing"
    );
    let theirs = apply(lab.at(2), &texts[1], &[]).unwrap();
    let path = lab.at(1).file("mine.toml", &format!("{exported}# mine\n")).unwrap().display().to_string();
    for flags in [&[][..], &["--dry-run"]] {
        let stale = lab.at(1).tidegate(&[&["policy", "apply", &path][..], flags].concat()).unwrap();
        assert_eq!(stale.code, Some(4), "{}", stale.stderr);
        assert!(stale.stderr.contains(&format!("policy diff {} {theirs}", second + 2)), "{}", stale.stderr);
    }
    let meant = lab.at(1).json(&["policy", "apply", &path, "--base", &theirs.to_string()]).unwrap();
    let diff = meant["diff"].as_str().unwrap();
    assert!(diff.contains("-# number 2") && diff.contains("+# mine"), "{diff}");

    let group = "[[group]]\nid = 1\naddresses = { insde = \"10.81.2.254\" }\n";
    let slip = apply(lab.at(1), &format!("{}{group}", texts[1]), &[]).unwrap_err();
    assert_eq!(slip.code, Some(4), "{slip:?}");
    assert!(slip.said.contains("did you mean `inside`?"), "{slip:?}");
    apply(lab.at(1), &format!("{}{group}", texts[1]), &["--yes"]).expect("the port comes later");

    let reload = lab.at(1).tidegate(&["policy", "reload"]).unwrap();
    assert_eq!(reload.code, Some(1), "{}", reload.stderr);
    assert!(reload.stderr.contains("policy apply"), "{}", reload.stderr);
    let bad = apply(lab.at(1), "[[rule]]\nname = 7\n", &[]).unwrap_err();
    assert_eq!(bad.code, Some(2), "{bad:?}");
}

/// Fails if a leader that shuts down gracefully does not hand over leadership, so that the others must wait
/// for an election.
#[lab_test]
fn a_leader_that_ends_in_order_hands_over() {
    let lab = cluster("handover", 3, false, |_| ());
    let leader_then = wait_leader(&lab);
    assert_eq!(lab.at(leader_then).terminate().unwrap(), Some(0));
    let other = lab.members().find(|member| member.number() != leader_then).unwrap();
    assert_ne!(eventually("another leader", || leader(&lab)), leader_then);
    apply_in_the_end(other, &numbered_policy(1));
    lab.at(leader_then).start(&Stop::default()).unwrap();
    wait_whole(&lab);
}
