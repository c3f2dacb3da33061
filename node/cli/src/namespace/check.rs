//! Checks whether a service works, or could start.

use super::netns::Namespace;
use rustix::fs::{Access, access};
use rustix::process::{Pid, Signal, kill_process_group};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use tidegate_config::namespace::NamespaceConfig;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::timeout;

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const STDERR_BYTES_MAX: u64 = 160;

/// A process and all that it starts. Dropping this kills them.
pub(super) struct ProcessGroup {
    pub(super) leader: Child,
    id: Option<Pid>,
}

impl ProcessGroup {
    pub(super) fn spawn(
        command: &mut Command,
        arguments: &[String],
        directory: &Path,
    ) -> Result<ProcessGroup, String> {
        let spawned = command.args(&arguments[1..]).current_dir(directory).process_group(0).spawn();
        let leader: Child = spawned.map_err(|error| format!("cannot start {}: {error}", arguments[0]))?;
        Ok(ProcessGroup { id: leader.id().and_then(|id| Pid::from_raw(id as i32)), leader })
    }

    pub(super) fn signal(&self, signal: Signal) {
        _ = self.id.map(|id| kill_process_group(id, signal));
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Checks a service that is not running. A trial start would disturb the active node's lease or tunnel.
pub(super) async fn could_start(config: &NamespaceConfig, directory: &Path) -> Result<(), String> {
    find_program(&config.command[0], directory)?;
    let Some(check) = config.check.first() else { return Ok(()) };
    run(Command::new(find_program(check, directory)?), "standby", config, directory).await
}

/// Checks a running service from inside its namespace.
pub(super) async fn works(
    namespace: &Namespace,
    config: &NamespaceConfig,
    directory: &Path,
) -> Result<(), String> {
    let Some(check) = config.check.first() else { return Ok(()) };
    run(namespace.command(check), "holder", config, directory).await
}

fn find_program(name: &str, directory: &Path) -> Result<PathBuf, String> {
    let search_path =
        if name.contains('/') { ".".into() } else { std::env::var_os("PATH").unwrap_or_default() };
    std::env::split_paths(&search_path)
        .map(|it| directory.join(it).join(name))
        .find(|it| it.is_file() && access(it, Access::EXEC_OK).is_ok())
        .ok_or_else(|| format!("the program {name} is missing or not executable"))
}

async fn run(
    mut command: Command,
    role: &str,
    config: &NamespaceConfig,
    directory: &Path,
) -> Result<(), String> {
    command.env("TIDEGATE_ROLE", role).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut check = ProcessGroup::spawn(&mut command, &config.check, directory)?;
    let (mut stderr, mut output) = (check.leader.stderr.take().expect("stderr is piped"), Vec::new());
    let read = async {
        (&mut stderr).take(STDERR_BYTES_MAX).read_to_end(&mut output).await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await
    };
    let wait = async {
        let status = check.leader.wait().await;
        // A child of the check would keep the pipe open.
        check.signal(Signal::KILL);
        status
    };
    let (status, _) = timeout(CHECK_TIMEOUT, async { tokio::join!(wait, read) })
        .await
        .map_err(|_| format!("its check takes more than {} s", CHECK_TIMEOUT.as_secs()))?;
    match status.map_err(|error| error.to_string())? {
        status if status.success() => Ok(()),
        status if output.is_empty() => Err(format!("its check fails ({status})")),
        _ => Err(format!(
            "its check fails: {}",
            String::from_utf8_lossy(&output).trim().replace(char::is_control, " ")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn standby_needs_the_program_and_the_check() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/namespaces/dhcp");
        let mut config = tidegate_config::namespace::load(&directory).unwrap();
        for (program, script, expected) in [
            ("./lease.sh", "sleep 60 & test -f ports.toml", Ok(())),
            ("./ports.toml", "", Err("the program ./ports.toml is missing or not executable")),
            ("sh", "echo $TIDEGATE_ROLE >&2; exit 1", Err("its check fails: standby")),
        ] {
            (config.command, config.check) =
                (vec![program.into()], ["sh", "-c", script].map(String::from).into());
            assert_eq!(could_start(&config, &directory).await, expected.map_err(String::from));
        }
    }
}
