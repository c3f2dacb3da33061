//! Drills inject a fault into a running cluster and check that the cluster survives it. This module plans, runs
//! and evaluates them.
//!
//! | Module | Contents |
//! |---|---|
//! | `catalogue` | Descriptions of all drills, and the permissions that they need |
//! | `cluster_state` | The status of all members at one moment |
//! | `plan` | Builds the steps from a drill name and a snapshot |
//! | `flood` | Preconditions and checks of the drills that fill a session table |
//! | `run` | Executes the steps, on the member that coordinates the drill |
//! | `evaluate` | Evaluates the measurements and produces the verdict |

pub(crate) mod catalogue;
pub(crate) mod cluster_state;
pub(crate) mod evaluate;
pub(crate) mod flood;
pub(crate) mod plan;
pub(crate) mod run;
