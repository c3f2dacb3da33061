//! Handlers for RPC requests from peers.

use super::MembershipState;
use super::new_ca;
use super::propose;
use super::renew;
use super::rpc::{RpcAnswer, RpcRequest};
use crate::member::shared::MemberShared;
use crate::quic::hello::printable;
use std::sync::Arc;
use std::time::Duration;
use tidegate_sync::cluster::{Command, Member, NodeId, Proposal, Role};
use tokio::time::timeout;

/// Upper bound on the timeout that a peer may specify in a request.
const WAIT: Duration = Duration::from_secs(60);

/// Authorises and handles a request from the member `from`.
pub(crate) async fn answer(shared: &Arc<MemberShared>, from: NodeId, request: RpcRequest) -> RpcAnswer {
    let member = shared.state.borrow().members.get(&from).cloned();
    let Some(member) = member else {
        return RpcAnswer::Invalid(format!("the requesting node (ID {from}) is not a cluster member"));
    };
    if member.role == Role::Witness && !is_for_witnesses(&request) {
        return RpcAnswer::Invalid(format!(
            "node {from} is a witness and is not permitted to make this request"
        ));
    }
    match request {
        RpcRequest::Propose(proposal) => match may_propose(from, &member, &proposal) {
            Ok(()) if shared.standing() == MembershipState::Member => {
                propose::for_peer(shared, &proposal).await
            }
            Ok(()) => RpcAnswer::NotLeader(None),
            Err(why) => RpcAnswer::Invalid(why),
        },
        RpcRequest::WaitEnforced { revision, sha256, timeout_ms } => {
            let within = Duration::from_millis(timeout_ms).min(WAIT);
            RpcAnswer::Enforced(wait_enforced(shared, revision, sha256, within).await)
        }
        RpcRequest::Report => RpcAnswer::Report(shared.report().await),
        RpcRequest::Rotate { by, timeout_ms } => {
            let by = format!("{} (via node {from})", printable(&by, 200));
            let within = Duration::from_millis(timeout_ms).min(WAIT);
            RpcAnswer::Rotated(renew::renew(shared, &by, within).await.map_err(|e| e.to_string()))
        }
        RpcRequest::Sign { csr } => RpcAnswer::Signed(renew::sign(shared, from, &member, &csr)),
        RpcRequest::HoldCa(offer) => RpcAnswer::CaHeld(new_ca::hold(shared, &offer)),
    }
}

/// Returns true for the requests that a witness may make. A witness needs them to maintain its own
/// certificate and addresses, and to query the status of other members.
fn is_for_witnesses(request: &RpcRequest) -> bool {
    matches!(request, RpcRequest::Propose(_) | RpcRequest::Report | RpcRequest::Sign { .. })
}

/// Checks that a peer may submit a proposal. The proposal must name that peer as its sender, because the
/// sender is recorded in the history. A witness may only propose commands about itself. Internal commands
/// must come from the leader's own Raft thread.
fn may_propose(from: NodeId, member: &Member, proposal: &Proposal) -> Result<(), String> {
    let full = member.role == Role::Node;
    if proposal.via != from {
        return Err(format!(
            "the change was refused (internal error): the request from node {from} has the wrong sender ID \
             ({})",
            proposal.via
        ));
    }
    if proposal.by.len() > 2 * propose::BY_LONGEST || printable(&proposal.by, usize::MAX) != proposal.by {
        return Err("the name of the user who requested the change is too long or contains unprintable \
            characters"
            .to_owned());
    }
    match &proposal.command {
        Command::SetVoters { .. }
        | Command::ExpirePolicy { .. }
        | Command::CountTrial { .. }
        | Command::RaiseFormat { .. } => Err(format!(
            "the change was refused (internal error): node {from} sent a type of request that is not \
             allowed"
        )),
        Command::LeaveOldCa { .. } if !proposal.command.is_about(from) => Err(format!(
            "the change was refused (internal error): node {from} sent an invalid message about replacing \
             the cluster CA"
        )),
        command if !full && !command.is_about(from) => {
            Err(format!("node {from} is a witness: a witness only votes and cannot make changes"))
        }
        Command::LetPortsGo { node } if *node != from => Err(format!(
            "the change was refused (internal error): node {from} sent a change to the NAT port allocation \
             of another member, node {node}"
        )),
        _ => Ok(()),
    }
}

