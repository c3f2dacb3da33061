//! The anti-replay window for message counters (WireGuard paper, section 5.4.6; RFC 6479).

const WORDS: usize = 32;
/// Maximum distance of an accepted counter behind the highest one. One word of the bitmap is always being
/// reused.
const BEHIND_MAX: u64 = (WORDS as u64 - 1) * 64;

/// A circular bitmap of the recently received counters.
#[derive(Default)]
pub(super) struct ReplayWindow {
    highest: u64,
    seen: [u64; WORDS],
}

impl ReplayWindow {
    /// Records the counter of an authenticated message. Returns false if it is a duplicate or is behind the
    /// window.
    #[inline]
    pub(super) fn admit(&mut self, counter: u64) -> bool {
        let place = |word: u64| (word % WORDS as u64) as usize;
        if counter > self.highest {
            let passed = (self.highest / 64 + 1..=counter / 64).take(WORDS);
            passed.for_each(|word| self.seen[place(word)] = 0);
            self.highest = counter;
        } else if self.highest - counter > BEHIND_MAX {
            return false;
        }
        let (word, bit) = (&mut self.seen[place(counter / 64)], 1 << (counter % 64));
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use std::collections::BTreeSet;

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 64, failure_persistence: None, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default()
        })]

        /// Fails if a counter is accepted twice, or if a late counter inside the window is rejected.
        #[test]
        fn it_answers_as_a_set_of_all_counters_does(steps in prop::collection::vec((-3_i64..=3, 0_u32..12), 1..600)) {
            let (mut window, mut all, mut counter) = (ReplayWindow::default(), BTreeSet::<u64>::new(), 0_u64);
            for (step, scale) in steps {
                counter = counter.saturating_add_signed(step << scale);
                let is_near = all.last().is_none_or(|highest| counter + BEHIND_MAX >= *highest);
                prop_assert_eq!(window.admit(counter), is_near && all.insert(counter), "{}", counter);
            }
        }
    }
}
