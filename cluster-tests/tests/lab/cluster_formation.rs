//! Tests cluster formation through the CLI, including the errors for rejected joins.

use std::net::SocketAddr;
use std::time::Duration;

use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::StopFlag;
use tidegate_lab::traffic::UdpEcho;
use tidegate_sync::cluster::JoinToken;

use crate::common::cluster::{
    apply_policy_with_retry, cluster_view, numbered_policy, rejoin_as_new_member, short_or_soak,
    start_cluster, wait_converged, wait_leader, wait_members_converged, wait_non_member_state,
};
use crate::common::{WAIT_TIMEOUT, sleep, start_lab, wait_until};

/// Runs a `cluster join` that must fail, and returns its error output.
fn join_error(member: LabMember<'_>, token: &str) -> String {
    let address = member.plan().cluster_address().unwrap();
    let output = member.tidegate(&["cluster", "join", token, "--address", &address]).unwrap();
    assert!(matches!(output.code, Some(1..=3)), "{:?} {} {}", output.code, output.stdout, output.stderr);
    let status = member.json(&["status"]).unwrap();
    assert!(status["cluster"].is_null(), "a refused node is a member: {status}");
    output.stderr
}

/// Fails if an expired, used, corrupt, foreign or unknown token admits a node, if two of these cases give the
/// same error, or if the secret is sent to the wrong cluster.
#[lab_test]
fn each_invalid_token_gets_specific_error() {
    let lab = start_lab("tokens", |spec| (spec.nodes, spec.clustered, spec.capacity) = (4, false, 10_000));
    let [first, second, foreign, joiner] = [1, 2, 3, 4].map(|number| lab.member(number));
    first.init_cluster("tokens").unwrap();
    let valid_token = first.create_token(second).unwrap();
    second.join_cluster(&valid_token).unwrap();
    wait_members_converged(&lab, &[1, 2]);

    let used = join_error(joiner, &valid_token);
    assert!(used.contains("used already") && used.contains("node2"), "{used}");

    let short_lived = first.json(&["cluster", "token", "create", "--ttl", "1s"]).unwrap();
    let short_lived = short_lived["token"].as_str().unwrap().to_owned();
    let has_expired_token = |member: LabMember<'_>| {
        let list = member.json(&["cluster", "token", "list"]).unwrap();
        list["tokens"].as_array().unwrap().iter().any(|token| token["state"] == "expired")
    };
    wait_until("the token expires", || has_expired_token(first));
    let expired = join_error(joiner, &short_lived);
    assert!(expired.contains("expired"), "{expired}");

    let mut damaged = valid_token.clone();
    damaged.pop();
    let damaged = join_error(joiner, &damaged);
    assert!(damaged.contains("incomplete or corrupt"), "{damaged}");

    // Another cluster's token with this cluster's address. The fingerprint must be checked before the secret
    // is sent.
    foreign.init_cluster("foreign").unwrap();
    let mut foreign_token = JoinToken::parse(&foreign.create_token(joiner).unwrap()).unwrap();
    let own_token = JoinToken::parse(&first.create_token(joiner).unwrap()).unwrap();
    foreign_token.addresses.clone_from(&own_token.addresses);
    let other_ca = join_error(joiner, &foreign_token.to_string());
    assert!(other_ca.contains("different cluster") || other_ca.contains("fingerprint"), "{other_ca}");
    // The right cluster, but a token that it never issued.
    foreign_token.ca_sha256 = own_token.ca_sha256;
    let unknown = join_error(joiner, &foreign_token.to_string());
    assert!(unknown.contains("not known"), "{unknown}");
    // A valid token with the wrong secret.
    let wrong_secret = JoinToken { secret: foreign_token.secret, ..own_token.clone() };
    let wrong_secret = join_error(joiner, &wrong_secret.to_string());
    assert!(wrong_secret.contains("secret is wrong"), "{wrong_secret}");
    if short_or_soak(0, 1) == 1 {
        // Run only in the long test, because the join retries for a minute.
        let unreachable_address = SocketAddr::from(([10, 90, 0, 77], 7400));
        let connect_error = join_error(
            joiner,
            &JoinToken { addresses: vec![unreachable_address], ..own_token.clone() }.to_string(),
        );
        assert!(connect_error.contains("10.90.0.77"), "{connect_error}");
    }

    let address = joiner.plan().cluster_address().unwrap();
    let join_as_node2 = ["cluster", "join", &own_token.to_string(), "--node", "node2", "--address", &address];
    let name_conflict = joiner.tidegate(&join_as_node2).unwrap();
    assert!(!name_conflict.success && name_conflict.stderr.contains("node2"), "{}", name_conflict.stderr);
    // The valid token must still work after all these failures.
    joiner.join_cluster(&own_token.to_string()).unwrap();
    wait_members_converged(&lab, &[1, 2, 4]);
}

