//! Compiles the BPF programs with clang.

#[path = "bpf/compile.rs"]
mod compile;

use compile::compile;

fn main() {
    println!("cargo::rerun-if-changed=bpf");
    println!("cargo::rerun-if-env-changed=CLANG");
    compile("bpf/tidegate.bpf.c", &[], "tidegate.bpf.o");
    // For frames that span several buffers, which requires Linux 5.18 or later.
    compile("bpf/tidegate.bpf.c", &["-DMULTI_BUFFER"], "tidegate-frags.bpf.o");
    // For devices that store a frame's VLAN tag in metadata instead of in the frame.
    compile("bpf/tidegate.bpf.c", &["-DVLAN_METADATA"], "tidegate-vlan.bpf.o");
    // Variants with the XDP fast path, which requires Linux 5.18 or later.
    compile("bpf/tidegate.bpf.c", &["-DFASTPATH"], "tidegate-fastpath.bpf.o");
    compile("bpf/tidegate.bpf.c", &["-DFASTPATH", "-DVLAN_METADATA"], "tidegate-fastpath-vlan.bpf.o");
    compile("bpf/tc.bpf.c", &[], "tc.bpf.o");
    compile("bpf/tc.bpf.c", &["-DFASTPATH"], "tc-fastpath.bpf.o");
    compile("bpf/batch_tx.bpf.c", &[], "batch_tx.bpf.o");
    compile("bpf/redirect_drops.bpf.c", &[], "redirect_drops.bpf.o");
}
