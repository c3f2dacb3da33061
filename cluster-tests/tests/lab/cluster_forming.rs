//! Tests cluster formation through the CLI, including the errors for rejected joins.

use std::net::SocketAddr;
use std::time::Duration;

use tidegate_lab::lab::{LabMember, WITNESS};
use tidegate_lab::sys::Stop;
use tidegate_lab::traffic::UdpEcho;
use tidegate_sync::cluster::JoinToken;

use crate::common::cluster::{
    apply_in_the_end, cluster, join_anew, length, numbered_policy, view, wait_agreed, wait_leader, wait_out,
    wait_whole,
};
use crate::common::{PATIENCE, lab, pause, until};

/// Fails if a member is unknown to another or does not vote, if a node does not forward or enforce the
/// founding node's policy, or if the witness has a dataplane or accepts changes.
#[lab_test]
fn three_nodes_and_two_with_a_witness_form_a_cluster() {
    let three = cluster("three", 3, false, |_| ());
    let two = cluster("two", 2, true, |_| ());
    for lab in [&three, &two] {
        for member in lab.members() {
            let members = member.json(&["cluster", "members"]).unwrap();
            let all = members["members"].as_array().unwrap();
            assert_eq!(all.len(), 3, "{members}");
            assert!(all.iter().all(|one| one["votes"] == true), "{members}");
        }
        let address = lab.server_v4(7);
        let _echo = UdpEcho::start(&lab.server(), address).unwrap();
        for node in lab.plan().nodes.iter().map(|node| node.number) {
            lab.route_via(node).unwrap();
            assert_eq!(lab.answered(address, 23_000..23_010), 10, "through node {node}");
        }
    }
    let witness = view(two.at(WITNESS)).unwrap();
    assert_eq!(
        (&witness["role"], &witness["policy"]["enforced_revision"]),
        (&"witness".into(), &serde_json::Value::Null)
    );
    assert_eq!(
        two.at(WITNESS).json(&["port", "list"]).map_or(0, |list| list.as_array().map_or(0, Vec::len)),
        0
    );
    // The witness refuses changes and names the nodes to use instead.
    let file = two.plan().nodes[0].policy.display().to_string();
    for change in [&["cluster", "token", "create"][..], &["--yes", "policy", "apply", &file]] {
        let output = two.at(WITNESS).tidegate(change).unwrap();
        assert!(output.code != Some(0) && output.stderr.contains("node1 or node2"), "{output:?}");
    }
}

/// Runs a `cluster join` that must fail, and returns its error output.
fn refused(member: LabMember<'_>, token: &str) -> String {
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
fn every_wrong_token_is_told_what_is_wrong_with_it() {
    let lab = lab("tokens", |spec| (spec.nodes, spec.clustered, spec.capacity) = (4, false, 10_000));
    let [first, second, foreign, late] = [1, 2, 3, 4].map(|number| lab.at(number));
    first.found_cluster("tokens").unwrap();
    let good = first.create_token(second).unwrap();
    second.join_cluster(&good).unwrap();
    wait_agreed(&lab, &[1, 2]);

    let used = refused(late, &good);
    assert!(used.contains("used already") && used.contains("node2"), "{used}");

    let brief = first.json(&["cluster", "token", "create", "--ttl", "1s"]).unwrap();
    let brief = brief["token"].as_str().unwrap().to_owned();
    let state = |member: LabMember<'_>| {
        let list = member.json(&["cluster", "token", "list"]).unwrap();
        list["tokens"].as_array().unwrap().iter().any(|token| token["state"] == "expired")
    };
    until("the token expires", || state(first));
    let expired = refused(late, &brief);
    assert!(expired.contains("expired"), "{expired}");

    let mut damaged = good.clone();
    damaged.pop();
    let damaged = refused(late, &damaged);
    assert!(damaged.contains("incomplete or corrupt"), "{damaged}");

    // Another cluster's token with this cluster's address. The fingerprint must be checked before the secret
    // is sent.
    foreign.found_cluster("foreign").unwrap();
    let mut strange = JoinToken::parse(&foreign.create_token(late).unwrap()).unwrap();
    let ours = JoinToken::parse(&first.create_token(late).unwrap()).unwrap();
    strange.addresses.clone_from(&ours.addresses);
    let other_ca = refused(late, &strange.to_string());
    assert!(other_ca.contains("different cluster") || other_ca.contains("fingerprint"), "{other_ca}");
    // The right cluster, but a token that it never issued.
    strange.ca_sha256 = ours.ca_sha256;
    let unknown = refused(late, &strange.to_string());
    assert!(unknown.contains("not known"), "{unknown}");
    // A valid token with the wrong secret.
    let wrong = JoinToken { secret: strange.secret, ..ours.clone() };
    let wrong = refused(late, &wrong.to_string());
    assert!(wrong.contains("secret is wrong"), "{wrong}");
    if length(0, 1) == 1 {
        // Run only in the long test, because the join retries for a minute.
        let nowhere = SocketAddr::from(([10, 90, 0, 77], 7400));
        let nobody = refused(late, &JoinToken { addresses: vec![nowhere], ..ours.clone() }.to_string());
        assert!(nobody.contains("10.90.0.77"), "{nobody}");
    }

    let address = late.plan().cluster_address().unwrap();
    let named = ["cluster", "join", &ours.to_string(), "--node", "node2", "--address", &address];
    let taken = late.tidegate(&named).unwrap();
    assert!(!taken.success && taken.stderr.contains("node2"), "{}", taken.stderr);
    // The valid token must still work after all these failures.
    late.join_cluster(&ours.to_string()).unwrap();
    wait_agreed(&lab, &[1, 2, 4]);
}

