//! Starts the three members of a release's cluster together.

use std::path::Path;

use serde_json::{Value, json};
use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::StopFlag;
use tidegate_sync::cluster::ClusterState;
use tidegate_sync::format::Format;

use super::stores::replay;
use super::{
    Release, ReleasedLab, assert_sessions_restored, includes, items, read_json, read_text, take_backup,
};
use crate::common::cluster::{apply_policy_with_retry, cluster_view, probe_forwarding, wait_converged};
use crate::common::lists::{list_blocks, resolved_addresses};
use crate::common::replication::wait_in_sync;
use crate::common::{wait_for, wait_until};

const MEMBERS: [u32; 3] = [1, 2, WITNESS];

/// Fails if the daemons ignore a file of their state directories, do not reach the newest format, refuse a change,
/// or lose anything when they store the state in the newest format.
pub(super) fn cluster_resumes(release: &'static Release) {
    let (lab, unpacked) = (ReleasedLab::with_cluster(release), release.unpack("cluster"));
    let (nodes, stored) = ([lab.member(1), lab.member(2)], unpacked.path());
    let before = replay(&stored.join("node2/cluster"));
    let active_revision = before.policy.active_revision().unwrap().number;
    start_all(&lab, active_revision);
    for member in lab.members() {
        assert_history_kept(member, &stored.join(member.name()).join("cluster"));
    }
    if release.format >= 10 {
        // Either node may own a session now, and only the owner that forwarded it has counted its packets.
        let ignored = ["owner", "replicas", "packets", "bytes"];
        for node in nodes {
            assert_sessions_restored(node, &stored.join("node2/sessions.json"), &ignored);
        }
    }
    if release.format >= 6 {
        nodes.iter().for_each(|node| assert_lists_active(*node, &before));
        assert_wireguard_kept(&lab, stored);
        assert_node_settings_kept(&lab);
    }
    if release.format >= 7 {
        // This compares the preshared keys, which the stores hold sealed.
        assert_eq!(take_backup(nodes[0])["policy"], read_json(&release.file("backup.json"))["policy"]);
    }
    assert!(probe_forwarding(&lab, 1));

    let policy = with_required_keys(&nodes[1].run_checked(&["policy", "export"]).unwrap());
    assert_eq!(apply_policy_with_retry(nodes[1], &policy), active_revision + 1);
    // The stores now have entries of two formats.
    lab.members().for_each(|member| member.kill().unwrap());
    start_all(&lab, active_revision + 1);
    lab.members().for_each(|member| member.kill().unwrap());
    for member in lab.members() {
        let after = replay(&member.plan().cluster_dir);
        assert!(after.policy.iter().take(active_revision as usize).eq(before.policy.iter()));
        assert!(after.audit.iter().take(before.audit.len()).eq(before.audit.iter()));
        assert_eq!((&after.members, &after.tokens), (&before.members, &before.tokens));
        assert!(after.address_lists == before.address_lists, "the lists of {}", member.name());
    }
}

/// Adds what a new revision needs, although a stored one does not: `services` in each zone, and an IPv6 source in a
/// restriction that hosts could otherwise escape through NAT64.
fn with_required_keys(policy: &str) -> String {
    let policy = match policy.contains("[[nat64]]") {
        true => policy.replace("\"10.81.1.128/26\"", "['10.81.1.128/26', '100::/64']"),
        false => policy.to_owned(),
    };
    let complete = |table: &str| match table.starts_with("[zone]]") && !table.contains("\nservices") {
        true => table.replacen('\n', "\nservices = [\"any\"]\n", 1),
        false => table.to_owned(),
    };
    policy.split("\n[").map(complete).collect::<Vec<_>>().join("\n[")
}

/// Starts the members, and waits until they use the newest format and the nodes enforce `revision`.
fn start_all(lab: &ReleasedLab, revision: u32) {
    lab.start_members(&MEMBERS);
    for member in lab.members() {
        member.wait_ready(&StopFlag::default()).unwrap();
        wait_until(&format!("{} has the newest format and revision {revision}", member.name()), || {
            let key = if member.number() == WITNESS { "agreed_revision" } else { "enforced_revision" };
            cluster_view(member)
                .is_ok_and(|it| it["format"] == Format::NEWEST.0 && it["policy"][key] == revision)
        });
    }
    wait_converged(lab);
    wait_in_sync(lab);
}

