//! Tests for the transitions of the cluster state machine, through `apply`.

use super::*;
use std::sync::Arc;

fn initial_state() -> ClusterState {
    ClusterState::bootstrap(BootstrapParams {
        cluster: ClusterId([7; 16]),
        cluster_name: "edge".to_owned(),
        first_node_name: "a".to_owned(),
        addresses: vec!["192.0.2.1:7400".parse().unwrap()],
        store: StoreId([1; 16]),
        key_sha256: [1; 32],
        certificate_not_after_unix_s: 0,
        created_by: "root".to_owned(),
        at_unix_ms: 1_000,
        policy: None,
    })
}

/// Applies commands in sequence, each with its own request ID.
struct CommandLog {
    state: ClusterState,
    index: u64,
    now_unix_ms: u64,
}

impl CommandLog {
    fn new() -> Self {
        CommandLog { state: initial_state(), index: 0, now_unix_ms: 2_000 }
    }

    fn proposal(&self, id: u64, command: Command) -> Proposal {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&id.to_le_bytes());
        let (by, via) = ("root".to_owned(), NodeId(1));
        Proposal {
            id: RequestId(bytes),
            requested_by: by,
            via_node: via,
            at_unix_ms: self.now_unix_ms,
            command,
        }
    }

    fn apply(&mut self, command: Command) -> Outcome {
        self.index += 1;
        let proposal = self.proposal(self.index, command);
        self.state.apply_proposal(self.index, &proposal)
    }

    fn apply_policy(&mut self, base: u32, text: &str, confirm_timeout: Option<ConfirmTimeout>) -> Outcome {
        self.apply(Command::ApplyPolicy { base_revision: base, text: Arc::from(text), confirm_timeout })
    }

    fn create_token(&mut self, id: u8, role: Role) -> Outcome {
        let (token, secret_sha256) = (TokenId([id; 8]), [id; 32]);
        self.apply(Command::CreateToken { token, secret_sha256, role, expires_unix_ms: 10_000 })
    }

    fn join(&mut self, token: u8, key: u8, name: &str, node: u64) -> Outcome {
        self.apply(Command::RedeemToken {
            token: TokenId([token; 8]),
            secret_sha256: [token; 32],
            key_sha256: [key; 32],
            node: NodeId(node),
            name: name.to_owned(),
            addresses: vec![],
            store: StoreId([key; 16]),
        })
    }
}

const CONFIRM_TIMEOUT: Option<ConfirmTimeout> =
    Some(ConfirmTimeout { remaining_ms: 1_000, deadline_unix_ms: 5_000 });

fn revision_outcome(number: u32) -> Outcome {
    Outcome::ActiveRevision { number, unchanged: false }
}

#[test]
fn token_admits_only_one_key() {
    // Without `used`, the third join would be admitted. Without the key comparison, the second join would be
    // refused.
    let mut log = CommandLog::new();
    log.create_token(5, Role::Witness);
    assert_eq!(log.join(5, 9, "w", 2), Outcome::Admitted { node: NodeId(2) });
    assert_eq!(log.join(5, 9, "w", 3), Outcome::Admitted { node: NodeId(2) });
    let used = ProposalRefusal::TokenUsed { by: NodeId(2), name: "w".to_owned() };
    assert_eq!(log.join(5, 8, "x", 3), Outcome::Refused(used));
    assert_eq!(log.state.members[&NodeId(2)].role, Role::Witness);
    assert_eq!(log.state.members.len(), 2);
}

#[test]
fn invalid_join_requests_are_refused() {
    // Each assertion fails without the corresponding check in `redeem_token`.
    let mut log = CommandLog::new();
    log.create_token(5, Role::Node);
    assert_eq!(log.join(6, 9, "b", 2), Outcome::Refused(ProposalRefusal::UnknownToken));
    let taken = ProposalRefusal::NameTaken { name: "a".to_owned(), by: NodeId(1) };
    assert_eq!(log.join(5, 9, "a", 2), Outcome::Refused(taken));
    assert_eq!(
        log.join(5, 9, "b", 7),
        Outcome::Refused(ProposalRefusal::MembershipChanged { next_free_node_id: NodeId(2) })
    );
    log.now_unix_ms = 10_001;
    assert_eq!(log.join(5, 9, "b", 2), Outcome::Refused(ProposalRefusal::TokenExpired));
    assert_eq!(log.state.members.len(), 1);
}