/// Fails if one token admits both nodes or neither, or if the second member votes before a third has joined.
#[lab_test]
fn of_two_nodes_with_one_token_one_joins() {
    let lab = lab("race", |spec| (spec.nodes, spec.clustered, spec.capacity) = (3, false, 10_000));
    lab.at(1).found_cluster("race").unwrap();
    let token = lab.at(1).create_token(lab.at(2)).unwrap();
    let results = std::thread::scope(|scope| {
        let racers = [2, 3].map(|node| {
            let (member, token) = (lab.at(node), &token);
            scope.spawn(move || member.join_cluster(token).map_err(|error| error.to_string()))
        });
        racers.map(|racer| racer.join().unwrap())
    });
    let (winner, loser) = match &results {
        [Ok(()), Err(error)] => (2, error),
        [Err(error), Ok(())] => (3, error),
        both => panic!("{both:?}"),
    };
    assert!(loser.contains("used already"), "{loser}");
    wait_agreed(&lab, &[1, winner]);
    let other = 5 - winner;
    let token = lab.at(winner).create_token(lab.at(other)).unwrap();
    lab.at(other).join_cluster(&token).unwrap();
    wait_whole(&lab);
}

/// Fails if a join interrupted by the leader's death registers the node twice, or can never complete.
#[lab_test]
fn a_join_that_the_leaders_death_interrupts_is_completed_by_the_same_token() {
    let lab = lab("interrupt", |spec| (spec.nodes, spec.clustered, spec.capacity) = (4, false, 10_000));
    lab.at(1).found_cluster("interrupt").unwrap();
    for node in [2, 3] {
        let token = lab.at(1).create_token(lab.at(node)).unwrap();
        lab.at(node).join_cluster(&token).unwrap();
    }
    wait_agreed(&lab, &[1, 2, 3]);
    let token = lab.at(2).create_token(lab.at(4)).unwrap();
    let leader = wait_leader(&lab);
    let joined = std::thread::scope(|scope| {
        let joining = scope.spawn(|| lab.at(4).join_cluster(&token));
        // The kill may hit while the token is presented, committed or answered. Every case must recover.
        pause(Duration::from_millis(20));
        lab.at(leader).kill().unwrap();
        joining.join().unwrap()
    });
    lab.at(leader).start(&Stop::default()).unwrap();
    if joined.is_err() {
        until("the same token completes it", || {
            let again = lab.at(4).join_cluster(&token).map_err(|error| error.to_string());
            again.is_ok() || again.is_err_and(|error| error.contains("already holds a member identity"))
        });
    }
    wait_whole(&lab);
    let members = lab.at(1).json(&["cluster", "members"]).unwrap();
    assert_eq!(members["removed"].as_array().unwrap().len(), 0, "{members}");
}

/// Fails if a removed node forwards, does not report its removal, or rejoins with its old ID. Also covers a
/// node that is removed while it is down.
#[lab_test]
fn a_removed_node_forwards_nothing_and_comes_back_as_another() {
    let lab = cluster("remove", 3, false, |_| ());
    lab.route_via(3).unwrap();
    let flow = lab.numbered(lab.server_v4(7), Duration::from_millis(5));
    assert!(flow.wait_arrival(PATIENCE).is_some());
    let nothing_passes = |why: &str| {
        let from = flow.next();
        until("datagrams were sent", || flow.next() > from + 40);
        assert_eq!(flow.arrived_since(from), 0, "{why}");
    };
    let asked = lab.at(1).tidegate(&["cluster", "remove", "node3"]).unwrap();
    assert_eq!(asked.code, Some(4), "it wants a confirmation: {}", asked.stderr);
    lab.at(1).must(&["cluster", "remove", "node3", "--yes"]).unwrap();
    wait_agreed(&lab, &[1, 2]);
    wait_out(lab.at(3), "removed");
    nothing_passes("a removed node forwards");
    lab.at(3).kill().unwrap();
    lab.at(3).spawn().unwrap();
    wait_out(lab.at(3), "removed");
    nothing_passes("a removed node forwards after its restart");

    // Follow the advice in its status: move its directory aside and use a new token.
    lab.at(3).kill().unwrap();
    join_anew(&lab, lab.at(3), 4);
    assert!(flow.wait_arrival(PATIENCE).is_some(), "it forwards again");

    lab.at(3).kill().unwrap();
    lab.at(2).must(&["cluster", "remove", "node3", "--yes"]).unwrap();
    apply_in_the_end(lab.at(1), &numbered_policy(1));
    lab.at(3).spawn().unwrap();
    wait_out(lab.at(3), "removed");
    nothing_passes("a node that was removed while it was dead forwards");
}
