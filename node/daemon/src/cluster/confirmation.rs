//! Finds the members that missed a committed change.
//!
//! A quorum commits a change without a member that is cut off or whose Raft store has failed. Commands name
//! these members, because they keep acting on the previous state.

use std::collections::BTreeSet;
use std::time::Duration;
use tidegate_api::UnansweredNode;
use tidegate_sync::cluster::NodeId;
use tidegate_sync_net::cluster::LocalClusterMember;
use tokio::time::{Instant, sleep};

/// Maximum wait for this node to apply the changes that the leader has acknowledged.
const LOCAL_CATCH_UP_TIMEOUT: Duration = Duration::from_millis(400);
/// Time after which no further poll starts. Together with the last poll, the wait stays below two seconds.
const POLLING_PERIOD: Duration = Duration::from_millis(1_200);
/// Timeout of one poll, to which the transport adds 500 ms for network delay. It is short, because an
/// unreachable member uses it up, and the other members may need a second poll.
const POLL_TIMEOUT: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits for less than two seconds until every other member, including witnesses, has applied the changes that
/// were committed before the call. Returns the members that have not confirmed them, sorted by ID.
pub(crate) async fn members_behind(cluster: &LocalClusterMember) -> Vec<UnansweredNode> {
    let deadline: Instant = Instant::now() + POLLING_PERIOD;
    // The leader's response to a proposal may arrive before this node applies the entry. If the read fails, the
    // local state is the newest that this node knows.
    drop(cluster.linearizable_read(LOCAL_CATCH_UP_TIMEOUT).await);
    let required_index: u64 = cluster.subscribe_state().borrow().applied_index;
    let mut confirmed: BTreeSet<NodeId> = BTreeSet::from([cluster.local_node_id()]);
    loop {
        let mut behind: Vec<UnansweredNode> = Vec::new();
        for (id, name, applied) in cluster.collect_applied_indices(POLL_TIMEOUT).await {
            let reason: String = match applied {
                _ if confirmed.contains(&id) => continue,
                Ok(index) if index >= required_index => {
                    confirmed.insert(id);
                    continue;
                }
                Ok(_) => {
                    "it has not applied the change; its disk may be full, or it may be cut off from the \
                          Raft leader"
                        .to_owned()
                }
                Err(reason) => reason,
            };
            let node_id: u16 = u16::try_from(id.0).unwrap_or(u16::MAX);
            behind.push(UnansweredNode { node: name, node_id, reason });
        }
        if behind.is_empty() || Instant::now() + POLL_INTERVAL >= deadline {
            return behind;
        }
        sleep(POLL_INTERVAL).await;
    }
}
