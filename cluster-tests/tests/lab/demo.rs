//! Tests `make demo`.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::{interrupt, now, until};

/// Returns the command that `make demo` runs.
fn demo() -> Command {
    let find = |name, env| tidegate_lab::sys::find_binary(name, env).unwrap();
    let daemon = find("tidegate", "TIDEGATE_BIN");
    let mut command = Command::new(find("tidegate-lab", "TIDEGATE_LAB_BIN"));
    command.arg("demo").env("TIDEGATE_BIN", daemon).stdout(Stdio::piped());
    command
}

/// Returns the files and namespaces of the demo process `pid` that currently exist.
fn left_behind(pid: u32) -> Vec<std::path::PathBuf> {
    let mut paths = vec![
        format!("/run/tidegate-lab/demo-{pid}").into(),
        std::env::temp_dir().join(format!("tidegate-demo-{pid}")),
    ];
    paths.extend(
        ["client", "server", "node1", "node2"].map(|end| format!("/run/netns/tg-demo-{pid}-{end}").into()),
    );
    paths.into_iter().filter(|path: &std::path::PathBuf| path.exists()).collect()
}

/// Fails if one of the demo's own checks fails, if it takes far longer than a minute, or if it leaves
/// anything behind. On an idle machine it takes about 30 s.
#[lab_test]
fn the_demo_passes_and_leaves_nothing() {
    let start = now();
    let demo = demo().spawn().unwrap();
    let pid = demo.id();
    let output = demo.wait_with_output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}");
    assert!(start.elapsed() < Duration::from_secs(180), "{said}");
    let claims = [
        "committed, and active on both nodes",
        "node1 denies telnet",
        "node2 denies telnet",
        "finished through node2: 256 MiB",
        "both nodes start aggressive ageing",
        "both nodes return to normal ageing",
        "aged out early, and the stream continues",
    ];
    assert!(said.lines().count() < 30, "{said}");
    for claim in claims {
        assert!(said.contains(claim), "{claim} is missing: {said}");
    }
    assert!(left_behind(pid).is_empty(), "{:?}", left_behind(pid));
}

/// Fails if Ctrl-C leaves the lab or the download file behind.
#[lab_test]
fn an_interrupted_demo_leaves_nothing() {
    let mut demo = demo().spawn().unwrap();
    let pid = demo.id();
    until("the demo is under way", || left_behind(pid).len() == 6);
    interrupt(&demo);
    assert_eq!(demo.wait().unwrap().code(), Some(130));
    assert!(left_behind(pid).is_empty(), "{:?}", left_behind(pid));
}
