//! Tests that need the machine for themselves: one at a time, with nothing beside them.
//!
//! | file | why |
//! |---|---|
//! | `bench_frames`, `raw_ends` | what they send must all arrive, and an end that waits for the processor loses some |
//! | `connections` | compares retransmissions with those through the kernel, at another time |
//! | `drills` | judges pauses by what the product promises |
//! | `first_sync`, `flood`, `wireguard_flood` | sessions and handshakes must begin at a certain rate |
//! | `fragment_torture`, `table_full` | counts packets sent at once |
//! | `switchover` | a worker that is kept from the processor loses datagrams that the move would not |
//! | `million`, `no_false_alarm`, `simulation`, `tcp_model` | take all processors for as long as they run, and others would wait |

#[macro_use]
extern crate tidegate_test_macros;

#[path = "../common/mod.rs"]
mod common;

mod bench_frames;
mod connections;
mod drills;
mod first_sync;
mod flood;
mod fragment_torture;
mod million;
mod no_false_alarm;
mod raw_ends;
mod simulation;
mod switchover;
mod table_full;
mod tcp_model;
mod wireguard_flood;
