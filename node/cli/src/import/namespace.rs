//! Runs shell commands in a throwaway network namespace that contains stand-in interfaces.

use super::source::SBIN_DIRECTORIES;
use rustix::process::{Pid, Signal, kill_process_group};
use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tidegate_policy::{FILE_BYTES_MAX, text};

/// Time limit for all commands of one [`NamespaceRunner`] together.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Stand-ins get high indexes, so that a rule that names an interface by index never refers to one of them.
const FIRST_STAND_IN_INDEX: usize = 1_000_000;
/// The options of `unshare`, in order of preference. The first set needs root.
const UNSHARE_OPTIONS: [&[&str]; 2] = [&["--net"], &["--user", "--map-root-user", "--net"]];

/// Precedes all commands, and exits unless the shell has left the caller's network namespace. Errors in
/// creating stand-ins are not fatal, because an interface such as `lo` exists already.
const PROLOGUE: &str = r#"
case $(readlink /proc/self/ns/net) in
    "$CALLER_NAMESPACE" | "") echo "unshare did not leave the current network namespace" >&2; exit 1 ;;
esac
ip -force -batch "$WORK_DIRECTORY/stand-ins" >/dev/null 2>"$WORK_DIRECTORY/stand-in-errors"
"#;

/// The result of commands that ran to completion.
pub(super) struct ShellOutput {
    pub(super) is_success: bool,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

/// Runs commands, each time in a new network namespace. All errors are messages for the operator.
pub(super) struct NamespaceRunner<'a> {
    /// A private directory for the commands' input and output.
    directory: &'a Path,
    unshare_options: &'static [&'static str],
    deadline: Instant,
}

impl<'a> NamespaceRunner<'a> {
    /// Finds out how this user can create a network namespace, and starts the time limit.
    pub(super) fn new(directory: &'a Path) -> Result<NamespaceRunner<'a>, String> {
        let deadline: Instant = Instant::now() + TIMEOUT;
        let mut reason: String = String::new();
        for unshare_options in UNSHARE_OPTIONS {
            let runner: NamespaceRunner<'a> = NamespaceRunner { directory, unshare_options, deadline };
            let output: ShellOutput = runner.run("true", &[], &BTreeSet::new())?;
            if output.is_success {
                return Ok(runner);
            }
            reason = output.stderr;
        }
        Err(format!("cannot create a network namespace ({})", reason.lines().next().unwrap_or("no message")))
    }

    /// Runs the shell `commands` with positional `arguments`, after creating the interfaces in `stand_ins`.
    /// Each of those names must satisfy [`is_interface_name`].
    pub(super) fn run(
        &self,
        commands: &str,
        arguments: &[&OsStr],
        stand_ins: &BTreeSet<String>,
    ) -> Result<ShellOutput, String> {
        let caller_namespace: PathBuf = std::fs::read_link("/proc/thread-self/ns/net")
            .map_err(|e| format!("cannot identify the current network namespace: {e}"))?;
        let write_error = |e: std::io::Error| format!("cannot write to {}: {e}", self.directory.display());
        std::fs::write(self.directory.join("stand-ins"), format_ip_batch(stand_ins)).map_err(write_error)?;
        let mut search_path: OsString = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
        search_path.push(format!(":{}", SBIN_DIRECTORIES.join(":")));
        let child: Child = Command::new("unshare")
            .args(self.unshare_options)
            .args(["/bin/sh", "-c", &format!("{PROLOGUE}{commands}"), "sh"])
            .args(arguments)
            .env("PATH", search_path)
            .env("LC_ALL", "C")
            .env("CALLER_NAMESPACE", caller_namespace)
            .env("WORK_DIRECTORY", self.directory)
            .stdin(Stdio::null())
            .stdout(File::create(self.directory.join("stdout")).map_err(write_error)?)
            .stderr(File::create(self.directory.join("stderr")).map_err(write_error)?)
            .process_group(0)
            .spawn()
            .map_err(|e| format!("cannot run `unshare`: {e}"))?;
        let is_success: bool = wait_until(child, self.deadline)?.success();
        Ok(ShellOutput { is_success, stdout: self.read("stdout")?, stderr: self.read("stderr")? })
    }

    /// Returns the errors that occurred when the last run created its stand-ins.
    pub(super) fn stand_in_errors(&self) -> Result<String, String> {
        self.read("stand-in-errors")
    }

    fn read(&self, name: &str) -> Result<String, String> {
        let file: File =
            File::open(self.directory.join(name)).map_err(|e| format!("cannot read the output: {e}"))?;
        let bytes: Vec<u8> = text::read_with_size_limit(file, FILE_BYTES_MAX)
            .map_err(|e| format!("cannot read the output: {e}"))?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }
}

/// Waits for `child` to exit. At `deadline`, kills the process group that it leads.
fn wait_until(mut child: Child, deadline: Instant) -> Result<ExitStatus, String> {
    while Instant::now() < deadline {
        match child.try_wait().map_err(|e| format!("cannot wait for `unshare`: {e}"))? {
            Some(status) => return Ok(status),
            None => std::thread::sleep(POLL_INTERVAL),
        }
    }
    if kill_process_group(Pid::from_child(&child), Signal::KILL).is_ok() {
        let _ = child.wait();
    }
    Err(format!("loading took more than {} s", TIMEOUT.as_secs()))
}

/// Returns true if the kernel accepts `name` as it is, and neither `ip` nor `nft` gives it a special meaning.
pub(super) fn is_interface_name(name: &str) -> bool {
    (1..=15).contains(&name.len()) && name.chars().all(|c| c.is_ascii_graphic() && !"/:%*#\\\"'".contains(c))
}

/// Returns the input for `ip -batch` that creates the stand-ins. They are veth devices, because many kernels
/// have no dummy driver.
fn format_ip_batch(stand_ins: &BTreeSet<String>) -> String {
    let format_command = |(index, name): (usize, &String)| {
        format!("link add name {name} index {index} type veth peer name tg-peer{index} index {}\n", index + 1)
    };
    (FIRST_STAND_IN_INDEX..).step_by(2).zip(stand_ins).map(format_command).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a command that hangs is waited for without limit.
    #[test]
    fn command_is_killed_at_the_deadline() {
        let child: Child = Command::new("sleep").arg("600").process_group(0).spawn().unwrap();
        let process: PathBuf = format!("/proc/{}", child.id()).into();
        assert!(wait_until(child, Instant::now()).unwrap_err().contains("took more than"));
        assert!(!process.exists());
    }

    /// Fails if text from a ruleset can add words to a command of `ip`, or if a wildcard gets a stand-in.
    #[test]
    fn only_plain_names_get_stand_ins() {
        assert!(["eth0", "br-lan", "eth1.10", "123456789012345"].into_iter().all(is_interface_name));
        for name in ["", "eth*", "a netns 1", "a\nb", "a#", "eth%d", "1234567890123456"] {
            assert!(!is_interface_name(name), "{name}");
        }
    }
}
