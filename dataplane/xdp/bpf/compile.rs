//! Compiles BPF programs with clang. Included by build scripts.

use std::path::PathBuf;
use std::process::Command;

/// Compiles one program into `OUT_DIR`. On failure, aborts the build and names the packages to install if any
/// are missing.
pub(crate) fn compile(source: &str, clang_args: &[&str], object_name: &str) {
    let clang = std::env::var("CLANG").unwrap_or_else(|_| "clang".into());
    let object_path = PathBuf::from(std::env::var("OUT_DIR").expect("cargo sets OUT_DIR")).join(object_name);
    let mut command = Command::new(&clang);
    command.args(["-target", "bpf", "-O2", "-g", "-Wall", "-mcpu=v3"]);
    // A newer clang may have more warnings, so they are errors only with the tested one, from Debian 12.
    if Command::new(&clang).arg("-dumpversion").output().is_ok_and(|it| it.stdout.starts_with(b"14.")) {
        command.arg("-Werror");
    }
    // The kernel's uapi headers include <asm/types.h>, which Debian installs in a per-architecture directory.
    // The programs do not depend on the architecture, so a cross build also uses the headers of this machine.
    command.arg(format!("-I/usr/include/{}-linux-gnu", std::env::consts::ARCH));
    let output = command.args(clang_args).args(["-c", source, "-o"]).arg(object_path).output();
    let output = match output {
        Ok(output) => output,
        Err(e) => abort_build(&format!(
            "cannot run `{clang}` ({e}), which compiles XDP programs.\n\
             Install it: apt-get install clang libbpf-dev linux-libc-dev (or set CLANG to its path)"
        )),
    };
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let hint = if stderr.contains("file not found") {
            "\nA header is missing: apt-get install libbpf-dev linux-libc-dev"
        } else {
            ""
        };
        abort_build(&format!("{clang} could not compile {source}:\n{stderr}{hint}"));
    }
}

fn abort_build(message: &str) -> ! {
    eprintln!("{}: {message}", env!("CARGO_PKG_NAME"));
    std::process::exit(1)
}
