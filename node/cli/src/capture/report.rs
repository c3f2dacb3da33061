//! What a capture has of each node, and what it lacks: said in the file, and at the end.

use serde::Serialize;
use std::collections::BTreeMap;
use tidegate_api::exit::Exit;
use tidegate_api::{CAPTURE_SESSIONS_MAX, CapturedPackets};

/// `session capture -o json`.
#[derive(Debug, Default, Serialize)]
pub(super) struct CaptureReport {
    pub(super) file: String,
    /// Why it ended: `time`, `size`, `interrupted` or `daemon`.
    pub(super) ended_by: &'static str,
    /// Frames in the file. A packet that is forwarded is two.
    pub(super) frames: u64,
    pub(super) size_bytes: u64,
    pub(super) nodes: BTreeMap<String, NodeReport>,
}

/// One node's part.
#[derive(Debug, Default, Serialize)]
pub(super) struct NodeReport {
    pub(super) frames: u64,
    /// The largest error of its times against those of the node that was asked.
    pub(super) clock_error_us: u64,
    /// Frames that are meant and missing.
    pub(super) left_out: u64,
    /// Packets of any flow that were dropped before a worker saw them.
    pub(super) dropped_unseen: u64,
    pub(super) is_lane_limit_reached: bool,
    /// Why it, or a part of it, was not heard for a while: the last reason.
    pub(super) unheard: Option<String>,
}

impl NodeReport {
    pub(super) fn count(&mut self, part: &CapturedPackets) {
        self.left_out += part.left_out;
        self.dropped_unseen += part.dropped_unseen;
        self.is_lane_limit_reached |= part.is_lane_limit_reached;
    }

    /// What of it is not in the file, a sentence each.
    fn gaps(&self) -> Vec<String> {
        let unheard = self.unheard.as_ref().map(|why| {
            format!("frames may be missing because the capture lost contact with the node ({why})")
        });
        let left_out = (self.left_out > 0).then(|| {
            format!("{} more frames arrived too fast to be captured (use a narrower filter)", self.left_out)
        });
        let lanes = self.is_lane_limit_reached.then(|| {
            format!(
                "some sessions were not captured (the limit is {CAPTURE_SESSIONS_MAX} XDP fast path \
                 sessions, so use a narrower filter)"
            )
        });
        [unheard, left_out, lanes].into_iter().flatten().collect()
    }

    pub(super) fn in_words(&self) -> String {
        let mut parts = vec![format!("{} frames", self.frames)];
        parts.extend(self.gaps());
        if self.dropped_unseen > 0 {
            parts.push(format!(
                "up to {} frames may be missing from the file because XDP or the kernel dropped them",
                self.dropped_unseen
            ));
        }
        parts.push(clock_error(self.clock_error_us));
        parts.join("; ")
    }
}

pub(super) fn clock_error(error_us: u64) -> String {
    format!("timestamps are accurate to within {error_us} microseconds")
}

impl CaptureReport {
    pub(super) fn node(&mut self, name: &str) -> &mut NodeReport {
        self.nodes.entry(name.to_owned()).or_default()
    }

    /// Degraded if the file lacks something that was asked for.
    pub(super) fn exit(&self) -> Exit {
        if self.nodes.values().all(|node| node.gaps().is_empty()) { Exit::Ok } else { Exit::Degraded }
    }

    pub(super) fn in_words(&self) -> String {
        let why = match self.ended_by {
            "time" => "; stopped at the time limit (`--for`)",
            "size" => "; stopped at the size limit (`--max-size`)",
            _ => "",
        };
        let size = crate::output::bytes(self.size_bytes);
        let nodes = self.nodes.iter().map(|(name, node)| format!("  {name}: {}\n", node.in_words()));
        format!("wrote {} frames ({size}) to {}{why}\n{}", self.frames, self.file, nodes.collect::<String>())
    }
}
