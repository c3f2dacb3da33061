//! Detects interfaces that have received nothing since their carrier came up. A switch that runs spanning
//! tree blocks a new link for 30 to 50 s, and a node behind it cannot carry traffic until then.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// After this long without a packet, the link is assumed to be idle instead of blocked.
const QUIET_MAX: Duration = Duration::from_secs(60);

/// The link state of one interface.
#[derive(Clone, Copy)]
enum Carrier {
    Down,
    /// The time at which the carrier came up, and the receive count at that time.
    New(Instant, u64),
    Heard,
}

/// Link states by port name.
#[derive(Default)]
pub(super) struct QuietPorts(BTreeMap<String, Carrier>);

impl QuietPorts {
    /// Updates the port's state, and returns true if its carrier came up less than `QUIET_MAX` ago and it has
    /// received nothing since. `packets` is the receive count since the daemon started.
    pub(super) fn is_quiet(&mut self, port: &str, is_up: bool, packets: u64, now: Instant) -> bool {
        let next = match (is_up, self.0.get(port)) {
            (false, _) => Carrier::Down,
            (true, Some(Carrier::Down)) => Carrier::New(now, packets),
            (true, Some(Carrier::New(since, before)))
                if *before == packets && now.duration_since(*since) < QUIET_MAX =>
            {
                return true;
            }
            (true, None) if packets == 0 => Carrier::New(now, 0),
            (true, _) => Carrier::Heard,
        };
        self.0.insert(port.to_owned(), next);
        matches!(next, Carrier::New(..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_quiet_until_it_hears_something_or_for_a_minute() {
        let (start, mut ports) = (Instant::now(), QuietPorts::default());
        let mut is_quiet =
            |is_up, packets, s| ports.is_quiet("lan", is_up, packets, start + Duration::from_secs(s));
        assert_eq!([is_quiet(true, 0, 0), is_quiet(true, 0, 9), is_quiet(true, 1, 10)], [true, true, false]);
        assert!(!is_quiet(true, 1, 99), "it has heard something");
        assert_eq!(
            [is_quiet(false, 1, 100), is_quiet(true, 1, 101), is_quiet(true, 1, 130)],
            [false, true, true]
        );
        assert!(!is_quiet(true, 1, 161), "nobody may be there");
    }
}