/// Asserts that a member reports the events that are stored in `directory`, and has discarded no file.
fn assert_history_kept(member: LabMember<'_>, directory: &Path) {
    let reported = member.get("/v1/events?since=2026-01-01T00:00:00Z").unwrap();
    let files = ["events.jsonl", "list-events.jsonl"].map(|name| directory.join(name));
    for file in files.iter().filter(|file| file.exists()) {
        for event in read_text(file).lines().map(|line| line.parse::<Value>().unwrap()) {
            // An event that several members have noted is reported once.
            let keys: &[&str] = match event["shared"].is_null() {
                true => &["at_unix_ms", "kind", "what", "cause"],
                false => &["kind", "what"],
            };
            let is_same = |it: &Value| keys.iter().all(|key| it[key] == event[key]);
            assert!(items(&reported["events"]).iter().any(is_same), "{} lacks {event}", member.name());
        }
    }
    // A damaged load history, for example, is only logged.
    let log = member.log().unwrap();
    assert!(!log.contains("cannot parse") && !log.contains("ignoring /"), "{log}");
}

fn assert_lists_active(node: LabMember<'_>, stored: &ClusterState) {
    let lists = node.get("/v1/lists").unwrap();
    for (name, entries) in &stored.address_lists.lists {
        let expected = json!({"name": name, "entries": entries.prefix_and_host_count(), "in_policy": true});
        assert!(items(&lists["lists"]).iter().any(|it| includes(it, &expected)), "{lists} lacks {expected}");
    }
    assert_eq!(resolved_addresses(node, "mirrors"), ["192.0.2.80"]);
    assert_eq!(list_blocks(node).iter().map(|it| &it["prefix"]).collect::<Vec<_>>(), ["10.81.1.66/32"]);
}

/// Asserts that the gateway has its peers, and the keys that the device `ann-phone` was given.
fn assert_wireguard_kept(lab: &ReleasedLab, stored: &Path) {
    let device_file = read_text(&stored.join("node1/ann-phone.conf"));
    let key = |name: &str| device_file.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    let gateway = wait_for("the gateway", || lab.get("/v1/gateway").ok().filter(|it| it["serves"] == true));
    assert_eq!(gateway["wireguard"]["public_key"], key("PublicKey = "), "{gateway}");
    assert!(gateway["problem"].is_null(), "{gateway}");
    assert!(take_backup(lab.member(2))["policy"].as_str().unwrap().contains(key("PresharedKey = ")));
    let saved = stored.join("node2/cluster/wireguard-peers.json");
    let endpoint = saved.exists().then(|| read_json(&saved)[0]["peers"][0]["ends"]["remote"].take());
    wait_until("both peers, with the saved endpoint", || {
        let peers = lab.get("/v1/gateway/sessions").unwrap_or_default()["peers"].take();
        let has = |peer: Value| peers.as_array().is_some_and(|all| all.iter().any(|it| includes(it, &peer)));
        has(json!({"name": "branch"})) && has(json!({"name": "ann-phone", "endpoint": endpoint}))
    });
}

/// Asserts the accepted differences, the times of list updates, the derived MAC address and the remembered route.
fn assert_node_settings_kept(lab: &ReleasedLab) {
    let format = lab.release.format;
    let accepted = [(12, "silent:outside"), (11, "table:101"), (6, "way:outside")];
    let accepted: Vec<_> = accepted.iter().filter(|(since, _)| format >= *since).map(|it| it.1).collect();
    assert_eq!(lab.json(&["node", "accept"]).unwrap()["accepted"], json!(accepted));
    if format >= 9 {
        assert!(lab.get("/v1/lists?list=scanners").unwrap()["lists"][0]["age_s"].as_u64() > Some(60));
    }
    if format >= 11 {
        assert_eq!(
            lab.get("/v1/groups").unwrap()["groups"][0]["virtual_mac"]["outside"],
            "02:9e:c9:d7:0e:95"
        );
        // Node 2 misses a route of its peer only if it remembers having had it.
        lab.node().ip("route add default via 10.81.1.10 table 101").unwrap();
        lab.node().ip("rule add from 10.81.2.21 lookup 101").unwrap();
        wait_until("node2 misses the route of table 101", || {
            lab.member(2).status().unwrap().to_string().contains("in routing table 101")
        });
    }
}
