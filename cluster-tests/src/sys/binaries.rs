//! Locates the project's binaries, and refuses those that would give a misleading result.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::SystemTime;

use crate::LabError;

/// True if this program was built in Cargo's `dev` profile.
const IS_QUICK_BUILD: bool = cfg!(debug_assertions);

/// Locates one of the project's binaries. Uses the environment variable `env_var` if it is set, and otherwise
/// the binary of the same profile as the running program. In a test or a quick build, fails if that binary is
/// older than its sources.
pub fn find_binary(name: &'static str, env_var: &str) -> Result<PathBuf, LabError> {
    let path: PathBuf = match std::env::var_os(env_var) {
        Some(path) => path.into(),
        None => profile_directory()?.join(name),
    };
    path.canonicalize().ok().filter(|path| path.is_file()).ok_or(LabError::BinaryNotFound { name, path })
}

/// Returns the directory that holds the binaries of the running program's profile, such as `target/debug`.
fn profile_directory() -> Result<PathBuf, LabError> {
    let program: PathBuf =
        std::env::current_exe().map_err(|source| LabError::system("find this program's path", source))?;
    let test_profile: Option<&Path> = profile_directory_of_test(&program);
    let is_test: bool = test_profile.is_some();
    let directory: PathBuf = test_profile.or(program.parent()).unwrap_or(&program).to_owned();
    static NEWER_SOURCE: OnceLock<Option<PathBuf>> = OnceLock::new();
    // Check both binaries, because each can start the other.
    let find_stale =
        || ["tidegate", "tidegate-lab"].iter().find_map(|name| newer_source(&directory.join(name)));
    // A release build of the lab also runs on machines that do not have the sources.
    if (is_test || IS_QUICK_BUILD)
        && let Some(source) = NEWER_SOURCE.get_or_init(find_stale)
    {
        return Err(LabError::StaleBinary { directory, newer_source: source.clone() });
    }
    Ok(directory)
}

/// Returns the profile directory that contains a test program, or `None` for any other program.
///
/// Up to Rust 1.99, a test is in `PROFILE/deps`, and from 1.100 in `PROFILE/build/PACKAGE/HASH/out`.
fn profile_directory_of_test(program: &Path) -> Option<&Path> {
    let directory = program.parent()?;
    if directory.ends_with("deps") {
        return directory.parent();
    }
    directory
        .ancestors()
        .nth(3)
        .filter(|build| directory.ends_with("out") && build.ends_with("build"))?
        .parent()
}

/// Fails unless this program and the daemon are release builds.
pub fn require_release_builds() -> Result<(), LabError> {
    let is_quick = |binary: PathBuf| binary.parent().is_some_and(|directory| directory.ends_with("debug"));
    // Some benchmarks need no daemon, and the others report a missing one.
    match IS_QUICK_BUILD || find_binary("tidegate", "TIDEGATE_BIN").is_ok_and(is_quick) {
        true => Err(LabError::NotReleaseBuild),
        false => Ok(()),
    }
}

/// Returns a source file that has changed or disappeared since `binary` was built. Cargo lists the sources in `binary.d`.
fn newer_source(binary: &Path) -> Option<PathBuf> {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified()).ok();
    let built: SystemTime = modified(binary)?;
    let dep_file: PathBuf = binary.with_extension("d");
    let Ok(rule) = std::fs::read_to_string(&dep_file) else { return Some(dep_file) };
    // The file is a make rule, in which a backslash escapes a space.
    let rule: String = rule.replace("\\ ", "\0");
    let mut sources = rule.split_whitespace().skip(1).map(|path| PathBuf::from(path.replace('\0', " ")));
    sources.find(|source| modified(source).is_none_or(|changed| changed > built))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a test looks for the daemon beside itself, or if an installed program counts as a test.
    #[test]
    fn tests_find_their_profile_in_both_cargo_layouts() {
        for (program, profile) in [
            ("/src/target/debug/deps/lab-01ab", Some("/src/target/debug")),
            ("/src/target/debug/build/tidegate-cluster-tests/01ab/out/lab-01ab", Some("/src/target/debug")),
            ("/src/target/release/tidegate-lab", None),
            ("/build/tidegate/target/release/tidegate-lab", None),
            ("/opt/out/tidegate-lab", None),
        ] {
            assert_eq!(profile_directory_of_test(Path::new(program)), profile.map(Path::new), "{program}");
        }
    }

    #[test]
    fn binary_older_than_its_source_is_stale() {
        let dir = tempfile::TempDir::with_prefix("tg-stale ").unwrap();
        let (binary, source) = (dir.path().join("tidegate"), dir.path().join("main.rs"));
        let touch = |path: &Path, seconds: u64| {
            let at = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
            std::fs::File::create(path).unwrap().set_modified(at).unwrap();
        };
        let escaped = |path: &Path| path.display().to_string().replace(' ', "\\ ");
        std::fs::write(
            dir.path().join("tidegate.d"),
            format!("{}: {}\n", escaped(&binary), escaped(&source)),
        )
        .unwrap();
        touch(&source, 1);
        touch(&binary, 2);
        assert_eq!(newer_source(&binary), None);
        touch(&source, 3);
        assert_eq!(newer_source(&binary), Some(source));
    }
}
