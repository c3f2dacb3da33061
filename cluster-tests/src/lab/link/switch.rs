//! The relay's switching logic, which decides where, when and how often each frame is delivered. It does no
//! I/O, and time is passed in as microseconds.

use super::{LinkImpairment, PathReport, RelayRequest, RelayResponse, frame};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use tidegate_test_support::SeededRng;

/// The maximum number of queued frames. Further frames are dropped and counted.
const MAX_QUEUED_FRAMES: usize = 65_536;
/// The range of the extra delay that reorders a frame.
const REORDER_DELAY_US: std::ops::Range<u64> = 1_000..10_000;

/// A learning switch with separate impairments for each directed path.
#[derive(Debug)]
pub(super) struct ImpairmentSwitch {
    port_names: Vec<String>,
    mac_table: BTreeMap<[u8; 6], usize>,
    /// The state of each path, indexed by sender and then by receiver.
    paths: Vec<Vec<PathState>>,
    delay_queue: BinaryHeap<Reverse<DelayedFrame>>,
    last_sequence: u64,
}

#[derive(Debug)]
struct PathState {
    report: PathReport,
    rng: SeededRng,
}

/// A queued frame. Frames are ordered by due time and then by arrival.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DelayedFrame {
    due_us: u64,
    sequence: u64,
    from: usize,
    to: usize,
    frame: Vec<u8>,
}

impl ImpairmentSwitch {
    /// Creates a switch with one port per name and no impairments.
    pub(super) fn new(port_names: Vec<String>, seed: u64) -> ImpairmentSwitch {
        let new_path = |from: &String, to: &String| PathState {
            report: PathReport { from: from.clone(), to: to.clone(), ..PathReport::default() },
            rng: SeededRng::new(0),
        };
        let paths =
            port_names.iter().map(|from| port_names.iter().map(|to| new_path(from, to)).collect()).collect();
        let mut switch = ImpairmentSwitch {
            port_names,
            mac_table: BTreeMap::new(),
            paths,
            delay_queue: BinaryHeap::new(),
            last_sequence: 0,
        };
        switch.reseed(seed);
        switch
    }

    fn reseed(&mut self, seed: u64) {
        for (index, path) in self.paths.iter_mut().flatten().enumerate() {
            let mut seeder = SeededRng::new(seed.wrapping_add((index as u64) << 32));
            path.rng = SeededRng::new(seeder.next_u64());
        }
    }

    /// Applies a request.
    pub(super) fn apply_request(&mut self, request: &RelayRequest) {
        if let Some(seed) = request.seed {
            self.reseed(seed);
        }
        for (selector, change) in &request.changes {
            let all = self.paths.iter_mut().flatten();
            for path in all.filter(|path| selector.matches(&path.report.from, &path.report.to)) {
                change.apply(&mut path.report.impairment);
            }
        }
    }

    /// Returns the reports of all paths between distinct members.
    pub(super) fn report(&self) -> RelayResponse {
        let reports = self.paths.iter().flatten().map(|path| &path.report);
        RelayResponse { paths: reports.filter(|report| report.from != report.to).cloned().collect() }
    }

    /// Learns the source address of a frame received on port `from`, and queues the frame for delivery.
    pub(super) fn receive(&mut self, from: usize, frame: &[u8], now_us: u64) {
        let Some(source) = frame::source_mac(frame) else { return };
        self.mac_table.insert(source, from);
        match frame::unicast_destination_mac(frame).and_then(|mac| self.mac_table.get(&mac).copied()) {
            Some(to) if to == from => (),
            Some(to) => self.enqueue(from, to, frame, now_us),
            None => {
                for to in (0..self.port_names.len()).filter(|to| *to != from) {
                    self.enqueue(from, to, frame, now_us);
                }
            }
        }
    }

    fn enqueue(&mut self, from: usize, to: usize, frame: &[u8], now_us: u64) {
        let PathState { report, rng } = &mut self.paths[from][to];
        let LinkImpairment { delay_ms, loss_pct, duplicate_pct, corrupt_pct, reorder_pct, cut } =
            report.impairment;
        if cut {
            report.dropped_by_cut += 1;
            return;
        }
        if rng.chance_percent(loss_pct) {
            report.lost += 1;
            return;
        }
        let mut frame = frame.to_vec();
        if rng.chance_percent(corrupt_pct) && frame::corrupt(&mut frame, rng) {
            report.corrupted += 1;
        }
        let copies = if rng.chance_percent(duplicate_pct) { 2 } else { 1 };
        report.duplicated += copies - 1;
        for _ in 0..copies {
            let mut due_us = now_us + (delay_ms * 1e3) as u64;
            if rng.chance_percent(reorder_pct) {
                report.reordered += 1;
                due_us += REORDER_DELAY_US.start
                    + rng.below((REORDER_DELAY_US.end - REORDER_DELAY_US.start) as usize) as u64;
            }
            if self.delay_queue.len() >= MAX_QUEUED_FRAMES {
                report.overflowed += 1;
                continue;
            }
            self.last_sequence += 1;
            self.delay_queue.push(Reverse(DelayedFrame {
                due_us,
                sequence: self.last_sequence,
                from,
                to,
                frame: frame.clone(),
            }));
        }
    }

    /// Returns the due time of the next frame.
    pub(super) fn next_due_us(&self) -> Option<u64> {
        self.delay_queue.peek().map(|Reverse(delayed)| delayed.due_us)
    }