/// Fails if one token admits both nodes or neither, or if the second member votes before a third has joined.
#[lab_test]
fn racing_joins_consume_token_once() {
    let lab = start_lab("race", |spec| (spec.nodes, spec.clustered, spec.capacity) = (3, false, 10_000));
    lab.member(1).init_cluster("race").unwrap();
    let token = lab.member(1).create_token(lab.member(2)).unwrap();
    let results = std::thread::scope(|scope| {
        let racers = [2, 3].map(|node| {
            let (member, token) = (lab.member(node), &token);
            scope.spawn(move || member.join_cluster(token).map_err(|error| error.to_string()))
        });
        racers.map(|racer| racer.join().unwrap())
    });
    let (winner, loser_error) = match &results {
        [Ok(()), Err(error)] => (2, error),
        [Err(error), Ok(())] => (3, error),
        unexpected => panic!("{unexpected:?}"),
    };
    assert!(loser_error.contains("used already"), "{loser_error}");
    wait_members_converged(&lab, &[1, winner]);
    let other = 5 - winner;
    let token = lab.member(winner).create_token(lab.member(other)).unwrap();
    lab.member(other).join_cluster(&token).unwrap();
    wait_converged(&lab);
}

/// Fails if a join interrupted by the leader's death registers the node twice, or can never complete.
#[lab_test]
fn join_interrupted_by_leader_death_can_resume() {
    let lab = start_lab("interrupt", |spec| (spec.nodes, spec.clustered, spec.capacity) = (4, false, 10_000));
    lab.member(1).init_cluster("interrupt").unwrap();
    for node in [2, 3] {
        let token = lab.member(1).create_token(lab.member(node)).unwrap();
        lab.member(node).join_cluster(&token).unwrap();
    }
    wait_members_converged(&lab, &[1, 2, 3]);
    let token = lab.member(2).create_token(lab.member(4)).unwrap();
    let leader = wait_leader(&lab);
    let joined = std::thread::scope(|scope| {
        let joining = scope.spawn(|| lab.member(4).join_cluster(&token));
        // The kill may hit while the token is presented, committed or answered. Every case must recover.
        sleep(Duration::from_millis(20));
        lab.member(leader).kill().unwrap();
        joining.join().unwrap()
    });
    lab.member(leader).start(&StopFlag::default()).unwrap();
    if joined.is_err() {
        wait_until("the same token completes it", || {
            let retry = lab.member(4).join_cluster(&token).map_err(|error| error.to_string());
            retry.is_ok() || retry.is_err_and(|error| error.contains("already holds a member identity"))
        });
    }
    wait_converged(&lab);
    let members = lab.member(1).json(&["cluster", "members"]).unwrap();
    assert_eq!(members["removed"].as_array().unwrap().len(), 0, "{members}");
}

