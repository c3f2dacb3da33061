//! Packet processing, using the per-shard state in [`ShardState`].
//!
//! | Module | Responsibility |
//! |---|---|
//! | `process` | The batch pipeline |
//! | `session_packet` | The steps for a packet that has a session |
//! | `new_flow` | The decision for a flow's first packet, which changes no state ([`FlowDecider`]) |
//! | `setup` | Acting on that decision: refusals, limits and session creation |
//! | `logged_denials` | Logging a denied flow only once |
//! | `predict` | Reporting that decision to `explain` |
//! | `ipsec` | The kernel's IPsec policies |
//! | `syn_challenge` | Verifying the sources of SYNs during a flood |
//! | `egress`, `send` | Egress selection, header rewriting and fragmentation ([`Transmitter`]) |
//! | `nat`, `nat_ports`, `port_order` | Packets to public addresses, and NAT allocation for new flows ([`NatSelector`]) |
//! | `prefix_nat`, `nat64` | IPv6 prefix translation, and translation between IPv6 and IPv4 |
//! | `uplink_loss` | Ending the sessions that have lost their path |
//! | `reconnect` | A new connection with the ports of one that both endpoints have lost |
//! | `icmp_errors` | ICMP errors related to a session |
//! | `port_unreachable` | Ending UDP sessions after such an error |
//! | `multicast` | Multicast sessions (templates) and their egress interfaces (leaves) |
//! | `fragments` | Steering fragments to their flow's worker |
//! | `error_replies`, `resets` | Generated ICMP errors and TCP resets |
//! | `revocation`, `clear` | Ending and resetting live sessions ([`Resetter`]), also for `session clear` |
//! | `truncated` | Reporting the path MTU for packets that were too large to receive in full |
//! | `recent_drops` | Recent drops, for diagnosing failing flows |
//! | `tap` | Packet capture and drop notifications |
//! | `reevaluate` | Re-evaluating sessions after a policy change |
//! | `sweep` | The periodic table scan that expires and re-evaluates sessions |
//! | `park`, `setup_ack`, `packet_queue` | Packets queued for a peer's session or acknowledgement |
//! | `virtual_addresses` | ARP, neighbour discovery and ping for the active node's virtual addresses ([`VirtualAddressState`]) |
//! | `node_traffic` | Packets from a tunnel to the node itself |
//! | `address_lists` | Re-evaluating sessions after an address list changes |
//! | `gateway` | Packets to and from the tunnel gateway |

mod address_lists;
mod clear;
mod egress;
mod error_replies;
mod fragments;
pub(super) mod gateway;
mod icmp_errors;
mod ipsec;
mod logged_denials;
mod multicast;
mod multicast_peers;
mod nat;
mod nat64;
mod nat_ports;
mod new_flow;
mod node_traffic;
mod packet_queue;
mod park;
pub(super) mod port_order;
mod port_unreachable;
mod predict;
mod prefix_nat;
mod process;
pub(super) mod recent_drops;
mod reconnect;
mod reevaluate;
mod resets;
mod revocation;
mod send;
mod session_packet;
mod setup;
mod setup_ack;
mod sweep;
mod syn_challenge;
pub(super) mod tap;
mod truncated;
mod uplink_loss;
mod virtual_addresses;

use crate::engine::forwarder::multicast::StreamsAwaitingTemplate;
use crate::engine::forwarder::park::ParkQueue;
use crate::engine::forwarder::recent_drops::RecentDrops;
use crate::engine::forwarder::reevaluate::RuleHits;
use crate::engine::forwarder::setup_ack::SetupAckQueue;
use crate::engine::forwarder::tap::Taps;
use crate::engine::forwarder::virtual_addresses::VirtualAddressState;
use crate::engine::limits::RateLimit;
use crate::engine::state::borrowers::{Ending, Outgoing};
use crate::engine::{EngineConfig, EngineError, PacketOutbox, ShardState, SynCookieSecret};
use crate::fragment::FragmentCache;
use crate::group::{ActiveGroups, VirtualAddresses};
use std::sync::Arc;
use tidegate_rules::GatewayListenConfig;

