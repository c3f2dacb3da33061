//! Checks TCP tracking against its model with a fixed number of seeded inputs. The `tcp_track` fuzz target
//! explores further.

#[path = "../../fuzz/src/tcp/mod.rs"]
mod tcp;

use crate::common::cluster::short_or_soak;
use tidegate_test_support::SeededRng;

/// Segments in each input.
const SEGMENTS_PER_INPUT: usize = 40;

/// Returns reproducible pseudorandom bytes.
fn random_bytes(seed: u64, length: usize) -> Vec<u8> {
    let mut rng = SeededRng::new(seed);
    (0..length).map(|_| rng.next_u64() as u8).collect()
}

/// Returns an input in which most segments continue where the previous one ended.
fn generate_input(seed: u64) -> Vec<u8> {
    let mut data = random_bytes(seed, 2 + SEGMENTS_PER_INPUT * 6);
    for (n, step) in data[2..].chunks_mut(6).enumerate() {
        // Number of segments out of eight that deviate from the expected sequence, on average.
        let deviations_per_eight = [0, 1, 3, 7][(seed % 4) as usize];
        if n < 3 {
            let handshake = [0, 3, 4][n];
            step.copy_from_slice(&[handshake, 0, 0, 0, 0, 0]);
        } else if u64::from(step[1]) % 8 >= deviations_per_eight {
            (step[1], step[2], step[3], step[4]) = (0, 0, 0, 0);
        }
    }
    if seed.is_multiple_of(5) {
        data[2..].rotate_left(18)
    };
    data
}

/// Fails if any transition of the tracker differs from the model in verdict, state, timeout, session end or
/// counter.
#[lab_test]
fn j4_j5_j6_j7_tcp_tracker_matches_model() {
    for seed in 0..short_or_soak(2_000, 10_000) as u64 {
        let data = generate_input(seed);
        let mut trace = Vec::new();
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            tcp::drive::run(&data, |line| trace.push(line));
        }));
        assert!(result.is_ok(), "input {seed}:\n{}", trace.join("\n"));
    }
}
