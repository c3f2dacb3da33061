//! Logic of the VPN gateways: admission of clients, reconnects without credentials, address assignment, and
//! the state that is replicated for a failover.
//!
//! The crate uses no sockets, clocks, files or random number generators. The caller passes in the time
//! (`now`) and random seeds. Start at [`federations::FederationTable`] for the HTTP/3 tunnel gateway, and at
//! [`wireguard`] for WireGuard.
//!
//! | Module | Contents |
//! |---|---|
//! | [`federations`] | The table of federations (shared logins): admission, expiry and replication |
//! | [`federation`], [`lifecycle`] | A single federation and its state machine (B4 to B6) |
//! | [`token`] | Reconnect seeds and the tokens that apps derive from them (B7) |
//! | [`record`] | Replication records of federations, and their merge rules (B8) |
//! | [`capsule`], [`datagram`] | Tunnel control messages; IP and UDP headers |
//! | [`radius`] | RADIUS requests and responses |
//! | [`login`] | The credentials of a login, and their revalidation against the policy |
//! | [`wireguard`] | The gateway for standard WireGuard peers |
//! | [`narrow_path`] | Path MTU, fragmentation and reassembly of WireGuard datagrams |
//! | [`too_big`], [`drops`] | Fragmentation and ICMP errors; drop reasons |
//! | `pool`, [`gauge`] | Client address allocation; counters |
#![forbid(unsafe_code)]

pub mod capsule;
pub mod datagram;
pub mod drops;
pub mod federation;
pub mod federations;
pub mod gauge;
pub mod lifecycle;
pub mod login;
pub mod narrow_path;
mod pool;
pub mod radius;
pub mod record;
#[cfg(test)]
mod snapshots;
pub mod token;
pub mod too_big;
pub mod wireguard;
