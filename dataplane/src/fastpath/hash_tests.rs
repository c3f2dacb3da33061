//! Tests the hash of the index with the regular addresses and ports of real traffic.

use super::*;
use crate::addr::{Addr, Tuple};
use crate::splitmix;
use std::collections::BTreeSet;
use std::net::IpAddr;

const FLOWS: u16 = 4_096;

/// Returns the host numbers and the ports of the nth flow.
type Pattern = fn(u16) -> ([u16; 2], [u16; 2]);

const PATTERNS: [(&str, Pattern); 8] = [
    ("one server port", |n| ([1, 1], [32_768 + n, 443])),
    ("both ports count upwards", |n| ([1, 1], [20_000 + 2 * n, 16_384 + 2 * n])),
    ("the ports count towards each other", |n| ([1, 1], [20_000 + n, 40_000 - n])),
    ("equal ports", |n| ([1, 1], [20_000 + n, 20_000 + n])),
    ("a grid of ports", |n| ([1, 1], [1_024 + n / 64, 1_024 + n % 64])),
    ("both addresses count upwards", |n| ([n, n], [5_060, 5_060])),
    ("a grid of addresses", |n| ([n / 64, n % 64], [4_789, 4_789])),
    ("a port for each address", |n| ([n, 1], [10_000 + n, 53])),
];

fn address(is_v4: bool, network: u8, host: u16) -> Addr {
    let [high, low] = host.to_be_bytes();
    match is_v4 {
        true => IpAddr::from([10, network, high, low]).into(),
        false => IpAddr::from([0x2001, 0xdb8, network.into(), 0, 0, 0, 0, host]).into(),
    }
}

/// Fails if flows share a hash, since the fast path tries only the first match, or if they crowd into few buckets.
#[test]
fn structured_flows_have_distinct_hashes() {
    for (seed, is_v4) in (0..8).flat_map(|seed| [(seed, true), (seed, false)]) {
        for (name, pattern) in PATTERNS {
            let hash_key = [2 * seed, 2 * seed + 1].map(splitmix::next_output);
            let memory = FastPathMemory { hash_key, ..FastPathMemory::for_test(2 * usize::from(FLOWS)) };
            let mut hashes = BTreeSet::new();
            let reachable = (0..FLOWS).filter(|n| {
                let ([client, server], [src_port, dst_port]) = pattern(*n);
                let (src, dst) = (address(is_v4, 1, client), address(is_v4, 2, server));
                let tuple = Tuple { src, dst, src_port, dst_port, protocol: 17 };
                hashes.insert(memory.hash(&(&tuple).into()))
                    && memory.add_to_index(&FastPathFlow::new(&[tuple; 2]), (*n).into())
            });
            let count = reachable.count();
            assert!(count >= usize::from(FLOWS) - 4, "{name}, seed {seed}: {count} of {FLOWS} flows");
        }
    }
}
