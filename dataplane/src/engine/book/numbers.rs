//! Finds the zone, rule, application and timeout class IDs that sessions still use.

use crate::engine::Book;
use crate::table::SlotId;
use tidegate_rules::used_numbers::{NumberKind, UsedNumbers};

impl Book {
    /// Adds to `found` the IDs used by the sessions in up to `scan_max` slots from `cursor`. Returns the next
    /// cursor, or `None` at the end of the table.
    pub fn note_numbers(&self, cursor: u32, scan_max: u32, found: &mut UsedNumbers) -> Option<u32> {
        let (end, next) = self.sessions.slice(cursor, scan_max);
        for slot in (cursor..end).map(SlotId) {
            let hot = self.sessions.hot(slot);
            if !hot.in_use() {
                continue;
            }
            let cold = self.sessions.cold(slot);
            hot.zone.iter().for_each(|zone| found.note(NumberKind::Zone, zone.0.into()));
            found.note(NumberKind::Rule, cold.rule.0);
            found.note(NumberKind::Application, cold.application.0.into());
            found.note(NumberKind::Class, hot.class.0.into());
            found.note(NumberKind::Class, cold.service_class.0.into());
        }
        next
    }
}
