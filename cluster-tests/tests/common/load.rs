//! Background traffic for tests in which nodes are killed, paused and restarted.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::traffic::{NumberedFlow, Streams};

use super::forge::{Carriers, Forger};
use super::repl::owners;
use super::{PATIENCE, TestLab, until};

/// Server port of the TCP streams.
pub const TCP_PORT: u16 = 7000;
/// Returns the default policy with RST sequence checking enabled.
pub fn checking_policy() -> String {
    format!("{DEFAULT_POLICY}\n[tcp]\nrst_sequence_check = true\n")
}

/// CLI filter that selects the streams' sessions.
pub const TCP: [&str; 4] = ["--protocol", "tcp", "--destination-port", "7000"];

/// TCP streams, a UDP flow and forged segments that run through the nodes during failures.
pub struct Traffic {
    pub streams: Streams,
    pub streams_v6: Streams,
    pub numbered: NumberedFlow,
    pub carriers: Carriers,
    pub forger: Forger,
}

impl Traffic {
    pub fn start(lab: &TestLab) -> Traffic {
        let pace = Duration::from_millis(250);
        let open = |address, count| lab.streams(address, count, pace);
        let streams = open(lab.server_v4(TCP_PORT), 160);
        let streams_v6 = open(lab.server_v6(TCP_PORT), 40);
        let numbered = lab.numbered(lab.server_v4(4000), Duration::from_millis(5));
        let carriers = Arc::new(Mutex::new(BTreeSet::new()));
        let forger = Forger::start(lab, &streams, lab.server_v4(TCP_PORT), &carriers);
        Traffic { streams, streams_v6, numbered, carriers, forger }
    }

    /// Returns the number of TCP connections.
    pub fn count(&self) -> usize {
        self.streams.locals().len() + self.streams_v6.locals().len()
    }

    /// Asserts that all traffic makes progress and no forged segment has arrived. `carriers` lists the nodes
    /// that now carry both directions.
    pub fn goes_on(&self, when: &str, carriers: &[u32]) {
        // Run two exchanges. A forged segment between the request and reply of the first can delay a node's
        // learning of the window until the second.
        for streams in [&self.streams, &self.streams_v6, &self.streams, &self.streams_v6] {
            streams.go_on(PATIENCE).unwrap_or_else(|error| panic!("{when}: {error}"));
        }
        assert!(self.numbered.wait_arrival(PATIENCE).is_some(), "UDP {when}");
        self.carry(carriers);
        for streams in [&self.streams, &self.streams_v6] {
            streams.go_on(PATIENCE).unwrap_or_else(|error| panic!("{when}, and on: {error}"));
        }
        assert_eq!(self.forger.arrived(), Vec::<String>::new(), "{when}");
    }

    /// Sets the nodes that have carried both directions for long enough to track the TCP windows.
    pub fn carry(&self, carriers: &[u32]) {
        *self.carriers.lock().unwrap() = carriers.iter().copied().collect();
    }
}

/// Waits until node `at` lists `count` stream sessions, none of them owned by node `dead`.
pub fn wait_owned_by_others(lab: &TestLab, at: u32, dead: u32, count: usize) {
    until(&format!("node{at} sees all owned, none by node{dead}"), || {
        let owners = owners(lab.at(at), &TCP);
        let all: usize = owners.values().sum();
        all == count && !owners.contains_key(&format!("node{dead}"))
    });
}

/// Waits until the node's XDP fast path has forwarded more than 100 further packets.
pub fn uses_the_lane(lab: &TestLab, node: u32) {
    let carried =
        || lab.at(node).metrics().unwrap().sum("tidegate_express_packets_total", &[]).unwrap_or(0.0);
    let before = carried();
    until("packets go by the express lane", || carried() > before + 100.0);
}
