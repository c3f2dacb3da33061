//! Black-box tests with real traffic in network namespaces. They form one binary, because each test binary
//! links the entire lab.

#[macro_use]
extern crate tidegate_test_macros;

#[path = "../common/mod.rs"]
mod common;

mod ageing;
mod asymmetric_routing;
mod capture;
mod cluster_atomic;
mod cluster_commit_confirm;
mod cluster_disk;
mod cluster_formation;
mod cluster_identity;
mod cluster_limits;
mod cluster_policy;
mod cluster_quorum;
mod cluster_store;
mod demo;
mod diagnostics;
mod fail_closed;
mod fastpath;
mod flaps;
mod forged_segments;
mod fragments;
mod ftp;
mod ha_commands;
mod ha_pair;
mod icmp;
mod icmp_errors;
mod idle_timeouts;
mod ipfix;
mod lab_chaos;
mod lab_itself;
mod lab_routing;
mod lifecycle;
mod lists;
mod logs;
mod metrics;
mod missing_resources;
mod multicast;
mod nat;
mod next_hops;
mod not_forwarding;
mod occupancy;
mod overload;
mod policy;
mod ports;
mod probe;
mod queues;
mod readiness;
mod reload;
mod repl_close;
mod repl_forging;
mod repl_links;
mod repl_members;
mod repl_park;
mod repl_takeover;
mod repl_timeouts;
mod routers;
mod routes;
mod services;
mod session_ttl;
mod sessions;
mod status_page;
mod tcp_resets;
mod tcp_tracking;
mod tunnel_gateway;
mod tunnel_logins;
mod tunnel_networks;
mod tunnel_soak;
mod upgrade;
mod vlans;
mod wireguard;
mod wireguard_guards;
mod wireguard_takeover;
