//! Runs the quick scripts in `cluster-tests/namespaces`. `make vm-test` runs the other cases of `test.sh`.

use std::path::Path;
use std::process::Command;

use crate::common::admission::{Admission, HEAVY_LOAD};

fn assert_script_passes(name: &str, arguments: &[&str]) {
    let _admission = Admission::for_load(HEAVY_LOAD);
    let binary = tidegate_lab::sys::find_binary("tidegate", "TIDEGATE_BIN").unwrap();
    let output = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("namespaces").join(name))
        .args(arguments)
        .env("PATH", format!("{}:{}", binary.parent().unwrap().display(), std::env::var("PATH").unwrap()))
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

#[lab_test]
fn uplink_recovers_without_an_operator() {
    assert_script_passes("recovery.sh", &[]);
}

#[lab_test]
fn recipes_for_dns_ntp_and_dhcp_work() {
    assert_script_passes("gateway-services.sh", &[]);
}

#[lab_test]
fn recipes_for_ipv6_only_networks_work() {
    assert_script_passes("ipv6-only.sh", &[]);
}

#[lab_test]
fn standalone_node_keeps_wireguard_endpoints() {
    assert_script_passes("wireguard-restart.sh", &[]);
}

#[lab_test]
fn recipes_for_feeds_and_bans_work() {
    assert_script_passes("feeds.sh", &[]);
}

mod smoke {
    use super::*;

    /// Fails if a renewal or a switchover breaks connections, or if the standby is not ready with its service stopped.
    #[lab_test]
    fn dhcp_uplink_follows_the_group() {
        assert_script_passes("test.sh", &["dhcp", "quick"]);
    }
}

mod release_build {
    use super::*;

    #[lab_test]
    #[ignore = "needs the release build; run `make test-release`"]
    fn full_lists_cause_no_failover() {
        assert_script_passes("full-lists.sh", &[]);
    }
}

mod two_releases {
    use super::*;

    #[lab_test]
    #[ignore = "needs a binary of the previous release: run `make upgrade-test`"]
    fn members_of_two_releases_follow_the_manual() {
        assert_script_passes("downgrade.sh", &[]);
    }
}
