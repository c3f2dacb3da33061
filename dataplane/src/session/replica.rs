//! The records that nodes exchange to replicate sessions and their deletion
//! (`docs/internals/replication.md#what-a-session-is-made-of`).
//!
//! These types refer to zones, rules and applications by process-local IDs, whereas the wire format uses
//! names. Times are ages, relative to the moment at which the record is sent.

use super::EndReason;
use super::record::{DirectionState, SessionId};
use super::uplink::SessionPath;
use crate::addr::{Addr, Tuple, proto};
use crate::names::{AppId, RuleId, ZoneId};
use crate::packet::TcpHeaderFields;

/// The attributes that a session receives at creation. A peer's record is refused if its tuple or zones
/// differ from those of the local session with the same ID. `rule`, `application` and `revision` change when
/// the session is re-evaluated.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionOrigin {
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// Ingress zone of the original (0) and reply (1) direction.
    pub ingress_zones: [ZoneId; 2],
    /// The rule that permitted the session.
    pub rule: RuleId,
    /// The application that the session matched.
    pub application: AppId,
    /// The policy revision that last permitted the session, or 0 if that was a standalone policy from before
    /// the sending node joined the cluster.
    pub policy_revision: u32,
    /// The closing session with the same tuple that this session's SYN replaced (J6).
    pub superseded_session: Option<SessionId>,
    /// The control session that announced this session to an ALG (J12).
    pub alg_parent: Option<ParentSession>,
    /// Addresses and ports of the original direction after NAT, or `None` without NAT.
    pub nat_endpoints: Option<NatEndpoints>,
}

/// The addresses and ports of a packet after NAT. IPv4 only.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NatEndpoints {
    pub src: [u8; 4],
    pub dst: [u8; 4],
    /// Source port, or ICMP identifier.
    pub src_port: u16,
    pub dst_port: u16,
}

impl NatEndpoints {
    /// Extracts the addresses and ports of `tuple`. Returns `None` if the tuple is not IPv4.
    pub fn from_tuple(tuple: &Tuple) -> Option<NatEndpoints> {
        let Tuple { src_port, dst_port, .. } = *tuple;
        Some(NatEndpoints { src: tuple.src.to_v4()?, dst: tuple.dst.to_v4()?, src_port, dst_port })
    }

    /// Returns a tuple with these addresses and ports for a session of the given protocol. ICMPv6 becomes ICMP.
    pub fn tuple(&self, protocol: u8) -> Tuple {
        let (NatEndpoints { src, dst, src_port, dst_port }, protocol) = (*self, proto::in_ipv4(protocol));
        Tuple { src: Addr::from_v4(src), dst: Addr::from_v4(dst), src_port, dst_port, protocol }
    }
}

/// The FTP control session that a data session belongs to (J12). Both are TCP sessions between the same two
/// hosts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ParentSession {
    pub id: SessionId,
    /// Source and destination port of the control session's original direction.
    pub src_and_dst_ports: [u16; 2],
    /// True if the server connects to the client, so that the child's original direction is the parent's
    /// reply direction.
    pub server_connects_to_client: bool,
}

impl ParentSession {
    /// Derives the parent's original tuple from the child's.
    pub fn tuple(&self, child: &Tuple) -> Tuple {
        let [src_port, dst_port] = self.src_and_dst_ports;
        Tuple { src_port, dst_port, ..if self.server_connects_to_client { child.reversed() } else { *child } }
    }

    /// Converts the parent's zones to the child's, or the child's to the parent's.
    pub fn orient_zones_for_child(&self, [from, to]: [ZoneId; 2]) -> [ZoneId; 2] {
        if self.server_connects_to_client { [to, from] } else { [from, to] }
    }
}

/// The replication record for an ALG pinhole: a data connection that a control session has announced but that
/// has not arrived yet (J12).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PinholeRecord {
    /// The control session.
    pub control_session_id: SessionId,
    /// Original tuple of the control session.
    pub tuple: Tuple,
    /// Ingress zone of each direction of the control session.
    pub ingress_zones: [ZoneId; 2],
    /// True if the server will connect to the client.
    pub server_connects_to_client: bool,
    /// Destination port of the expected connection.
    pub expected_dst_port: u16,
    /// TCP sequence number just after the FTP command or reply that announced the data connection.
    pub announcement_end_tcp_seq: u32,
    /// Remaining lifetime of the pinhole, in milliseconds.
    pub remaining_lifetime_ms: u32,
}