/// Fails if a removed node forwards, does not report its removal, or rejoins with its old ID. Also covers a
/// node that is removed while it is down.
#[lab_test]
fn removed_node_stops_forwarding_until_it_rejoins() {
    let lab = start_cluster("remove", 3, false, |_| ());
    lab.route_via(3).unwrap();
    let flow = lab.start_numbered_flow(lab.server_v4(7), Duration::from_millis(5));
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some());
    let assert_nothing_forwarded = |message: &str| {
        let first_sequence = flow.next_sequence();
        wait_until("datagrams were sent", || flow.next_sequence() > first_sequence + 40);
        assert_eq!(flow.received_since(first_sequence), 0, "{message}");
    };
    let unconfirmed = lab.member(1).tidegate(&["cluster", "remove", "node3"]).unwrap();
    assert_eq!(unconfirmed.code, Some(4), "it wants a confirmation: {}", unconfirmed.stderr);
    lab.member(1).run_checked(&["cluster", "remove", "node3", "--yes"]).unwrap();
    wait_members_converged(&lab, &[1, 2]);
    wait_non_member_state(lab.member(3), "removed");
    assert_nothing_forwarded("a removed node forwards");
    lab.member(3).kill().unwrap();
    lab.member(3).spawn().unwrap();
    wait_non_member_state(lab.member(3), "removed");
    assert_nothing_forwarded("a removed node forwards after its restart");

    // Follow the advice in its status: move its directory aside and use a new token.
    lab.member(3).kill().unwrap();
    rejoin_as_new_member(&lab, lab.member(3), 4);
    assert!(flow.wait_arrival(WAIT_TIMEOUT).is_some(), "it forwards again");

    lab.member(3).kill().unwrap();
    lab.member(2).run_checked(&["cluster", "remove", "node3", "--yes"]).unwrap();
    apply_policy_with_retry(lab.member(1), &numbered_policy(1));
    lab.member(3).spawn().unwrap();
    wait_non_member_state(lab.member(3), "removed");
    assert_nothing_forwarded("a node that was removed while it was dead forwards");
}

mod smoke {
    use super::*;

    /// Fails if a member is unknown to another or does not vote, if a node does not forward or enforce the
    /// founding node's policy, or if the witness has a dataplane or accepts changes.
    #[lab_test]
    fn three_members_form_a_cluster() {
        let three_nodes = start_cluster("three", 3, false, |_| ());
        let witnessed_pair = start_cluster("two", 2, true, |_| ());
        for lab in [&three_nodes, &witnessed_pair] {
            for member in lab.members() {
                let members = member.json(&["cluster", "members"]).unwrap();
                let entries = members["members"].as_array().unwrap();
                assert_eq!(entries.len(), 3, "{members}");
                assert!(entries.iter().all(|entry| entry["votes"] == true), "{members}");
            }
            let address = lab.server_v4(7);
            let _echo = UdpEcho::start(&lab.server(), address).unwrap();
            for node in lab.plan().nodes.iter().map(|node| node.number) {
                lab.route_via(node).unwrap();
                assert_eq!(lab.count_answered_flows(address, 23_000..23_010), 10, "through node {node}");
            }
        }
        let witness = cluster_view(witnessed_pair.member(WITNESS)).unwrap();
        assert_eq!(
            (&witness["role"], &witness["policy"]["enforced_revision"]),
            (&"witness".into(), &serde_json::Value::Null)
        );
        assert_eq!(
            witnessed_pair
                .member(WITNESS)
                .json(&["port", "list"])
                .map_or(0, |list| list.as_array().map_or(0, Vec::len)),
            0
        );
        // The witness refuses changes and names the nodes to use instead.
        let file = witnessed_pair.plan().nodes[0].policy_path.display().to_string();
        for change in [&["cluster", "token", "create"][..], &["--yes", "policy", "apply", &file]] {
            let output = witnessed_pair.member(WITNESS).tidegate(change).unwrap();
            assert!(output.code != Some(0) && output.stderr.contains("node1 or node2"), "{output:?}");
        }
    }
}
