//! The preconditions and the ageing check of the flood drills.

use super::cluster_state::ClusterSnapshot;
use tidegate_api::{DrillAgeing, DrillNodeState};

/// How full the drills make a session table, in percent.
pub(super) const FLOOD_FILL_PERCENT: u8 = 90;
/// Shown before the operator confirms a flood drill.
pub(super) const FLOOD_DRILL_WARNING: &str = "this drill triggers aggressive ageing on all nodes, so real sessions \
                                  that are close to their idle timeout may also end early";
/// The time that the cluster needs to start aggressive ageing and to sweep a small session table, with a
/// margin.
const AGEING_START_AND_SWEEP_MS: u64 = 3_000;
/// How many slots of a worker's table are filled and aged out per millisecond, with a margin.
const SLOTS_AGED_PER_MS: u64 = 250;

/// Observations that the drill's coordinator made before it removed any dummy session.
#[derive(Clone, Debug, Default)]
pub(crate) struct FloodResult {
    /// The time from the start of the flood until the flooded table was below the low watermark.
    pub(crate) time_to_low_watermark_ms: u64,
    /// The cluster snapshot taken after aggressive ageing stopped on all nodes.
    pub(crate) snapshot_after: ClusterSnapshot,
}

/// Checks that aggressive ageing can start, and that expiring the dummy sessions is enough to stop it. The
/// error is the reason for refusing the drill.
pub(super) fn check_flood_preconditions(snapshot: &ClusterSnapshot) -> Result<(), String> {
    let high_watermark: u32 =
        snapshot.forwarding_nodes().map(|node| node.high_watermark_percent).max().unwrap_or(0);
    if high_watermark >= FLOOD_FILL_PERCENT.into() {
        return Err(format!(
            "the drill fills a session table to {FLOOD_FILL_PERCENT} %, but the policy's high watermark is \
             {high_watermark} %, so aggressive ageing would not start\n  help: set `high_watermark` and \
             `low_watermark` under [aging], for example to 80 and 60"
        ));
    }
    for node in snapshot.forwarding_nodes().map(|node| &node.status) {
        if node.ageing.aggressive
            || node.table.occupancy_percent >= f64::from(snapshot.ageing_low_watermark_percent)
        {
            let problem: String = if node.ageing.aggressive {
                format!("aggressive ageing is already in progress on node {}", node.node)
            } else {
                format!(
                    "the session table on node {} is {:.0} % full, but must be below the low watermark of \
                     {} % when the drill starts",
                    node.node, node.table.occupancy_percent, snapshot.ageing_low_watermark_percent
                )
            };
            return Err(format!("{problem}\n  help: run the drill when the load is lower"));
        }
        let needed_ms: u64 = AGEING_START_AND_SWEEP_MS
            + node.table.capacity / u64::from(node.workers_started).max(1) / SLOTS_AGED_PER_MS;
        if snapshot.dummy_session_timeout_reduction_ms < needed_ms {
            return Err(format!(
                "the policy's timeouts do not suit this drill. Aggressive ageing shortens the timeout of \
                 the test sessions by only {} s. The drill needs at least {} s on node {}\n  help: raise \
                 `early_ageout` under [aging], and set `udp` under [timeouts] higher \
                 than `early_ageout`. The test sessions use UDP port 9, so also check that this port does \
                 not have the timeout `never`",
                snapshot.dummy_session_timeout_reduction_ms.div_ceil(1_000),
                needed_ms.div_ceil(1_000),
                node.node
            ));
        }
    }
    Ok(())
}

/// Returns the ageing epoch that a flood will start. The epoch number increases each time that aggressive
/// ageing starts or stops.
pub(crate) fn next_ageing_epoch(before: &ClusterSnapshot) -> u64 {
    before.forwarding_nodes().map(|node| node.status.ageing.epoch).max().unwrap_or(0) + 1
}

/// Returns the ageing figures for the drill report: the epoch, the number of sessions aged out early, and the
/// time taken.
pub(super) fn ageing_summary(before: &ClusterSnapshot, result: &FloodResult) -> DrillAgeing {
    let aged_out = |node: &DrillNodeState| {
        // A daemon that was restarted in between counts from 0.
        let earlier: Option<&DrillNodeState> = before
            .member(&node.status.node)
            .filter(|previous| previous.status.uptime_s <= node.status.uptime_s);
        Some(
            node.sessions_aged_out_early?
                .saturating_sub(earlier.and_then(|previous| previous.sessions_aged_out_early).unwrap_or(0)),
        )
    };
    DrillAgeing {
        epoch: next_ageing_epoch(before),
        sessions_aged_out_early: result.snapshot_after.forwarding_nodes().map(aged_out).sum(),
        time_to_low_watermark_ms: result.time_to_low_watermark_ms,
    }
}

