//! Estimates the kernel memory of an AF_XDP socket, which is not part of the process's resident set.

use super::RingSizes;

const PAGE_BYTES: u64 = 4096;
const HUGE_PAGE_BYTES: u64 = 2 << 20;
/// The largest allocation that `kvmalloc` takes from the page allocator.
const KMALLOC_MAX_BYTES: u64 = 4 << 20;
/// The size of `struct xdp_buff_xsk`, of which the socket's buffer pool has one per registered frame.
const POOL_ENTRY_BYTES: u64 = 128;
/// The size of `struct xdp_desc`, an entry of the receive and transmit rings.
const DESCRIPTOR_BYTES: u64 = 16;
/// The size of an entry of the fill and completion rings, of a page pointer and of a page table entry.
const ADDRESS_BYTES: u64 = 8;

/// Returns the bytes that the kernel allocates for one socket that registers `frames` frames of `frame_bytes`
/// each. The sizes are those of a kernel with 4 kB pages. The frames themselves belong to the process and are not included.
pub(crate) fn estimate_kernel_memory_bytes(frames: u32, frame_bytes: u32, rings: RingSizes) -> u64 {
    let pool: u64 = kvmalloc_bytes(u64::from(frames) * POOL_ENTRY_BYTES)
        + kvmalloc_bytes(u64::from(rings.tx) * DESCRIPTOR_BYTES);
    // The kernel keeps a pointer to each pinned page, and maps each page into its own address space.
    let pages: u64 = (u64::from(frames) * u64::from(frame_bytes)).div_ceil(PAGE_BYTES);
    let mapping: u64 = kvmalloc_bytes(pages * ADDRESS_BYTES) + pages * ADDRESS_BYTES;
    let ring_memory: u64 = ring_bytes(rings.rx, DESCRIPTOR_BYTES)
        + ring_bytes(rings.tx, DESCRIPTOR_BYTES)
        + ring_bytes(rings.fill_ring_size, ADDRESS_BYTES)
        + ring_bytes(rings.tx, ADDRESS_BYTES);
    pool + mapping + ring_memory
}

/// Returns the memory that `kvmalloc` uses for a request of `bytes`.
fn kvmalloc_bytes(bytes: u64) -> u64 {
    if bytes <= KMALLOC_MAX_BYTES {
        bytes.next_power_of_two()
    } else {
        bytes.next_multiple_of(HUGE_PAGE_BYTES)
    }
}

/// Returns the memory of a ring. Its header takes it into one more page.
fn ring_bytes(entries: u32, entry_bytes: u64) -> u64 {
    (u64::from(entries) * entry_bytes / PAGE_BYTES + 1) * PAGE_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    // The expected sizes are those in /proc/vmallocinfo on Linux 6.18, without the guard page.
    #[test]
    fn allocation_sizes_match_the_kernel() {
        assert_eq!(kvmalloc_bytes(36_864 * POOL_ENTRY_BYTES), 6 << 20);
        assert_eq!(kvmalloc_bytes(65_536 * POOL_ENTRY_BYTES), 8 << 20);
        assert_eq!(ring_bytes(2048, DESCRIPTOR_BYTES), 36_864);
        assert_eq!(ring_bytes(2048, ADDRESS_BYTES), 20_480);
    }

    // With two interfaces and default settings, each worker has two sockets and 9,216 frames.
    #[test]
    fn default_socket_takes_about_two_mebibytes() {
        let rings = RingSizes::default();
        let bytes = estimate_kernel_memory_bytes(rings.frames_per_worker(2), 2048, rings);
        assert!((2 << 20..5 << 19).contains(&bytes), "{bytes}");
    }
}
