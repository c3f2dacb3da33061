//! Persists the differences between nodes that an operator has accepted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use tidegate_sync_net::blocking::run_blocking;
use tidegate_util::files::write_state_file;
use tidegate_util::lock;

/// File in the cluster directory, with one name per line.
const FILE_NAME: &str = "accepted";
/// Maximum number of accepted differences.
pub(crate) const MAX_ACCEPTED_DIFFERENCES: usize = 64;

/// The names of the accepted differences, such as `mtu:lan`.
pub(crate) struct AcceptedReadinessDifferences {
    /// Only writers take this lock, so that readers never wait for the disk.
    file: Mutex<PathBuf>,
    names: Mutex<BTreeSet<String>>,
}

impl AcceptedReadinessDifferences {
    /// Loads the saved names. A missing or unreadable file gives an empty set.
    pub(crate) fn load(directory: &Path) -> AcceptedReadinessDifferences {
        let file = directory.join(FILE_NAME);
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let names =
            text.lines().filter(|line| !line.is_empty()).take(MAX_ACCEPTED_DIFFERENCES).map(str::to_owned);
        AcceptedReadinessDifferences { file: Mutex::new(file), names: Mutex::new(names.collect()) }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        lock(&self.names).iter().cloned().collect()
    }

    /// Adds `names` if `is_accepted` is true, or otherwise removes them, and saves the result.
    ///
    /// # Errors
    /// Fails without changing anything if there would be too many names or the file cannot be written.
    pub(crate) fn set_accepted(&self, names: &[String], is_accepted: bool) -> std::io::Result<()> {
        let file = run_blocking(|| lock(&self.file));
        let mut next = lock(&self.names).clone();
        match is_accepted {
            true => next.extend(names.iter().cloned()),
            false => next.retain(|name| !names.contains(name)),
        }
        if next.len() > MAX_ACCEPTED_DIFFERENCES {
            return Err(std::io::Error::other(format!(
                "at most {MAX_ACCEPTED_DIFFERENCES} settings can be allowed to differ between nodes; nothing was \
                 changed\n  \
                 help: `tidegate node accept` lists them. To make room, remove one from the list with \
                 `tidegate node accept --again NAME` (it then counts as a problem again)"
            )));
        }
        let text: String = next.iter().map(|name| format!("{name}\n")).collect();
        run_blocking(|| write_state_file(&file, text.as_bytes()))?;
        *lock(&self.names) = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_differences_survive_restart() {
        let temp_dir = crate::fake::create_temp_dir("accepted");
        let directory = temp_dir.path().join("not/there/yet");
        let names = |it: &AcceptedReadinessDifferences| it.names().join(" ");
        let accepted = AcceptedReadinessDifferences::load(&directory);
        accepted.set_accepted(&["way:wan".to_owned(), "mtu:lan".to_owned()], true).unwrap();
        assert_eq!(names(&AcceptedReadinessDifferences::load(&directory)), "mtu:lan way:wan");
        accepted.set_accepted(&["mtu:lan".to_owned(), "zone:x".to_owned()], false).unwrap();
        assert_eq!(
            (names(&accepted), names(&AcceptedReadinessDifferences::load(&directory))),
            ("way:wan".into(), "way:wan".into())
        );
        let many: Vec<String> = (0..MAX_ACCEPTED_DIFFERENCES).map(|n| format!("way:{n}")).collect();
        assert!(accepted.set_accepted(&many, true).is_err());
        assert_eq!(names(&accepted), "way:wan");
    }
}
