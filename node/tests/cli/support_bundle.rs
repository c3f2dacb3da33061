//! Black-box tests of `tidegate support-bundle` without a working daemon.

use super::{create_witness_dir, run_against_daemon, start_daemon, utf8_lossy};
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;

fn bundle(dir: &Path) -> String {
    let [file, config] = ["bundle.tar", "node.toml"].map(|name| dir.join(name).display().to_string());
    let output = run_against_daemon(dir, &["support-bundle", &file, "--config", &config]);
    assert!(output.status.success() && utf8_lossy(&output.stdout).contains("status.json"), "{output:?}");
    let content = std::fs::read_to_string(&file).unwrap();
    std::fs::remove_file(file).unwrap();
    content
}

#[test]
fn bundle_needs_no_working_daemon() {
    let dir = create_witness_dir();
    let daemon = start_daemon(dir.path());
    for signal in [Signal::STOP, Signal::KILL] {
        kill_process(Pid::from_child(&daemon.0), signal).unwrap();
        let content = bundle(dir.path());
        for expected in ["first start on this machine", "role = \"witness\"", "ip-route.txt", "version.txt"] {
            assert!(content.contains(expected), "{expected}");
        }
    }
}

#[test]
fn files_reveal_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let config = "policy = 'policy.toml'\nport = [{ name = 'a', zone = 'a', interface = 'eth1' }]";
    let policy = "zone = [{ name = 'guests', services = ['any'] }] # hunter2";
    let misspelt = |text| format!("pasword = 'hunter2'\n{text}");
    for (config, policy, expected) in [
        (config, policy, "guests"),
        (config, &misspelt(policy), "policy-file.toml.error"),
        (&misspelt(config), policy, "node.toml.error"),
    ] {
        std::fs::write(dir.path().join("node.toml"), config).unwrap();
        std::fs::write(dir.path().join("policy.toml"), policy).unwrap();
        let content = bundle(dir.path());
        assert!(content.contains(expected) && !content.contains("hunter2"), "{expected}");
    }
}
