//! Tests `--if-needed` for `cluster init` and `cluster join`, and the report of members that missed a change.

use super::ControlFixture;
use crate::fake;
use tidegate_api::exit::{CommandFailure, Exit};
use tidegate_api::*;
use tidegate_sync::cluster::Role;

async fn standalone(name: &str) -> ControlFixture {
    ControlFixture::new(name, 1, 1_000, 0, &[]).await
}

async fn init(fixture: &ControlFixture, name: &str, if_needed: bool) -> Result<JoinResponse, CommandFailure> {
    let addresses = vec!["127.0.0.1:0".to_owned()];
    let request = InitRequest { cluster_name: name.into(), node: None, addresses, if_needed };
    fixture.client.query(request::InitCluster, &request).await
}

async fn join(
    fixture: &ControlFixture,
    token: &CreatedToken,
    if_needed: bool,
) -> Result<JoinResponse, CommandFailure> {
    let addresses = vec!["127.0.0.1:0".to_owned()];
    let request = JoinRequest {
        token: token.token.clone(),
        node: Some("fw-2".into()),
        addresses,
        if_needed,
        discard_lists: false,
    };
    fixture.client.query(request::JoinCluster, &request).await
}

async fn create_token(fixture: &ControlFixture) -> CreatedToken {
    let request = TokenRequest { ttl_ms: 600_000, role: "node".into() };
    fixture.client.query(request::CreateToken, &request).await.unwrap()
}

async fn revoke(fixture: &ControlFixture, token: &CreatedToken) -> RevokeResponse {
    let request = RevokeRequest { id_or_token: token.id.clone() };
    fixture.client.query(request::RevokeToken, &request).await.unwrap()
}

async fn remove(fixture: &ControlFixture, name: &str) -> RemoveResponse {
    let request = RemoveRequest { node: name.into(), preview: false };
    fixture.client.query(request::RemoveMember, &request).await.unwrap()
}

fn names(members: &[UnansweredNode]) -> Vec<&str> {
    members.iter().map(|member| member.node.as_str()).collect()
}

#[tokio::test]
async fn init_if_needed_accepts_only_the_same_name() {
    // Fails if `if_needed` is ignored, is implied, or accepts a cluster with another name.
    let fixture = standalone("init-if-needed").await;
    let first = init(&fixture, "edge", true).await.unwrap();
    let again = init(&fixture, "edge", true).await.unwrap();
    assert_eq!((first.changed, again.changed, again.cluster_id), (true, false, first.cluster_id));
    assert_eq!(init(&fixture, "edge", false).await.unwrap_err().exit_code, Exit::Error);
    assert_eq!(init(&fixture, "core", true).await.unwrap_err().exit_code, Exit::Error);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn join_if_needed_accepts_only_the_same_cluster() {
    // Fails if a repeated join needs a valid token or uses one up, or if it succeeds for another cluster with
    // the same name or on a removed member.
    let (a, b, other) =
        (standalone("again-a").await, standalone("again-b").await, standalone("again-c").await);
    init(&a, "edge", false).await.unwrap();
    init(&other, "edge", false).await.unwrap();
    let used = create_token(&a).await;
    assert!(join(&b, &used, true).await.unwrap().changed);
    let (fresh, revoked) = (create_token(&a).await, create_token(&a).await);
    assert!(revoke(&a, &revoked).await.unanswered_nodes.is_empty());
    for token in [&used, &fresh, &revoked] {
        assert!(!join(&b, token, true).await.unwrap().changed);
    }
    let list: TokenList = a.client.get(request::Tokens).await.unwrap();
    assert!(list.tokens.iter().any(|token| token.id == fresh.id && token.state == "open"), "{list:?}");
    assert_eq!(join(&b, &fresh, false).await.unwrap_err().exit_code, Exit::Error);
    let foreign = create_token(&other).await;
    assert_eq!(join(&b, &foreign, true).await.unwrap_err().exit_code, Exit::Error);

    let mut membership = b.cluster_handle().subscribe_membership_state();
    assert!(remove(&a, "fw-2").await.unanswered_nodes.is_empty());
    let removed = membership.wait_for(|state| *state != tidegate_sync_net::cluster::MembershipState::Member);
    assert!(tokio::time::timeout(std::time::Duration::from_secs(60), removed).await.is_ok());
    assert_eq!(join(&b, &fresh, true).await.unwrap_err().exit_code, Exit::Error);
}

#[tokio::test]
async fn unresponsive_member_is_named() {
    // Fails if a command hides a member that missed its change, or names the member that it removed.
    let fixture = standalone("missed").await;
    init(&fixture, "edge", false).await.unwrap();
    let cluster = fixture.cluster_handle();
    fake::wait_for_quorum(&cluster).await;
    fake::admit_unresponsive_member(&cluster, "away", Role::Node).await;
    let token = create_token(&fixture).await;
    assert_eq!(names(&token.unanswered_nodes), ["away"]);
    assert_eq!(names(&revoke(&fixture, &token).await.unanswered_nodes), ["away"]);
    let confirm = ConfirmRequest { revision: Some(1) };
    let confirmed: PolicyChangeResponse =
        fixture.client.query(request::ConfirmPolicy, &confirm).await.unwrap();
    assert_eq!(names(&confirmed.unanswered_nodes), ["away"]);
    assert!(remove(&fixture, "away").await.unanswered_nodes.is_empty());
}
