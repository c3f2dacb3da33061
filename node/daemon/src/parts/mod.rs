//! The components that run in a node besides its workers. Each uses the node's core and the other components
//! that it needs, and reacts to their changes in its own task.

pub(crate) mod accepted;
pub(crate) mod ageing;
pub(crate) mod beside;
pub(crate) mod cluster;
pub(crate) mod core;
pub(crate) mod delivery;
pub(crate) mod drill;
pub(crate) mod faults;
pub(crate) mod flowlog;
pub(crate) mod gateway;
pub(crate) mod groups;
pub(crate) mod journal;
pub(crate) mod list_store;
pub(crate) mod lists;
pub(crate) mod load;
pub(crate) mod log_queue;
pub(crate) mod members;
pub(crate) mod membership;
pub(crate) mod neighbours;
pub(crate) mod policy;
pub(crate) mod ports;
pub(crate) mod replicate;
pub(crate) mod rule_use;
pub(crate) mod services;
pub(crate) mod trial;
pub(crate) mod troubles;
pub(crate) mod view;
pub(crate) mod worker_events;
