//! API types for the VPN gateways: the tunnel gateway and WireGuard.

use crate::UnansweredNode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The current, peak and cumulative values of a count.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default, JsonSchema)]
pub struct UsageCounts {
    pub current: u64,
    pub peak: u64,
    #[serde(rename = "total")]
    pub cumulative: u64,
}

/// The response of `gateway sessions`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct GatewaySessions {
    /// The node that runs the gateway and produced this response.
    pub node: String,
    /// Tunnels that are still connecting.
    #[serde(rename = "short_lived")]
    pub connecting_tunnels: UsageCounts,
    /// Federations (logins shared by the apps of one device) that are carrying traffic.
    #[serde(rename = "cached")]
    pub active_federations: UsageCounts,
    /// Federations (shared logins) that have no tunnel or are idle.
    #[serde(rename = "dormant")]
    pub dormant_federations: UsageCounts,
    pub federations: Vec<FederationInfo>,
    /// All `[wireguard]` peers, sorted by name.
    #[serde(rename = "peers")]
    pub wireguard_peers: Vec<WireGuardPeerStatus>,
}

/// The status of a `[wireguard]` peer.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct WireGuardPeerStatus {
    pub name: String,
    pub public_key: String,
    pub zone: String,
    /// The peer's allowed IP prefixes.
    #[serde(rename = "allowed")]
    pub allowed_ips: Vec<String>,
    /// The address from which the peer last sent a packet. Null if none has been received.
    pub endpoint: Option<String>,
    /// True if this node has session keys for sending to the peer.
    pub connected: bool,
    /// Seconds since this node's last handshake with the peer, even if the keys have expired since.
    #[serde(rename = "handshake_s")]
    pub handshake_age_s: Option<f64>,
    /// Packets that this node received from the peer.
    pub rx_packets: u64,
    pub rx_bytes: u64,
    /// Packets sent to the peer.
    pub tx_packets: u64,
    pub tx_bytes: u64,
}

/// The `[wireguard]` section of `gateway show`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct WireGuardStatus {
    /// The UDP addresses at which peers reach the gateway.
    #[serde(rename = "addresses")]
    pub listen_addresses: Vec<String>,
    pub public_key: String,
    /// Number of peers in the policy.
    pub peers: u64,
    /// Number of peers for which this node has session keys for sending.
    #[serde(rename = "connected")]
    pub connected_peers: u64,
    /// Handshake initiations that this node sent.
    #[serde(rename = "calls")]
    pub initiations_sent: u64,
    /// Handshake initiations from this node that received a response.
    #[serde(rename = "calls_answered")]
    pub initiations_answered: u64,
    /// Handshake responses that this node sent.
    #[serde(rename = "responses")]
    pub handshake_responses_sent: u64,
    /// Cookie replies that this node sent because it received too many initiations.
    #[serde(rename = "cookies")]
    pub cookie_replies_sent: u64,
    /// Seconds by which the timestamps of the gateway's initiations are ahead of this node's system clock.
    /// Omitted if the lead is less than a second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_lead_s: Option<u64>,
}

/// A federation: the apps on one user's device that share a login, and that log in and out together.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct FederationInfo {
    pub id: String,
    /// `short-lived`, `cached` or `dormant`.
    pub state: String,
    pub user: String,
    /// The federation's `[[auth_group]]`.
    #[serde(rename = "group")]
    pub auth_group: String,
    /// The device name, if the client sent one.
    pub device: Option<String>,
    /// The federation's name, if it has one.
    #[serde(rename = "federation")]
    pub name: Option<String>,
    pub apps: Vec<TunnelAppInfo>,
    /// Seconds since the last packet.
    pub idle_s: f64,
    /// Seconds until the client must authenticate again, regardless of activity. Null if it never expires.
    #[serde(rename = "ends_in_s")]
    pub expires_in_s: Option<f64>,
    /// Seconds until the federation's login is discarded unless a client returns. Null if the federation is
    /// not dormant.
    #[serde(rename = "destroyed_in_s")]
    pub dormant_expires_in_s: Option<f64>,
}

/// An app in a federation.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct TunnelAppInfo {
    /// The app's name. Empty if it has none.
    pub name: String,
    /// `app` or `full`.
    pub kind: String,
    /// The IP addresses assigned to the app.
    pub addresses: Vec<String>,
    /// True if the app currently has a tunnel.
    pub connected: bool,
    /// Packets received through the tunnel.
    pub rx_packets: u64,
    pub rx_bytes: u64,
    /// Packets sent into the tunnel.
    pub tx_packets: u64,
    pub tx_bytes: u64,
}

