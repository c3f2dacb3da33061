//! Tests the cluster commands over the control socket, on a node whose peers never respond.

use super::{ControlFixture, list_sessions, query_with};
use crate::fake;
use crate::report::metrics::RESPONSE_CACHE_TTL;
use tidegate_api::exit::Exit;
use tidegate_api::*;
use tidegate_sync::cluster::Role;

const DENY_ALL_POLICY: &str =
    "[[zone]]\nname = \"outside\"\nservices = ['any']\n[[zone]]\nname = \"inside\"\nservices = ['any']\n";

async fn single_node_cluster(name: &str) -> ControlFixture {
    let fixture = ControlFixture::new(name, 2, 1_000, 0, &[]).await;
    let init = InitRequest {
        cluster_name: "edge".into(),
        node: None,
        addresses: vec!["127.0.0.1:0".into()],
        if_needed: false,
    };
    let joined: JoinResponse = fixture.client.query(request::InitCluster, &init).await.unwrap();
    assert_eq!((joined.cluster.as_str(), joined.node_id, joined.node.as_str()), ("edge", 1, "n1"));
    assert_eq!(joined.policy_revision, Some(1));
    fake::wait_for_quorum(&fixture.cluster_handle()).await;
    fixture
}

fn apply_request(text: &str) -> ApplyRequest {
    ApplyRequest {
        comment: None,
        file: "p.toml".into(),
        text: text.into(),
        expected_active_revision: None,
        dry_run: false,
        confirm_within_ms: None,
        allow_lockout: false,
        ..ApplyRequest::default()
    }
}

impl ControlFixture {
    async fn apply_policy(
        &self,
        request: &ApplyRequest,
    ) -> Result<PolicyChangeResponse, tidegate_api::exit::CommandFailure> {
        self.client.query(request::ApplyPolicy, request).await
    }

    /// Returns fresh metrics, by waiting until any cached result has expired.
    async fn scrape_metrics(&self) -> String {
        tokio::time::sleep(RESPONSE_CACHE_TTL).await;
        self.client.get_text("/metrics").await.unwrap()
    }
}

#[tokio::test]
async fn apply_is_idempotent_and_records_operator() {
    // Fails if the client's credentials are lost, an unchanged text gets a new revision, or the reply is sent
    // before the engines enforce the policy.
    let fixture = single_node_cluster("apply").await;
    let applied = fixture.apply_policy(&apply_request(DENY_ALL_POLICY)).await.unwrap();
    assert_eq!((applied.revision, applied.unchanged, applied.confirm_within_s), (2, false, None));
    let nodes: Vec<_> = applied.nodes.iter().map(|n| (n.node.as_str(), n.enforces_revision)).collect();
    assert_eq!(nodes, [("n1", true)]);
    let again = fixture.apply_policy(&apply_request(DENY_ALL_POLICY)).await.unwrap();
    assert_eq!((again.revision, again.unchanged, again.sha256), (2, true, applied.sha256.clone()));
    let response: PolicyDetails = fixture.client.query(request::Policy, &Default::default()).await.unwrap();
    assert_eq!(
        (response.revision, &response.sha256, response.loaded_from.as_str()),
        (2, &applied.sha256, "cluster edge")
    );
    let history: PolicyHistory = fixture.client.get(request::PolicyHistory).await.unwrap();
    let revisions: Vec<_> =
        history.revisions.iter().map(|r| (r.revision, r.is_active, r.change_kind.as_str())).collect();
    assert_eq!((revisions, history.is_up_to_date), (vec![(1, false, "init"), (2, true, "apply")], true));
    let uid = rustix::process::geteuid().as_raw();
    assert!(
        history.revisions[1].changed_by.starts_with(&format!("uid {uid}")),
        "{}",
        history.revisions[1].changed_by
    );
    let audit: ClusterHistory =
        fixture.client.query(request::ClusterHistory, &Default::default()).await.unwrap();
    assert_eq!(audit.entries.last().unwrap().outcome, "unchanged: revision 2");
    // Query the active revision by its number.
    let same: PolicyDetails = fixture.client.query(request::Policy, &revision_query(2)).await.unwrap();
    assert!(same.loaded_at.is_some() && same.loaded_at == response.loaded_at, "{same:?}");
    // An earlier revision returns its text, and its rules without hit counts.
    let first: PolicyDetails = fixture.client.query(request::Policy, &revision_query(1)).await.unwrap();
    assert_eq!((first.revision, first.rules[0].hits, first.default_deny_hits), (1, None, None));
    let text: PolicyText =
        fixture.client.query(request::PolicyText, &PolicyTextQuery { revision: Some(1) }).await.unwrap();
    assert_eq!(text.text, fake::PERMIT_POLICY);
    let error =
        fixture.client.query(request::PolicyText, &PolicyTextQuery { revision: Some(9) }).await.unwrap_err();
    assert!(error.message.contains("policy history"), "{error}");
}

