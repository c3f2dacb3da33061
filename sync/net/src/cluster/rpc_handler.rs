//! Handlers for RPC requests from peers.

use super::MembershipState;
use super::ca_rotation;
use super::propose;
use super::renew;
use super::rpc::{RpcRequest, RpcResponse};
use crate::member::shared::SharedMemberState;
use crate::quic::hello::sanitize_for_log;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Command, Member, NodeId, Proposal, Role};
use tokio::time::timeout;

/// Upper bound on the timeout that a peer may specify in a request.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Authorises and handles a request from the member `from`.
pub(crate) async fn handle_request(
    shared: &Arc<SharedMemberState>,
    from: NodeId,
    request: RpcRequest,
) -> RpcResponse {
    let member = shared.cluster_state.borrow().members.get(&from).cloned();
    let Some(member) = member else {
        return RpcResponse::Invalid(format!("the requesting node (ID {from}) is not a cluster member"));
    };
    if member.role == Role::Witness && !is_allowed_for_witness(&request) {
        return RpcResponse::Invalid(format!(
            "node {from} is a witness and is not permitted to make this request"
        ));
    }
    match request {
        RpcRequest::Propose(proposal) => match authorize_proposal(from, &member, &proposal) {
            Ok(()) if shared.membership_state() == MembershipState::Member => {
                propose::handle_forwarded_proposal(shared, &proposal).await
            }
            Ok(()) => RpcResponse::NotLeader(None),
            Err(reason) => RpcResponse::Invalid(reason),
        },
        RpcRequest::WaitEnforced { revision, policy_sha256: sha256, timeout_ms } => {
            let time_limit = Duration::from_millis(timeout_ms).min(MAX_REQUEST_TIMEOUT);
            RpcResponse::PolicyEnforced(wait_revision_enforced(shared, revision, sha256, time_limit).await)
        }
        RpcRequest::GetAppliedIndex => RpcResponse::AppliedIndex(shared.cluster_state().applied_index),
        RpcRequest::GetRaftFault => RpcResponse::RaftFault(shared.raft_fault()),
        RpcRequest::GetStatusReport => RpcResponse::Report(shared.build_node_report().await),
        RpcRequest::RotateCertificate { requested_by: requester, timeout_ms } => {
            let requester = format!("{} (via node {from})", sanitize_for_log(&requester, 200));
            let time_limit = Duration::from_millis(timeout_ms).min(MAX_REQUEST_TIMEOUT);
            RpcResponse::CertificateRotated(
                renew::renew_certificate(shared, &requester, time_limit).await.map_err(|e| e.to_string()),
            )
        }
        RpcRequest::SignCertificate { csr } => {
            RpcResponse::CertificateSigned(renew::sign_witness_certificate(shared, from, &member, &csr))
        }
        RpcRequest::StageCa(offer) => RpcResponse::CaStaged(ca_rotation::stage_offered_ca(shared, &offer)),
    }
}

/// Returns true for the requests that a witness may make. A witness needs them to maintain its own
/// certificate and addresses, and to query the status of other members.
fn is_allowed_for_witness(request: &RpcRequest) -> bool {
    matches!(
        request,
        RpcRequest::Propose(_)
            | RpcRequest::GetStatusReport
            | RpcRequest::GetAppliedIndex
            | RpcRequest::GetRaftFault
            | RpcRequest::SignCertificate { .. }
    )
}

/// Checks that a peer may submit a proposal. The proposal must name that peer as its sender, because the
/// sender is recorded in the history. A witness may only propose commands about itself. Internal commands
/// must come from the leader's own Raft thread.
fn authorize_proposal(from: NodeId, member: &Member, proposal: &Proposal) -> Result<(), String> {
    let is_firewall_node = member.role == Role::Node;
    if proposal.via_node != from {
        return Err(format!(
            "the change was refused (internal error): the request from node {from} has the wrong sender ID \
             ({})",
            proposal.via_node
        ));
    }
    if proposal.requested_by.len() > 2 * propose::MAX_REQUESTER_CHARS
        || sanitize_for_log(&proposal.requested_by, usize::MAX) != proposal.requested_by
    {
        return Err("the name of the user who requested the change is too long or contains unprintable \
            characters"
            .to_owned());
    }
    match &proposal.command {
        Command::SetVoters { .. }
        | Command::ExpirePolicy { .. }
        | Command::RecordConfirmTimeLeft { .. }
        | Command::RaiseFormat { .. } => Err(format!(
            "the change was refused (internal error): node {from} sent a type of request that is not \
             allowed"
        )),
        Command::MarkCaRotationDone { .. } if !proposal.command.affects_only_member(from) => Err(format!(
            "the change was refused (internal error): node {from} sent an invalid message about replacing \
             the cluster CA"
        )),
        command if !is_firewall_node && !command.affects_only_member(from) => {
            Err(format!("node {from} is a witness: a witness only votes and cannot make changes"))
        }
        Command::ReleasePortBlocks { node } if *node != from => Err(format!(
            "the change was refused (internal error): node {from} sent a change to the NAT port allocation \
             of another member, node {node}"
        )),
        _ => Ok(()),
    }
}

