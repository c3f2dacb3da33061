//! Loads a program that is bound to its interface, without triggering a bug of Linux 6.8 and later.
//!
//! The interface keeps a pointer to the program. If the kernel moves the program while loading it, that pointer
//! dangles, and deleting the interface crashes the kernel. A program moves in two cases:
//!
//! - The verifier's rewrites make it outgrow its allocation (`bpf_prog_realloc`). Padding prevents this. The kernel
//!   allocates for the submitted length, and removes `goto +0` before the rewrites without shrinking the allocation.
//! - The JIT blinds constants (`net.core.bpf_jit_harden=2`), which it does in a copy. No padding prevents this.

use crate::sys::{self, ProgramKind};
use aya::Btf;
use aya_obj::btf::BtfKind;
use aya_obj::generated::bpf_insn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::OnceLock;

/// The function with which a fixed kernel updates the interface's pointer.
const KERNEL_FIX: &str = "bpf_prog_dev_bound_moved";
const BPF_JA: u8 = 0x05;

/// The reason that a program cannot be bound to an interface safely, as a clause that can follow "because".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UnsafeBinding {
    #[error(
        "`net.core.bpf_jit_harden` is 2, and this kernel can then crash when a veth with native XDP is deleted"
    )]
    Blinded,
    #[error(
        "the kernel has enlarged the XDP program from {submitted} to {translated} instructions, and can then \
         crash when a veth with native XDP is deleted"
    )]
    Outgrown { submitted: usize, translated: usize },
}

impl UnsafeBinding {
    /// Returns the reason in an error of [`load`], if it has one.
    pub(super) fn in_error(error: &io::Error) -> Option<UnsafeBinding> {
        error.get_ref()?.downcast_ref().copied()
    }
}

/// Loads a program with padding. Fails with [`UnsafeBinding`] if the kernel would move it, or has done so. The
/// kernel frees a moved program correctly while its interface exists.
pub(super) fn load(name: &str, instructions: &[bpf_insn], kind: ProgramKind) -> io::Result<OwnedFd> {
    if is_blinding_unsafe() {
        return Err(io::Error::other(UnsafeBinding::Blinded));
    }
    let mut padded: Vec<bpf_insn> = vec![sys::bpf_instruction(BPF_JA, 0); padding_len(instructions.len())];
    padded.extend_from_slice(instructions);
    let program: OwnedFd = sys::load_program(name, &padded, kind)?;
    let (submitted, translated) = (padded.len(), sys::translated_len(program.as_fd())?);
    // Blinding multiplies the length, on a kernel that is known to be safe.
    if translated > submitted && !jit_blinds_constants() {
        return Err(io::Error::other(UnsafeBinding::Outgrown { submitted, translated }));
    }
    Ok(program)
}

/// Returns true if the JIT would move every program, and this kernel is not known to handle that.
pub(super) fn is_blinding_unsafe() -> bool {
    static HAS_FIX: OnceLock<bool> = OnceLock::new();
    jit_blinds_constants() && !HAS_FIX.get_or_init(|| kernel_function_id(KERNEL_FIX).is_some())
}

/// Returns the BTF id of a kernel function, or `None` if the kernel does not have it. The lookup is slow.
pub(super) fn kernel_function_id(name: &str) -> Option<u32> {
    Btf::from_sys_fs().ok()?.id_by_type_name_kind(name, BtfKind::Func).ok()
}

/// Returns the number of `goto +0` for a program of `len` instructions. The verifier takes time to remove each one.
fn padding_len(len: usize) -> usize {
    1024 + len / 8
}

/// Loads a program with one constant to find out, because a container cannot read the sysctl.
fn jit_blinds_constants() -> bool {
    let probe: [bpf_insn; 2] = sys::program_returning(1);
    sys::load_program("tidegate_probe", &probe, ProgramKind::Xdp { ifindex: None, has_frags: false })
        .and_then(|program| sys::translated_len(program.as_fd()))
        .is_ok_and(|translated| translated > probe.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fastpath::FastPathMaps;
    use crate::port::InterfaceInfo;
    use crate::program::XdpProgram;
    use crate::program::variant::{self, BuildVariant};
    use std::os::fd::AsRawFd;
    use tidegate_test_macros::root_test;

    /// Loads each build for a new veth, and returns the unused bytes of its allocation. Moves this thread to a new
    /// network namespace.
    #[allow(unsafe_code)]
    fn spare_bytes_of_builds() -> [io::Result<usize>; 4] {
        // SAFETY: the call takes no pointers.
        assert_eq!(unsafe { libc::unshare(libc::CLONE_NEWNET) }, 0);
        let add_veth = ["link", "add", "port", "type", "veth"];
        assert!(std::process::Command::new("ip").args(add_veth).status().unwrap().success());
        let veth = InterfaceInfo::find(&"port".parse().unwrap()).unwrap();
        let maps = FastPathMaps::create(64, 1, [5, 6]).unwrap();
        let program = XdpProgram::load(&[].into()).unwrap();
        let spare_bytes =
            [(false, false), (false, true), (true, false), (true, true)].map(|(has_fastpath, has_frags)| {
                let build = BuildVariant { reads_vlan_from_metadata: true, has_fastpath, has_frags };
                let fd = program.load_variant(build, Some(&veth), Some(&maps))?;
                let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_raw_fd()))?;
                let allocated = info.lines().find_map(|line| line.strip_prefix("memlock:")).unwrap();
                Ok(allocated.trim().parse::<usize>().unwrap()
                    - sys::translated_len(fd.as_fd())? * size_of::<bpf_insn>())
            });
        // The kernel frees the programs in the background, which must precede the veth's end if one has moved.
        std::thread::sleep(std::time::Duration::from_secs(1));
        spare_bytes
    }

    // A program that has moved has less than a page to spare, apart from the header of `struct bpf_prog`. Fails if a
    // build is loaded without padding, or if the verifier adds too much to it.
    #[root_test]
    fn bound_builds_stay_in_their_allocation() {
        if !variant::kernel_has_vlan_kfunc() || jit_blinds_constants() {
            return eprintln!("skipped: this kernel binds no program, or moves all of them");
        }
        let spare_bytes = std::thread::spawn(spare_bytes_of_builds).join().unwrap();
        assert!(
            spare_bytes.iter().all(|it| it.as_ref().is_ok_and(|bytes| *bytes > 4096 + 256)),
            "{spare_bytes:?}"
        );
    }

    // The verifier replaces each call of `bpf_jiffies64` with three instructions. The program is bound to no
    // interface, so the test is harmless on every kernel. Fails if a program that has moved is accepted, or if the
    // padding does not grow with the program.
    #[root_test]
    fn outgrown_program_is_refused() {
        let load_with = |calls, others| {
            let [set_result, exit] = sys::program_returning(1);
            let mut program = vec![sys::bpf_instruction(0x85, 118); calls];
            program.extend(vec![set_result; others]);
            program.push(exit);
            let kind = ProgramKind::Xdp { ifindex: None, has_frags: false };
            load("tidegate_test", &program, kind).map(drop).map_err(|error| UnsafeBinding::in_error(&error))
        };
        assert_eq!(load_with(600, 2400), Ok(()));
        let refusal = load_with(600, 1);
        assert!(matches!(refusal, Err(Some(UnsafeBinding::Outgrown { .. }))), "{refusal:?}");
    }
}
