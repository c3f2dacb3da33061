//! Compiles the XDP program with clang.

#[path = "bpf/compile.rs"]
mod compile;

use compile::compile;

fn main() {
    println!("cargo::rerun-if-changed=bpf");
    println!("cargo::rerun-if-env-changed=CLANG");
    compile("bpf/tidegate.bpf.c", &[], "tidegate.bpf.o");
    // For devices that keep a frame's VLAN tag beside it.
    compile("bpf/tidegate.bpf.c", &["-DVLAN_BESIDE"], "tidegate-beside.bpf.o");
    // With the express lane, which kernels before 5.18 do not take.
    compile("bpf/tidegate.bpf.c", &["-DEXPRESS"], "tidegate-express.bpf.o");
    compile("bpf/tidegate.bpf.c", &["-DEXPRESS", "-DVLAN_BESIDE"], "tidegate-express-beside.bpf.o");
    compile("bpf/cut.bpf.c", &[], "cut.bpf.o");
    compile("bpf/multiply.bpf.c", &[], "multiply.bpf.o");
    compile("bpf/lost.bpf.c", &[], "lost.bpf.o");
}
