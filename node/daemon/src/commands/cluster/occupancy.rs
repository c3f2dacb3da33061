//! Implements `cluster occupancy`.

use crate::commands::error::ApiResult;
use crate::node::Node;
use std::sync::Arc;
use tidegate_api::ClusterOccupancy;

/// Returns the session table occupancy of the cluster's nodes. A standalone node reports its own table.
pub(crate) async fn occupancy(node: Arc<Node>) -> ApiResult<ClusterOccupancy> {
    Ok(node.ageing.occupancy_report())
}

#[cfg(test)]
mod tests {
    use crate::control::tests::ControlFixture;
    use crate::fake;
    use crate::report::metrics::RESPONSE_CACHE_TTL;
    use tidegate_api::{ClusterOccupancy, InitRequest, JoinResponse, request};
    use tidegate_sync::cluster::Role;

    async fn query_occupancy(fixture: &ControlFixture) -> ClusterOccupancy {
        fixture.client.get(request::Occupancy).await.unwrap()
    }

    #[tokio::test]
    async fn standalone_node_reports_its_own_table() {
        // Fails if the query requires a cluster, or if a worker's share is missing.
        let fixture = ControlFixture::new("occupancy", 2, 1_000, 500, &[]).await;
        // Workers publish their counters between commands.
        let occupancy = loop {
            let occupancy = query_occupancy(&fixture).await;
            if occupancy.cluster.sessions == 500 && !occupancy.history_percent.is_empty() {
                break occupancy;
            }
            tokio::task::yield_now().await;
        };
        let [node] = &occupancy.nodes[..] else { panic!("{occupancy:?}") };
        assert_eq!((node.node.as_str(), node.node_id), ("n1", 1));
        assert_eq!(
            (node.owned_sessions, node.used_slots, node.capacity, node.occupancy_percent),
            (500, 500, 2_000, 25.0)
        );
        assert_eq!((occupancy.cluster.capacity, occupancy.cluster.occupancy_percent), (2_000, 25.0));
        assert_eq!((occupancy.high_watermark_percent, occupancy.low_watermark_percent), (100, 100));
        assert!(
            !occupancy.ageing.aggressive
                && occupancy.ageing.decided_by == "cluster"
                && occupancy.ageing.cause.is_none()
        );
        tokio::time::sleep(RESPONSE_CACHE_TTL).await;
        let metrics = fixture.client.get_text("/metrics").await.unwrap();
        for line in ["tidegate_cluster_sessions 500", "tidegate_cluster_occupancy_percent 25"] {
            assert!(metrics.lines().any(|l| l == line), "{line}: {metrics}");
        }
    }

    #[tokio::test]
    async fn node_with_unknown_table_is_reported_unanswered() {
        // Fails if the unresponsive node is silently omitted, which understates occupancy, or if the witness
        // is listed, which would make the result always incomplete.
        let fixture = ControlFixture::new("occupancy-silent", 1, 1_000, 0, &[]).await;
        let init = InitRequest {
            cluster_name: "edge".into(),
            node: None,
            addresses: vec!["127.0.0.1:0".into()],
            if_needed: false,
        };
        let _: JoinResponse = fixture.client.query(request::InitCluster, &init).await.unwrap();
        fake::wait_for_quorum(&fixture.cluster_handle()).await;
        fake::admit_unresponsive_member(&fixture.cluster_handle(), "n2", Role::Node).await;
        fake::admit_unresponsive_member(&fixture.cluster_handle(), "w", Role::Witness).await;
        let occupancy = query_occupancy(&fixture).await;
        let unanswered: Vec<_> =
            occupancy.unanswered_nodes.iter().map(|n| (n.node.as_str(), n.node_id)).collect();
        assert_eq!((occupancy.nodes.len(), unanswered), (1, vec![("n2", 2)]));
    }
}
