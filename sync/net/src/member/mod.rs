//! One member as all of its tasks see it, and how it meets the others.
//!
//! | file | holds |
//! |---|---|
//! | `shared` | what the tasks share |
//! | `input` | what the Raft thread is given |
//! | `peers`, `peer` | the table of the other members; one of them, as it is dialled |
//! | `dial`, `greet`, `lobby` | hellos with members that this node dials, and with those that dial it; callers that have not said hello yet |
//! | `tls` | certificates in use |
//! | `request` | what daemons ask each other |
//! | `digest` | the digest of the state, for reports |
//! | `checks` | names and addresses that a node may have |
//! | `error`, `health`, `standing`, `options`, `counters` | what the node hears of its member, and what it sets |

pub(crate) mod checks;
pub(crate) mod counters;
pub(crate) mod dial;
pub(crate) mod digest;
pub(crate) mod error;
pub(crate) mod greet;
pub(crate) mod health;
pub(crate) mod input;
pub(crate) mod lobby;
pub(crate) mod options;
pub(crate) mod peer;
pub(crate) mod peers;
pub(crate) mod request;
pub(crate) mod shared;
pub(crate) mod standing;
pub(crate) mod tls;
