//! Tests on-disk data from an older release, and clusters with members of two releases.

use std::fs;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use raft::{GetEntriesContext, Storage as _};
use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, WITNESS};
use tidegate_lab::sys::{Stop, find_binary, run_in};
use tidegate_lab::traffic::Streams;
use tidegate_sync::cluster::Proposal;
use tidegate_sync::codec;
use tidegate_sync::format::Format;
use tidegate_sync::raft::state_of;
use tidegate_sync_net::store::RaftStore;

use crate::common::cluster::{
    apply, apply_in_the_end, history, numbered_policy, view, wait_enforced, wait_whole,
};
use crate::common::load::TCP_PORT;
use crate::common::repl::wait_in_sync;
use crate::common::{PATIENCE, TestLab, eventually, lab, until};

/// Member directories written by release 0.1.0: two nodes and a witness in the cluster `rel`, three revisions
/// and a join token. The keys belong only to that test cluster.
const FORMAT_0: &[u8] = include_bytes!("../data/format-0.tar.gz");

/// Returns a policy that needs the newest cluster format.
fn newer_policy() -> String {
    format!("{DEFAULT_POLICY}\n[[address_list]]\nname = \"none\"\n")
}

fn unpack(to: &Path) {
    let mut tar =
        Command::new("tar").args(["-xzf", "-", "-C"]).arg(to).stdin(Stdio::piped()).spawn().unwrap();
    tar.stdin.take().unwrap().write_all(FORMAT_0).unwrap();
    assert!(tar.wait().unwrap().success());
}

fn format(member: LabMember<'_>) -> Option<u64> {
    view(member).ok()?["format"].as_u64()
}

fn wait_newest_format(member: LabMember<'_>) {
    until("the newest format", || format(member) == Some(Format::NEWEST.0.into()));
}

/// Routes all traffic through `node`, and opens connections that verify every echoed byte.
fn streams(lab: &TestLab, node: u32) -> Streams {
    lab.route_via(node).unwrap();
    let address = lab.server_v4(TCP_PORT);
    lab.streams(address, 5, Duration::from_millis(4))
}

/// Fails if a member cannot read the data of release 0.1.0, loses part of it, or starts writing a format that
/// other members may not support.
#[lab_test]
fn what_the_first_release_wrote_is_whole_and_forwards() {
    let lab = lab("format0", |spec| {
        (spec.nodes, spec.witness, spec.clustered, spec.capacity) = (2, true, false, 10_000);
    });
    let left = lab.plan().dir.join("left");
    fs::create_dir(&left).unwrap();
    unpack(&left);
    let tidegate = find_binary("tidegate", "TIDEGATE_BIN").unwrap().display().to_string();
    // The witness is not started, because its certificate will eventually expire and a witness can renew it
    // only while running.
    for member in lab.members() {
        member.terminate().unwrap();
        let _ = fs::remove_dir_all(&member.plan().cluster_dir);
        fs::rename(left.join(member.name()).join("cluster"), &member.plan().cluster_dir).unwrap();
        if member.number() != WITNESS {
            let config = member.plan().config.display().to_string();
            let done = run_in(Some(&member.netns()), &tidegate, &["cluster", "reissue", "--config", &config])
                .unwrap();
            assert!(done.success, "{}", done.stderr);
        }
    }
    let nodes = [lab.at(1), lab.at(2)];
    nodes.iter().for_each(|node| node.spawn().unwrap());
    nodes.iter().for_each(|node| node.wait_ready(&Stop::default()).unwrap());
    for node in nodes {
        let seen = eventually("a quorum", || view(node).ok().filter(|view| view["quorum"] == true));
        let names: Vec<_> = seen["members"].as_array().unwrap().iter().map(|m| m["node"].clone()).collect();
        assert_eq!(
            (seen["cluster"].as_str(), names),
            (Some("rel"), ["node1", "node2", "witness"].map(Into::into).into())
        );
        assert_eq!(
            (seen["policy"]["enforced_revision"].as_u64(), seen["format"].as_u64()),
            (Some(3), Some(0))
        );
        let revisions = eventually("the newest history", || history(node).ok());
        let standing: Vec<_> = revisions.iter().map(|r| (r.number, r.standing.as_str())).collect();
        assert_eq!(standing, [(1, "confirmed"), (2, "confirmed"), (3, "confirmed")]);
        assert_eq!(revisions[0].sha256, revisions[2].sha256);
    }
    assert_eq!(lab.at(1).json(&["cluster", "token", "list"]).unwrap()["tokens"].as_array().unwrap().len(), 3);
    wait_in_sync(&lab);
    streams(&lab, 1).go_on(PATIENCE).unwrap();

    // The change must be refused, because the formats that the absent witness supports are unknown.
    let refused = apply(lab.at(2), &newer_policy(), &[]).unwrap_err();
    assert!(refused.code == Some(4) && refused.said.contains("witness"), "{refused:?}");
    lab.at(2).must(&["cluster", "remove", "witness", "--yes"]).unwrap();
    for node in nodes {
        wait_newest_format(node);
    }
    apply(lab.at(2), &newer_policy(), &[]).unwrap();
    // The Raft logs now contain entries in both formats.
    for node in nodes {
        node.terminate().unwrap();
        node.start(&Stop::default()).unwrap();
        wait_enforced(node, &newer_policy());
    }
}

