//! Black-box tests of the command line: exit codes, and the use of stdout and stderr.
// These tests need the real clock to wait for processes.
#![allow(clippy::disallowed_methods)]

#[path = "cli/apply_policy.rs"]
mod apply_policy;
#[path = "cli/escaping.rs"]
mod escaping;
#[path = "cli/events.rs"]
mod events;
#[path = "cli/import.rs"]
mod import;
#[path = "cli/manual.rs"]
mod manual;
#[path = "cli/probe.rs"]
mod probe;
#[path = "cli/service.rs"]
mod service;
#[path = "cli/support_bundle.rs"]
mod support_bundle;
#[path = "cli/top.rs"]
mod top;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use tempfile::TempDir;

/// Returns the binary under test. `make test-release` selects the release build.
fn tidegate_binary() -> String {
    std::env::var("TIDEGATE_BIN").unwrap_or_else(|_| env!("CARGO_BIN_EXE_tidegate").into())
}

fn run_tidegate(arguments: &[&str]) -> Output {
    Command::new(tidegate_binary())
        .args(arguments)
        .env_remove("TIDEGATE_CONTROL")
        .stdin(Stdio::null())
        .output()
        .expect("the binary runs")
}

fn utf8_lossy(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Writes a file in a new temporary directory. Returns the directory's guard and the file's path.
fn write_temp_file(name: &str, content: &str) -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    std::fs::write(&path, content).unwrap();
    (dir, path)
}

const MINIMAL_POLICY: &str = "[[zone]]\nname = \"a\"\nservices = ['any']\n\
                      [[rule]]\nname = \"r\"\nfrom = \"a\"\nto = \"a\"\nsource = \"any\"\n\
                      destination = \"any\"\napplication = \"any\"\naction = \"permit\"\n";

#[test]
fn exit_codes_match_documentation() {
    // Fails if any command returns a different exit code.
    let missing_socket = "/nonexistent/control.sock";
    for (arguments, code) in [
        (&["version"][..], 0),
        (&["--version"], 0),
        (&["--help"], 0),
        (&["session", "clear", "--help"], 0),
        (&["completions", "zsh"], 0),
        (&[], 2),
        (&["frobnicate"], 2),
        (&["session", "list", "--limit", "0"], 2),
        (&["session", "clear", "--all", "--protocol", "tcp"], 2),
        (&["session", "clear", "--all", "--min-bytes", "1"], 2),
        (&["--control", missing_socket, "session", "watch"], 3),
        (&["run", "--config", "/nonexistent/node.toml"], 2),
        (&["policy", "check", "/nonexistent/policy.toml"], 2),
        (&["--control", missing_socket, "status"], 3),
        (&["--control", missing_socket, "session", "list"], 3),
        (&["--control", missing_socket, "events", "--since", "2h"], 3),
        (&["--control", missing_socket, "events", "--follow"], 3),
        (&["events", "--since"], 2),
        (&["--control", missing_socket, "policy", "reload"], 3),
        // First, the filter is missing. Next, there is neither a terminal for the prompt nor `--yes` (J10).
        (&["--control", missing_socket, "session", "clear"], 2),
        (&["--control", missing_socket, "session", "clear", "--all"], 4),
        (&["--control", missing_socket, "session", "clear", "--all", "--yes"], 3),
        // In order: an invalid gateway URL, no user, and no password with no terminal to prompt for one.
        (&["tunnel", "connect", "http://a", "--app", "a", "--user", "u"], 2),
        (&["tunnel", "connect", "https://a", "--app", "a"], 2),
        (&["tunnel", "connect", "https://a", "--app", "a", "--user", "u"], 2),
        (&["tunnel", "connect", "https://a", "--app", "a", "--cert", "c"], 2),
        (&["tunnel", "status"], 0),
        (&["policy", "apply", "/nonexistent/policy.toml"], 2),
        (&["policy", "apply", "p.toml", "--confirm-within", "soon"], 2),
        (&["policy", "rollback", "newest"], 2),
        (&["--control", missing_socket, "policy", "history"], 3),
        (&["--control", missing_socket, "policy", "confirm"], 3),
        (&["--control", missing_socket, "policy", "rollback", "3"], 3),
        (&["--control", missing_socket, "policy", "show", "3"], 3),
        (&["--control", missing_socket, "policy", "diff", "3", "4"], 3),
        (&["--control", missing_socket, "top", "--batch", "1"], 3),
        (&["top", "--batch", "0"], 2),
        (&["top", "--sort", "colour"], 2),
        (&["cluster", "init", "--name", "edge"], 2),
        (
            &[
                "--control",
                missing_socket,
                "cluster",
                "init",
                "--name",
                "edge",
                "--address",
                "10.0.0.1",
                "10.0.0.2",
            ],
            3,
        ),
        (&["--control", missing_socket, "cluster", "join", "tidegate-join-1-x", "--address", "10.0.0.1"], 3),
        (&["cluster", "token", "create", "--ttl", "soon"], 2),
        (&["cluster", "token", "create", "--role", "king"], 2),
        (&["--control", missing_socket, "cluster", "token", "list"], 3),
        (&["--control", missing_socket, "cluster", "members"], 3),
        (&["--control", missing_socket, "cluster", "occupancy"], 3),
        (&["--control", missing_socket, "cluster", "rotate"], 3),
        // Irreversible commands require confirmation, and `--force` does not provide it.
        (&["--control", missing_socket, "cluster", "remove", "fw-2"], 4),
        (&["--control", missing_socket, "cluster", "remove", "fw-2", "--yes"], 3),
        (&["--control", missing_socket, "cluster", "recover"], 2),
        (&["--control", missing_socket, "cluster", "recover", "--force"], 4),
        (&["--control", missing_socket, "cluster", "recover", "--force", "--yes"], 3),
        (&["cluster", "reissue", "--config", "/nonexistent/node.toml"], 2),
        (&["probe"], 2),
        (&["probe", "client"], 2),
        (&["probe", "client", "http://localhost"], 2),
        (&["probe", "client", "localhost", "--tcp", "0", "--udp", "0"], 2),
        (&["probe", "client", "localhost", "--tcp", "1000", "--rate", "100"], 2),
        (&["probe", "client", "localhost", "--tcp", "1001"], 2),
        (&["probe", "client", "localhost", "--report", "nowhere"], 2),
        (&["probe", "server", "--listen", "127.0.0.1:7600", "--denied", "7600"], 2),
    ] {
        let output = run_tidegate(arguments);
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", utf8_lossy(&output.stderr));
        if code > 0 {
            assert!(output.stdout.is_empty(), "{arguments:?}: errors belong on stderr");
            assert!(!output.stderr.is_empty(), "{arguments:?}: fails in silence");
        }
    }
}

