//! The daemon behind `tidegate run`. The entry point is [`run`].
//!
//! Startup handles these in order: configuration, capabilities, turning kernel forwarding off, the control
//! socket lock, cluster membership or the policy file, workers, the kernel mirror, interfaces and the control
//! server. A step that fails aborts startup with a message that says what to do.
//!
//! On SIGTERM or SIGINT, the control server stops accepting requests, redundancy groups are handed over, the
//! latest session updates are sent to peers, and Raft leadership is transferred. Then the workers stop, the
//! socket file is removed, and the process exits with code 0. The XDP programs stay attached, so nothing is
//! forwarded between two runs.
//!
//! | Module | Contents |
//! |---|---|
//! | `process` | Startup and shutdown, health checks, systemd and logging |
//! | `core` | State that all components share, such as the workers, the address lists and the event journal |
//! | `node` | The struct that combines the core and all components |
//! | `policy` | Loading and compiling policies, and commit-confirm on a standalone node |
//! | `ports` | Opens and closes the forwarding interfaces |
//! | `cluster` | Creating and joining a cluster, and activating its committed policy |
//! | `member_client` | Requests to the daemons of other cluster members |
//! | `replication` | Session replication and heartbeats |
//! | `redundancy` | Redundancy groups: health, election of the active node, and draining |
//! | `uplinks` | Probes the uplinks and maintains their default routes |
//! | `neighbours` | Shares ARP and NDP entries between nodes |
//! | `readiness` | Checks whether this node could take over from another |
//! | `health` | Collects the node's conditions, and advertises them to its peers |
//! | `ageing` | Session table occupancy and aggressive ageing |
//! | `syn_cookie` | The secret for the cookies of SYN challenges |
//! | `lists` | Distributes changes to address lists and blocked addresses |
//! | `schedules` | Compares the members' clocks, and records when scheduled rules switch |
//! | `services` | The nftables rules that restrict access to the node itself |
//! | `gateway` | The VPN gateway (CONNECT-IP and WireGuard) |
//! | `faults`, `drill_state` | The fault that is injected into this node, the drill that it coordinates, and earlier reports |
//! | `telemetry` | Flow logs, rule hit counts, load history and the daemon's log output |
//! | `report` | Status, metrics and the status page |
//! | `commands` | The commands of operators and other members |
//! | `explain` | Tracing why a flow is forwarded or dropped |
//! | `drills` | Planning, running and evaluating failure drills |
//! | `control` | Serves the API |
//! | `fake` | A node without network interfaces, for tests |
//!
//! The pure crates contain the logic, and this crate connects them to the system. Clocks and randomness are
//! read here and passed down as arguments.
#![forbid(unsafe_code)]
// The pure crates take the time as an argument. This crate reads the clock for them.
#![allow(clippy::disallowed_methods)]

mod ageing;
mod cluster;
mod commands;
mod control;
mod core;
mod drill_state;
mod drills;
mod explain;
#[cfg(test)]
mod fake;
mod faults;
mod gateway;
mod health;
mod lists;
mod member_client;
mod neighbours;
mod node;
mod policy;
mod ports;
mod process;
mod readiness;
mod redundancy;
mod replication;
mod report;
mod schedules;
mod services;
mod syn_cookie;
mod telemetry;
mod uplinks;

pub use faults::pause_parent;
pub use process::start::{predict_startup, run, run_with_test_routes};
