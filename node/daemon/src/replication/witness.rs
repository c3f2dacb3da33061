//! The heartbeat thread of a witness. It reports which nodes it can reach, so that nodes can distinguish a
//! partition from the failure of a peer.

use super::NodeReplicationState;
use super::lock;
use super::membership::{node_and_witness_ids, participates_in_replication};
use crate::core::journal::EventJournal;
use crate::policy::compile_with_empty_name_registry;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_config::policy::check_committed_policy;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::NodeIncarnation;
use tidegate_dataplane::time::Now;
use tidegate_sync::forwarding_advert::ForwardingAdvert;
use tidegate_sync::groups::{ElectionPlace, GroupAdvert, penalty, witness_adverts};
use tidegate_sync::live_peer::LivePeer;
use tidegate_sync::replication::failure_detector::{DetectorConfig, FailureDetector};
use tidegate_sync::replication::heartbeat::Heartbeat;
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_sync_net::replicate::{
    HeartbeatHandler, LinkObserver, LinkReceivers, PeerLink, ReplicationTransportConfig, TransportCallbacks,
};

/// Delay before retrying a failed start.
const WITNESS_START_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Settings shared with the heartbeat thread.
#[derive(Default)]
struct HeartbeatSettings {
    member_ids: Mutex<Vec<u16>>,
    interval_ms: AtomicU32,
    max_missed_heartbeats: AtomicU32,
    /// The latest policy revision.
    policy_revision: AtomicU32,
}

impl HeartbeatSettings {
    fn detector_config(&self) -> DetectorConfig {
        let get = |setting: &AtomicU32| setting.load(Ordering::Relaxed);
        DetectorConfig {
            interval_ms: get(&self.interval_ms),
            max_missed_heartbeats: get(&self.max_missed_heartbeats),
        }
    }

    fn set_detector_config(&self, config: DetectorConfig) {
        self.interval_ms.store(config.interval_ms, Ordering::Relaxed);
        self.max_missed_heartbeats.store(config.max_missed_heartbeats, Ordering::Relaxed);
    }
}

/// Exchanges heartbeats until this cluster membership ends.
pub(super) async fn run_as_witness(replication: &NodeReplicationState, cluster: LocalClusterMember) {
    let Ok(node_id) = u16::try_from(cluster.local_node_id().0) else {
        tracing::error!("this witness cannot exchange heartbeats: its node ID exceeds the limit of 65535");
        return std::future::pending().await;
    };
    let mut membership_state = cluster.subscribe_membership_state();
    if membership_state.wait_for(participates_in_replication).await.is_err() {
        return;
    }
    let engine_params = replication.engine_params;
    let me = NodeIncarnation { node: node_id, incarnation: engine_params.incarnation };
    let settings = Arc::new(HeartbeatSettings::default());
    settings.set_detector_config(DetectorConfig::default());
    let transport = loop {
        let config = ReplicationTransportConfig {
            incarnation: me.incarnation,
            stream_count: 0,
            clock: engine_params.clock,
            heartbeat_thread_name: "heartbeat".to_owned(),
        };
        let failure_detector = FailureDetector::new(me, settings.detector_config());
        let handler = WitnessHeartbeatHandler {
            failure_detector,
            settings: settings.clone(),
            journal: replication.journal.clone(),
            group_roles: replication.witnessed_group_roles.clone(),
            last_tick_at: Now(0),
        };
        match cluster.start_replication(
            config,
            TransportCallbacks {
                link_observer: Arc::new(RejectAllLinks),
                heartbeat_handler: Box::new(handler),
            },
        ) {
            Ok(transport) => break transport,
            Err(error) => tracing::error!("this witness cannot exchange heartbeats: {error}"),
        }
        tokio::time::sleep(WITNESS_START_RETRY_DELAY).await;
    };
    *lock(&replication.transport) = Some(transport);
    let (mut state, mut policies) = (cluster.subscribe_state(), cluster.subscribe_policy());
    loop {
        state.borrow_and_update();
        *lock(&settings.member_ids) = node_and_witness_ids(&cluster).0;
        let policy = policies.borrow_and_update().clone();
        settings
            .policy_revision
            .store(policy.as_ref().map_or(0, |policy| policy.revision), Ordering::Relaxed);
        if let Some(config) = policy.and_then(|policy| detector_config_from_policy(&policy.text)) {
            settings.set_detector_config(config);
        }
        tokio::select! {
            changed = state.changed() => if changed.is_err() { return },
            changed = policies.changed() => if changed.is_err() { return },
            changed = membership_state.changed() => {
                if changed.is_err() || !participates_in_replication(&membership_state.borrow()) {
                    return;
                }
            }
        }
    }
}

