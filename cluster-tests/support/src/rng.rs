//! A seeded pseudorandom number generator.

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};

/// A generator whose outputs depend only on the seed and the number of earlier outputs, so that a recorded seed repeats
/// its run on every machine.
#[derive(Clone, Debug)]
pub struct SeededRng(SplitMix64);

impl SeededRng {
    pub fn new(seed: u64) -> SeededRng {
        SeededRng(SplitMix64::seed_from_u64(seed))
    }

    #[inline]
    pub fn next_u64(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..end`, or 0 if the range is empty.
    #[inline]
    pub fn below<T: TryInto<u64> + TryFrom<u64>>(&mut self, end: T) -> T {
        let number = self.next_u64() % end.try_into().unwrap_or(0).max(1);
        T::try_from(number).ok().expect("the number is below a value of its type")
    }

    /// Returns a number in `low..high`, or `low` if the range is empty.
    #[inline]
    pub fn range(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low)
    }

    pub fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    #[inline]
    pub fn chance_per_mille(&mut self, per_mille: u64) -> bool {
        self.below(1_000_u64) < per_mille
    }

    /// Returns true with a probability of `percent`: never at 0, and always at 100.
    pub fn chance_percent(&mut self, percent: f64) -> bool {
        percent > 0.0 && (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64 * 100.0 < percent
    }

    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> Option<&'a T> {
        items.get(self.below(items.len()))
    }

    /// Like [`SeededRng::pick`], for items that are not empty.
    pub fn choose<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.next_u64() as u8)
    }
}
