//! Snapshot test for the encoding of Raft log entries, the replicated state and join tokens.
//!
//! Within a sample, no two fields have the same value, so that swapping two fields changes the bytes.

use super::lists::{Block, ListChange, ListEdit, ListLimitError};
use super::*;
use crate::codec::encode;
use crate::format::Format;
use tidegate_snapshots::Snapshot;

const CONFIRM_TIMEOUT: Option<ConfirmTimeout> =
    Some(ConfirmTimeout { remaining_ms: 5_000, deadline_unix_ms: 6_000 });
const TOKEN: TokenId = TokenId([7; 8]);

fn sample_addresses() -> Vec<std::net::SocketAddr> {
    vec!["192.0.2.1:7400".parse().unwrap(), "[2001:db8::1]:7402".parse().unwrap()]
}

fn sample_list_changes() -> Vec<ListChange> {
    let prefix = "198.51.100.0/24".parse().unwrap();
    let edit = |edit| ListChange::Edit {
        list: "list".into(),
        edit,
        prefixes: vec![prefix],
        hosts: vec!["a.example".into()],
    };
    let resolved = [("192.0.2.9".parse().unwrap(), Some(11))].into();
    let block = Block {
        prefix,
        expires_unix_ms: Some(1 << 50),
        reason: "why".into(),
        created_by: "by".into(),
        created_unix_ms: 13,
    };
    vec![
        edit(ListEdit::Remove),
        edit(ListEdit::Replace),
        edit(ListEdit::Add),
        ListChange::SetResolvedAddresses {
            list: "list".into(),
            host: "a.example".into(),
            addresses: resolved,
        },
        ListChange::Block(14, block.clone()),
        ListChange::Block(15, block),
        ListChange::Unblock(14),
    ]
}

/// Returns sample commands, ordered so that applying them populates every part of the state.
fn sample_commands() -> Vec<(&'static str, Command)> {
    let (node, secret_sha256) = (NodeId(2), [8; 32]);
    let (name, store) = ("second".to_owned(), StoreId([10; 16]));
    vec![
        (
            "create token",
            Command::CreateToken { token: TOKEN, secret_sha256, role: Role::Node, expires_unix_ms: 1 << 50 },
        ),
        (
            "redeem",
            Command::RedeemToken {
                token: TOKEN,
                secret_sha256,
                key_sha256: [9; 32],
                node,
                name,
                addresses: sample_addresses(),
                store,
            },
        ),
        ("revoke token", Command::RevokeToken { token: TokenId([6; 8]) }),
        ("set voters", Command::SetVoters { voters: [NodeId(1)].into() }),
        ("advertise", Command::SetMemberAddresses { node, addresses: sample_addresses() }),
        (
            "certify",
            Command::RecordCertificate { node, key_sha256: [11; 32], certificate_not_after_unix_s: 12 },
        ),
        (
            "apply policy",
            Command::ApplyPolicy {
                base_revision: 1,
                text: "# second\n".into(),
                confirm_timeout: CONFIRM_TIMEOUT,
            },
        ),
        ("expire policy", Command::ExpirePolicy { revision: 2 }),
        ("confirm policy", Command::ConfirmPolicy { revision: 2 }),
        (
            "apply policy to be replaced",
            Command::ApplyPolicy {
                base_revision: 1,
                text: "# third\n".into(),
                confirm_timeout: CONFIRM_TIMEOUT,
            },
        ),
        (
            "roll back policy",
            Command::RollbackPolicy {
                base_revision: 3,
                target_revision: 2,
                confirm_timeout: CONFIRM_TIMEOUT,
            },
        ),
        ("count trial", Command::RecordConfirmTimeLeft { revision: 4, left_ms: 4_000 }),
        ("set ageing", Command::SetAgeing { epoch: 1, is_aggressive: true, reason: "reason".into() }),
        (
            "raise format",
            Command::RaiseFormat { format: Format(5), newest_format_by_member: [(node, Format(6))].into() },
        ),
        ("release ports", Command::ReleasePortBlocks { node }),
        ("change CA", Command::ChangeCa { ca_sha256: [13; 32], members_with_ca: [NodeId(1), node].into() }),
        ("leave old CA", Command::MarkCaRotationDone { nodes: [node].into() }),
        ("change lists", Command::ChangeLists { changes: sample_list_changes() }),
        ("remove", Command::RemoveMember { node: NodeId(9) }),
    ]
}

