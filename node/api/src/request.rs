//! The table of the daemon's API endpoints: path, request type, response type and permitted callers.
//!
//! The CLI, other members and the daemon's own HTTP routers all use this table. `tidegate COMMAND -o json`
//! prints the responses, so changes to paths and types must be additive.

use crate as api;
use crate::EmptyBody;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::marker::PhantomData;
use tidegate_gateway::record::FederationRecord;
use tidegate_gateway::wireguard::PeerUpdate;
use tidegate_rules::LocalConnection;

/// An API endpoint of the daemon.
pub trait ApiRequest: Copy + Send + Sync + 'static {
    type Request: Serialize + DeserializeOwned + Send + 'static;
    /// The response type: a single value, or a stream of [`JsonLines`].
    type Response: 'static;
    /// URL path of the endpoint.
    const PATH: &'static str;
    /// HTTP method and encoding of the request.
    const ENCODING: RequestEncoding;
}

/// The request type of an endpoint that takes no parameters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NoParams {}

/// The HTTP method and encoding of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestEncoding {
    /// GET, with the parameters in the query string.
    QueryString,
    /// POST, with a JSON body.
    JsonBody,
    /// POST, with a JSON body that may be as large as a policy text.
    LargeJsonBody,
}

/// A streamed response with one JSON value per line.
#[derive(Debug)]
pub struct JsonLines<T>(PhantomData<fn() -> T>);

/// Marks an endpoint that the caller class `Caller` may use.
pub trait CallableBy<Caller>: ApiRequest {}
/// Caller class: users with access to the control socket.
#[derive(Debug)]
pub enum OperatorCaller {}
/// Caller class: other cluster members. Their requests cover only the node's local state, and are never
/// forwarded to further nodes.
#[derive(Debug)]
pub enum MemberCaller {}

/// Encodes a request. Returns the path with any query string, and the body if the request is a POST.
pub fn encode_request<Q: ApiRequest>(
    _: Q,
    request: &Q::Request,
) -> Result<(String, Option<Vec<u8>>), serde_json::Error> {
    match Q::ENCODING {
        RequestEncoding::QueryString => Ok((append_query_string(Q::PATH, request)?, None)),
        RequestEncoding::JsonBody | RequestEncoding::LargeJsonBody => {
            Ok((Q::PATH.to_owned(), Some(serde_json::to_vec(request)?)))
        }
    }
}

/// Appends the fields of `query` that are not `None` to `path`, as a URL-encoded query string.
fn append_query_string(path: &str, query: &impl Serialize) -> Result<String, serde_json::Error> {
    let encoded: String = serde_urlencoded::to_string(query).map_err(serde::ser::Error::custom)?;
    Ok(if encoded.is_empty() { path.to_owned() } else { format!("{path}?{encoded}") })
}

macro_rules! api_endpoints {
    ($($caller:ident $(and $other_caller:ident)?: $name:ident $encoding:ident $path:literal, $request:ty => $response:ty;)*) => {$(
        #[doc = concat!("`", $path, "`")]
        #[derive(Clone, Copy, Debug)]
        pub struct $name;

        impl ApiRequest for $name {
            type Request = $request;
            type Response = $response;
            const PATH: &'static str = $path;
            const ENCODING: RequestEncoding = RequestEncoding::$encoding;
        }
        impl CallableBy<$caller> for $name {}
        $(impl CallableBy<$other_caller> for $name {})?
    )*};
}