/// Fails if this release encodes format 0 differently from the older one. In a mixed cluster, the members'
/// states would differ or the older member could not read the data.
#[lab_test]
fn format_0_is_written_as_the_first_release_did() {
    let left = std::env::temp_dir().join(format!("tg-format0-{}", std::process::id()));
    fs::create_dir(&left).unwrap();
    unpack(&left);
    for name in ["node1", "node2", "witness"] {
        let store = RaftStore::open_file(&left.join(name).join("cluster/raft.redb")).unwrap();
        let snapshot = store.snapshot(0, 0).unwrap();
        // The state follows an eight-byte checksum.
        let state = state_of(&snapshot).unwrap();
        assert!(state.to_bytes() == snapshot.data[8..], "the state of {name}");
        let (first, last) = (store.first_index().unwrap(), store.last_index().unwrap());
        let entries = store.entries(first, last + 1, None, GetEntriesContext::empty(false)).unwrap();
        assert!(entries.len() > 3, "{name} has {} entries", entries.len());
        for entry in entries {
            let bytes = if entry.context.is_empty() { entry.data } else { entry.context };
            if !bytes.is_empty() {
                let proposal: Proposal = codec::decode::<_, { 1 << 20 }>(&bytes).unwrap();
                assert!(codec::encode(&proposal) == bytes, "entry {} of {name}", entry.index);
            }
        }
    }
    fs::remove_dir_all(&left).unwrap();
}

/// Kills each node in turn and asserts that connections continue through the other. Restarts the node with
/// the binary that `build` returns.
fn outlive_each(lab: &TestLab, build: impl Fn(u32) -> PathBuf) {
    for (dead, heir) in [(1, 2), (2, 1)] {
        let streams = streams(lab, dead);
        let is_held = |local: &SocketAddr| {
            let port = local.port().to_string();
            lab.at(heir).sessions(&["--local", "--source-port", &port]).is_ok_and(|held| !held.is_empty())
        };
        until("the other node to hold them", || streams.locals().iter().all(is_held));
        lab.at(dead).kill().unwrap();
        lab.route_via(heir).unwrap();
        streams.go_on(PATIENCE).unwrap_or_else(|error| panic!("node{dead} is dead: {error}"));
        lab.at(dead).spawn_build(build(dead)).unwrap();
        lab.at(dead).wait_ready(&Stop::default()).unwrap();
        wait_in_sync(lab);
        lab.route_via(dead).unwrap();
        streams.go_on(PATIENCE).unwrap_or_else(|error| panic!("node{dead} is back: {error}"));
    }
}

/// Returns how many times the members have logged a peer as down.
fn deaths(lab: &TestLab) -> usize {
    let said = |member: LabMember<'_>| member.log().unwrap().matches(" is down").count();
    lab.members().map(said).sum()
}

fn upgrade(lab: &TestLab, number: u32, build: &Path) {
    let member = lab.at(number);
    member.terminate().unwrap();
    member.spawn_build(build.to_path_buf()).unwrap();
    member.wait_ready(&Stop::default()).unwrap();
    wait_whole(lab);
    wait_in_sync(lab);
}