/// Checks that a single run of aggressive ageing brought every session table below the low watermark. Both
/// `Ok` and `Err` contain the finding for the drill report.
pub(super) fn check_flood_aged_out(before: &ClusterSnapshot, result: &FloodResult) -> Result<String, String> {
    let DrillAgeing { epoch, sessions_aged_out_early: aged_out, time_to_low_watermark_ms: took_ms } =
        ageing_summary(before, result);
    for name in before.forwarding_nodes().map(|node| &node.status.node) {
        let node: &DrillNodeState =
            result.snapshot_after.member(name).ok_or_else(|| format!("no response from {name}"))?;
        if node.status.ageing.epoch != epoch + 1 || node.status.ageing.aggressive {
            let problem: &str = match node.status.ageing.epoch {
                found if found < epoch => "never started",
                found if found > epoch + 1 => "started more than once",
                _ => "still running",
            };
            return Err(format!("aggressive ageing {problem} on node {name}"));
        }
        if node.status.table.occupancy_percent >= f64::from(before.ageing_low_watermark_percent) {
            return Err(format!(
                "the session table on node {name} is still {:.0} % full",
                node.status.table.occupancy_percent
            ));
        }
    }
    // Normal timeouts free slots too, so ageing must account for at least half of the distance between the watermarks.
    let watermark_gap_sessions = |node: &DrillNodeState| {
        node.status.table.capacity
            * u64::from(node.high_watermark_percent.saturating_sub(before.ageing_low_watermark_percent))
            / 100
    };
    let min_aged_out: u64 =
        (before.forwarding_nodes().map(watermark_gap_sessions).min().unwrap_or(0) / 2).max(1);
    match aged_out.unwrap_or(0) {
        count if count < min_aged_out => Err(format!(
            "only {count} sessions aged out early; the drill needs at least {min_aged_out} to pass"
        )),
        count => Ok(format!(
            "{count} sessions aged out early, and the session table was below the low watermark after \
             {took_ms} ms"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::cluster_state::tests::healthy_cluster;
    use super::*;

    fn passing_result() -> FloodResult {
        let mut after = healthy_cluster();
        after.members.iter_mut().for_each(|node| node.status.ageing.epoch = 2);
        after.members[0].sessions_aged_out_early = Some(9_000);
        FloodResult { time_to_low_watermark_ms: 700, snapshot_after: after }
    }

    #[test]
    fn only_aggressive_ageing_passes_the_check() {
        assert_eq!(
            ageing_summary(&healthy_cluster(), &passing_result()),
            DrillAgeing { epoch: 1, sessions_aged_out_early: Some(9_000), time_to_low_watermark_ms: 700 }
        );
        assert!(
            check_flood_aged_out(&healthy_cluster(), &passing_result())
                .unwrap()
                .starts_with("9000 sessions aged out")
        );
        type SnapshotEdit = fn(&mut ClusterSnapshot);
        let failures: [(&str, SnapshotEdit); 5] = [
            // The table was cleared, or its sessions reached their normal timeout.
            ("only 999 sessions", |after| after.members[0].sessions_aged_out_early = Some(999)),
            ("never started on node b", |after| after.members[1].status.ageing.epoch = 0),
            ("more than once on node a", |after| after.members[0].status.ageing.epoch = 4),
            ("still 60 % full", |after| after.members[1].status.table.occupancy_percent = 60.0),
            ("no response from b", |after| _ = after.members.remove(1)),
        ];
        for (expected, change) in failures {
            let mut result = passing_result();
            change(&mut result.snapshot_after);
            let found = check_flood_aged_out(&healthy_cluster(), &result).unwrap_err();
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn earlier_ageing_does_not_count() {
        let mut before = healthy_cluster();
        before.members[0].sessions_aged_out_early = Some(9_000);
        assert!(check_flood_aged_out(&before, &passing_result()).unwrap_err().contains("only 0 sessions"));
    }

    #[test]
    fn refuses_when_ageing_cannot_work() {
        check_flood_preconditions(&healthy_cluster()).unwrap();
        type SnapshotEdit = fn(&mut ClusterSnapshot);
        let refusals: [(&str, SnapshotEdit); 5] = [
            ("high watermark is 100", |snapshot| snapshot.members[0].high_watermark_percent = 100),
            ("60 % full", |snapshot| snapshot.members[1].status.table.occupancy_percent = 60.0),
            ("already in progress", |snapshot| snapshot.members[1].status.ageing.aggressive = true),
            ("only 0 s", |snapshot| snapshot.dummy_session_timeout_reduction_ms = 0),
            ("at least 43 s", |snapshot| snapshot.members[0].status.table.capacity = 10_000_000),
        ];
        for (expected, change) in refusals {
            let mut snapshot = healthy_cluster();
            change(&mut snapshot);
            let reason = check_flood_preconditions(&snapshot).unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
