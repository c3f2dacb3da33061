//! Background traffic for tests in which nodes are killed, paused and restarted.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{EchoStreams, NumberedFlow};

use super::forge::{SegmentForger, WindowTrackingNodes};
use super::replication::session_counts_by_owner;
use super::{TestLab, WAIT_TIMEOUT, wait_until};

/// Server port of the TCP streams.
pub const STREAM_PORT: u16 = 7000;
/// Returns the default policy with RST sequence checking enabled.
pub fn rst_check_policy() -> String {
    format!("{DEFAULT_POLICY}\n[tcp]\nrst_sequence_check = true\n")
}

/// CLI filter that selects the streams' sessions.
pub const STREAM_SESSION_FILTER: [&str; 4] = ["--protocol", "tcp", "--destination-port", "7000"];

/// TCP streams, a UDP flow and forged segments that run through the nodes during failures.
pub struct BackgroundTraffic {
    pub streams: EchoStreams,
    pub streams_v6: EchoStreams,
    pub udp_flow: NumberedFlow,
    pub tracking_nodes: WindowTrackingNodes,
    pub forger: SegmentForger,
}

impl BackgroundTraffic {
    pub fn start(lab: &TestLab) -> BackgroundTraffic {
        let interval = Duration::from_millis(250);
        let open = |address, count| lab.open_streams(address, count, interval);
        let streams = open(lab.server_v4(STREAM_PORT), 160);
        let streams_v6 = open(lab.server_v6(STREAM_PORT), 40);
        let udp_flow = lab.start_numbered_flow(lab.server_v4(4000), Duration::from_millis(5));
        let tracking_nodes = Arc::new(Mutex::new(BTreeSet::new()));
        let forger = SegmentForger::start(lab, &streams, lab.server_v4(STREAM_PORT), &tracking_nodes);
        BackgroundTraffic { streams, streams_v6, udp_flow, tracking_nodes, forger }
    }

    /// Returns the number of TCP connections.
    pub fn connection_count(&self) -> usize {
        self.streams.local_addresses().len() + self.streams_v6.local_addresses().len()
    }

    /// Asserts that all traffic makes progress and no forged segment has arrived. `tracking_nodes` lists the nodes
    /// that now carry both directions.
    pub fn assert_traffic_flows(&self, context: &str, tracking_nodes: &[u32]) {
        // Run two exchanges. A forged segment between the request and reply of the first can delay a node's
        // learning of the window until the second.
        for streams in [&self.streams, &self.streams_v6, &self.streams, &self.streams_v6] {
            streams.wait_for_progress(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{context}: {error}"));
        }
        assert!(self.udp_flow.wait_arrival(WAIT_TIMEOUT).is_some(), "UDP {context}");
        self.set_tracking_nodes(tracking_nodes);
        let sent_before = self.forger.sent_count();
        wait_until("segments are forged", || self.forger.sent_count() > sent_before + 100);
        for streams in [&self.streams, &self.streams_v6] {
            streams
                .wait_for_progress(WAIT_TIMEOUT)
                .unwrap_or_else(|error| panic!("{context}, and on: {error}"));
        }
        assert_eq!(self.forger.unexpected_arrivals(), Vec::<String>::new(), "{context}");
    }

    /// Sets the nodes that have carried both directions for long enough to track the TCP windows.
    pub fn set_tracking_nodes(&self, tracking_nodes: &[u32]) {
        *self.tracking_nodes.lock().unwrap() = tracking_nodes.iter().copied().collect();
    }
}

/// Waits until node `observer` lists `count` stream sessions, none of them owned by node `dead_node`.
pub fn wait_owned_by_others(lab: &TestLab, observer: u32, dead_node: u32, count: usize) {
    wait_until(&format!("node{observer} sees all owned, none by node{dead_node}"), || {
        let owners = session_counts_by_owner(lab.member(observer), &STREAM_SESSION_FILTER);
        let total: usize = owners.values().sum();
        total == count && !owners.contains_key(&format!("node{dead_node}"))
    });
}

/// Like [`wait_fastpath_traffic`], but returns at once in a lab without the fast path.
pub fn wait_offloaded_if_enabled(lab: &TestLab, node: u32) {
    if lab.spec().no_fastpath_reason.is_none() {
        wait_fastpath_traffic(lab, node);
    }
}

/// Waits until the node's XDP fast path has forwarded more than 100 further packets.
pub fn wait_fastpath_traffic(lab: &TestLab, node: u32) {
    let fastpath_packets =
        || lab.member(node).metrics().unwrap().sum("tidegate_express_packets_total", &[]).unwrap_or(0.0);
    let before = fastpath_packets();
    wait_until("packets take the fast path", || fastpath_packets() > before + 100.0);
}
