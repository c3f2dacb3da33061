//! Numbers the ipsets that become address lists, so that flow sets can depend on their contents.

use super::flows::{FlowAxis, FlowSet};
use std::cell::RefCell;
use std::rc::Rc;

/// The width of the list bitmasks in a [`FlowSet`]. A policy can declare more address lists than this.
const MAX_LIST_BITS: usize = u128::BITS as usize;

/// Assigns a bit to each combination of an ipset and the endpoint of a flow that rules look up in it.
#[derive(Debug, Default)]
pub(super) struct ListRegistry {
    ipsets_and_endpoints_by_bit: RefCell<Vec<(Rc<str>, FlowAxis)>>,
}

impl ListRegistry {
    /// Returns the bit for the condition that a flow's source or destination is in the ipset `name`, and
    /// assigns the bit on first use. Returns `None` if all bits are in use.
    pub(super) fn bit(&self, name: &str, is_destination: bool) -> Option<u32> {
        let endpoint: FlowAxis = if is_destination { FlowAxis::Destination } else { FlowAxis::Source };
        let entries: &mut Vec<(Rc<str>, FlowAxis)> = &mut self.ipsets_and_endpoints_by_bit.borrow_mut();
        if let Some(bit) = entries.iter().position(|entry| (&*entry.0, entry.1) == (name, endpoint)) {
            return Some(bit as u32);
        }
        (entries.len() < MAX_LIST_BITS).then(|| {
            entries.push((name.into(), endpoint));
            entries.len() as u32 - 1
        })
    }

    pub(super) fn ipset_name(&self, bit: u32) -> Option<Rc<str>> {
        self.ipsets_and_endpoints_by_bit.borrow().get(bit as usize).map(|(name, _)| name.clone())
    }

    /// Returns the bits of the lists that must contain the flows' `endpoint`, which is the source or the
    /// destination axis.
    pub(super) fn required_at(&self, flows: &FlowSet, endpoint: FlowAxis) -> Vec<u32> {
        let entries: &[(Rc<str>, FlowAxis)] = &self.ipsets_and_endpoints_by_bit.borrow();
        let is_at_endpoint = |bit: &u32| entries.get(*bit as usize).is_some_and(|entry| entry.1 == endpoint);
        flows.required_lists().filter(is_at_endpoint).collect()
    }
}
