//! The validated `[replication]` settings: which sessions are replicated, how quickly a dead peer is
//! detected, and when packets wait for replication (see `docs/internals/replication.md`).
//! `policy/src/parse/replication.rs` parses them, and the engines, the replication shards and the failure
//! detector use them.

/// Maximum time in milliseconds that a session update is delayed for batching when a peer or a held packet
/// may be waiting for the update.
pub const URGENT_BATCH_DELAY_MS: u32 = 1;
/// Maximum batching delay in milliseconds when session updates are not urgent: no peer forwards packets of
/// sessions that it does not own, and no local packet is held for a peer's acknowledgement.
pub const BATCH_DELAY_MS: u32 = 8;
/// Maximum batching delay in milliseconds when session updates are not urgent and many sessions are changing.
/// The receiving peer's overhead per batch exceeds its cost for the sessions in the batch.
pub const BUSY_BATCH_DELAY_MS: u32 = 16;
/// Maximum time from a node's last heartbeat until it is declared dead, in milliseconds.
pub const FAILURE_DETECTION_MS_MAX: u32 = 10_000;
/// Bounds in milliseconds for how long a packet waits for its session to arrive from a peer, if `park_ms` is
/// not set.
const PARK_TIMEOUT_RANGE_MS: std::ops::RangeInclusive<u64> = 20..=200;

/// Determines whether a flow's first packet is held until peers acknowledge its session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, strum::IntoStaticStr)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum SetupAck {
    /// Forward the packet immediately.
    #[default]
    None,
    /// Wait for one peer.
    One,
    /// Wait for all connected peers.
    All,
}

/// The action for a first packet whose session was not acknowledged in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
pub enum SetupAckTimeoutAction {
    /// Forward the packet.
    #[default]
    Release,
    /// Drop the packet and end its session.
    Drop,
}

/// A set of IP protocol numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProtocolSet([u64; 4]);

impl ProtocolSet {
    pub const NONE: ProtocolSet = ProtocolSet([0; 4]);
    pub const ALL: ProtocolSet = ProtocolSet([u64::MAX; 4]);

    /// Inserts a protocol. Returns true if it was not already in the set.
    pub fn insert(&mut self, protocol: u8) -> bool {
        let new = !self.contains(protocol);
        self.0[usize::from(protocol / 64)] |= 1 << (protocol % 64);
        new
    }

    #[inline]
    pub fn contains(&self, protocol: u8) -> bool {
        self.0[usize::from(protocol / 64)] >> (protocol % 64) & 1 != 0
    }

    /// Returns the protocols in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u8> + '_ {
        (0..=u8::MAX).filter(|p| self.contains(*p))
    }
}

/// `[replication]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicationSettings {
    pub heartbeat_interval_ms: u32,
    /// A node is declared dead after this many consecutive missed heartbeats.
    pub heartbeat_misses: u32,
    /// Determines whether first packets wait for peers. A rule can override it.
    pub setup_ack: SetupAck,
    /// Maximum time that a first packet waits for acknowledgements.
    pub setup_ack_timeout_ms: u32,
    /// The action for a first packet when `setup_ack_timeout_ms` expires.
    pub setup_ack_on_timeout: SetupAckTimeoutAction,
    /// How long a packet without a session is queued in case the session arrives from a peer. 0 disables
    /// queueing. `None` derives the time from the round-trip time to the peers.
    pub park_ms: Option<u32>,
    /// The protocols whose sessions are replicated, unless a rule overrides this.
    pub replicated_protocols: ProtocolSet,
    /// Sessions are replicated only once they reach this age.
    pub min_age_s: u32,
}

impl Default for ReplicationSettings {
    fn default() -> Self {
        ReplicationSettings {
            heartbeat_interval_ms: 20,
            heartbeat_misses: 5,
            setup_ack: SetupAck::None,
            setup_ack_timeout_ms: 150,
            setup_ack_on_timeout: SetupAckTimeoutAction::Release,
            park_ms: None,
            replicated_protocols: ProtocolSet::ALL,
            min_age_s: 0,
        }
    }
}

impl ReplicationSettings {
    /// Returns the time from a node's last heartbeat until it is declared dead.
    pub fn failure_detection_ms(&self) -> u32 {
        self.heartbeat_interval_ms.saturating_mul(self.heartbeat_misses)
    }

    /// Returns the delay of acknowledgements from which a standby does not share hosts, because replies could time out.
    pub fn slow_ack_ms(&self) -> u64 {
        self.park_ms.map_or(0, u64::from).max(*PARK_TIMEOUT_RANGE_MS.end())
    }

    /// Returns how long a packet without a session is queued in case the session arrives from a peer. Unless
    /// `park_ms` is set, this is twice the round-trip time plus the maximum batching delay, clamped to
    /// between 20 and 200 ms.
    pub fn park_timeout_ms(&self, round_trip_us: u64) -> u64 {
        match self.park_ms {
            Some(ms) => u64::from(ms),
            None => {
                let estimate_ms =
                    round_trip_us.saturating_mul(2).div_ceil(1000) + u64::from(BUSY_BATCH_DELAY_MS);
                estimate_ms.clamp(*PARK_TIMEOUT_RANGE_MS.start(), *PARK_TIMEOUT_RANGE_MS.end())
            }
        }
    }
}
