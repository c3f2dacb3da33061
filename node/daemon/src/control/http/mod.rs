//! HTTP support that all handlers share.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `socket` | Creating and locking the control socket's file |
//! | `dispatch` | Routing requests to typed handler functions |
//! | `error` | API errors, with their HTTP status and CLI exit code |
//! | `json_lines` | Streamed responses with one JSON object per line |
//! | `relay` | Merging the streams of all nodes into one response |

pub(super) mod dispatch;
pub(super) mod error;
pub(super) mod json_lines;
pub(super) mod relay;
pub(super) mod socket;
mod unknown_fields;