#[test]
fn node_limit_ignores_retries_and_witnesses() {
    // Fails if a repeated join request counts against the node limit, which would lock the last node out of
    // its own cluster.
    let mut log = CommandLog::new();
    for id in 2..=18 {
        log.create_token(id, if id == 18 { Role::Witness } else { Role::Node });
    }
    for id in 2..=16 {
        assert_eq!(
            log.join(id, id, &format!("n{id}"), id.into()),
            Outcome::Admitted { node: NodeId(id.into()) }
        );
    }
    assert_eq!(log.join(17, 17, "n17", 17), Outcome::Refused(ProposalRefusal::TooManyNodes(16)));
    assert_eq!(log.join(16, 16, "n16", 16), Outcome::Admitted { node: NodeId(16) });
    assert_eq!(log.join(18, 18, "w", 17), Outcome::Admitted { node: NodeId(17) });
}

#[test]
fn node_ids_are_never_reused() {
    // Fails if node IDs are derived from the member count, which would assign ID 2 again.
    let mut log = CommandLog::new();
    log.create_token(5, Role::Node);
    log.join(5, 9, "b", 2);
    assert_eq!(log.apply(Command::RemoveMember { node: NodeId(2) }), Outcome::Done);
    log.create_token(6, Role::Node);
    assert_eq!(
        log.join(6, 9, "b", 2),
        Outcome::Refused(ProposalRefusal::MembershipChanged { next_free_node_id: NodeId(3) })
    );
    assert_eq!(log.join(6, 9, "b", 3), Outcome::Admitted { node: NodeId(3) });
}

#[test]
fn voter_count_is_never_two() {
    let mut log = CommandLog::new();
    log.create_token(5, Role::Node);
    log.join(5, 9, "b", 2);
    assert_eq!(log.state.desired_voters(), [NodeId(1)].into());
    log.create_token(6, Role::Witness);
    log.join(6, 8, "w", 3);
    let all: std::collections::BTreeSet<_> = [NodeId(1), NodeId(2), NodeId(3)].into();
    assert_eq!(log.state.desired_voters(), all);
    log.apply(Command::SetVoters { voters: all });
    // A witness never becomes the only voter.
    log.apply(Command::RemoveMember { node: NodeId(1) });
    assert_eq!(log.state.desired_voters(), [NodeId(2)].into());
    log.apply(Command::SetVoters { voters: [NodeId(2)].into() });
    let last = ProposalRefusal::LastVoter(NodeId(2));
    assert_eq!(log.apply(Command::RemoveMember { node: NodeId(2) }), Outcome::Refused(last));
}

#[test]
fn last_firewall_node_cannot_be_removed() {
    // Fails if the last firewall node can be removed, which would leave no member with the CA key.
    let mut log = CommandLog::new();
    for (key, name) in [(5, "v"), (6, "w")] {
        log.create_token(key, Role::Witness);
        log.join(key, key, name, u64::from(key) - 3);
    }
    log.apply(Command::SetVoters { voters: log.state.members.keys().copied().collect() });
    let last = ProposalRefusal::LastNode(NodeId(1));
    assert_eq!(log.apply(Command::RemoveMember { node: NodeId(1) }), Outcome::Refused(last));
    assert_eq!(log.apply(Command::RemoveMember { node: NodeId(2) }), Outcome::Done);
}

