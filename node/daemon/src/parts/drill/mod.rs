//! Drills: what each one does to a cluster, and what should come of it. Pure: `control/drills` conducts them.
//!
//! | file | holds |
//! |---|---|
//! | `catalogue` | every drill in words, and what it needs of nodes |
//! | `scene` | the cluster as a drill finds it |
//! | `plan` | from a drill's name and a scene to steps |
//! | `judge` | from what was measured to a verdict |

pub(crate) mod catalogue;
pub(crate) mod flood;
pub(crate) mod judge;
pub(crate) mod keep;
pub(crate) mod plan;
pub(crate) mod running;
pub(crate) mod scene;
