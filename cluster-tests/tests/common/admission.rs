//! Limits the load of the labs that run at the same time.
//!
//! Every daemon uses CPU time even when it is idle. Too many large labs leave none for their tests, while too few small
//! ones leave the machine waiting for timers.

use std::fs::File;
use std::io::Write;
use std::sync::{Condvar, Mutex};
use std::thread::ThreadId;

/// A lab's load is its number of members, plus one for its traffic. This allows four pairs with a witness, or eight
/// single nodes.
const MAX_LOAD: u32 = 16;

/// The load of each lab, with the thread of the test that uses it.
static LOADS: Mutex<Vec<(ThreadId, u32)>> = Mutex::new(Vec::new());
static LAB_ENDED: Condvar = Condvar::new();
/// Held by the test that is next, so that small labs cannot keep overtaking a large one.
static TURN: Mutex<()> = Mutex::new(());

/// A lab's share of the machine, until dropped.
pub struct Admission((ThreadId, u32));

impl Admission {
    /// Waits until there is room for a lab. A test that already has a lab never waits, because two such tests could
    /// wait for each other.
    pub fn wait(members: u32) -> Admission {
        let (test, load, start) = (std::thread::current().id(), members + 1, super::now());
        let has_lab = LOADS.lock().unwrap().iter().any(|(thread, _)| *thread == test);
        let _turn = (!has_lab).then(|| TURN.lock().unwrap());
        let is_full = |loads: &mut Vec<(ThreadId, u32)>| {
            !has_lab && !loads.is_empty() && loads.iter().map(|(_, load)| load).sum::<u32>() + load > MAX_LOAD
        };
        LAB_ENDED.wait_while(LOADS.lock().unwrap(), is_full).unwrap().push((test, load));
        discount_wait(start.elapsed().as_secs_f64());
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

/// Adds a negative entry to `TEST_TIMES`, so that `make test-summary` does not count the wait as the test's own time.
fn discount_wait(seconds: f64) {
    let Some(path) = std::env::var_os("TEST_TIMES").filter(|_| seconds >= 0.1) else { return };
    let thread = std::thread::current();
    let line =
        format!("-{seconds:.1} waited {} {}\n", env!("CARGO_CRATE_NAME"), thread.name().unwrap_or("?"));
    // The runner creates the file, so that it belongs to the user and not to root.
    drop(File::options().append(true).open(path).and_then(|mut file| file.write_all(line.as_bytes())));
}
