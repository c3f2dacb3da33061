//! API types for session replication: peer liveness, replication lag, and differences between replicas.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_health::condition::Condition;

/// Response of `sync status`, and part of `status`.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SyncStatus {
    pub node: String,
    pub node_id: u16,
    /// The node's incarnation number, which identifies one run of its daemon and is part of its session IDs.
    #[serde(rename = "boot")]
    pub incarnation: u32,
    /// True if the node has all sessions that it needs for a takeover. The node advertises this state to its
    /// peers.
    pub in_sync: bool,
    /// The reason why the node is not in sync: `start`, `paused` (the daemon stalled) or `cut_off`
    /// (partitioned).
    #[serde(rename = "waiting", default, skip_serializing_if = "Option::is_none")]
    pub out_of_sync_cause: Option<String>,
    /// True while the sessions that one node saved before a restart have yet to reach another.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restoring: bool,
    /// In-sync peers that have not yet sent all their sessions.
    #[serde(rename = "missing")]
    pub awaited_peers: Vec<String>,
    /// True if the session table has no free slots for replicas.
    #[serde(rename = "no_room")]
    pub is_table_full: bool,
    /// Number of times that this process stalled for longer than the failure detection time.
    #[serde(rename = "pauses")]
    pub stall_count: u64,
    /// Workers that have suspended ageing after a stall, until they receive the updates that they missed.
    #[serde(rename = "workers_held")]
    pub workers_with_ageing_suspended: u16,
    /// Idle sessions whose expiry is waiting for peers to answer an idle query, which asks whether they have
    /// seen more recent packets.
    #[serde(rename = "asking")]
    pub awaiting_idle_query: u64,
    /// Packets that arrived before their session was replicated, and are queued until it arrives.
    #[serde(rename = "parked_packets")]
    pub packets_awaiting_session: u64,
    /// First packets that are held until peers acknowledge their session (`setup_ack`).
    #[serde(rename = "held_packets")]
    pub packets_awaiting_setup_ack: u64,
    /// Outcomes of the packets that waited as `parked_packets` or `held_packets` since startup, named as in
    /// `tidegate_waiting_packets_total`.
    #[serde(rename = "waited_packets")]
    pub waited_packets_by_outcome: BTreeMap<String, u64>,
    /// Time needed to detect a dead node, in milliseconds.
    #[serde(rename = "detection_ms")]
    pub failure_detection_ms: u32,
    /// This node's view of which nodes are alive and in sync, including itself.
    #[serde(rename = "view")]
    pub membership_view: Vec<ViewNode>,
    /// All other members except witnesses.
    pub peers: Vec<SyncPeer>,
    /// The engines' replication counters, named as in `tidegate_sync_engine_total`.
    ///
    /// `asked` counts idle queries. `rebirths` counts sessions that this node dropped and then restored,
    /// because a peer showed that they were still valid. `refused_birth_of_another` counts records that were
    /// rejected as `birth_of_another` (see a peer's `refused_by_reason`).
    pub counters: BTreeMap<String, u64>,
    /// Stalled workers. Their counts date from before the stall, or are missing.
    pub unanswered_workers: Vec<u16>,
}

impl SyncStatus {
    /// Returns a message for each replication problem.
    pub fn problems(&self) -> Vec<String> {
        let peer_problems = self.peers.iter().filter_map(SyncPeer::condition).map(|it| it.describe().message);
        self.out_of_sync_reason().into_iter().chain(peer_problems).collect()
    }

    /// Returns a message that explains why this node is not in sync, or `None` if it is.
    pub fn out_of_sync_reason(&self) -> Option<String> {
        if self.in_sync {
            return None;
        }
        Some(if self.is_table_full {
            "not in sync: this node's session table has no free slots for the sessions of other nodes (see \
             `table.capacity`)"
                .to_owned()
        } else if self.awaited_peers.is_empty() {
            let reason = match self.out_of_sync_cause.as_deref() {
                Some("paused") => {
                    "the daemon on this node stalled, and may have missed session updates from other nodes"
                }
                Some("cut_off") => {
                    "this node was partitioned from the other nodes, and may have missed \
                     their session updates"
                }
                _ if self.restoring => {
                    "the sessions from before the restart are being restored and replicated"
                }
                _ => {
                    "this node is waiting for other cluster members to become reachable (`tidegate cluster \
                     members` shows which are not connected)"
                }
            };
            format!("not in sync: {reason}")
        } else {
            let peers: Vec<String> =
                self.awaited_peers.iter().map(|name| self.name_with_resync_progress(name)).collect();
            format!("not in sync: waiting for sessions from {}", peers.join(", "))
        })
    }

