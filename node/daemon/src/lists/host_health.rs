//! Shares the state of the host names in address lists with `list show`, `status`, the metrics and other
//! members.

use super::host_schedule::HostSchedule;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Instant;
use tidegate_api::{HostNameReport, StaleHostName};
use tidegate_util::lock;

/// Maximum number of host names in one note of `status`.
const NAMES_PER_NOTE_MAX: usize = 3;

/// Tracks which host names are fresh and which are stale.
#[derive(Default)]
pub(crate) struct HostNameHealth(Mutex<HostSchedule>);

impl HostNameHealth {
    pub(super) fn schedule(&self) -> MutexGuard<'_, HostSchedule> {
        lock(&self.0)
    }

    /// Returns the stale names of one list, in alphabetical order.
    pub(crate) fn stale_names(&self, list: &str) -> Vec<StaleHostName> {
        self.stale_names_by_list().remove(list).unwrap_or_default()
    }

    /// Returns the stale names of every list in the policy that has host names.
    pub(crate) fn stale_names_by_list(&self) -> BTreeMap<String, Vec<StaleHostName>> {
        self.schedule().stale_names_by_list(Instant::now())
    }

    /// Returns a note for each list that has stale names. Stale names do not make the node degraded, because
    /// the cause is often another organisation's DNS server, which affects all nodes alike.
    pub(crate) fn status_notes(&self) -> Vec<String> {
        self.stale_names_by_list().iter().filter_map(|(list, stale)| stale_names_note(list, stale)).collect()
    }

    /// Returns this node's report for other members.
    pub(crate) fn report(&self) -> HostNameReport {
        self.schedule().report(Instant::now())
    }
}

fn stale_names_note(list: &str, stale: &[StaleHostName]) -> Option<String> {
    let names: Vec<&str> = stale.iter().take(NAMES_PER_NOTE_MAX).map(|it| it.name.as_str()).collect();
    let more: String = match stale.len() - names.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    (!names.is_empty()).then(|| {
        format!(
            "address list {list} has stale host names, whose addresses may be out of date: {}{more}; run \
             `tidegate list show {list}` to see why",
            names.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a list without stale names gets a note, or if a note grows with the number of names.
    #[test]
    fn note_names_the_first_stale_names() {
        let stale = ["a", "b", "c", "d", "e"].map(|name| StaleHostName {
            name: name.to_owned(),
            stale_for_s: 1.0,
            reason: String::new(),
        });
        assert_eq!(stale_names_note("x", &[]), None);
        assert!(stale_names_note("x", &stale[..1]).unwrap().contains(": a; run"));
        assert!(stale_names_note("x", &stale).unwrap().contains(": a, b, c and 2 more; run"));
    }
}
