//! Tests the cluster commands over the control socket, on a node whose peers never respond.

use super::tests::{ControlRig, list, query};
use crate::fake;
use crate::report::metrics::SHARED_FOR;
use tidegate_api::exit::Exit;
use tidegate_api::*;
use tidegate_sync::cluster::Role;

const DENY: &str = "[[zone]]\nname = \"outside\"\n[[zone]]\nname = \"inside\"\n";

async fn founded(name: &str) -> ControlRig {
    let rig = ControlRig::new(name, 2, 1_000, 0, &[]).await;
    let init = InitRequest { name: "edge".into(), node: None, addresses: vec!["127.0.0.1:0".into()] };
    let joined: Joined = rig.client.ask(question::InitCluster, &init).await.unwrap();
    assert_eq!((joined.cluster.as_str(), joined.node_id, joined.node.as_str()), ("edge", 1, "n1"));
    assert_eq!(joined.policy_revision, Some(1));
    fake::leads(&rig.member()).await;
    rig
}

fn apply(text: &str) -> ApplyRequest {
    ApplyRequest {
        file: "p.toml".into(),
        text: text.into(),
        base: None,
        dry_run: false,
        confirm_within_ms: None,
        yes: false,
    }
}

impl ControlRig {
    async fn apply(&self, request: &ApplyRequest) -> Result<PolicyApplied, tidegate_api::exit::VerbFailure> {
        self.client.ask(question::ApplyPolicy, request).await
    }

    /// Returns fresh metrics, by waiting until any cached result has expired.
    async fn scrape(&self) -> String {
        tokio::time::sleep(SHARED_FOR).await;
        self.client.text("/metrics").await.unwrap()
    }
}

#[tokio::test]
async fn a_policy_is_applied_once_and_history_says_who_asked() {
    // Fails if the client's credentials are lost, an unchanged text gets a new revision, or the reply is sent
    // before the engines enforce the policy.
    let rig = founded("apply").await;
    let applied = rig.apply(&apply(DENY)).await.unwrap();
    assert_eq!((applied.revision, applied.unchanged, applied.confirm_within_s), (2, false, None));
    let nodes: Vec<_> = applied.nodes.iter().map(|n| (n.node.as_str(), n.enforced)).collect();
    assert_eq!(nodes, [("n1", true)]);
    let again = rig.apply(&apply(DENY)).await.unwrap();
    assert_eq!((again.revision, again.unchanged, again.sha256), (2, true, applied.sha256.clone()));
    let shown: PolicyShow = rig.client.ask(question::Policy, &Default::default()).await.unwrap();
    assert_eq!((shown.revision, &shown.sha256, shown.source.as_str()), (2, &applied.sha256, "cluster edge"));
    let history: PolicyHistory = rig.client.get(question::PolicyHistory).await.unwrap();
    let told: Vec<_> =
        history.revisions.iter().map(|r| (r.revision, r.in_force, r.source.as_str())).collect();
    assert_eq!((told, history.current), (vec![(1, false, "init"), (2, true, "apply")], true));
    let uid = rustix::process::geteuid().as_raw();
    assert!(history.revisions[1].by.starts_with(&format!("uid {uid}")), "{}", history.revisions[1].by);
    let audit: ClusterHistory = rig.client.ask(question::ClusterHistory, &Default::default()).await.unwrap();
    assert_eq!(audit.entries.last().unwrap().outcome, "unchanged: revision 2");
    // Query the active revision by its number.
    let same: PolicyShow = rig.client.ask(question::Policy, &revision(2)).await.unwrap();
    assert!(same.loaded_at.is_some() && same.loaded_at == shown.loaded_at, "{same:?}");
    // An earlier revision returns its text, and its rules without hit counts.
    let first: PolicyShow = rig.client.ask(question::Policy, &revision(1)).await.unwrap();
    assert_eq!((first.revision, first.rules[0].hits, first.default_deny_hits), (1, None, None));
    let text: PolicyText =
        rig.client.ask(question::PolicyText, &PolicyTextQuery { revision: Some(1) }).await.unwrap();
    assert_eq!(text.text, fake::POLICY);
    let none =
        rig.client.ask(question::PolicyText, &PolicyTextQuery { revision: Some(9) }).await.unwrap_err();
    assert!(none.message.contains("policy history"), "{none}");
}

