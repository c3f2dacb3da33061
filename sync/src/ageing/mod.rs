//! Cluster-wide session table occupancy and the decision to age sessions aggressively.

pub mod epoch;
pub mod occupancy;
