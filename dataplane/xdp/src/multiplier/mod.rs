//! XDP batch transmit: an alternative to AF_XDP for sending batches of small frames
//! (`docs/internals/packet-path.md#small-frames`).
//!
//! In copy mode, AF_XDP allocates a kernel packet (skb) for each frame. A `Multiplier` instead writes the
//! frames into a BPF map and sends a trigger frame. XDP broadcasts the trigger to up to 64 devmap entries,
//! and each entry's program overwrites its clone with the next frame.
//!
//! | File | Contents |
//! |---|---|
//! | `mod.rs` | The ring of frames, with retries and timeouts |
//! | `kernel` | The BPF programs, their maps and the trigger's veth pair |

#[allow(unsafe_code)]
mod kernel;

use crate::sys::monotonic_ns;
use kernel::Kernel;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Maximum number of frames per trigger frame. The number that one trigger sends is always a power of two.
const COPIES: u64 = 64;
/// Number of ring slots: two full batches, so that the next batch does not overwrite an abandoned one.
const SLOTS: usize = 2 * BATCH_MAX;
/// Maximum frame length in bytes.
const FRAME_MAX: usize = 256;
/// Size of a slot in 64-bit words: the length, followed by the frame.
const SLOT_WORDS: usize = 1 + FRAME_MAX / 8;
/// Word offsets of the fields of `struct control`, which follows the last slot.
const HEAD: usize = SLOTS * SLOT_WORDS;
const FIRST: usize = HEAD + 1;
const TAIL: usize = HEAD + 2;

/// Minimum number of frames per batch, because a trigger costs as much as several frames.
const BATCH_MIN: usize = 24;
/// Maximum number of frames per batch.
pub(crate) const BATCH_MAX: usize = 256;
/// Delay before another trigger frame is sent for frames that are still in the ring.
const AGAIN_NS: u64 = 1_000_000;
/// Delay before unsent frames are abandoned.
const GIVE_UP_NS: u64 = 20_000_000;
/// Backoff after frames were abandoned, during which AF_XDP sends all frames.
const REST_NS: u64 = 10_000_000_000;

/// The XDP batch transmitter of one interface queue.
pub(crate) struct Multiplier {
    kernel: Kernel,
    /// Number of frames written to the ring (`head`), and of those that were sent or abandoned (`done`).
    head: u64,
    done: u64,
    /// Length of the longest frame in the current batch, which determines the trigger's length.
    longest: usize,
    /// For a delayed batch: the time at which the delay was first noticed, and the time of the last trigger.
    late_ns: Option<(u64, u64)>,
    rests_until_ns: Option<u64>,
    /// Frames abandoned since the last call to `take_lost`.
    lost: u64,
}

impl Multiplier {
    /// Creates a transmitter for an interface, which must accept XDP-redirected frames.
    pub(crate) fn new(ifindex: u32) -> io::Result<Multiplier> {
        let kernel = Kernel::new(ifindex)?;
        Ok(Multiplier { kernel, head: 0, done: 0, longest: 0, late_ns: None, rests_until_ns: None, lost: 0 })
    }

    fn word(&self, at: usize) -> &AtomicU64 {
        &self.kernel.ring()[at]
    }

    /// Returns true if a batch of `frames` frames, none longer than `longest` bytes, should use batch
    /// transmit. Returns false while the previous batch is in flight, and during the backoff.
    #[inline]
    pub(crate) fn takes(&mut self, frames: usize, longest: usize) -> bool {
        if !(BATCH_MIN..=BATCH_MAX).contains(&frames) || longest > FRAME_MAX || self.is_sending() {
            return false;
        }
        self.rests_until_ns.take_if(|until| monotonic_ns() >= *until);
        self.rests_until_ns.is_none()
    }

