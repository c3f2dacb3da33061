//! Remembers the public ports of each host's UDP sessions, so that the host keeps its port towards new peers (RFC
//! 4787, REQ-1). All workers share the table, and replicas count too.
//!
//! The table only suggests a port. A full bucket or a hash collision costs a preference, and never a flow.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use zerocopy::FromZeros;

const BUCKET_ENTRIES: usize = 8;
/// An entry holds, from the most significant bit, a tag, a port and a number of sessions. Without sessions, it is free.
const TAG_SHIFT: u32 = 40;
const PORT_SHIFT: u32 = 24;
const SESSIONS_MASK: u64 = (1 << PORT_SHIFT) - 1;

#[derive(FromZeros)]
#[repr(C, align(64))]
struct Bucket([AtomicU64; BUCKET_ENTRIES]);

/// A host's socket behind one public address.
#[derive(Clone, Copy)]
pub(crate) struct HostSocket {
    /// A keyed hash of the host's address and port.
    pub(crate) hash: u64,
    pub(crate) public_address: u32,
}

impl HostSocket {
    fn entry(self, port: u16) -> u64 {
        (self.hash ^ crate::splitmix::finalize(self.public_address.into())) << TAG_SHIFT
            | u64::from(port) << PORT_SHIFT
    }
}

#[derive(Default)]
pub(crate) struct PublicPorts(Vec<Bucket>);

impl PublicPorts {
    /// Creates a table with one entry per session, or with none if there is no memory for that.
    pub(crate) fn new(sessions: usize) -> PublicPorts {
        PublicPorts(Bucket::new_vec_zeroed(sessions.div_ceil(BUCKET_ENTRIES)).unwrap_or_default())
    }

    fn bucket(&self, hash: u64) -> &[AtomicU64] {
        self.0.get((((hash >> 32) * self.0.len() as u64) >> 32) as usize).map_or(&[], |bucket| &bucket.0)
    }

    /// Loads a socket's bucket into the cache.
    pub(crate) fn prefetch(&self, hash: u64) {
        std::hint::black_box(self.bucket(hash).first().map(|cell| cell.load(Relaxed)));
    }

    /// Returns the public port that most of the socket's sessions use. In a tie, `own_port` wins.
    pub(crate) fn usual_port(&self, socket: HostSocket, own_port: u16) -> Option<u16> {
        let tag: u64 = socket.entry(0) >> TAG_SHIFT;
        self.bucket(socket.hash)
            .iter()
            .map(|cell| cell.load(Relaxed))
            .filter(|entry| entry >> TAG_SHIFT == tag && entry & SESSIONS_MASK != 0)
            .map(|entry| (entry & SESSIONS_MASK, (entry >> PORT_SHIFT) as u16))
            .max_by_key(|(sessions, port)| (*sessions, *port == own_port, *port))
            .map(|(_, port)| port)
    }

    pub(crate) fn add_session(&self, socket: HostSocket, port: u16) {
        let unused: u64 = socket.entry(port);
        if !self.update_first(socket, |entry| (entry ^ unused < SESSIONS_MASK).then(|| entry + 1)) {
            self.update_first(socket, |entry| (entry & SESSIONS_MASK == 0).then_some(unused + 1));
        }
    }

    pub(crate) fn remove_session(&self, socket: HostSocket, port: u16) {
        let unused: u64 = socket.entry(port);
        self.update_first(socket, |entry| (1..=SESSIONS_MASK).contains(&(entry ^ unused)).then(|| entry - 1));
    }

    fn update_first(&self, socket: HostSocket, update: impl Fn(u64) -> Option<u64>) -> bool {
        self.bucket(socket.hash).iter().any(|cell| cell.try_update(Relaxed, Relaxed, &update).is_ok())
    }
}
