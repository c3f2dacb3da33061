//! Persists the differences between nodes that an operator has accepted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use tidegate_api::lock;

/// File in the cluster directory, with one name per line.
const FILE: &str = "accepted";
/// Maximum number of accepted differences.
pub(crate) const ACCEPTED_MAX: usize = 64;

/// The names of the accepted differences, such as `mtu:lan`.
pub(crate) struct Accepted {
    file: PathBuf,
    names: Mutex<BTreeSet<String>>,
}

impl Accepted {
    /// Loads the saved names. A missing or unreadable file gives an empty set.
    pub(crate) fn read(directory: &Path) -> Accepted {
        let file = directory.join(FILE);
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let names = text.lines().filter(|line| !line.is_empty()).take(ACCEPTED_MAX).map(str::to_owned);
        Accepted { file, names: Mutex::new(names.collect()) }
    }

    pub(crate) fn names(&self) -> Vec<String> {
        lock(&self.names).iter().cloned().collect()
    }

    /// Adds `names` if `is_accepted` is true, or otherwise removes them, and saves the result.
    ///
    /// # Errors
    /// Fails without changing anything if there would be too many names or the file cannot be written.
    pub(crate) fn change(&self, names: &[String], is_accepted: bool) -> std::io::Result<()> {
        let mut all = lock(&self.names);
        let mut next = all.clone();
        match is_accepted {
            true => next.extend(names.iter().cloned()),
            false => next.retain(|name| !names.contains(name)),
        }
        if next.len() > ACCEPTED_MAX {
            return Err(std::io::Error::other(format!(
                "at most {ACCEPTED_MAX} settings can be allowed to differ between nodes; nothing was \
                 changed\n  \
                 help: `tidegate node accept` lists them. To make room, remove one from the list with \
                 `tidegate node accept --again NAME` (it then counts as a problem again)"
            )));
        }
        if let Some(directory) = self.file.parent() {
            std::fs::create_dir_all(directory)?;
        }
        let new = self.file.with_extension("new");
        std::fs::write(&new, next.iter().map(|name| format!("{name}\n")).collect::<String>())?;
        std::fs::rename(&new, &self.file)?;
        *all = next;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_accepted_is_so_after_a_restart() {
        let directory = crate::fake::folder("accepted").join("not/there/yet");
        let names = |it: &Accepted| it.names().join(" ");
        let accepted = Accepted::read(&directory);
        accepted.change(&["way:wan".to_owned(), "mtu:lan".to_owned()], true).unwrap();
        assert_eq!(names(&Accepted::read(&directory)), "mtu:lan way:wan");
        accepted.change(&["mtu:lan".to_owned(), "zone:x".to_owned()], false).unwrap();
        assert_eq!(
            (names(&accepted), names(&Accepted::read(&directory))),
            ("way:wan".into(), "way:wan".into())
        );
        let many: Vec<String> = (0..ACCEPTED_MAX).map(|n| format!("way:{n}")).collect();
        assert!(accepted.change(&many, true).is_err());
        assert_eq!(names(&accepted), "way:wan");
    }
}
