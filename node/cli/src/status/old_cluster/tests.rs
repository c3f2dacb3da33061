//! Runs `status --require redundant` against a fake daemon.

use crate::args::status::Requirement;
use crate::status::require::{Outcome, Report, wait_for};
use crate::status::summary::tests::standby_status;
use serde_json::{Value, from_value, json};
use std::time::Duration;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::CommandFailure;
use tidegate_api::{AddressListInfo, BlockList, ListEditResponse, RemoveResponse, ServiceRole};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const LONG_WAIT: Duration = Duration::from_secs(300);

/// The version and the newest format of a member.
type Release = (Option<&'static str>, Option<u16>);
const V9: Release = (Some("0.9.0"), Some(11));
const V10: Release = (Some("0.10.0"), Some(12));
const V11: Release = (Some("0.11.0"), Some(13));

fn member(node: &str, (version, format): Release) -> Value {
    json!({
        "node_id": 1, "node": node, "role": "node", "votes": true, "leads": false, "this_node": false,
        "connected": version.is_some(), "addresses": [], "version": version, "format": format, "joined_at": "",
    })
}

/// Returns a complete status, in which the daemon calls the cluster redundant.
fn status(format: u16, releases: [Release; 3]) -> Value {
    let members: Vec<Value> =
        ["fw-1", "fw-2", "witness"].iter().zip(releases).map(|(a, b)| member(a, b)).collect();
    let mut status = json!(standby_status());
    status["cluster"] = json!({
        "cluster": "c", "cluster_id": "", "generation": 1, "node_id": 2, "node": "fw-2", "role": "node",
        "standing": "member", "raft_role": "follower", "term": 1, "quorum": true, "commit_index": 1,
        "applied_index": 1, "certificate_expires_at": "", "certificate_remaining_s": 1, "policy": {},
        "format": format, "members": members,
    });
    status
}

/// Serves each of `responses` once, and panics if the command asks for more.
async fn require_redundant(responses: &[&Value], wait: Duration) -> Result<Outcome, CommandFailure> {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("control.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let serve = async {
        for body in responses.iter().map(ToString::to_string) {
            let mut stream = listener.accept().await.unwrap().0;
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
        listener.accept().await
    };
    let client = ControlClient::new(socket);
    tokio::select! {
        outcome = wait_for(&client, Requirement::Redundant, wait) => outcome,
        _ = serve => panic!("the command keeps waiting"),
    }
}

/// Fails if the command succeeds or waits, or if it names a member that is new enough.
#[tokio::test]
async fn old_members_are_named_at_once() {
    for (releases, expected) in [
        (
            [V9; 3],
            "fw-1 runs 0.9.0 (format 11)\n  fw-2 runs 0.9.0 (format 11)\n  witness runs 0.9.0 (format 11)",
        ),
        ([V10, V10, V9], "witness runs 0.9.0 (format 11)"),
        ([V9, V11, (None, None)], "fw-1 runs 0.9.0 (format 11)\n  witness has not reported its release"),
        ([V11, V11, (None, None)], "witness has not reported its release"),
        ([V10, V11, (None, Some(11))], "witness runs a release before 0.10.0 (format 11)"),
    ] {
        let outcome = require_redundant(&[&status(11, releases)], LONG_WAIT).await.unwrap();
        let message = outcome.shortfall.unwrap();
        assert!(matches!(outcome.report, Report::Parsed(_)));
        let way_out =
            "help: upgrade these members to 0.10.0 first, or stop all members and upgrade them together";
        assert!(message.contains(&format!("needs format 12:\n  {expected}\n  {way_out}")), "{message}");
        assert!(message.contains("`tidegate cluster remove NAME`"), "{message}");
    }
}

/// Fails if the check needs a field that some release lacks, or if `-o json` has nothing to print.
#[tokio::test]
async fn status_of_any_release_is_enough() {
    for (cluster, expected) in [
        (json!({"members": [{"node": "fw-1", "version": "0.1.0"}]}), "fw-1 runs 0.1.0"),
        (
            json!({"format": 7, "members": [{"node": "fw-1", "version": "0.4.0", "format": 7}]}),
            "fw-1 runs 0.4.0",
        ),
    ] {
        let status = json!({ "cluster": cluster });
        let outcome = require_redundant(&[&status], LONG_WAIT).await.unwrap();
        assert!(outcome.shortfall.unwrap().contains(expected));
        assert!(matches!(outcome.report, Report::Unparsed(json) if json == status));
    }
}

#[tokio::test]
async fn rising_format_is_awaited() {
    let [before, after] = [11, 12].map(|format| status(format, [V10, V11, V10]));
    assert_eq!(require_redundant(&[&before, &after], LONG_WAIT).await.unwrap().shortfall, None);
    let message = require_redundant(&[&before], Duration::ZERO).await.unwrap().shortfall.unwrap();
    assert!(message.contains("has not raised the format yet"), "{message}");
}

/// Fails if a member's unknown release matters although the cluster's format is new enough.
#[tokio::test]
async fn current_formats_pass() {
    for format in [12, 13] {
        let status = status(format, [V11, V11, (None, None)]);
        assert_eq!(require_redundant(&[&status], LONG_WAIT).await.unwrap().shortfall, None);
    }
}

#[tokio::test]
async fn old_standalone_daemon_needs_a_restart() {
    let status = json!({"version": "0.1.0", "cluster": null});
    let failure = require_redundant(&[&status], LONG_WAIT).await.err().unwrap();
    assert!(failure.message.contains("restart the daemon"), "{failure}");
}

/// Fails if `cluster remove`, or a command that a service or timer runs, cannot read the first release that had it.
#[test]
fn responses_needed_before_the_restart_parse() {
    from_value::<RemoveResponse>(json!({"member": member("fw-1", (None, None)), "voters": 3})).unwrap();
    from_value::<ListEditResponse>(json!({"list": "a", "changed": true, "entries": 1})).unwrap();
    let list =
        json!({"name": "a", "in_policy": true, "entries": 0, "unresolved": [], "prefixes": [], "hosts": []});
    from_value::<AddressListInfo>(list).unwrap();
    from_value::<BlockList>(json!({"blocks": [], "unanswered_nodes": [], "remaining": []})).unwrap();
    from_value::<ServiceRole>(json!({"active": true})).unwrap();
}
