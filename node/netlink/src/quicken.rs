//! How soon the kernel notices, on a port, that a neighbour has silently changed its MAC.
//!
//! A router of the kernel's own confirms a neighbour by its upper layers; ours never will, because the
//! kernel does not see what is forwarded. With its defaults a silent change would black-hole a
//! neighbour for up to 54 s (45 s reachable, 5 s delay, three probes). On ports the first two are
//! shortened; a value that somebody has set lower stays. And only the first probe goes to the old MAC: the
//! others ask everybody.

use std::path::Path;

/// Mean time that a confirmed neighbour counts as reachable (the kernel draws 0.5 to 1.5 times this).
const REACHABLE_MS: u64 = 10_000;
/// Seconds between the first use of a stale neighbour and its first probe.
const DELAY_S: u64 = 1;
/// Probes that go to the MAC that is known, and those that everybody gets after them; by default 3 and 0.
const PROBES: [u64; 2] = [1, 2];

/// Shortens the neighbour timers of an interface; `root` is `/proc/sys/net`. What cannot be set stays
/// as it is: only the time to notice suffers.
pub fn quicken(root: &Path, interface: &str) {
    for family in ["ipv4", "ipv6"] {
        let dir = root.join(family).join("neigh").join(interface);
        lower(&dir.join("base_reachable_time_ms"), REACHABLE_MS);
        lower(&dir.join("delay_first_probe_time"), DELAY_S);
        // In this order: a neighbour is never without probes.
        change(&dir.join("mcast_resolicit"), PROBES[1], |now| now == 0);
        lower(&dir.join("ucast_solicit"), PROBES[0]);
    }
}

fn lower(path: &Path, most: u64) {
    change(path, most, |now| now > most);
}

fn change(path: &Path, to: u64, from: impl FnOnce(u64) -> bool) {
    let Ok(text) = std::fs::read_to_string(path) else { return };
    if text.trim().parse::<u64>().is_ok_and(from)
        && let Err(error) = std::fs::write(path, to.to_string())
    {
        tracing::debug!(path = %path.display(), %error, "cannot tune the kernel's neighbour probing; a \
            neighbour's new MAC address may take longer to detect");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_operator_has_set_lower_stays() {
        // Write without looking and an operator's 5 s would become 10 s. Without a probe for everybody, a neighbour with a new
        // MAC is lost until the old one has failed.
        let root = std::env::temp_dir().join(format!("tidegate-neigh-{}", std::process::id()));
        let dir = root.join("ipv4/neigh/eth0.7");
        std::fs::create_dir_all(&dir).unwrap();
        std::fs::write(dir.join("base_reachable_time_ms"), "30000\n").unwrap();
        std::fs::write(dir.join("delay_first_probe_time"), "1\n").unwrap();
        std::fs::write(dir.join("ucast_solicit"), "3\n").unwrap();
        std::fs::write(dir.join("mcast_resolicit"), "0\n").unwrap();
        quicken(&root, "eth0.7");
        let read = |name| std::fs::read_to_string(dir.join(name)).unwrap();
        assert_eq!(read("base_reachable_time_ms"), "10000");
        assert_eq!(read("delay_first_probe_time"), "1\n");
        assert_eq!((read("ucast_solicit"), read("mcast_resolicit")), ("1".to_owned(), "2".to_owned()));
        std::fs::remove_dir_all(root).unwrap();
    }
}