/// Returns the failure detection settings from the policy text, or `None` if it does not compile.
fn detector_config_from_policy(policy: &str) -> Option<DetectorConfig> {
    let file = check_committed_policy("policy", policy).1?;
    let policy = compile_with_empty_name_registry(&file).ok()?;
    let settings = policy.replication();
    Some(DetectorConfig {
        interval_ms: settings.heartbeat_interval_ms,
        max_missed_heartbeats: settings.heartbeat_misses,
    })
}

/// The active node and the failover target of a redundancy group, by node id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct GroupRoles {
    pub(super) group_id: GroupId,
    pub(super) active_node_id: Option<u16>,
    pub(super) standby_node_id: Option<u16>,
}

/// Derives the roles in a redundancy group from the newest claim to be its active node, and from the
/// advertisements of the reachable members. Standbys are ranked as the nodes rank themselves in a failover.
fn group_roles<'a>(
    newest_advert: &GroupAdvert,
    adverts: impl Iterator<Item = (u16, &'a [GroupAdvert])>,
    summary_of: impl Fn(u16) -> Option<ForwardingAdvert>,
    reachable: &[LivePeer],
) -> GroupRoles {
    let claimant: Option<NodeIncarnation> =
        newest_advert.winning_claim.active_node.filter(|it| reachable.iter().any(|peer| peer.id == *it));
    let active_node_id: Option<u16> = claimant.map(|it| it.node);
    let ranks = adverts.filter(|(node, _)| Some(*node) != active_node_id).filter_map(|(node, adverts)| {
        let advert: &GroupAdvert = adverts.iter().find(|advert| advert.group_id == newest_advert.group_id)?;
        let is_in_sync: bool = reachable.iter().any(|peer| peer.id.node == node && peer.in_sync);
        let is_eligible: bool = advert.priority > 0 && advert.health_penalty < penalty::DRAINED;
        is_eligible.then_some((
            !is_in_sync,
            ElectionPlace::from_heartbeat(node, advert, summary_of(node)),
            node,
        ))
    });
    GroupRoles {
        group_id: newest_advert.group_id,
        active_node_id,
        standby_node_id: ranks.min().map(|(.., node)| node),
    }
}

/// The heartbeat handler of a witness, which tracks the reachable nodes.
struct WitnessHeartbeatHandler {
    failure_detector: FailureDetector,
    settings: Arc<HeartbeatSettings>,
    journal: Arc<EventJournal>,
    /// The roles in each redundancy group, published for `status` with every outgoing heartbeat.
    group_roles: Arc<Mutex<Vec<GroupRoles>>>,
    last_tick_at: Now,
}

impl Drop for WitnessHeartbeatHandler {
    fn drop(&mut self) {
        lock(&self.group_roles).clear();
    }
}

impl HeartbeatHandler for WitnessHeartbeatHandler {
    fn on_heartbeat(&mut self, heartbeat: &Heartbeat, now: Now) {
        self.journal.observe_peer_timestamp(heartbeat.latest_journal_event_unix_ms);
        self.failure_detector.on_heartbeat(heartbeat, now);
    }

