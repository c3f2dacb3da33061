//! The rings that an AF_XDP socket shares with the kernel.

use memmap2::{MmapOptions, MmapRaw};
use rustix::net::xdp::XdpRingOffset;
use std::io;
use std::marker::PhantomData;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicU32, Ordering};

/// The option of a descriptor whose packet continues in the next descriptor.
pub(super) const XDP_PKT_CONTD: u32 = 1;

/// `struct xdp_desc` of <linux/if_xdp.h>, an entry of the receive and transmit rings.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub(super) struct Descriptor {
    pub(super) address: u64,
    pub(super) len: u32,
    pub(super) options: u32,
}

/// A type that the kernel reads from or writes to a ring.
///
/// # Safety
///
/// Every bit pattern must be a valid value of the type.
pub(super) unsafe trait RingEntry: Copy {}

// SAFETY: the type is an integer.
unsafe impl RingEntry for u64 {}
// SAFETY: all fields are integers.
unsafe impl RingEntry for Descriptor {}

/// One end of a ring. A producer uses `free_count`, `push` and `submit`. A consumer uses `ready_count`, `peek`
/// and `release`.
pub(super) struct Ring<T: RingEntry> {
    memory: MmapRaw,
    offsets: XdpRingOffset,
    size: u32,
    /// The position of the next entry to write or read. It wraps around.
    position: u32,
    entry_type: PhantomData<T>,
}

impl<T: RingEntry> Ring<T> {
    /// Maps a new ring of `size` entries, with the layout that the kernel reported in `offsets`. The mapping
    /// keeps the socket open.
    pub(super) fn map(
        socket: BorrowedFd<'_>,
        file_offset: u64,
        offsets: XdpRingOffset,
        size: u32,
    ) -> io::Result<Ring<T>> {
        let is_valid_index = |offset: u64| offset < offsets.desc && offset & 3 == 0;
        if !size.is_power_of_two()
            || offsets.desc & 7 != 0
            || !is_valid_index(offsets.producer)
            || !is_valid_index(offsets.consumer)
        {
            return Err(io::Error::other("unsupported layout of an AF_XDP ring"));
        }
        let len: usize = offsets.desc as usize + size as usize * size_of::<T>();
        let memory: MmapRaw =
            MmapOptions::new().offset(file_offset).len(len).populate().map_raw(socket.as_raw_fd())?;
        Ok(Ring { memory, offsets, size, position: 0, entry_type: PhantomData })
    }

    /// Returns the number of entries that can be pushed.
    pub(super) fn free_count(&self) -> u32 {
        let consumer: u32 = self.shared_index(self.offsets.consumer).load(Ordering::Acquire);
        self.size.saturating_sub(self.position.wrapping_sub(consumer))
    }

    /// Writes an entry, which the kernel sees after `submit`. The ring must have a free entry.
    pub(super) fn push(&mut self, entry: T) {
        // SAFETY: the pointer is aligned and within the mapping, and no reference to the entry exists.
        unsafe { self.entry(self.position).write_volatile(entry) };
        self.position = self.position.wrapping_add(1);
    }

    /// Hands all pushed entries to the kernel.
    pub(super) fn submit(&mut self) {
        self.shared_index(self.offsets.producer).store(self.position, Ordering::Release);
    }

    /// Returns the number of entries that the kernel has written and that have not been released.
    pub(super) fn ready_count(&self) -> u32 {
        let producer: u32 = self.shared_index(self.offsets.producer).load(Ordering::Acquire);
        producer.wrapping_sub(self.position).min(self.size)
    }

    /// Returns the ready entry at `index`, which must be below `ready_count`.
    pub(super) fn peek(&self, index: u32) -> T {
        // SAFETY: the pointer is aligned and within the mapping, and every bit pattern is a valid `T`.
        unsafe { self.entry(self.position.wrapping_add(index)).read_volatile() }
    }

    /// Returns the first `count` ready entries to the kernel.
    pub(super) fn release(&mut self, count: u32) {
        if count > 0 {
            self.position = self.position.wrapping_add(count);
            self.shared_index(self.offsets.consumer).store(self.position, Ordering::Release);
        }
    }

    fn entry(&self, position: u32) -> *mut T {
        let entries: *mut T = self.memory.as_mut_ptr().wrapping_add(self.offsets.desc as usize).cast();
        entries.wrapping_add((position & (self.size - 1)) as usize)
    }

    fn shared_index(&self, offset: u64) -> &AtomicU32 {
        // SAFETY: `map` checked that the offsets of both indexes are aligned and within the mapping, which
        // lives as long as `self`. The kernel accesses the indexes atomically too.
        unsafe { AtomicU32::from_ptr(self.memory.as_mut_ptr().add(offset as usize).cast()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsFd;

    // Fails if an entry is visible before it is submitted, or if a count is wrong after the ring wraps around.
    #[test]
    fn entries_pass_in_order_across_wraparound() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(4096).unwrap();
        let offsets = XdpRingOffset { producer: 0, consumer: 64, desc: 128, flags: None };
        let [mut producer, mut consumer] =
            [(); 2].map(|()| Ring::<u64>::map(file.as_fd(), 0, offsets, 4).unwrap());
        for first in [0, 3, 6, 9] {
            (first..first + 3).for_each(|entry| producer.push(entry));
            assert_eq!((producer.free_count(), consumer.ready_count()), (1, 0));
            producer.submit();
            assert_eq!(consumer.ready_count(), 3);
            assert_eq!([0, 1, 2].map(|index| consumer.peek(index)), [first, first + 1, first + 2]);
            consumer.release(3);
            assert_eq!((producer.free_count(), consumer.ready_count()), (4, 0));
        }
    }
}
