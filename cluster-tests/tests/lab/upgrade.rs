//! Tests clusters with members of two releases.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tidegate_lab::lab::{DEFAULT_POLICY, LabMember, WITNESS};
use tidegate_lab::sys::{StopFlag, find_binary};
use tidegate_lab::traffic::EchoStreams;
use tidegate_sync::format::Format;

use crate::common::background_traffic::STREAM_PORT;
use crate::common::cluster::{
    apply_policy, apply_policy_with_retry, cluster_view, numbered_policy, wait_converged, wait_enforced,
};
use crate::common::replication::wait_in_sync;
use crate::common::{TestLab, WAIT_TIMEOUT, start_lab, wait_until};

/// The newest format that added policy keys.
pub(crate) const NEWEST_POLICY_FORMAT: Format = Format(13);

/// Returns a policy that needs `NEWEST_POLICY_FORMAT`.
pub(crate) fn newest_format_policy() -> String {
    format!(
        "{DEFAULT_POLICY}{}
[[virtual_service]]\nname = 'names'\naddress = '10.81.1.254'\napplication = 'dns'
[[destination_nat]]\nname = 'dns'\nfrom = 'outside'\ndestination = 'any'\nprotocol = 'udp'\ndestination_port = 53
address = '10.81.2.10'\n",
        tidegate_lab::lab::VIRTUAL_GROUP_TOML
    )
}

/// Returns a changed policy that leaves the lab's routing alone.
fn clamping_policy() -> String {
    format!("{DEFAULT_POLICY}\n[mss]\nall_tcp = \"mtu\"\n")
}

/// Asserts that `member` refuses a policy of the newest format, and that it names `older_member` as the cause.
fn assert_newest_keys_are_refused(member: LabMember<'_>, older_member: &str) {
    let needed_format = format!("needs cluster format version {NEWEST_POLICY_FORMAT}");
    let refused = apply_policy(member, &newest_format_policy(), &[]).unwrap_err();
    assert_eq!(refused.code, Some(4), "{refused:?}");
    assert!(refused.stderr.contains(&needed_format) && refused.stderr.contains(older_member), "{refused:?}");
}

fn cluster_format(member: LabMember<'_>) -> Option<u64> {
    cluster_view(member).ok()?["format"].as_u64()
}

pub(crate) fn wait_newest_format(member: LabMember<'_>) {
    wait_until("the newest format", || cluster_format(member) == Some(Format::NEWEST.0.into()));
}

/// Routes all traffic through `node`, and opens connections that verify every echoed byte.
fn open_streams_via(lab: &TestLab, node: u32) -> EchoStreams {
    lab.route_via(node).unwrap();
    let address = lab.server_v4(STREAM_PORT);
    lab.open_streams(address, 5, Duration::from_millis(4))
}

/// Kills each node in turn and asserts that connections continue through the other. Restarts the node with
/// the binary that `binary_for` returns.
fn check_failover_of_each_node(lab: &TestLab, binary_for: impl Fn(u32) -> PathBuf) {
    for (dead, survivor) in [(1, 2), (2, 1)] {
        let streams = open_streams_via(lab, dead);
        let is_replicated = |local: &SocketAddr| {
            let port = local.port().to_string();
            lab.member(survivor)
                .sessions(&["--local", "--source-port", &port])
                .is_ok_and(|sessions| !sessions.is_empty())
        };
        wait_until("the other node to hold them", || streams.local_addresses().iter().all(is_replicated));
        lab.member(dead).kill().unwrap();
        lab.route_via(survivor).unwrap();
        streams.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("node{dead} is dead: {error}"));
        lab.member(dead).spawn_binary(binary_for(dead)).unwrap();
        lab.member(dead).wait_ready(&StopFlag::default()).unwrap();
        wait_in_sync(lab);
        lab.route_via(dead).unwrap();
        streams.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("node{dead} is back: {error}"));
    }
}

/// Returns how many times the members have logged a peer as down.
fn peer_down_count(lab: &TestLab) -> usize {
    let count_in_log = |member: LabMember<'_>| member.log().unwrap().matches(" is down").count();
    lab.members().map(count_in_log).sum()
}

fn upgrade_member(lab: &TestLab, number: u32, binary: &Path) {
    let member = lab.member(number);
    member.terminate().unwrap();
    member.spawn_binary(binary.to_path_buf()).unwrap();
    member.wait_ready(&StopFlag::default()).unwrap();
    wait_converged(lab);
    wait_in_sync(lab);
    for status in lab.members().map(|it| it.status().unwrap().to_string()) {
        assert!(
            !status.contains("state_differs") && !status.contains("lost committed"),
            "false alarm: {status}"
        );
    }
}

/// Returns the binaries of the previous and the current release.
pub(crate) fn release_binaries() -> [PathBuf; 2] {
    let older = std::env::var_os("TIDEGATE_PREVIOUS").expect("TIDEGATE_PREVIOUS names a binary");
    [older.into(), find_binary("tidegate", "TIDEGATE_BIN").unwrap()]
}

mod two_releases {
    use super::*;

