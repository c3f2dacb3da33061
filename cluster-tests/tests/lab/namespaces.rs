//! Runs the quick case of `cluster-tests/namespaces/test.sh`. `make vm-test` runs the others.

use std::process::Command;

/// Fails if a renewal or a switchover breaks connections, or if the standby is not ready with its service stopped.
#[lab_test]
fn dhcp_uplink_follows_the_group() {
    let binary = tidegate_lab::sys::find_binary("tidegate", "TIDEGATE_BIN").unwrap();
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/namespaces/test.sh"))
        .args(["dhcp", "quick"])
        .env("PATH", format!("{}:{}", binary.parent().unwrap().display(), std::env::var("PATH").unwrap()))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}
