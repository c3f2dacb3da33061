//! The heartbeat thread of a witness. It reports which nodes it can reach, so that nodes can distinguish a
//! partition from the failure of a peer.

use super::Replication;
use super::lock;
use super::membership::{members, taking_part};
use crate::parts::journal::Journal;
use crate::parts::policy::compiles;
use std::cmp::Reverse;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tidegate_config::policy::check_agreed;
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::session::owner::Boot;
use tidegate_dataplane::time::Now;
use tidegate_sync::groups::{GroupAdvert, relay, trouble};
use tidegate_sync::life::NodeLife;
use tidegate_sync::replication::detect::{DetectConfig, Detector};
use tidegate_sync::replication::heartbeat::Heartbeat;
use tidegate_sync_net::cluster::Cluster;
use tidegate_sync_net::replicate::{
    ExchangeConfig, HeartbeatHandler, Intakes, LinkObserver, PeerLink, Wiring,
};

/// Delay before retrying a failed start.
const RETRY: Duration = Duration::from_secs(1);

/// Settings shared with the heartbeat thread.
#[derive(Default)]
struct HeartbeatOrders {
    members: Mutex<Vec<u16>>,
    interval_ms: AtomicU32,
    misses: AtomicU32,
    /// The latest policy revision.
    policy: AtomicU32,
}

impl HeartbeatOrders {
    fn detect(&self) -> DetectConfig {
        let get = |number: &AtomicU32| number.load(Ordering::Relaxed);
        DetectConfig { interval_ms: get(&self.interval_ms), misses: get(&self.misses) }
    }

    fn set(&self, detect: DetectConfig) {
        self.interval_ms.store(detect.interval_ms, Ordering::Relaxed);
        self.misses.store(detect.misses, Ordering::Relaxed);
    }
}

/// Exchanges heartbeats until this cluster membership ends.
pub(super) async fn member(replication: &Replication, cluster: Cluster) {
    let Ok(number) = u16::try_from(cluster.id().0) else {
        tracing::error!("this witness cannot exchange heartbeats: its node ID exceeds the limit of 65535");
        return std::future::pending().await;
    };
    let mut standing = cluster.standing();
    if standing.wait_for(taking_part).await.is_err() {
        return;
    }
    let origin = replication.origin;
    let me = Boot { node: number, boot: origin.boot };
    let orders = Arc::new(HeartbeatOrders::default());
    orders.set(DetectConfig::default());
    let exchange = loop {
        let config = ExchangeConfig {
            boot: me.boot,
            streams: 0,
            started: origin.started,
            thread: "heartbeat".to_owned(),
        };
        let detector = Detector::new(me, orders.detect());
        let heart = Witness {
            detector,
            orders: orders.clone(),
            journal: replication.journal.clone(),
            groups: replication.witnessed.clone(),
            last: Now(0),
        };
        match cluster.exchange(config, Wiring { links: Arc::new(NoLinks), heart: Box::new(heart) }) {
            Ok(exchange) => break exchange,
            Err(why) => tracing::error!("this witness cannot exchange heartbeats: {why}"),
        }
        tokio::time::sleep(RETRY).await;
    };
    *lock(&replication.exchange) = Some(exchange);
    let (mut state, mut policies) = (cluster.state(), cluster.policy());
    loop {
        state.borrow_and_update();
        *lock(&orders.members) = members(&cluster).0;
        let policy = policies.borrow_and_update().clone();
        orders.policy.store(policy.as_ref().map_or(0, |policy| policy.revision), Ordering::Relaxed);
        if let Some(detect) = policy.and_then(|policy| detect(&policy.text)) {
            orders.set(detect);
        }
        tokio::select! {
            changed = state.changed() => if changed.is_err() { return },
            changed = policies.changed() => if changed.is_err() { return },
            changed = standing.changed() => {
                if changed.is_err() || !taking_part(&standing.borrow()) {
                    return;
                }
            }
        }
    }
}

/// Returns the failure detection settings from the policy text, or `None` if it does not compile.
fn detect(policy: &str) -> Option<DetectConfig> {
    let file = check_agreed("policy", policy).1?;
    let policy = compiles(&file).ok()?;
    let settings = policy.replication();
    Some(DetectConfig { interval_ms: settings.heartbeat_interval_ms, misses: settings.heartbeat_misses })
}

/// The active node and the failover target of a redundancy group, by node id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct GroupRoles {
    pub(super) group: GroupId,
    pub(super) active: Option<u16>,
    pub(super) standby: Option<u16>,
}

