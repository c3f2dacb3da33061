//! Snapshot tests for the wire encoding of messages between members.
//!
//! Within a sample, no two fields have the same value, so that swapping two fields changes the bytes.

use super::join::{AdmissionGrant, AdmissionRequest, AdmissionResponse};
use super::rpc::{CaOffer, RpcRequest, RpcResponse};
use crate::member::health::NodeReport;
use crate::member::request::NodeRequest;
use crate::quic::endpoint::CloseCode;
use crate::quic::frame::MessageKind;
use crate::quic::hello::{Hello, HelloRefusalCode, VersionRange};
use tidegate_snapshots::Snapshot;
use tidegate_sync::cluster::{
    ClusterId, Command, Member, NodeId, Outcome, Proposal, ProposalRefusal, RequestId, Role, StoreId, TokenId,
};
use tidegate_sync::codec::encode;

const VERSIONS: VersionRange = VersionRange { min: 1, max: 7 };
const CLUSTER: ClusterId = ClusterId([1; 16]);
const STORE: StoreId = StoreId([2; 16]);

fn add_join_messages(snapshot: &mut Snapshot) {
    let addresses = vec!["192.0.2.1:7400".parse().unwrap()];
    let (name, role) = ("name".to_owned(), Role::Witness);
    let request = AdmissionRequest {
        token: TokenId([3; 8]),
        secret: [4; 16],
        csr: vec![5],
        name: name.clone(),
        addresses: addresses.clone(),
        store: STORE,
        role,
    };
    snapshot.add_bytes("join request", &request.encode(VERSIONS));
    let member = Member {
        name,
        role,
        addresses: addresses.clone(),
        store: STORE,
        key_sha256: [6; 32],
        certificate_not_after_unix_s: 7,
        joined_unix_ms: 8,
        voter: false,
    };
    let grant = AdmissionGrant {
        cluster: CLUSTER,
        cluster_name: "cluster".into(),
        cluster_generation: 9,
        node: NodeId(10),
        certificate: vec![11],
        ca_private_keys_pem: Some("key".into()),
        members: [(NodeId(12), member)].into(),
    };
    for (name, response) in [
        ("version", AdmissionResponse::VersionMismatch("text".into())),
        ("admitted", AdmissionResponse::Admitted(Box::new(grant))),
        ("refused", AdmissionResponse::Refused(ProposalRefusal::WrongSecret)),
        ("invalid", AdmissionResponse::Invalid("text".into())),
        ("retry", AdmissionResponse::Retry("text".into())),
        ("redirect", AdmissionResponse::Redirect(addresses)),
    ] {
        snapshot.add_bytes(format!("join response {name}"), &encode(&response));
    }
}

fn add_rpc_messages(snapshot: &mut Snapshot) {
    let command = Command::ConfirmPolicy { revision: 4 };
    let proposal = Proposal {
        id: RequestId([1; 16]),
        requested_by: "by".into(),
        via_node: NodeId(2),
        at_unix_ms: 3,
        command,
    };
    for (name, request) in [
        ("propose", RpcRequest::Propose(proposal)),
        ("wait", RpcRequest::WaitEnforced { revision: 1, policy_sha256: [2; 32], timeout_ms: 3 }),
        ("report", RpcRequest::GetStatusReport),
        ("Raft fault", RpcRequest::GetRaftFault),
        ("rotate", RpcRequest::RotateCertificate { requested_by: "by".into(), timeout_ms: 1 }),
        ("sign", RpcRequest::SignCertificate { csr: vec![1] }),
        (
            "store CA",
            RpcRequest::StageCa(CaOffer { certificate: vec![1], private_keys_pem: Some("keys".into()) }),
        ),
    ] {
        snapshot.add_bytes(format!("request {name}"), &encode(&request));
    }
    let report = NodeReport {
        build: "build".into(),
        enforced_policy: Some((1, [2; 32])),
        certificate_not_after_unix_s: 3,
        applied_index: 4,
        state_sha256: [5; 32],
        uptime_s: 6,
    };
    for (name, response) in [
        ("outcome", RpcResponse::Outcome(Outcome::Done)),
        ("not leader", RpcResponse::NotLeader(Some(NodeId(2)))),
        ("busy", RpcResponse::Busy),
        ("invalid", RpcResponse::Invalid("text".into())),
        ("lost", RpcResponse::OutcomeUnknown),
        ("enforced", RpcResponse::PolicyEnforced(Err("text".into()))),
        ("report", RpcResponse::Report(report)),
        ("Raft fault", RpcResponse::RaftFault(Some("text".into()))),
        ("rotated", RpcResponse::CertificateRotated(Ok(1))),
        ("signed", RpcResponse::CertificateSigned(Ok(vec![1]))),
        ("CA stored", RpcResponse::CaStaged(Ok(()))),
    ] {
        snapshot.add_bytes(format!("response {name}"), &encode(&response));
    }
}

#[test]
fn snapshot_of_member_messages() {
    let mut snapshot = Snapshot::new("bytes-members");
    let hello = Hello {
        cluster: CLUSTER,
        node: NodeId(3),
        cluster_generation: 4,
        store: STORE,
        process_id: [5; 16],
        build: "build".into(),
    };
    snapshot.add_bytes("hello", &hello.encode(VERSIONS));
    add_join_messages(&mut snapshot);
    add_rpc_messages(&mut snapshot);
    snapshot.add_bytes(
        "API request",
        &encode(&NodeRequest { path: "/path".into(), body: Some(vec![1]), requested_by: "by".into() }),
    );
    let kinds = {
        use MessageKind::*;
        [
            Hello,
            HelloResponse,
            Request,
            Response,
            Raft,
            Bulk,
            Join,
            JoinResponse,
            ApiRequest,
            ApiResponse,
            BackdateRequest,
            BackdateResponse,
        ]
    };
    snapshot.add_bytes("message kinds", &kinds.map(MessageKind::wire_number));
    let codes = {
        use HelloRefusalCode::*;
        [
            VersionMismatch,
            UnknownNode,
            Removed,
            Fenced,
            StoreMismatch,
            DuplicateProcess,
            IdentityMismatch,
            ResponderNotMember,
        ]
    };
    snapshot.add_bytes("hello refusal codes", &codes.map(|code| code.wire_number() as u8));
    let close_codes = [
        CloseCode::Shutdown,
        CloseCode::Removed,
        CloseCode::ProtocolViolation,
        CloseCode::Replaced,
        CloseCode::Refused,
        CloseCode::Done,
    ];
    snapshot.add_bytes("close codes", &close_codes.map(|close| close as u8));
    snapshot.check();
}
