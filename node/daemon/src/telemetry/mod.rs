//! Records what the node does.
//!
//! | Module | Contents |
//! |---|---|
//! | `flowlog` | Sends session events to stderr, syslog, IPFIX and `tidegate session watch` |
//! | `rule_usage` | Hit counts of the rules, kept across restarts |
//! | `load_history` | Traffic and CPU load over the last hour and day |
//! | `worker_events` | Handles the workers' other events, such as a missing neighbour |
//! | `limits` | Reports the limits that new flows reach |
//! | `log_queue` | Writes the daemon's own log without blocking |

pub(crate) mod flowlog;
pub(crate) mod limits;
pub(crate) mod load_history;
pub(crate) mod log_queue;
pub(crate) mod rule_usage;
pub(crate) mod worker_events;
