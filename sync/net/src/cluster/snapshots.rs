//! Snapshot tests for the wire encoding of messages between members.
//!
//! Within a sample, no two fields have the same value, so that swapping two fields changes the bytes.

use super::join::{Admission, Admitted, JoinAnswer};
use super::rpc::{CaOffer, RpcAnswer, RpcRequest};
use crate::member::health::NodeReport;
use crate::member::request::NodeRequest;
use crate::quic::endpoint::Close;
use crate::quic::frame::MessageKind;
use crate::quic::hello::{Hello, HelloCode, Versions};
use tidegate_snapshots::Snapshot;
use tidegate_sync::cluster::{
    ClusterId, Command, Member, NodeId, Outcome, Proposal, ProposalRefusal, RequestId, Role, StoreId, TokenId,
};
use tidegate_sync::codec::encode;

const VERSIONS: Versions = Versions { min: 1, max: 7 };
const CLUSTER: ClusterId = ClusterId([1; 16]);
const STORE: StoreId = StoreId([2; 16]);

fn add_join(snapshot: &mut Snapshot) {
    let addresses = vec!["192.0.2.1:7400".parse().unwrap()];
    let (name, role) = ("name".to_owned(), Role::Witness);
    let request = Admission {
        token: TokenId([3; 8]),
        secret: [4; 16],
        csr: vec![5],
        name: name.clone(),
        addresses: addresses.clone(),
        store: STORE,
        role,
    };
    snapshot.add_bytes("join request", &request.write(VERSIONS));
    let member = Member {
        name,
        role,
        addresses: addresses.clone(),
        store: STORE,
        key_sha256: [6; 32],
        not_after_unix_s: 7,
        joined_unix_ms: 8,
        voter: false,
    };
    let admitted = Admitted {
        cluster: CLUSTER,
        cluster_name: "cluster".into(),
        generation: 9,
        node: NodeId(10),
        certificate: vec![11],
        ca_key: Some("key".into()),
        members: [(NodeId(12), member)].into(),
    };
    for (name, answer) in [
        ("version", JoinAnswer::Version("text".into())),
        ("admitted", JoinAnswer::Admitted(Box::new(admitted))),
        ("refused", JoinAnswer::Refused(ProposalRefusal::WrongSecret)),
        ("invalid", JoinAnswer::Invalid("text".into())),
        ("retry", JoinAnswer::Again("text".into())),
        ("redirect", JoinAnswer::Elsewhere(addresses)),
    ] {
        snapshot.add_bytes(format!("join response {name}"), &encode(&answer));
    }
}

fn add_rpc(snapshot: &mut Snapshot) {
    let command = Command::ConfirmPolicy { revision: 4 };
    let proposal =
        Proposal { id: RequestId([1; 16]), by: "by".into(), via: NodeId(2), at_unix_ms: 3, command };
    for (name, request) in [
        ("propose", RpcRequest::Propose(proposal)),
        ("wait", RpcRequest::WaitEnforced { revision: 1, sha256: [2; 32], timeout_ms: 3 }),
        ("report", RpcRequest::Report),
        ("rotate", RpcRequest::Rotate { by: "by".into(), timeout_ms: 1 }),
        ("sign", RpcRequest::Sign { csr: vec![1] }),
        ("store CA", RpcRequest::HoldCa(CaOffer { certificate: vec![1], keys: Some("keys".into()) })),
    ] {
        snapshot.add_bytes(format!("request {name}"), &encode(&request));
    }
    let report = NodeReport {
        build: "build".into(),
        enforced: Some((1, [2; 32])),
        certificate_not_after_unix_s: 3,
        applied: 4,
        state_sha256: [5; 32],
        uptime_s: 6,
    };
    for (name, answer) in [
        ("outcome", RpcAnswer::Outcome(Outcome::Done)),
        ("not leader", RpcAnswer::NotLeader(Some(NodeId(2)))),
        ("busy", RpcAnswer::Busy),
        ("invalid", RpcAnswer::Invalid("text".into())),
        ("lost", RpcAnswer::Lost),
        ("enforced", RpcAnswer::Enforced(Err("text".into()))),
        ("report", RpcAnswer::Report(report)),
        ("rotated", RpcAnswer::Rotated(Ok(1))),
        ("signed", RpcAnswer::Signed(Ok(vec![1]))),
        ("CA stored", RpcAnswer::CaHeld(Ok(()))),
    ] {
        snapshot.add_bytes(format!("response {name}"), &encode(&answer));
    }
}

#[test]
fn snapshot_of_member_messages() {
    let mut snapshot = Snapshot::new("bytes-members");
    let hello = Hello {
        cluster: CLUSTER,
        node: NodeId(3),
        generation: 4,
        store: STORE,
        boot: [5; 16],
        build: "build".into(),
    };
    snapshot.add_bytes("hello", &hello.write(VERSIONS));
    add_join(&mut snapshot);
    add_rpc(&mut snapshot);
    snapshot.add_bytes(
        "API request",
        &encode(&NodeRequest { path: "/path".into(), body: Some(vec![1]), by: "by".into() }),
    );
    let kinds = {
        use MessageKind::*;
        [Hello, HelloAnswer, Request, Answer, Raft, Bulk, Join, JoinAnswer, Ask, Reply, Antedate, Antedated]
    };
    snapshot.add_bytes("message kinds", &kinds.map(MessageKind::number));
    let codes = {
        use HelloCode::*;
        [Version, Unknown, Removed, Fenced, Store, Duplicate, Identity, Out]
    };
    snapshot.add_bytes("hello refusal codes", &codes.map(|code| code.number() as u8));
    let closes =
        [Close::Shutdown, Close::Removed, Close::Violation, Close::Replaced, Close::Refused, Close::Done];
    snapshot.add_bytes("close codes", &closes.map(|close| close as u8));
    snapshot.check();
}
