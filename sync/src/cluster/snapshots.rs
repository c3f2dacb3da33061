//! Snapshot test for the encoding of Raft log entries, the replicated state and join tokens.
//!
//! Within a sample, no two fields have the same value, so that swapping two fields changes the bytes.

use super::lists::{Block, ListChange, ListEdit, ListsFull};
use super::*;
use crate::codec::encode;
use crate::format::Format;
use tidegate_snapshots::Snapshot;

const LEASE: Option<Lease> = Some(Lease { within_ms: 5_000, deadline_unix_ms: 6_000 });
const TOKEN: TokenId = TokenId([7; 8]);

fn addresses() -> Vec<std::net::SocketAddr> {
    vec!["192.0.2.1:7400".parse().unwrap(), "[2001:db8::1]:7402".parse().unwrap()]
}

fn list_changes() -> Vec<ListChange> {
    let prefix = "198.51.100.0/24".parse().unwrap();
    let edit = |edit| ListChange::Edit {
        list: "list".into(),
        edit,
        prefixes: vec![prefix],
        hosts: vec!["a.example".into()],
    };
    let resolved = [("192.0.2.9".parse().unwrap(), Some(11))].into();
    let block =
        Block { prefix, until_unix_ms: Some(1 << 50), why: "why".into(), by: "by".into(), at_unix_ms: 13 };
    vec![
        edit(ListEdit::Remove),
        edit(ListEdit::Replace),
        edit(ListEdit::Add),
        ListChange::Resolved { list: "list".into(), host: "a.example".into(), addresses: resolved },
        ListChange::Block(14, block.clone()),
        ListChange::Block(15, block),
        ListChange::Unblock(14),
    ]
}

/// Returns sample commands, ordered so that applying them populates every part of the state.
fn commands() -> Vec<(&'static str, Command)> {
    let (node, secret_sha256) = (NodeId(2), [8; 32]);
    let (name, store) = ("second".to_owned(), StoreId([10; 16]));
    vec![
        (
            "create token",
            Command::CreateToken { token: TOKEN, secret_sha256, role: Role::Node, expires_unix_ms: 1 << 50 },
        ),
        (
            "redeem",
            Command::Redeem {
                token: TOKEN,
                secret_sha256,
                key_sha256: [9; 32],
                node,
                name,
                addresses: addresses(),
                store,
            },
        ),
        ("revoke token", Command::RevokeToken { token: TokenId([6; 8]) }),
        ("set voters", Command::SetVoters { voters: [NodeId(1)].into() }),
        ("advertise", Command::Advertise { node, addresses: addresses() }),
        ("certify", Command::Certify { node, key_sha256: [11; 32], not_after_unix_s: 12 }),
        ("apply policy", Command::ApplyPolicy { base: 1, text: "# second\n".into(), lease: LEASE }),
        ("expire policy", Command::ExpirePolicy { revision: 2 }),
        ("confirm policy", Command::ConfirmPolicy { revision: 2 }),
        (
            "apply policy to be replaced",
            Command::ApplyPolicy { base: 1, text: "# third\n".into(), lease: LEASE },
        ),
        ("roll back policy", Command::RollbackPolicy { base: 3, to: 2, lease: LEASE }),
        ("count trial", Command::CountTrial { revision: 4, left_ms: 4_000 }),
        ("set ageing", Command::SetAgeing { epoch: 1, on: true, reason: "reason".into() }),
        ("raise format", Command::RaiseFormat { format: Format(5), spoken: [(node, Format(6))].into() }),
        ("release ports", Command::LetPortsGo { node }),
        ("change CA", Command::ChangeCa { ca_sha256: [13; 32], holders: [NodeId(1), node].into() }),
        ("leave old CA", Command::LeaveOldCa { nodes: [node].into() }),
        ("change lists", Command::ChangeLists { changes: list_changes() }),
        ("remove", Command::Remove { node: NodeId(9) }),
    ]
}

fn refusals() -> Vec<ProposalRefusal> {
    use ProposalRefusal::*;
    let node = NodeId(3);
    vec![
        UnknownToken,
        WrongSecret,
        TokenExpired,
        TokenUsed { by: node, name: "name".into() },
        TokenExists(TOKEN),
        NameTaken { name: "name".into(), by: node },
        IdMoved { next: node },
        UnknownNode("name".into()),
        LastVoter(node),
        BadVoters,
        RevisionMoved { base: 1, now: 2 },
        NoSuchRevision(4),
        NotPending(5),
        LeaseExpired(6),
        EpochMoved { given: 7, now: 8 },
        TooLong { bytes: 9, limit: 10 },
        LastNode(node),
        TooManyNodes(16),
        ListsFull(self::ListsFull::Prefixes),
        ListsFull(self::ListsFull::Hosts),
        ListsFull(self::ListsFull::Blocks),
    ]
}

#[test]
fn snapshot_of_replicated_state() {
    let mut snapshot = Snapshot::new("bytes-raft");
    let mut state = ClusterState::founded(Founding {
        cluster: ClusterId([1; 16]),
        name: "cluster".into(),
        node: "first".into(),
        addresses: addresses(),
        store: StoreId([2; 16]),
        key_sha256: [3; 32],
        not_after_unix_s: 4,
        by: "founder".into(),
        at_unix_ms: 5,
        policy: Some("# first\n".into()),
    });
    for (index, (name, command)) in (1..).zip(commands()) {
        let proposal = Proposal {
            id: RequestId([index; 16]),
            by: "operator".into(),
            via: NodeId(1),
            at_unix_ms: 1_000,
            command,
        };
        snapshot
            .add_bytes(format!("entry {name}"), &proposal.command.format().with_header(encode(&proposal)));
        state.apply(index.into(), &proposal);
    }
    state.removed.insert(NodeId(9), "ninth".into());
    // The audit entries are prose, but they are part of the digest that members compare, so they cannot change either.
    for format in [0, 1, 2, 3, 4, 5, 6].map(Format) {
        state.format = format;
        let bytes = state.to_bytes();
        assert_eq!(ClusterState::from_bytes::<{ 1 << 20 }>(&bytes).unwrap().to_bytes(), bytes);
        snapshot.add_bytes(format!("state in format {format}, SHA-256"), &state.digest());
    }
    let outcomes = [
        Outcome::Done,
        Outcome::Admitted { node: NodeId(3) },
        Outcome::Revision { number: 4, unchanged: true },
    ];
    for (number, outcome) in
        outcomes.into_iter().chain(refusals().into_iter().map(Outcome::Refused)).enumerate()
    {
        snapshot.add_bytes(format!("outcome {number:02}"), &encode(&outcome));
    }
    let token = JoinToken {
        ca_sha256: [1; 32],
        token: TOKEN,
        secret: [2; 16],
        role: Role::Witness,
        addresses: addresses(),
    };
    snapshot.add("join token", token);
    snapshot.check();
}
