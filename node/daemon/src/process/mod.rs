//! The daemon as a process: from the configuration to forwarding, and back in order.

pub(crate) mod assemble;
pub(crate) mod caps;
pub(crate) mod express;
pub(crate) mod logging;
pub(crate) mod ready_file;
pub(crate) mod start;
pub(crate) mod supervise;
pub(crate) mod systemd;
