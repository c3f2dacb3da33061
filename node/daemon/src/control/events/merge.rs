//! Merges the events of all nodes into one timeline.

use std::collections::BTreeMap;
use tidegate_api::EventShow;

/// Sorts events by time. An event that several nodes recorded appears once, at its earliest position, with
/// those nodes in `noted_by`.
pub(super) fn merged(mut events: Vec<EventShow>) -> Vec<EventShow> {
    events.sort_by_key(|event| (event.at_unix_ms, event.node_id, event.number));
    let mut places: BTreeMap<String, usize> = BTreeMap::new();
    let mut all: Vec<EventShow> = Vec::new();
    for mut event in events {
        let place = event.shared.as_ref().and_then(|shared| places.get(shared).copied());
        if let Some(first) = place.and_then(|place| all.get_mut(place)) {
            if !first.noted_by.contains(&event.node) {
                first.noted_by.push(event.node);
            }
            continue;
        }
        if let Some(shared) = &event.shared {
            places.insert(shared.clone(), all.len());
        }
        event.noted_by = vec![event.node.clone()];
        all.push(event);
    }
    all
}
