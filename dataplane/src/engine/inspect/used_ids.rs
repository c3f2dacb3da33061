//! Finds the zone, rule, application and timeout class IDs that sessions still use.

use crate::engine::state::borrowers::Inspector;
use crate::table::SlotId;
use tidegate_rules::used_ids::{PolicyObjectIdKind, UsedIds};

impl Inspector<'_> {
    /// Adds to `found` the IDs used by the sessions in up to `scan_max` slots from `cursor`. Returns the next
    /// cursor, or `None` at the end of the table.
    pub fn collect_used_ids(&self, cursor: u32, scan_max: u32, found: &mut UsedIds) -> Option<u32> {
        let (end, next) = self.sessions.scan_end_and_next_cursor(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if !hot.in_use() {
                continue;
            }
            let cold = self.sessions.cold_lines(slot);
            hot.ingress_zones
                .iter()
                .for_each(|zone| found.mark_used(PolicyObjectIdKind::Zone, zone.0.into()));
            found.mark_used(PolicyObjectIdKind::Rule, cold.rule.0);
            found.mark_used(PolicyObjectIdKind::Application, cold.application.0.into());
            found.mark_used(PolicyObjectIdKind::TimeoutClass, hot.timeout_class.0.into());
            found.mark_used(PolicyObjectIdKind::TimeoutClass, cold.service_timeout_class.0.into());
            for class in self.sessions.remembered_classes(slot).into_iter().flatten() {
                found.mark_used(PolicyObjectIdKind::TimeoutClass, class.0.into());
            }
        }
        next
    }
}
