//! Runs programs from Debian packages that are unpacked but not installed, because installing them would
//! start servers.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::Netns;
use crate::LabError;

/// A set of packages unpacked into one directory.
pub struct UnpackedPackages {
    pub root: PathBuf,
    library_path: String,
}

impl UnpackedPackages {
    /// Returns the programs that `cluster-tests/setup-tools.sh` has unpacked under `name`.
    pub fn find(name: &str) -> Result<UnpackedPackages, LabError> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../target/tools/{name}/root"));
        let root = root
            .canonicalize()
            .map_err(|source| LabError::ProgramMissing { program: name.into(), source })?;
        let (root_dir, lib) = (root.display(), format!("lib/{}-linux-gnu", std::env::consts::ARCH));
        // FRR keeps its libraries in a subdirectory.
        let library_path = format!("{root_dir}/usr/{lib}:{root_dir}/usr/{lib}/frr:{root_dir}/{lib}");
        Ok(UnpackedPackages { root, library_path })
    }

    /// Returns a command that runs `program` in a namespace with the packages' libraries. A relative path is
    /// resolved against `root`.
    pub fn command(&self, netns: &Netns, program: &str) -> Command {
        let mut command = netns.command(self.root.join(program));
        command.env("LD_LIBRARY_PATH", &self.library_path);
        command
    }
}
