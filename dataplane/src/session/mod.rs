//! The session model: immutable creation attributes, monotonic per-direction tracking state, and an end
//! reason.
//!
//! This module does not access the session table, the policy file or a clock.
//!
//! - [`tcp`] updates the tracking state from TCP segments and derives the connection state from it.
//! - [`record`] defines how a session is stored.
//! - [`replica`] defines the replication records.
//! - [`owner`] determines which node decides when a session expires.
//! - [`uplink`] identifies the uplink that a session is pinned to.

mod direction;
pub mod owner;
pub mod record;
pub mod replica;
pub mod tcp;
pub mod uplink;

use strum::VariantArray;

pub use direction::Direction;

/// The connection state, which `session list` shows and which selects the timeout class.
///
/// It is stored in one byte of the session's hot cache line. It is never replicated: each node derives it
/// from the per-direction tracking flags.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    serde::Serialize,
    VariantArray,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum State {
    /// Not TCP: packets were seen in the original direction only.
    OneWay = 0,
    /// Not TCP: packets were seen in both directions.
    Replied = 1,
    /// TCP: a SYN was seen.
    SynSent = 2,
    /// TCP: both SYNs were seen, but at least one is not acknowledged yet.
    SynReceived = 3,
    /// TCP: the handshake is complete.
    Established = 4,
    /// TCP: one side has sent FIN.
    HalfClosed = 5,
    /// TCP: both sides have sent FIN.
    TimeWait = 6,
    /// TCP: both FINs are acknowledged.
    Closed = 7,
    /// TCP: a valid RST was seen.
    Reset = 8,
}

impl State {
    /// All states, indexed by discriminant.
    pub const ALL: [State; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Converts a discriminant to a state. Returns `OneWay` if `n` is out of range.
    #[inline]
    pub fn from_u8(n: u8) -> State {
        *State::ALL.get(usize::from(n)).unwrap_or(&State::OneWay)
    }

    /// Returns true if a new SYN may replace a session in this state with a new session (J6).
    #[inline]
    pub fn is_closing(self) -> bool {
        matches!(self, State::TimeWait | State::Closed | State::Reset)
    }
}

/// The reason for deleting a session.
#[derive(
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Debug,
    serde::Serialize,
    VariantArray,
    strum::IntoStaticStr,
)]
#[serde(rename_all = "snake_case")]
#[repr(u8)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum EndReason {
    /// The session was idle for longer than its timeout (J2).
    Aged = 0,
    /// The TCP close completed and `tcp.fin_invalidate` is set (J6), the destination of a UDP session without
    /// source NAT sent an ICMP port or protocol unreachable error (J9), or a multicast session has no
    /// permitted egress interface left.
    Closed = 1,
    /// A valid RST was seen and `tcp.rst_invalidate` is set (J5).
    Reset = 2,
    /// An operator cleared the session, or the FTP control session that it belongs to (J10).
    Cleared = 3,
    /// The active policy denies the session, or the session can no longer use its NAT address and port.
    Denied = 4,
    /// A new session with the same tuple replaced this one (J6), or this session lost a collision with one
    /// that another node created.
    Superseded = 5,
    /// The policy requires a peer to acknowledge new sessions (`replication.setup_ack`) and drops those that
    /// are not acknowledged. No peer answered in time, or the packet could not be queued to wait for an
    /// answer.
    #[strum(serialize = "unacknowledged")]
    UnacknowledgedByPeer = 6,
    /// The routes changed, and the session could neither stay nor move.
    PathChanged = 7,
}

impl EndReason {
    /// All reasons, indexed by discriminant.
    pub const ALL: [EndReason; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}