#[tokio::test]
async fn dry_run_and_invalid_policy_change_nothing() {
    // Fails if a policy is proposed before it is validated, which would commit a revision that no node can
    // enforce.
    let fixture = single_node_cluster("dry").await;
    let dry = fixture
        .apply_policy(&ApplyRequest { dry_run: true, ..apply_request(DENY_ALL_POLICY) })
        .await
        .unwrap();
    assert!(dry.dry_run && !dry.unchanged && dry.revision == 1 && dry.nodes.is_empty());
    assert!(dry.diff.unwrap().contains("-action = \"permit\""));
    let same = fixture
        .apply_policy(&ApplyRequest { dry_run: true, ..apply_request(fake::PERMIT_POLICY) })
        .await
        .unwrap();
    assert!(same.unchanged && same.diff.unwrap().is_empty());
    let failed = fixture.apply_policy(&apply_request("nonsense = 1\n")).await.unwrap_err();
    assert!(failed.exit_code == Exit::Usage && failed.message.contains("p.toml:1:1"), "{failed}");
    let history: PolicyHistory = fixture.client.get(request::PolicyHistory).await.unwrap();
    assert_eq!(history.revisions.len(), 1);
}

#[tokio::test]
async fn b2_password_hashes_stay_hidden_and_active() {
    // Fails if the API returns password hashes, or if a placeholder is proposed instead of the hash that it
    // hides.
    let fixture = single_node_cluster("hidden").await;
    let full_text = format!("{DENY_ALL_POLICY}{}", fake::USER_TOML);
    let applied = fixture.apply_policy(&apply_request(&full_text)).await.unwrap();
    let response: PolicyText = fixture.client.query(request::PolicyText, &Default::default()).await.unwrap();
    let by_number: PolicyText =
        fixture.client.query(request::PolicyText, &PolicyTextQuery { revision: Some(2) }).await.unwrap();
    assert!(response.text.contains("\"hidden:") && !response.text.contains("argon2"), "{}", response.text);
    assert_eq!(response.text, by_number.text);
    // Witnesses store the Raft log, so the hashes in the log must be sealed.
    let committed = fixture
        .cluster_handle()
        .subscribe_state()
        .borrow()
        .policy
        .active_revision()
        .and_then(|r| r.text.clone())
        .unwrap();
    assert!(committed.contains("\"sealed:") && !committed.contains("argon2"), "{committed}");
    let enforced = fixture.node.core.policy.active_policy().unwrap().policy.source_text().clone();
    assert_eq!(&*enforced, full_text);
    for same in [&response.text, &full_text] {
        let again = fixture.apply_policy(&apply_request(same)).await.unwrap();
        assert_eq!((again.unchanged, &again.sha256), (true, &applied.sha256));
    }
    let removed = fixture
        .apply_policy(&ApplyRequest { dry_run: true, ..apply_request(DENY_ALL_POLICY) })
        .await
        .unwrap()
        .diff
        .unwrap();
    assert!(removed.contains("-password = \"hidden:") && !removed.contains("argon2"), "{removed}");
    let renamed =
        fixture.apply_policy(&apply_request(&response.text.replace("\"ann\"", "\"eve\""))).await.unwrap_err();
    assert!(renamed.exit_code == Exit::Usage && renamed.message.contains("`eve`"), "{renamed}");
}

