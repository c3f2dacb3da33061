//! What becomes of packets, by the [`Book`](super::Book).
//!
//! | file | holds |
//! |---|---|
//! | `process` | the batch pipeline and the way of an established session's packet |
//! | `setup` | a flow's first packet: route, policy, session |
//! | `way`, `send` | where a packet leaves, and how: with a new header, whole or in fragments |
//! | `translate`, `port_order` | packets to outside addresses, and the outside ends of new flows |
//! | `icmp_errors` | ICMP errors that pass along a session |
//! | `multicast` | packets to groups: a template and its leaves |
//! | `fragments` | fragments: whose they are, and with which ports |
//! | `answers`, `resets`, `limit` | what is written here: ICMP errors, and resets for both ends of a connection |
//! | `recent` | the last drops, for whoever asks why a flow fails |
//! | `tap` | copies of packets for a capture, and notes of drops for whoever follows them |
//! | `rejudge` | sessions that policy does not permit any more |
//! | `sweep` | the hand that passes the table: it ages sessions, and has them judged |
//! | `park`, `hold`, `room` | packets that wait: for a session from another node, for others to hold one |
//! | `virtual_addresses` | ARP, neighbour discovery and ping for addresses of groups that the node holds |
//! | `relist` | sessions of addresses that lists have gained or lost |
//! | `gateway` | packets from and to the tunnel gateway |

mod answers;
mod fragments;
pub(super) mod gateway;
mod hold;
mod icmp_errors;
pub(super) mod limit;
mod multicast;
mod park;
mod port_order;
mod process;
pub(super) mod recent;
mod rejudge;
mod relist;
mod resets;
mod room;
mod send;
mod setup;
mod sweep;
pub(super) mod tap;
mod translate;
mod virtual_addresses;
mod way;

use crate::engine::forwarder::hold::SetupQueue;
use crate::engine::forwarder::limit::RateLimit;
use crate::engine::forwarder::multicast::WaitingStreams;
use crate::engine::forwarder::park::Park;
use crate::engine::forwarder::recent::RecentDrops;
use crate::engine::forwarder::rejudge::RuleHits;
use crate::engine::forwarder::tap::Taps;
use crate::engine::forwarder::virtual_addresses::HeldAddresses;
use crate::engine::{EngineConfig, EngineError, Outbox};
use crate::fragment::FragmentCache;

/// Decides about packets, by the [`Book`](super::Book).
pub struct Forwarder {
    /// Others forward new flows, by a newer policy.
    pub(in crate::engine) is_behind: bool,
    pub(in crate::engine) gateway: Option<tidegate_rules::GatewayPlace>,
    list_walk: Option<relist::ListWalk>,
    /// Early packets; none while the node does not replicate, and while one of them is decided about.
    pub(in crate::engine) park: Option<Box<Park>>,
    /// First packets that wait for peers; none likewise.
    pub(in crate::engine) hold: Option<Box<SetupQueue>>,
    pub(in crate::engine) virtual_addresses: HeldAddresses,
    pub(in crate::engine) hits: RuleHits,
    pub(in crate::engine) recent: RecentDrops,
    /// None while nobody looks on, and while a packet is decided about for them.
    pub(in crate::engine) taps: Option<Box<Taps>>,
    pub(in crate::engine) icmp_limit: RateLimit,
    pub(in crate::engine) fragments: FragmentCache,
    pub(in crate::engine) waited: WaitingStreams,
    pub(in crate::engine) outbox: Outbox,
}

impl Forwarder {
    pub(in crate::engine) fn new(config: &EngineConfig) -> Result<Forwarder, EngineError> {
        let fragments = FragmentCache::try_new(config.fragments)
            .map_err(|source| EngineError::Fragments { datagrams: config.fragments.datagrams, source })?;
        Ok(Forwarder {
            is_behind: false,
            gateway: None,
            list_walk: None,
            park: None,
            hold: None,
            virtual_addresses: HeldAddresses::default(),
            hits: RuleHits::default(),
            recent: RecentDrops::default(),
            taps: None,
            icmp_limit: RateLimit::new(config.icmp_errors_per_s),
            fragments,
            waited: WaitingStreams::default(),
            outbox: Outbox::default(),
        })
    }

    /// Whether to refuse new flows, because the policy in force is not the one that was agreed on. Live sessions go on.
    pub fn set_behind(&mut self, is_behind: bool) {
        self.is_behind = is_behind;
    }

    /// Whether it refuses new flows for that reason.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Packets that the engine wrote during the last `process` or `sweep`; the worker sends them and
    /// clears the box.
    pub fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }
}
