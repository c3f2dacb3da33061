//! Finds the addresses that sessions still use.

use crate::addr::Addr;
use crate::engine::state::borrowers::Inspector;
use crate::table::{HotLine, SlotId};
use std::collections::BTreeSet;
use std::net::IpAddr;
use tidegate_rules::AddressRanges;

impl Inspector<'_> {
    /// Returns those of `addresses` that are an endpoint of a session or replica in up to `slot_count` slots
    /// from `cursor`, before or after destination NAT, in order and without duplicates. Also returns the next
    /// cursor, which is `None` at the end of the table.
    pub fn scan_addresses_in_use(
        &self,
        addresses: &AddressRanges,
        cursor: u32,
        slot_count: u32,
    ) -> (Vec<IpAddr>, Option<u32>) {
        let (end, next): (u32, Option<u32>) = self.sessions.scan_end_and_next_cursor(cursor, slot_count);
        let mut used: BTreeSet<IpAddr> = BTreeSet::new();
        for slot in (cursor..end).map(SlotId) {
            let hot: &HotLine = self.sessions.hot(slot);
            if !hot.in_use() {
                continue;
            }
            let real_destination: Addr = self.nat.policy_tuple(self.sessions, slot).dst;
            for address in [hot.low_addr, hot.high_addr, real_destination] {
                if addresses.contains(address) {
                    used.insert(address.to_ip());
                }
            }
        }
        (used.into_iter().collect(), next)
    }
}
