//! The SplitMix64 mixer (Steele, Lea and Flood 2014). It is not a cryptographic hash.
//!
//! Nodes compare values that are derived from it, such as session owners and verification digests, so its
//! results must be the same on every node and in every version.

use crate::addr::Addr;

/// The amount by which the state of a SplitMix64 generator advances for each output.
pub const GOLDEN_GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// Diffuses each input bit over the entire output. Maps 0 to 0.
#[inline]
pub const fn finalize(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Returns the next output of a generator in state `state`: adds [`GOLDEN_GAMMA`], then finalizes the sum.
#[inline]
pub const fn next_output(state: u64) -> u64 {
    finalize(state.wrapping_add(GOLDEN_GAMMA))
}

/// Reduces an address to 64 bits. Different IPv4 addresses give different results.
#[inline]
pub const fn fold_address(address: Addr) -> u64 {
    ((address.0 >> 64) as u64).wrapping_mul(GOLDEN_GAMMA) ^ address.0 as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_match_reference_implementation() {
        // Fails if a constant or a shift changes. These are the first three outputs for seed 0.
        let mut state = 0;
        for expected in [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4, 0x06c4_5d18_8009_454f] {
            assert_eq!(next_output(state), expected);
            state = state.wrapping_add(GOLDEN_GAMMA);
            assert_eq!(finalize(state), expected);
        }
    }
}
