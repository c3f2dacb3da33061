//! Tests that a member with a damaged or deleted Raft store reports the fault, does not affect the cluster,
//! and can rejoin under a new ID.

use std::path::{Path, PathBuf};

use tidegate_lab::lab::LabMember;

use crate::common::cluster::{apply_in_the_end, cluster, join_anew, numbered_policy, view, wait_whole};
use crate::common::eventually;

/// Returns the path of the member's Raft store.
fn store(member: LabMember<'_>) -> PathBuf {
    member.plan().cluster_dir.join("raft.redb")
}

/// Starts a member with an unusable store, and returns the error from its status or, if it exits, from its
/// log.
fn complaint(member: LabMember<'_>) -> String {
    member.spawn().unwrap();
    eventually(&format!("{} says what is wrong", member.name()), || {
        if member.has_ended() {
            return Some(member.log_tail());
        }
        let view = view(member).ok()?;
        let note = view["standing_note"].as_str()?;
        (view["standing"] == "store_failed").then(|| note.to_owned())
    })
}

/// Fails if a corrupt or truncated store is accepted, if the error suggests no fix, if the other members
/// cannot continue, or if the node cannot rejoin under a new ID.
#[lab_test]
fn a_damaged_store_is_told_and_its_node_comes_back_under_a_new_number() {
    let lab = cluster("damage", 3, false, |_| ());
    let text = numbered_policy(1);
    apply_in_the_end(lab.at(1), &text);
    wait_whole(&lab);
    let flip: fn(&Path) = |path| {
        let mut bytes = std::fs::read(path).unwrap();
        let marks: Vec<_> =
            bytes.windows(10).enumerate().filter(|(_, it)| it == b"# number 1").map(|(at, _)| at).collect();
        assert!(!marks.is_empty(), "the store does not hold the policy");
        for mark in marks {
            bytes[mark] ^= 1;
        }
        std::fs::write(path, bytes).unwrap();
    };
    let cut: fn(&Path) = |path| {
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.set_len(file.metadata().unwrap().len() / 2).unwrap();
    };
    let wipe: fn(&Path) = |path| std::fs::remove_file(path).unwrap();
    let member = lab.at(3);
    let kinds = [("flipped", flip, 4), ("cut", cut, 5), ("wiped", wipe, 6)];
    for (number, (what, damage, next_id)) in kinds.into_iter().enumerate() {
        member.kill().unwrap();
        damage(&store(member));
        let said = complaint(member);
        assert!(said.contains("join") || said.contains("cluster remove"), "{what}: no remedy in: {said}");
        apply_in_the_end(lab.at(1), &numbered_policy(10 + number));
        member.kill().unwrap();
        // Follow the advice in the message: remove the member, move its directory aside and use a new token.
        lab.at(1).must(&["cluster", "remove", member.name(), "--yes"]).unwrap();
        join_anew(&lab, member, next_id);
    }
}
