//! Merges the events of all nodes into one timeline.

use std::collections::BTreeMap;
use tidegate_api::EventInfo;

/// Sorts events by time. An event that several nodes recorded appears once, at its earliest position, with
/// those nodes in `recorded_by`.
pub(super) fn merge_events(mut events: Vec<EventInfo>) -> Vec<EventInfo> {
    events.sort_by_key(|event| (event.at_unix_ms, event.node_id, event.sequence_number));
    let mut index_by_key: BTreeMap<String, usize> = BTreeMap::new();
    let mut timeline: Vec<EventInfo> = Vec::new();
    for mut event in events {
        let index = event.dedup_key.as_ref().and_then(|dedup_key| index_by_key.get(dedup_key).copied());
        if let Some(first) = index.and_then(|index| timeline.get_mut(index)) {
            if !first.recorded_by.contains(&event.node) {
                first.recorded_by.push(event.node);
            }
            continue;
        }
        if let Some(dedup_key) = &event.dedup_key {
            index_by_key.insert(dedup_key.clone(), timeline.len());
        }
        event.recorded_by = vec![event.node.clone()];
        timeline.push(event);
    }
    timeline
}
