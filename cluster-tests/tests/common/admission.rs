//! Limits the load of the labs that run at the same time.
//!
//! Every daemon uses CPU time even when it is idle. Too many large labs leave none for their tests, while too few small
//! ones leave the machine waiting for timers.

use std::fs::File;
use std::io::Write;
use std::sync::{Condvar, Mutex};
use std::thread::ThreadId;
use std::time::Duration;

/// The load that is always admitted: three pairs with a witness, or six single nodes.
const BASE_LOAD: u32 = 12;
/// The load that is admitted while the CPUs are idle for `SPARE_CPU_SHARE` of `SAMPLE_TIME`.
const MAX_LOAD: u32 = 24;
const SPARE_CPU_SHARE: f64 = 0.35;
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// The load of a test that needs CPU time itself, or whose daemons have no scheduling priority.
pub const HEAVY_LOAD: u32 = 6;

/// The load of each lab, with the thread of the test that uses it.
static LOADS: Mutex<Vec<(ThreadId, u32)>> = Mutex::new(Vec::new());
static LAB_ENDED: Condvar = Condvar::new();
/// Held by the test that is next, so that small labs cannot keep overtaking a large one.
static TURN: Mutex<()> = Mutex::new(());

/// A lab's share of the machine, until dropped.
pub struct Admission((ThreadId, u32));

impl Admission {
    /// Waits until there is room for a lab. Its load is the number of its members, plus one for its traffic.
    pub fn for_lab(members: u32) -> Admission {
        Admission::for_load(members + 1)
    }

    /// Waits until there is room for `load`. A test that has been admitted never waits again, because two such tests
    /// could wait for each other.
    pub fn for_load(load: u32) -> Admission {
        let (test, start) = (std::thread::current().id(), super::now());
        let is_admitted = LOADS.lock().unwrap().iter().any(|(thread, _)| *thread == test);
        let turn = (!is_admitted).then(|| TURN.lock().unwrap());
        let total = |loads: &[(ThreadId, u32)]| loads.iter().map(|(_, load)| load).sum::<u32>();
        let is_full =
            |loads: &mut Vec<_>| !is_admitted && !loads.is_empty() && total(loads) + load > BASE_LOAD;
        loop {
            let [idle_before, all_before] = cpu_ticks();
            let (mut loads, wait) =
                LAB_ENDED.wait_timeout_while(LOADS.lock().unwrap(), SAMPLE_TIME, is_full).unwrap();
            let [idle, all] = cpu_ticks();
            let has_spare_cpu = idle - idle_before >= SPARE_CPU_SHARE * (all - all_before);
            if !wait.timed_out() || has_spare_cpu && total(&loads) + load <= MAX_LOAD {
                loads.push((test, load));
                break;
            }
        }
        drop(turn);
        let waited_s = start.elapsed().as_secs_f64();
        if waited_s >= 0.1 {
            tidegate_lab::harness::forget_stalls();
            discount_wait(waited_s);
        }
        Admission((test, load))
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut loads = LOADS.lock().unwrap();
        let index = loads.iter().position(|entry| *entry == self.0).unwrap();
        loads.swap_remove(index);
        LAB_ENDED.notify_all();
    }
}

/// Returns the idle time and the total time of all CPUs.
fn cpu_ticks() -> [f64; 2] {
    let stat = std::fs::read_to_string("/proc/stat").unwrap();
    let ticks: Vec<f64> = stat.split_whitespace().skip(1).take(8).map(|it| it.parse().unwrap()).collect();
    [ticks[3], ticks.iter().sum()]
}

/// Adds a negative entry to `TEST_TIMES`, so that `make test-summary` does not count the wait as the test's own time.
fn discount_wait(seconds: f64) {
    let Some(path) = std::env::var_os("TEST_TIMES") else { return };
    let thread = std::thread::current();
    let line =
        format!("-{seconds:.1} waited {} {}\n", env!("CARGO_CRATE_NAME"), thread.name().unwrap_or("?"));
    // The runner creates the file, so that it belongs to the user and not to root.
    drop(File::options().append(true).open(path).and_then(|mut file| file.write_all(line.as_bytes())));
}
