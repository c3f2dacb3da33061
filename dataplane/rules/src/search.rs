//! Cache-efficient search in sorted lists.
//!
//! A binary search of 200,000 values causes up to 18 consecutive cache misses and as many branch
//! mispredictions. A [`Tree`] whose nodes fill one cache line (four for IPv6 addresses) waits for memory at
//! most five times. The IPv4 address space is small enough for [`Blocks`], where two table lookups lead to
//! the few values near an address.

/// Number of values per tree node.
const WIDE: usize = 16;
/// IPv4 address lists with fewer values than this are binary-searched without the /16 and /24 tables.
const TABLES_MIN: usize = 256;
/// A /16 block with at least this many values gets its own second-level table, which takes 1 KiB.
const TABLE_MIN: u32 = 16;
/// Number of entries in a second-level table: one for each /24, plus an end marker.
const ENTRIES: usize = 257;

/// A search structure over a sorted list.
pub(crate) trait Search<T> {
    /// Builds the structure from values in ascending order.
    fn new(values: Vec<T>) -> Self;
    /// Returns the number of values that are less than or equal to `value`.
    fn at_or_below(&self, value: T) -> usize;
}

/// An integer type that can be used as a search key.
pub(crate) trait Number: Copy + Ord {
    /// The search structure for this type.
    type Search: Search<Self> + std::fmt::Debug;
    const MAX: Self;
    /// Returns `self + 1`, or `None` on overflow.
    fn next(self) -> Option<Self>;
}

macro_rules! number {
    ($($type:ty: $search:ty,)*) => {$(
        impl Number for $type {
            type Search = $search;
            const MAX: Self = <$type>::MAX;
            fn next(self) -> Option<Self> {
                self.checked_add(1)
            }
        }
    )*};
}
number!(u16: Tree<u16>, u32: Blocks, u128: Tree<u128>,);

/// A static search tree. Each level has the first value of every node in the level below, and the last level
/// is the list itself.
#[derive(Debug)]
pub(crate) struct Tree<T> {
    levels: Vec<Vec<[T; WIDE]>>,
    len: usize,
}

impl<T: Number> Search<T> for Tree<T> {
    fn new(values: Vec<T>) -> Self {
        let len = values.len();
        let mut levels = vec![nodes(values.into_iter())];
        while let Some(above) = levels.last().filter(|below| below.len() > 1) {
            levels.push(nodes(above.iter().map(|node| node[0])));
        }
        levels.reverse();
        Tree { levels, len }
    }

    #[inline]
    fn at_or_below(&self, value: T) -> usize {
        let mut found = 0;
        let mut node = 0;
        for level in &self.levels {
            // Padding in the parent node may look like an additional child.
            let Some(last) = level.len().checked_sub(1) else { return 0 };
            node = node.min(last);
            let below = level[node].iter().fold(0u32, |sum, v| sum + u32::from(*v <= value)) as usize;
            found = node * WIDE + below;
            node = found.saturating_sub(1);
        }
        // The last node is padded with the maximum value, which must not be counted.
        found.min(self.len)
    }
}

fn nodes<T: Number>(values: impl Iterator<Item = T>) -> Vec<[T; WIDE]> {
    let mut nodes: Vec<[T; WIDE]> = Vec::new();
    for (i, value) in values.enumerate() {
        if i % WIDE == 0 {
            nodes.push([T::MAX; WIDE]);
        }
        if let Some(node) = nodes.last_mut() {
            node[i % WIDE] = value;
        }
    }
    nodes
}

/// A two-level index of IPv4 addresses by /16 and /24.
#[derive(Debug)]
pub(crate) struct Blocks {
    values: Vec<u32>,
    /// For each /16, the number of values below it. Empty for a short list.
    blocks: Vec<Block>,
    /// For each /24 in a densely populated /16, the number of values below it.
    tables: Vec<[u32; ENTRIES]>,
}

#[derive(Clone, Copy, Debug)]
struct Block {
    below: u32,
    /// One plus the block's index in `tables`, or 0 if it has no table.
    table: u32,
}

impl Search<u32> for Blocks {
    fn new(values: Vec<u32>) -> Self {
        let mut search = Blocks { values, blocks: Vec::new(), tables: Vec::new() };
        if search.values.len() < TABLES_MIN {
            return search;
        }
        let below = |end: u64| search.values.partition_point(|v| u64::from(*v) < end) as u32;
        search.blocks = (0..=1u64 << 16).map(|b| Block { below: below(b << 16), table: 0 }).collect();
        for b in 0..1usize << 16 {
            if search.blocks[b + 1].below - search.blocks[b].below < TABLE_MIN {
                continue;
            }
            let mut table = [0; ENTRIES];
            for (t, entry) in table.iter_mut().enumerate() {
                *entry = below(((b << 16) + (t << 8)) as u64);
            }
            search.tables.push(table);
            search.blocks[b].table = search.tables.len() as u32;
        }
        search
    }

    #[inline]
    fn at_or_below(&self, value: u32) -> usize {
        let (low, high) = self.near(value);
        let (low, high) = (low as usize, high as usize);
        low + self.values[low..high].partition_point(|v| *v <= value)
    }
}

impl Blocks {
    /// Returns the index range in `values` that must be searched for `value`.
    #[inline]
    fn near(&self, value: u32) -> (u32, u32) {
        let b = (value >> 16) as usize;
        let Some([block, next]) = self.blocks.get(b..b + 2).and_then(<[Block]>::first_chunk) else {
            return (0, self.values.len() as u32);
        };
        match (block.table as usize).checked_sub(1) {
            None => (block.below, next.below),
            Some(table) => {
                let t = (value >> 8 & 0xff) as usize;
                (self.tables[table][t], self.tables[table][t + 1])
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check<T: Number + std::fmt::Debug>(values: &[T], around: impl Iterator<Item = T>) {
        let search = <T::Search as Search<T>>::new(values.to_vec());
        for value in around {
            let expected = values.partition_point(|v| *v <= value);
            assert_eq!(search.at_or_below(value), expected, "{value:?} among {}", values.len());
        }
    }

    /// Fails if the search enters the wrong node or table, or counts padding as values.
    #[test]
    fn every_value_and_its_neighbours_are_found() {
        for len in [0, 1, 2, 15, 16, 17, 255, 256, 257, 5000] {
            for step in [3, 200, 70_000] {
                for top in [0, u32::MAX - len * step] {
                    let values: Vec<u32> = (1..=len).map(|n| n * step + top).collect();
                    let near = values.iter().flat_map(|v| [v - 1, *v, v.saturating_add(1)]);
                    let around: Vec<u32> = near.chain([0, u32::MAX]).collect();
                    check(&values, around.iter().copied());
                    // Repeat the check at the top of the 128-bit range.
                    let shift = |v: u32| u128::MAX - u128::from(u32::MAX - v);
                    let wide: Vec<u128> = values.iter().map(|v| shift(*v)).collect();
                    check(&wide, around.iter().map(|v| shift(*v)).chain([0]));
                }
            }
        }
    }
}