/// Decides the verdict for each packet, using the per-shard state in [`ShardState`].
///
/// Call [`Forwarder::process_batch`] for each batch of frames. Call [`Forwarder::sweep`] after each batch, and
/// every few milliseconds while idle. After either call, transmit the generated packets in
/// [`Forwarder::outbox`].
pub struct Forwarder {
    /// True if this node refuses new flows and leaves them to other nodes, because its policy is older than
    /// the cluster's.
    pub(in crate::engine) is_policy_behind: bool,
    pub(in crate::engine) gateway_binding: Option<GatewayListenConfig>,
    address_list_scan: Option<address_lists::AddressListScan>,
    uplink_loss_scan: uplink_loss::UplinkLossScan,
    unreachable_ports: port_unreachable::UnreachablePorts,
    /// Packets that arrived before their session was replicated here. `None` if replication is disabled, and
    /// temporarily while a parked packet is processed.
    pub(in crate::engine) park_queue: Option<Box<ParkQueue>>,
    /// First packets waiting for peers to acknowledge their session. `None` if replication is disabled, and
    /// temporarily while held packets are released.
    pub(in crate::engine) setup_ack_queue: Option<Box<SetupAckQueue>>,
    pub(in crate::engine) virtual_addresses: VirtualAddressState,
    pub(in crate::engine) rule_hits: RuleHits,
    pub(in crate::engine) recent_drops: RecentDrops,
    /// Packet captures and drop watchers. `None` if there are none, and temporarily while a tapped packet is
    /// processed.
    pub(in crate::engine) taps: Option<Box<Taps>>,
    error_reply_limits: error_replies::ErrorReplyLimits,
    logged_denials: logged_denials::LoggedDenials,
    syn_cookie_secret: SynCookieSecret,
    nat64: nat64::Nat64State,
    pub(in crate::engine) fragment_cache: FragmentCache,
    pub(in crate::engine) streams_awaiting_template: StreamsAwaitingTemplate,
    multicast_first_sync: multicast::FirstSyncWait,
    peer_ports: multicast_peers::PeerPorts,
    pub(in crate::engine) outbox: PacketOutbox,
}

/// Chooses the public address and port of a flow (`nat`, `nat_ports`). It sends nothing.
struct NatSelector<'a> {
    virtual_addresses: &'a VirtualAddressState,
    gateway_binding: &'a Option<GatewayListenConfig>,
}

/// Decides on the first packet of a flow (`new_flow`). It changes nothing.
struct FlowDecider<'a> {
    nat: NatSelector<'a>,
    is_policy_behind: bool,
}

/// Rewrites packets for their egress, and generates fragments and error replies (`send`, `error_replies`).
struct Transmitter<'a> {
    outbox: &'a mut PacketOutbox,
    error_reply_limits: &'a mut error_replies::ErrorReplyLimits,
    nat64: &'a mut nat64::Nat64State,
    /// An ICMP error may come from a group's address.
    virtual_addresses: &'a VirtualAddressState,
    shard: Outgoing<'a>,
}

/// Ends live sessions, and resets their endpoints (`revocation`).
struct Resetter<'a> {
    outbox: &'a mut PacketOutbox,
    rate_limit: &'a mut RateLimit,
    shard: Ending<'a>,
}

