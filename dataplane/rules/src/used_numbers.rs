//! Tracks the IDs of names and timeout classes that sessions use.

/// The kind of policy object that a numeric ID in a session refers to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NumberKind {
    Zone,
    Rule,
    Application,
    /// A timeout class.
    Class,
}

impl NumberKind {
    /// All kinds, in discriminant order.
    pub const ALL: [NumberKind; 4] =
        [NumberKind::Zone, NumberKind::Rule, NumberKind::Application, NumberKind::Class];
}

/// A bitmap of used IDs for each kind.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UsedNumbers([Vec<u64>; NumberKind::ALL.len()]);

impl UsedNumbers {
    /// Marks an ID as used by a session.
    pub fn note(&mut self, kind: NumberKind, number: u32) {
        let (words, word) = (&mut self.0[kind as usize], number as usize / 64);
        if words.len() <= word {
            words.resize(word + 1, 0);
        }
        words[word] |= 1 << (number % 64);
    }

    /// Returns true if the ID is marked as used.
    pub fn has(&self, kind: NumberKind, number: u32) -> bool {
        self.0[kind as usize].get(number as usize / 64).is_some_and(|word| word & (1 << (number % 64)) != 0)
    }

    /// Merges in the IDs used by another shard of the session table.
    pub fn add(&mut self, part: &UsedNumbers) {
        for (sum, part) in self.0.iter_mut().zip(&part.0) {
            sum.resize(sum.len().max(part.len()), 0);
            sum.iter_mut().zip(part).for_each(|(sum, part)| *sum |= part);
        }
    }
}
