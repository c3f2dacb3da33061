//! Reads the CPU time of threads from the scheduler, and pins processes to CPUs.
//!
//! The scheduler counts in nanoseconds, and does not distinguish user time from system time. Unless the kernel
//! has `CONFIG_IRQ_TIME_ACCOUNTING`, it charges a softirq to the thread in whose context the softirq runs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nix::sched::{CpuSet, sched_setaffinity};
use nix::unistd::Pid;

use crate::LabError;
use crate::sys::read_file;

/// The name of a CPU's softirq thread, without the CPU number.
pub(super) const KSOFTIRQD_PREFIX: &str = "ksoftirqd/";

/// CPU time in nanoseconds, by thread name. Threads with the same name share an entry.
pub(super) type ThreadTimes = BTreeMap<String, u64>;

/// The name and the accumulated CPU time in nanoseconds of some threads at one moment, by thread ID.
#[derive(Debug, Default)]
pub(super) struct ThreadSnapshot(BTreeMap<i32, (String, u64)>);

impl ThreadSnapshot {
    /// Reads all threads of the processes. The time of a running thread can be up to one tick out of date.
    pub(super) fn read(pids: &[i32]) -> Result<ThreadSnapshot, LabError> {
        let mut snapshot: ThreadSnapshot = ThreadSnapshot::default();
        for pid in pids {
            for thread in list_threads(*pid)? {
                let dir: PathBuf = PathBuf::from(format!("/proc/{pid}/task/{thread}"));
                match read_file(&dir.join("comm")).and_then(|name| Ok((name, read_run_time_ns(&dir)?))) {
                    Ok((name, time_ns)) => {
                        snapshot.0.insert(thread, (name.trim_end().to_owned(), time_ns));
                    }
                    // The thread has exited since it was listed.
                    Err(_) if !dir.exists() => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(snapshot)
    }

    /// Returns the CPU time used since `earlier`. Threads that have exited in the meantime are omitted.
    pub(super) fn since(&self, earlier: &ThreadSnapshot) -> ThreadTimes {
        let mut times: ThreadTimes = ThreadTimes::new();
        for (thread, (name, time_ns)) in &self.0 {
            let earlier_ns: u64 = earlier.0.get(thread).map_or(0, |(_, time_ns)| *time_ns);
            *times.entry(name.clone()).or_default() += time_ns.saturating_sub(earlier_ns);
        }
        times
    }
}

/// Returns the calling thread's CPU time in nanoseconds, as of its last sleep or the last tick.
pub(super) fn own_run_time_ns() -> Result<u64, LabError> {
    read_run_time_ns(Path::new("/proc/thread-self"))
}

fn read_run_time_ns(thread_dir: &Path) -> Result<u64, LabError> {
    let path: PathBuf = thread_dir.join("schedstat");
    let text: String = read_file(&path)?;
    parse_run_time_ns(&text)
        .ok_or_else(|| LabError::CheckFailed(format!("{} contains no run time: {text}", path.display())))
}

/// Parses `schedstat`, whose fields are the run time, the time spent waiting for a CPU, and a count of runs.
fn parse_run_time_ns(schedstat: &str) -> Option<u64> {
    schedstat.split_ascii_whitespace().next()?.parse().ok()
}

/// Returns the process ID of a CPU's softirq thread, or `None` if a PID namespace hides kernel threads.
pub(super) fn find_ksoftirqd(cpu: usize) -> Result<Option<i32>, LabError> {
    Ok(find_processes(&format!("{KSOFTIRQD_PREFIX}{cpu}\n"))?.pop())
}

/// Returns the processes whose name, with a final newline, starts with `prefix`.
pub(super) fn find_processes(prefix: &str) -> Result<Vec<i32>, LabError> {
    let mut pids = list_ids(Path::new("/proc"))?;
    pids.retain(|pid| {
        read_file(Path::new(&format!("/proc/{pid}/comm"))).is_ok_and(|comm| comm.starts_with(prefix))
    });
    Ok(pids)
}

/// Pins all current threads of a process to one CPU.
pub(super) fn pin_process(pid: i32, cpu: usize) -> Result<(), LabError> {
    let fail: &dyn Fn(nix::errno::Errno) -> LabError =
        &|errno| LabError::system(format!("move process {pid} to CPU {cpu}"), errno);
    let mut set: CpuSet = CpuSet::new();
    set.set(cpu).map_err(fail)?;
    for thread in list_threads(pid)? {
        // A thread may exit during the loop. If the whole process were gone, listing its threads would have
        // failed.
        match sched_setaffinity(Pid::from_raw(thread), &set) {
            Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
            Err(errno) => return Err(fail(errno)),
        }
    }
    Ok(())
}

fn list_threads(pid: i32) -> Result<Vec<i32>, LabError> {
    list_ids(Path::new(&format!("/proc/{pid}/task")))
}

/// Returns the numeric entries of a directory in `/proc`.
fn list_ids(dir: &Path) -> Result<Vec<i32>, LabError> {
    let entries: std::fs::ReadDir = std::fs::read_dir(dir).map_err(|source| LabError::File {
        action: "list",
        path: dir.into(),
        source,
    })?;
    Ok(entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(threads: &[(i32, &str, u64)]) -> ThreadSnapshot {
        ThreadSnapshot(threads.iter().map(|&(id, name, time_ns)| (id, (name.to_owned(), time_ns))).collect())
    }

    #[test]
    fn run_time_excludes_waiting_time() {
        assert_eq!(parse_run_time_ns("5000123456 85757 12\n"), Some(5_000_123_456));
        assert_eq!(parse_run_time_ns(""), None);
    }

    /// Thread 3 exits and thread 4 starts. Subtracting totals by name would hide the work of thread 2.
    #[test]
    fn differences_are_taken_per_thread() {
        let earlier = snapshot(&[(1, "worker", 100), (2, "pool", 10), (3, "pool", 900)]);
        let later = snapshot(&[(1, "worker", 150), (2, "pool", 30), (4, "pool", 5)]);
        assert_eq!(later.since(&earlier), ThreadTimes::from([("pool".into(), 25), ("worker".into(), 50)]));
    }
}
