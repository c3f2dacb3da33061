//! Manages a member's daemon: starts it so that it can outlive this process, waits for readiness, and stops
//! it by process ID.

use crate::sys::HttpConnection;
use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use super::plan::{METRICS_LISTEN, NodePlan};
use crate::LabError;
use crate::sys::{Netns, ProcessId, StopFlag, describe_kernel_stacks, read_file, write_file};

/// The readiness timeout, in seconds. Mapping a table of 50 million sessions takes a while.
const READY_TIMEOUT_S: u64 = 60;
/// The time allowed for a graceful shutdown before the daemon is killed.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A shell wrapper that raises the scheduling weight of its session (autogroup) above all others, and then
/// executes its arguments. With autogrouping, the kernel divides CPU time between sessions first, and a
/// mostly idle session can wait for seconds. Kernels without autogrouping do not have the file.
pub(crate) const RAISE_PRIORITY_SCRIPT: &str =
    r#"{ echo -19 >/proc/self/autogroup; } 2>/dev/null; exec "$0" "$@""#;

/// A daemon that this process started.
#[derive(Debug)]
pub struct Daemon {
    node: NodePlan,
    child: Child,
    process: ProcessId,
}

impl Daemon {
    /// Starts `tidegate run` in the member's namespace and records its process ID. The daemon gets its own
    /// session, so Ctrl-C and a terminal hangup do not reach it. `high_priority` raises its scheduling
    /// priority.
    pub fn start(node: &NodePlan, binary: PathBuf, high_priority: bool) -> Result<Daemon, LabError> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(&node.log_path)
            .map_err(|source| LabError::File { action: "open", path: node.log_path.clone(), source })?;
        let stderr_log = log.try_clone().map_err(|source| LabError::system("duplicate the log", source))?;
        // `ip` and `setsid` each exec the next program, so the child's process ID is the daemon's.
        let shell: &[_] = if high_priority { &["sh", "-c", RAISE_PRIORITY_SCRIPT] } else { &[] };
        let mut child = Netns::new(&node.netns)
            .command("setsid")
            .args(shell)
            .arg(binary)
            .args(["run", "--config"])
            .arg(&node.config_path)
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(stderr_log)
            .spawn()
            .map_err(|source| LabError::ProgramMissing { program: "ip".into(), source })?;
        match write_process_record(&child, node) {
            Ok(process) => Ok(Daemon { node: node.clone(), child, process }),
            Err(error) => {
                // Without a record, the daemon could not be stopped later. These calls can only fail if it
                // has already exited.
                let _ = child.kill();
                let _ = child.wait();
                Err(error)
            }
        }
    }

    /// Waits until `/readyz` succeeds, which means that the daemon is fully operational.
    pub fn wait_ready(&mut self, stop: &StopFlag) -> Result<(), LabError> {
        self.wait_probe("/readyz", stop)
    }

    /// Waits until `/livez` succeeds. The daemon may still be waiting to join a cluster.
    pub fn wait_alive(&mut self, stop: &StopFlag) -> Result<(), LabError> {
        self.wait_probe("/livez", stop)
    }

    fn wait_probe(&mut self, path: &str, stop: &StopFlag) -> Result<(), LabError> {
        let start = Instant::now();
        let netns = Netns::new(&self.node.netns);
        loop {
            stop.check()?;
            if let Some(status) = self.try_wait()? {
                let (node, log_tail) = (self.node.name.clone(), self.log_tail());
                return Err(LabError::DaemonExited { node, status, log_tail });
            }
            let last_response = match http_get(&netns, path) {
                Ok((200, _)) => return Ok(()),
                Ok((status, body)) => format!("HTTP {status} {}", body.trim()),
                Err(error) => error.to_string(),
            };
            if start.elapsed().as_secs() >= READY_TIMEOUT_S {
                eprintln!("{}", describe_kernel_stacks());
                let (node, log_tail) = (self.node.name.clone(), self.log_tail());
                return Err(LabError::NotReady { node, waited_s: READY_TIMEOUT_S, last_response, log_tail });
            }
            stop.sleep(Duration::from_millis(20))?;
        }
    }

    pub fn process(&self) -> ProcessId {
        self.process
    }

    /// Kills the daemon with SIGKILL and reaps it, so it is guaranteed to have stopped on return.
    pub fn kill(&mut self) -> Result<(), LabError> {
        self.child.kill().map_err(|source| LabError::system("kill the daemon", source))?;
        self.child.wait().map_err(|source| LabError::system("wait for the daemon", source))?;
        // A child that the daemon has just forked keeps the daemon's sockets open until its `exec`.
        let killed_at: Instant = Instant::now();
        while UnixStream::connect(&self.node.control_socket).is_ok() && killed_at.elapsed() < SHUTDOWN_TIMEOUT
        {
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Stops the daemon gracefully. Returns its exit code, or `None` if it had to be killed.
    pub fn terminate(&mut self) -> Result<Option<i32>, LabError> {
        self.process.stop(SHUTDOWN_TIMEOUT);
        let status = self.child.wait().map_err(|source| LabError::system("wait for the daemon", source))?;
        Ok(status.code())
    }

    fn try_wait(&mut self) -> Result<Option<String>, LabError> {
        let status =
            self.child.try_wait().map_err(|source| LabError::system("wait for the daemon", source))?;
        Ok(status.map(|status| status.to_string()))
    }

    /// Returns the last lines of the daemon's log.
    pub fn log_tail(&self) -> String {
        log_tail(&self.node)
    }
}

/// Returns the last 15 lines of a member's log.
pub(super) fn log_tail(node: &NodePlan) -> String {
    if !node.log_path.is_file() {
        return "(no file)".to_owned();
    }
    let text = read_file(&node.log_path).unwrap_or_default();
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(15)..].join("\n")
}

fn write_process_record(child: &Child, node: &NodePlan) -> Result<ProcessId, LabError> {
    let process: ProcessId = ProcessId::from_child(child)
        .ok_or_else(|| LabError::CheckFailed(format!("the daemon of {} is not in /proc", node.name)))?;
    let text = serde_json::to_string(&process).map_err(|error| LabError::CheckFailed(error.to_string()))?;
    write_file(&node.process_record_path, &text)?;
    Ok(process)
}

/// Stops the daemons named in the members' process records. Skips processes that have exited or whose ID has
/// been reused.
pub(super) fn stop_recorded_daemons(nodes: &[&NodePlan]) {
    let read_record = |node: &&NodePlan| std::fs::read_to_string(&node.process_record_path).ok();
    let parse_record = |text: String| serde_json::from_str::<ProcessId>(&text).ok();
    stop_all(&nodes.iter().filter_map(read_record).filter_map(parse_record).collect::<Vec<_>>());
}

/// Stops the processes. Signals all of them before waiting for any, so that cluster members shut down
/// concurrently.
fn stop_all(processes: &[ProcessId]) {
    for process in processes {
        // A stopped process would not handle SIGTERM.
        process.signal(Signal::SIGCONT);
        process.signal(Signal::SIGTERM);
    }
    for process in processes {
        process.stop(SHUTDOWN_TIMEOUT);
    }
}

/// Sends an HTTP GET to the daemon's metrics address inside its namespace. Returns the status and the body.
pub fn http_get(netns: &Netns, path: &str) -> Result<(u16, String), LabError> {
    let address = METRICS_LISTEN.parse().expect("the constant is a socket address");
    HttpConnection::connect_tcp(netns, address)?.exchange("GET", path, "")
}
