//! The table of the daemon's API endpoints: path, request type, response type and permitted callers.
//!
//! The CLI, other members and the daemon's own HTTP routers all use this table. `tidegate COMMAND -o json`
//! prints the responses, so changes to paths and types must be additive.

use crate as api;
use crate::NoChoice;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::marker::PhantomData;
use tidegate_gateway::record::FederationRecord;
use tidegate_gateway::wireguard::PeerNews;
use tidegate_rules::OwnConnection;

/// An API endpoint of the daemon.
pub trait Question: Copy + Send + Sync + 'static {
    type Request: Serialize + DeserializeOwned + Send + 'static;
    /// The response type: a single value, or a stream of [`Lines`].
    type Answer: 'static;
    /// URL path of the endpoint.
    const PATH: &'static str;
    /// HTTP method and encoding of the request.
    const SENT: Sent;
}

/// The request type of an endpoint that takes no parameters.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Nothing {}

/// The HTTP method and encoding of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Sent {
    /// GET, with the parameters in the query string.
    InQuery,
    /// POST, with a JSON body.
    InBody,
    /// POST, with a JSON body that may be as large as a policy text.
    WithPolicy,
}

/// A streamed response with one JSON value per line.
#[derive(Debug)]
pub struct Lines<T>(PhantomData<fn() -> T>);

/// Marks an endpoint that the caller class `Who` may use.
pub trait AskedBy<Who>: Question {}
/// Caller class: users with access to the control socket.
#[derive(Debug)]
pub enum Operators {}
/// Caller class: other cluster members. Their requests cover only the node's local state, and are never
/// forwarded to further nodes.
#[derive(Debug)]
pub enum Members {}

/// Encodes a request. Returns the path with any query string, and the body if the request is a POST.
pub fn asked<Q: Question>(
    _: Q,
    request: &Q::Request,
) -> Result<(String, Option<Vec<u8>>), serde_json::Error> {
    match Q::SENT {
        Sent::InQuery => Ok((with_query(Q::PATH, request)?, None)),
        Sent::InBody | Sent::WithPolicy => Ok((Q::PATH.to_owned(), Some(serde_json::to_vec(request)?))),
    }
}

/// Appends the non-null fields of `query` to `path` as a percent-encoded query string.
fn with_query(path: &str, query: &impl Serialize) -> Result<String, serde_json::Error> {
    let pairs = serde_json::to_value(query)?;
    let mut out = path.to_owned();
    let mut sign = '?';
    for (key, value) in pairs.as_object().into_iter().flatten() {
        let value = match value {
            serde_json::Value::Null => continue,
            serde_json::Value::String(s) => s.clone(),
            other => other.to_string(),
        };
        out.push(sign);
        out.push_str(key);
        out.push('=');
        for b in value.bytes() {
            if b.is_ascii_alphanumeric() || b"-._~".contains(&b) {
                out.push(char::from(b));
            } else {
                out.push_str(&format!("%{b:02X}"));
            }
        }
        sign = '&';
    }
    Ok(out)
}

macro_rules! questions {
    ($($who:ident $(and $too:ident)?: $name:ident $sent:ident $path:literal, $request:ty => $answer:ty;)*) => {$(
        #[doc = concat!("`", $path, "`")]
        #[derive(Clone, Copy, Debug)]
        pub struct $name;

        impl Question for $name {
            type Request = $request;
            type Answer = $answer;
            const PATH: &'static str = $path;
            const SENT: Sent = Sent::$sent;
        }
        impl AskedBy<$who> for $name {}
        $(impl AskedBy<$too> for $name {})?
    )*};
}

