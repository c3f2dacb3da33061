//! Tests `make demo`.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::admission::{Admission, HEAVY_LOAD};
use crate::common::{now, send_sigint, wait_until};

/// Returns the command that `make demo` runs.
fn demo_command() -> Command {
    let find = |name, env_var| tidegate_lab::sys::find_binary(name, env_var).unwrap();
    let daemon = find("tidegate", "TIDEGATE_BIN");
    let mut command = Command::new(find("tidegate-lab", "TIDEGATE_LAB_BIN"));
    command.arg("demo").env("TIDEGATE_BIN", daemon).stdout(Stdio::piped());
    command
}

/// Returns the files and namespaces of the demo process `pid` that currently exist.
fn existing_artifacts(pid: u32) -> Vec<std::path::PathBuf> {
    let mut paths = vec![
        format!("/run/tidegate-lab/demo-{pid}").into(),
        std::env::temp_dir().join(format!("tidegate-demo-{pid}")),
    ];
    paths.extend(
        ["client", "server", "node1", "node2"]
            .map(|suffix| format!("/run/netns/tg-demo-{pid}-{suffix}").into()),
    );
    paths.into_iter().filter(|path: &std::path::PathBuf| path.exists()).collect()
}

/// Fails if one of the demo's own checks fails, if it takes far longer than a minute, or if it leaves
/// anything behind. On an idle machine it takes about 30 s.
#[lab_test]
fn demo_passes_and_cleans_up() {
    let _admission = Admission::for_load(HEAVY_LOAD);
    let start = now();
    let demo = demo_command().spawn().unwrap();
    let pid = demo.id();
    let output = demo.wait_with_output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}");
    assert!(start.elapsed() < Duration::from_secs(180), "{stdout}");
    let expected_lines = [
        "came back through node2",
        "both nodes are active again",
        "committed, and active on both nodes",
        "node1 denies telnet",
        "node2 denies telnet",
        "finished through node2: 256 MiB",
        "both nodes start aggressive ageing",
        "both nodes return to normal ageing",
        "aged out early, and the stream continues",
    ];
    assert!(stdout.lines().count() < 34, "{stdout}");
    for expected in expected_lines {
        assert!(stdout.contains(expected), "{expected} is missing: {stdout}");
    }
    assert!(existing_artifacts(pid).is_empty(), "{:?}", existing_artifacts(pid));
}

/// Fails if Ctrl-C leaves the lab or the download file behind.
#[lab_test]
fn interrupted_demo_cleans_up() {
    let _admission = Admission::for_load(HEAVY_LOAD);
    let mut demo = demo_command().spawn().unwrap();
    let pid = demo.id();
    wait_until("the demo is under way", || existing_artifacts(pid).len() == 6);
    send_sigint(&demo);
    assert_eq!(demo.wait().unwrap().code(), Some(130));
    assert!(existing_artifacts(pid).is_empty(), "{:?}", existing_artifacts(pid));
}
