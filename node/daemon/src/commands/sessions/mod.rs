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

pub(crate) mod activity;
pub(crate) mod capture;
pub(crate) mod clear;
pub(crate) mod cluster_wide;
pub(crate) mod commands;
pub(crate) mod drop_watch;
pub(crate) mod hosts;
pub(crate) mod local;
pub(crate) mod ownership;
pub(crate) mod query;
pub(crate) mod slice;
pub(crate) mod sort;
pub(crate) mod taps;
pub(crate) mod targets;
pub(crate) mod units;
pub(crate) mod verify;
pub(crate) mod watch;
