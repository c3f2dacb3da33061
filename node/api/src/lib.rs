//! The JSON API between the daemon and the CLI. Keys are in snake_case and include their unit, and all
//! changes must be additive.
//!
//! `-o json` prints these types unchanged, so they are also the interface for scripts. To call the API, pick
//! an endpoint from [`request`] and pass it to a [`client::ControlClient`]. The daemon serves its router
//! with [`serve::serve`].
//!
//! The crate also holds code that client and server share:
//!
//! | Module | Contents |
//! |---|---|
//! | [`request`] | API endpoints: path, request type, response type and permitted callers |
//! | [`client`], [`serve`] | HTTP client and server, for the control socket or the metrics address |
//! | [`openapi`] | The OpenAPI description of the operator endpoints |
//! | [`exit`] | Exit codes |
//! | [`files`] | Reading text files |
//! | [`session_row`], [`value_text`] | The rows of `session list`, and the text of durations, endpoints and sizes |
//! | [`timestamp`], [`markup`] | Timestamp formatting, and escaping of text for HTML and XML |
#![forbid(unsafe_code)]
// The crates without I/O must take the current time as an argument, and a lint enforces that. This crate is
// part of the I/O layer, which may read the clock.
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
mod limit_episodes;
mod list_entry;
mod lists;
mod load;
pub mod markup;
mod namespaces;
mod neighbours;
pub mod openapi;
mod operator;
mod plural;
mod policy;
mod policy_backup;
mod probe;
mod readers;
mod readiness;
pub mod request;
mod rule_usage;
pub mod serve;
mod session;
pub mod session_row;
mod status;
mod string_enums;
mod sync;
pub mod timestamp;
mod uplinks;
pub mod value_text;
mod wall_clock;
mod watch;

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
pub use limit_episodes::*;
pub use list_entry::*;
pub use lists::*;
pub use load::*;
pub use namespaces::*;
pub use neighbours::*;
pub use operator::Operator;
pub use plural::format_count;
pub use policy::*;
pub use policy_backup::*;
pub use probe::*;
pub use readers::ReadOnlyUnixGroup;
pub use readiness::*;
pub use rule_usage::*;
pub use session::*;
pub use status::*;
pub use string_enums::*;
pub use sync::*;
pub use uplinks::*;
pub use wall_clock::*;
pub use watch::*;

use crate::exit::Exit;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tidegate_policy::diagnostic::Diagnostic;

/// Response body of a failed request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct ErrorBody {
    /// Exit code for the CLI.
    #[serde(rename = "exit")]
    pub exit_code: Exit,
    /// Describes the error and what to do about it.
    pub message: String,
    /// Diagnostics, if the request failed because a file is invalid.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub diagnostics: Vec<Diagnostic>,
}

/// Response of `tidegate version`, and part of the status.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Version {
    pub version: String,
}

impl Version {
    /// Returns the version of this program.
    pub fn current() -> Self {
        Version { version: env!("CARGO_PKG_VERSION").to_owned() }
    }
}