#[tokio::test]
async fn a_dry_run_and_a_policy_with_errors_change_nothing() {
    // Fails if a policy is proposed before it is validated, which would commit a revision that no node can
    // enforce.
    let rig = founded("dry").await;
    let dry = rig.apply(&ApplyRequest { dry_run: true, ..apply(DENY) }).await.unwrap();
    assert!(dry.dry_run && !dry.unchanged && dry.revision == 1 && dry.nodes.is_empty());
    assert!(dry.diff.unwrap().contains("-action = \"permit\""));
    let same = rig.apply(&ApplyRequest { dry_run: true, ..apply(fake::POLICY) }).await.unwrap();
    assert!(same.unchanged && same.diff.unwrap().is_empty());
    let failed = rig.apply(&apply("nonsense = 1\n")).await.unwrap_err();
    assert!(failed.exit == Exit::Usage && failed.message.contains("p.toml:1:1"), "{failed}");
    let history: PolicyHistory = rig.client.get(question::PolicyHistory).await.unwrap();
    assert_eq!(history.revisions.len(), 1);
}

#[tokio::test]
async fn b2_password_hashes_stay_hidden_and_in_force() {
    // Fails if the API returns password hashes, or if a placeholder is proposed instead of the hash that it
    // hides.
    let rig = founded("hidden").await;
    let whole = format!("{DENY}{}", fake::USER);
    let applied = rig.apply(&apply(&whole)).await.unwrap();
    let shown: PolicyText = rig.client.ask(question::PolicyText, &Default::default()).await.unwrap();
    let by_number: PolicyText =
        rig.client.ask(question::PolicyText, &PolicyTextQuery { revision: Some(2) }).await.unwrap();
    assert!(shown.text.contains("\"hidden:") && !shown.text.contains("argon2"), "{}", shown.text);
    assert_eq!(shown.text, by_number.text);
    // Witnesses store the Raft log, so the hashes in the log must be sealed.
    let agreed = rig.member().state().borrow().policy.in_force().and_then(|r| r.text.clone()).unwrap();
    assert!(agreed.contains("\"sealed:") && !agreed.contains("argon2"), "{agreed}");
    let enforced = rig.node.core.policy.current().unwrap().policy.source_text().clone();
    assert_eq!(&*enforced, whole);
    for same in [&shown.text, &whole] {
        let again = rig.apply(&apply(same)).await.unwrap();
        assert_eq!((again.unchanged, &again.sha256), (true, &applied.sha256));
    }
    let removed = rig.apply(&ApplyRequest { dry_run: true, ..apply(DENY) }).await.unwrap().diff.unwrap();
    assert!(removed.contains("-password = \"hidden:") && !removed.contains("argon2"), "{removed}");
    let renamed = rig.apply(&apply(&shown.text.replace("\"ann\"", "\"eve\""))).await.unwrap_err();
    assert!(renamed.exit == Exit::Usage && renamed.message.contains("`eve`"), "{renamed}");
}

#[tokio::test]
async fn who_saw_another_revision_is_told_that_it_moved() {
    // Fails if the requested base revision is ignored, which would let one operator overwrite another's
    // change.
    let rig = founded("moved").await;
    rig.apply(&apply(DENY)).await.unwrap();
    let late = ApplyRequest { base: Some(1), ..apply(&format!("# late\n{DENY}")) };
    let refused = rig.apply(&late).await.unwrap_err();
    assert!(refused.exit == Exit::Error && refused.message.contains("from revision 1 to 2"), "{refused}");
}

#[tokio::test]
async fn replacing_unconfirmed_policy_warns() {
    let rig = founded("replace").await;
    let warns = async |request: ApplyRequest| {
        let applied = rig.apply(&request).await.unwrap();
        applied.warnings.iter().any(|it| it.message.contains("is awaiting confirmation"))
    };
    let trial = |text: &str| ApplyRequest { confirm_within_ms: Some(600_000), ..apply(text) };
    assert!(!warns(trial(DENY)).await);
    assert!(!warns(trial(&format!("{DENY}# still a trial\n"))).await);
    assert!(warns(ApplyRequest { dry_run: true, ..apply(DENY) }).await);
    assert!(warns(apply(DENY)).await);
}