questions! {
    Operators: Version InQuery "/v1/version", Nothing => api::Version;
    Operators: Status InQuery "/v1/status", Nothing => api::Status;
    Operators and Members: Ports InQuery "/v1/ports", Nothing => api::PortList;
    Operators: Drops InQuery "/v1/drops", Nothing => api::Drops;
    Members: Readiness InQuery "/v1/readiness", Nothing => api::NodeReadiness;
    Members: Load InQuery "/v1/load", api::LoadQuery => Vec<api::LoadStep>;
    Members: Neighbours InQuery "/v1/neighbours", Nothing => Vec<api::ToldNeighbour>;
    Members: OwnConnections InQuery "/v1/services/connections", Nothing => Vec<OwnConnection>;

    Operators and Members: Sessions InQuery "/v1/sessions", api::SessionQuery => Lines<api::ListLine>;
    Operators and Members: Session InQuery "/v1/session", api::SessionQuery => api::SessionShow;
    Operators and Members: SummarizeSessions InQuery "/v1/sessions/summary", api::SessionQuery => api::SessionSummary;
    Operators and Members: WatchSessions InQuery "/v1/sessions/watch", api::SessionQuery => Lines<api::WatchLine>;
    Operators and Members: ClearSessions InBody "/v1/sessions/clear", api::ClearRequest => api::ClearReply;
    Operators: VerifySessions InQuery "/v1/sessions/verify", Nothing => api::Verification;
    Members: SessionDigests InQuery "/v1/verify/digests", Nothing => api::Digests;
    Members: DigestedBucket InQuery "/v1/verify/bucket", api::BucketQuery => api::BucketSessions;

    // A POST, so that read-only users cannot capture: payloads can contain passwords.
    Operators and Members: Capture InBody "/v1/sessions/capture", api::CaptureRequest => Lines<api::CaptureLine>;
    Members: Clock InQuery "/v1/clock", Nothing => i64;
    Operators and Members: WatchDrops InQuery "/v1/drops/watch", api::SessionQuery => Lines<api::DropLine>;
    Operators: Hosts InQuery "/v1/sessions/top", api::HostsQuery => api::TopHosts;
    Members: OwnHosts InQuery "/v1/sessions/top", api::HostsQuery => Lines<api::TopHosts>;
    Operators: ExplainHost InQuery "/v1/explain/host", api::HostQuery => api::HostExplained;
    Members: ExplainHostHere InQuery "/v1/explain/host", api::HostQuery => api::HostAtNode;

    Operators: Explain InQuery "/v1/explain", api::ExplainQuery => api::Explained;
    Members: ExplainHere InQuery "/v1/explain", api::ExplainQuery => api::Explanation;
    Operators: Events InQuery "/v1/events", api::EventQuery => api::EventList;
    Members: OwnEvents InQuery "/v1/events", api::OwnEventQuery => api::OwnEvents;
    Operators: WatchEvents InQuery "/v1/events/watch", api::EventQuery => Lines<api::EventLine>;

    Operators: Policy InQuery "/v1/policy", api::PolicyQuery => api::PolicyShow;
    Operators: PolicyText InQuery "/v1/policy/text", api::PolicyTextQuery => api::PolicyText;
    Operators: PolicyHistory InQuery "/v1/policy/history", Nothing => api::PolicyHistory;
    Operators: ReloadPolicy InBody "/v1/policy/reload", api::ReloadRequest => api::PolicyReload;
    Operators: ApplyPolicy WithPolicy "/v1/policy/apply", api::ApplyRequest => api::PolicyApplied;
    Operators: ConfirmPolicy InBody "/v1/policy/confirm", api::ConfirmRequest => api::PolicyApplied;
    Operators: RollBackPolicy InBody "/v1/policy/rollback", api::RollbackRequest => api::PolicyApplied;
    Operators: TryPolicy WithPolicy "/v1/policy/watch", api::CandidateRequest => Lines<api::CandidateLine>;
    Members: RuleUses InQuery "/v1/policy/usage", Nothing => api::KnownRuleUses;

    Operators: Cluster InQuery "/v1/cluster", Nothing => api::ClusterStatus;
    Operators: ClusterMembers InQuery "/v1/cluster/members", Nothing => api::Members;
    Operators: ClusterHistory InQuery "/v1/cluster/history", api::HistoryQuery => api::ClusterHistory;
    Operators: Occupancy InQuery "/v1/cluster/occupancy", Nothing => api::ClusterOccupancy;
    Operators: Impact InQuery "/v1/cluster/impact", api::ImpactQuery => api::Impact;
    Operators: InitCluster InBody "/v1/cluster/init", api::InitRequest => api::Joined;
    Operators: JoinCluster InBody "/v1/cluster/join", api::JoinRequest => api::Joined;
    Operators: RemoveMember InBody "/v1/cluster/remove", api::RemoveRequest => api::Removal;
    Operators: RemoveStolen InBody "/v1/cluster/remove-stolen", api::StolenRequest => api::StolenRemoval;
    Operators: RotateCertificates InBody "/v1/cluster/rotate", NoChoice => api::Rotated;
    Operators: RecoverCluster InBody "/v1/cluster/recover", api::RecoverRequest => api::Recovery;
    Operators: Tokens InQuery "/v1/cluster/tokens", Nothing => api::TokenList;
    Operators: CreateToken InBody "/v1/cluster/tokens", api::TokenRequest => api::TokenCreated;
    Operators: RevokeToken InBody "/v1/cluster/tokens/revoke", api::RevokeRequest => NoChoice;

    Operators: SyncStatus InQuery "/v1/sync", Nothing => api::SyncStatus;
    Operators: Resync InBody "/v1/sync/resync", api::ResyncRequest => api::ResyncBegun;

    Operators: Groups InQuery "/v1/groups", Nothing => api::GroupList;
    Operators: MoveGroups InBody "/v1/groups/move", api::MoveRequest => api::Moves;
    Operators: ResetGroup InBody "/v1/groups/reset", api::ResetRequest => api::GroupList;
    Members: WishForGroup InBody "/v1/groups/wish", api::GroupWish => ();
    Operators: Drain InBody "/v1/drain", api::DrainRequest => api::DrainReply;
    Operators: Accept InBody "/v1/accept", api::AcceptRequest => api::AcceptReply;

    Operators: Lists InQuery "/v1/lists", api::ListQuery => api::ListsShow;
    Operators: EditList WithPolicy "/v1/lists/edit", api::ListRequest => api::ListEdited;
    Operators: Blocks InQuery "/v1/blocks", Nothing => api::Blocks;
    Operators: Block InBody "/v1/blocks/begin", api::BlockRequest => api::Blocks;
    Operators: Unblock InBody "/v1/blocks/end", api::UnblockRequest => api::Blocks;
    Members: KeepBlocks WithPolicy "/v1/blocks/keep", Vec<api::ListChange> => NoChoice;

    Operators and Members: Gateway InQuery "/v1/gateway", Nothing => api::GatewayShow;
    Operators and Members: GatewaySessions InQuery "/v1/gateway/sessions", Nothing => api::GatewaySessions;
    Operators and Members: ClearGateway InBody "/v1/gateway/clear", api::GatewayClear => api::GatewayCleared;
    Members: GatewayRecords InQuery "/v1/gateway/records", Nothing => Lines<FederationRecord>;
    Members: PeerRecords InQuery "/v1/gateway/peers", Nothing => Lines<PeerNews>;

    Operators: Drills InQuery "/v1/drills", Nothing => api::DrillList;
    Operators: PlanDrill InBody "/v1/drills/plan", api::DrillRequest => api::DrillPlan;
    Operators and Members: RunDrill InBody "/v1/drills/run", api::DrillRequest => api::DrillReport;
    Operators and Members: DrillReports InQuery "/v1/drills/report", api::DrillReportQuery => api::DrillReports;
    Operators and Members: EndDrill InBody "/v1/drills/end", api::DrillEnd => api::DrillReport;
    Members: LookForDrill InQuery "/v1/drills/look", Nothing => api::NodeLook;
    Operators: Faults InQuery "/v1/faults", Nothing => api::FaultsShow;
    Operators and Members: BeginFault InBody "/v1/faults", api::FaultRequest => api::FaultsShow;
    Operators and Members: EndFaults InBody "/v1/faults/end", Nothing => api::FaultsShow;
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
        let (path, body) = asked(Session, &query).unwrap();
        assert_eq!((&*path, body), ("/v1/session?policy=a%26b&source_prefix=10.0.0.0%2F8", None));
    }
}
