//! Tests that an acknowledged policy revision survives any member failure.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tidegate_lab::sys::StopFlag;

use crate::common::cluster::{
    apply_policy, apply_policy_with_retry, cluster_view, numbered_policy, policy_history, raft_leader,
    sha256, short_or_soak, start_cluster, wait_converged, wait_leader,
};
use crate::common::{TestLab, WAIT_TIMEOUT, now, sleep, wait_for};

/// Delay between two leader kills.
const KILL_INTERVAL: Duration = Duration::from_secs(2);

/// Fails if, after leaders or all members are killed, an acknowledged revision is missing, renumbered or
/// altered on any node, or if the engines do not enforce the newest one.
#[lab_test]
fn acknowledged_revisions_survive_leader_and_total_failure() {
    let lab = start_cluster("kills", 3, false, |_| ());
    let (applies, kills) = (short_or_soak(100, 1_000), short_or_soak(3, 30));
    let kills_done = AtomicBool::new(false);
    let acknowledged = std::thread::scope(|scope| {
        let apply_thread = scope.spawn(|| apply_round_robin(&lab, applies, &kills_done));
        let kill_thread = scope.spawn(|| kill_leaders(&lab, kills));
        let kill_result = kill_thread.join();
        kills_done.store(true, Ordering::SeqCst);
        assert!(kill_result.expect("the killer's own trouble is above") >= kills);
        apply_thread.join().expect("the trouble of whoever applies is above")
    });
    assert!(acknowledged.len() >= applies);
    wait_converged(&lab);
    assert_histories_agree(&lab, &acknowledged);

    for member in lab.members() {
        member.kill().unwrap();
    }
    lab.start_all(&StopFlag::default()).unwrap();
    wait_converged(&lab);
    assert_histories_agree(&lab, &acknowledged);
    let text = numbered_policy(usize::MAX);
    assert!(apply_policy_with_retry(lab.member(2), &text) > *acknowledged.last_key_value().unwrap().0);
}

/// Applies numbered policies through the nodes in turn, at least `applies` times and until `kills_done` is set.
/// Returns the SHA-256 of each acknowledged revision.
fn apply_round_robin(lab: &TestLab, applies: usize, kills_done: &AtomicBool) -> BTreeMap<u32, String> {
    let mut acknowledged = BTreeMap::new();
    let mut number = 0;
    while number < applies || !kills_done.load(Ordering::SeqCst) {
        let text = numbered_policy(number);
        let revision = apply_via_any_node(lab, number, &text);
        let newest = acknowledged.last_key_value().map_or(0, |(newest, _)| *newest);
        assert!(revision > newest, "revision {revision} was acknowledged after {newest}");
        acknowledged.insert(revision, sha256(&text));
        number += 1;
    }
    acknowledged
}

/// Applies a policy through the node selected by `round`, moving on to the next node after each failure.
fn apply_via_any_node(lab: &TestLab, round: usize, text: &str) -> u32 {
    let start = now();
    let mut refusals = Vec::new();
    for node in (0..3).cycle().skip(round % 3) {
        match apply_policy(lab.member(node + 1), text, &[]) {
            Ok(revision) => return revision,
            Err(refused) => refusals.push(refused),
        }
        let last = refusals.last();
        assert!(
            start.elapsed() < WAIT_TIMEOUT,
            "nobody applies number {round} for {WAIT_TIMEOUT:?}: {last:?}"
        );
        sleep(Duration::from_millis(50));
    }
    unreachable!("an endless iterator has ended")
}

/// Kills and restarts the current Raft leader up to `kills` times, and returns the number of kills.
fn kill_leaders(lab: &TestLab, kills: usize) -> usize {
    let mut kill_count = 0;
    while kill_count < kills {
        sleep(KILL_INTERVAL);
        let Some(leader) = raft_leader(lab) else { continue };
        lab.member(leader).kill().unwrap();
        kill_count += 1;
        sleep(KILL_INTERVAL / 4);
        lab.member(leader).start(&StopFlag::default()).unwrap();
    }
    kill_count
}

