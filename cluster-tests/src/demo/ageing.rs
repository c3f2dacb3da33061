//! Part 3 of the demo: a SYN flood through one node starts and ends aggressive ageing on both.

use serde_json::Value;

use super::{Show, TIMEOUT, wait_for};
use crate::LabError;
use crate::bench::flood::flood;
use crate::lab::Lab;
use crate::sys::Stop;
use crate::traffic::{Flood, Streams};

/// The size of each session table. It is small so that the flood fills it in seconds.
pub(super) const CAPACITY: u32 = 20_000;
const HIGH_WATERMARK: u32 = 80;
const LOW_WATERMARK: u32 = 60;
const SYNS_PER_S: u64 = 2_500;

/// Returns the `[aging]` table of the demo's policy.
pub(super) fn watermarks() -> String {
    format!("\n[aging]\nhigh_watermark = {HIGH_WATERMARK}\nlow_watermark = {LOW_WATERMARK}\n")
}

pub(super) fn flood_one_node(lab: &Lab, stream: &Streams, stop: &Stop, show: &Show) -> Result<(), LabError> {
    show.say(&format!("flooding node1 with {SYNS_PER_S} SYNs/s; each node has {CAPACITY} session slots"));
    let flood: Flood = flood(lab, &lab.at(1).netns(), SYNS_PER_S)?;
    wait_for_epoch(lab, 1, stop, show)?;
    show.passed(&format!("above {HIGH_WATERMARK} % occupancy, both nodes start aggressive ageing (epoch 1)"));
    drop(flood);
    show.say("the flood stops");
    let tables: String = wait_for_epoch(lab, 2, stop, show)?;
    show.passed(&format!(
        "below {LOW_WATERMARK} % occupancy, both nodes return to normal ageing (epoch 2): {tables}"
    ));
    let aged_out: f64 = lab.at(1).metrics()?.sum("tidegate_sessions_reaped_total", &[]).unwrap_or(0.0);
    if aged_out == 0.0 {
        return Err(LabError::Check("no session was aged out early".into()));
    }
    stream.go_on(TIMEOUT)?;
    show.passed(&format!("{aged_out} half-open sessions were aged out early, and the stream continues"));
    Ok(())
}

/// Waits until both nodes follow the cluster's `epoch`. Returns the occupancy of their tables, as text.
fn wait_for_epoch(lab: &Lab, epoch: u64, stop: &Stop, show: &Show) -> Result<String, LabError> {
    wait_for(&format!("both nodes are in ageing epoch {epoch}"), stop, || {
        let nodes: [Value; 2] = [lab.at(1).json(&["status"])?, lab.at(2).json(&["status"])?];
        let [first, second]: [f64; 2] =
            nodes.each_ref().map(|node| node["table"]["occupancy_percent"].as_f64().unwrap_or(0.0));
        let tables: String = format!("node1 {first:.0} %, node2 {second:.0} %");
        show.progress(&tables);
        let follows =
            |node: &Value| node["ageing"]["epoch"] == epoch && node["ageing"]["decided_by"] == "cluster";
        Ok(nodes.iter().all(follows).then_some(tables))
    })
}
