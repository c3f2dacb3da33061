//! Parses and validates policy files.
//!
//! A policy is a single TOML file, often edited by hand. Call [`check()`] to turn the text into a
//! [`PolicyFile`](tidegate_rules::PolicyFile). It reports all errors in one pass, and later stages do not
//! validate the policy again.
//!
//! `docs/reference/policy.md` describes every key, and `deploy/examples/policy.toml` is a starting point.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`text`], [`location`], [`toml_repair`] | Text decoding, source positions, TOML syntax errors |
//! | `check` | Runs all parsers and checks, and builds the report |
//! | [`keys`] | Types, defaults and descriptions of keys, and JSON Schemas |
//! | [`reader`], `fields`, [`units`], [`times`] | Tables and keys; protocols, ports and prefixes; values with units; days and times |
//! | [`diagnostic`], [`report`], [`suggest`] | Diagnostic format, diagnostic collection, spelling suggestions |
//! | `time_zones` | Advice on the names of time zones |
//! | `credentials`, `revocation` | Certificates and password hashes, certificate revocation lists |
//! | `prefix_index` | Overlap and containment queries on IPv4 prefixes |
//! | `parse` | One module for each policy table |
//! | `shadow`, `warnings`, `nat64_rules`, `nat64_escape` | Rules that never match, overlaps, unused names, widened rules |
//! | [`secrets`] | Redaction of passwords and keys |
//! | `port_references` | Group interfaces and peer prefixes, which only the nodes can validate |
//! | [`peer_tables`] | WireGuard peers that a new policy would remove, and carrying them over |
//! | [`peer_records`] | Which peers came from a file, and which keys were revoked |
//! | [`origin`], [`lost_update`] | The revision that a file was exported from, and the later changes that it lacks |
//! | [`restore`] | The order in which a policy and its address lists are restored |
//!
//! This crate must not perform I/O.
#![forbid(unsafe_code)]

mod check;
mod credentials;
pub mod diagnostic;
mod fields;
pub mod keys;
mod limit_warnings;
pub mod location;
pub mod lost_update;
mod nat64_escape;
mod nat64_rules;
pub mod origin;
mod parse;
mod peer_range;
pub mod peer_records;
pub mod peer_tables;
mod port_references;
mod prefix_index;
pub mod reader;
pub mod report;
pub mod restore;
mod revocation;
pub mod secrets;
mod shadow;
pub mod suggest;
#[cfg(test)]
mod tests;
pub mod text;
mod time_zones;
pub mod times;
pub mod toml_repair;
pub mod units;
mod warnings;

pub use check::{
    CheckReport, FILE_BYTES_MAX, check, check_at_time, check_committed_policy, check_first_policy,
    check_stored_policy,
};
pub use credentials::certificate_expiry_unix_s;
pub use diagnostic::{Diagnostic, Severity};
pub use fields::{looks_like_address, parse_prefix};
pub use parse::keys::POLICY_KEYS;
pub use parse::objects::{ADDRESS_SETS_MAX, APPLICATIONS_MAX, PREFIXES_PER_POLICY_MAX, ZONES_MAX};
pub use parse::rules::RULES_MAX;
pub use parse::services::{is_vpn_zone, zones_without_services};
pub use peer_range::wireguard_peer_range;
pub use report::DIAGNOSTICS_PER_SEVERITY_MAX;
pub use revocation::{certificate_id, crl_warning};
