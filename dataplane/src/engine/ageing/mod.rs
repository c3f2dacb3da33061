//! State of session ageing: the pace of the sweep, and the flows that expired without a reply.
//!
//! Each call of the sweep runs [`SweepCursor::take_elapsed_ms`] and [`SweepCursor::take_scan_budget`], scans from
//! [`SweepCursor::next_slot`], and ends with [`SweepCursor::advance_to`]. Call
//! [`UnansweredFlows::record_if_unanswered`] before removing a session that has aged out.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `reset_queue` | TCP resets for the endpoints of ended sessions |
//! | `sweep_cursor` | Position and rate limits of the sweep |
//! | `unanswered` | Recent flows that got no reply |

mod reset_queue;
mod sweep_cursor;
mod unanswered;

pub(in crate::engine) use reset_queue::{QueuedReset, ResetQueue, ResetStep, RoutedReset, SessionResets};
pub(in crate::engine) use sweep_cursor::SweepCursor;
pub(in crate::engine) use unanswered::UnansweredFlows;

pub use unanswered::UnansweredFlow;
