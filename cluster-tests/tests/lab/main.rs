//! Black-box tests with real traffic in network namespaces. They form one binary, because each test binary
//! links the entire lab.

#[macro_use]
extern crate tidegate_test_macros;

#[path = "../common/mod.rs"]
mod common;

mod ageing_rows;
mod capture;
mod cluster_atomic;
mod cluster_disk;
mod cluster_forming;
mod cluster_identity;
mod cluster_lease;
mod cluster_limits;
mod cluster_policy;
mod cluster_quorum;
mod cluster_store;
mod demo;
mod ends_told;
mod express_lane;
mod fail_closed;
mod flaps;
mod forged_segments;
mod fragments;
mod ftp;
mod ha_pair;
mod ha_verbs;
mod icmp;
mod icmp_rows;
mod idle_timeouts;
mod ipfix;
mod lab_itself;
mod lab_luck;
mod lab_roads;
mod lifecycle;
mod lists;
mod logs;
mod metrics;
mod multicast;
mod nat;
mod next_hops;
mod not_forwarding;
mod occupancy;
mod page;
mod policy;
mod ports;
mod probe;
mod queues;
mod readiness;
mod reload;
mod repl_ages;
mod repl_close;
mod repl_forging;
mod repl_links;
mod repl_members;
mod repl_park;
mod repl_takeover;
mod routers;
mod routes;
mod services;
mod session_rows;
mod surroundings;
mod tcp_rows;
mod ttl_rows;
mod tunnel_gateway;
mod tunnel_logins;
mod tunnel_networks;
mod tunnel_soak;
mod two_ways;
mod upgrade;
mod vlans;
mod why;
mod wireguard;
mod wireguard_guards;
mod wireguard_takeover;
