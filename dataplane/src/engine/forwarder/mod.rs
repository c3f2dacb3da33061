//! Packet processing, using the per-shard state in [`Book`](super::Book).
//!
//! | Module | Responsibility |
//! |---|---|
//! | `process` | The batch pipeline and the path for established sessions |
//! | `setup` | A flow's first packet: route lookup, policy evaluation and session creation |
//! | `way`, `send` | Egress selection, header rewriting and fragmentation |
//! | `translate`, `port_order` | Packets to public addresses, and NAT allocation for new flows |
//! | `icmp_errors` | ICMP errors related to a session |
//! | `multicast` | Multicast template sessions and their leaves |
//! | `fragments` | Steering fragments to their flow's worker |
//! | `answers`, `resets`, `limit` | Generated ICMP errors and TCP resets, and their rate limit |
//! | `recent` | Recent drops, for diagnosing failing flows |
//! | `tap` | Packet capture and drop notifications |
//! | `rejudge` | Re-evaluating sessions after a policy change |
//! | `sweep` | The periodic table scan that expires and re-evaluates sessions |
//! | `park`, `hold`, `room` | Queues of packets waiting for a replicated session or a peer's acknowledgement |
//! | `virtual_addresses` | ARP, neighbour discovery and ping for the active node's virtual addresses |
//! | `relist` | Re-evaluating sessions after an address list changes |
//! | `gateway` | Packets to and from the tunnel gateway |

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

/// Decides the verdict for each packet, using the per-shard state in [`Book`](super::Book).
///
/// Call [`Forwarder::process`] for each batch of frames. Call [`Forwarder::sweep`] after each batch, and
/// every few milliseconds while idle. After either call, transmit the generated packets in
/// [`Forwarder::outbox`].
pub struct Forwarder {
    /// True if this node refuses new flows and leaves them to other nodes, because its policy is older than
    /// the cluster's.
    pub(in crate::engine) is_behind: bool,
    pub(in crate::engine) gateway: Option<tidegate_rules::GatewayPlace>,
    list_walk: Option<relist::ListWalk>,
    /// Packets that arrived before their session was replicated here. `None` if replication is disabled, and
    /// temporarily while a parked packet is processed.
    pub(in crate::engine) park: Option<Box<Park>>,
    /// First packets waiting for peers to acknowledge their session. `None` if replication is disabled, and
    /// temporarily while held packets are released.
    pub(in crate::engine) hold: Option<Box<SetupQueue>>,
    pub(in crate::engine) virtual_addresses: HeldAddresses,
    pub(in crate::engine) hits: RuleHits,
    pub(in crate::engine) recent: RecentDrops,
    /// Packet captures and drop watchers. `None` if there are none, and temporarily while a tapped packet is
    /// processed.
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

    /// Sets whether to refuse new flows because this node's active policy is not the one that the cluster
    /// committed. Existing sessions, and data connections that match an ALG pinhole, are not affected.
    pub fn set_behind(&mut self, is_behind: bool) {
        self.is_behind = is_behind;
    }

    /// Returns true if new flows are refused because the active policy is out of date.
    pub fn is_behind(&self) -> bool {
        self.is_behind
    }

    /// Returns the packets generated by the last `process` or `sweep` call. The worker must send them and
    /// clear the outbox.
    pub fn outbox(&mut self) -> &mut Outbox {
        &mut self.outbox
    }
}
