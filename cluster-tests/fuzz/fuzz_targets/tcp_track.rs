//! Feeds TCP segments between two endpoints, in any order and with any timing, to an engine and to the TCP
//! tracking model, and checks that they agree on each segment. See `src/tcp/drive.rs` for the input format.
#![no_main]

#[path = "../src/tcp/mod.rs"]
mod tcp;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|data: &[u8]| tcp::drive::run(data, |_| ()));
