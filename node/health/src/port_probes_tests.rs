use super::*;

const PEER_MAC: Mac = Mac([2; 6]);

/// Two nodes with one port. The standby probes every second.
#[derive(Default)]
struct Pair {
    trackers: [PortProbeTracker; 2],
    started_at_ms: [u64; 2],
    answered_at: [Option<Now>; 2],
    generations: [u64; 2],
    now_ms: u64,
    active: usize,
    virtual_mac: Option<Mac>,
    is_silent: bool,
    is_own_address_silent: bool,
    is_active_frozen: bool,
}

impl Pair {
    fn clock(&self, node: usize) -> Now {
        Now(self.now_ms - self.started_at_ms[node])
    }

    fn step(&mut self) {
        self.now_ms += 250;
        for (node, peer) in [(0, 1), (1, 0)] {
            let now = self.clock(node);
            if self.now_ms.is_multiple_of(1_000) && !self.is_active_frozen {
                let port_probes = self.trackers[peer].report(self.clock(peer));
                let mut report = NodeReadiness { port_probes, ..Default::default() };
                self.trackers[node].record_report((node as u16, peer as u16), &mut report, now);
                if peer == self.active && !self.is_silent {
                    self.answered_at[node] = Some(now);
                }
            }
            let link = PortLink {
                generation: self.generations[node],
                mac: PEER_MAC.0,
                address: Some([10, 0, 0, 1].into()),
            };
            let probe = ProbeObservation {
                group: GroupId(1),
                port: "lan",
                virtual_mac: self.virtual_mac,
                active_peer: (peer == self.active).then_some(peer as u16),
                answered_at: self.answered_at[node],
            };
            let observed = PortObservations {
                links: [("lan".into(), link)].into(),
                probes: vec![probe],
                incarnations: [(peer as u16, self.started_at_ms[peer] as u32)].into(),
                learned_mac: &|_, _| (!self.is_own_address_silent).then_some(PEER_MAC),
            };
            self.trackers[node].evaluate(&observed, now);
        }
    }

    /// Returns for each node whether it shows a warning (true), a note (false) or nothing.
    fn shown(&self) -> [Option<bool>; 2] {
        [0, 1].map(|it| {
            self.trackers[it].silent_ports(it as u16, self.clock(it)).first().map(|(_, it)| it.is_fault)
        })
    }

    fn run_without_warning(&mut self, seconds: u64) {
        for _ in 0..4 * seconds {
            self.step();
            assert!(!self.shown().contains(&Some(true)), "at {} ms", self.now_ms);
        }
    }

    fn shown_after(&mut self, seconds: u64) -> [Option<bool>; 2] {
        (0..4 * seconds).for_each(|_| self.step());
        self.shown()
    }

    fn restart(&mut self, node: usize) {
        (self.trackers[node], self.answered_at[node]) = Default::default();
        (self.started_at_ms[node], self.active) = (self.now_ms, 1 - node);
    }
}

const WARNING: [Option<bool>; 2] = [Some(true); 2];
const NOTE: [Option<bool>; 2] = [Some(false); 2];

fn working_pair() -> Pair {
    let mut pair = Pair::default();
    pair.run_without_warning(5);
    pair
}

#[test]
fn both_nodes_warn_from_the_silence_until_the_repair() {
    let mut pair = working_pair();
    pair.is_silent = true;
    pair.run_without_warning(8);
    assert_eq!(pair.shown_after(4), WARNING);
    pair.is_silent = false;
    assert_eq!(pair.shown_after(2), [None; 2]);
}

#[test]
fn port_that_never_answered_gets_a_note() {
    for virtual_mac in [None, Some(Mac([4; 6]))] {
        let mut pair = Pair { is_silent: true, is_own_address_silent: true, virtual_mac, ..Pair::default() };
        pair.run_without_warning(200);
        assert_eq!(pair.shown(), NOTE);
    }
}

/// Fails if the history is lost with the role, or with the daemon that recorded it.
#[test]
fn history_survives_a_takeover_and_a_rolling_restart() {
    let mut pair = working_pair();
    (pair.is_silent, pair.active) = (true, 1);
    assert_eq!(pair.shown_after(12), WARNING);
    for node in [0, 1] {
        pair.restart(node);
        pair.shown_after(2);
        pair.run_without_warning(55);
        assert_eq!(pair.shown_after(6), WARNING);
    }
}

#[test]
fn either_link_gets_a_minute_or_until_its_first_answer() {
    for (node, has_takeover) in [(0, false), (1, false), (0, true)] {
        let mut pair = working_pair();
        pair.generations[node] += 1;
        (pair.is_silent, pair.active) = (true, usize::from(has_takeover));
        pair.run_without_warning(59);
        assert_eq!(pair.shown_after(4), WARNING);

        pair.generations[node] += 1;
        pair.is_silent = false;
        pair.shown_after(4);
        pair.is_silent = true;
        assert_eq!(pair.shown_after(12), WARNING);
    }
}

#[test]
fn frozen_peer_is_no_silent_port() {
    let mut pair = Pair { virtual_mac: Some(Mac([4; 6])), ..working_pair() };
    pair.run_without_warning(5);
    (pair.is_active_frozen, pair.is_silent) = (true, true);
    pair.run_without_warning(20);
    // A resumed node answers queries before it answers probes.
    pair.is_active_frozen = false;
    pair.run_without_warning(2);
}

#[test]
fn filtered_virtual_mac_is_reported_within_five_seconds_of_the_key() {
    let mut pair = working_pair();
    pair.is_silent = true;
    // This much time lies between two ordinary probes.
    pair.run_without_warning(4);
    pair.virtual_mac = Some(Mac([4; 6]));
    pair.run_without_warning(2);
    assert_eq!(pair.shown_after(3), WARNING);
}

#[test]
fn virtual_mac_that_never_answered_is_a_fault_if_the_own_address_answers() {
    let mut pair = Pair { is_silent: true, virtual_mac: Some(Mac([4; 6])), ..Pair::default() };
    assert_eq!(pair.shown_after(12), WARNING);
}

#[test]
fn warning_outlasts_a_switchover() {
    let mut pair = working_pair();
    pair.is_silent = true;
    assert_eq!(pair.shown_after(12), WARNING);
    pair.active = 1;
    assert_eq!(pair.shown_after(2), WARNING);
    pair.is_silent = false;
    assert_eq!(pair.shown_after(2), [None; 2]);
}