/// Derives the roles in a redundancy group from the newest claim to be its active node, and from the
/// advertisements of the reachable members. Standbys are ranked as the nodes rank themselves in a failover.
fn group_roles<'a>(
    newest: &GroupAdvert,
    adverts: impl Iterator<Item = (u16, &'a [GroupAdvert])>,
    reachable: &[NodeLife],
) -> GroupRoles {
    let holder: Option<Boot> = newest.claim.holder.filter(|it| reachable.iter().any(|life| life.it == *it));
    let active: Option<u16> = holder.map(|it| it.node);
    let ranks = adverts.filter(|(node, _)| Some(*node) != active).filter_map(|(node, adverts)| {
        let advert: &GroupAdvert = adverts.iter().find(|advert| advert.group == newest.group)?;
        let is_in_sync: bool = reachable.iter().any(|life| life.it.node == node && life.in_sync);
        let is_eligible: bool = advert.priority > 0 && advert.trouble < trouble::DRAINED;
        is_eligible.then_some((!is_in_sync, advert.trouble, Reverse(advert.priority), node))
    });
    GroupRoles { group: newest.group, active, standby: ranks.min().map(|(.., node)| node) }
}

/// The heartbeat handler of a witness, which tracks the reachable nodes.
struct Witness {
    detector: Detector,
    orders: Arc<HeartbeatOrders>,
    journal: Arc<Journal>,
    /// The roles in each redundancy group, published for `status` with every outgoing heartbeat.
    groups: Arc<Mutex<Vec<GroupRoles>>>,
    last: Now,
}

impl Drop for Witness {
    fn drop(&mut self) {
        lock(&self.groups).clear();
    }
}

impl HeartbeatHandler for Witness {
    fn heard(&mut self, it: &Heartbeat, now: Now) {
        self.journal.heard_ms(it.latest_ms);
        self.detector.heard(it, now);
    }

    fn tick(&mut self, now: Now) {
        let detect = self.orders.detect();
        if detect != self.detector.config() {
            self.detector.configure(detect);
        }
        // Heartbeats that arrived while this thread was stalled are still queued, so do not count the stall
        // as silence.
        if now.since(self.last) >= u64::from(self.detector.pace().detection_ms) {
            self.detector.forgive(now);
        }
        self.last = now;
        let members = lock(&self.orders.members);
        self.detector.retain(|node| members.contains(&node));
        drop(members);
        self.detector.tick(now);
    }

    fn say(&mut self, into: &mut Heartbeat, now: Now) {
        (into.in_sync, into.workers_ok) = (false, true);
        into.heard = self.detector.hearing(now);
        into.groups = relay(self.detector.groups().flat_map(|(_, words)| words));
        into.latest_ms = self.journal.latest_ms();
        into.pace = Some(self.detector.config().pace());
        into.policy = self.orders.policy.load(Ordering::Relaxed);
        let reachable = self.detector.alive(now);
        let mut groups = lock(&self.groups);
        groups.clear();
        groups
            .extend(into.groups.iter().map(|newest| group_roles(newest, self.detector.groups(), &reachable)));
    }

    fn interval_ms(&self) -> u32 {
        self.detector.pace().interval_ms
    }
}

/// Rejects all replication links, because a witness has no sessions.
struct NoLinks;

impl LinkObserver for NoLinks {
    fn up(&self, _: PeerLink) -> Option<Intakes> {
        None
    }

    fn down(&self, _: u16, _: u64) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidegate_sync::groups::Claim;

    #[test]
    fn witness_derives_roles_from_heartbeats() {
        let boot = |node: u16| Boot { node, boot: 1 };
        let claim = Claim { number: 1, holder: Some(boot(1)), ..Claim::default() };
        let advert =
            |priority: u8, trouble: u8| [GroupAdvert { group: GroupId(1), claim, priority, trouble }];
        let adverts = [advert(250, 0), advert(100, 0), advert(200, 0), advert(255, trouble::DRAINED)];
        // Each reachable node is given as its id and whether it is in sync.
        let roles = |nodes: &[(u16, bool)]| {
            let reachable: Vec<NodeLife> = nodes
                .iter()
                .map(|&(node, in_sync)| NodeLife { it: boot(node), in_sync, direct: true })
                .collect();
            let received = nodes.iter().map(|&(node, _)| (node, &adverts[usize::from(node) - 1][..]));
            let roles: GroupRoles = group_roles(&adverts[0][0], received, &reachable);
            (roles.active, roles.standby)
        };
        assert_eq!(roles(&[(1, true), (2, true), (3, true), (4, true)]), (Some(1), Some(3)));
        assert_eq!(roles(&[(1, true), (2, true), (3, false)]), (Some(1), Some(2)));
        assert_eq!(roles(&[(1, true), (4, true)]), (Some(1), None));
        assert_eq!(roles(&[(2, true)]), (None, Some(2)));
    }
}
