//! Answers to proposals by their ids, in a map whose copy is cheap, as that of a [`super::History`] is.

use super::ids::RequestId;
use super::outcome::Outcome;
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Ids are drawn at random, so each part has about as many answers as the others.
const PARTS: usize = 64;

/// Copies share its parts, and a change copies one of them. Its bytes are those of one plain map.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Answers {
    /// By the first bits of the id: one after the other they are in order.
    parts: [Arc<BTreeMap<RequestId, Outcome>>; PARTS],
}

fn part_of(id: &RequestId) -> usize {
    usize::from(id.0[0]) * PARTS / 256
}

impl Answers {
    pub(super) fn get(&self, id: &RequestId) -> Option<&Outcome> {
        self.parts[part_of(id)].get(id)
    }

    /// Returns the answer that the id had before.
    pub(super) fn insert(&mut self, id: RequestId, outcome: Outcome) -> Option<Outcome> {
        Arc::make_mut(&mut self.parts[part_of(&id)]).insert(id, outcome)
    }

    pub(super) fn remove(&mut self, id: &RequestId) {
        Arc::make_mut(&mut self.parts[part_of(id)]).remove(id);
    }
}

impl Default for Answers {
    fn default() -> Self {
        Answers { parts: std::array::from_fn(|_| Arc::default()) }
    }
}

impl Serialize for Answers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.parts.iter().map(|part| part.len()).sum()))?;
        let mut all = self.parts.iter().flat_map(|part| part.iter());
        all.try_for_each(|(id, outcome)| map.serialize_entry(id, outcome))?;
        map.end()
    }
}

impl<'de> Deserialize<'de> for Answers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut answers = Answers::default();
        for (id, outcome) in BTreeMap::deserialize(deserializer)? {
            answers.insert(id, outcome);
        }
        Ok(answers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec;

    /// Red when the parts are not in the order of their ids: a member of another release would have another digest.
    #[test]
    fn answers_have_the_bytes_of_one_map() {
        let (mut answers, mut plain) = (Answers::default(), BTreeMap::new());
        let id = |n: u32| RequestId(u128::from(n).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes());
        for number in 0..1_000 {
            let outcome = Outcome::Revision { number, unchanged: false };
            assert_eq!(
                answers.insert(id(number % 900), outcome.clone()),
                plain.insert(id(number % 900), outcome)
            );
            answers.remove(&id(number / 3));
            plain.remove(&id(number / 3));
        }
        assert!((0..1_000).all(|n| answers.get(&id(n)) == plain.get(&id(n))));
        let bytes = codec::encode(&plain);
        assert_eq!(codec::encode(&answers), bytes);
        assert_eq!(codec::decode::<Answers, { 1 << 20 }>(&bytes).unwrap(), answers);
    }
}
