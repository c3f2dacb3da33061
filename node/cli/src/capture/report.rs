//! Summarises the captured and missing frames of each node. The summary is stored in the file and printed
//! when the capture ends.

use serde::Serialize;
use std::collections::BTreeMap;
use tidegate_api::exit::Exit;
use tidegate_api::{CAPTURE_UNOFFLOADED_SESSIONS_MAX, CapturedPackets};

/// Output of `session capture -o json`.
#[derive(Debug, Default, Serialize)]
pub(super) struct CaptureReport {
    pub(super) file: String,
    /// The reason why the capture ended: `time`, `size`, `interrupted` or `daemon`.
    #[serde(rename = "ended_by")]
    pub(super) end_reason: &'static str,
    /// Frames in the file. A forwarded packet counts twice: as received and as sent.
    pub(super) frames: u64,
    pub(super) size_bytes: u64,
    pub(super) nodes: BTreeMap<String, NodeReport>,
}

/// Capture statistics of one node.
#[derive(Debug, Default, Serialize)]
pub(super) struct NodeReport {
    pub(super) frames: u64,
    /// Maximum error of the node's timestamps relative to the clock of the node that the CLI is connected to.
    pub(super) clock_error_us: u64,
    /// Frames that matched the filter but arrived too fast to be captured.
    #[serde(rename = "left_out")]
    pub(super) omitted_frames: u64,
    /// Packets of any flow that XDP or the kernel dropped before they reached a worker.
    #[serde(rename = "dropped_unseen")]
    pub(super) dropped_before_worker: u64,
    #[serde(rename = "is_lane_limit_reached")]
    pub(super) is_fastpath_limit_reached: bool,
    /// The most recent reason why the node, or some of its workers, did not respond.
    #[serde(rename = "unheard")]
    pub(super) unreachable_reason: Option<String>,
}

impl NodeReport {
    pub(super) fn add_batch_counts(&mut self, batch: &CapturedPackets) {
        self.omitted_frames += batch.omitted_packets;
        self.dropped_before_worker += batch.dropped_before_worker;
        self.is_fastpath_limit_reached |= batch.is_fastpath_limit_reached;
    }

    /// Returns one sentence for each reason why the node's capture is incomplete. `dropped_before_worker` is
    /// not such a reason, because those packets may not match the filter.
    fn incomplete_reasons(&self) -> Vec<String> {
        let unreachable = self.unreachable_reason.as_ref().map(|reason| {
            format!("frames may be missing because the capture lost contact with the node ({reason})")
        });
        let omitted = (self.omitted_frames > 0).then(|| {
            format!(
                "{} more frames arrived too fast to be captured (use a narrower filter)",
                self.omitted_frames
            )
        });
        let fastpath_limit = self.is_fastpath_limit_reached.then(|| {
            format!(
                "some sessions were not captured (the limit is {CAPTURE_UNOFFLOADED_SESSIONS_MAX} fast path \
                 sessions, so use a narrower filter)"
            )
        });
        [unreachable, omitted, fastpath_limit].into_iter().flatten().collect()
    }

    pub(super) fn describe(&self) -> String {
        let mut parts = vec![format!("{} frames", self.frames)];
        parts.extend(self.incomplete_reasons());
        if self.dropped_before_worker > 0 {
            parts.push(format!(
                "up to {} frames may be missing from the file because XDP or the kernel dropped them",
                self.dropped_before_worker
            ));
        }
        parts.push(describe_clock_error(self.clock_error_us));
        parts.join("; ")
    }
}

pub(super) fn describe_clock_error(error_us: u64) -> String {
    format!("timestamps are accurate to within {error_us} microseconds")
}

impl CaptureReport {
    pub(super) fn node_mut(&mut self, name: &str) -> &mut NodeReport {
        self.nodes.entry(name.to_owned()).or_default()
    }

    /// Returns `Exit::Degraded` if any node's capture is incomplete. Packets that XDP or the kernel dropped
    /// (`dropped_before_worker`) do not count.
    pub(super) fn exit_code(&self) -> Exit {
        if self.nodes.values().all(|node| node.incomplete_reasons().is_empty()) {
            Exit::Ok
        } else {
            Exit::Degraded
        }
    }

    pub(super) fn describe(&self) -> String {
        let stop_note = match self.end_reason {
            "time" => "; stopped at the time limit (`--for`)",
            "size" => "; stopped at the size limit (`--max-size`)",
            _ => "",
        };
        let size = crate::output::format_bytes(self.size_bytes);
        let nodes = self.nodes.iter().map(|(name, node)| format!("  {name}: {}\n", node.describe()));
        format!(
            "wrote {} frames ({size}) to {}{stop_note}\n{}",
            self.frames,
            self.file,
            nodes.collect::<String>()
        )
    }
}
