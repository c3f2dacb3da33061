//! What the daemon and the commands must both know about a node's next start.

use crate::{Config, Role};
use std::io;
use std::path::{Path, PathBuf};
use tidegate_util::files::{DEFAULT_MODE, write_durably};

/// The package's `postinst` writes the same text.
const MEMBER_MARKER_TEXT: &str =
    "This node has been a cluster member. While this file exists, the node ignores its policy file.\n";

/// What would happen if the daemon started with a valid configuration.
#[derive(Debug, Default)]
pub struct StartupPrediction {
    /// The reasons why the daemon would refuse to start.
    pub errors: Vec<String>,
    /// The reasons why it would start without the text of its policy file.
    pub warnings: Vec<String>,
}

impl Config {
    /// Returns the path of the file that says that this node has been a cluster member. It lies beside the
    /// configuration, because it must outlast the state directory.
    pub fn member_marker_path(&self) -> PathBuf {
        self.config_file_path.with_added_extension("member")
    }

    /// Writes the marker of a member, unless it exists. A witness needs none, because it has no policy file.
    pub fn write_member_marker(&self) -> io::Result<()> {
        let marker: PathBuf = self.member_marker_path();
        let is_device: bool = marker.parent() == Some(Path::new("/dev"));
        if self.role == Role::Witness || is_device || marker.exists() {
            return Ok(());
        }
        write_durably(&marker, MEMBER_MARKER_TEXT.as_bytes(), DEFAULT_MODE)
    }

    /// Returns advice for a member that would enforce its policy file if it lost its state directory.
    pub fn describe_missing_member_marker(&self) -> Option<String> {
        let (policy, marker): (&PathBuf, PathBuf) = (self.policy.as_ref()?, self.member_marker_path());
        (self.role == Role::Node && !marker.exists()).then(|| {
            format!(
                "if this member loses its state directory, it will enforce the outdated policy in {}; delete the \
                 `policy` line from {}, or create the file {}",
                policy.display(),
                self.config_file_path.display(),
                marker.display()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    /// Fails if two configurations in one directory share a marker, or if a member without a `policy` line is told
    /// to delete it.
    #[test]
    fn only_a_member_with_a_policy_file_needs_its_marker() {
        let parse = |first_line: &str| {
            let text =
                format!("{first_line}\n[cluster]\n[[port]]\nname = \"a\"\nzone = \"a\"\ninterface = \"a\"\n");
            crate::parse(Path::new("/nonexistent/fw-1.toml"), text).unwrap()
        };
        let config = parse("policy = \"policy.toml\"");
        assert_eq!(config.member_marker_path(), Path::new("/nonexistent/fw-1.toml.member"));
        assert!(config.describe_missing_member_marker().unwrap().contains("delete the `policy` line"));
        assert_eq!(parse("").describe_missing_member_marker(), None);
    }
}
