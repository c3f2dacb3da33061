//! Programs from Debian's packages that are unpacked and not installed: installing them would start servers.

use std::path::{Path, PathBuf};
use std::process::Command;

use tidegate_lab::sys::{Netns, run_in};

/// Some packages, in a folder of their own.
pub struct Unpacked {
    pub root: PathBuf,
    libraries: String,
}

impl Unpacked {
    /// `None`: they cannot be had, and the test is skipped. One test for each `name`.
    pub fn get(name: &str, packages: &[&str]) -> Option<Unpacked> {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("unpack.sh").display().to_string();
        let programs = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        let ran = run_in(None, &script, &[&[programs.to_str().unwrap()], packages].concat()).unwrap();
        if ran.code == Some(77) {
            eprintln!("SKIPPED, because {packages:?} cannot be had: {}", ran.stderr);
            return None;
        }
        assert!(ran.success, "{ran:?}");
        Some(Unpacked { root: programs.join("root"), libraries: ran.stdout.trim().to_owned() })
    }

    /// A program in a namespace, with their libraries. A relative path is one in the packages.
    pub fn command(&self, netns: &Netns, program: &str) -> Command {
        let mut command = netns.command(self.root.join(program));
        command.env("LD_LIBRARY_PATH", &self.libraries);
        command
    }
}