/// The response of `gateway show`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct GatewayStatus {
    /// The node that produced this response. This is the node that runs the gateway, if any does.
    pub node: String,
    /// True if that node is serving clients.
    #[serde(rename = "serves")]
    pub is_serving: bool,
    /// The reason that the node is not serving clients.
    pub problem: Option<String>,
    /// The gateway's redundancy group.
    #[serde(rename = "group")]
    pub redundancy_group: u8,
    /// The UDP addresses at which `[gateway]` clients reach the gateway.
    #[serde(rename = "addresses")]
    pub listen_addresses: Vec<String>,
    /// Expiry of the gateway's certificate, as Unix time in seconds.
    #[serde(rename = "certificate_until_unix_s")]
    pub certificate_expiry_unix_s: Option<i64>,
    /// The revocation list status of each authentication group that has a CA.
    pub revocation: Vec<RevocationStatus>,
    /// The client address pools.
    pub pools: Vec<ClientPoolUsage>,
    /// Authentication attempts since the daemon started, by method and result.
    pub authentications: Vec<AuthenticationCount>,
    /// Refused reconnect tokens, by reason.
    pub tokens_refused: Vec<ReasonCount>,
    /// Dropped tunnel packets, by reason.
    #[serde(rename = "dropped")]
    pub dropped_packets: Vec<ReasonCount>,
    /// Null if the policy has no `[wireguard]` table.
    pub wireguard: Option<WireGuardStatus>,
}

/// The revocation lists of one `[[auth_group]]`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct RevocationStatus {
    #[serde(rename = "group")]
    pub auth_group: String,
    /// The earliest expiry of the lists, as Unix time in seconds. Null if a list is missing.
    #[serde(rename = "until_unix_s")]
    pub earliest_crl_expiry_unix_s: Option<i64>,
    /// A warning, with its fix, for each list that is missing, expired or issued by another CA.
    pub warnings: Vec<String>,
}

/// The usage of a client address pool.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct ClientPoolUsage {
    /// The `[[auth_group]]`.
    #[serde(rename = "group")]
    pub auth_group: String,
    /// The pool's IP prefix.
    pub pool: String,
    /// Number of addresses that are assigned to clients or reserved for their return.
    #[serde(rename = "taken")]
    pub used: u64,
    /// Total number of addresses in the pool.
    pub size: f64,
}

/// The number of authentication attempts with one method and result.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct AuthenticationCount {
    /// The authentication method: `password`, `certificate` or `token`.
    #[serde(rename = "means")]
    pub method: String,
    /// `accepted` or `refused`.
    pub result: String,
    pub count: u64,
}

/// The number of events with one reason.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct ReasonCount {
    pub reason: String,
    pub count: u64,
}

/// The request body of `gateway clear`. Exactly one of `id`, `user`, `peer` and `all` must be set, except
/// that `id` and `user` may be combined, in which case a login must match both.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct GatewayClearRequest {
    /// Clear the federation (a login shared by the apps of one device) with this ID.
    #[serde(rename = "id")]
    pub federation_id: Option<String>,
    /// Clear the federations (logins) of this user.
    pub user: Option<String>,
    /// Clear the tunnel of this WireGuard peer.
    #[serde(rename = "peer", default, skip_serializing_if = "Option::is_none")]
    pub wireguard_peer: Option<String>,
    /// Clear everything. No other filter may be set.
    #[serde(default)]
    pub all: bool,
    /// The original requester, set when a member forwards the request.
    #[serde(rename = "by", default)]
    pub requested_by: Option<String>,
}

/// The response of `gateway clear`.
#[derive(Serialize, Deserialize, Clone, Debug, Default, JsonSchema)]
pub struct GatewayClearResponse {
    /// Number of federations (logins) ended.
    #[serde(rename = "federations")]
    pub ended_federations: u64,
    /// Number of tunnels closed, including those of WireGuard peers.
    #[serde(rename = "tunnels")]
    pub closed_tunnels: u64,
    /// Nodes that the active gateway cannot reach. They may still have copies of the logins and tunnels.
    pub unanswered_nodes: Vec<UnansweredNode>,
}
