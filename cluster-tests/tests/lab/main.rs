//! Black-box tests with real traffic in network namespaces. They form one binary, because each test binary
//! links the entire lab. The name of a module decides which make target runs its tests
//! (`docs/internals/testing.md#where-a-test-belongs`).

#[macro_use]
extern crate tidegate_test_macros;

#[path = "../common/mod.rs"]
mod common;

mod ageing;
mod automation;
mod balance;
mod bandwidth_accuracy;
mod blocks;
mod capture;
mod cluster_addresses;
mod cluster_atomic;
mod cluster_disk;
mod cluster_formation;
mod cluster_identity;
mod cluster_limits;
mod cluster_policy;
mod cluster_quorum;
mod cluster_revert;
mod cluster_store;
mod demo;
mod diagnostics;
mod explain_candidate;
mod fail_closed;
mod fastpath;
mod first_run;
mod flaps;
mod forged_segments;
mod forged_sources;
mod fragments;
mod ftp;
mod ha_commands;
mod ha_pair;
mod ha_pair_recipes;
mod health;
mod host_names;
mod icmp;
mod icmp_errors;
mod idle_connections;
mod idle_displacement;
mod idle_timeouts;
mod import_differential;
mod import_nft_script;
mod ipfix;
mod jumbo;
mod lab_route_failover;
mod lab_uplink_manual;
mod lab_uplinks;
mod lasting_denials;
mod lifecycle;
mod lists;
mod logs;
mod metrics;
mod missed_changes;
mod missing_resources;
mod multicast;
mod namespaces;
mod nat;
mod nat64_escape;
mod next_hops;
mod node_access;
mod node_life;
mod not_forwarding;
mod occupancy;
mod openapi;
mod operation;
mod overload;
mod policy;
mod ports;
mod probe;
mod queues;
mod readiness;
mod released_data;
mod reload;
mod repl_close;
mod repl_forging;
mod repl_links;
mod repl_lossy_path;
mod repl_members;
mod repl_park;
mod repl_restart;
mod repl_takeover;
mod repl_timeouts;
mod restore;
mod routers;
mod routes;
mod schedules;
mod services;
mod session_ttl;
mod sessions;
mod silent_ports;
mod skipped_release;
mod status_page;
mod tc_mode;
mod tcp_resets;
mod tcp_tracking;
mod tunnel_gateway;
mod tunnel_logins;
mod tunnel_networks;
mod tunnel_soak;
mod upgrade;
mod upgrade_examples;
mod upgrade_services;
mod virtual_mac;
mod vlans;
mod wireguard;
mod wireguard_deployments;
mod wireguard_guards;
mod wireguard_manual;
mod wireguard_narrow_path;
mod wireguard_node;
mod wireguard_peers;
mod wireguard_policy;
mod wireguard_takeover;

mod smoke {
    mod cluster_commit_confirm;
}

mod both_hooks {
    mod asymmetric_routing;
    pub(crate) mod bandwidth;
    mod nat64;
    mod overlay;
    mod path_mtu;
    mod public_port_user;
    pub(crate) mod translated_offload;
}

mod lab_itself {
    mod basics;
    mod chaos;
    mod routing;
}