    fn tick(&mut self, now: Now) {
        let config = self.settings.detector_config();
        if config != self.failure_detector.config() {
            self.failure_detector.configure(config);
        }
        // Heartbeats that arrived while this thread was stalled are still queued, so do not count the stall
        // as silence.
        if now.ms_since(self.last_tick_at) >= u64::from(self.failure_detector.timers().detection_ms) {
            self.failure_detector.start_stall_grace_period(now);
        }
        self.last_tick_at = now;
        let members = lock(&self.settings.member_ids);
        self.failure_detector.retain_members(|node| members.contains(&node));
        drop(members);
        self.failure_detector.mark_timed_out_peers_silent(now);
    }

    fn fill_heartbeat(&mut self, heartbeat: &mut Heartbeat, now: Now) {
        (heartbeat.in_sync, heartbeat.workers_ok) = (false, true);
        heartbeat.seen_peers = self.failure_detector.seen_peers(now);
        heartbeat.forwarding_adverts = self.failure_detector.outgoing_forwarding_adverts(None);
        heartbeat.group_adverts =
            witness_adverts(self.failure_detector.group_adverts().flat_map(|(_, adverts)| adverts));
        heartbeat.latest_journal_event_unix_ms = self.journal.latest_timestamp_ms();
        heartbeat.timers = Some(self.failure_detector.config().timers());
        heartbeat.policy_revision = self.settings.policy_revision.load(Ordering::Relaxed);
        let reachable = self.failure_detector.alive_peers(now);
        let mut groups = lock(&self.group_roles);
        groups.clear();
        groups.extend(heartbeat.group_adverts.iter().map(|newest_advert| {
            group_roles(
                newest_advert,
                self.failure_detector.group_adverts(),
                |node| self.failure_detector.forwarding_advert(node),
                &reachable,
            )
        }));
    }

    fn interval_ms(&self) -> u32 {
        self.failure_detector.timers().interval_ms
    }
}

/// Rejects all replication links, because a witness has no sessions.
struct RejectAllLinks;

impl LinkObserver for RejectAllLinks {
    fn on_link_up(&self, _: PeerLink) -> Option<LinkReceivers> {
        None
    }

    fn on_link_down(&self, _: u16, _: u64) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::groups::ActiveNodeClaim;

    #[test]
    fn witness_derives_roles_from_heartbeats() {
        let incarnation = |node: u16| NodeIncarnation { node, incarnation: 1 };
        let winning_claim = ActiveNodeClaim {
            sequence_number: 1,
            active_node: Some(incarnation(1)),
            ..ActiveNodeClaim::default()
        };
        let advert = |priority: u8, health_penalty: u8| {
            [GroupAdvert {
                group_id: GroupId(1),
                winning_claim,
                priority,
                health_penalty,
                sharing: Default::default(),
            }]
        };
        let adverts = [advert(250, 0), advert(100, 0), advert(200, 0), advert(255, penalty::DRAINED)];
        // Each reachable node is given as its id and whether it is in sync.
        let roles = |nodes: &[(u16, bool)]| {
            let reachable: Vec<LivePeer> = nodes
                .iter()
                .map(|&(node, in_sync)| LivePeer {
                    id: incarnation(node),
                    in_sync,
                    is_directly_reachable: true,
                })
                .collect();
            let received = nodes.iter().map(|&(node, _)| (node, &adverts[usize::from(node) - 1][..]));
            let roles: GroupRoles = group_roles(&adverts[0][0], received, |_| None, &reachable);
            (roles.active_node_id, roles.standby_node_id)
        };
        assert_eq!(roles(&[(1, true), (2, true), (3, true), (4, true)]), (Some(1), Some(3)));
        assert_eq!(roles(&[(1, true), (2, true), (3, false)]), (Some(1), Some(2)));
        assert_eq!(roles(&[(1, true), (4, true)]), (Some(1), None));
        assert_eq!(roles(&[(2, true)]), (None, Some(2)));
    }
}
