//! A second way out of a port, for batches of small frames (`docs/internals/packet-path.md#small-frames`).
//!
//! In copy mode AF_XDP makes a packet of the kernel's stack of each frame. A multiplier writes the frames into a map, and sends
//! a trigger; XDP broadcasts that to up to 64 places of a device map, and a program behind each fills in the next frame.
//!
//! | file | holds |
//! |---|---|
//! | this one | the ring of frames, and what becomes of those that do not leave |
//! | `kernel` | programs, maps and the trigger's link |

#[allow(unsafe_code)]
mod kernel;

use crate::sys::monotonic_ns;
use kernel::Kernel;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Frames of one trigger: a power of two, up to this.
const COPIES: u64 = 64;
/// Frames of the ring: two whole batches, so that one which was given up is not written over by the next.
const SLOTS: usize = 2 * BATCH_MAX;
/// Longest frame.
const FRAME_MAX: usize = 256;
/// Words of a slot: the length, then the frame.
const SLOT_WORDS: usize = 1 + FRAME_MAX / 8;
/// Words behind the last slot, as `struct control` has them.
const HEAD: usize = SLOTS * SLOT_WORDS;
const FIRST: usize = HEAD + 1;
const TAIL: usize = HEAD + 2;

/// Fewest frames of a batch: a trigger costs as much as several frames.
const BATCH_MIN: usize = 24;
/// Most.
pub(crate) const BATCH_MAX: usize = 256;
/// Frames that have not left get another trigger after this long,
const AGAIN_NS: u64 = 1_000_000;
/// and are given up after this long.
const GIVE_UP_NS: u64 = 20_000_000;
/// Then AF_XDP sends everything for so long.
const REST_NS: u64 = 10_000_000_000;

/// Of one queue of one port.
pub(crate) struct Multiplier {
    kernel: Kernel,
    /// Frames that were written, and those of them that have left or were given up.
    head: u64,
    done: u64,
    /// Of the batch: a trigger is as long.
    longest: usize,
    /// Since when the batch is known not to have left at once, and when it was triggered last.
    late_ns: Option<(u64, u64)>,
    rests_until_ns: Option<u64>,
    /// Frames that were given up.
    lost: u64,
}

impl Multiplier {
    /// For the interface with that number, which must take redirected frames.
    pub(crate) fn new(ifindex: u32) -> io::Result<Multiplier> {
        let kernel = Kernel::new(ifindex)?;
        Ok(Multiplier { kernel, head: 0, done: 0, longest: 0, late_ns: None, rests_until_ns: None, lost: 0 })
    }

    fn word(&self, at: usize) -> &AtomicU64 {
        &self.kernel.ring()[at]
    }

    /// Whether it is the better way for so many frames, of which that is the longest.
    #[inline]
    pub(crate) fn takes(&mut self, frames: usize, longest: usize) -> bool {
        if !(BATCH_MIN..=BATCH_MAX).contains(&frames) || longest > FRAME_MAX || self.is_sending() {
            return false;
        }
        self.rests_until_ns.take_if(|until| monotonic_ns() >= *until);
        self.rests_until_ns.is_none()
    }

    /// Adds a frame of a batch that it [takes](Multiplier::takes).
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

    /// Sends the batch. Mostly the kernel has done so when this returns.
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

    /// Whether frames of the batch had not left at the last look.
    #[inline]
    pub(crate) fn is_sending(&self) -> bool {
        self.done < self.head
    }

    /// Sees to such frames: the kernel may have put its work off, or have lost a trigger.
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

    /// Frames that were given up since the last call.
    pub(crate) fn take_lost(&mut self) -> u64 {
        std::mem::take(&mut self.lost)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink;

    /// Red when a batch whose trigger is lost never leaves, or one that cannot leave holds up its port for good.
    #[test]
    fn frames_that_have_not_left_are_triggered_again_and_then_given_up() {
        let test = || {
            if let Err(error) = kernel::leave_network() {
                return eprintln!("SKIPPED, because it needs root: {error}");
            }
            netlink::make_veth(["far", "port"], 1_500).unwrap();
            let port = netlink::links().unwrap().into_iter().find(|link| link.name == "port").unwrap();
            // An end takes redirected frames where its peer has a program.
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