/// Asserts that all nodes have the same history, that it includes every acknowledged revision, and that the
/// engines enforce its last entry.
fn assert_histories_agree(lab: &TestLab, acknowledged: &BTreeMap<u32, String>) {
    let histories: Vec<_> = lab.members().map(|member| policy_history(member).unwrap()).collect();
    assert!(histories.windows(2).all(|pair| pair[0] == pair[1]), "histories differ: {histories:#?}");
    let history = &histories[0];
    assert!(
        history.windows(2).all(|pair| pair[0].revision + 1 == pair[1].revision),
        "not in order: {history:#?}"
    );
    for (number, sha256) in acknowledged {
        let found = history.iter().find(|revision| revision.revision == *number);
        assert_eq!(found.map(|revision| &revision.sha256), Some(sha256), "revision {number}");
    }
    let newest = history.last().expect("there is a policy");
    for member in lab.members() {
        let policy = cluster_view(member).unwrap()["policy"].clone();
        assert_eq!(policy["enforced_revision"], newest.revision, "{} enforces {policy}", member.name());
        assert_eq!(policy["enforced_sha256"], newest.sha256.as_str(), "{} enforces {policy}", member.name());
    }
}

/// Fails if a leader that shuts down gracefully does not hand over leadership, so that the others must wait
/// for an election.
#[lab_test]
fn graceful_shutdown_transfers_leadership() {
    let lab = start_cluster("handover", 3, false, |_| ());
    let old_leader = wait_leader(&lab);
    assert_eq!(lab.member(old_leader).terminate().unwrap(), Some(0));
    let other = lab.members().find(|member| member.number() != old_leader).unwrap();
    assert_ne!(wait_for("another leader", || raft_leader(&lab)), old_leader);
    apply_policy_with_retry(other, &numbered_policy(1));
    lab.member(old_leader).start(&StopFlag::default()).unwrap();
    wait_converged(&lab);
}

mod smoke {
    use super::*;

