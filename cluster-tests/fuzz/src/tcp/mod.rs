//! Differential testing of TCP tracking against a model. Shared by the fuzz target and a workspace test.

#![allow(unreachable_pub, reason = "a module of two crates")]

pub mod drive;
pub mod model;
