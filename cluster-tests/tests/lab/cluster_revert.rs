//! Tests a pair whose only voter returns to an earlier state of its disk, and the recovery that `status` advises.

use std::time::Duration;

use tidegate_lab::lab::Routing;
use tidegate_lab::sys::{StopFlag, run};
use tidegate_lab::traffic::connect;
use tidegate_sync::raft::{RaftConfig, RaftLogStore, RaftMember, initial_snapshot};
use tidegate_sync_net::store::RaftStore;

use crate::common::cluster::{
    apply_policy, cluster_view, has_condition, numbered_policy, rejoin_as_new_member, wait_converged,
};
use crate::common::ha_pair::{active_node, make_active};
use crate::common::lists::{DENIED_TIMEOUT, list_blocks};
use crate::common::replication::{start_synced_cluster, wait_in_sync};
use crate::common::{TestLab, WAIT_TIMEOUT, sleep, wait_until};

/// The voter loses a block of the client's IPv4 address, and commits `blocks_while_alone` others before it meets its peer.
fn check_revert(name: &str, blocks_while_alone: usize) {
    let lab = start_synced_cluster(name, 2, |spec| spec.routing = Routing::Virtual);
    let (voter, learner, stop) = (lab.member(1), lab.member(2), StopFlag::default());
    let directory = voter.plan().cluster_dir.display().to_string();
    let snapshot = format!("{directory}.snapshot");
    voter.terminate().unwrap();
    run("cp", &["-a", &directory, &snapshot]).unwrap();
    voter.start(&stop).unwrap();
    wait_converged(&lab);
    wait_in_sync(&lab);
    let _server = lab.open_streams(lab.server_v4(7000), 1, Duration::from_secs(1));
    let is_client_blocked = || connect(&lab.client(), lab.server_v4(7000), DENIED_TIMEOUT).is_err();
    voter.json(&["--yes", "block", &lab.plan().client.ipv4]).unwrap();
    wait_converged(&lab);

    voter.terminate().unwrap();
    std::fs::remove_dir_all(&directory).unwrap();
    std::fs::rename(&snapshot, &directory).unwrap();
    if blocks_while_alone == 0 {
        voter.spawn().unwrap();
    } else {
        let applied_index = |member| cluster_view(member).unwrap()["applied_index"].as_u64().unwrap();
        let learners_index = applied_index(learner);
        learner.terminate().unwrap();
        voter.start(&stop).unwrap();
        wait_until("the voter forwards alone, without the block", || !is_client_blocked());
        for host in 1..=blocks_while_alone {
            voter.json(&["block", &format!("198.51.100.{host}")]).unwrap();
        }
        let policy = voter.run_checked(&["policy", "export"]).unwrap() + "\n# revision 2\n";
        apply_policy(voter, &policy, &[]).unwrap();
        assert!(applied_index(voter) > learners_index);
        learner.start(&stop).unwrap();
    }
    wait_until("status advises a recovery", || {
        voter.status().is_ok_and(|it| it.to_string().contains("run `tidegate cluster recover --force` there"))
    });
    if blocks_while_alone > 0 {
        wait_until("status names the changes of both", || {
            voter.status().unwrap().to_string().contains("each have changes")
        });
    }
    wait_in_sync(&lab);
    wait_until("the learner is active", || lab.members().all(|it| active_node(it) == Some(2)));
    wait_until("the learner names the fault", || has_condition(learner, "peer_lost_changes"));
    if blocks_while_alone > 0 {
        // A node that takes its policy for outdated gives up its groups after 10 s.
        sleep(Duration::from_secs(12));
        assert_eq!(active_node(learner), Some(2));
    }
    assert!(is_client_blocked());
    assert!(apply_policy(voter, &numbered_policy(1), &[]).is_err());
    voter.json(&["block", "192.0.2.1"]).unwrap();
    wait_until("both have all blocks", || {
        lab.members().all(|it| list_blocks(it).len() == blocks_while_alone + 2)
    });

    // The voter restarts alone. It forwards with all blocks, and commits nothing.
    lab.members().for_each(|member| assert_eq!(member.terminate().unwrap(), Some(0)));
    voter.spawn().unwrap();
    wait_until("the voter is active", || active_node(voter) == Some(1));
    assert!(is_client_blocked() && apply_policy(voter, &numbered_policy(1), &[]).is_err());
    assert!(voter.status().unwrap().to_string().contains("Keep this daemon running"));
    let streams = lab.open_streams(lab.server_v6(7001), 5, Duration::from_millis(100));
    learner.start(&stop).unwrap();
    wait_in_sync(&lab);
    recover_without_voter(&lab);
    make_active(&lab, 1);
    streams.wait_for_progress(WAIT_TIMEOUT).unwrap();
    assert!(is_client_blocked());
    wait_until("the new member has all blocks", || list_blocks(voter).len() == blocks_while_alone + 2);
}

