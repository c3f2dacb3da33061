//! Detects address conflicts on active virtual addresses, caused by a second active node or by a host with
//! the same address.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::route::PortId;

/// Time for which another machine must keep claiming an address, while this node stays active, to count as a
/// conflict. Shorter claims are normal during a handover, or from a node that was standalone until it joined.
const MOMENT: Duration = Duration::from_secs(2);
/// Time for which a conflict is reported after its last claim.
const SHOWN: Duration = Duration::from_secs(120);
/// Maximum number of tracked conflicts.
const MOST: usize = 64;

/// Another machine that claims one of this node's virtual addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Rival {
    pub(super) group: GroupId,
    pub(super) port: PortId,
    pub(super) address: Addr,
    pub(super) mac: Mac,
}

#[derive(Clone, Copy)]
struct SeenRival {
    it: Rival,
    /// This node's activation number for the group when the claim was seen. It changes with each activation
    /// or re-announcement, and is 0 on a standby.
    turn: u32,
    first: Instant,
    last: Instant,
    is_told: bool,
}

/// The conflicting claims seen recently.
#[derive(Default)]
pub(super) struct Rivals(Mutex<Vec<SeenRival>>);

impl Rivals {
    fn seen(&self) -> MutexGuard<'_, Vec<SeenRival>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a claim on an address while this node was active with activation number `turn`.
    pub(super) fn note(&self, it: Rival, turn: u32, now: Instant) {
        let mut all = self.seen();
        if let Some(seen) = all.iter_mut().find(|seen| seen.it == it && seen.turn == turn) {
            seen.last = now;
        } else if all.len() < MOST {
            all.push(SeenRival { it, turn, first: now, last: now, is_told: false });
        }
    }

    /// Returns the newly confirmed conflicts, marks them as reported, and discards stale entries. `turn`
    /// returns a group's current activation number.
    pub(super) fn new_ones(&self, turn: impl Fn(GroupId) -> u32, now: Instant) -> Vec<Rival> {
        let mut all = self.seen();
        all.retain(|seen| seen.turn == turn(seen.it.group) && now.duration_since(seen.last) < SHOWN);
        let is_new = |seen: &&mut SeenRival| !seen.is_told && seen.last.duration_since(seen.first) >= MOMENT;
        let tell = |seen: &mut SeenRival| {
            seen.is_told = true;
            seen.it
        };
        all.iter_mut().filter(is_new).map(tell).collect()
    }

    /// Returns the current conflicts that have been reported.
    pub(super) fn now(&self) -> Vec<Rival> {
        self.seen().iter().filter(|seen| seen.is_told).map(|seen| seen.it).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    #[test]
    fn a_successor_is_no_rival_and_a_second_holder_is() {
        // Fails if every claim counts as a conflict, which would raise a false alarm after each switchover.
        let (rivals, start) = (Rivals::default(), Instant::now());
        let after = |ms| start + Duration::from_millis(ms);
        let address = Addr::from("10.0.0.1".parse::<IpAddr>().unwrap());
        let rival = Rival { group: GroupId(1), port: PortId(0), address, mac: Mac([2, 0, 0, 0, 0, 1]) };
        let holds = |turn: u32| move |_| turn;
        rivals.note(rival, 7, start);
        assert!(rivals.new_ones(holds(7), after(1_000)).is_empty(), "it may be about to take over");
        assert!(rivals.new_ones(holds(0), after(1_100)).is_empty(), "it has");
        assert!(rivals.new_ones(holds(7), after(9_000)).is_empty(), "that was forgotten");
        rivals.note(rival, 7, after(9_000));
        assert!(rivals.new_ones(holds(7), after(12_000)).is_empty(), "it has stopped");
        rivals.note(rival, 7, after(12_000));
        assert_eq!(rivals.new_ones(holds(7), after(12_100)), [rival]);
        assert!(rivals.new_ones(holds(7), after(13_000)).is_empty(), "told once");
        assert_eq!(rivals.now(), [rival]);
        assert!(rivals.new_ones(holds(7), after(132_000)).is_empty() && rivals.now().is_empty());
    }
}
