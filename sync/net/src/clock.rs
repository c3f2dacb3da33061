//! Two clocks: a monotonic clock that includes suspended time, for code that must notice a pause, and the
//! wall clock, for certificates.
//!
//! [`std::time::Instant`] stops while the machine is suspended, and so do all timers and timeouts. A node
//! that relied on it would resume as if no time had passed.

use rustix::time::{ClockId, clock_gettime};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the time since the machine started, including time spent suspended. This clock cannot be set.
pub fn time_since_system_boot() -> Duration {
    let now = clock_gettime(ClockId::Boottime);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// The wall clock that is used for certificate validity. All clones share the same offset.
#[derive(Clone, Default, Debug)]
pub struct CertificateClock {
    system_clock_offset_s: Arc<AtomicI64>,
}

impl CertificateClock {
    /// Returns the Unix time in seconds.
    pub fn now_unix_s(&self) -> u64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        since_epoch.as_secs().saturating_add_signed(self.system_clock_offset_s.load(Ordering::Relaxed))
    }

    /// Sets the clock's offset in seconds, to simulate clock skew in tests.
    pub fn set_offset(&self, offset_s: i64) {
        self.system_clock_offset_s.store(offset_s, Ordering::Relaxed);
    }
}

impl TimeProvider for CertificateClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::from_secs(self.now_unix_s())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Offset between `CLOCK_BOOTTIME` and `CLOCK_MONOTONIC` in the test's time namespace, which simulates a
    /// suspend of this length.
    const SUSPENDED_S: u64 = 100_000_000;
    const CHILD_ENV_VAR: &str = "TIDEGATE_TEST_SUSPENDED";

    // Containers and some distributions deny namespaces to other users than root.
    #[tidegate_test_macros::root_test]
    fn since_boot_includes_suspended_time() {
        // Fails if `time_since_system_boot` uses `CLOCK_MONOTONIC`.
        if std::env::var_os(CHILD_ENV_VAR).is_some() {
            assert!(time_since_system_boot().as_secs() > SUSPENDED_S);
            return;
        }
        let test_args = ["--exact", "clock::tests::since_boot_includes_suspended_time"];
        let child = Command::new("unshare")
            .args(["--user", "--map-root-user", "--time", "--boottime", &SUSPENDED_S.to_string(), "--fork"])
            .arg(std::env::current_exe().unwrap())
            .args(test_args)
            .env(CHILD_ENV_VAR, "1")
            .output()
            .unwrap();
        let stdout = String::from_utf8_lossy(&child.stdout);
        assert!(child.status.success() && stdout.contains("1 passed"), "{child:?}");
    }
}
