//! Handlers that list, clear, verify and watch sessions, and that inspect packets and drops.
//!
//! In a cluster, each node reports the sessions that it owns. The node that receives the operator's request
//! merges the results.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `commands` | Entry points of `session list`, `show`, `summary` and `clear` |
//! | `local`, `clear` | Scanning and clearing this node's session table |
//! | `slice` | What a worker reads from each slice of its table for a listing |
//! | `cluster_wide` | Sending those commands to all nodes and merging the responses |
//! | `targets`, `ownership` | Choosing the nodes to query, and the node that reports each session |
//! | `query`, `units`, `sort` | Parsing filters, and sorting listings |
//! | `activity` | Updating the owners before they list their sessions |
//! | `verify` | Checking that all nodes have the same sessions |
//! | `watch`, `drop_watch` | Streaming session events and dropped flows |
//! | `capture` | Packet capture |
//! | `hosts` | Top talkers |
//! | `taps` | The workers' packet taps, which `capture`, `drop_watch` and `hosts` read |

pub(super) mod activity;
pub(super) mod capture;
pub(super) mod clear;
pub(super) mod cluster_wide;
pub(super) mod commands;
pub(super) mod drop_watch;
pub(super) mod hosts;
pub(super) mod local;
pub(super) mod ownership;
pub(crate) mod query;
pub(super) mod slice;
pub(super) mod sort;
pub(super) mod taps;
pub(super) mod targets;
pub(super) mod units;
pub(super) mod verify;
pub(super) mod watch;
