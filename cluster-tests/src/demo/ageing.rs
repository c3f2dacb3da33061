//! Part 4 of the demo: a SYN flood through one node starts and ends aggressive ageing on both.

use serde_json::Value;

use super::{DemoOutput, TIMEOUT, wait_for};
use crate::LabError;
use crate::bench::flood::start_syn_flood;
use crate::lab::{Lab, ScrapedMetrics};
use crate::sys::StopFlag;
use crate::traffic::{EchoStreams, Flood};

/// The size of each session table. It is small so that the flood fills it in seconds.
pub(super) const SESSION_CAPACITY: u32 = 20_000;
const HIGH_WATERMARK: u32 = 80;
const LOW_WATERMARK: u32 = 60;
const SYNS_PER_S: u64 = 2_500;

/// Returns the `[aging]` table of the demo's policy.
pub(super) fn watermarks_toml() -> String {
    format!("\n[aging]\nhigh_watermark = {HIGH_WATERMARK}\nlow_watermark = {LOW_WATERMARK}\n")
}

pub(super) fn flood_one_node(
    lab: &Lab,
    stream: &EchoStreams,
    stop: &StopFlag,
    output: &DemoOutput,
) -> Result<(), LabError> {
    output.print_step(&format!(
        "flooding node1 with {SYNS_PER_S} SYNs/s; each node has {SESSION_CAPACITY} session slots"
    ));
    let flood: Flood = start_syn_flood(lab, &lab.member(1).netns(), SYNS_PER_S)?;
    wait_for_epoch(lab, 1, stop, output)?;
    output.print_passed(&format!(
        "above {HIGH_WATERMARK} % occupancy, both nodes start aggressive ageing (epoch 1)"
    ));
    drop(flood);
    output.print_step("the flood stops");
    let occupancy: String = wait_for_epoch(lab, 2, stop, output)?;
    output.print_passed(&format!(
        "below {LOW_WATERMARK} % occupancy, both nodes return to normal ageing (epoch 2): {occupancy}"
    ));
    let metrics: ScrapedMetrics = lab.member(1).metrics()?;
    let aged_out: f64 =
        metrics.sum("tidegate_sessions_reaped_total", &[("cause", "early_ageout")]).unwrap_or(0.0);
    if aged_out == 0.0 {
        return Err(LabError::CheckFailed("no session was aged out early".into()));
    }
    stream.wait_for_progress(TIMEOUT)?;
    output.print_passed(&format!(
        "{aged_out} half-open sessions were aged out early, and the stream continues"
    ));
    Ok(())
}

/// Waits until both nodes follow the cluster's `epoch`. Returns the occupancy of their tables, as text.
fn wait_for_epoch(lab: &Lab, epoch: u64, stop: &StopFlag, output: &DemoOutput) -> Result<String, LabError> {
    wait_for(&format!("both nodes are in ageing epoch {epoch}"), stop, || {
        let nodes: [Value; 2] = [lab.member(1).status()?, lab.member(2).status()?];
        let [first, second]: [f64; 2] =
            nodes.each_ref().map(|node| node["table"]["occupancy_percent"].as_f64().unwrap_or(0.0));
        let occupancy: String = format!("node1 {first:.0} %, node2 {second:.0} %");
        output.print_progress(&occupancy);
        let is_in_epoch =
            |node: &Value| node["ageing"]["epoch"] == epoch && node["ageing"]["decided_by"] == "cluster";
        Ok(nodes.iter().all(is_in_epoch).then_some(occupancy))
    })
}
