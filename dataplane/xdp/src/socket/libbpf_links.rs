//! Replaces the two functions through which the libbpf 0.3 inside `afxdp` accesses an interface's XDP program.
//!
//! libbpf finds the program in a dump of all links, of which it reads only 4,096 bytes at a time. It misses links if
//! pages are larger than that, or if one link's description is, and then tries to attach a program of its own.
//!
//! The linker takes these definitions instead of `netlink.o` from libbpf's archive. If libbpf ever needed another
//! function of that file, linking would fail with duplicate symbols.

use crate::netlink;
use libc::c_int;

/// Stores the ID of the interface's XDP program, or 0 if it has none. Returns 0, or a negative error number.
// SAFETY: the signature matches the declaration in libbpf.h, whose only caller passes a pointer to an initialised
// local variable.
#[unsafe(no_mangle)]
extern "C" fn bpf_get_link_xdp_id(ifindex: c_int, program_id: &mut u32, _flags: u32) -> c_int {
    match netlink::get_link(ifindex as u32) {
        Ok(Some(link)) => {
            *program_id = link.xdp.map_or(0, |program| program.id);
            0
        }
        Ok(None) => -libc::ENODEV,
        Err(error) => -error.raw_os_error().unwrap_or(libc::EIO),
    }
}

/// Refuses to attach libbpf's own program, which would pass transit traffic to the kernel. libbpf only tries that if
/// Tidegate's program has just been detached.
// SAFETY: the signature matches the declaration in libbpf.h.
#[unsafe(no_mangle)]
extern "C" fn bpf_set_link_xdp_fd(_ifindex: c_int, _program: c_int, _flags: u32) -> c_int {
    -libc::ENOENT
}
