//! The uplinks whose default routes the daemon maintains.

use std::net::IpAddr;
use std::sync::Arc;

pub const UPLINKS_MAX: usize = 16;

/// One address family of an `[[uplink]]`. The families are probed and routed separately.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Uplink {
    pub name: Arc<str>,
    /// The name of a `[[port]]`.
    pub port: Arc<str>,
    pub gateway: IpAddr,
    /// The hosts to ping. If there are none, the gateway only has to answer ARP or neighbour discovery.
    pub targets: Vec<IpAddr>,
    /// The lowest number is preferred.
    pub priority: u8,
    pub weight: u8,
    pub hold_s: u32,
    pub keep_sessions: KeepSessions,
    /// A routing table that has the uplink's default route while no other uplink is healthier.
    pub table: Option<u32>,
}

/// The sessions that stay on an uplink when a preferred one returns, or that outlive their rule's window.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeepSessions {
    All,
    Tcp,
    None,
}
