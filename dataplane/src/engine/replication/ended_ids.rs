//! A compact record of sessions that have ended for good and whose tombstones have been overwritten.

use crate::session::record::SessionId;

/// Number of IDs in a bucket, which is one cache line.
const IDS_PER_BUCKET: usize = 8;
const MIN_IDS: usize = 1 << 16;

/// A bounded set of session IDs, stored as 64-bit hashes. A full bucket forgets its oldest ID.
pub(super) struct EndedIds {
    /// The hashes in each bucket, newest first. The operating system provides the pages on first use.
    hashes: Box<[u64]>,
    /// The highest `creation_time_and_serial` in the set. A new session usually has a higher one, so its
    /// lookup ends without a cache miss.
    newest_id: u64,
}

impl EndedIds {
    /// Creates a set with space for twice the sessions of a table, so that few buckets overflow if all end.
    pub(super) fn new(table_capacity: u32) -> EndedIds {
        let len: usize = (2 * table_capacity as usize).max(MIN_IDS).next_multiple_of(IDS_PER_BUCKET);
        EndedIds { hashes: vec![0; len].into_boxed_slice(), newest_id: 0 }
    }

    fn bucket(&self, hash: u64) -> std::ops::Range<usize> {
        let first: usize = hash as usize % (self.hashes.len() / IDS_PER_BUCKET) * IDS_PER_BUCKET;
        first..first + IDS_PER_BUCKET
    }

    pub(super) fn insert(&mut self, id: SessionId) {
        if !self.contains(id) {
            let bucket = self.bucket(id.stable_hash());
            self.hashes[bucket.clone()].rotate_right(1);
            self.hashes[bucket.start] = id.stable_hash();
            self.newest_id = self.newest_id.max(id.creation_time_and_serial);
        }
    }

    pub(super) fn contains(&self, id: SessionId) -> bool {
        id.creation_time_and_serial <= self.newest_id
            && self.hashes[self.bucket(id.stable_hash())].contains(&id.stable_hash())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Fails if an overflowing set reports an ID that it never got, or forgets new IDs before old ones.
    #[test]
    fn overflow_forgets_oldest_ids() {
        let id =
            |creation_time_and_serial| SessionId { origin_node: 1, incarnation: 7, creation_time_and_serial };
        let mut ended = EndedIds::new(1_000);
        (0..400_000).for_each(|n| ended.insert(id(2 * n)));
        assert!((395_000..400_000).all(|n| ended.contains(id(2 * n))));
        assert!(!(0..5_000).any(|n| ended.contains(id(2 * n))));
        assert!(!(0..400_000).any(|n| ended.contains(id(2 * n + 1))));
    }
}
