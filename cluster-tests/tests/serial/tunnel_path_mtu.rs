//! Tests a tunnel over a small path MTU. Beside other labs, the client gets too little CPU time for the download.

use tidegate_lab::sys::run_in;

use crate::common::gateway::{GatewayLab, STAFF_GROUP_TOML, WEB_SERVER_URL};

/// Fails if packets that exceed the path MTU are dropped without an error to their sender.
#[lab_test]
fn download_works_over_small_path_mtu() {
    let gateway = GatewayLab::start("gwnarrow", STAFF_GROUP_TOML);
    let large_file = gateway.credentials.file_path("large").display().to_string();
    run_in(None, "dd", &["if=/dev/zero", &format!("of={large_file}"), "bs=1M", "count=3"]).unwrap();
    let host = gateway.lab.add_vpn_client_host("hotel", 21).unwrap();
    // The MTU limits both directions, so larger packets do not arrive.
    host.netns().ip("link set eth0 mtu 1300").unwrap();
    let app = gateway.connect_user("ann", host, &["--app", "hotel"]);
    let size = app.curl(&[
        "--output",
        "/dev/null",
        "--write-out",
        "%{size_download}",
        &format!("{WEB_SERVER_URL}/large"),
    ]);
    assert_eq!(size.as_deref(), Some("3145728"));
}
