//! The table of the daemon's API endpoints: path, request type, response type and permitted callers.
//!
//! The CLI, other members and the daemon's own HTTP routers all use this table. `tidegate COMMAND -o json`
//! prints the responses, so changes to paths and types must be additive.

use crate as api;
use crate::EmptyBody;
use schemars::{JsonSchema, Schema, SchemaGenerator};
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
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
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

/// The definition of an operator endpoint, from which the OpenAPI description is built.
pub(crate) struct Operation {
    pub(crate) name: &'static str,
    pub(crate) summary: &'static str,
    pub(crate) path: &'static str,
    pub(crate) encoding: RequestEncoding,
    pub(crate) request_schema: fn(&mut SchemaGenerator) -> Schema,
    pub(crate) response_schema: fn(&mut SchemaGenerator) -> Schema,
    pub(crate) is_stream: bool,
}

/// A response that consists of one `Value`, or of one for each line.
trait ResponseBody {
    type Value: JsonSchema;
    const IS_STREAM: bool;
}

impl<T: JsonSchema> ResponseBody for T {
    type Value = T;
    const IS_STREAM: bool = false;
}

impl<T: JsonSchema> ResponseBody for JsonLines<T> {
    type Value = T;
    const IS_STREAM: bool = true;
}

/// Expands to the `Operation` of an endpoint for operators, which must have a doc comment, or else to `None`.
macro_rules! operation {
    (MemberCaller $($ignored:tt)*) => { None };
    (OperatorCaller $name:ident $request:ty, $response:ty, $($doc:literal)+) => {
        Some(Operation {
            name: stringify!($name),
            summary: concat!($($doc),+).trim_ascii(),
            path: $name::PATH,
            encoding: $name::ENCODING,
            request_schema: SchemaGenerator::subschema_for::<$request>,
            response_schema: SchemaGenerator::subschema_for::<<$response as ResponseBody>::Value>,
            is_stream: <$response as ResponseBody>::IS_STREAM,
        })
    };
}

