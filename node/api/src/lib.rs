//! The JSON that daemon and command line exchange: snake_case, units in names, additive changes only.
//!
//! `-o json` prints these values as they are, so they are the interface for scripts too. Beside them stands what both ends
//! share:
//!
//! | file | holds |
//! |---|---|
//! | [`question`] | what can be asked: path, request, answer, and who may ask |
//! | [`client`], [`serve`] | the two ends of a connection, over the control socket or the metrics address |
//! | [`exit`] | exit codes |
//! | [`files`] | the text of a file |
//! | [`moment`], [`markup`] | times as they are shown, and text in pages |
#![forbid(unsafe_code)]
// The clock is an argument in the pure crates; this belongs to the shell that reads it.
#![allow(clippy::disallowed_methods)]

mod ageing;
mod capture;
pub mod client;
mod cluster;
mod drill;
mod dropped;
mod events;
pub mod exit;
mod explain;
mod fault;
pub mod files;
mod gateway;
mod groups;
mod hosts;
mod impact;
mod lists;
mod load;
pub mod markup;
pub mod moment;
mod neighbours;
mod operator;
mod plural;
mod policy;
mod probe;
pub mod question;
mod readers;
mod readiness;
mod rule_use;
pub mod serve;
mod session;
mod status;
mod sync;
mod watch;
mod words;

pub use ageing::*;
pub use capture::*;
pub use cluster::*;
pub use drill::*;
pub use dropped::*;
pub use events::*;
pub use explain::*;
pub use fault::*;
pub use gateway::*;
pub use groups::*;
pub use hosts::*;
pub use impact::*;
pub use lists::*;
pub use load::*;
pub use neighbours::*;
pub use operator::Operator;
pub use plural::counted;
pub use policy::*;
pub use probe::*;
pub use readers::Readers;
pub use readiness::*;
pub use rule_use::*;
pub use session::*;
pub use status::*;
pub use sync::*;
pub use watch::*;
pub use words::*;

use crate::exit::Exit;
use serde::{Deserialize, Serialize};
use tidegate_policy::diagnostic::Diagnostic;

/// Why a request failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ErrorBody {
    /// How the verb ends.
    pub exit: Exit,
    /// What happened and what to do.
    pub message: String,
    /// Findings in a file, when that is what is wrong.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub diagnostics: Vec<Diagnostic>,
}

/// `tidegate version`, and part of the status.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Version {
    /// Release.
    pub version: String,
}

impl Version {
    /// This program's.
    pub fn current() -> Self {
        Version { version: env!("CARGO_PKG_VERSION").to_owned() }
    }
}

/// A lock whose holder panicked is still a lock: what it guards is whole after each statement.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
