//! The clock by which this node judges scheduled rules. [`crate::schedules`] keeps it in step with the other members.

use std::sync::Mutex;
use std::time::Duration;
use tidegate_rules::ScheduleTime;
use tidegate_sync::agreed_time::{AgreedTime, LocalClocks};
use tidegate_sync_net::clock::time_since_system_boot;
use tidegate_util::{lock, unix_ms};

/// Interval for checking whether a rule has become active or inactive.
pub(crate) const EDGE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The system's clocks are read under the lock, so that no update can undercut a time that was already handed out.
pub(crate) struct ScheduleClock(Mutex<AgreedTime>);

impl ScheduleClock {
    pub(crate) fn new(needs_members: bool) -> ScheduleClock {
        ScheduleClock(Mutex::new(if needs_members { AgreedTime::Waiting } else { AgreedTime::Alone }))
    }

    pub(crate) fn now(&self) -> ScheduleTime {
        self.with_state(|state, local| state.unix_ms(local)).map(|ms| ms.div_euclid(1_000))
    }

    pub(crate) fn with_state<T>(&self, action: impl FnOnce(&mut AgreedTime, LocalClocks) -> T) -> T {
        let mut state = lock(&self.0);
        action(&mut state, LocalClocks { unix_ms: unix_ms() as i64, since_boot_ms: since_boot_ms() })
    }
}

pub(crate) fn since_boot_ms() -> i64 {
    time_since_system_boot().as_millis() as i64
}