    /// Copies a frame into the ring. [`Multiplier::takes`] must have accepted the batch.
    #[inline]
    pub(crate) fn put(&mut self, frame: &[u8]) {
        let slot = &self.kernel.ring()[self.head as usize % SLOTS * SLOT_WORDS..][..SLOT_WORDS];
        slot[0].store(frame.len() as u64, Relaxed);
        let (whole, rest) = frame.as_chunks();
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        for (word, bytes) in slot[1..].iter().zip(whole.iter().chain([&last])) {
            word.store(u64::from_ne_bytes(*bytes), Relaxed);
        }
        self.head += 1;
        self.longest = self.longest.max(frame.len());
    }

    /// Sends the batch. The kernel has usually transmitted it by the time this returns.
    pub(crate) fn send(&mut self) {
        self.word(HEAD).store(self.head, Release);
        self.trigger();
    }

    fn trigger(&mut self) {
        let left = self.head - self.done;
        let triggers = left / COPIES + u64::from((left % COPIES).count_ones());
        (0..triggers).for_each(|_| self.kernel.trigger(self.longest));
        self.look();
    }

    fn look(&mut self) {
        self.done = self.done.max(self.word(TAIL).load(Acquire));
        if !self.is_sending() {
            (self.longest, self.late_ns) = (0, None);
        }
    }

    /// Returns true if frames of the batch were still unsent when the ring was last checked.
    #[inline]
    pub(crate) fn is_sending(&self) -> bool {
        self.done < self.head
    }

    /// Checks on unsent frames, and triggers them again or abandons them after a timeout. The kernel may have
    /// deferred its work or lost a trigger.
    #[cold]
    pub(crate) fn go_on(&mut self, now_ns: u64) {
        self.look();
        if !self.is_sending() {
            return;
        }
        let (since_ns, last_ns) = *self.late_ns.get_or_insert((now_ns, now_ns));
        if now_ns - since_ns >= GIVE_UP_NS {
            self.word(FIRST).store(self.head, Release);
            self.lost += self.head - std::mem::replace(&mut self.done, self.head);
            self.rests_until_ns = Some(now_ns + REST_NS);
            self.look();
        } else if now_ns - last_ns >= AGAIN_NS {
            self.late_ns = Some((since_ns, now_ns));
            self.trigger();
        }
    }

    /// Returns the number of frames abandoned since the last call.
    pub(crate) fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink;

    /// Fails if a batch is never sent after a lost trigger, or if a batch that cannot be sent blocks the
    /// interface forever.
    #[test]
    fn frames_that_have_not_left_are_triggered_again_and_then_given_up() {
        let test = || {
            if let Err(error) = kernel::leave_network() {
                return eprintln!("SKIPPED, because it needs root: {error}");
            }
            netlink::make_veth(["far", "port"], 1_500).unwrap();
            let port = netlink::links().unwrap().into_iter().find(|link| link.name == "port").unwrap();
            // A veth accepts redirected frames if its peer has an XDP program.
            let _far = kernel::load_at("far").unwrap();
            let mut it = Multiplier::new(port.ifindex).unwrap();
            let fill = |it: &mut Multiplier| {
                assert!(it.takes(100, 60) && !it.takes(BATCH_MIN - 1, 60) && !it.takes(100, FRAME_MAX + 1));
                (0..100).for_each(|_| it.put(&[2; 60]));
            };
            fill(&mut it);
            it.word(HEAD).store(it.head, Release);
            for _ in 0..10_000 {
                [0, AGAIN_NS].into_iter().for_each(|now_ns| it.go_on(now_ns));
                it.late_ns = None;
                std::thread::yield_now();
            }
            assert_eq!((it.is_sending(), it.take_lost()), (false, 0));
            netlink::remove("port").unwrap();
            fill(&mut it);
            it.send();
            let now_ns = monotonic_ns();
            it.go_on(now_ns);
            assert!(it.is_sending());
            it.go_on(now_ns + GIVE_UP_NS);
            assert_eq!((it.is_sending(), it.take_lost(), it.rests_until_ns.is_some()), (false, 100, true));
        };
        std::thread::spawn(test).join().unwrap();
    }
}