#[tokio::test]
async fn stale_base_revision_is_rejected() {
    // Fails if the requested base revision is ignored, which would let one operator overwrite another's
    // change.
    let fixture = single_node_cluster("moved").await;
    fixture.apply_policy(&apply_request(DENY_ALL_POLICY)).await.unwrap();
    let stale_request = ApplyRequest {
        expected_active_revision: Some(1),
        ..apply_request(&format!("# late\n{DENY_ALL_POLICY}"))
    };
    let refused = fixture.apply_policy(&stale_request).await.unwrap_err();
    assert!(
        refused.exit_code == Exit::Error && refused.message.contains("from revision 1 to 2"),
        "{refused}"
    );
}

#[tokio::test]
async fn replacing_unconfirmed_policy_warns() {
    let fixture = single_node_cluster("replace").await;
    let warns = async |request: ApplyRequest| {
        let applied = fixture.apply_policy(&request).await.unwrap();
        applied.warnings.iter().any(|it| it.message.contains("is awaiting confirmation"))
    };
    let unconfirmed_request =
        |text: &str| ApplyRequest { confirm_within_ms: Some(600_000), ..apply_request(text) };
    assert!(!warns(unconfirmed_request(DENY_ALL_POLICY)).await);
    assert!(!warns(unconfirmed_request(&format!("{DENY_ALL_POLICY}# still a trial\n"))).await);
    assert!(warns(ApplyRequest { dry_run: true, ..apply_request(DENY_ALL_POLICY) }).await);
    assert!(warns(apply_request(DENY_ALL_POLICY)).await);
}

#[tokio::test]
async fn init_refuses_unconfirmed_policy() {
    let fixture = ControlFixture::new("init-trial", 2, 1_000, 0, &[]).await;
    let unconfirmed_request = ReloadRequest { confirm_within_ms: Some(600_000), allow_lockout: false };
    let _: PolicyReload = fixture.client.query(request::ReloadPolicy, &unconfirmed_request).await.unwrap();
    let init = InitRequest {
        cluster_name: "edge".into(),
        node: None,
        addresses: vec!["127.0.0.1:0".into()],
        if_needed: false,
    };
    assert_eq!(fixture.client.query(request::InitCluster, &init).await.unwrap_err().exit_code, Exit::Refused);
    let _: PolicyChangeResponse =
        fixture.client.query(request::ConfirmPolicy, &ConfirmRequest { revision: None }).await.unwrap();
    let _: JoinResponse = fixture.client.query(request::InitCluster, &init).await.unwrap();
}

#[tokio::test]
async fn confirm_keeps_revision_and_rollback_adds_one() {
    // Checks that confirmation works without a revision number, and rollback without a policy text.
    let fixture = single_node_cluster("lease").await;
    let unconfirmed_request =
        ApplyRequest { confirm_within_ms: Some(60_000), ..apply_request(DENY_ALL_POLICY) };
    let applied = fixture.apply_policy(&unconfirmed_request).await.unwrap();
    assert!(applied.confirm_within_s.is_some_and(|s| s > 0.0 && s <= 60.0), "{applied:?}");
    let status: Status = fixture.client.get(request::Status).await.unwrap();
    let pending = status.cluster.unwrap().policy.pending.unwrap();
    assert_eq!((pending.revision, pending.fallback_revision), (2, Some(1)));
    let confirm = ConfirmRequest { revision: None };
    let confirmed: PolicyChangeResponse =
        fixture.client.query(request::ConfirmPolicy, &confirm).await.unwrap();
    assert_eq!((confirmed.revision, confirmed.confirm_within_s), (2, None));
    let error = fixture.client.query(request::ConfirmPolicy, &confirm).await.unwrap_err();
    assert!(error.message.contains("no revision is awaiting"), "{error}");
    let rollback = RollbackRequest {
        revision: 1,
        expected_active_revision: None,
        confirm_within_ms: None,
        allow_lockout: false,
    };
    let rolled_back: PolicyChangeResponse =
        fixture.client.query(request::RollBackPolicy, &rollback).await.unwrap();
    assert_eq!((rolled_back.revision, rolled_back.unchanged), (3, false));
    let text: PolicyText = fixture.client.query(request::PolicyText, &Default::default()).await.unwrap();
    assert_eq!((text.revision, text.text.as_str()), (3, fake::PERMIT_POLICY));
    let too_short = ApplyRequest { confirm_within_ms: Some(1), ..apply_request(DENY_ALL_POLICY) };
    assert_eq!(fixture.apply_policy(&too_short).await.unwrap_err().exit_code, Exit::Usage);
}

