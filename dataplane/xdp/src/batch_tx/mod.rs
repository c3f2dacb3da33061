//! XDP batch transmit: an alternative to AF_XDP for sending batches of small frames
//! (`docs/internals/packet-path.md#small-frames`).
//!
//! In copy mode, AF_XDP allocates a kernel packet (skb) for each frame. A `BatchTransmitter` instead writes
//! the frames into a BPF map and sends a trigger frame. XDP broadcasts the trigger to up to 64 devmap
//! entries, and each entry's program overwrites its clone with the next frame.
//!
//! | File | Contents |
//! |---|---|
//! | `mod.rs` | The ring of frames, with retries and timeouts |
//! | `kernel` | The BPF programs, their maps and the trigger's veth pair |

#[allow(unsafe_code)]
mod kernel;

use crate::sys::monotonic_ns;
use kernel::BatchTxKernelResources;
use std::io;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Maximum number of frames per trigger frame. The number that one trigger sends is always a power of two.
const MAX_FRAMES_PER_TRIGGER_FRAME: u64 = 64;
/// Number of ring slots: two full batches, so that the next batch does not overwrite an abandoned one.
const RING_SLOTS: usize = 2 * MAX_BATCH_FRAMES;
/// Maximum frame length in bytes.
const MAX_FRAME_LEN: usize = 256;
/// Size of a slot in 64-bit words: the length, followed by the frame.
const TX_SLOT_WORDS: usize = 1 + MAX_FRAME_LEN / 8;
/// Word offsets of the fields of `struct control`, which follows the last slot.
const CONTROL_HEAD_WORD_OFFSET: usize = RING_SLOTS * TX_SLOT_WORDS;
const CONTROL_FIRST_VALID_WORD_OFFSET: usize = CONTROL_HEAD_WORD_OFFSET + 1;
const CONTROL_TAIL_WORD_OFFSET: usize = CONTROL_HEAD_WORD_OFFSET + 2;

/// Minimum number of frames per batch, because a trigger costs as much as several frames.
const MIN_BATCH_FRAMES: usize = 24;
/// Maximum number of frames per batch.
pub(crate) const MAX_BATCH_FRAMES: usize = 256;
/// Delay before another trigger frame is sent for frames that are still in the ring.
const TRIGGER_FRAME_RESEND_INTERVAL_NS: u64 = 1_000_000;
/// Delay before unsent frames are abandoned.
const UNSENT_FRAME_TIMEOUT_NS: u64 = 20_000_000;
/// Backoff after frames were abandoned, during which AF_XDP sends all frames.
const ABANDONED_FRAMES_BACKOFF_NS: u64 = 10_000_000_000;

/// The XDP batch transmitter of one interface queue.
pub(crate) struct BatchTransmitter {
    kernel_resources: BatchTxKernelResources,
    /// Number of frames written to the ring (`frames_written_to_ring`), and of those that were sent or abandoned (`completed`).
    frames_written_to_ring: u64,
    sent_or_abandoned_frames: u64,
    /// Length of the longest frame in the current batch, which determines the trigger's length.
    longest_frame_len_in_batch: usize,
    /// For a delayed batch: the time at which the delay was first noticed, and the time of the last trigger.
    delay_start_and_retrigger_ns: Option<(u64, u64)>,
    backoff_until_ns: Option<u64>,
    /// Frames abandoned since the last call to `take_abandoned_count`.
    abandoned_frames: u64,
}

impl BatchTransmitter {
    /// Creates a transmitter for an interface, which must accept XDP-redirected frames.
    pub(crate) fn new(ifindex: u32) -> io::Result<BatchTransmitter> {
        let kernel_resources = BatchTxKernelResources::new(ifindex)?;
        Ok(BatchTransmitter {
            kernel_resources,
            frames_written_to_ring: 0,
            sent_or_abandoned_frames: 0,
            longest_frame_len_in_batch: 0,
            delay_start_and_retrigger_ns: None,
            backoff_until_ns: None,
            abandoned_frames: 0,
        })
    }

    fn ring_word(&self, at: usize) -> &AtomicU64 {
        &self.kernel_resources.shared_ring_words()[at]
    }

    /// Returns true if a batch of `frames` frames, none longer than `max_frame_len` bytes, should use batch
    /// transmit. Returns false while the previous batch is in flight, and during the backoff.
    #[inline]
    pub(crate) fn should_use_batch_transmit(&mut self, frames: usize, max_frame_len: usize) -> bool {
        if !(MIN_BATCH_FRAMES..=MAX_BATCH_FRAMES).contains(&frames)
            || max_frame_len > MAX_FRAME_LEN
            || self.has_unsent_frames()
        {
            return false;
        }
        self.backoff_until_ns.take_if(|until| monotonic_ns() >= *until);
        self.backoff_until_ns.is_none()
    }

    /// Copies a frame into the ring. [`BatchTransmitter::should_use_batch_transmit`] must have accepted the batch.
    #[inline]
    pub(crate) fn push(&mut self, frame: &[u8]) {
        let slot = &self.kernel_resources.shared_ring_words()
            [self.frames_written_to_ring as usize % RING_SLOTS * TX_SLOT_WORDS..][..TX_SLOT_WORDS];
        slot[0].store(frame.len() as u64, Relaxed);
        let (chunks, rest) = frame.as_chunks();
        let mut last = [0; 8];
        last[..rest.len()].copy_from_slice(rest);
        for (word, bytes) in slot[1..].iter().zip(chunks.iter().chain([&last])) {
            word.store(u64::from_ne_bytes(*bytes), Relaxed);
        }
        self.frames_written_to_ring += 1;
        self.longest_frame_len_in_batch = self.longest_frame_len_in_batch.max(frame.len());
    }

