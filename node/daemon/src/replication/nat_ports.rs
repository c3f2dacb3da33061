//! Sets the NAT source ports that this node allocates, and releases those that the cluster has reassigned to
//! a newly joined node.

use super::NodeReplicationState;
use std::time::Duration;
use tidegate_dataplane::engine::Engine;
use tidegate_dataplane::nat::port_blocks::PortBlocks;
use tidegate_dataplane::time::Now;
use tidegate_sync::cluster::Command;
use tidegate_sync::replication::ShardMessage;
use tidegate_sync_net::cluster::LocalClusterMember;
use tokio::time::{Instant, sleep};

/// Grace period for unreplicated sessions on NAT ports that are being handed over to another node. After it,
/// the sessions are closed.
const UNREPLICATED_SESSION_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Interval between scans for unreplicated sessions on NAT ports that are being handed over.
const HANDOVER_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Session slots that a worker scans per call, to bound packet latency.
const SESSION_SLOTS_PER_SCAN_STEP: u32 = 16_384;
/// Timeout for committing the release of NAT ports during shutdown.
const SHUTDOWN_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for committing the release of NAT ports in normal operation.
const NAT_PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

impl NodeReplicationState {
    /// Sets the NAT ports that the workers may allocate.
    pub(super) fn set_nat_ports(&self, ports: PortBlocks) {
        self.broadcast_to_shards(|| ShardMessage::SetNatPorts(ports));
    }

    /// Returns true if the connected peers have every session that uses the NAT ports in `ports`, so they can
    /// safely allocate the unused ones. If `close_unreplicated` is set, closes the unreplicated sessions on these ports.
    async fn ensure_ports_releasable(&self, ports: PortBlocks, close_unreplicated: bool) -> bool {
        for worker in 0..self.workers.worker_count() {
            let scan_step = move |engine: &mut Engine, now: Now, slot: u32| {
                let (unreplicated, next) = engine.shard_state.count_or_close_unreplicated_nat(
                    ports,
                    slot,
                    SESSION_SLOTS_PER_SCAN_STEP,
                    close_unreplicated,
                    now,
                );
                ((unreplicated, engine.shard_state.change_log_head()), next)
            };
            let (mut unreplicated, mut log_head) = (0, 0);
            let on_result = |(found, head)| (unreplicated, log_head) = (unreplicated + found, head);
            let scanned = self.workers.scan_table_in_steps(worker, scan_step, on_result).await.is_ok();
            if !scanned || unreplicated > 0 || !self.is_change_log_acked(worker, log_head).await {
                return false;
            }
        }
        true
    }
}

/// Releases the NAT ports that were reassigned to another node, without waiting for their sessions. Called at
/// shutdown, when unreplicated sessions on these ports end with the node.
pub(crate) async fn release_nat_ports_at_shutdown(cluster: &LocalClusterMember) {
    let node = cluster.local_node_id();
    if !cluster.subscribe_state().borrow().nat_ports.blocks_awaiting_release_from(node).is_empty()
        && let Err(error) =
            cluster.propose(Command::ReleasePortBlocks { node }, "cluster", SHUTDOWN_RELEASE_TIMEOUT).await
    {
        tracing::warn!(
            error = %error,
            "could not hand NAT source ports over to a newly joined node before shutting down; that node \
             has fewer ports for now"
        );
    }
}

/// Releases NAT ports whenever the cluster has reassigned some of this node's to another node, once the peers
/// have all sessions that use them. Never returns.
pub(super) async fn release_reassigned_ports(
    replication: &NodeReplicationState,
    cluster: &LocalClusterMember,
) {
    let (me, mut state) = (cluster.local_node_id(), cluster.subscribe_state());
    loop {
        let reassigned =
            state.wait_for(|state| !state.nat_ports.blocks_awaiting_release_from(me).is_empty()).await;
        let Ok(ports) = reassigned.map(|state| state.nat_ports.blocks_awaiting_release_from(me)) else {
            return std::future::pending().await;
        };
        // Sleep first, so that the workers have stopped allocating these ports before the first scan.
        let deadline = Instant::now() + UNREPLICATED_SESSION_GRACE_PERIOD;
        sleep(HANDOVER_SCAN_INTERVAL).await;
        while !replication.ensure_ports_releasable(ports, Instant::now() >= deadline).await {
            sleep(HANDOVER_SCAN_INTERVAL).await;
        }
        if let Err(error) = cluster
            .propose(Command::ReleasePortBlocks { node: me }, "cluster", NAT_PORT_RELEASE_TIMEOUT)
            .await
        {
            tracing::warn!(
                error = %error,
                "could not hand NAT source ports over to a newly joined node; the daemon will retry"
            );
        }
    }
}