#[tokio::test]
async fn quorum_loss_refuses_changes_and_marks_reads_stale() {
    // Fails if loss of quorum gets the generic exit code. Scripts must be able to distinguish it from a
    // rejected policy.
    let fixture = single_node_cluster("noquorum").await;
    fake::admit_unresponsive_member(&fixture.cluster_handle(), "n2", Role::Node).await;
    fake::lose_quorum(&fixture.cluster_handle()).await;
    let refused = fixture.apply_policy(&apply_request(DENY_ALL_POLICY)).await.unwrap_err();
    assert!(refused.exit_code == Exit::Unreachable && refused.message.contains("no quorum"), "{refused}");
    let token = TokenRequest { ttl_ms: 60_000, role: "node".into() };
    let refused = fixture.client.query(request::CreateToken, &token).await.unwrap_err();
    assert_eq!(refused.exit_code, Exit::Unreachable);
    let members: MemberList = fixture.client.get(request::ClusterMembers).await.unwrap();
    assert_eq!((members.is_up_to_date, members.members.len()), (false, 2));
    assert!(!members.members[1].connected && members.members[1].disconnected_reason.is_some());
    let status: Status = fixture.client.get(request::Status).await.unwrap();
    let cluster = status.cluster.unwrap();
    assert!(!cluster.has_quorum && cluster.change_refusal_reason.is_some());
    assert!(
        status.degraded_reasons.iter().any(|d| d.contains("last agreed policy")),
        "{:?}",
        status.degraded_reasons
    );
    assert!(
        status.degraded_reasons.iter().any(|d| d.contains("node n2 is not connected")),
        "{:?}",
        status.degraded_reasons
    );
    let metrics = fixture.client.get_text("/metrics").await.unwrap();
    assert!(metrics.contains("tidegate_cluster_quorum 0"), "{metrics}");
    assert!(metrics.contains("tidegate_cluster_peer_connected{peer=\"n2\"} 0"), "{metrics}");
}

#[tokio::test]
async fn metrics_reflect_member_removal_and_recovery() {
    // Fails if state is kept from earlier scrapes. A removed member's series would never disappear, and the
    // counters of a recovered cluster, which restart at zero, would stall until they exceeded their old
    // values.
    let fixture = single_node_cluster("series").await;
    let proposal_count = |metrics: &str| -> u64 {
        let line = metrics.lines().find_map(|l| l.strip_prefix("tidegate_raft_proposals_total "));
        line.and_then(|value| value.parse().ok()).expect("the counter of changes")
    };
    fake::admit_unresponsive_member(&fixture.cluster_handle(), "n2", Role::Node).await;
    fixture.apply_policy(&apply_request(DENY_ALL_POLICY)).await.unwrap();
    let before = fixture.scrape_metrics().await;
    assert!(before.contains("{peer=\"n2\"}") && proposal_count(&before) == 3, "{before}");
    let request = RemoveRequest { node: "n2".into(), preview: false };
    let _: RemoveResponse = fixture.client.query(request::RemoveMember, &request).await.unwrap();
    let after = fixture.scrape_metrics().await;
    assert!(!after.contains("peer=\"n2\"") && proposal_count(&after) == 4, "{after}");
    fake::admit_unresponsive_member(&fixture.cluster_handle(), "n3", Role::Node).await;
    fake::lose_quorum(&fixture.cluster_handle()).await;
    let recover = RecoverRequest { preview: false };
    let _: RecoverResponse = fixture.client.query(request::RecoverCluster, &recover).await.unwrap();
    assert_eq!(proposal_count(&fixture.scrape_metrics().await), 0);
    fixture.apply_policy(&apply_request(fake::PERMIT_POLICY)).await.unwrap();
    assert_eq!(proposal_count(&fixture.scrape_metrics().await), 1);
}