/// The replication record for a session: the sending node's current view of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionRecord {
    /// The session's identity and policy decision.
    pub origin: SessionOrigin,
    /// Tracking state of the original (0) and reply (1) direction, including what the sending node learned
    /// from peers. For protocols other than TCP, only [`super::tcp::track_flag::PICKED_UP_MIDSTREAM`] is used: it means
    /// that the direction has been seen.
    pub direction_states: [DirectionState; 2],
    /// TCP only: true for each direction whose packets the sending node has seen itself, unless a peer has
    /// since reported later ones. The sequence numbers of such a direction come from packets, not from peers.
    pub directions_seen_by_sender: [bool; 2],
    /// Milliseconds since the last packet known to the sending node, whichever node saw that packet.
    pub idle_ms: u32,
    /// Milliseconds since the session was created.
    pub age_ms: u64,
    /// Packets that the sending node itself forwarded, per direction.
    pub forwarded_packets: [u64; 2],
    /// Bytes (IP length) that the sending node itself forwarded, per direction.
    pub forwarded_bytes: [u64; 2],
    pub path: SessionPath,
    /// True if the session was restored, and the sender knows of no packet since.
    pub is_dormant: bool,
}

/// An idle timeout that a session keeps until its next packet, although the active policy has a shorter one
/// (F7).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetainedIdleTimeout {
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// `u32::MAX` means `never`.
    pub timeout_ms: u32,
}

/// The packets of both directions, and then the bytes of both directions.
pub type TrafficCounts = [u64; 4];

/// The traffic of a session that neither the sender of its record nor the receiver has forwarded in its current run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct InheritedCounts {
    pub total: TrafficCounts,
    /// The part of `total` that third nodes may yet report to the receiver themselves.
    pub provisional: TrafficCounts,
}

/// Data that only some sessions have. It follows the session's record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SessionSupplement {
    /// The sender has forwarded this SYN, although the connection is open.
    ReconnectingSyn(TcpHeaderFields),
    InheritedCounts(InheritedCounts),
}

/// A tombstone: the record with which a node reports the deletion of a session to its peers. The ID
/// identifies the session, and the tuple serves to look it up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DeletionRecord {
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// A peer may reject [`EndReason::Aged`] if it knows of more recent activity, and
    /// [`EndReason::Superseded`] if its TCP flags show that the connection is still live. All other reasons
    /// are final, regardless of the cluster view, unless the deletion has a `claim`.
    pub reason: EndReason,
    /// The sender's grounds, if a peer may know better.
    pub claim: Option<DeletionClaim>,
    /// Milliseconds between the last packet known to the sending node and the sending of this record. Peers
    /// use this to validate an idle expiry.
    pub idle_ms: u32,
    /// The sending node's tracking flags for both directions. A peer that missed the FIN or RST learns from
    /// these that the session was closing.
    pub tcp_tracking_flags: [u8; 2],
}

/// The grounds on which a node dropped its copy of a session without knowing that the connection has ended. A
/// peer checks them against its own state before it deletes the session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeletionClaim {
    /// The session expired while a peer that has it was absent. That peer may apply a longer timeout.
    UnconfirmedExpiry,
    /// The node lost the session's uplink while it could reach no peer.
    UplinkLoss,
    /// This version of the policy denies the session.
    PolicyDenial(PolicyVersion),
    /// The node displaced a UDP flow of which it knew at most one packet in each direction.
    Displacement,
    /// The node displaced an established session under `aging.displace_idle`.
    IdleDisplacement,
    /// An edge has ended the session under this version of the policy. Peers that agree reset the connection too.
    Edge(PolicyVersion),
}

impl DeletionClaim {
    /// Returns the reason in a deletion with this claim.
    pub fn reason(self) -> EndReason {
        match self {
            DeletionClaim::UnconfirmedExpiry
            | DeletionClaim::Displacement
            | DeletionClaim::IdleDisplacement => EndReason::Aged,
            DeletionClaim::UplinkLoss | DeletionClaim::PolicyDenial(_) | DeletionClaim::Edge(_) => {
                EndReason::Denied
            }
        }
    }
}

/// The versions of the rules and the address lists that a node enforces. The revision orders them first,
/// because nodes with the same lists can have different indexes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct PolicyVersion {
    pub revision: u32,
    /// See [`tidegate_rules::AddressListSnapshot::raft_index`].
    pub lists_raft_index: u64,
}

/// The part of a session that the background comparison of two tables covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SessionSummary {
    pub id: SessionId,
    /// Tuple of the original direction.
    pub tuple: Tuple,
    /// The flags of each direction from which the connection state is derived.
    pub state_flags: [u8; 2],
}

impl EndReason {
    /// Returns true if a replica with more recent activity cannot override a deletion for this reason. A peer
    /// can still reject `Superseded` (replaced by another session with the same tuple) on the evidence of its
    /// TCP flags.
    pub fn overrides_newer_activity(self) -> bool {
        self != EndReason::Aged
    }
}
