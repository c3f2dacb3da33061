//! Compiles the BPF programs with clang: the generators, sinks and baseline of the benchmarks, and the VLAN
//! tagger.

#[path = "../dataplane/xdp/bpf/compile.rs"]
mod compile;

fn main() {
    println!("cargo::rerun-if-env-changed=CLANG");
    println!("cargo::rerun-if-changed=../dataplane/xdp/bpf/compile.rs");
    println!("cargo::rerun-if-changed=bpf/frames.h");
    for name in ["bench", "closed_loop", "connections", "redirect", "softirq", "vlan"] {
        let source = format!("bpf/{name}.bpf.c");
        println!("cargo::rerun-if-changed={source}");
        compile::compile(&source, &[], &format!("{name}.bpf.o"));
    }
}
