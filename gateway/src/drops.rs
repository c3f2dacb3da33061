//! Why the gateway drops a packet.

/// Why a packet of a tunnel, or a message of WireGuard, was dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TunnelDrop {
    /// A client sent it from an address that is not its own (B1).
    ForeignSource,
    /// An app tunnel does not reach its destination (B1).
    NoTarget,
    /// It is no IP packet, or no message of WireGuard.
    Malformed,
    /// The workers did not keep up.
    WorkerFull,
    /// No client with its destination is connected.
    NoTunnel,
    /// The path to the client carries only shorter ones.
    TooBig,
    /// It is damaged, or made with other keys.
    Unauthentic,
    /// It has come before.
    Replayed,
    /// It belongs to a handshake or to keys that this node does not have.
    NoKeys,
    /// An initiation by a key that the policy does not name.
    UnknownPeer,
    /// A handshake among too many.
    UnderLoad,
}

impl TunnelDrop {
    /// All, in the order of their numbers.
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

    /// In reports and metrics.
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