#[test]
fn duplicate_proposal_takes_effect_once() {
    // Without the stored outcomes, the duplicate would create a second revision.
    let mut log = CommandLog::new();
    let command = Command::ApplyPolicy { base_revision: 0, text: "x".into(), confirm_timeout: None };
    let proposal = log.proposal(77, command);
    assert_eq!(log.state.apply_proposal(1, &proposal), revision_outcome(1));
    assert_eq!(log.state.apply_proposal(2, &proposal), revision_outcome(1));
    assert_eq!(log.state.policy.iter().count(), 1);
    assert_eq!(log.state.applied_index, 2);
}

#[test]
fn concurrent_policy_apply_reports_conflict() {
    let mut log = CommandLog::new();
    assert_eq!(log.apply_policy(0, "one", None), revision_outcome(1));
    let conflict = ProposalRefusal::RevisionConflict { base_revision: 0, active_revision: 1 };
    assert_eq!(log.apply_policy(0, "two", None), Outcome::Refused(conflict));
    assert_eq!(log.apply_policy(0, "one", None), Outcome::ActiveRevision { number: 1, unchanged: true });
    assert_eq!(log.apply_policy(1, "two", None), revision_outcome(2));
}

#[test]
fn expired_revision_reverts_to_last_confirmed() {
    let mut log = CommandLog::new();
    log.apply_policy(0, "one", None);
    assert_eq!(log.apply_policy(1, "two", CONFIRM_TIMEOUT), revision_outcome(2));
    assert_eq!(log.state.policy.active_revision().unwrap().number, 2);
    assert_eq!(log.state.policy.last_confirmed_revision().unwrap().number, 1);
    // A second unconfirmed revision on top of the first has the same rollback target.
    assert_eq!(log.apply_policy(2, "three", CONFIRM_TIMEOUT), revision_outcome(3));
    assert_eq!(log.state.policy.get(2).unwrap().state, RevisionState::Replaced);
    assert_eq!(log.apply(Command::ExpirePolicy { revision: 3 }), revision_outcome(1));
    assert_eq!(log.state.policy.active_revision().unwrap().number, 1);
    let late = ProposalRefusal::ConfirmTimeoutExpired(3);
    assert_eq!(log.apply(Command::ConfirmPolicy { revision: 3 }), Outcome::Refused(late));
    // Revision numbers are never reused.
    assert_eq!(log.apply_policy(1, "three", None), revision_outcome(4));
}

#[test]
fn confirmed_revision_does_not_expire() {
    let mut log = CommandLog::new();
    log.apply_policy(0, "one", CONFIRM_TIMEOUT);
    assert_eq!(log.apply(Command::ConfirmPolicy { revision: 1 }), revision_outcome(1));
    let not_pending = Outcome::Refused(ProposalRefusal::NotAwaitingConfirmation(1));
    assert_eq!(log.apply(Command::ExpirePolicy { revision: 1 }), not_pending);
    assert_eq!(log.state.policy.active_revision().unwrap().number, 1);
    assert!(log.state.policy.awaiting_confirmation().is_none());
}

#[test]
fn rollback_creates_revision_with_old_text() {
    let mut log = CommandLog::new();
    log.apply_policy(0, "one", None);
    log.apply_policy(1, "two", None);
    let rollback = |base, to| Command::RollbackPolicy {
        base_revision: base,
        target_revision: to,
        confirm_timeout: None,
    };
    assert_eq!(log.apply(rollback(2, 9)), Outcome::Refused(ProposalRefusal::NoSuchRevision(9)));
    assert_eq!(log.apply(rollback(2, 1)), revision_outcome(3));
    let active = log.state.policy.active_revision().unwrap();
    assert_eq!((active.text.as_deref(), active.source), (Some("one"), RevisionSource::Rollback(1)));
}

