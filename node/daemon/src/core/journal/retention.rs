//! Keeps the frequent events of feeds, automatic bans and schedules from displacing the others.

use std::borrow::Borrow;
use tidegate_api::{EventInfo, EventKind};

pub(super) fn is_frequent_event(event: &EventInfo) -> bool {
    matches!(event.kind, EventKind::Block | EventKind::List)
        || event.kind == EventKind::Policy && matches!(&*event.event_type, "rules_on" | "rules_off")
}

/// Shortens `events`, which are ordered oldest first, to `count`. Frequent events get more than half of
/// the places only if no other event needs them.
pub(crate) fn keep_newest_events<T: Borrow<EventInfo>>(events: &mut Vec<T>, count: usize) {
    if events.len() <= count {
        return;
    }
    let frequent: usize = events.iter().filter(|it| is_frequent_event(T::borrow(it))).count();
    let surplus: usize = frequent.saturating_sub(count.div_ceil(2)).min(events.len() - count);
    events.extract_if(.., |it| is_frequent_event(T::borrow(it))).take(surplus).for_each(drop);
    events.drain(..events.len() - count);
}