    fn name_with_resync_progress(&self, name: &str) -> String {
        let peer = self.peers.iter().find(|peer| peer.node == name);
        match peer.and_then(|peer| peer.resync_received_sessions.zip(peer.owned_sessions)) {
            Some((received, owned)) => {
                format!("{name} (received {received} of about {})", owned.max(received))
            }
            None => name.to_owned(),
        }
    }
}

/// The state of one node, as seen by the responding node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ViewNode {
    pub node_id: u16,
    pub node: String,
    /// Incarnation number.
    #[serde(rename = "boot")]
    pub incarnation: u32,
    pub alive: bool,
    /// Only nodes that are in sync own sessions.
    pub in_sync: bool,
}

/// Replication status of one peer, summed over all workers.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SyncPeer {
    pub node_id: u16,
    pub node: String,
    /// True if records can be exchanged in both directions.
    pub connected: bool,
    /// True if the peer is considered alive.
    pub alive: bool,
    /// True if the peer is in sync and has capacity for this node's sessions.
    pub in_sync: bool,
    /// The peer's incarnation number; null if the peer has never been seen.
    #[serde(rename = "boot")]
    pub incarnation: Option<u32>,
    /// Heartbeat state: `unknown`, `one_way`, `hung`, `alive` or `silent`.
    #[serde(rename = "heartbeat")]
    pub heartbeat_state: String,
    /// True if this node does not receive the peer's heartbeats, but a third node does.
    #[serde(rename = "indirect")]
    pub is_seen_only_indirectly: bool,
    /// Age of the peer's latest heartbeat in milliseconds; null if none has arrived.
    pub last_heartbeat_age_ms: Option<u64>,
    /// True if the peer reported that it has no capacity for this node's sessions.
    #[serde(rename = "has_no_room")]
    pub is_table_full: bool,
    /// True if all sessions that the peer owns have been received.
    #[serde(rename = "caught_up")]
    pub all_sessions_received: bool,
    /// Session updates not yet sent to the peer.
    #[serde(rename = "lag_entries")]
    pub unsent_session_updates: u64,
    /// Bytes encoded for the peer and not yet acknowledged.
    pub pending_bytes: u64,
    /// Batches that the peer has not yet acknowledged.
    pub pending_batches: u64,
    pub bytes_sent: u64,
    pub bytes_received: u64,
    /// Records sent, by kind: `changes`, `resync`, `ends` (deletions) and `questions` (idle queries).
    pub records_sent: BTreeMap<String, u64>,
    /// Records received, by outcome.
    pub records_received: BTreeMap<String, u64>,
    /// Number of resyncs, by reason. `cut_off` follows a partition. `room_returned` means that a table that
    /// was too full for the sessions has free slots again.
    pub resyncs_by_reason: BTreeMap<String, u64>,
    /// Records from the peer that were rejected, by reason.
    ///
    /// `facts` means an invalid TCP state for one direction. `birth_of_another` means that the peer sent a
    /// session of a third node, which is running and will send the session itself.
    #[serde(rename = "refused_by_reason")]
    pub rejected_records_by_reason: BTreeMap<String, u64>,
    /// Sessions sent in the current outgoing resync; null if none is in progress.
    pub resync_sent_sessions: Option<u64>,
    /// True while a resync from the peer is being received.
    #[serde(rename = "resync_coming")]
    pub is_receiving_resync: bool,
    /// Approximate number of sessions received in the current incoming resync; null if none is in progress.
    pub resync_received_sessions: Option<u64>,
    /// Approximate number of sessions that the peer owns; null without its heartbeats. A resync sends those that
    /// the policy replicates.
    pub owned_sessions: Option<u64>,
    /// Sessions that the background comparison with the peer has repaired, on either node.
    pub repaired_sessions: u64,
    /// Time since the two session tables were last found equal, in milliseconds; null if they never were.
    pub tables_agreed_age_ms: Option<u64>,
    /// True if the peer is alive, but replication with it makes no progress in at least one direction.
    pub replication_failed: bool,
    /// True if the background comparison keeps finding sessions to repair.
    pub tables_diverge: bool,
    /// The address at which the peer was reached.
    pub address: Option<String>,
    /// The reason why the peer is unreachable.
    #[serde(rename = "problem", default, skip_serializing_if = "Option::is_none")]
    pub unreachable_reason: Option<String>,
    /// Round-trip time in microseconds.
    pub rtt_us: Option<u64>,
}