#[test]
fn pruning_keeps_last_confirmed_text() {
    // Fails if the text of the last confirmed revision is not exempt from pruning.
    let mut log = CommandLog::new();
    let long_text = |n: u32| format!("{n:08}{}", "x".repeat(4 << 20));
    log.apply_policy(0, &long_text(1), None);
    for n in 1..20 {
        log.apply_policy(n, &long_text(n + 1), CONFIRM_TIMEOUT);
    }
    assert!(log.state.policy.get(1).unwrap().text.is_some());
    assert!(log.state.policy.get(2).unwrap().text.is_none());
    assert!(log.state.policy.get(20).unwrap().text.is_some());
    let rollback = Command::RollbackPolicy { base_revision: 20, target_revision: 2, confirm_timeout: None };
    assert_eq!(log.apply(rollback), Outcome::Refused(ProposalRefusal::NoSuchRevision(2)));
}

#[test]
fn recovery_starts_single_member_generation() {
    let mut log = CommandLog::new();
    log.create_token(5, Role::Node);
    log.join(5, 9, "b", 2);
    let state = log.state.recover_with_sole_member(NodeId(2), "root".to_owned(), 9_000).unwrap();
    assert_eq!((state.generation, state.voters()), (2, [NodeId(2)].into()));
    assert_eq!(state.removed_members[&NodeId(1)], "a");
    assert_eq!(state.next_free_node_id, NodeId(3));
}

#[test]
fn audit_records_user_and_outcome_without_secrets() {
    let mut log = CommandLog::new();
    log.create_token(5, Role::Node);
    log.apply_policy(3, "x", None);
    let lines: Vec<_> = log
        .state
        .audit
        .iter()
        .map(|a| format!("{} {}: {}", a.requested_by, a.description, a.outcome))
        .collect();
    assert_eq!(lines[1], "root create join token 0505050505050505 for a node: done");
    assert!(
        lines[2].starts_with("root apply policy: refused: the policy's revision moved from 3 to 0"),
        "{}",
        lines[2]
    );
}

#[test]
fn join_token_round_trips_and_detects_corruption() {
    let token = JoinToken {
        ca_sha256: [3; 32],
        token: TokenId([4; 8]),
        secret: [5; 16],
        role: Role::Witness,
        addresses: vec!["192.0.2.1:7400".parse().unwrap(), "[2001:db8::1]:7400".parse().unwrap()],
    };
    let text = token.to_string();
    assert_eq!(JoinToken::parse(&format!(" {}\n", text.to_uppercase())).unwrap(), token);
    assert_eq!(JoinToken::parse("hello"), Err(TokenError::MissingPrefix));
    assert_eq!(JoinToken::parse(&text[..text.len() - 1]), Err(TokenError::Corrupt));
    for n in "tidegate-join-1-".len()..text.len() {
        let other = if &text[n..=n] == "a" { "b" } else { "a" };
        let damaged = format!("{}{other}{}", &text[..n], &text[n + 1..]);
        assert_ne!(JoinToken::parse(&damaged).ok().as_ref(), Some(&token), "character {n}");
    }
    assert!(!format!("{token:?}").contains("05, 05") && !format!("{token:?}").contains("[5"));
}

#[test]
fn ageing_epochs_have_separate_history() {
    // Fails if ageing changes go into the audit history, where an oscillating load would push out operator
    // actions. Also fails if they are not serialized, so that a restarted node would have a different state.
    let mut log = CommandLog::new();
    let audit = log.state.audit.len();
    let set_ageing =
        |epoch, on| Command::SetAgeing { epoch, is_aggressive: on, reason: format!("cause {epoch}") };
    for epoch in 1..=600 {
        assert_eq!(log.apply(set_ageing(epoch, epoch % 2 == 1)), Outcome::Done);
    }
    assert!(matches!(
        log.apply(set_ageing(600, true)),
        Outcome::Refused(ProposalRefusal::AgeingEpochConflict { .. })
    ));
    let state = &log.state;
    assert_eq!((state.audit.len(), state.ageing_history.len()), (audit, ClusterState::AGEING_HISTORY_MAX));
    assert_eq!(
        state.ageing_history.back().map(|t| (t.epoch, t.is_aggressive, t.reason.as_str())),
        Some((600, false, "cause 600"))
    );
    assert_eq!(ClusterState::from_bytes::<{ 1 << 20 }>(&state.to_bytes()).unwrap(), *state);
    // Cluster format 0 has no separate ageing history.
    let mut old = CommandLog::new();
    old.state.format = crate::format::Format::FIRST;
    old.apply(set_ageing(1, true));
    assert_eq!((old.state.audit.len(), old.state.ageing_history.len()), (audit + 1, 0));
}