#[tokio::test]
async fn tokens_are_shown_once_and_revocable() {
    // Fails if a revoked token is kept or the list exposes the secret, which would let any reader of the list
    // join.
    let fixture = single_node_cluster("tokens").await;
    let request = TokenRequest { ttl_ms: 60_000, role: "witness".into() };
    let created: CreatedToken = fixture.client.query(request::CreateToken, &request).await.unwrap();
    assert!(created.token.starts_with("tidegate-join-1-"));
    let list: TokenList = fixture.client.get(request::Tokens).await.unwrap();
    let tokens: Vec<_> = list.tokens.iter().map(|t| (&t.id, t.role.as_str(), t.state.as_str())).collect();
    assert_eq!(tokens, [(&created.id, "witness", "open")]);
    let revoke = RevokeRequest { id_or_token: created.id.clone() };
    let revoked: RevokeResponse = fixture.client.query(request::RevokeToken, &revoke).await.unwrap();
    assert!(revoked.unanswered_nodes.is_empty());
    let error = fixture.client.query(request::RevokeToken, &revoke).await.unwrap_err();
    assert!(error.message.contains("not known"), "{error}");
    for (ttl_ms, role) in [(0, "node"), (60_000, "king")] {
        let wrong = TokenRequest { ttl_ms, role: role.into() };
        let refused = fixture.client.query(request::CreateToken, &wrong).await.unwrap_err();
        assert_eq!(refused.exit_code, Exit::Usage);
    }
}

#[tokio::test]
async fn member_removal_supports_preview_name_and_id() {
    // Fails if a preview removes the member or an unknown name matches one. Either could permanently remove
    // the wrong node.
    let fixture = single_node_cluster("remove").await;
    fake::admit_unresponsive_member(&fixture.cluster_handle(), "n2", Role::Node).await;
    let remove_request = |node: &str, preview| RemoveRequest { node: node.into(), preview };
    let previewed: RemoveResponse =
        fixture.client.query(request::RemoveMember, &remove_request("2", true)).await.unwrap();
    assert_eq!((previewed.member.node.as_str(), previewed.member.is_this_node), ("n2", false));
    let removed: RemoveResponse =
        fixture.client.query(request::RemoveMember, &remove_request("n2", false)).await.unwrap();
    assert_eq!(removed.member.node_id, 2);
    let again = fixture.client.query(request::RemoveMember, &remove_request("n2", false)).await.unwrap_err();
    assert!(again.message.contains("cluster members"), "{again}");
    let last = fixture.client.query(request::RemoveMember, &remove_request("n1", false)).await.unwrap_err();
    assert!(last.message.contains("is the last voter"), "{last}");
    let members: MemberList = fixture.client.get(request::ClusterMembers).await.unwrap();
    assert_eq!(members.removed, [FormerMember { node_id: 2, node: "n2".into() }]);
}

