//! Boot numbers: which start of a node something belongs to.

use super::{Directory, IdentityError};
use crate::files::{self, FileError};
use std::io;

/// The number of a start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BootNumber {
    /// The number.
    pub number: u32,
    /// Whether the next start will know of it.
    pub is_kept: bool,
}

impl Directory {
    /// The boot number of a start at `clock_s` (seconds since 1970): that, unless an earlier start had it or a later
    /// one, because two followed one another within a second or the clock was set back. Written down before this returns, so
    /// that no number is used twice; if it cannot be, only the clock sees to that: wait until it is past the number. Where nothing
    /// is written down, the start in which the node became a member may have been in this very second.
    ///
    /// # Errors
    /// What is there cannot be read, or there are no numbers left.
    pub fn next_boot(&self, clock_s: u32) -> Result<BootNumber, IdentityError> {
        let path = self.path().join(super::BOOT);
        let unreadable = |reason: String| IdentityError::Unreadable { path: path.clone(), reason };
        let last = match files::read(&path, false)? {
            None => None,
            Some(bytes) => {
                let text = String::from_utf8_lossy(&bytes);
                Some(
                    text.trim()
                        .parse::<u32>()
                        .map_err(|e| unreadable(format!("invalid boot number: {e}")))?,
                )
            }
        };
        let number = match last {
            None => clock_s.saturating_add(1),
            Some(last) => {
                let next = last.checked_add(1).ok_or_else(|| FileError::Io {
                    what: "increment the boot number in",
                    path: path.clone(),
                    error: io::ErrorKind::InvalidData.into(),
                })?;
                clock_s.max(next)
            }
        };
        Ok(BootNumber { number, is_kept: self.write_boot(number) })
    }

    /// Writes down the start in which the node has become a member, which the clock alone has numbered. If the next one had a
    /// lower number, other members would take its heartbeats for those of a start that is over.
    pub fn keep_first_boot(&self, number: u32) {
        if !self.path().join(super::BOOT).exists() {
            self.write_boot(number);
        }
    }

    fn write_boot(&self, number: u32) -> bool {
        let kept = files::write(&self.path().join(super::BOOT), format!("{number}\n").as_bytes(), 0o600);
        kept.inspect_err(|error| tracing::warn!("cannot save the boot number: {error}")).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Goes red when the clock alone says which boot it is, or what is no number passes for one.
    #[test]
    fn no_boot_number_comes_twice_whatever_the_clock_says() {
        let dir = tempfile::tempdir().unwrap();
        let directory = Directory::create(&dir.path().join("id")).unwrap();
        let boots: Vec<u32> =
            [100, 100, 90, 300].iter().map(|clock| directory.next_boot(*clock).unwrap().number).collect();
        // 100 is the start in which it joined.
        assert_eq!(boots, [101, 102, 103, 300]);
        let joined = Directory::create(&dir.path().join("joined")).unwrap();
        [100, 50].into_iter().for_each(|number| joined.keep_first_boot(number));
        assert_eq!(joined.next_boot(90).unwrap().number, 101);
        for bad in ["", "x", "4294967295", "99999999999"] {
            std::fs::write(directory.path().join("boot"), bad).unwrap();
            assert!(directory.next_boot(100).is_err(), "{bad}");
        }
    }
}
