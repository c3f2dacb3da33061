//! The clock by which this node judges scheduled rules. [`crate::schedules`] keeps it in step with the other members.

use std::sync::Mutex;
use std::time::Duration;
use tidegate_rules::ScheduleTime;
use tidegate_sync::agreed_time::{AgreedTime, LocalClocks};
use tidegate_sync_net::clock::time_since_system_boot;
use tidegate_util::{lock, unix_ms};

/// Interval for checking whether a rule has become active or inactive.
pub(crate) const EDGE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct ScheduleClock(Mutex<AgreedTime>);

impl ScheduleClock {
    pub(crate) fn new(is_member: bool) -> ScheduleClock {
        ScheduleClock(Mutex::new(if is_member { AgreedTime::Waiting } else { AgreedTime::Alone }))
    }

    pub(crate) fn now(&self) -> ScheduleTime {
        self.state().unix_ms(read_local_clocks()).map(|ms| ms.div_euclid(1_000))
    }

    pub(crate) fn state(&self) -> AgreedTime {
        *lock(&self.0)
    }

    pub(crate) fn update(&self, change: impl FnOnce(AgreedTime) -> AgreedTime) -> AgreedTime {
        let mut state = lock(&self.0);
        *state = change(*state);
        *state
    }
}

pub(crate) fn read_local_clocks() -> LocalClocks {
    LocalClocks { unix_ms: unix_ms() as i64, since_boot_ms: time_since_system_boot().as_millis() as i64 }
}
