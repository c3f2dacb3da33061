//! Compiles the BPF programs with clang.

#[path = "bpf/compile.rs"]
mod compile;

use compile::compile;

fn main() {
    println!("cargo::rerun-if-changed=bpf");
    println!("cargo::rerun-if-env-changed=CLANG");
    compile("bpf/tidegate.bpf.c", &[], "tidegate.bpf.o");
    // For devices that store a frame's VLAN tag in metadata instead of in the frame.
    compile("bpf/tidegate.bpf.c", &["-DVLAN_BESIDE"], "tidegate-beside.bpf.o");
    // Variants with the XDP fast path, which requires Linux 5.18 or later.
    compile("bpf/tidegate.bpf.c", &["-DEXPRESS"], "tidegate-express.bpf.o");
    compile("bpf/tidegate.bpf.c", &["-DEXPRESS", "-DVLAN_BESIDE"], "tidegate-express-beside.bpf.o");
    compile("bpf/cut.bpf.c", &[], "cut.bpf.o");
    compile("bpf/multiply.bpf.c", &[], "multiply.bpf.o");
    compile("bpf/lost.bpf.c", &[], "lost.bpf.o");
}
