//! The state shared by a member's tasks, and connection setup with other members.
//!
//! | Module | Contents |
//! |---|---|
//! | `shared` | State shared by all tasks |
//! | `input` | Messages to the Raft thread |
//! | `peers`, `peer` | The peer table, and the dial state of one peer |
//! | `dial`, `accept`, `pending_handshakes` | The outbound and inbound hello exchanges, and the table of pending handshakes |
//! | `tls` | TLS configurations for the current certificate |
//! | `request` | Requests between daemons |
//! | `digest` | The cached digest of the cluster state, for reports |
//! | `checks` | Validation of member names and addresses |
//! | `exclusion_marker` | The file that records this node's removal or fencing |
//! | `error`, `health`, `options`, `counters` | Errors, status, settings and counters |

pub(crate) mod accept;
pub(crate) mod checks;
pub(crate) mod counters;
pub(crate) mod dial;
pub(crate) mod digest;
pub(crate) mod error;
pub(crate) mod exclusion_marker;
pub(crate) mod format_lag;
pub(crate) mod health;
pub(crate) mod input;
pub(crate) mod options;
pub(crate) mod peer;
pub(crate) mod peers;
pub(crate) mod pending_handshakes;
pub(crate) mod request;
pub(crate) mod shared;
pub(crate) mod tls;