    /// Delivers all frames that are due. `send` receives the output port and the frame, and returns true if
    /// the port accepted it.
    pub(super) fn deliver_due(&mut self, now_us: u64, mut send: impl FnMut(usize, &[u8]) -> bool) {
        while self.next_due_us().is_some_and(|due| due <= now_us) {
            let Some(Reverse(delayed)) = self.delay_queue.pop() else { return };
            let report = &mut self.paths[delayed.from][delayed.to].report;
            match send(delayed.to, &delayed.frame) {
                true => report.delivered += 1,
                false => report.overflowed += 1,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{LinkChange, PathSelector};
    use super::*;

    fn numbered_frame(from: u8, to: u8, number: u8) -> Vec<u8> {
        [[to; 6].as_slice(), &[from; 6], &[0x88, 0xb5], &[number; 50]].concat()
    }

    fn switch_with_learned_macs() -> ImpairmentSwitch {
        let port_names = ["node1", "node2", "node3"].map(str::to_owned);
        let mut switch = ImpairmentSwitch::new(port_names.into(), 7);
        // Let the switch learn every MAC address.
        for port in 0..3u8 {
            switch.receive(port.into(), &numbered_frame(2 + 2 * port, 0xff, 0), 0);
        }
        while let Some(due) = switch.next_due_us() {
            switch.deliver_due(due, |_, _| true);
        }
        switch
    }

    fn change_path(switch: &mut ImpairmentSwitch, from: &str, to: &str, change: LinkChange) {
        switch.apply_request(&RelayRequest {
            changes: vec![(PathSelector::between(from, to), change)],
            seed: None,
        });
    }

    /// Sends 250 numbered frames, and returns the port and number of each frame that is delivered.
    fn send_and_collect(switch: &mut ImpairmentSwitch, from: usize, to: usize) -> Vec<(usize, u8)> {
        let mac = |port: usize| 2 + 2 * port as u8;
        for number in 0..=249 {
            switch.receive(from, &numbered_frame(mac(from), mac(to), number), u64::from(number));
        }
        let mut arrived = Vec::new();
        switch.deliver_due(u64::MAX, |port, frame| {
            arrived.push((port, frame[20]));
            true
        });
        arrived
    }

    /// Fails if a frame reaches the wrong port, or if an impairment on one path affects another.
    #[test]
    fn impairment_affects_only_its_path() {
        let mut switch = switch_with_learned_macs();
        change_path(&mut switch, "node1", "node2", LinkChange::CUT);
        assert_eq!(send_and_collect(&mut switch, 0, 1), []);
        for (from, to) in [(1, 0), (0, 2), (2, 0), (1, 2)] {
            let arrived = send_and_collect(&mut switch, from, to);
            assert_eq!(arrived.len(), 250, "{from} to {to}");
            assert!(arrived.iter().all(|(port, _)| *port == to));
        }
        assert_eq!(switch.report().path("node1", "node2").unwrap().dropped_by_cut, 250);
    }

    /// Fails if a request resets the settings of an earlier one, or if healing leaves an impairment in place.
    #[test]
    fn impairments_accumulate_until_healed() {
        let mut switch = switch_with_learned_macs();
        change_path(
            &mut switch,
            "node1",
            "node2",
            LinkChange { loss_pct: Some(50.0), ..LinkChange::NO_CHANGE },
        );
        change_path(
            &mut switch,
            "node1",
            "node2",
            LinkChange { duplicate_pct: Some(100.0), ..LinkChange::NO_CHANGE },
        );
        let arrived = send_and_collect(&mut switch, 0, 1).len();
        assert!(arrived.is_multiple_of(2) && (150..350).contains(&arrived), "{arrived}");
        switch.apply_request(&RelayRequest {
            changes: vec![(PathSelector::default(), LinkChange::HEAL)],
            seed: None,
        });
        assert_eq!(send_and_collect(&mut switch, 0, 1).len(), 250);
    }

    /// Fails if the same seed drops different frames, or if reordering loses frames or has no effect.
    #[test]
    fn loss_is_seeded_and_reordering_loses_nothing() {
        let lossy = |seed| {
            let mut switch = switch_with_learned_macs();
            change_path(
                &mut switch,
                "node1",
                "node2",
                LinkChange { loss_pct: Some(30.0), ..LinkChange::NO_CHANGE },
            );
            switch.apply_request(&RelayRequest { changes: Vec::new(), seed: Some(seed) });
            send_and_collect(&mut switch, 0, 1)
        };
        assert_eq!(lossy(1), lossy(1));
        assert_ne!(lossy(1), lossy(2));
        let mut switch = switch_with_learned_macs();
        change_path(
            &mut switch,
            "node1",
            "node2",
            LinkChange { reorder_pct: Some(20.0), ..LinkChange::NO_CHANGE },
        );
        let mut arrived = send_and_collect(&mut switch, 0, 1);
        assert!(!arrived.is_sorted());
        arrived.sort_unstable();
        assert!(arrived.iter().map(|(_, number)| *number).eq(0..=249));
    }

    #[test]
    fn delayed_frame_is_not_delivered_early() {
        let mut switch = switch_with_learned_macs();
        change_path(
            &mut switch,
            "node1",
            "node2",
            LinkChange { delay_ms: Some(20.0), ..LinkChange::NO_CHANGE },
        );
        switch.receive(0, &numbered_frame(2, 4, 1), 1_000);
        assert_eq!(switch.next_due_us(), Some(21_000));
        switch.deliver_due(20_999, |_, _| panic!("too early"));
    }
}