fn sample_refusals() -> Vec<ProposalRefusal> {
    use ProposalRefusal::*;
    let node = NodeId(3);
    vec![
        UnknownToken,
        WrongSecret,
        TokenExpired,
        TokenUsed { by: node, name: "name".into() },
        TokenExists(TOKEN),
        NameTaken { name: "name".into(), by: node },
        MembershipChanged { next_free_node_id: node },
        UnknownNode("name".into()),
        LastVoter(node),
        InvalidVoterSet,
        RevisionConflict { base_revision: 1, active_revision: 2 },
        NoSuchRevision(4),
        NotAwaitingConfirmation(5),
        ConfirmTimeoutExpired(6),
        AgeingEpochConflict { proposed_epoch: 7, current_epoch: 8 },
        PolicyTooLarge { bytes: 9, limit: 10 },
        LastNode(node),
        TooManyNodes(16),
        AddressListsFull(self::ListLimitError::TooManyPrefixesForFormat),
        AddressListsFull(self::ListLimitError::TooManyHostNames),
        AddressListsFull(self::ListLimitError::TooManyBlockedPrefixes),
    ]
}

#[test]
fn snapshot_of_replicated_state() {
    let mut snapshot = Snapshot::new("bytes-raft");
    let mut state = ClusterState::bootstrap(BootstrapParams {
        cluster: ClusterId([1; 16]),
        cluster_name: "cluster".into(),
        first_node_name: "first".into(),
        addresses: sample_addresses(),
        store: StoreId([2; 16]),
        key_sha256: [3; 32],
        certificate_not_after_unix_s: 4,
        created_by: "founder".into(),
        at_unix_ms: 5,
        policy: Some("# first\n".into()),
    });
    for (index, (name, command)) in (1..).zip(sample_commands()) {
        let proposal = Proposal {
            id: RequestId([index; 16]),
            requested_by: "operator".into(),
            via_node: NodeId(1),
            at_unix_ms: 1_000,
            command,
        };
        // Each entry is recorded in the first format in which a store can hold it.
        let format = match proposal.command {
            Command::RaiseFormat { format, .. } => format,
            Command::RecordConfirmTimeLeft { .. } => Format(1),
            Command::ReleasePortBlocks { .. } => Format(3),
            Command::ChangeCa { .. } | Command::MarkCaRotationDone { .. } => Format(5),
            Command::ChangeLists { .. } => Format(6),
            _ => Format::FIRST,
        };
        snapshot.add_bytes(format!("entry {name}"), &format.prepend_header(encode(&proposal)));
        state.apply_proposal(index.into(), &proposal);
    }
    state.removed_members.insert(NodeId(9), "ninth".into());
    // The audit entries are prose, but they are part of the digest that members compare, so they cannot
    // change either.
    for format in [0, 1, 2, 3, 4, 5, 6].map(Format) {
        state.format = format;
        let bytes = state.to_bytes();
        assert_eq!(ClusterState::from_bytes::<{ 1 << 20 }>(&bytes).unwrap().to_bytes(), bytes);
        snapshot.add_bytes(format!("state in format {format}, SHA-256"), &state.digest());
    }
    let outcomes = [
        Outcome::Done,
        Outcome::Admitted { node: NodeId(3) },
        Outcome::ActiveRevision { number: 4, unchanged: true },
    ];
    for (number, outcome) in
        outcomes.into_iter().chain(sample_refusals().into_iter().map(Outcome::Refused)).enumerate()
    {
        snapshot.add_bytes(format!("outcome {number:02}"), &encode(&outcome));
    }
    let token = JoinToken {
        ca_sha256: [1; 32],
        token: TOKEN,
        secret: [2; 16],
        role: Role::Witness,
        addresses: sample_addresses(),
    };
    snapshot.add("join token", token);
    snapshot.check();
}
