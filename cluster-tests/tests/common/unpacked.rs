//! Runs programs from Debian packages that are unpacked but not installed, because installing them would
//! start servers.

use std::path::{Path, PathBuf};
use std::process::Command;

use tidegate_lab::sys::Netns;

/// A set of packages unpacked into one directory.
pub struct Unpacked {
    pub root: PathBuf,
    libraries: String,
}

impl Unpacked {
    /// Returns the programs that `cluster-tests/setup-tools.sh` has unpacked under `name`.
    pub fn get(name: &str) -> Unpacked {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../target/tools/{name}/root"));
        let root = root
            .canonicalize()
            .unwrap_or_else(|error| panic!("{name} is missing ({error}): run `make setup`"));
        let (at, lib) = (root.display(), format!("lib/{}-linux-gnu", std::env::consts::ARCH));
        // FRR keeps its libraries in a subdirectory.
        let libraries = format!("{at}/usr/{lib}:{at}/usr/{lib}/frr:{at}/{lib}");
        Unpacked { root, libraries }
    }

    /// Returns a command that runs `program` in a namespace with the packages' libraries. A relative path is
    /// resolved against `root`.
    pub fn command(&self, netns: &Netns, program: &str) -> Command {
        let mut command = netns.command(self.root.join(program));
        command.env("LD_LIBRARY_PATH", &self.libraries);
        command
    }
}