#[test]
fn format_7_tracks_operator_changes_and_retired_addresses() {
    // Fails if a DNS refresh counts as an operator's change, or if a format holds state that its snapshot
    // loses.
    use crate::format::Format;
    use lists::{ListChange, ListEdit};
    for format in [Format(6), Format(7)] {
        let mut log = CommandLog::new();
        log.state.format = format;
        let mut apply = |change| {
            assert_eq!(log.apply(Command::ChangeLists { changes: vec![change] }), Outcome::Done);
            if format == Format(7) { log.state.applied_index } else { 0 }
        };
        let (list, host) = ("x".to_owned(), "a.example".to_owned());
        let hosts = vec![host.clone()];
        let last_edit =
            apply(ListChange::Edit { list: list.clone(), edit: ListEdit::Add, prefixes: Vec::new(), hosts });
        let last_block_change = apply(ListChange::Unblock(1));
        for n in [1, 2] {
            let addresses = [([192, 0, 2, n].into(), None)].into();
            apply(ListChange::SetResolvedAddresses { list: list.clone(), host: host.clone(), addresses });
        }
        let lists = &log.state.address_lists;
        assert_eq!(lists.change_indices, lists::OperatorChangeIndices { last_edit, last_block_change });
        assert_eq!(lists.retired_addresses.all().len(), usize::from(format == Format(7)));
        let restored = ClusterState::from_bytes::<{ 1 << 20 }>(&log.state.to_bytes()).unwrap();
        assert_eq!(restored.address_lists, *lists);
    }
}

#[test]
fn ca_rotation_revokes_tokens_and_awaits_members() {
    // Fails if join tokens survive a CA change, so that a stolen token could join with the old CA's
    // fingerprint. Also fails if `pending_members` is not serialized, so that a member that restarts during
    // the change would drop the old CA too early.
    let mut log = CommandLog::new();
    log.create_token(5, Role::Witness);
    log.join(5, 9, "w", 2);
    log.create_token(6, Role::Node);
    let change = |members_with_ca: &[u64]| Command::ChangeCa {
        ca_sha256: [3; 32],
        members_with_ca: members_with_ca.iter().copied().map(NodeId).collect(),
    };
    // A member that joined after the new CA was distributed would be locked out.
    assert!(matches!(log.apply(change(&[1])), Outcome::Refused(ProposalRefusal::MembershipChanged { .. })));
    assert_eq!(log.apply(change(&[1, 2])), Outcome::Done);
    assert!(log.state.tokens.is_empty());
    assert_eq!(
        log.state.ca_rotation,
        CaRotation { ca_sha256: [3; 32], pending_members: [NodeId(1), NodeId(2)].into() }
    );
    assert_eq!(ClusterState::from_bytes::<{ 1 << 20 }>(&log.state.to_bytes()).unwrap(), log.state);
    // A member that joins now never uses the old CA, so the change does not wait for it.
    log.create_token(7, Role::Node);
    log.join(7, 8, "b", 3);
    log.apply(Command::MarkCaRotationDone { nodes: [NodeId(1)].into() });
    assert_eq!(log.state.ca_rotation.pending_members, [NodeId(2)].into());
    log.apply(Command::RemoveMember { node: NodeId(2) });
    assert!(log.state.ca_rotation.pending_members.is_empty());
}