    /// Fails if:
    ///
    /// - two concurrent changes based on the same revision both succeed
    /// - applying the same text again creates a revision
    /// - rollback, diff, show or export returns the wrong revision
    /// - applying a stale export undoes later changes
    /// - a misspelt name in a group removes its addresses from every node
    #[lab_test]
    fn policy_commands_act_cluster_wide_from_any_node() {
        let lab = start_cluster("verbs", 3, false, |_| ());
        let texts: Vec<_> = (1..=3).map(numbered_policy).collect();
        let first_revision = apply_policy_with_retry(lab.member(1), &texts[0]);
        assert_eq!(
            apply_policy(lab.member(2), &texts[0], &[]).unwrap(),
            first_revision,
            "the same text is no new revision"
        );

        let path = lab.member(3).write_file("other.toml", &texts[1]).unwrap().display().to_string();
        let dry_run = lab.member(3).json(&["policy", "apply", &path, "--dry-run"]).unwrap();
        assert!(dry_run["diff"].as_str().unwrap().contains("+# number 2"), "{dry_run}");
        assert_eq!(
            policy_history(lab.member(1)).unwrap().last().unwrap().revision,
            first_revision,
            "a dry run changed something"
        );

        let second_revision = apply_policy(lab.member(3), &texts[1], &[]).unwrap();
        assert_eq!(second_revision, first_revision + 1);
        // Of two changes based on the same revision, one must be committed and the other rejected as stale.
        let results: Vec<_> = std::thread::scope(|scope| {
            let apply_on_base = |node, text: &str| {
                apply_policy(lab.member(node), text, &["--base", &second_revision.to_string()])
            };
            let racers = [
                scope.spawn(move || apply_on_base(1, &numbered_policy(10))),
                scope.spawn(move || apply_on_base(2, &numbered_policy(20))),
            ];
            racers.into_iter().map(|racer| racer.join().unwrap()).collect()
        });
        let (won, lost): (Vec<_>, Vec<_>) = results.iter().partition(|result| result.is_ok());
        assert_eq!((won.len(), lost.len()), (1, 1), "{results:?}");
        let lost = lost[0].as_ref().unwrap_err();
        assert!(
            lost.stderr.contains("someone else changed the policy")
                && lost.stderr.contains(&second_revision.to_string()),
            "{lost:?}"
        );

        let exported = lab.member(2).run_checked(&["policy", "export"]).unwrap();
        let number = exported.lines().find(|line| line.starts_with("# number")).unwrap();
        assert_eq!(number, if results[0].is_ok() { "# number 10" } else { "# number 20" });
        let diff = lab.member(1).run_checked(&["policy", "diff", &second_revision.to_string()]).unwrap();
        assert!(diff.contains("number 2") && diff.contains(number), "{diff}");
        let rollback =
            lab.member(2).json(&["policy", "rollback", &first_revision.to_string(), "--yes"]).unwrap();
        assert_eq!(rollback["revision"], second_revision + 2, "{rollback}");
        let shown = lab.member(1).json(&["policy", "show"]).unwrap();
        assert_eq!(shown["sha256"], sha256(&texts[0]).as_str(), "{shown}");
        let exported = lab.member(3).run_checked(&["policy", "export"]).unwrap();
        let (origin, text) = exported.split_once('\n').unwrap();
        assert_eq!(text, texts[0]);
        // Fails if `--no-header` leaves the line that makes `policy apply` refuse an older backup.
        assert_eq!(lab.member(3).run_checked(&["policy", "export", "--no-header"]).unwrap(), texts[0]);
        // Fails if `--exit-code` ignores a difference, counts the header as one, or hides an invalid file.
        for (file_text, code) in [(exported.as_str(), 0), (&texts[1][..], 1), ("nonsense", 2)] {
            let path = lab.member(3).write_file("compared.toml", file_text).unwrap().display().to_string();
            let compared = lab.member(3).tidegate(&["policy", "diff", "--exit-code", &path]).unwrap();
            assert_eq!(compared.code, Some(code), "{}{}", compared.stdout, compared.stderr);
        }
        assert!(
            origin.starts_with('#') && origin.contains(&format!("revision {}", second_revision + 2)),
            "{origin}"
        );

        assert_eq!(
            apply_policy(lab.member(1), &exported, &[]).unwrap(),
            second_revision + 2,
            "what was only exported changes nothing"
        );
        let concurrent_revision = apply_policy(lab.member(2), &texts[1], &[]).unwrap();
        let path = lab
            .member(1)
            .write_file("mine.toml", &format!("{exported}# mine\n"))
            .unwrap()
            .display()
            .to_string();
        for flags in [&[][..], &["--dry-run"]] {
            let stale = lab.member(1).tidegate(&[&["policy", "apply", &path][..], flags].concat()).unwrap();
            assert_eq!(stale.code, Some(4), "{}", stale.stderr);
            assert!(
                stale.stderr.contains(&format!("policy diff {} {concurrent_revision}", second_revision + 2)),
                "{}",
                stale.stderr
            );
        }
        let rebased = lab
            .member(1)
            .json(&["policy", "apply", &path, "--base", &concurrent_revision.to_string()])
            .unwrap();
        let diff = rebased["diff"].as_str().unwrap();
        assert!(diff.contains("-# number 2") && diff.contains("+# mine"), "{diff}");

        let group = "[[group]]\nid = 1\naddresses = { insde = \"10.81.2.254\" }\n";
        let typo_error = apply_policy(lab.member(1), &format!("{}{group}", texts[1]), &[]).unwrap_err();
        assert_eq!(typo_error.code, Some(4), "{typo_error:?}");
        assert!(typo_error.stderr.contains("did you mean `inside`?"), "{typo_error:?}");
        apply_policy(lab.member(1), &format!("{}{group}", texts[1]), &["--yes"])
            .expect("the port comes later");

        let reload = lab.member(1).tidegate(&["policy", "reload"]).unwrap();
        assert_eq!(reload.code, Some(1), "{}", reload.stderr);
        assert!(reload.stderr.contains("policy apply"), "{}", reload.stderr);
        let invalid_error = apply_policy(lab.member(1), "[[rule]]\nname = 7\n", &[]).unwrap_err();
        assert_eq!(invalid_error.code, Some(2), "{invalid_error:?}");
    }
}
