//! Tests the checks that `make` runs before it compiles, and the choice of binaries for labs and benchmarks.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::{Command, Output};

use tidegate_lab::lab::DEFAULT_POLICY;
use tidegate_lab::sys::HttpConnection;

use crate::common::shared_lab;

const CHECK_MACHINE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/check-machine.sh");
const SETUP_PACKAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/setup-packages.sh");

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Fails if a missing capability goes unnoticed, or is reported as a different problem.
#[root_test]
fn machine_check_names_what_is_missing() {
    let check = |dropped_capabilities: &str, megabytes: &str| {
        let arguments = ["--bounding-set", dropped_capabilities, CHECK_MACHINE, megabytes];
        Command::new("setpriv").args(arguments).output().unwrap()
    };
    let complete = check("-mknod", "1");
    assert!(complete.status.success(), "{}", stderr(&complete));
    for (dropped_capabilities, megabytes, expected) in [
        ("-sys_admin", "1", &["network namespaces"][..]),
        ("-net_admin", "1", &["veth"]),
        ("-sys_admin,-bpf", "1", &["network namespaces", "BPF"]),
        ("-net_raw", "1", &["AF_XDP"]),
        ("-mknod", "1000000000000", &["disk space"]),
    ] {
        let output = check(dropped_capabilities, megabytes);
        let message = stderr(&output);
        let problems: Vec<_> =
            message.lines().filter_map(|line| line.strip_prefix("  - ")?.split(':').next()).collect();
        assert_eq!((output.status.code(), &problems[..]), (Some(1), expected), "{message}");
        assert!(message.contains("`make check`") && message.contains("`make sim`"), "{message}");
    }
}

/// Fails if a system without apt cannot continue although it has the programs, or continues without them.
#[test]
fn setup_without_apt_checks_for_programs() {
    let path = tempfile::tempdir().unwrap();
    for program in ["bash", "sort"] {
        symlink(format!("/usr/bin/{program}"), path.path().join(program)).unwrap();
    }
    let setup =
        || Command::new(SETUP_PACKAGES).arg("protobuf-compiler").env("PATH", path.path()).output().unwrap();
    let without = setup();
    assert!(!without.status.success() && stderr(&without).contains("missing: protoc"), "{without:?}");
    symlink("/usr/bin/true", path.path().join("protoc")).unwrap();
    let with = setup();
    assert!(with.status.success() && String::from_utf8_lossy(&with.stdout).contains("protoc"), "{with:?}");
}

/// Writes an executable shell script.
fn write_script(path: &Path, body: &str) {
    // A descriptor of this process could leak into another test's child, and make the script busy.
    let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0" && chmod +x "$0""#;
    assert!(Command::new("sh").args(["-c", write]).arg(path).arg(body).status().unwrap().success());
}

/// Returns a command that finds its programs in `directory` first.
fn command_with_programs(script: &str, directory: &Path) -> Command {
    let mut command = Command::new(format!("{}/{script}", env!("CARGO_MANIFEST_DIR")));
    command.env("PATH", format!("{}:{}", directory.display(), std::env::var("PATH").unwrap()));
    command
}

/// Fails if setup gives up on a locked apt, or keeps trying after any other error.
#[root_test]
fn setup_waits_only_for_apt_lock() {
    for (error, succeeds) in
        [("Could not get lock /var/lib/apt/lists/lock", true), ("No such package", false)]
    {
        let programs = tempfile::tempdir().unwrap();
        let fail_once =
            format!(r#"[ -e "$0.ran" ] && exit; touch "$0.ran"; echo "E: {error}" >&2; exit 100"#);
        write_script(&programs.path().join("apt-get"), &fail_once);
        let output = command_with_programs("apt-get.sh", programs.path()).arg("update").output().unwrap();
        assert_eq!((output.status.success(), stderr(&output).contains(error)), (succeeds, !succeeds));
    }
}

/// Fails if a newer compiler's lints stop a build, if the tested one's do not, or if CI uses another version.
#[test]
fn warnings_are_denied_only_on_tested_rust() {
    let (programs, tested) = (tempfile::tempdir().unwrap(), env!("CARGO_PKG_RUST_VERSION"));
    write_script(&programs.path().join("clippy-driver"), r#"echo "$@""#);
    for (version, expected) in [(tested, "--deny warnings\n"), ("1.999", "--cap-lints warn\n")] {
        write_script(&programs.path().join("rustc"), &format!("echo rustc {version}.0"));
        let mut wrapper = command_with_programs("../.ci/clippy-as-rustc", programs.path());
        let output = wrapper.arg("rustc").env("CARGO_PKG_RUST_VERSION", tested).output().unwrap();
        assert!(output.stdout.ends_with(expected.as_bytes()), "{version}: {output:?}");
    }
    assert!(include_str!("../../../README.md").contains(&format!("Rust {tested}")));
    assert!(include_str!("../../../.github/workflows/ci.yml").contains(&format!("TOOLCHAIN: {tested}.")));
}

/// Fails if the runner starts a program twice, hides its failure or its death, or loses the time of a test.
#[root_test]
fn runner_reports_every_failure() {
    for (ending, code) in [("exit 101", 101), ("kill -KILL $$", 137)] {
        let times = tempfile::NamedTempFile::new().unwrap();
        let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/run-test.sh"))
            .args(["bash", "-c", &format!("echo 'test a::b ... FAILED <1.5s>'; {ending}")])
            .env("TEST_TIMES", times.path())
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert_eq!(std::fs::read_to_string(times.path()).unwrap(), "1.5 FAILED bash a::b\n");
    }
}

/// Fails if a benchmark measures a build that is not fully optimised.
#[test]
#[cfg(debug_assertions)]
fn bench_refuses_quick_build() {
    let directory = tempfile::tempdir().unwrap();
    let mut bench = Command::new(env!("CARGO_BIN_EXE_tidegate-lab"));
    let output =
        bench.args(["bench", "--quick", "--only", "inproc"]).current_dir(&directory).output().unwrap();
    assert!(output.status.code() == Some(2) && stderr(&output).contains("make bench"), "{output:?}");
}

/// Fails if building the tests gives the daemon of the labs a way to damage its sessions or to inject a bug.
#[lab_test]
fn lab_daemon_has_no_test_routes() {
    let lab = shared_lab(DEFAULT_POLICY);
    for path in ["/v1/test/corrupt", "/v1/test/forget"] {
        let mut control = HttpConnection::connect_unix(&lab.member(1).plan().control_socket).unwrap();
        let error = control.post(path, &serde_json::Value::Null).unwrap_err().to_string();
        assert!(error.contains("HTTP 404"), "{error}");
    }
}
