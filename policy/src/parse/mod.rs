//! Parses the tables of a policy file, with one module for each table. [`crate::check()`] calls them in
//! dependency order. References such as J4, F2 and B8 in their comments name entries of
//! `docs/reference/session-behaviour.md`.

pub(crate) mod aging;
pub(crate) mod auth;
pub(crate) mod balance;
mod bandwidth;
pub(crate) mod destination_nat;
pub(crate) mod gateway;
pub(crate) mod groups;
pub(crate) mod inline_applications;
pub(crate) mod keys;
pub(crate) mod limits;
pub(crate) mod lists;
pub(crate) mod log;
pub(crate) mod nat;
pub(crate) mod nat64;
pub(crate) mod objects;
pub(crate) mod radius;
pub(crate) mod replication;
pub(crate) mod rules;
pub(crate) mod schedules;
pub(crate) mod services;
pub(crate) mod tcp;
pub(crate) mod timeouts;
pub(crate) mod uplinks;
mod virtual_macs;
pub(crate) mod virtual_services;
pub(crate) mod wireguard;
