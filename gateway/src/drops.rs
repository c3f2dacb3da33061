//! Drop reasons of the VPN gateways.

/// The reason why a tunnel packet or a WireGuard message was dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TunnelDrop {
    /// The source address is not assigned to the client that sent the packet, or is outside the WireGuard
    /// peer's allowed prefixes (B1).
    ForeignSource,
    /// The destination is not among the targets of the app tunnel (B1).
    NoTarget,
    /// The data is not a valid IP packet or WireGuard message.
    Malformed,
    /// The queue to the workers was full.
    WorkerFull,
    /// No connected client has the destination address. For WireGuard: the peer is unreachable, too many
    /// packets are waiting for its handshake, or this node is not active.
    NoTunnel,
    /// The packet exceeds the MTU of the path to the client.
    TooBig,
    /// Authentication failed: the message is corrupt or was encrypted with other keys.
    Unauthentic,
    /// The message is a replay.
    Replayed,
    /// The WireGuard message refers to a handshake or to session keys that this node does not have, or this
    /// node is not active.
    NoKeys,
    /// The handshake initiation came from a public key that is not in the policy.
    UnknownPeer,
    /// The handshake message was dropped because too many are arriving.
    UnderLoad,
}

impl TunnelDrop {
    /// All variants, in discriminant order.
    pub const ALL: [TunnelDrop; 11] = [
        TunnelDrop::ForeignSource,
        TunnelDrop::NoTarget,
        TunnelDrop::Malformed,
        TunnelDrop::WorkerFull,
        TunnelDrop::NoTunnel,
        TunnelDrop::TooBig,
        TunnelDrop::Unauthentic,
        TunnelDrop::Replayed,
        TunnelDrop::NoKeys,
        TunnelDrop::UnknownPeer,
        TunnelDrop::UnderLoad,
    ];

    /// Returns the name used in reports and metrics.
    pub fn name(self) -> &'static str {
        match self {
            TunnelDrop::ForeignSource => "foreign_source",
            TunnelDrop::NoTarget => "no_target",
            TunnelDrop::Malformed => "malformed",
            TunnelDrop::WorkerFull => "worker_full",
            TunnelDrop::NoTunnel => "no_tunnel",
            TunnelDrop::TooBig => "too_big",
            TunnelDrop::Unauthentic => "unauthentic",
            TunnelDrop::Replayed => "replayed",
            TunnelDrop::NoKeys => "no_keys",
            TunnelDrop::UnknownPeer => "unknown_peer",
            TunnelDrop::UnderLoad => "under_load",
        }
    }
}
