//! Tracks the IDs of names and timeout classes that sessions use.

use strum::VariantArray;

/// The kind of policy object that a numeric ID in a session refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray)]
pub enum PolicyObjectIdKind {
    Zone,
    Rule,
    Application,
    TimeoutClass,
}

impl PolicyObjectIdKind {
    /// All kinds, in discriminant order.
    pub const ALL: [PolicyObjectIdKind; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();
}

/// A bitmap of used IDs for each kind.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UsedIds([Vec<u64>; PolicyObjectIdKind::ALL.len()]);

impl UsedIds {
    /// Marks an ID as used by a session.
    pub fn mark_used(&mut self, kind: PolicyObjectIdKind, id: u32) {
        let (words, word) = (&mut self.0[kind as usize], id as usize / 64);
        if words.len() <= word {
            words.resize(word + 1, 0);
        }
        words[word] |= 1 << (id % 64);
    }

    /// Returns true if the ID is marked as used.
    pub fn contains(&self, kind: PolicyObjectIdKind, id: u32) -> bool {
        self.0[kind as usize].get(id as usize / 64).is_some_and(|word| word & (1 << (id % 64)) != 0)
    }

    /// Merges in the IDs used by another shard of the session table.
    pub fn merge(&mut self, part: &UsedIds) {
        for (sum, part) in self.0.iter_mut().zip(&part.0) {
            sum.resize(sum.len().max(part.len()), 0);
            sum.iter_mut().zip(part).for_each(|(sum, part)| *sum |= part);
        }
    }
}