/// Returns a state in which every history is full, with one address list and one block.
fn with_full_history() -> CommandLog {
    let mut log = CommandLog::new();
    for epoch in 1..=ClusterState::AGEING_HISTORY_MAX as u64 {
        log.apply(Command::SetAgeing { epoch, is_aggressive: true, reason: "full".to_owned() });
    }
    let prefix = "192.0.2.0/24".parse().unwrap();
    let (list, edit) = ("x".to_owned(), lists::ListEdit::Add);
    let (why, by) = Default::default();
    let changes = vec![
        lists::ListChange::Edit { list, edit, prefixes: vec![prefix], hosts: Vec::new() },
        lists::ListChange::Block(
            1,
            lists::Block { prefix, expires_unix_ms: None, reason: why, created_by: by, created_unix_ms: 0 },
        ),
    ];
    assert_eq!(log.apply(Command::ChangeLists { changes }), Outcome::Done);
    for base in 0..PolicyLog::REVISIONS_MAX as u32 + 100 {
        assert_eq!(log.apply_policy(base, &base.to_string(), None), revision_outcome(base + 1));
    }
    log
}

/// Returns the number of entries in `after` that do not share their memory address with an entry in `before`.
fn count_copied<'a, T: 'a>(before: impl Iterator<Item = &'a T>, after: impl Iterator<Item = &'a T>) -> usize {
    let addresses: std::collections::BTreeSet<_> = before.map(std::ptr::from_ref).collect();
    after.filter(|entry| !addresses.contains(&std::ptr::from_ref(*entry))).count()
}

fn stored_outcomes(state: &ClusterState) -> impl Iterator<Item = &Outcome> {
    state.outcome_order.iter().filter_map(|id| state.proposal_outcome(id))
}

#[test]
fn commit_shares_storage_with_previous_state() {
    // Fails if cloning the state copies a history, or if a change copies every page of a history.
    let mut log = with_full_history();
    let reader_state = log.state.clone();
    let (bytes, newest) = (reader_state.to_bytes(), reader_state.policy.active_revision().unwrap().number);
    assert_eq!(log.apply_policy(newest, "next", None), revision_outcome(newest + 1));
    let current = &log.state;
    assert_eq!(
        (current.audit.len(), current.policy.iter().count()),
        (ClusterState::AUDIT_ENTRIES_MAX, PolicyLog::REVISIONS_MAX)
    );
    let counts = [
        count_copied(reader_state.audit.iter(), current.audit.iter()),
        count_copied(reader_state.policy.iter(), current.policy.iter()),
        count_copied(reader_state.ageing_history.iter(), current.ageing_history.iter()),
        count_copied(reader_state.outcome_order.iter(), current.outcome_order.iter()),
        count_copied(stored_outcomes(&reader_state), stored_outcomes(current)),
    ];
    // At most one page is copied at each end of a history.
    assert!(counts.iter().all(|count| *count <= 2 * history::ENTRIES_PER_PAGE), "{counts:?}");
    assert!(Arc::ptr_eq(&reader_state.address_lists.lists["x"], &current.address_lists.lists["x"]));
    assert!(Arc::ptr_eq(
        &reader_state.address_lists.blocked_prefixes,
        &current.address_lists.blocked_prefixes
    ));
    assert!(reader_state.to_bytes() == bytes, "what a reader holds has changed");
}

#[test]
fn pruned_revision_frees_its_text() {
    // Fails if a text stays in memory as long as its revision's page does. 64 long texts would use 512 MiB.
    let mut log = with_full_history();
    let text = Arc::downgrade(log.state.policy.iter().next().unwrap().text.as_ref().unwrap());
    log.apply_policy(log.state.policy.active_revision().unwrap().number, "next", None);
    assert!(text.upgrade().is_none());
}

#[test]
fn a_comment_stays_with_its_revision() {
    let mut log = CommandLog::new();
    for comment in ["first", "unchanged"] {
        log.apply(Command::ApplyCommentedPolicy {
            base_revision: 0,
            text: "x".into(),
            confirm_timeout: None,
            comment: comment.into(),
        });
    }
    let restored = ClusterState::from_bytes::<{ 1 << 20 }>(&log.state.to_bytes()).unwrap();
    assert_eq!(restored.policy.comments(), [(1, "first")]);
}
