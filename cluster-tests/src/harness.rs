//! Runs the body of a `#[lab_test]`, and decides whether a machine stall excuses its failure.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::lab::{DEFAULT_POLICY, RAISE_PRIORITY_SCRIPT};
use crate::sys::find_binary;

thread_local! {
    /// The stall monitor of the test that runs on this thread.
    static MONITOR: RefCell<Option<Child>> = const { RefCell::new(None) };
}

/// Runs a test, and panics if it fails. With `may_repeat`, a failure during a stall beyond the labs' failure timeout
/// is followed by one more attempt, and is recorded in the file that `TEST_REPEATS` names.
pub fn run_lab_test(test: fn(), may_repeat: bool) {
    let measure = |attempt: &mut dyn FnMut()| {
        MONITOR.set(Some(start_monitor()));
        attempt();
        stop_monitor().unwrap_or_default()
    };
    run_attempts(&test, may_repeat, &measure, &record_repeat);
}

/// Discards the stalls that this thread's test has seen so far, because they cannot have harmed it.
pub fn forget_stalls() {
    if stop_monitor().is_some() {
        MONITOR.set(Some(start_monitor()));
    }
}

/// Returns the longest stall, or `None` if this thread has no monitor.
fn stop_monitor() -> Option<Duration> {
    let report = MONITOR.take()?.wait_with_output().expect("the monitor is a child of this process").stdout;
    Some(Duration::from_millis(String::from_utf8_lossy(&report).trim().parse().unwrap_or(0)))
}

/// `measure` calls its argument, and returns the longest stall in that time.
fn run_attempts(
    test: &dyn Fn(),
    may_repeat: bool,
    measure: &impl Fn(&mut dyn FnMut()) -> Duration,
    on_repeat: &dyn Fn(String),
) {
    let mut failure = None;
    let stall = measure(&mut || failure = catch_unwind(AssertUnwindSafe(test)).err());
    let Some(panic) = failure else { return };
    eprintln!("longest machine stall during this test: {stall:?}");
    if !may_repeat || stall <= failure_timeout() {
        resume_unwind(panic);
    }
    let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
    let first_line = message.and_then(|text| text.lines().next()).unwrap_or_default();
    on_repeat(format!("after a stall of {stall:?}; its first failure was: {first_line:.300}"));
    run_attempts(test, false, measure, on_repeat);
}

/// Returns the failure detection time of the labs' default policy.
pub fn failure_timeout() -> Duration {
    let policy = tidegate_policy::check(DEFAULT_POLICY, "policy.toml").parsed_policy;
    Duration::from_millis(
        policy.expect("the lab's policy is valid").replication.failure_detection_ms().into(),
    )
}

/// The monitor is a process with the daemons' priority, because load that delays only the tests excuses nothing.
fn start_monitor() -> Child {
    Command::new("setsid")
        .args(["sh", "-c", RAISE_PRIORITY_SCRIPT])
        .arg(find_binary("tidegate-lab", "TIDEGATE_LAB_BIN").unwrap_or_else(|error| panic!("{error}")))
        .arg("longest-stall")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("cannot start the stall monitor")
}

fn record_repeat(reason: String) {
    let line = format!("repeated {} {reason}\n", std::thread::current().name().unwrap_or("a test"));
    // Unlike `eprintln!`, this is shown even if the test then passes.
    drop(std::io::stderr().write_all(line.as_bytes()));
    if let Some(path) = std::env::var_os("TEST_REPEATS") {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes())).expect("cannot write to TEST_REPEATS");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn only_a_long_stall_earns_one_repeat() {
        for (failures, may_repeat, stall_ms, passes, expected_attempts) in [
            (0, true, 900, true, 1),
            (1, true, 900, true, 2),
            (2, true, 900, false, 2),
            (1, true, 500, false, 1),
            (1, false, 900, false, 1),
        ] {
            let attempts = Cell::new(0);
            let repeats = Cell::new(0);
            let test = || assert!(attempts.replace(attempts.get() + 1) >= failures, "lost a packet");
            let measure = |attempt: &mut dyn FnMut()| {
                attempt();
                Duration::from_millis(stall_ms)
            };
            let on_repeat = |reason: String| {
                assert!(reason.ends_with("lost a packet"), "{reason}");
                repeats.set(repeats.get() + 1);
            };
            let result =
                catch_unwind(AssertUnwindSafe(|| run_attempts(&test, may_repeat, &measure, &on_repeat)));
            assert_eq!(
                (result.is_ok(), attempts.get(), repeats.get()),
                (passes, expected_attempts, expected_attempts - 1),
                "{failures} failures, a stall of {stall_ms} ms"
            );
        }
    }
}
