//! The policy language: the text of a policy file, everything that is wrong with it, and what other firewalls say for it.
//!
//! Why it exists: an operator writes one TOML file, often by hand and in a hurry. [`check()`] turns the text into a
//! [`PolicyFile`](tidegate_rules::PolicyFile) and says everything that is wrong with it in one go, so nothing behind it checks
//! again. [`import`] makes such a text of another firewall's configuration.
//!
//! `docs/reference/policy.md` describes every key of the file; `deploy/examples/policy.toml` is one to start from.
//!
//! | room | holds |
//! |---|---|
//! | [`text`], [`place`], [`toml_repair`] | files that people save: their text, places in it, mistakes in TOML |
//! | `reader`, `fields`, `report`, `suggest` | tables and their keys, values, findings, likely names |
//! | `read_*` | a table of the policy each |
//! | `shadow`, `warnings` | rules that never match, overlaps, names that nothing uses |
//! | [`hidden`] | passwords and keys that are not shown |
//! | `port_uses` | ports that groups name, and prefixes of peers: whether they fit is known on the nodes |
//! | [`origin`] | which revision an exported file comes from |
//! | [`import`] | Junos, FortiOS, nftables and iptables |
//!
//! It must not do I/O.
#![forbid(unsafe_code)]

mod check;
mod credentials;
pub mod diagnostic;
mod fields;
pub mod hidden;
pub mod import;
mod nets;
pub mod origin;
pub mod place;
mod port_uses;
mod read_aging;
mod read_auth;
mod read_destination_nat;
mod read_gateway;
mod read_groups;
mod read_lists;
mod read_log;
mod read_nat;
mod read_objects;
mod read_radius;
mod read_replication;
mod read_rules;
mod read_services;
mod read_tcp;
mod read_timeouts;
mod read_wireguard;
pub mod reader;
pub mod report;
mod revocation;
mod shadow;
pub mod suggest;
#[cfg(test)]
mod tests;
pub mod text;
pub mod toml_repair;
pub mod units;
mod warnings;

pub use check::{CheckReport, FILE_BYTES_MAX, check, check_agreed, check_at};
pub use credentials::until_unix_s;
pub use diagnostic::{Diagnostic, Severity};
pub use port_uses::{PortUse, peer_prefixes, port_uses};
pub use report::DIAGNOSTICS_MAX;
pub use revocation::{certificate_id, list_warning};
