//! The daemon's life cycle: startup from the configuration, supervision and orderly shutdown.

pub(crate) mod assemble;
pub(crate) mod caps;
pub(crate) mod fastpath;
mod last_stop;
pub(crate) mod logging;
pub(crate) mod ready_file;
mod saturation;
mod saved_sessions;
pub(crate) mod start;
pub(crate) mod supervise;
pub(crate) mod systemd;