api_endpoints! {
    OperatorCaller: Version QueryString "/v1/version", NoParams => api::Version;
    OperatorCaller: Status QueryString "/v1/status", NoParams => api::Status;
    OperatorCaller and MemberCaller: Ports QueryString "/v1/ports", NoParams => api::PortList;
    OperatorCaller: Drops QueryString "/v1/drops", NoParams => api::DropsResponse;
    MemberCaller: Readiness QueryString "/v1/readiness", NoParams => api::NodeReadiness;
    MemberCaller: Load QueryString "/v1/load", api::LoadQuery => Vec<api::LoadStep>;
    MemberCaller: Neighbours QueryString "/v1/neighbours", NoParams => Vec<api::SharedNeighbour>;
    MemberCaller: LocalConnections QueryString "/v1/services/connections", NoParams => Vec<LocalConnection>;

    OperatorCaller and MemberCaller: Sessions QueryString "/v1/sessions", api::SessionQuery => JsonLines<api::SessionListLine>;
    OperatorCaller and MemberCaller: Session QueryString "/v1/session", api::SessionQuery => api::SessionDetails;
    OperatorCaller and MemberCaller: SummarizeSessions QueryString "/v1/sessions/summary", api::SessionQuery => api::SessionSummary;
    OperatorCaller and MemberCaller: WatchSessions QueryString "/v1/sessions/watch", api::SessionQuery => JsonLines<api::WatchLine>;
    OperatorCaller and MemberCaller: ClearSessions JsonBody "/v1/sessions/clear", api::ClearRequest => api::ClearReply;
    OperatorCaller: VerifySessions QueryString "/v1/sessions/verify", NoParams => api::VerifyResponse;
    MemberCaller: SessionDigests QueryString "/v1/verify/digests", NoParams => api::NodeDigests;
    MemberCaller: DigestBucket QueryString "/v1/verify/bucket", api::BucketQuery => api::BucketSessions;

    // A POST, so that read-only users cannot capture: payloads can contain passwords.
    OperatorCaller and MemberCaller: Capture JsonBody "/v1/sessions/capture", api::CaptureRequest => JsonLines<api::CaptureLine>;
    MemberCaller: Clock QueryString "/v1/clock", NoParams => i64;
    OperatorCaller and MemberCaller: WatchDrops QueryString "/v1/drops/watch", api::SessionQuery => JsonLines<api::DropLine>;
    OperatorCaller: TopHosts QueryString "/v1/sessions/top", api::HostsQuery => api::TopHosts;
    MemberCaller: LocalTopHosts QueryString "/v1/sessions/top", api::HostsQuery => JsonLines<api::TopHosts>;
    OperatorCaller: ExplainHost QueryString "/v1/explain/host", api::HostQuery => api::ExplainHostResponse;
    MemberCaller: ExplainHostLocally QueryString "/v1/explain/host", api::HostQuery => api::HostExplanation;

    OperatorCaller: Explain QueryString "/v1/explain", api::ExplainQuery => api::ExplainResponse;
    MemberCaller: ExplainLocally QueryString "/v1/explain", api::ExplainQuery => api::Explanation;
    OperatorCaller: Events QueryString "/v1/events", api::EventQuery => api::EventList;
    MemberCaller: LocalEvents QueryString "/v1/events", api::LocalEventQuery => api::LocalEvents;
    OperatorCaller: WatchEvents QueryString "/v1/events/watch", api::EventQuery => JsonLines<api::EventLine>;

    OperatorCaller: Policy QueryString "/v1/policy", api::PolicyQuery => api::PolicyDetails;
    OperatorCaller: PolicyText QueryString "/v1/policy/text", api::PolicyTextQuery => api::PolicyText;
    OperatorCaller: PolicyHistory QueryString "/v1/policy/history", NoParams => api::PolicyHistory;
    OperatorCaller: ReloadPolicy JsonBody "/v1/policy/reload", api::ReloadRequest => api::PolicyReload;
    OperatorCaller: ApplyPolicy LargeJsonBody "/v1/policy/apply", api::ApplyRequest => api::PolicyChangeResponse;
    OperatorCaller: ConfirmPolicy JsonBody "/v1/policy/confirm", api::ConfirmRequest => api::PolicyChangeResponse;
    OperatorCaller: RollBackPolicy JsonBody "/v1/policy/rollback", api::RollbackRequest => api::PolicyChangeResponse;
    OperatorCaller: WatchCandidatePolicy LargeJsonBody "/v1/policy/watch", api::CandidateRequest => JsonLines<api::CandidateLine>;
    // A POST, so that read-only users cannot make a backup: it contains the policy's secrets.
    OperatorCaller: BackUpPolicy JsonBody "/v1/policy/backup", NoParams => api::PolicyBackup;
    MemberCaller: WireGuardKeys QueryString "/v1/policy/wireguard-keys", NoParams => api::WireGuardKeys;
    MemberCaller: RuleUsage QueryString "/v1/policy/usage", NoParams => api::RuleUsageByName;

    OperatorCaller: Cluster QueryString "/v1/cluster", NoParams => api::ClusterStatus;
    OperatorCaller: ClusterMembers QueryString "/v1/cluster/members", NoParams => api::MemberList;
    OperatorCaller: ClusterHistory QueryString "/v1/cluster/history", api::HistoryQuery => api::ClusterHistory;
    OperatorCaller: Occupancy QueryString "/v1/cluster/occupancy", NoParams => api::ClusterOccupancy;
    OperatorCaller: Impact QueryString "/v1/cluster/impact", api::ImpactQuery => api::Impact;
    OperatorCaller: InitCluster JsonBody "/v1/cluster/init", api::InitRequest => api::JoinResponse;
    OperatorCaller: JoinCluster JsonBody "/v1/cluster/join", api::JoinRequest => api::JoinResponse;
    OperatorCaller: RemoveMember JsonBody "/v1/cluster/remove", api::RemoveRequest => api::RemoveResponse;
    OperatorCaller: RemoveStolen JsonBody "/v1/cluster/remove-stolen", api::RemoveStolenRequest => api::RemoveStolenResponse;
    OperatorCaller: RotateCertificates JsonBody "/v1/cluster/rotate", EmptyBody => api::RotateResponse;
    OperatorCaller: RecoverCluster JsonBody "/v1/cluster/recover", api::RecoverRequest => api::RecoverResponse;
    OperatorCaller: Tokens QueryString "/v1/cluster/tokens", NoParams => api::TokenList;
    OperatorCaller: CreateToken JsonBody "/v1/cluster/tokens", api::TokenRequest => api::CreatedToken;
    OperatorCaller: RevokeToken JsonBody "/v1/cluster/tokens/revoke", api::RevokeRequest => api::RevokeResponse;

    OperatorCaller: SyncStatus QueryString "/v1/sync", NoParams => api::SyncStatus;
    OperatorCaller: Resync JsonBody "/v1/sync/resync", api::ResyncRequest => api::ResyncResponse;

    OperatorCaller: Groups QueryString "/v1/groups", NoParams => api::GroupList;
    OperatorCaller: MoveGroups JsonBody "/v1/groups/move", api::MoveRequest => api::MoveResponse;
    OperatorCaller: ResetGroup JsonBody "/v1/groups/reset", api::ResetRequest => api::GroupList;
    MemberCaller: RequestGroupChange JsonBody "/v1/groups/wish", api::GroupRequest => ();
    OperatorCaller: Drain JsonBody "/v1/drain", api::DrainRequest => api::DrainReply;
    OperatorCaller: AcceptDifferences JsonBody "/v1/accept", api::AcceptRequest => api::AcceptReply;

    OperatorCaller: Lists QueryString "/v1/lists", api::ListQuery => api::AddressListsResponse;
    OperatorCaller: EditList LargeJsonBody "/v1/lists/edit", api::ListEditRequest => api::ListEditResponse;
    OperatorCaller: Blocks QueryString "/v1/blocks", NoParams => api::BlockList;
    OperatorCaller: Block JsonBody "/v1/blocks/begin", api::BlockRequest => api::BlockList;
    OperatorCaller: RestoreBlocks LargeJsonBody "/v1/blocks/restore", api::RestoreBlocksRequest => api::BlockList;
    OperatorCaller: Unblock JsonBody "/v1/blocks/end", api::UnblockRequest => api::BlockList;
    MemberCaller: AwaitLists QueryString "/v1/lists/await", api::AwaitListsQuery => EmptyBody;
    MemberCaller: ListVersion QueryString "/v1/lists/version", NoParams => api::ListVersion;
    MemberCaller: CommittedLists QueryString "/v1/lists/committed", NoParams => api::CommittedLists;
    MemberCaller: RetiredAddressesInUse QueryString "/v1/lists/retired", NoParams => Vec<std::net::IpAddr>;
    MemberCaller: HostNames QueryString "/v1/lists/host-names", NoParams => api::HostNameReport;
    MemberCaller: StoreBlocks LargeJsonBody "/v1/blocks/keep", Vec<api::ListChange> => EmptyBody;

    OperatorCaller and MemberCaller: Gateway QueryString "/v1/gateway", NoParams => api::GatewayStatus;
    OperatorCaller and MemberCaller: GatewaySessions QueryString "/v1/gateway/sessions", NoParams => api::GatewaySessions;
    OperatorCaller and MemberCaller: ClearGateway JsonBody "/v1/gateway/clear", api::GatewayClearRequest => api::GatewayClearResponse;
    MemberCaller: GatewayRecords QueryString "/v1/gateway/records", NoParams => JsonLines<FederationRecord>;
    MemberCaller: PeerRecords QueryString "/v1/gateway/peers", NoParams => JsonLines<PeerUpdate>;

    OperatorCaller: Drills QueryString "/v1/drills", NoParams => api::DrillList;
    OperatorCaller: PlanDrill JsonBody "/v1/drills/plan", api::DrillRequest => api::DrillPlan;
    OperatorCaller and MemberCaller: RunDrill JsonBody "/v1/drills/run", api::DrillRequest => api::DrillReport;
    OperatorCaller and MemberCaller: DrillReports QueryString "/v1/drills/report", api::DrillReportQuery => api::DrillReports;
    OperatorCaller and MemberCaller: EndDrill JsonBody "/v1/drills/end", api::EndDrillRequest => api::DrillReport;
    MemberCaller: PollDrillState QueryString "/v1/drills/look", NoParams => api::DrillNodeState;
    OperatorCaller: Faults QueryString "/v1/faults", NoParams => api::FaultStatus;
    OperatorCaller and MemberCaller: BeginFault JsonBody "/v1/faults", api::FaultRequest => api::FaultStatus;
    OperatorCaller and MemberCaller: EndFaults JsonBody "/v1/faults/end", NoParams => api::FaultStatus;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_are_encoded() {
        // Without percent-encoding, the slash and the ampersand would change the request.
        let query = api::SessionQuery {
            source_prefix: Some("10.0.0.0/8".into()),
            policy: Some("a&b".into()),
            ..Default::default()
        };
        let (path, body) = encode_request(Session, &query).unwrap();
        assert_eq!((&*path, body), ("/v1/session?source_prefix=10.0.0.0%2F8&policy=a%26b", None));
    }
}
