//! Handles address list changes. Only sessions with an endpoint among the changed addresses are re-evaluated
//! and removed from the XDP fast path.

use crate::engine::{BATCH_MAX, Forwarder, ShardState};
use crate::table::{HotLine, SlotId};
use arrayvec::ArrayVec;
use std::sync::Arc;
use tidegate_rules::AddressRanges;

/// Duration of one table scan, in ms. A list change that arrives just after a scan has started must wait for
/// the next scan, so it can take twice this long to apply.
const ADDRESS_LIST_SCAN_DURATION_MS: u64 = 300;
/// Range for the number of slots scanned per call. The minimum makes a call worthwhile, and the maximum
/// bounds the delay to the next batch.
const SLOTS_PER_SCAN_STEP_RANGE: std::ops::RangeInclusive<u64> = 256..=65_536;
/// Maximum number of sessions re-evaluated per call.
const MAX_REEVALUATIONS_PER_SCAN_STEP: usize = 1_024;

/// The state of a table scan in progress.
pub(in crate::engine) struct AddressListScan {
    changed_addresses: Arc<AddressRanges>,
    next_slot: u32,
}

impl Forwarder {
    /// Starts a scan that re-evaluates the sessions with an endpoint in `changed_addresses`. Returns false if
    /// the previous scan is still running, in which case the caller must retry.
    pub fn start_address_list_scan(&mut self, changed_addresses: Arc<AddressRanges>) -> bool {
        let is_idle = self.address_list_scan.is_none();
        self.address_list_scan.get_or_insert(AddressListScan { changed_addresses, next_slot: 0 });
        is_idle
    }

    /// Returns true until the most recently started scan has re-evaluated all of its sessions.
    pub fn is_address_list_scan_running(&self) -> bool {
        self.address_list_scan.is_some()
    }

    /// Advances the scan in proportion to `elapsed_ms`.
    #[inline]
    pub(in crate::engine) fn advance_address_list_scan(&mut self, state: &mut ShardState, elapsed_ms: u64) {
        if elapsed_ms > 0
            && let Some(scan) = self.address_list_scan.take()
        {
            self.address_list_scan_step(state, scan, elapsed_ms);
        }
    }

    fn address_list_scan_step(
        &mut self,
        state: &mut ShardState,
        AddressListScan { changed_addresses, next_slot }: AddressListScan,
        elapsed_ms: u64,
    ) {
        let slot_count = (elapsed_ms * u64::from(state.sessions.slot_high_water_mark()))
            .div_ceil(ADDRESS_LIST_SCAN_DURATION_MS);
        let slot_count =
            slot_count.clamp(*SLOTS_PER_SCAN_STEP_RANGE.start(), *SLOTS_PER_SCAN_STEP_RANGE.end()) as u32;
        let mut found: ArrayVec<SlotId, MAX_REEVALUATIONS_PER_SCAN_STEP> = ArrayVec::new();
        let has_nat = state.nat.nat_rules().is_some();
        // Rules match the address after destination NAT, so check that address too.
        let is_affected = |slot, hot: &HotLine| {
            changed_addresses.contains(hot.low_addr)
                || changed_addresses.contains(hot.high_addr)
                || has_nat && changed_addresses.contains(state.nat.policy_tuple(&state.sessions, slot).dst)
        };
        let step = state.sessions.sweep_slice_passing_slot_id(next_slot, slot_count, is_affected, &mut found);
        found.iter().for_each(|slot| state.mark_for_reevaluation(*slot));
        for slots in found.chunks(BATCH_MAX) {
            // Skip freed slots: ending a control connection also ends its data connections.
            let live: ArrayVec<_, BATCH_MAX> =
                slots.iter().copied().filter(|slot| state.sessions.hot(*slot).in_use()).collect();
            self.reevaluate_sessions(state, &live);
        }
        self.address_list_scan =
            (step.next_slot != 0).then_some(AddressListScan { changed_addresses, next_slot: step.next_slot });
    }
}