#[test]
fn unreachable_daemon_error_names_socket() {
    // Fails if the message gives only the errno and not the path of the socket.
    let output = run_tidegate(&["--control", "/nonexistent/control.sock", "status"]);
    let message = utf8_lossy(&output.stderr);
    assert!(message.contains("no control socket at /nonexistent/control.sock"), "{message}");
    assert!(message.contains("help:"), "{message}");
}

#[test]
fn policy_check_prints_all_findings_offline() {
    // Fails if the check stops at the first error or prints its findings to stderr.
    let (_dir, good) = write_temp_file("good.toml", MINIMAL_POLICY);
    let output = run_tidegate(&["policy", "check", good.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(0), "{}", utf8_lossy(&output.stdout));
    let (_dir, bad) = write_temp_file(
        "bad.toml",
        &MINIMAL_POLICY.replace("permit", "premit").replace("to = \"a\"", "to = \"b\""),
    );
    let output = run_tidegate(&["policy", "check", bad.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(2));
    let out = utf8_lossy(&output.stdout);
    let name = bad.display();
    assert!(out.contains(&format!("{name}:7:")) && out.contains(&format!("{name}:11:")), "{out}");
    let json = run_tidegate(&["policy", "check", bad.to_str().unwrap(), "-o", "json"]);
    assert_eq!(json.status.code(), Some(2));
    let value: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(value["ok"], false);
    assert_eq!(value["errors"].as_u64(), Some(value["diagnostics"].as_array().unwrap().len() as u64));
    assert!(value["diagnostics"][0]["line"].is_u64() && value["diagnostics"][0]["suggestion"].is_string());
}

#[test]
fn run_reports_every_configuration_error() {
    // Golden test: fails if any message, location or suggestion changes.
    let (_dir, config) = write_temp_file("node.toml", "polcy = \"p.toml\"\n[table]\ncapacity = 10\n");
    let output = run_tidegate(&["run", "--config", config.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(2));
    let name = config.display();
    assert_eq!(
        utf8_lossy(&output.stderr),
        format!(
            "tidegate: {name}:1:1: error: unknown key `polcy` in the configuration\n  1 | polcy = \"p.toml\"\n    | ^\n  \
             help: did you mean `policy`?\n\
             {name}:3:12: error: `capacity` in [table] is `10`, which is out of range: expected an integer from 1000 to 50000000\n  \
             3 | capacity = 10\n    |            ^\n  help: the nearest allowed value is 1000\n2 errors in {name}\n"
        )
    );
}

#[tidegate_test_macros::root_test]
fn run_lists_missing_capabilities() {
    // Fails if the daemon reports a bare errno instead of checking its capabilities first.
    let (_dir, config) = write_temp_file(
        "node.toml",
        "policy = \"p.toml\"\n[[port]]\nname = \"a\"\nzone = \"a\"\ninterface = \"x\"\n",
    );
    // Run a copy of the binary, because other users may have no access to the build directory. Copy it with
    // `cp`: if this process wrote the file, a child forked by another test could inherit the writable
    // descriptor and prevent execution.
    let binary = config.with_file_name("tidegate");
    let copied = Command::new("cp").arg(tidegate_binary()).arg(&binary).status().unwrap();
    assert!(copied.success());
    let output =
        Command::new(&binary).arg("run").arg("--config").arg(&config).uid(65534).gid(65534).output().unwrap();
    let message = utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{message}");
    assert!(message.contains("CAP_NET_ADMIN") && message.contains("help: run as root"), "{message}");
}

#[test]
fn broken_pipe_is_not_an_error() {
    // Fails if a broken pipe causes an error or a panic.
    let mut child = Command::new(tidegate_binary())
        .args(["completions", "bash"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop(child.stdout.take());
    let output = child.wait_with_output().unwrap();
    assert_eq!((output.status.code(), utf8_lossy(&output.stderr)), (Some(0), String::new()));
}

#[test]
fn help_lists_every_subcommand() {
    // Operators cannot discover a command that is missing from the help.
    let help = utf8_lossy(&run_tidegate(&["--help"]).stdout);
    for subcommand in [
        "run",
        "status",
        "top",
        "events",
        "port",
        "session",
        "policy",
        "cluster",
        "group",
        "node",
        "sync",
        "drill",
        "probe",
        "drops",
        "completions",
        "version",
        "Exit codes",
    ] {
        assert!(help.contains(subcommand), "{subcommand} is not in the help");
    }
}

/// A child process that is killed on drop.
struct TestProcess(std::process::Child);

impl Drop for TestProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Creates a directory with the configuration of a witness, which runs without privileges.
fn create_witness_dir() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let (socket, cluster) = (dir.path().join("control.sock"), dir.path().join("cluster"));
    let text = format!(
        "[node]\nname = \"wit\"\nrole = \"witness\"\n[cluster]\ndirectory = \"{}\"\n[control]\nsocket = \"{}\"\n",
        cluster.display(),
        socket.display()
    );
    std::fs::write(dir.path().join("node.toml"), text).unwrap();
    dir
}

/// Starts the daemon configured in `dir` and waits until it responds.
fn start_daemon(dir: &Path) -> TestProcess {
    let mut command = Command::new(tidegate_binary());
    command.arg("run").arg("--config").arg(dir.join("node.toml")).stderr(Stdio::null());
    let daemon = TestProcess(command.spawn().unwrap());
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(30);
    while run_against_daemon(dir, &["status"]).status.code() == Some(3) {
        assert!(std::time::Instant::now() < deadline, "the daemon does not answer");
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    daemon
}

/// Runs a command against the daemon configured in `dir`.
fn run_against_daemon(dir: &Path, subcommand: &[&str]) -> Output {
    run_tidegate(&[&["--control", dir.join("control.sock").to_str().unwrap()], subcommand].concat())
}

#[test]
fn unprivileged_witness_runs_and_explains_refusals() {
    // Fails if a witness requires capabilities, starts a dataplane, or shows an empty session list instead of
    // an error.
    let dir = create_witness_dir();
    let _daemon = start_daemon(dir.path());
    let run_command = |subcommand: &[&str]| run_against_daemon(dir.path(), subcommand);
    let status = run_command(&["status", "-o", "json"]);
    assert_eq!(status.status.code(), Some(5));
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!((&status["role"], &status["cluster"]), (&"witness".into(), &serde_json::Value::Null));
    assert_eq!(status["degraded"].as_array().unwrap().len(), 1, "{status}");
    assert!(status["degraded"][0].as_str().unwrap().contains("cluster join"), "{status}");
    for (subcommand, code, expected) in [
        (&["session", "list"][..], 1, "no forwarding interfaces or sessions"),
        (&["cluster", "members"], 1, "cluster join"),
        (&["cluster", "init", "--name", "edge", "--address", "10.0.0.1"], 1, "cannot create a cluster"),
        (&["cluster", "join", "tidegate-join-1-abc", "--address", "10.0.0.1"], 2, "incomplete or corrupt"),
        (&["cluster", "join", "hello", "--address", "10.0.0.1"], 2, "not a join token"),
        (&["policy", "reload"], 2, "specifies no policy file"),
    ] {
        let output = run_command(subcommand);
        let stderr = utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{subcommand:?}: {stderr}");
        assert!(stderr.contains(expected), "{subcommand:?}: {stderr}");
    }
    let config = dir.path().join("node.toml");
    let reissue = run_tidegate(&["cluster", "reissue", "--config", config.to_str().unwrap()]);
    assert_eq!(reissue.status.code(), Some(1));
    assert!(utf8_lossy(&reissue.stderr).contains("not a cluster member"), "{}", utf8_lossy(&reissue.stderr));
}
