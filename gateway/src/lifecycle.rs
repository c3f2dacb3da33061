//! The lifecycle state machine of a federation, which is a login shared by the apps on a device (B4 to B6,
//! B9).

use strum::VariantArray;

/// The lifecycle state of a federation (shared login).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum LifecycleState {
    /// The first tunnel is not up yet.
    #[strum(serialize = "short-lived")]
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
pub enum LifecycleEvent {
    /// A tunnel came up.
    TunnelUp,
    /// The last tunnel closed.
    LastTunnelClosed,
    /// A tunnel carried a packet.
    Traffic,
    /// No tunnel carried traffic for the `inactivity` timeout.
    InactivityTimeout,
    /// The federation has been dormant for `dormant_timeout`.
    DormantTimeout,
    /// The last full authentication is older than `max_duration` or the RADIUS `Session-Timeout`.
    LoginExpired,
    /// The federation was ended without a timeout: by an operator, its user or a policy change, to free its
    /// address, or because no client could resume it.
    Cleared,
}

impl LifecycleState {
    pub const ALL: [LifecycleState; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns the state that follows `event`.
    pub fn next_state(self, event: LifecycleEvent) -> LifecycleState {
        use LifecycleState::{Cached, Destroyed, Dormant, ShortLived};
        match (self, event) {
            (Destroyed, _) | (_, LifecycleEvent::Cleared | LifecycleEvent::LoginExpired) => Destroyed,
            (_, LifecycleEvent::TunnelUp) => Cached,
            // No client has received a seed yet, so none could reconnect.
            (ShortLived, LifecycleEvent::LastTunnelClosed) => Destroyed,
            (ShortLived, _) => ShortLived,
            (Cached | Dormant, LifecycleEvent::Traffic) => Cached,
            (Cached, LifecycleEvent::LastTunnelClosed | LifecycleEvent::InactivityTimeout) => Dormant,
            (Dormant, LifecycleEvent::DormantTimeout) => Destroyed,
            (
                state,
                LifecycleEvent::LastTunnelClosed
                | LifecycleEvent::InactivityTimeout
                | LifecycleEvent::DormantTimeout,
            ) => state,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_transitions_match_state_table() {
        // Checks every transition of the state machine.
        use LifecycleState::{Cached as C, Destroyed as X, Dormant as D, ShortLived as S};
        let table = [
            // The event, and the next state from short-lived, cached, dormant and destroyed.
            (LifecycleEvent::TunnelUp, [C, C, C, X]),
            (LifecycleEvent::LastTunnelClosed, [X, D, D, X]),
            (LifecycleEvent::Traffic, [S, C, C, X]),
            (LifecycleEvent::InactivityTimeout, [S, D, D, X]),
            (LifecycleEvent::DormantTimeout, [S, C, X, X]),
            (LifecycleEvent::LoginExpired, [X, X, X, X]),
            (LifecycleEvent::Cleared, [X, X, X, X]),
        ];
        for (event, expected) in table {
            assert_eq!(LifecycleState::ALL.map(|state| state.next_state(event)), expected, "{event:?}");
        }
    }
}
