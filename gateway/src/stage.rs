//! The lifecycle state machine of a federation, which is a login shared by the apps on a device (B4 to B6,
//! B9).

/// The lifecycle state of a federation (shared login).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// The first tunnel is not up yet.
    ShortLived,
    /// The federation is active: its tunnels carry traffic, or did so recently.
    Cached,
    /// The federation has no tunnels, or all of them are idle.
    Dormant,
    /// The federation has ended, and its apps must authenticate again.
    Destroyed,
}

/// An event in the lifecycle of a federation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// A tunnel came up.
    TunnelUp,
    /// The last tunnel closed.
    LastTunnelGone,
    /// A tunnel carried a packet.
    Packet,
    /// No tunnel carried traffic for the `inactivity` timeout.
    Quiet,
    /// The federation has been dormant for `dormant_timeout`.
    DormantTooLong,
    /// The last full authentication is older than `max_duration` or the RADIUS `Session-Timeout`.
    TooOld,
    /// The federation was ended without a timeout: by an operator, its user or a policy change, to free its
    /// address, or because no client could resume it.
    Cleared,
}

impl Stage {
    pub const ALL: [Stage; 4] = [Stage::ShortLived, Stage::Cached, Stage::Dormant, Stage::Destroyed];

    /// Returns the state that follows the event `turn`.
    pub fn after(self, turn: Turn) -> Stage {
        use Stage::{Cached, Destroyed, Dormant, ShortLived};
        match (self, turn) {
            (Destroyed, _) | (_, Turn::Cleared | Turn::TooOld) => Destroyed,
            (_, Turn::TunnelUp) => Cached,
            // No client has received a seed yet, so none could reconnect.
            (ShortLived, Turn::LastTunnelGone) => Destroyed,
            (ShortLived, _) => ShortLived,
            (Cached | Dormant, Turn::Packet) => Cached,
            (Cached, Turn::LastTunnelGone | Turn::Quiet) => Dormant,
            (Dormant, Turn::DormantTooLong) => Destroyed,
            (stage, Turn::LastTunnelGone | Turn::Quiet | Turn::DormantTooLong) => stage,
        }
    }

    /// Returns the name shown to operators.
    pub fn name(self) -> &'static str {
        match self {
            Stage::ShortLived => "short-lived",
            Stage::Cached => "cached",
            Stage::Dormant => "dormant",
            Stage::Destroyed => "destroyed",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_turn_of_every_stage_is_as_the_rows_say() {
        // Checks every transition of the state machine.
        use Stage::{Cached as C, Destroyed as X, Dormant as D, ShortLived as S};
        let table = [
            // The event, and the next state from short-lived, cached, dormant and destroyed.
            (Turn::TunnelUp, [C, C, C, X]),
            (Turn::LastTunnelGone, [X, D, D, X]),
            (Turn::Packet, [S, C, C, X]),
            (Turn::Quiet, [S, D, D, X]),
            (Turn::DormantTooLong, [S, C, X, X]),
            (Turn::TooOld, [X, X, X, X]),
            (Turn::Cleared, [X, X, X, X]),
        ];
        for (turn, wanted) in table {
            assert_eq!(Stage::ALL.map(|stage| stage.after(turn)), wanted, "{turn:?}");
        }
    }
}
