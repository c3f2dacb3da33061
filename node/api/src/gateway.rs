//! The tunnel gateway.

use serde::{Deserialize, Serialize};

/// Current number, highest so far, and all that there ever were.
#[derive(Serialize, Deserialize, Clone, Copy, Debug, Default)]
pub struct TallyShow {
    /// Now.
    pub current: u64,
    /// At most at one time.
    pub peak: u64,
    /// So far.
    pub total: u64,
}

/// `gateway sessions`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct GatewaySessions {
    /// The node that has the gateway, and answers.
    pub node: String,
    /// Tunnels that are not up yet.
    pub short_lived: TallyShow,
    /// Federations through which packets pass.
    pub cached: TallyShow,
    /// Federations without a tunnel, or through which nothing passes.
    pub dormant: TallyShow,
    /// Every federation.
    pub federations: Vec<FederationShow>,
    /// Every peer of `[wireguard]`, by name.
    #[serde(default)]
    pub peers: Vec<PeerShow>,
}

/// A peer of `[wireguard]`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct PeerShow {
    /// Its name.
    pub name: String,
    /// Its key.
    pub public_key: String,
    /// Its zone.
    pub zone: String,
    /// Its prefixes.
    pub allowed: Vec<String>,
    /// Where it was heard from last; `null`: nowhere yet.
    pub endpoint: Option<String>,
    /// Whether it has keys to send with.
    pub connected: bool,
    /// Since they were made.
    pub handshake_s: Option<f64>,
    /// Packets that came from it at this node.
    pub rx_packets: u64,
    /// Their bytes.
    pub rx_bytes: u64,
    /// Packets that went to it.
    pub tx_packets: u64,
    /// Their bytes.
    pub tx_bytes: u64,
}

/// `[wireguard]` in `gateway show`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct WireGuardShow {
    /// Where peers reach it, by UDP.
    pub addresses: Vec<String>,
    /// Its key.
    pub public_key: String,
    /// Peers in the policy.
    pub peers: u64,
    /// Those with keys to send with.
    pub connected: u64,
    /// Initiations that this node has sent.
    pub calls: u64,
    /// Those of them that were answered.
    pub calls_answered: u64,
    /// Initiations of peers that it has answered.
    pub responses: u64,
    /// Initiations that it has answered with a cookie, because there were too many.
    pub cookies: u64,
}

/// A federation: all apps of one user's device that come and go together.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct FederationShow {
    /// Its number.
    pub id: String,
    /// `short-lived`, `cached` or `dormant`.
    pub state: String,
    /// The user.
    pub user: String,
    /// Its `[[auth_group]]`.
    pub group: String,
    /// The device, if it names itself.
    pub device: Option<String>,
    /// The federation's name, if it has one.
    pub federation: Option<String>,
    /// Its apps.
    pub apps: Vec<TunnelAppShow>,
    /// Since the last packet.
    pub idle_s: f64,
    /// Until its apps must authenticate again whatever they do; `null`: never.
    pub ends_in_s: Option<f64>,
    /// Until it is destroyed if nobody comes back; `null`: it is not dormant.
    pub destroyed_in_s: Option<f64>,
}

/// An app of a federation.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct TunnelAppShow {
    /// Its name; empty: it has none.
    pub name: String,
    /// `app` or `full`.
    pub kind: String,
    /// Its addresses.
    pub addresses: Vec<String>,
    /// Whether it has a tunnel now.
    pub connected: bool,
    /// Packets that came by this tunnel.
    pub rx_packets: u64,
    /// Their bytes.
    pub rx_bytes: u64,
    /// Packets that went into it.
    pub tx_packets: u64,
    /// Their bytes.
    pub tx_bytes: u64,
}

/// `gateway show`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct GatewayShow {
    /// The node that answers: the one that has the gateway, if one does.
    pub node: String,
    /// Whether clients are served there.
    pub serves: bool,
    /// Why not.
    pub problem: Option<String>,
    /// Its redundancy group.
    pub group: u8,
    /// Where clients of `[gateway]` reach it, by UDP.
    pub addresses: Vec<String>,
    /// End of the certificate that it shows, as Unix time in seconds.
    pub certificate_until_unix_s: Option<i64>,
    /// Revocation lists of the groups that have a CA.
    #[serde(default)]
    pub revocation: Vec<RevocationShow>,
    /// Addresses for clients.
    pub pools: Vec<PoolShow>,
    /// Credentials since the daemon started, by means and result.
    pub authentications: Vec<AuthenticationCount>,
    /// Refused reconnect tokens, by reason.
    pub tokens_refused: Vec<ReasonCount>,
    /// Dropped packets of tunnels, by reason.
    pub dropped: Vec<ReasonCount>,
    /// `null`: the policy has no `[wireguard]`.
    #[serde(default)]
    pub wireguard: Option<WireGuardShow>,
}

/// The revocation lists of one `[[auth_group]]`.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct RevocationShow {
    /// The group.
    pub group: String,
    /// When the first of them expires, as Unix time in seconds; `None`: one is missing.
    pub until_unix_s: Option<i64>,
    /// Lists that are missing, expired, or of another CA, each with its remedy.
    pub warnings: Vec<String>,
}

/// Addresses for clients.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct PoolShow {
    /// The `[[auth_group]]`.
    pub group: String,
    /// The prefix.
    pub pool: String,
    /// Addresses that clients have, or come back to.
    pub taken: u64,
    /// All that there are.
    pub size: f64,
}

/// How often something was shown, and what came of it.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct AuthenticationCount {
    /// `password`, `certificate` or `token`.
    pub means: String,
    /// `accepted` or `refused`.
    pub result: String,
    /// How often.
    pub count: u64,
}

/// How often something happened for a reason.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct ReasonCount {
    /// The reason.
    pub reason: String,
    /// How often.
    pub count: u64,
}

/// `gateway clear`: what matches all that is given.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
#[serde(deny_unknown_fields)]
pub struct GatewayClear {
    /// This federation.
    pub id: Option<String>,
    /// Those of this user.
    pub user: Option<String>,
    /// The tunnel of this peer. Left out where it is not given: older members refuse what they do not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<String>,
    /// All: nothing else is given.
    #[serde(default)]
    pub all: bool,
    /// Between nodes: who asked.
    #[serde(default)]
    pub by: Option<String>,
}

/// What it did.
#[derive(Serialize, Deserialize, Clone, Debug, Default)]
pub struct GatewayCleared {
    /// Federations that it ended.
    pub federations: u64,
    /// Tunnels that ended with them, and those of peers.
    pub tunnels: u64,
}