    /// Fails if a joining member assumes that the cluster uses its own newest format. It and the older members
    /// would reject each other, and it would never get a policy.
    #[lab_test]
    #[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
    fn members_of_two_releases_join_one_cluster() {
        let [older, newer] = release_binaries();
        let lab = start_lab("newcomers", |spec| {
            (spec.nodes, spec.witness, spec.clustered, spec.capacity) = (3, true, false, 10_000);
        });
        for member in lab.members() {
            member.terminate().unwrap();
            let is_older = [1, 3].contains(&member.number());
            member.spawn_binary(if is_older { older.clone() } else { newer.clone() }).unwrap();
        }
        lab.members().for_each(|member| member.wait_alive(&StopFlag::default()).unwrap());
        lab.member(1).init_cluster("newcomers").unwrap();
        let initial_format = cluster_format(lab.member(1));
        for (number, issuer) in [(WITNESS, 1), (2, 1), (3, 2)] {
            let token = lab.member(issuer).create_token(lab.member(number)).unwrap();
            lab.member(number).join_cluster(&token).unwrap();
        }
        wait_converged(&lab);
        apply_policy_with_retry(lab.member(2), &numbered_policy(1));
        for node in [1, 2, 3] {
            wait_enforced(lab.member(node), &numbered_policy(1));
        }
        assert!(
            lab.members().all(|member| cluster_format(member) == initial_format),
            "the older ones know no other format"
        );
    }

    /// Fails if members of two releases enforce different policies, lose a connection or declare each other dead.
    /// Also fails if the newer release uses features that the older one does not support, or if the format is not
    /// raised after the last upgrade.
    #[lab_test]
    #[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
    fn members_of_two_releases_keep_cluster_running() {
        let [older, newer] = release_binaries();
        for first in [1, 2] {
            let second = 3 - first;
            let lab = start_lab(&format!("mixed{first}"), |spec| {
                (spec.nodes, spec.witness, spec.clustered, spec.capacity) = (2, true, false, 10_000);
            });
            for member in lab.members() {
                member.terminate().unwrap();
            }
            lab.members().for_each(|member| member.spawn_binary(older.clone()).unwrap());
            lab.members().for_each(|member| member.wait_alive(&StopFlag::default()).unwrap());
            lab.form_cluster(&StopFlag::default(), |_| ()).unwrap();
            wait_converged(&lab);
            let initial_format = cluster_format(lab.member(first));
            // Between installing the package and restarting the daemon, the new CLI talks to the old daemon.
            assert_eq!(lab.member(first).json(&["status"]).unwrap()["cluster"]["quorum"], true);

            upgrade_member(&lab, first, &newer);
            let before = peer_down_count(&lab);
            for (number, via) in [(1, first), (2, second)] {
                apply_policy_with_retry(lab.member(via), &numbered_policy(number));
                for node in [1, 2] {
                    wait_enforced(lab.member(node), &numbered_policy(number));
                }
            }
            let is_format_outdated = initial_format < Some(NEWEST_POLICY_FORMAT.0.into());
            if is_format_outdated {
                assert_newest_keys_are_refused(lab.member(first), &format!("node{second}"));
            }
            assert_eq!(cluster_format(lab.member(first)), initial_format);
            assert_eq!(peer_down_count(&lab), before, "a node was taken for dead");
            check_failover_of_each_node(
                &lab,
                |node| if node == first { newer.clone() } else { older.clone() },
            );

            upgrade_member(&lab, second, &newer);
            apply_policy_with_retry(lab.member(second), &numbered_policy(3));
            check_failover_of_each_node(&lab, |_| newer.clone());
            assert_eq!(
                cluster_format(lab.member(first)),
                initial_format,
                "the witness is of the older release"
            );
            if is_format_outdated {
                assert_newest_keys_are_refused(lab.member(first), "witness");
            }
            upgrade_member(&lab, WITNESS, &newer);
            wait_newest_format(lab.member(first));
            apply_policy_with_retry(lab.member(first), &clamping_policy());
            for node in [1, 2] {
                wait_enforced(lab.member(node), &clamping_policy());
            }
            check_failover_of_each_node(&lab, |_| newer.clone());
        }
    }

    /// Fails if a program that one release has left on a default veth keeps the other from forwarding.
    #[lab_test]
    #[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
    fn members_of_two_releases_hand_over_default_interfaces() {
        let [older, newer] = release_binaries();
        let lab = start_lab("hooks", |spec| spec.uses_tc = true);
        let (node, flow) =
            (lab.member(1), lab.start_numbered_flow(lab.server_v4(4000), Duration::from_millis(2)));
        for (binary, releases_first) in [(&older, true), (&newer, false), (&older, false), (&newer, false)] {
            node.kill().unwrap();
            if releases_first {
                assert!(node.tidegate(&["port", "release", "--keep-rules"]).unwrap().success);
                assert!(!node.netns().ip("link").unwrap().contains("tgcut"));
            }
            node.spawn_binary(binary.clone()).unwrap();
            node.wait_alive(&StopFlag::default()).unwrap();
            let next = flow.next_sequence();
            wait_until("the flow goes on", || flow.received_since(next) > 100);
            let gateway = ["-c", "1", "-w", "10", &lab.plan().gateways.outside.ipv4];
            assert!(tidegate_lab::sys::run_in(Some(&lab.client()), "ping", &gateway).unwrap().success);
        }
    }
}