    /// Sends the batch. The kernel has usually transmitted it by the time this returns.
    pub(crate) fn send(&mut self) {
        self.ring_word(CONTROL_HEAD_WORD_OFFSET).store(self.frames_written_to_ring, Release);
        self.send_trigger_frames();
    }

    fn send_trigger_frames(&mut self) {
        let remaining = self.frames_written_to_ring - self.sent_or_abandoned_frames;
        let triggers = remaining / MAX_FRAMES_PER_TRIGGER_FRAME
            + u64::from((remaining % MAX_FRAMES_PER_TRIGGER_FRAME).count_ones());
        (0..triggers).for_each(|_| self.kernel_resources.send_trigger_frame(self.longest_frame_len_in_batch));
        self.poll_completions();
    }

    fn poll_completions(&mut self) {
        self.sent_or_abandoned_frames =
            self.sent_or_abandoned_frames.max(self.ring_word(CONTROL_TAIL_WORD_OFFSET).load(Acquire));
        if !self.has_unsent_frames() {
            (self.longest_frame_len_in_batch, self.delay_start_and_retrigger_ns) = (0, None);
        }
    }

    /// Returns true if frames of the batch were still unsent when the ring was last checked.
    #[inline]
    pub(crate) fn has_unsent_frames(&self) -> bool {
        self.sent_or_abandoned_frames < self.frames_written_to_ring
    }

    /// Checks on unsent frames, and triggers them again or abandons them after a timeout. The kernel may have
    /// deferred its work or lost a trigger.
    #[cold]
    pub(crate) fn retry_or_abandon(&mut self, now_ns: u64) {
        self.poll_completions();
        if !self.has_unsent_frames() {
            return;
        }
        let (since_ns, last_ns) = *self.delay_start_and_retrigger_ns.get_or_insert((now_ns, now_ns));
        if now_ns - since_ns >= UNSENT_FRAME_TIMEOUT_NS {
            self.ring_word(CONTROL_FIRST_VALID_WORD_OFFSET).store(self.frames_written_to_ring, Release);
            self.abandoned_frames += self.frames_written_to_ring
                - std::mem::replace(&mut self.sent_or_abandoned_frames, self.frames_written_to_ring);
            self.backoff_until_ns = Some(now_ns + ABANDONED_FRAMES_BACKOFF_NS);
            self.poll_completions();
        } else if now_ns - last_ns >= TRIGGER_FRAME_RESEND_INTERVAL_NS {
            self.delay_start_and_retrigger_ns = Some((since_ns, now_ns));
            self.send_trigger_frames();
        }
    }

    /// Returns the number of frames abandoned since the last call.
    pub(crate) fn take_abandoned_count(&mut self) -> u64 {
        std::mem::take(&mut self.abandoned_frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::netlink;

    /// Fails if a batch is never sent after a lost trigger, or if a batch that cannot be sent blocks the
    /// interface forever.
    #[test]
    fn unsent_frames_are_retriggered_then_abandoned() {
        let test = || {
            if let Err(error) = kernel::enter_new_netns() {
                return eprintln!("SKIPPED, because it needs root: {error}");
            }
            netlink::create_veth_pair(["far", "port"], 1_500, 1).unwrap();
            let port = netlink::list_links().unwrap().into_iter().find(|link| link.name == "port").unwrap();
            // A veth accepts redirected frames if its peer has an XDP program.
            let _peer_program = kernel::attach_drop_program("far").unwrap();
            let mut transmitter = BatchTransmitter::new(port.ifindex).unwrap();
            let fill = |transmitter: &mut BatchTransmitter| {
                assert!(
                    transmitter.should_use_batch_transmit(100, 60)
                        && !transmitter.should_use_batch_transmit(MIN_BATCH_FRAMES - 1, 60)
                        && !transmitter.should_use_batch_transmit(100, MAX_FRAME_LEN + 1)
                );
                (0..100).for_each(|_| transmitter.push(&[2; 60]));
            };
            fill(&mut transmitter);
            transmitter
                .ring_word(CONTROL_HEAD_WORD_OFFSET)
                .store(transmitter.frames_written_to_ring, Release);
            for _ in 0..10_000 {
                [0, TRIGGER_FRAME_RESEND_INTERVAL_NS]
                    .into_iter()
                    .for_each(|now_ns| transmitter.retry_or_abandon(now_ns));
                transmitter.delay_start_and_retrigger_ns = None;
                std::thread::yield_now();
            }
            assert_eq!((transmitter.has_unsent_frames(), transmitter.take_abandoned_count()), (false, 0));
            netlink::delete_link("port").unwrap();
            fill(&mut transmitter);
            transmitter.send();
            let now_ns = monotonic_ns();
            transmitter.retry_or_abandon(now_ns);
            assert!(transmitter.has_unsent_frames());
            transmitter.retry_or_abandon(now_ns + UNSENT_FRAME_TIMEOUT_NS);
            assert_eq!(
                (
                    transmitter.has_unsent_frames(),
                    transmitter.take_abandoned_count(),
                    transmitter.backoff_until_ns.is_some()
                ),
                (false, 100, true)
            );
        };
        std::thread::spawn(test).join().unwrap();
    }
}