macro_rules! api_endpoints {
    ($($(#[doc = $doc:literal])* $caller:ident $(and $other_caller:ident)?:
        $name:ident $encoding:ident $path:literal, $request:ty => $response:ty;)*) => {$(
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
    )*
        pub(crate) const OPERATIONS: &[Option<Operation>] =
            &[$(operation!($caller $name $request, $response, $($doc)*)),*];
    };
}

api_endpoints! {
    /// Returns the version of the daemon.
    OperatorCaller: Version QueryString "/v1/version", NoParams => api::Version;
    /// Returns the OpenAPI description (`schema api`).
    OperatorCaller: OpenApi QueryString "/v1/openapi.json", NoParams => serde_json::Value;
    /// Returns the member's health (`status`).
    OperatorCaller: Status QueryString "/v1/status", NoParams => api::Status;
    /// Lists the interfaces (`port list`).
    OperatorCaller and MemberCaller: Ports QueryString "/v1/ports", NoParams => api::PortList;
    /// Returns the drop counters (`drops`).
    OperatorCaller: Drops QueryString "/v1/drops", NoParams => api::DropsResponse;
    MemberCaller: Readiness QueryString "/v1/readiness", NoParams => api::NodeReadiness;
    MemberCaller: Load QueryString "/v1/load", api::LoadQuery => Vec<api::LoadStep>;
    MemberCaller: Neighbours QueryString "/v1/neighbours", NoParams => Vec<api::SharedNeighbour>;
    MemberCaller: LocalConnections QueryString "/v1/services/connections", NoParams => Vec<LocalConnection>;

    /// Lists sessions (`session list`). The response is incomplete unless it finishes with an `end` line.
    OperatorCaller and MemberCaller: Sessions QueryString "/v1/sessions", api::SessionQuery => JsonLines<api::SessionListLine>;
    /// Lists sessions for the table of `session list`, mostly as formatted rows. Scripts should use `/v1/sessions`.
    OperatorCaller and MemberCaller: SessionRows QueryString "/v1/sessions/rows", api::SessionQuery => JsonLines<api::SessionRowLine>;
    /// Returns the session that `id` names (`session show`).
    OperatorCaller and MemberCaller: Session QueryString "/v1/session", api::SessionQuery => api::SessionDetails;
    /// Counts sessions (`session summary`).
    OperatorCaller and MemberCaller: SummarizeSessions QueryString "/v1/sessions/summary", api::SessionQuery => api::SessionSummary;
    /// Follows session events (`session watch`).
    OperatorCaller and MemberCaller: WatchSessions QueryString "/v1/sessions/watch", api::SessionQuery => JsonLines<api::WatchLine>;
    /// Ends sessions (`session clear`).
    OperatorCaller and MemberCaller: ClearSessions JsonBody "/v1/sessions/clear", api::ClearRequest => api::ClearReply;
    /// Compares the nodes' session tables (`session verify`).
    OperatorCaller: VerifySessions QueryString "/v1/sessions/verify", NoParams => api::VerifyResponse;
    MemberCaller: RecentDrops QueryString "/v1/drops/recent", NoParams => Vec<api::DroppedTuple>;
    MemberCaller: ReportActivity QueryString "/v1/sessions/activity", api::SessionQuery => EmptyBody;
    MemberCaller: SessionDigests QueryString "/v1/verify/digests", NoParams => api::NodeDigests;
    MemberCaller: DigestBucket QueryString "/v1/verify/bucket", api::BucketQuery => api::BucketSessions;

    // A POST, so that read-only users cannot capture: payloads can contain passwords.
    /// Captures frames in Base64 (`session capture`). The response is incomplete unless it finishes with an
    /// `end` line.
    OperatorCaller and MemberCaller: Capture JsonBody "/v1/sessions/capture", api::CaptureRequest => JsonLines<api::CaptureLine>;
    MemberCaller: Clock QueryString "/v1/clock", NoParams => i64;
    MemberCaller: WallClock QueryString "/v1/wall-clock", api::WallClockQuery => api::WallClockReport;
    MemberCaller: SetAgreedTime JsonBody "/v1/agreed-time", api::AgreedTimeRequest => ();
    /// Follows dropped flows (`drops --follow`).
    OperatorCaller and MemberCaller: WatchDrops QueryString "/v1/drops/watch", api::SessionQuery => JsonLines<api::DropLine>;
    /// Ranks hosts or services (`top --by`).
    OperatorCaller: TopHosts QueryString "/v1/sessions/top", api::HostsQuery => api::TopHosts;
    MemberCaller: LocalTopHosts QueryString "/v1/sessions/top", api::HostsQuery => JsonLines<api::TopHosts>;
    /// Diagnoses one host (`explain ADDRESS`).
    OperatorCaller: ExplainHost QueryString "/v1/explain/host", api::HostQuery => api::ExplainHostResponse;
    MemberCaller: ExplainHostLocally QueryString "/v1/explain/host", api::HostQuery => api::HostExplanation;

    /// Traces a flow (`explain`).
    OperatorCaller: Explain QueryString "/v1/explain", api::ExplainQuery => api::ExplainResponse;
    MemberCaller: ExplainLocally QueryString "/v1/explain", api::ExplainQuery => api::Explanation;
    /// Traces a flow under a policy that is not applied (`explain --policy`).
    OperatorCaller: ExplainCandidate LargeJsonBody "/v1/explain/candidate", api::ExplainCandidateRequest => api::ExplainResponse;
    /// Lists events (`events`).
    OperatorCaller: Events QueryString "/v1/events", api::EventQuery => api::EventList;
    MemberCaller: LocalEvents QueryString "/v1/events", api::LocalEventQuery => api::LocalEvents;
    /// Follows events (`events --follow`).
    OperatorCaller: WatchEvents QueryString "/v1/events/watch", api::EventQuery => JsonLines<api::EventLine>;

    /// Describes a policy revision (`policy show`).
    OperatorCaller: Policy QueryString "/v1/policy", api::PolicyQuery => api::PolicyDetails;
    /// Returns a revision's text (`policy export`).
    OperatorCaller: PolicyText QueryString "/v1/policy/text", api::PolicyTextQuery => api::PolicyText;
    /// Lists the revisions (`policy history`).
    OperatorCaller: PolicyHistory QueryString "/v1/policy/history", NoParams => api::PolicyHistory;
    /// Rereads a standalone node's policy file (`policy reload`).
    OperatorCaller: ReloadPolicy JsonBody "/v1/policy/reload", api::ReloadRequest => api::PolicyReload;
    /// Applies a policy (`policy apply`).
    OperatorCaller: ApplyPolicy LargeJsonBody "/v1/policy/apply", api::ApplyRequest => api::PolicyChangeResponse;
    /// Confirms a pending revision (`policy confirm`).
    OperatorCaller: ConfirmPolicy JsonBody "/v1/policy/confirm", api::ConfirmRequest => api::PolicyChangeResponse;
    /// Returns to an earlier revision (`policy rollback`).
    OperatorCaller: RollBackPolicy JsonBody "/v1/policy/rollback", api::RollbackRequest => api::PolicyChangeResponse;
    /// Compares live flows with a candidate policy until the client disconnects (`policy apply --dry-run
    /// --watch`).
    OperatorCaller: WatchCandidatePolicy LargeJsonBody "/v1/policy/watch", api::CandidateRequest => JsonLines<api::CandidateLine>;
    // A POST, so that read-only users cannot make a backup: it contains the policy's secrets.
    /// Returns a backup file, which contains the policy's secrets (`policy backup`).
    OperatorCaller: BackUpPolicy JsonBody "/v1/policy/backup", NoParams => api::PolicyBackup;
    MemberCaller: WireGuardKeys QueryString "/v1/policy/wireguard-keys", NoParams => api::WireGuardKeys;
    MemberCaller: RuleUsage QueryString "/v1/policy/usage", NoParams => api::RuleUsageByName;

    /// Returns the cluster's state (`cluster status`).
    OperatorCaller: Cluster QueryString "/v1/cluster", NoParams => api::ClusterStatus;
    /// Lists the members (`cluster members`).
    OperatorCaller: ClusterMembers QueryString "/v1/cluster/members", NoParams => api::MemberList;
    /// Lists changes to the cluster (`cluster history`).
    OperatorCaller: ClusterHistory QueryString "/v1/cluster/history", api::HistoryQuery => api::ClusterHistory;
    /// Returns the occupancy of the session tables (`cluster occupancy`).
    OperatorCaller: Occupancy QueryString "/v1/cluster/occupancy", NoParams => api::ClusterOccupancy;
    /// Predicts the effect of a node's failure (`cluster impact`).
    OperatorCaller: Impact QueryString "/v1/cluster/impact", api::ImpactQuery => api::Impact;
    /// Creates a cluster (`cluster init`).
    OperatorCaller: InitCluster JsonBody "/v1/cluster/init", api::InitRequest => api::JoinResponse;
    /// Joins a cluster (`cluster join`).
    OperatorCaller: JoinCluster JsonBody "/v1/cluster/join", api::JoinRequest => api::JoinResponse;
    /// Removes a member (`cluster remove`).
    OperatorCaller: RemoveMember JsonBody "/v1/cluster/remove", api::RemoveRequest => api::RemoveResponse;
    /// Removes a stolen member (`cluster remove --stolen`).
    OperatorCaller: RemoveStolen JsonBody "/v1/cluster/remove-stolen", api::RemoveStolenRequest => api::RemoveStolenResponse;
    /// Renews certificates (`cluster rotate`).
    OperatorCaller: RotateCertificates JsonBody "/v1/cluster/rotate", EmptyBody => api::RotateResponse;
    /// Recovers from a loss of quorum (`cluster recover`).
    OperatorCaller: RecoverCluster JsonBody "/v1/cluster/recover", api::RecoverRequest => api::RecoverResponse;
    /// Lists join tokens (`cluster token list`).
    OperatorCaller: Tokens QueryString "/v1/cluster/tokens", NoParams => api::TokenList;
    /// Creates a join token (`cluster token create`).
    OperatorCaller: CreateToken JsonBody "/v1/cluster/tokens", api::TokenRequest => api::CreatedToken;
    /// Revokes a join token (`cluster token revoke`).
    OperatorCaller: RevokeToken JsonBody "/v1/cluster/tokens/revoke", api::RevokeRequest => api::RevokeResponse;

    /// Returns the state of replication (`sync status`).
    OperatorCaller: SyncStatus QueryString "/v1/sync", NoParams => api::SyncStatus;
    /// Starts a resync (`sync resync`).
    OperatorCaller: Resync JsonBody "/v1/sync/resync", api::ResyncRequest => api::ResyncResponse;

    /// Lists the redundancy groups (`group list`).
    OperatorCaller: Groups QueryString "/v1/groups", NoParams => api::GroupList;
    /// Moves redundancy groups (`cluster switchover` and `cluster failover`).
    OperatorCaller: MoveGroups JsonBody "/v1/groups/move", api::MoveRequest => api::MoveResponse;
    /// Ends a group's manual placement (`group reset`).
    OperatorCaller: ResetGroup JsonBody "/v1/groups/reset", api::ResetRequest => api::GroupList;
    MemberCaller: RequestGroupChange JsonBody "/v1/groups/wish", api::GroupRequest => ();
    /// Drains the node, or returns it to service (`node drain` and `node undrain`).
    OperatorCaller: Drain JsonBody "/v1/drain", api::DrainRequest => api::DrainReply;
    /// Marks differences between nodes as intended (`node accept`).
    OperatorCaller: AcceptDifferences JsonBody "/v1/accept", api::AcceptRequest => api::AcceptReply;
    /// Reports the state of a service, and asks whether it should run (`namespace run`).
    OperatorCaller: ReportService JsonBody "/v1/groups/service", api::ServiceReport => api::ServiceRole;

    /// Returns address lists (`list show`).
    OperatorCaller: Lists QueryString "/v1/lists", api::ListQuery => api::AddressListsResponse;
    /// Changes an address list (`list add`, `list remove` and `list replace`).
    OperatorCaller: EditList LargeJsonBody "/v1/lists/edit", api::ListEditRequest => api::ListEditResponse;
    /// Lists the blocks (`block`).
    OperatorCaller: Blocks QueryString "/v1/blocks", NoParams => api::BlockList;
    /// Blocks a prefix, such as `192.0.2.7/32` (`block ADDRESS`).
    OperatorCaller: Block JsonBody "/v1/blocks/begin", api::BlockRequest => api::BlockList;
    /// Restores the blocks of a backup file (`policy restore`).
    OperatorCaller: RestoreBlocks LargeJsonBody "/v1/blocks/restore", api::RestoreBlocksRequest => api::BlockList;
    /// Removes a block (`unblock`).
    OperatorCaller: Unblock JsonBody "/v1/blocks/end", api::UnblockRequest => api::BlockList;
    MemberCaller: AwaitLists QueryString "/v1/lists/await", api::AwaitListsQuery => EmptyBody;
    MemberCaller: ListVersion QueryString "/v1/lists/version", NoParams => api::ListVersion;
    MemberCaller: CommittedLists QueryString "/v1/lists/committed", NoParams => api::CommittedLists;
    MemberCaller: RetiredAddressesInUse QueryString "/v1/lists/retired", NoParams => Vec<std::net::IpAddr>;
    MemberCaller: HostNames QueryString "/v1/lists/host-names", NoParams => api::HostNameReport;
    MemberCaller: ListUpdates QueryString "/v1/lists/updates", NoParams => std::collections::BTreeMap<String, u64>;
    MemberCaller: StoreBlocks LargeJsonBody "/v1/blocks/keep", Vec<api::ListChange> => EmptyBody;

    /// Returns the state of the VPN gateway (`gateway show`).
    OperatorCaller and MemberCaller: Gateway QueryString "/v1/gateway", NoParams => api::GatewayStatus;
    /// Lists VPN clients and peers (`gateway sessions`).
    OperatorCaller and MemberCaller: GatewaySessions QueryString "/v1/gateway/sessions", NoParams => api::GatewaySessions;
    /// Disconnects VPN clients or peers (`gateway clear`).
    OperatorCaller and MemberCaller: ClearGateway JsonBody "/v1/gateway/clear", api::GatewayClearRequest => api::GatewayClearResponse;
    MemberCaller: GatewayRecords QueryString "/v1/gateway/records", NoParams => JsonLines<FederationRecord>;
    MemberCaller: PeerRecords QueryString "/v1/gateway/peers", NoParams => JsonLines<PeerUpdate>;

    /// Lists the drills (`drill list`).
    OperatorCaller: Drills QueryString "/v1/drills", NoParams => api::DrillList;
    /// Returns the plan of a drill without running it.
    OperatorCaller: PlanDrill JsonBody "/v1/drills/plan", api::DrillRequest => api::DrillPlan;
    /// Starts a drill (`drill run`).
    OperatorCaller and MemberCaller: RunDrill JsonBody "/v1/drills/run", api::DrillRequest => api::DrillReport;
    /// Returns drill reports (`drill report`).
    OperatorCaller and MemberCaller: DrillReports QueryString "/v1/drills/report", api::DrillReportQuery => api::DrillReports;
    /// Aborts a running drill.
    OperatorCaller and MemberCaller: EndDrill JsonBody "/v1/drills/end", api::EndDrillRequest => api::DrillReport;
    MemberCaller: PollDrillState QueryString "/v1/drills/look", NoParams => api::DrillNodeState;
    /// Returns the drill fault that is injected on this member.
    OperatorCaller: Faults QueryString "/v1/faults", NoParams => api::FaultStatus;
    /// Injects a drill fault on this member.
    OperatorCaller and MemberCaller: BeginFault JsonBody "/v1/faults", api::FaultRequest => api::FaultStatus;
    /// Removes the injected fault from this member.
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