#[tokio::test]
async fn init_refuses_unconfirmed_policy() {
    let rig = ControlRig::new("init-trial", 2, 1_000, 0, &[]).await;
    let trial = ReloadRequest { confirm_within_ms: Some(600_000), yes: false };
    let _: PolicyReload = rig.client.ask(question::ReloadPolicy, &trial).await.unwrap();
    let init = InitRequest { name: "edge".into(), node: None, addresses: vec!["127.0.0.1:0".into()] };
    assert_eq!(rig.client.ask(question::InitCluster, &init).await.unwrap_err().exit, Exit::Refused);
    let _: PolicyApplied =
        rig.client.ask(question::ConfirmPolicy, &ConfirmRequest { revision: None }).await.unwrap();
    let _: Joined = rig.client.ask(question::InitCluster, &init).await.unwrap();
}

#[tokio::test]
async fn a_trial_is_confirmed_and_a_rollback_is_a_new_revision() {
    // Checks that confirmation works without a revision number, and rollback without a policy text.
    let rig = founded("lease").await;
    let trial = ApplyRequest { confirm_within_ms: Some(60_000), ..apply(DENY) };
    let applied = rig.apply(&trial).await.unwrap();
    assert!(applied.confirm_within_s.is_some_and(|s| s > 0.0 && s <= 60.0), "{applied:?}");
    let status: Status = rig.client.get(question::Status).await.unwrap();
    let pending = status.cluster.unwrap().policy.pending.unwrap();
    assert_eq!((pending.revision, pending.fallback_revision), (2, Some(1)));
    let confirm = ConfirmRequest { revision: None };
    let kept: PolicyApplied = rig.client.ask(question::ConfirmPolicy, &confirm).await.unwrap();
    assert_eq!((kept.revision, kept.confirm_within_s), (2, None));
    let nothing = rig.client.ask(question::ConfirmPolicy, &confirm).await.unwrap_err();
    assert!(nothing.message.contains("no revision is awaiting"), "{nothing}");
    let back = RollbackRequest { revision: 1, base: None, confirm_within_ms: None, yes: false };
    let back: PolicyApplied = rig.client.ask(question::RollBackPolicy, &back).await.unwrap();
    assert_eq!((back.revision, back.unchanged), (3, false));
    let text: PolicyText = rig.client.ask(question::PolicyText, &Default::default()).await.unwrap();
    assert_eq!((text.revision, text.text.as_str()), (3, fake::POLICY));
    let short = ApplyRequest { confirm_within_ms: Some(1), ..apply(DENY) };
    assert_eq!(rig.apply(&short).await.unwrap_err().exit, Exit::Usage);
}

#[tokio::test]
async fn without_a_quorum_changes_end_with_3_and_reads_say_how_old_they_are() {
    // Fails if loss of quorum gets the generic exit code. Scripts must be able to distinguish it from a
    // rejected policy.
    let rig = founded("noquorum").await;
    fake::admit(&rig.member(), "n2", Role::Node).await;
    fake::lose_quorum(&rig.member()).await;
    let refused = rig.apply(&apply(DENY)).await.unwrap_err();
    assert!(refused.exit == Exit::Unreachable && refused.message.contains("no quorum"), "{refused}");
    let token = TokenRequest { ttl_ms: 60_000, role: "node".into() };
    let refused = rig.client.ask(question::CreateToken, &token).await.unwrap_err();
    assert_eq!(refused.exit, Exit::Unreachable);
    let members: Members = rig.client.get(question::ClusterMembers).await.unwrap();
    assert_eq!((members.current, members.members.len()), (false, 2));
    assert!(!members.members[1].connected && members.members[1].problem.is_some());
    let status: Status = rig.client.get(question::Status).await.unwrap();
    let cluster = status.cluster.unwrap();
    assert!(!cluster.quorum && cluster.changes_refused.is_some());
    assert!(status.degraded.iter().any(|d| d.contains("last agreed policy")), "{:?}", status.degraded);
    assert!(status.degraded.iter().any(|d| d.contains("node n2 is not connected")), "{:?}", status.degraded);
    let metrics = rig.client.text("/metrics").await.unwrap();
    assert!(metrics.contains("tidegate_cluster_quorum 0"), "{metrics}");
    assert!(metrics.contains("tidegate_cluster_peer_connected{peer=\"n2\"} 0"), "{metrics}");
}

