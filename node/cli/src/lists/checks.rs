//! Refuses an implausible download before it replaces a list.

use crate::args::lists::FeedChecks;
use tidegate_api::AddressListEntry;

impl FeedChecks {
    pub(super) fn check_entry(&self, entry: &AddressListEntry) -> Result<(), String> {
        match (entry, self.min_prefix_length) {
            (AddressListEntry::Prefix(prefix), Some(min)) if prefix.prefix_len() < min => Err(refusal(
                &format!("{prefix} is wider than /{min}"),
                "lower MIN_PREFIX_LENGTH (`--min-prefix-length`)",
            )),
            (AddressListEntry::Host(host), _) if self.no_host_names => {
                Err(refusal(&format!("{host} is a host name"), "set HOST_NAMES=yes (omit `--no-host-names`)"))
            }
            _ => Ok(()),
        }
    }

    /// Checks the number of entries with which a list of `current` entries would be replaced.
    pub(super) fn check_size(&self, current: u64, new: u64) -> Result<(), String> {
        match (self.min_entries, self.max_shrink) {
            (Some(min), _) if new < min => Err(refusal(
                &format!("too few entries: {new} instead of at least {min}"),
                "lower MIN_ENTRIES (`--min-entries`)",
            )),
            (_, Some(percent)) if current.saturating_sub(new) * 100 > current * u64::from(percent) => {
                Err(refusal(
                    &format!(
                        "the list would shrink by more than {percent}%, from {current} entries to {new}"
                    ),
                    "run the feed once with MIN_ENTRIES=0 in its file (omit `--max-shrink`)",
                ))
            }
            _ => Ok(()),
        }
    }
}

fn refusal(reason: &str, remedy: &str) -> String {
    format!("{reason}; nothing was changed\n  help: check the source; if it is correct, {remedy}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_inclusive() {
        let checks = FeedChecks {
            min_entries: Some(2),
            max_shrink: Some(50),
            min_prefix_length: Some(7),
            no_host_names: true,
        };
        let sizes =
            [(0, 1), (0, 2), (10, 5), (11, 5)].map(|(current, new)| checks.check_size(current, new).is_ok());
        assert_eq!(sizes, [false, true, true, false]);
        let entries =
            ["fc00::/7", "8.0.0.0/6", "a.example"].map(|it| checks.check_entry(&it.parse().unwrap()).is_ok());
        assert_eq!(entries, [true, false, false]);
    }
}