/// Returns the binaries of the previous and the current release.
fn builds() -> [PathBuf; 2] {
    let older = std::env::var_os("TIDEGATE_PREVIOUS").expect("TIDEGATE_PREVIOUS names a binary");
    [older.into(), find_binary("tidegate", "TIDEGATE_BIN").unwrap()]
}

/// Fails if a joining member assumes that the cluster uses its own newest format. It and the older members
/// would reject each other, and it would never get a policy.
#[lab_test]
#[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
fn members_of_two_releases_join_one_cluster() {
    let [older, newer] = builds();
    let lab = lab("newcomers", |spec| {
        (spec.nodes, spec.witness, spec.clustered, spec.capacity) = (3, true, false, 10_000);
    });
    for member in lab.members() {
        member.terminate().unwrap();
        let is_older = [1, 3].contains(&member.number());
        member.spawn_build(if is_older { older.clone() } else { newer.clone() }).unwrap();
    }
    lab.members().for_each(|member| member.wait_alive(&Stop::default()).unwrap());
    lab.at(1).found_cluster("newcomers").unwrap();
    let agreed = format(lab.at(1));
    for (number, by) in [(WITNESS, 1), (2, 1), (3, 2)] {
        let token = lab.at(by).create_token(lab.at(number)).unwrap();
        lab.at(number).join_cluster(&token).unwrap();
    }
    wait_whole(&lab);
    apply_in_the_end(lab.at(2), &numbered_policy(1));
    for node in [1, 2, 3] {
        wait_enforced(lab.at(node), &numbered_policy(1));
    }
    assert!(lab.members().all(|member| format(member) == agreed), "the older ones know no other format");
}

/// Fails if members of two releases enforce different policies, lose a connection or declare each other dead.
/// Also fails if the newer release uses features that the older one does not support, or if the format is not
/// raised after the last upgrade.
#[lab_test]
#[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
fn members_of_two_releases_are_one_cluster_whichever_is_upgraded_first() {
    let [older, newer] = builds();
    for first in [1, 2] {
        let second = 3 - first;
        let lab = lab(&format!("mixed{first}"), |spec| {
            (spec.nodes, spec.witness, spec.clustered, spec.capacity) = (2, true, false, 10_000);
        });
        for member in lab.members() {
            member.terminate().unwrap();
        }
        lab.members().for_each(|member| member.spawn_build(older.clone()).unwrap());
        lab.members().for_each(|member| member.wait_alive(&Stop::default()).unwrap());
        lab.form_cluster(&Stop::default(), |_| ()).unwrap();
        wait_whole(&lab);
        let agreed = format(lab.at(first));

        upgrade(&lab, first, &newer);
        let before = deaths(&lab);
        for (number, at) in [(1, first), (2, second)] {
            apply_in_the_end(lab.at(at), &numbered_policy(number));
            for node in [1, 2] {
                wait_enforced(lab.at(node), &numbered_policy(number));
            }
        }
        if agreed < Some(Format::NEWEST.0.into()) {
            let refused = apply(lab.at(first), &newer_policy(), &[]).unwrap_err();
            let older_one = format!("node{second}");
            assert!(refused.code == Some(4) && refused.said.contains(&older_one), "{refused:?}");
            let refused = lab.at(first).tidegate(&["block", "192.0.2.1"]).unwrap();
            assert!(refused.code == Some(4) && refused.stderr.contains("format 6"), "{}", refused.stderr);
        }
        assert_eq!(format(lab.at(first)), agreed);
        assert_eq!(deaths(&lab), before, "a node was taken for dead");
        outlive_each(&lab, |node| if node == first { newer.clone() } else { older.clone() });

        upgrade(&lab, second, &newer);
        apply_in_the_end(lab.at(second), &numbered_policy(3));
        outlive_each(&lab, |_| newer.clone());
        assert_eq!(format(lab.at(first)), agreed, "the witness is of the older release");
        upgrade(&lab, WITNESS, &newer);
        wait_newest_format(lab.at(first));
        apply_in_the_end(lab.at(first), &newer_policy());
        outlive_each(&lab, |_| newer.clone());
    }
}