#[tokio::test]
async fn metrics_follow_a_removed_member_and_a_recovered_cluster() {
    // Fails if state is kept from earlier scrapes. A removed member's series would never disappear, and the
    // counters of a recovered cluster, which restart at zero, would stall until they exceeded their old
    // values.
    let rig = founded("series").await;
    let asked = |metrics: &str| -> u64 {
        let line = metrics.lines().find_map(|l| l.strip_prefix("tidegate_raft_proposals_total "));
        line.and_then(|value| value.parse().ok()).expect("the counter of changes")
    };
    fake::admit(&rig.member(), "n2", Role::Node).await;
    rig.apply(&apply(DENY)).await.unwrap();
    let before = rig.scrape().await;
    assert!(before.contains("{peer=\"n2\"}") && asked(&before) == 3, "{before}");
    let request = RemoveRequest { node: "n2".into(), preview: false };
    let _: Removal = rig.client.ask(question::RemoveMember, &request).await.unwrap();
    let after = rig.scrape().await;
    assert!(!after.contains("peer=\"n2\"") && asked(&after) == 4, "{after}");
    fake::admit(&rig.member(), "n3", Role::Node).await;
    fake::lose_quorum(&rig.member()).await;
    let recover = RecoverRequest { preview: false };
    let _: Recovery = rig.client.ask(question::RecoverCluster, &recover).await.unwrap();
    assert_eq!(asked(&rig.scrape().await), 0);
    rig.apply(&apply(fake::POLICY)).await.unwrap();
    assert_eq!(asked(&rig.scrape().await), 1);
}

#[tokio::test]
async fn tokens_are_shown_once_and_taken_back() {
    // Fails if a revoked token is kept or the list exposes the secret, which would let any reader of the list
    // join.
    let rig = founded("tokens").await;
    let request = TokenRequest { ttl_ms: 60_000, role: "witness".into() };
    let created: TokenCreated = rig.client.ask(question::CreateToken, &request).await.unwrap();
    assert!(created.token.starts_with("tidegate-join-1-"));
    let list: TokenList = rig.client.get(question::Tokens).await.unwrap();
    let told: Vec<_> = list.tokens.iter().map(|t| (&t.id, t.role.as_str(), t.state.as_str())).collect();
    assert_eq!(told, [(&created.id, "witness", "open")]);
    let revoke = RevokeRequest { id: created.id.clone() };
    let NoChoice {} = rig.client.ask(question::RevokeToken, &revoke).await.unwrap();
    let gone = rig.client.ask(question::RevokeToken, &revoke).await.unwrap_err();
    assert!(gone.message.contains("not known"), "{gone}");
    for (ttl_ms, role) in [(0, "node"), (60_000, "king")] {
        let wrong = TokenRequest { ttl_ms, role: role.into() };
        let refused = rig.client.ask(question::CreateToken, &wrong).await.unwrap_err();
        assert_eq!(refused.exit, Exit::Usage);
    }
}

#[tokio::test]
async fn a_member_is_removed_by_name_or_number_after_a_look_at_it() {
    // Fails if a preview removes the member or an unknown name matches one. Either could permanently remove
    // the wrong node.
    let rig = founded("remove").await;
    fake::admit(&rig.member(), "n2", Role::Node).await;
    let ask = |node: &str, preview| RemoveRequest { node: node.into(), preview };
    let look: Removal = rig.client.ask(question::RemoveMember, &ask("2", true)).await.unwrap();
    assert_eq!((look.member.node.as_str(), look.member.this_node), ("n2", false));
    let removed: Removal = rig.client.ask(question::RemoveMember, &ask("n2", false)).await.unwrap();
    assert_eq!(removed.member.node_id, 2);
    let again = rig.client.ask(question::RemoveMember, &ask("n2", false)).await.unwrap_err();
    assert!(again.message.contains("cluster members"), "{again}");
    let last = rig.client.ask(question::RemoveMember, &ask("n1", false)).await.unwrap_err();
    assert!(last.message.contains("is the last voter"), "{last}");
    let members: Members = rig.client.get(question::ClusterMembers).await.unwrap();
    assert_eq!(members.removed, [FormerMember { node_id: 2, node: "n2".into() }]);
}

