//! Ports for translated flows: this node allocates from its own, and lets those go that are promised to a node which has joined.

use super::Replication;
use std::time::Duration;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::port_blocks::PortBlocks;
use tidegate_dataplane::time::Now;
use tidegate_sync::cluster::Command;
use tidegate_sync::replication::ToShard;
use tidegate_sync_net::cluster::Cluster;
use tokio::time::{Instant, sleep};

/// How long sessions that others do not know may keep ports which others are to allocate. Then they end.
const PATIENCE: Duration = Duration::from_secs(60);
/// How often it is looked for them.
const LOOK: Duration = Duration::from_secs(1);
/// Slots that a worker looks through at a time, so that no packet waits long.
const SLOTS: u32 = 16_384;
/// How long a node that ends waits for the cluster's word.
const END_MAX: Duration = Duration::from_secs(1);
/// How long the cluster may take to agree.
const PROPOSE_MAX: Duration = Duration::from_secs(10);

impl Replication {
    /// Tells the workers which ports to allocate.
    pub(super) fn allocate_from(&self, ports: PortBlocks) {
        self.broadcast(|| ToShard::NatPorts(ports));
    }

    /// Whether others know all sessions with these ports, so that they can allocate the rest. `end`: those that they do not know end.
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

/// The same at once, for a node that ends: its other sessions with these ports end with it.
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

/// Lets ports go whenever this node has promised some. Never ends.
pub(super) async fn let_go(replication: &Replication, cluster: &Cluster) {
    let (me, mut state) = (cluster.id(), cluster.state());
    loop {
        let promised = state.wait_for(|state| !state.nat_ports.promised_by(me).is_empty()).await;
        let Ok(ports) = promised.map(|state| state.nat_ports.promised_by(me)) else {
            return std::future::pending().await;
        };
        // The workers have been told to leave them by the first look.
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