impl Forwarder {
    #[inline(always)]
    fn nat_selector(&self) -> NatSelector<'_> {
        NatSelector { virtual_addresses: &self.virtual_addresses, gateway_binding: &self.gateway_binding }
    }

    #[inline(always)]
    fn decider(&self) -> FlowDecider<'_> {
        FlowDecider { nat: self.nat_selector(), is_policy_behind: self.is_policy_behind }
    }

    #[inline(always)]
    fn transmitter<'a>(&'a mut self, state: &'a mut ShardState) -> Transmitter<'a> {
        let Forwarder { outbox, error_reply_limits, nat64, virtual_addresses, .. } = self;
        Transmitter { outbox, error_reply_limits, nat64, virtual_addresses, shard: state.outgoing() }
    }

    fn resetter<'a>(&'a mut self, state: &'a mut ShardState) -> Resetter<'a> {
        Resetter {
            outbox: &mut self.outbox,
            rate_limit: &mut self.error_reply_limits.resets,
            shard: state.ending(),
        }
    }

    /// Sets the interfaces that are down on each peer, by node ID. This node forwards the multicast streams that
    /// a peer cannot forward without them.
    pub fn set_ports_down_on_peers(&mut self, down_by_node: Vec<(u16, crate::route::PortSet)>) {
        self.peer_ports.down_by_node = down_by_node;
    }

    /// Sets the shared state from which the engine reads the groups for which this node is active. Call this
    /// before the first packet.
    pub fn set_shared_active_groups(&mut self, active_groups: Arc<ActiveGroups>) {
        self.virtual_addresses.active_groups = active_groups;
    }

    /// Sets the bytes with which this node's uplink probes end. The kernel never sees replies to a virtual address.
    pub fn set_probe_mark(&mut self, mark: [u8; 8]) {
        self.virtual_addresses.probe_mark = Some(mark);
    }

    /// Installs the virtual addresses of the active policy, and returns the previous set.
    ///
    /// The addresses of changed groups are announced again, and removed routers are withdrawn.
    pub fn set_virtual_addresses(
        &mut self,
        state: &mut ShardState,
        addresses: Arc<VirtualAddresses>,
    ) -> Arc<VirtualAddresses> {
        state.routing.virtual_addresses = Arc::clone(&addresses);
        self.virtual_addresses.configure(&mut state.on_link(), &mut self.outbox, addresses)
    }

    pub(in crate::engine) fn new(config: &EngineConfig) -> Result<Forwarder, EngineError> {
        let fragment_cache = FragmentCache::try_new(config.fragment_config).map_err(|source| {
            EngineError::Fragments { datagrams: config.fragment_config.max_datagrams, source }
        })?;
        Ok(Forwarder {
            is_policy_behind: false,
            gateway_binding: None,
            address_list_scan: None,
            uplink_loss_scan: uplink_loss::UplinkLossScan::default(),
            unreachable_ports: port_unreachable::UnreachablePorts::default(),
            park_queue: None,
            setup_ack_queue: None,
            virtual_addresses: VirtualAddressState::default(),
            rule_hits: RuleHits::default(),
            recent_drops: RecentDrops::default(),
            taps: None,
            error_reply_limits: error_replies::ErrorReplyLimits::new(config.icmp_errors_per_s),
            logged_denials: logged_denials::LoggedDenials::default(),
            syn_cookie_secret: SynCookieSecret { key: config.hash_key, time_slot: 0 },
            nat64: nat64::Nat64State::new(config),
            fragment_cache,
            streams_awaiting_template: StreamsAwaitingTemplate::default(),
            multicast_first_sync: multicast::FirstSyncWait::default(),
            peer_ports: multicast_peers::PeerPorts::default(),
            outbox: PacketOutbox::default(),
        })
    }

    /// Sets whether to refuse new flows because this node's active policy is not the one that the cluster
    /// committed. Existing sessions, and data connections that match an ALG pinhole, are not affected.
    pub fn set_policy_behind(&mut self, is_policy_behind: bool) {
        self.is_policy_behind = is_policy_behind;
    }

    /// Returns true if new flows are refused because the active policy is out of date.
    pub fn is_policy_behind(&self) -> bool {
        self.is_policy_behind
    }

    /// Returns the packets generated by the last `process` or `sweep` call. The worker must send them and
    /// clear the outbox.
    pub fn outbox(&mut self) -> &mut PacketOutbox {
        &mut self.outbox
    }
}
