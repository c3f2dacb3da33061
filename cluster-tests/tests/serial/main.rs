//! Tests that need exclusive use of the machine. They run one at a time.
//!
//! | module | reason |
//! |---|---|
//! | `bench_closed_loop`, `bench_connections`, `bench_frames`, `raw_endpoints` | every frame must arrive, and an endpoint that waits for a CPU loses frames |
//! | `connections` | compares retransmissions with a separate run through the kernel |
//! | `drills`, `ecmp`, `several_pairs` | checks interruptions against the product's guarantees |
//! | `first_sync`, `flood`, `wireguard_flood` | sessions and handshakes must start at a given rate |
//! | `fragment_torture`, `table_full` | counts packets that are sent in bursts |
//! | `switchover` | a worker that waits for a CPU loses datagrams that the switchover itself would not |
//! | `million_sessions`, `no_false_alarm`, `simulation`, `tcp_model` | use all CPUs and would starve other tests |

#[macro_use]
extern crate tidegate_test_macros;

#[path = "../common/mod.rs"]
mod common;

mod connections;
mod drills;
mod ecmp;
mod first_sync;
mod flood;
mod no_false_alarm;
mod simulation;
mod switchover;
mod table_full;
mod tcp_model;
mod tunnel_path_mtu;
mod wireguard_flood;

mod slow {
    mod fragment_torture;
    mod million_sessions;
    mod several_pairs;
}

mod lab_itself {
    mod bench_closed_loop;
    mod bench_connections;
    mod bench_frames;
    mod raw_endpoints;
}
