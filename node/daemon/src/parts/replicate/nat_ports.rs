//! Sets the NAT source ports that this node allocates, and releases those that the cluster has reassigned
//! ("promised") to a newly joined node.

use super::Replication;
use std::time::Duration;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::port_blocks::PortBlocks;
use tidegate_dataplane::time::Now;
use tidegate_sync::cluster::Command;
use tidegate_sync::replication::ToShard;
use tidegate_sync_net::cluster::Cluster;
use tokio::time::{Instant, sleep};

/// Grace period for unreplicated sessions on NAT ports that are being handed over to another node. After it,
/// the sessions are closed.
const PATIENCE: Duration = Duration::from_secs(60);
/// Interval between scans for unreplicated sessions on NAT ports that are being handed over.
const LOOK: Duration = Duration::from_secs(1);
/// Session slots that a worker scans per call, to bound packet latency.
const SLOTS: u32 = 16_384;
/// Timeout for committing the release of NAT ports during shutdown.
const END_MAX: Duration = Duration::from_secs(1);
/// Timeout for committing the release of NAT ports in normal operation.
const PROPOSE_MAX: Duration = Duration::from_secs(10);

impl Replication {
    /// Sets the NAT ports that the workers may allocate.
    pub(super) fn allocate_from(&self, ports: PortBlocks) {
        self.broadcast(|| ToShard::NatPorts(ports));
    }

    /// Returns true if the connected peers have every session that uses the NAT ports in `ports`, so they can
    /// safely allocate the unused ones. If `end` is set, closes the unreplicated sessions on these ports.
    async fn is_known(&self, ports: PortBlocks, end: bool) -> bool {
        for worker in 0..self.workers.count() {
            let look = move |engine: &mut Engine, now: Now, place: u32| {
                let (unknown, next) = engine.book.scan_unknown(ports, place, SLOTS, end, now);
                ((unknown, engine.book.log_head()), next)
            };
            let (mut unknown, mut logged) = (0, 0);
            let take = |(found, head)| (unknown, logged) = (unknown + found, head);
            let looked = self.workers.walk(worker, look, take).await.is_ok();
            if !looked || unknown > 0 || !self.is_heard(worker, logged).await {
                return false;
            }
        }
        true
    }
}

/// Releases the NAT ports that were reassigned to another node, without waiting for their sessions. Called at
/// shutdown, when unreplicated sessions on these ports end with the node.
pub(crate) async fn let_go_at_end(cluster: &Cluster) {
    let node = cluster.id();
    if !cluster.state().borrow().nat_ports.promised_by(node).is_empty()
        && let Err(why) = cluster.propose(Command::LetPortsGo { node }, "cluster", END_MAX).await
    {
        tracing::warn!(
            error = %why,
            "could not hand NAT source ports over to a newly joined node before shutting down; that node \
             has fewer ports for now"
        );
    }
}

/// Releases NAT ports whenever the cluster has reassigned some of this node's to another node, once the peers
/// have all sessions that use them. Never returns.
pub(super) async fn let_go(replication: &Replication, cluster: &Cluster) {
    let (me, mut state) = (cluster.id(), cluster.state());
    loop {
        let promised = state.wait_for(|state| !state.nat_ports.promised_by(me).is_empty()).await;
        let Ok(ports) = promised.map(|state| state.nat_ports.promised_by(me)) else {
            return std::future::pending().await;
        };
        // Sleep first, so that the workers have stopped allocating these ports before the first scan.
        let end = Instant::now() + PATIENCE;
        sleep(LOOK).await;
        while !replication.is_known(ports, Instant::now() >= end).await {
            sleep(LOOK).await;
        }
        if let Err(why) = cluster.propose(Command::LetPortsGo { node: me }, "cluster", PROPOSE_MAX).await {
            tracing::warn!(
                error = %why,
                "could not hand NAT source ports over to a newly joined node; the daemon will retry"
            );
        }
    }
}
