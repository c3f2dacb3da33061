//! Keeps the frequent events of feeds and automatic bans from displacing the others.

use std::borrow::Borrow;
use tidegate_api::{EventInfo, EventKind};

pub(super) fn is_list_or_block_event(event: &EventInfo) -> bool {
    matches!(event.kind, EventKind::Block | EventKind::List)
}

/// Shortens `events`, which are ordered oldest first, to `count`. Events about lists and blocks get more than half of
/// the places only if no other event needs them.
pub(crate) fn keep_newest_events<T: Borrow<EventInfo>>(events: &mut Vec<T>, count: usize) {
    if events.len() <= count {
        return;
    }
    let frequent: usize = events.iter().filter(|it| is_list_or_block_event(T::borrow(it))).count();
    let surplus: usize = frequent.saturating_sub(count.div_ceil(2)).min(events.len() - count);
    events.extract_if(.., |it| is_list_or_block_event(T::borrow(it))).take(surplus).for_each(drop);
    events.drain(..events.len() - count);
}
