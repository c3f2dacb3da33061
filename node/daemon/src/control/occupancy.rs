//! Implements `cluster occupancy`.

use super::error::Answer;
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::ClusterOccupancy;

/// Returns the session table occupancy of the cluster's nodes. A standalone node reports its own table.
pub(super) async fn occupancy(node: Arc<Node>) -> Answer<ClusterOccupancy> {
    Ok(node.ageing.occupancy())
}

#[cfg(test)]
mod tests {
    use crate::control::tests::ControlRig;
    use crate::fake;
    use crate::report::metrics::SHARED_FOR;
    use tidegate_api::{ClusterOccupancy, InitRequest, Joined, question};
    use tidegate_sync::cluster::Role;

    async fn ask(rig: &ControlRig) -> ClusterOccupancy {
        rig.client.get(question::Occupancy).await.unwrap()
    }

    #[tokio::test]
    async fn a_node_in_no_cluster_is_all_there_is() {
        // Fails if the query requires a cluster, or if a worker's share is missing.
        let rig = ControlRig::new("occupancy", 2, 1_000, 500, &[]).await;
        // Workers publish their counters between commands.
        let all = loop {
            let all = ask(&rig).await;
            if all.cluster.sessions == 500 && !all.history_percent.is_empty() {
                break all;
            }
            tokio::task::yield_now().await;
        };
        let [node] = &all.nodes[..] else { panic!("{all:?}") };
        assert_eq!((node.node.as_str(), node.node_id), ("n1", 1));
        assert_eq!((node.owned, node.used, node.capacity, node.occupancy_percent), (500, 500, 2_000, 25.0));
        assert_eq!((all.cluster.capacity, all.cluster.occupancy_percent), (2_000, 25.0));
        assert_eq!((all.high_watermark, all.low_watermark), (100, 100));
        assert!(!all.ageing.aggressive && all.ageing.decided_by == "cluster" && all.ageing.cause.is_none());
        tokio::time::sleep(SHARED_FOR).await;
        let metrics = rig.client.text("/metrics").await.unwrap();
        for line in ["tidegate_cluster_sessions 500", "tidegate_cluster_occupancy_percent 25"] {
            assert!(metrics.lines().any(|l| l == line), "{line}: {metrics}");
        }
    }

    #[tokio::test]
    async fn a_node_whose_table_is_not_known_is_named() {
        // Fails if the unresponsive node is silently omitted, which understates occupancy, or if the witness
        // is listed, which would make the result always incomplete.
        let rig = ControlRig::new("occupancy-silent", 1, 1_000, 0, &[]).await;
        let init = InitRequest { name: "edge".into(), node: None, addresses: vec!["127.0.0.1:0".into()] };
        let _: Joined = rig.client.ask(question::InitCluster, &init).await.unwrap();
        fake::leads(&rig.member()).await;
        fake::admit(&rig.member(), "n2", Role::Node).await;
        fake::admit(&rig.member(), "w", Role::Witness).await;
        let all = ask(&rig).await;
        let silent: Vec<_> = all.unanswered_nodes.iter().map(|n| (n.node.as_str(), n.node_id)).collect();
        assert_eq!((all.nodes.len(), silent), (1, vec![("n2", 2)]));
    }
}