#[tokio::test]
async fn stolen_removal_replaces_ca_and_removes_unreachable_members() {
    // Fails if a preview removes anything, or if unreachable members, which cannot receive the new CA, stay
    // in the cluster.
    let fixture = single_node_cluster("stolen").await;
    fake::admit_unresponsive_member(&fixture.cluster_handle(), "n2", Role::Node).await;
    fake::admit_unresponsive_member(&fixture.cluster_handle(), "n3", Role::Witness).await;
    let ca =
        || std::fs::read_to_string(fixture.node.core.config.cluster.state_directory.join("ca.pem")).unwrap();
    let before = ca();
    let remove_request = |node: &str, preview| RemoveStolenRequest {
        node: node.into(),
        preview,
        removable_unreachable_ids: None,
    };
    let previewed: RemoveStolenResponse =
        fixture.client.query(request::RemoveStolen, &remove_request("n2", true)).await.unwrap();
    assert_eq!(
        (previewed.node.node_id, previewed.unreachable_members.len(), previewed.replaces_ca),
        (2, 1, true)
    );
    assert_eq!(ca(), before);
    let removal: RemoveStolenResponse =
        fixture.client.query(request::RemoveStolen, &remove_request("n2", false)).await.unwrap();
    assert_eq!(removal, previewed);
    let first = ca();
    assert_ne!(first, before);
    // A node that was removed earlier can still be reported as stolen.
    let _: RemoveStolenResponse =
        fixture.client.query(request::RemoveStolen, &remove_request("2", false)).await.unwrap();
    assert_ne!(ca(), first);
    let members: MemberList = fixture.client.get(request::ClusterMembers).await.unwrap();
    assert_eq!((members.members.len(), members.removed.len()), (1, 2));
    // The replacement node has the same name and must not be removed by mistake.
    fake::admit_unresponsive_member(&fixture.cluster_handle(), "n2", Role::Node).await;
    let ambiguous =
        fixture.client.query(request::RemoveStolen, &remove_request("n2", false)).await.unwrap_err();
    assert!(ambiguous.message.contains("number 4 (current member), number 2 (removed)"), "{ambiguous}");
    let stale_request =
        RemoveStolenRequest { removable_unreachable_ids: Some(Vec::new()), ..remove_request("2", false) };
    let error = fixture.client.query(request::RemoveStolen, &stale_request).await.unwrap_err();
    assert!(error.message.contains("n2 became unreachable"), "{error}");
    for (wrong, expected_text) in [("n9", "no current or former member"), ("n1", "is the local node")] {
        let refused =
            fixture.client.query(request::RemoveStolen, &remove_request(wrong, false)).await.unwrap_err();
        assert!(refused.message.contains(expected_text), "{refused}");
    }
}

#[tokio::test]
async fn earlier_policy_with_users_can_be_shown() {
    // Fails if a stored revision is parsed like user input, where the sealed hashes from the Raft log are
    // errors.
    let fixture = single_node_cluster("sealed").await;
    let users = format!(
        "{DENY_ALL_POLICY}[[auth_group]]\nname = \"staff\"\npool = \"10.9.0.0/24\"\nfull_tunnel = true\n[[user]]\nname = \"ann\"\n\
         group = \"staff\"\npassword = \"$argon2id$v=19$m=19456,t=2,p=1$c29tZSBzYWx0IGhlcmU$AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8\"\n"
    );
    let with_users = fixture.apply_policy(&apply_request(&users)).await.unwrap().revision;
    fixture.apply_policy(&apply_request(DENY_ALL_POLICY)).await.unwrap();
    let response: PolicyDetails =
        fixture.client.query(request::Policy, &revision_query(with_users)).await.unwrap();
    assert_eq!(response.revision, with_users);
}

