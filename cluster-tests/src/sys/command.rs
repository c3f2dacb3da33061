//! Running other programs, and finding our own binaries.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::SystemTime;

use crate::LabError;

/// What a program left behind.
#[derive(Debug, Clone)]
pub struct ProgramOutput {
    /// Whether it exited with 0.
    pub success: bool,
    /// Its exit code, if it was not killed.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// Runs a program to its end and insists on exit code 0. Returns its standard output.
pub fn run(program: &str, arguments: &[&str]) -> Result<String, LabError> {
    let output = output_of(Command::new(program), program, arguments)?;
    if output.success {
        return Ok(output.stdout);
    }
    Err(LabError::Command {
        command: std::iter::once(program).chain(arguments.iter().copied()).collect::<Vec<_>>().join(" "),
        status: output.code.map_or("killed".into(), |code| format!("exit code {code}")),
        stderr: output.stderr.trim_end().to_owned(),
    })
}

/// Runs a command that starts `program` to its end.
pub(super) fn output_of(
    mut command: Command,
    program: &str,
    arguments: &[&str],
) -> Result<ProgramOutput, LabError> {
    let output = command
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .map_err(|source| LabError::Missing { program: program.to_owned(), source })?;
    Ok(ProgramOutput {
        success: output.status.success(),
        code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    })
}

/// Errors with the command to repeat, unless we are root.
pub fn require_root() -> Result<(), LabError> {
    if nix::unistd::geteuid().is_root() {
        return Ok(());
    }
    let command = std::env::args().collect::<Vec<_>>().join(" ");
    Err(LabError::NotRoot { command })
}

/// Finds one of our own binaries: the variable `env` names it, or it stands beside the running program
/// or in `target/release` of the workspace. A test is refused a binary in `target/release` that is older than its sources.
pub fn find_binary(name: &'static str, env: &str) -> Result<PathBuf, LabError> {
    let mut candidates = Vec::new();
    if let Some(path) = std::env::var_os(env) {
        candidates.push(PathBuf::from(path));
    } else {
        let workspace = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..");
        let beside = std::env::current_exe().ok().and_then(|exe| exe.parent().map(PathBuf::from));
        // A test runs from a folder `deps`; the binaries that `make build` made are the ones to judge.
        let is_test = beside.as_ref().is_some_and(|dir| dir.ends_with("deps"));
        if let (Some(dir), false) = (&beside, is_test) {
            candidates.push(dir.join(name));
        }
        let release: PathBuf = target_dir(&workspace).join("release");
        static STALE: OnceLock<Option<PathBuf>> = OnceLock::new();
        // Each binary may start the other one.
        let find_stale =
            || ["tidegate", "tidegate-lab"].iter().find_map(|name| newer_source(&release.join(name)));
        if is_test && let Some(source) = STALE.get_or_init(find_stale) {
            return Err(LabError::StaleBinary(source.clone()));
        }
        candidates.push(release.join(name));
    }
    for candidate in &candidates {
        if let Ok(path) = candidate.canonicalize()
            && path.is_file()
        {
            return Ok(path);
        }
    }
    let looked = candidates.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(", ");
    Err(LabError::NoBinary { name, looked })
}

/// Returns a source file that has changed or disappeared since `binary` was built. Cargo lists the sources in `binary.d`.
fn newer_source(binary: &Path) -> Option<PathBuf> {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let built: SystemTime = modified(binary)?;
    let list: PathBuf = binary.with_extension("d");
    let Ok(rule) = std::fs::read_to_string(&list) else { return Some(list) };
    // The file is a make rule, in which a backslash escapes a space.
    let rule: String = rule.replace("\\ ", "\0");
    let mut sources = rule.split_whitespace().skip(1).map(|path| PathBuf::from(path.replace('\0', " ")));
    sources.find(|source| modified(source).is_none_or(|changed| changed > built))
}

fn target_dir(workspace: &Path) -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| workspace.join("target"), PathBuf::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_older_than_its_source_is_stale() {
        let dir = std::env::temp_dir().join(format!("tg-stale {}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let (binary, source) = (dir.join("tidegate"), dir.join("main.rs"));
        let touch = |path: &Path, seconds: u64| {
            let at = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
            std::fs::File::create(path).unwrap().set_modified(at).unwrap();
        };
        let escaped = |path: &Path| path.display().to_string().replace(' ', "\\ ");
        std::fs::write(dir.join("tidegate.d"), format!("{}: {}\n", escaped(&binary), escaped(&source)))
            .unwrap();
        touch(&source, 1);
        touch(&binary, 2);
        assert_eq!(newer_source(&binary), None);
        touch(&source, 3);
        assert_eq!(newer_source(&binary), Some(source));
        std::fs::remove_dir_all(dir).unwrap();
    }
}
