//! Snapshot tests of the metric names, drop reasons and drills.

use crate::control::tests::{ControlFixture, fixture_and_node};
use crate::report::metric_definitions::metric_definitions;
use tidegate_api::{DropsResponse, request};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::ReplicationCounters;
use tidegate_snapshots::Snapshot;
use tidegate_snapshots::manual::{check_page, table};

/// Labels whose values depend on the installation.
const INSTANCE_LABELS: [&str; 4] = ["node", "version", "worker", "port"];

#[tokio::test]
async fn snapshot_of_metrics() {
    let mut snapshot = Snapshot::new("metrics");
    for definition in metric_definitions() {
        snapshot.add(
            format!("tidegate_{}", definition.name),
            if definition.is_counter() { "<counter>" } else { "<gauge>" },
        );
    }
    let (fixture, node) = fixture_and_node("snapshot-metrics", 2, 1_000, 0, &[]).await;
    // A zone without a port causes a notice.
    let policy = format!("{}[[zone]]\nname = 'spare'\nservices = []\n", crate::fake::PERMIT_POLICY);
    std::fs::write(node.core.config.policy.as_ref().unwrap(), policy).unwrap();
    node.reload_policy(false, None).await.unwrap();
    let scrape = fixture.client.get_text("/metrics").await.unwrap();
    for (name, rest) in
        scrape.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('{'))
    {
        for pair in rest.split_once('}').unwrap().0.split(',') {
            let label = pair.split_once('=').unwrap().0;
            snapshot.add(name, if INSTANCE_LABELS.contains(&label) { label } else { pair });
        }
    }
    for (counter_name, _) in ReplicationCounters::default().names_and_values() {
        snapshot.add("tidegate_sync_engine_total", format!("what={counter_name:?}"));
    }
    snapshot.check();
}

#[tokio::test]
async fn snapshot_of_drop_reasons() {
    let fixture = ControlFixture::new("snapshot-drops", 2, 1_000, 0, &[]).await;
    let drops: DropsResponse = fixture.client.get(request::Drops).await.unwrap();
    let mut snapshot = Snapshot::new("drop-reasons");
    drops.reasons.iter().for_each(|it| snapshot.add("reasons", &it.reason));
    snapshot.check();

    let row = |it: &tidegate_api::DropReasonCount| {
        let remedy =
            DropReason::ALL.iter().find(|reason| reason.name() == it.reason).map_or("", |it| it.remedy());
        [format!("`{}`", it.reason), format!("{} {remedy}", it.description)]
    };
    let rows: std::collections::BTreeSet<_> = drops.reasons.iter().map(row).collect();
    check_page("reference/drop-reasons.md", [("reasons", table(["Reason", "Cause and remedy"], rows))]);
}

#[test]
fn snapshot_of_drill_list() {
    let rows = crate::drills::catalogue::DRILLS.map(|drill| {
        [
            format!("`{}`", drill.name),
            drill.fault_description.replace("{node}", drill.default_targets.describe()),
            drill.expected_result.replace("{node}", "that node"),
            format!("`{}`", drill.required_drill_allow_entries.join("`, `")),
        ]
    });
    let drills = table(["Drill", "What it does", "Expected result", "Needs in `drill.allow`"], rows);
    check_page("operating/drills.md", [("drills", drills)]);
}
