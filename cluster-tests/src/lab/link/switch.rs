//! The relay's switching logic, which decides where, when and how often each frame is delivered. It does no
//! I/O, and time is passed in as microseconds.

use super::chance::Chance;
use super::{LinkImpairment, LinkOrder, LinkReply, WayReport, frame};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// The maximum number of queued frames. Further frames are dropped and counted.
const HELD_MAX: usize = 65_536;
/// The range of the extra delay that reorders a frame.
const REORDER_US: std::ops::Range<u64> = 1_000..10_000;

/// A learning switch with separate impairments for each directed path.
#[derive(Debug)]
pub(super) struct Switch {
    names: Vec<String>,
    learned: BTreeMap<[u8; 6], usize>,
    /// The state of each path, indexed by sender and then by receiver.
    ways: Vec<Vec<Lane>>,
    held: BinaryHeap<Reverse<DelayedFrame>>,
    count: u64,
}

#[derive(Debug)]
struct Lane {
    report: WayReport,
    chance: Chance,
}

/// A queued frame. Frames are ordered by due time and then by arrival.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DelayedFrame {
    due_us: u64,
    number: u64,
    from: usize,
    to: usize,
    frame: Vec<u8>,
}

impl Switch {
    /// Creates a switch with one port per name and no impairments.
    pub(super) fn new(names: Vec<String>, seed: u64) -> Switch {
        let lane = |from: &String, to: &String| Lane {
            report: WayReport { from: from.clone(), to: to.clone(), ..WayReport::default() },
            chance: Chance::new(0),
        };
        let ways = names.iter().map(|from| names.iter().map(|to| lane(from, to)).collect()).collect();
        let mut switch = Switch { names, learned: BTreeMap::new(), ways, held: BinaryHeap::new(), count: 0 };
        switch.draw_anew(seed);
        switch
    }

    fn draw_anew(&mut self, seed: u64) {
        for (number, lane) in self.ways.iter_mut().flatten().enumerate() {
            let mut mixed = Chance::new(seed.wrapping_add((number as u64) << 32));
            lane.chance = Chance::new(mixed.any());
        }
    }

    /// Applies a request.
    pub(super) fn obey(&mut self, order: &LinkOrder) {
        if let Some(seed) = order.seed {
            self.draw_anew(seed);
        }
        for (way, change) in &order.changes {
            let all = self.ways.iter_mut().flatten();
            for lane in all.filter(|lane| way.is(&lane.report.from, &lane.report.to)) {
                change.apply(&mut lane.report.impairment);
            }
        }
    }

    /// Returns the reports of all paths between distinct members.
    pub(super) fn report(&self) -> LinkReply {
        let lanes = self.ways.iter().flatten().map(|lane| &lane.report);
        LinkReply { ways: lanes.filter(|way| way.from != way.to).cloned().collect() }
    }

    /// Learns the source address of a frame received on port `from`, and queues the frame for delivery.
    pub(super) fn take(&mut self, from: usize, frame: &[u8], now_us: u64) {
        let Some(source) = frame::source(frame) else { return };
        self.learned.insert(source, from);
        match frame::destination(frame).and_then(|mac| self.learned.get(&mac).copied()) {
            Some(to) if to == from => (),
            Some(to) => self.put(from, to, frame, now_us),
            None => {
                for to in (0..self.names.len()).filter(|to| *to != from) {
                    self.put(from, to, frame, now_us);
                }
            }
        }
    }

    fn put(&mut self, from: usize, to: usize, frame: &[u8], now_us: u64) {
        let Lane { report, chance } = &mut self.ways[from][to];
        let LinkImpairment { delay_ms, loss_pct, duplicate_pct, corrupt_pct, reorder_pct, cut } =
            report.impairment;
        if cut {
            report.cut_off += 1;
            return;
        }
        if chance.percent(loss_pct) {
            report.lost += 1;
            return;
        }
        let mut frame = frame.to_vec();
        if chance.percent(corrupt_pct) && frame::corrupt(&mut frame, chance) {
            report.corrupted += 1;
        }
        let copies = if chance.percent(duplicate_pct) { 2 } else { 1 };
        report.duplicated += copies - 1;
        for _ in 0..copies {
            let mut due_us = now_us + (delay_ms * 1e3) as u64;
            if chance.percent(reorder_pct) {
                report.reordered += 1;
                due_us +=
                    REORDER_US.start + chance.below((REORDER_US.end - REORDER_US.start) as usize) as u64;
            }
            if self.held.len() >= HELD_MAX {
                report.overflowed += 1;
                continue;
            }
            self.count += 1;
            self.held.push(Reverse(DelayedFrame {
                due_us,
                number: self.count,
                from,
                to,
                frame: frame.clone(),
            }));
        }
    }

    /// Returns the due time of the next frame.
    pub(super) fn next_due_us(&self) -> Option<u64> {
        self.held.peek().map(|Reverse(held)| held.due_us)
    }

