//! Detects address conflicts on active virtual addresses, caused by a second active node or by a host with
//! the same address. Also records which machines answer for the addresses while this node is not active.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tidegate_dataplane::addr::{Addr, Mac};
use tidegate_dataplane::group::GroupId;
use tidegate_dataplane::route::PortId;

/// Time for which another machine must keep claiming an address, while this node stays active, to count as a
/// conflict. Shorter claims are normal during a handover, or from a node that was standalone until it joined.
const CONFLICT_MIN_DURATION: Duration = Duration::from_secs(2);
/// Time for which a conflict is reported after its last claim.
const CONFLICT_RETENTION: Duration = Duration::from_secs(120);
/// Time for which a claim shows that an address is in use. A node that waits for the address probes every second.
const ADDRESS_IN_USE_RETENTION: Duration = Duration::from_secs(3);
/// Maximum number of tracked conflicts.
const TRACKED_CONFLICTS_MAX: usize = 64;

/// Another machine that claims one of this node's virtual addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct AddressConflict {
    pub(super) group: GroupId,
    pub(super) port: PortId,
    pub(super) address: Addr,
    pub(super) mac: Mac,
}

#[derive(Clone, Copy)]
struct TrackedConflict {
    conflict: AddressConflict,
    /// This node's activation number for the group when the claim was seen. It changes with each activation
    /// or re-announcement, and is 0 on a standby.
    group_activation_number: u32,
    first_seen: Instant,
    last_seen: Instant,
    is_reported: bool,
}

/// The conflicting claims seen recently.
#[derive(Default)]
pub(super) struct ConflictTracker(Mutex<Vec<TrackedConflict>>);

impl ConflictTracker {
    fn lock_entries(&self) -> MutexGuard<'_, Vec<TrackedConflict>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a claim on an address. `group_activation_number` is 0 unless this node is active for the group.
    pub(super) fn record_conflicting_address_claim(
        &self,
        conflict: AddressConflict,
        group_activation_number: u32,
        now: Instant,
    ) {
        let mut entries = self.lock_entries();
        if let Some(entry) = entries.iter_mut().find(|entry| {
            entry.conflict == conflict && entry.group_activation_number == group_activation_number
        }) {
            entry.last_seen = now;
        } else if entries.len() < TRACKED_CONFLICTS_MAX {
            entries.push(TrackedConflict {
                conflict,
                group_activation_number,
                first_seen: now,
                last_seen: now,
                is_reported: false,
            });
        }
    }

    /// Returns the newly confirmed conflicts, marks them as reported, and discards stale entries. `current_activation`
    /// returns a group's current activation number.
    pub(super) fn confirm_new_conflicts(
        &self,
        current_activation: impl Fn(GroupId) -> u32,
        now: Instant,
    ) -> Vec<AddressConflict> {
        let mut entries = self.lock_entries();
        entries.retain(|entry| {
            entry.group_activation_number == current_activation(entry.conflict.group)
                && now.duration_since(entry.last_seen)
                    < if entry.group_activation_number == 0 {
                        ADDRESS_IN_USE_RETENTION
                    } else {
                        CONFLICT_RETENTION
                    }
        });
        let is_new = |entry: &&mut TrackedConflict| {
            entry.group_activation_number != 0
                && !entry.is_reported
                && entry.last_seen.duration_since(entry.first_seen) >= CONFLICT_MIN_DURATION
        };
        let mark_reported = |entry: &mut TrackedConflict| {
            entry.is_reported = true;
            entry.conflict
        };
        entries.iter_mut().filter(is_new).map(mark_reported).collect()
    }

    /// Returns the recent claims on the addresses of a group for which this node is not active.
    pub(super) fn addresses_in_use(&self, group: GroupId) -> Vec<AddressConflict> {
        let entries = self.lock_entries();
        entries
            .iter()
            .filter(|it| it.group_activation_number == 0 && it.conflict.group == group)
            .map(|it| it.conflict)
            .collect()
    }

    /// Returns the current conflicts that have been reported.
    pub(super) fn reported_conflicts(&self) -> Vec<AddressConflict> {
        self.lock_entries().iter().filter(|entry| entry.is_reported).map(|entry| entry.conflict).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;

    #[test]
    fn only_persistent_claims_count_as_conflicts() {
        // Fails if every claim counts as a conflict, which would raise a false alarm after each switchover.
        let (tracker, start) = (ConflictTracker::default(), Instant::now());
        let after = |ms| start + Duration::from_millis(ms);
        let address = Addr::from("10.0.0.1".parse::<IpAddr>().unwrap());
        let conflict =
            AddressConflict { group: GroupId(1), port: PortId(0), address, mac: Mac([2, 0, 0, 0, 0, 1]) };
        let with_activation = |activation: u32| move |_| activation;
        tracker.record_conflicting_address_claim(conflict, 7, start);
        assert!(
            tracker.confirm_new_conflicts(with_activation(7), after(1_000)).is_empty(),
            "it may be about to take over"
        );
        assert!(tracker.confirm_new_conflicts(with_activation(0), after(1_100)).is_empty(), "it has");
        assert!(
            tracker.confirm_new_conflicts(with_activation(7), after(9_000)).is_empty(),
            "that was forgotten"
        );
        tracker.record_conflicting_address_claim(conflict, 7, after(9_000));
        assert!(
            tracker.confirm_new_conflicts(with_activation(7), after(12_000)).is_empty(),
            "it has stopped"
        );
        tracker.record_conflicting_address_claim(conflict, 7, after(12_000));
        assert_eq!(tracker.confirm_new_conflicts(with_activation(7), after(12_100)), [conflict]);
        assert!(tracker.confirm_new_conflicts(with_activation(7), after(13_000)).is_empty(), "told once");
        assert_eq!(tracker.reported_conflicts(), [conflict]);
        assert!(
            tracker.confirm_new_conflicts(with_activation(7), after(132_000)).is_empty()
                && tracker.reported_conflicts().is_empty()
        );
    }
}
