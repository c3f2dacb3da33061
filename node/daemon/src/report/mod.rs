//! Builds the node's status, metrics and other reports from its components.

pub(crate) mod declared;
pub(crate) mod effective;
pub(crate) mod impact;
pub(crate) mod metrics;
pub(crate) mod page;
pub(crate) mod status;