#[tokio::test]
async fn a_stolen_node_takes_the_ca_and_members_that_are_away_with_it() {
    // Fails if a preview removes anything, or if unreachable members, which cannot receive the new CA, stay
    // in the cluster.
    let rig = founded("stolen").await;
    fake::admit(&rig.member(), "n2", Role::Node).await;
    fake::admit(&rig.member(), "n3", Role::Witness).await;
    let ca = || std::fs::read_to_string(rig.node.core.config.cluster.directory.join("ca.pem")).unwrap();
    let before = ca();
    let ask = |node: &str, preview| StolenRequest { node: node.into(), preview, away: None };
    let look: StolenRemoval = rig.client.ask(question::RemoveStolen, &ask("n2", true)).await.unwrap();
    assert_eq!((look.node.node_id, look.away.len(), look.new_ca), (2, 1, true));
    assert_eq!(ca(), before);
    let gone: StolenRemoval = rig.client.ask(question::RemoveStolen, &ask("n2", false)).await.unwrap();
    assert_eq!(gone, look);
    let first = ca();
    assert_ne!(first, before);
    // A node that was removed earlier can still be reported as stolen.
    let _: StolenRemoval = rig.client.ask(question::RemoveStolen, &ask("2", false)).await.unwrap();
    assert_ne!(ca(), first);
    let members: Members = rig.client.get(question::ClusterMembers).await.unwrap();
    assert_eq!((members.members.len(), members.removed.len()), (1, 2));
    // The replacement node has the same name and must not be removed by mistake.
    fake::admit(&rig.member(), "n2", Role::Node).await;
    let either = rig.client.ask(question::RemoveStolen, &ask("n2", false)).await.unwrap_err();
    assert!(either.message.contains("number 4 (current member), number 2 (removed)"), "{either}");
    let unseen = StolenRequest { away: Some(Vec::new()), ..ask("2", false) };
    let other = rig.client.ask(question::RemoveStolen, &unseen).await.unwrap_err();
    assert!(other.message.contains("n2 became unreachable"), "{other}");
    for (wrong, words) in [("n9", "no current or former member"), ("n1", "is the local node")] {
        let refused = rig.client.ask(question::RemoveStolen, &ask(wrong, false)).await.unwrap_err();
        assert!(refused.message.contains(words), "{refused}");
    }
}

#[tokio::test]
async fn an_earlier_policy_with_users_can_be_shown() {
    // Fails if a stored revision is parsed like user input, where the sealed hashes from the Raft log are
    // errors.
    let rig = founded("sealed").await;
    let users = format!(
        "{DENY}[[auth_group]]\nname = \"staff\"\npool = \"10.9.0.0/24\"\nfull_tunnel = true\n[[user]]\nname = \"ann\"\n\
         group = \"staff\"\npassword = \"$argon2id$v=19$m=19456,t=2,p=1$c29tZSBzYWx0IGhlcmU$AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8\"\n"
    );
    let with_users = rig.apply(&apply(&users)).await.unwrap().revision;
    rig.apply(&apply(DENY)).await.unwrap();
    let shown: PolicyShow = rig.client.ask(question::Policy, &revision(with_users)).await.unwrap();
    assert_eq!(shown.revision, with_users);
}

