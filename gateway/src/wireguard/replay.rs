//! Which counters were seen (section 5.4.6, RFC 6479).

const WORDS: usize = 32;
/// How far a counter may lie behind the highest: one word is always being reused.
const BEHIND_MAX: u64 = (WORDS as u64 - 1) * 64;

/// The counters near the highest one.
#[derive(Default)]
pub(super) struct ReplayWindow {
    highest: u64,
    seen: [u64; WORDS],
}

impl ReplayWindow {
    /// Notes the counter of an authentic message; `false`: it was seen before, or is too old to tell.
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

        /// Red when a counter passes twice, or one that is merely late does not.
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