    /// Delivers all frames that are due. `send` receives the output port and the frame, and returns true if
    /// the port accepted it.
    pub(super) fn deliver(&mut self, now_us: u64, mut send: impl FnMut(usize, &[u8]) -> bool) {
        while self.next_due_us().is_some_and(|due| due <= now_us) {
            let Some(Reverse(held)) = self.held.pop() else { return };
            let report = &mut self.ways[held.from][held.to].report;
            match send(held.to, &held.frame) {
                true => report.delivered += 1,
                false => report.overflowed += 1,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{LinkChange, LinkWay};
    use super::*;

    fn frame(from: u8, to: u8, number: u8) -> Vec<u8> {
        [[to; 6].as_slice(), &[from; 6], &[0x88, 0xb5], &[number; 50]].concat()
    }

    fn switch() -> Switch {
        let names = ["node1", "node2", "node3"].map(str::to_owned);
        let mut switch = Switch::new(names.into(), 7);
        // Let the switch learn every MAC address.
        for port in 0..3u8 {
            switch.take(port.into(), &frame(2 + 2 * port, 0xff, 0), 0);
        }
        while let Some(due) = switch.next_due_us() {
            switch.deliver(due, |_, _| true);
        }
        switch
    }

    fn change(switch: &mut Switch, from: &str, to: &str, change: LinkChange) {
        switch.obey(&LinkOrder { changes: vec![(LinkWay::between(from, to), change)], seed: None });
    }

    /// Sends 250 numbered frames, and returns the port and number of each frame that is delivered.
    fn arrivals(switch: &mut Switch, from: usize, to: usize) -> Vec<(usize, u8)> {
        let mac = |port: usize| 2 + 2 * port as u8;
        for number in 0..=249 {
            switch.take(from, &frame(mac(from), mac(to), number), u64::from(number));
        }
        let mut arrived = Vec::new();
        switch.deliver(u64::MAX, |port, frame| {
            arrived.push((port, frame[20]));
            true
        });
        arrived
    }

    /// Fails if a frame reaches the wrong port, or if an impairment on one path affects another.
    #[test]
    fn trouble_stays_on_its_way() {
        let mut switch = switch();
        change(&mut switch, "node1", "node2", LinkChange::CUT);
        assert_eq!(arrivals(&mut switch, 0, 1), []);
        for (from, to) in [(1, 0), (0, 2), (2, 0), (1, 2)] {
            let arrived = arrivals(&mut switch, from, to);
            assert_eq!(arrived.len(), 250, "{from} to {to}");
            assert!(arrived.iter().all(|(port, _)| *port == to));
        }
        assert_eq!(switch.report().way("node1", "node2").unwrap().cut_off, 250);
    }

    /// Fails if a request resets the settings of an earlier one, or if healing leaves an impairment in place.
    #[test]
    fn orders_combine_and_healing_ends_them_all() {
        let mut switch = switch();
        change(&mut switch, "node1", "node2", LinkChange { loss_pct: Some(50.0), ..LinkChange::NOTHING });
        change(
            &mut switch,
            "node1",
            "node2",
            LinkChange { duplicate_pct: Some(100.0), ..LinkChange::NOTHING },
        );
        let arrived = arrivals(&mut switch, 0, 1).len();
        assert!(arrived.is_multiple_of(2) && (150..350).contains(&arrived), "{arrived}");
        switch.obey(&LinkOrder { changes: vec![(LinkWay::default(), LinkChange::HEAL)], seed: None });
        assert_eq!(arrivals(&mut switch, 0, 1).len(), 250);
    }

    /// Fails if the same seed drops different frames, or if reordering loses frames or has no effect.
    #[test]
    fn chances_follow_from_the_seed_and_reordered_frames_all_arrive() {
        let lossy = |seed| {
            let mut switch = switch();
            change(&mut switch, "node1", "node2", LinkChange { loss_pct: Some(30.0), ..LinkChange::NOTHING });
            switch.obey(&LinkOrder { changes: Vec::new(), seed: Some(seed) });
            arrivals(&mut switch, 0, 1)
        };
        assert_eq!(lossy(1), lossy(1));
        assert_ne!(lossy(1), lossy(2));
        let mut switch = switch();
        change(&mut switch, "node1", "node2", LinkChange { reorder_pct: Some(20.0), ..LinkChange::NOTHING });
        let mut arrived = arrivals(&mut switch, 0, 1);
        assert!(!arrived.is_sorted());
        arrived.sort_unstable();
        assert!(arrived.iter().map(|(_, number)| *number).eq(0..=249));
    }

    #[test]
    fn a_delayed_frame_is_not_early() {
        let mut switch = switch();
        change(&mut switch, "node1", "node2", LinkChange { delay_ms: Some(20.0), ..LinkChange::NOTHING });
        switch.take(0, &frame(2, 4, 1), 1_000);
        assert_eq!(switch.next_due_us(), Some(21_000));
        switch.deliver(20_999, |_, _| panic!("too early"));
    }
}