impl SyncPeer {
    /// Returns the most serious problem with this peer.
    pub fn condition(&self) -> Option<Condition> {
        let peer: String = self.node.clone();
        let text: String = match self {
            SyncPeer { alive: false, last_heartbeat_age_ms: Some(_), .. } => {
                format!("node {peer} is down: the remaining nodes have taken over its sessions")
            }
            SyncPeer { alive: false, .. } => format!(
                "node {peer} has been unreachable since this node started. This node has received no \
                 firewall sessions from it"
            ),
            SyncPeer { replication_failed: true, .. } => return Some(Condition::ReplicationFailed { peer }),
            SyncPeer { connected: false, .. } => format!(
                "node {peer} is sending heartbeats, but the connection that replicates sessions to that \
                 node is down"
            ),
            SyncPeer { is_table_full: true, .. } => format!(
                "node {peer} cannot store all the sessions that this node replicates to it: its session \
                 table has too few free slots (see `table.capacity` on that node)"
            ),
            SyncPeer { in_sync: false, .. } => format!("node {peer} is not in sync yet"),
            SyncPeer { tables_diverge, .. } => {
                return tables_diverge.then_some(Condition::TablesDiverge { peer });
            }
        };
        Some(Condition::PeerOutOfSync(text))
    }
}

/// Request of `sync resync`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ResyncRequest {
    /// Name or number of one peer; null: all peers.
    #[serde(default)]
    pub peer: Option<String>,
}

/// Response of `sync resync`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ResyncResponse {
    /// Peers with which a resync has started.
    pub peers: Vec<String>,
    /// Peers that are not connected. They resync when they connect.
    #[serde(rename = "unconnected")]
    pub unconnected_peers: Vec<String>,
}

/// Response of `session verify`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct VerifyResponse {
    /// True if all responding nodes have the same sessions.
    #[serde(rename = "agree")]
    pub all_nodes_agree: bool,
    /// Session count of each responding node.
    pub nodes: Vec<VerifiedNode>,
    /// Sessions that differ between nodes, up to a limit.
    pub differing: Vec<DifferingSession>,
    /// Number of hash buckets that differ. If there are many, `differing` does not cover them all.
    pub differing_buckets: u32,
    /// Number of comparison rounds. The comparison is repeated to let in-flight updates arrive.
    #[serde(rename = "rounds")]
    pub comparison_rounds: u32,
    pub unanswered_nodes: Vec<UnansweredNode>,
}

/// One node's session count in `session verify`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct VerifiedNode {
    pub node: String,
    pub node_id: u16,
    /// Sessions that are subject to replication.
    pub sessions: u64,
}

/// A session that differs between nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct DifferingSession {
    pub id: String,
    /// Nodes that do not have the session.
    pub missing_on: Vec<String>,
    /// For each differing field, its value on each node that has the session.
    #[serde(rename = "fields")]
    pub values_by_field_and_node: BTreeMap<String, BTreeMap<String, String>>,
}

/// A node that did not respond to a request. Its data is missing from the response or out of date. After a
/// change, this is a member that has not confirmed the change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct UnansweredNode {
    pub node: String,
    pub node_id: u16,
    /// The reason why the node did not respond.
    #[serde(rename = "why")]
    pub reason: String,
}

/// One node's session table digests, for `session verify`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeDigests {
    /// Digest and session count of each bucket.
    pub buckets: Vec<(u64, u32)>,
}

/// One node's sessions in one digest bucket.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BucketSessions {
    /// Maps each session ID to its field values by name.
    pub sessions: BTreeMap<String, BTreeMap<String, String>>,
    /// IDs of sessions that are still in this node's table but, as far as the node knows, idle past their
    /// timeout.
    #[serde(rename = "idle", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub idle_expired_session_ids: BTreeSet<String>,
}

/// Request for the sessions in one digest bucket.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BucketQuery {
    /// Bucket index.
    #[serde(rename = "number")]
    pub bucket_index: usize,
}
