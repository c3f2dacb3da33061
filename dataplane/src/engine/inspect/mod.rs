//! Queries with which the control plane inspects a shard between packet batches. They are methods of
//! `Inspector`, and a scan covers a bounded number of slots per call: start at cursor 0 and pass each
//! returned cursor to the next call. Only clearing sessions, and `corrupt_session` in tests, modify the shard.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `filter` | The session filter |
//! | `scan` | Iteration over the sessions that match a filter |
//! | `views` | Session list, show, summary and clear |
//! | `dry_run` | Dry run of a candidate policy |
//! | `used_addresses` | Addresses that sessions still use |
//! | `used_ids` | Name and timeout class IDs that sessions still use |
//! | `missing_routes` | Detection of replicas for which this node has no route |
//! | `unanswered` | Recent flows that got no reply |
//! | `verify` | Digests and fields for comparing replicas between nodes |

pub(super) mod dry_run;
pub(super) mod filter;
pub(super) mod missing_routes;
pub(super) mod scan;
mod unanswered;
mod used_addresses;
mod used_ids;
pub(super) mod verify;
pub(super) mod views;
