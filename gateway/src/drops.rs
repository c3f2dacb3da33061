//! Drop reasons of the VPN gateways.

use strum::VariantArray;

/// The reason why a tunnel packet or a WireGuard message was dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum TunnelDropReason {
    /// The source address is not assigned to the client that sent the packet, or is outside the WireGuard
    /// peer's allowed prefixes (B1).
    #[strum(serialize = "foreign_source")]
    SourceNotAllowed,
    /// The destination is not among the targets of the app tunnel (B1).
    #[strum(serialize = "no_target")]
    TargetNotAllowed,
    /// The data is not a valid IP packet or WireGuard message.
    Malformed,
    /// The queue to the workers was full.
    #[strum(serialize = "worker_full")]
    WorkerQueueFull,
    /// No connected client has the destination address. For WireGuard: the peer is unreachable, too many
    /// packets are waiting for its handshake, or this node is not active.
    NoTunnel,
    /// The packet exceeds the MTU of the path to the client.
    TooBig,
    /// Authentication failed: the message is corrupt or was encrypted with other keys.
    #[strum(serialize = "unauthentic")]
    AuthenticationFailed,
    /// The message is a replay.
    Replayed,
    /// The WireGuard message refers to a handshake or to session keys that this node does not have, or this
    /// node is not active.
    NoKeys,
    /// The handshake initiation came from a public key that is not in the policy.
    UnknownPeer,
    /// The handshake message was dropped because too many are arriving.
    UnderLoad,
    /// The fragments of a WireGuard message were incomplete, overlapped or exceeded a limit.
    ReassemblyFailed,
}

impl TunnelDropReason {
    /// All variants, in discriminant order.
    pub const ALL: [TunnelDropReason; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}