fn recover_without_voter(lab: &TestLab) {
    lab.member(1).terminate().unwrap();
    wait_until("the learner has no quorum", || cluster_view(lab.member(2)).unwrap()["quorum"] == false);
    lab.member(2).json(&["--yes", "cluster", "recover", "--force"]).unwrap();
    rejoin_as_new_member(lab, lab.member(1), 3);
    wait_until("status is ok", || lab.members().all(|it| it.tidegate(&["status"]).unwrap().success));
}

/// Fails if the reverted voter keeps committing, or if the recovery loses a block or a connection.
#[lab_test]
fn reverted_voter_stops() {
    check_revert("revert", 0);
}

/// Fails if a longer log hides the loss, if the voter keeps its group, or if its own blocks are lost.
#[lab_test]
fn reverted_voter_stops_after_overtaking_its_peer() {
    check_revert("overtake", 3);
}

/// Fails if the voter stays stopped although its peer has been reverted too.
#[lab_test]
fn pair_continues_after_both_nodes_were_reverted() {
    let lab = start_synced_cluster("both", 2, |_| ());
    let directory = |node| lab.member(node).plan().cluster_dir.display().to_string();
    for node in [1, 2] {
        lab.member(node).terminate().unwrap();
        run("cp", &["-a", &directory(node), &(directory(node) + ".snapshot")]).unwrap();
        lab.member(node).start(&StopFlag::default()).unwrap();
        // A snapshot with an entry that is not applied yet may hold a lost change, so the voter would stay stopped.
        wait_converged(&lab);
        let applied_index = |node| cluster_view(lab.member(node)).unwrap()["applied_index"].take();
        wait_until("both have applied the election's entry", || applied_index(1) == applied_index(2));
    }
    apply_policy(lab.member(1), &numbered_policy(1), &[]).unwrap();
    for node in [1, 2] {
        lab.member(node).terminate().unwrap();
        std::fs::remove_dir_all(directory(node)).unwrap();
        std::fs::rename(directory(node) + ".snapshot", directory(node)).unwrap();
        lab.member(node).spawn().unwrap();
        wait_until("the voter is stopped until its peer is reverted", || {
            cluster_view(lab.member(1)).is_ok_and(|it| (it["standing"] == "store_failed") == (node == 1))
        });
    }
    wait_converged(&lab);
    apply_policy(lab.member(2), &numbered_policy(2), &[]).unwrap();
}

/// Changes the learner's state in a way that the Raft log does not show. Fails if `status` stays ok.
#[lab_test]
fn different_state_degrades_both_members() {
    let lab = start_synced_cluster("differ", 2, |_| ());
    let learner = lab.member(2);
    learner.json(&["block", "192.0.2.1"]).unwrap();
    wait_converged(&lab);
    learner.terminate().unwrap();
    let store = RaftStore::open_file(&learner.plan().cluster_dir.join("raft.redb")).unwrap();
    let mut raft = RaftMember::open(RaftConfig::new(tidegate_sync::cluster::NodeId(2), 0), store).unwrap();
    raft.drive().unwrap();
    let (mut state, term) = ((**raft.applied_cluster_state().unwrap()).clone(), raft.status().term);
    state.address_lists.blocked_prefixes = Default::default();
    // The snapshot gets the next index.
    state.applied_index -= 1;
    let mut store = raft.into_store();
    store.compact(&initial_snapshot(&state, term)).unwrap();
    store.close().unwrap();
    learner.start(&StopFlag::default()).unwrap();
    wait_until("both report the difference", || lab.members().all(|it| has_condition(it, "state_differs")));
    recover_without_voter(&lab);
}
