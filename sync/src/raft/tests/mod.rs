//! Tests that run several Raft members in one process.

mod behind;
mod formats;
mod hostile;
mod membership;
mod stores;
mod turns;
mod world;