/// Waits until this node's engines enforce `revision` or a newer one. Fails on timeout, or if the local
/// revision has a different digest.
pub(crate) async fn wait_enforced(
    shared: &MemberShared,
    revision: u32,
    sha256: [u8; 32],
    within: Duration,
) -> Result<(), String> {
    let mut enforced = shared.enforced.subscribe();
    let there = |now: &Option<(u32, [u8; 32])>| now.is_some_and(|(number, _)| number >= revision);
    let now = match timeout(within, enforced.wait_for(there)).await {
        Ok(Ok(now)) => *now,
        _ => *shared.enforced.borrow(),
    };
    match now {
        Some((number, digest)) if number == revision && digest != sha256 => {
            Err(format!("policy mismatch: its copy of revision {revision} has different contents"))
        }
        Some((number, _)) if number >= revision => Ok(()),
        Some((number, _)) => Err(format!("the node still enforces revision {number}")),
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
            not_after_unix_s: 0,
            joined_unix_ms: 0,
            voter: true,
        }
    }

    fn asked(via: u64, by: &str, command: Command) -> Proposal {
        Proposal { id: RequestId([1; 16]), by: by.to_owned(), via: NodeId(via), at_unix_ms: 0, command }
    }

    #[test]
    fn a_peer_proposes_only_in_its_own_name_and_right() {
        // Each rejection below depends on one check in `may_propose`.
        let may = |role, proposal: Proposal| may_propose(NodeId(2), &member(role), &proposal).is_ok();
        let confirm = || Command::ConfirmPolicy { revision: 1 };
        assert!(may(Role::Node, asked(2, "root", confirm())));
        assert!(!may(Role::Witness, asked(2, "root", confirm())));
        assert!(!may(Role::Node, asked(3, "root", confirm())));
        assert!(!may(Role::Node, asked(2, "root\nroot", confirm())));
        assert!(!may(Role::Node, asked(2, &"x".repeat(600), confirm())));
        assert!(!may(Role::Node, asked(2, "root", Command::ExpirePolicy { revision: 1 })));
        assert!(!may(Role::Node, asked(2, "root", Command::CountTrial { revision: 1, left_ms: 0 })));
        assert!(!may(Role::Node, asked(2, "root", Command::SetVoters { voters: [NodeId(2)].into() })));
        let redeem = || Command::Redeem {
            token: TokenId([0; 8]),
            secret_sha256: [0; 32],
            key_sha256: [0; 32],
            node: NodeId(3),
            name: "c".to_owned(),
            addresses: vec![],
            store: StoreId([0; 16]),
        };
        assert!(
            may(Role::Node, asked(2, "root", redeem())) && !may(Role::Witness, asked(2, "root", redeem()))
        );
        let certify =
            |node| Command::Certify { node: NodeId(node), key_sha256: [0; 32], not_after_unix_s: 0 };
        assert!(may(Role::Witness, asked(2, "root", certify(2))));
        assert!(!may(Role::Witness, asked(2, "root", certify(1))));
        let leave =
            |nodes: &[u64]| Command::LeaveOldCa { nodes: nodes.iter().copied().map(NodeId).collect() };
        assert!(may(Role::Witness, asked(2, "root", leave(&[2]))));
        for others in [&[][..], &[1], &[1, 2]] {
            assert!(!may(Role::Node, asked(2, "root", leave(others))), "{others:?}");
        }
        assert!(!may(
            Role::Witness,
            asked(
                2,
                "root",
                Command::ChangeCa { ca_sha256: [1; 32], holders: std::collections::BTreeSet::new() }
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
            Command::Redeem {
                token: TokenId([0; 8]),
                secret_sha256: [0; 32],
                key_sha256: [0; 32],
                node,
                name: "c".to_owned(),
                addresses: vec![],
                store: StoreId([0; 16]),
            },
            Command::Remove { node },
            Command::SetVoters { voters: [node].into() },
            Command::Advertise { node, addresses: vec![] },
            Command::Certify { node, key_sha256: [0; 32], not_after_unix_s: 0 },
            Command::ApplyPolicy { base: 0, text: "".into(), lease: None },
            Command::ConfirmPolicy { revision: 1 },
            Command::RollbackPolicy { base: 0, to: 1, lease: None },
            Command::ExpirePolicy { revision: 1 },
            Command::SetAgeing { epoch: 1, on: true, reason: String::new() },
            Command::RaiseFormat { format: Format::NEWEST, spoken: [(node, Format::NEWEST)].into() },
            Command::CountTrial { revision: 1, left_ms: 0 },
            Command::LetPortsGo { node },
            Command::ChangeCa { ca_sha256: [0; 32], holders: std::collections::BTreeSet::new() },
            Command::LeaveOldCa { nodes: [node].into() },
            Command::ChangeLists { changes: Vec::new() },
        ];
        for command in &all {
            match command {
                Command::CreateToken { .. }
                | Command::RevokeToken { .. }
                | Command::Redeem { .. }
                | Command::Remove { .. }
                | Command::SetVoters { .. }
                | Command::Advertise { .. }
                | Command::Certify { .. }
                | Command::ApplyPolicy { .. }
                | Command::ConfirmPolicy { .. }
                | Command::RollbackPolicy { .. }
                | Command::ExpirePolicy { .. }
                | Command::SetAgeing { .. }
                | Command::RaiseFormat { .. }
                | Command::CountTrial { .. }
                | Command::LetPortsGo { .. }
                | Command::ChangeCa { .. }
                | Command::LeaveOldCa { .. }
                | Command::ChangeLists { .. } => {}
            }
        }
        all
    }

    #[test]
    fn a_witness_asks_for_nothing_but_what_is_its_own() {
        // These are the only commands that a witness's certificate may send. Its local socket is restricted
        // by the same `Command::is_about`. Any further command would be available to whoever controls the
        // least trusted machine.
        let witness = NodeId(2);
        let allowed = |about| {
            let asked = every_command(about).into_iter().filter(|command| {
                let allowed =
                    may_propose(witness, &member(Role::Witness), &asked(2, "root", command.clone()));
                assert_eq!(allowed.is_ok(), command.is_about(witness), "{command:?}");
                allowed.is_ok()
            });
            asked.collect::<Vec<_>>()
        };
        assert_eq!(allowed(NodeId(1)), []);
        assert!(matches!(
            allowed(witness)[..],
            [Command::Advertise { .. }, Command::Certify { .. }, Command::LeaveOldCa { .. }]
        ));
        let propose = RpcRequest::Propose(asked(2, "root", Command::ConfirmPolicy { revision: 1 }));
        let offer = CaOffer { certificate: vec![], keys: None };
        for (request, may) in [
            (propose, true),
            (RpcRequest::WaitEnforced { revision: 1, sha256: [0; 32], timeout_ms: 0 }, false),
            (RpcRequest::Report, true),
            (RpcRequest::Rotate { by: String::new(), timeout_ms: 0 }, false),
            (RpcRequest::Sign { csr: vec![] }, true),
            (RpcRequest::HoldCa(offer), false),
        ] {
            // The exhaustive match stops compiling when a request is added, as a reminder to extend the list
            // above.
            match request {
                RpcRequest::Propose(_)
                | RpcRequest::WaitEnforced { .. }
                | RpcRequest::Report
                | RpcRequest::Rotate { .. }
                | RpcRequest::Sign { .. }
                | RpcRequest::HoldCa(_) => assert_eq!(is_for_witnesses(&request), may, "{request:?}"),
            }
        }
    }
}
