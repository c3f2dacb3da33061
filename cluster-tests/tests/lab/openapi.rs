//! Tests the OpenAPI description with stock tools.

use std::path::Path;
use std::process::Command;

use crate::common::wireguard::WireGuardLab;

/// Fails if a response differs from the description, or if a generated client cannot operate the cluster.
#[lab_test]
fn description_matches_the_daemon() {
    let fixture = WireGuardLab::start("openapi", "");
    let _streams =
        fixture.lab.open_streams(fixture.lab.server_v4(5201), 1, std::time::Duration::from_millis(100));
    let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
    let output = Command::new(directory.join("../target/tools/python/bin/python3"))
        .arg(directory.join("contracts/api.py"))
        .arg(&fixture.lab.member(1).plan().control_socket)
        .output()
        .expect("run `make setup`");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