/// Waits until this node's engines enforce `revision` or a newer one. Fails on timeout, or if the local
/// revision has a different digest.
pub(crate) async fn wait_revision_enforced(
    shared: &SharedMemberState,
    revision: u32,
    sha256: [u8; 32],
    time_limit: Duration,
) -> Result<(), String> {
    let mut enforced = shared.enforced_revision_and_sha256.subscribe();
    let is_enforced = |current: &Option<(u32, [u8; 32])>| {
        current.is_some_and(|(enforced_revision, _)| enforced_revision >= revision)
    };
    let current = match timeout(time_limit, enforced.wait_for(is_enforced)).await {
        Ok(Ok(current)) => *current,
        _ => *shared.enforced_revision_and_sha256.borrow(),
    };
    match current {
        Some((enforced_revision, digest)) if enforced_revision == revision && digest != sha256 => {
            Err(format!("policy mismatch: its copy of revision {revision} has different contents"))
        }
        Some((enforced_revision, _)) if enforced_revision >= revision => Ok(()),
        Some((enforced_revision, _)) => Err(format!("the node still enforces revision {enforced_revision}")),
        None => Err("the node has not loaded any policy from the cluster".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::rpc::CaOffer;
    use tidegate_sync::cluster::{RequestId, StoreId, TokenId};
    use tidegate_sync::format::Format;

    fn member(role: Role) -> Member {
        Member {
            name: "b".to_owned(),
            role,
            addresses: vec![],
            store: StoreId([0; 16]),
            key_sha256: [0; 32],
            certificate_not_after_unix_s: 0,
            joined_unix_ms: 0,
            voter: true,
        }
    }

    fn proposal_via(via: u64, requester: &str, command: Command) -> Proposal {
        Proposal {
            id: RequestId([1; 16]),
            requested_by: requester.to_owned(),
            via_node: NodeId(via),
            at_unix_ms: 0,
            command,
        }
    }

    #[test]
    fn proposals_are_checked_for_sender_and_role() {
        // Each rejection below depends on one check in `authorize_proposal`.
        let is_allowed =
            |role, proposal: Proposal| authorize_proposal(NodeId(2), &member(role), &proposal).is_ok();
        let confirm = || Command::ConfirmPolicy { revision: 1 };
        assert!(is_allowed(Role::Node, proposal_via(2, "root", confirm())));
        assert!(!is_allowed(Role::Witness, proposal_via(2, "root", confirm())));
        assert!(!is_allowed(Role::Node, proposal_via(3, "root", confirm())));
        assert!(!is_allowed(Role::Node, proposal_via(2, "root\nroot", confirm())));
        assert!(!is_allowed(Role::Node, proposal_via(2, &"x".repeat(600), confirm())));
        assert!(!is_allowed(Role::Node, proposal_via(2, "root", Command::ExpirePolicy { revision: 1 })));
        assert!(!is_allowed(
            Role::Node,
            proposal_via(2, "root", Command::RecordConfirmTimeLeft { revision: 1, left_ms: 0 })
        ));
        assert!(!is_allowed(
            Role::Node,
            proposal_via(2, "root", Command::SetVoters { voters: [NodeId(2)].into() })
        ));
        let redeem = || Command::RedeemToken {
            token: TokenId([0; 8]),
            secret_sha256: [0; 32],
            key_sha256: [0; 32],
            node: NodeId(3),
            name: "c".to_owned(),
            addresses: vec![],
            store: StoreId([0; 16]),
        };
        assert!(
            is_allowed(Role::Node, proposal_via(2, "root", redeem()))
                && !is_allowed(Role::Witness, proposal_via(2, "root", redeem()))
        );
        let certify = |node| Command::RecordCertificate {
            node: NodeId(node),
            key_sha256: [0; 32],
            certificate_not_after_unix_s: 0,
        };
        assert!(is_allowed(Role::Witness, proposal_via(2, "root", certify(2))));
        assert!(!is_allowed(Role::Witness, proposal_via(2, "root", certify(1))));
        let leave = |nodes: &[u64]| Command::MarkCaRotationDone {
            nodes: nodes.iter().copied().map(NodeId).collect(),
        };
        assert!(is_allowed(Role::Witness, proposal_via(2, "root", leave(&[2]))));
        for others in [&[][..], &[1], &[1, 2]] {
            assert!(!is_allowed(Role::Node, proposal_via(2, "root", leave(others))), "{others:?}");
        }
        assert!(!is_allowed(
            Role::Witness,
            proposal_via(
                2,
                "root",
                Command::ChangeCa { ca_sha256: [1; 32], members_with_ca: std::collections::BTreeSet::new() }
            )
        ));
    }
    /// Returns one instance of every command, referring to `node` where applicable. The exhaustive match
    /// stops compiling when a command is added, as a reminder to extend the list.
    fn every_command(node: NodeId) -> Vec<Command> {
        let all = vec![
            Command::CreateToken {
                token: TokenId([0; 8]),
                secret_sha256: [0; 32],
                role: Role::Node,
                expires_unix_ms: 0,
            },
            Command::RevokeToken { token: TokenId([0; 8]) },
            Command::RedeemToken {
                token: TokenId([0; 8]),
                secret_sha256: [0; 32],
                key_sha256: [0; 32],
                node,
                name: "c".to_owned(),
                addresses: vec![],
                store: StoreId([0; 16]),
            },
            Command::RemoveMember { node },
            Command::SetVoters { voters: [node].into() },
            Command::SetMemberAddresses { node, addresses: vec![] },
            Command::RecordCertificate { node, key_sha256: [0; 32], certificate_not_after_unix_s: 0 },
            Command::ApplyPolicy { base_revision: 0, text: "".into(), confirm_timeout: None },
            Command::ConfirmPolicy { revision: 1 },
            Command::RollbackPolicy { base_revision: 0, target_revision: 1, confirm_timeout: None },
            Command::ExpirePolicy { revision: 1 },
            Command::SetAgeing { epoch: 1, is_aggressive: true, reason: String::new() },
            Command::RaiseFormat {
                format: Format::NEWEST,
                newest_format_by_member: [(node, Format::NEWEST)].into(),
            },
            Command::RecordConfirmTimeLeft { revision: 1, left_ms: 0 },
            Command::ReleasePortBlocks { node },
            Command::ChangeCa { ca_sha256: [0; 32], members_with_ca: std::collections::BTreeSet::new() },
            Command::MarkCaRotationDone { nodes: [node].into() },
            Command::ChangeLists { changes: Vec::new() },
            Command::ApplyCommentedPolicy {
                base_revision: 0,
                text: "".into(),
                confirm_timeout: None,
                comment: String::new(),
            },
        ];
        for command in &all {
            match command {
                Command::CreateToken { .. }
                | Command::RevokeToken { .. }
                | Command::RedeemToken { .. }
                | Command::RemoveMember { .. }
                | Command::SetVoters { .. }
                | Command::SetMemberAddresses { .. }
                | Command::RecordCertificate { .. }
                | Command::ApplyPolicy { .. }
                | Command::ApplyCommentedPolicy { .. }
                | Command::ConfirmPolicy { .. }
                | Command::RollbackPolicy { .. }
                | Command::ExpirePolicy { .. }
                | Command::SetAgeing { .. }
                | Command::RaiseFormat { .. }
                | Command::RecordConfirmTimeLeft { .. }
                | Command::ReleasePortBlocks { .. }
                | Command::ChangeCa { .. }
                | Command::MarkCaRotationDone { .. }
                | Command::ChangeLists { .. } => {}
            }
        }
        all
    }

    #[test]
    fn witness_may_only_change_itself() {
        // These are the only commands that a witness's certificate may send. Its local socket is restricted
        // by the same `Command::affects_only_member`. Any further command would be available to whoever controls the
        // least trusted machine.
        let witness = NodeId(2);
        let allowed_commands = |subject| {
            let permitted = every_command(subject).into_iter().filter(|command| {
                let authorized = authorize_proposal(
                    witness,
                    &member(Role::Witness),
                    &proposal_via(2, "root", command.clone()),
                );
                assert_eq!(authorized.is_ok(), command.affects_only_member(witness), "{command:?}");
                authorized.is_ok()
            });
            permitted.collect::<Vec<_>>()
        };
        assert_eq!(allowed_commands(NodeId(1)), []);
        assert!(matches!(
            allowed_commands(witness)[..],
            [
                Command::SetMemberAddresses { .. },
                Command::RecordCertificate { .. },
                Command::MarkCaRotationDone { .. }
            ]
        ));
        let propose = RpcRequest::Propose(proposal_via(2, "root", Command::ConfirmPolicy { revision: 1 }));
        let offer = CaOffer { certificate: vec![], private_keys_pem: None };
        for (request, is_allowed) in [
            (propose, true),
            (RpcRequest::WaitEnforced { revision: 1, policy_sha256: [0; 32], timeout_ms: 0 }, false),
            (RpcRequest::GetStatusReport, true),
            (RpcRequest::GetAppliedIndex, true),
            (RpcRequest::GetRaftFault, true),
            (RpcRequest::RotateCertificate { requested_by: String::new(), timeout_ms: 0 }, false),
            (RpcRequest::SignCertificate { csr: vec![] }, true),
            (RpcRequest::StageCa(offer), false),
        ] {
            // The exhaustive match stops compiling when a request is added, as a reminder to extend the list
            // above.
            match request {
                RpcRequest::Propose(_)
                | RpcRequest::WaitEnforced { .. }
                | RpcRequest::GetStatusReport
                | RpcRequest::GetAppliedIndex
                | RpcRequest::GetRaftFault
                | RpcRequest::RotateCertificate { .. }
                | RpcRequest::SignCertificate { .. }
                | RpcRequest::StageCa(_) => {
                    assert_eq!(is_allowed_for_witness(&request), is_allowed, "{request:?}")
                }
            }
        }
    }
}