#[tokio::test]
async fn commands_for_wrong_cluster_mode_are_refused() {
    // Fails if a member falls back to its local policy file, so that nodes of one cluster could enforce
    // different policies.
    let fixture = ControlFixture::new("single", 1, 1_000, 0, &[]).await;
    let assert_needs_cluster = |failure: tidegate_api::exit::CommandFailure| {
        assert!(failure.exit_code == Exit::Error && failure.message.contains("cluster init"), "{failure}");
    };
    assert_needs_cluster(fixture.apply_policy(&apply_request(DENY_ALL_POLICY)).await.unwrap_err());
    let confirm = ConfirmRequest { revision: None };
    let error = fixture.client.query(request::ConfirmPolicy, &confirm).await.unwrap_err();
    assert!(error.exit_code == Exit::Error && error.message.contains("is awaiting confirmation"), "{error}");
    assert_needs_cluster(fixture.client.get(request::PolicyHistory).await.unwrap_err());
    assert_needs_cluster(fixture.client.query(request::Policy, &revision_query(1)).await.unwrap_err());
    assert_needs_cluster(fixture.client.get(request::ClusterMembers).await.unwrap_err());
    let _: PolicyReload =
        fixture.client.query(request::ReloadPolicy, &ReloadRequest::default()).await.unwrap();
    for (name, addresses) in [("no name", vec!["10.0.0.1"]), ("edge", vec![]), ("edge", vec!["0.0.0.0"])] {
        let addresses = addresses.into_iter().map(str::to_owned).collect();
        let wrong = InitRequest { cluster_name: name.into(), node: None, addresses, if_needed: false };
        let refused = fixture.client.query(request::InitCluster, &wrong).await.unwrap_err();
        assert_eq!(refused.exit_code, Exit::Usage, "{refused}");
    }
    let init = InitRequest {
        cluster_name: "edge".into(),
        node: Some("fw-1".into()),
        addresses: vec!["127.0.0.1:0".into()],
        if_needed: false,
    };
    let joined: JoinResponse = fixture.client.query(request::InitCluster, &init).await.unwrap();
    assert_eq!(joined.node, "fw-1");
    let refused = fixture.client.query(request::ReloadPolicy, &ReloadRequest::default()).await.unwrap_err();
    assert!(refused.exit_code == Exit::Error && refused.message.contains("policy apply"), "{refused}");
    let twice = fixture.client.query(request::InitCluster, &init).await.unwrap_err();
    assert!(twice.message.contains("already a member of cluster edge"), "{twice}");
    fake::wait_for_quorum(&fixture.cluster_handle()).await;
    let recover = RecoverRequest { preview: false };
    let refused = fixture.client.query(request::RecoverCluster, &recover).await.unwrap_err();
    assert_eq!(refused.exit_code, Exit::Refused);
}

#[tokio::test]
async fn unresponsive_node_is_reported_without_failing_request() {
    // Fails if an unresponsive node goes unreported, blocks the request or makes it fail.
    let fixture = single_node_cluster("silent").await;
    fixture.node.replication.set_isolated_cluster_view();
    fake::admit_unresponsive_member(&fixture.cluster_handle(), "n2", Role::Node).await;
    fake::admit_unresponsive_member(&fixture.cluster_handle(), "w", Role::Witness).await;
    let summary: SessionSummary =
        fixture.client.query(request::SummarizeSessions, &Default::default()).await.unwrap();
    let unanswered: Vec<_> = summary.unanswered_nodes.iter().map(|n| (n.node.as_str(), n.node_id)).collect();
    assert_eq!((summary.nodes.len(), unanswered), (1, vec![("n2", 2)]));
    let (_, trailer) = list_sessions(&fixture, &SessionQuery::default()).await;
    assert_eq!(trailer.unanswered_nodes.len(), 1, "{trailer:?}");
    let (_, sorted) = list_sessions(&fixture, &query_with(|q| q.sort = Some("bytes".into()))).await;
    assert_eq!(sorted.unanswered_nodes.len(), 1, "{sorted:?}");
    let reply: ClearReply = fixture
        .client
        .query(request::ClearSessions, &ClearRequest { confirm_clear_all: true, ..ClearRequest::default() })
        .await
        .unwrap();
    assert_eq!(reply.unanswered_nodes.len(), 1, "{reply:?}");
    let verified: VerifyResponse = fixture.client.get(request::VerifySessions).await.unwrap();
    assert_eq!((verified.all_nodes_agree, verified.unanswered_nodes.len()), (true, 1), "{verified:?}");
    for local_query in [query_with(|q| q.node = Some("n1".into())), query_with(|q| q.local_table_only = true)]
    {
        assert_eq!(list_sessions(&fixture, &local_query).await.1.unanswered_nodes, []);
    }
    let unknown = list_error(&fixture, &query_with(|q| q.node = Some("n3".into()))).await;
    assert!(unknown.contains("no such node"), "{unknown}");
}

async fn list_error(fixture: &ControlFixture, query: &SessionQuery) -> String {
    fixture.client.open_stream(request::Sessions, query).await.err().unwrap().message
}

fn revision_query(number: u32) -> PolicyQuery {
    PolicyQuery { revision: Some(number), ..PolicyQuery::default() }
}