#[tokio::test]
async fn verbs_of_a_cluster_are_refused_outside_one_and_the_files_on_a_member() {
    // Fails if a member falls back to its local policy file, so that nodes of one cluster could enforce
    // different policies.
    let rig = ControlRig::new("single", 1, 1_000, 0, &[]).await;
    let told = |failure: tidegate_api::exit::VerbFailure| {
        assert!(failure.exit == Exit::Error && failure.message.contains("cluster init"), "{failure}");
    };
    told(rig.apply(&apply(DENY)).await.unwrap_err());
    let confirm = ConfirmRequest { revision: None };
    let none = rig.client.ask(question::ConfirmPolicy, &confirm).await.unwrap_err();
    assert!(none.exit == Exit::Error && none.message.contains("is awaiting confirmation"), "{none}");
    told(rig.client.get(question::PolicyHistory).await.unwrap_err());
    told(rig.client.ask(question::Policy, &revision(1)).await.unwrap_err());
    told(rig.client.get(question::ClusterMembers).await.unwrap_err());
    let _: PolicyReload = rig.client.ask(question::ReloadPolicy, &ReloadRequest::default()).await.unwrap();
    for (name, addresses) in [("no name", vec!["10.0.0.1"]), ("edge", vec![]), ("edge", vec!["0.0.0.0"])] {
        let addresses = addresses.into_iter().map(str::to_owned).collect();
        let wrong = InitRequest { name: name.into(), node: None, addresses };
        let refused = rig.client.ask(question::InitCluster, &wrong).await.unwrap_err();
        assert_eq!(refused.exit, Exit::Usage, "{refused}");
    }
    let init =
        InitRequest { name: "edge".into(), node: Some("fw-1".into()), addresses: vec!["127.0.0.1:0".into()] };
    let joined: Joined = rig.client.ask(question::InitCluster, &init).await.unwrap();
    assert_eq!(joined.node, "fw-1");
    let refused = rig.client.ask(question::ReloadPolicy, &ReloadRequest::default()).await.unwrap_err();
    assert!(refused.exit == Exit::Error && refused.message.contains("policy apply"), "{refused}");
    let twice = rig.client.ask(question::InitCluster, &init).await.unwrap_err();
    assert!(twice.message.contains("already a member of cluster edge"), "{twice}");
    fake::leads(&rig.member()).await;
    let recover = RecoverRequest { preview: false };
    let gate = rig.client.ask(question::RecoverCluster, &recover).await.unwrap_err();
    assert_eq!(gate.exit, Exit::Refused);
}

#[tokio::test]
async fn a_node_that_does_not_answer_is_named_and_the_others_answer() {
    // Fails if an unresponsive node goes unreported, blocks the request or makes it fail.
    let rig = founded("silent").await;
    rig.node.replication.hears_nobody();
    fake::admit(&rig.member(), "n2", Role::Node).await;
    fake::admit(&rig.member(), "w", Role::Witness).await;
    let sum: SessionSummary = rig.client.ask(question::SummarizeSessions, &Default::default()).await.unwrap();
    let silent: Vec<_> = sum.unanswered_nodes.iter().map(|n| (n.node.as_str(), n.node_id)).collect();
    assert_eq!((sum.nodes.len(), silent), (1, vec![("n2", 2)]));
    let (_, end) = list(&rig, &SessionQuery::default()).await;
    assert_eq!(end.unanswered_nodes.len(), 1, "{end:?}");
    let (_, sorted) = list(&rig, &query(|q| q.sort = Some("bytes".into()))).await;
    assert_eq!(sorted.unanswered_nodes.len(), 1, "{sorted:?}");
    let reply: ClearReply = rig
        .client
        .ask(question::ClearSessions, &ClearRequest { all: true, ..ClearRequest::default() })
        .await
        .unwrap();
    assert_eq!(reply.unanswered_nodes.len(), 1, "{reply:?}");
    let verified: Verification = rig.client.get(question::VerifySessions).await.unwrap();
    assert_eq!((verified.agree, verified.unanswered_nodes.len()), (true, 1), "{verified:?}");
    for only_here in [query(|q| q.node = Some("n1".into())), query(|q| q.local = true)] {
        assert_eq!(list(&rig, &only_here).await.1.unanswered_nodes, []);
    }
    let unknown = list_error(&rig, &query(|q| q.node = Some("n3".into()))).await;
    assert!(unknown.contains("no such node"), "{unknown}");
}

async fn list_error(rig: &ControlRig, query: &SessionQuery) -> String {
    rig.client.follow(question::Sessions, query).await.err().unwrap().message
}

fn revision(number: u32) -> PolicyQuery {
    PolicyQuery { revision: Some(number), ..PolicyQuery::default() }
}
