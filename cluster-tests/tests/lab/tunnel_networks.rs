//! Tests tunnels on realistic client networks: link loss, address changes and IPv6.

use std::process::Stdio;
use std::time::Duration;

use tidegate_lab::sys::run_in;

use crate::common::gateway::{ChildGuard, GatewayLab, STAFF_GROUP_TOML, WEB_SERVER_URL};
use crate::common::{sleep, wait_until};

/// Fails if an address family that a full tunnel does not carry leaks outside it, or if the tunnel does not
/// survive link loss and an address change.
#[lab_test]
fn full_tunnel_prevents_leaks_and_survives_roaming() {
    let gateway = GatewayLab::start("gwfull", &STAFF_GROUP_TOML.replace(", \"fd99::/64\"", ""));
    let mut server = gateway.lab.server().command("python3");
    server
        .args(["-m", "http.server", "8001", "--bind", "::", "--directory"])
        .arg(gateway.credentials.file_path("."));
    let _pages = ChildGuard(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let (v4, v6) = ("http://10.81.2.10:8001/page", "http://[fd81:2::10]:8001/page");
    let host = gateway.lab.add_vpn_client_host("laptop", 21).unwrap();
    host.netns().ip("route add default via 10.81.1.254").unwrap();
    host.netns().ip("-6 route add default via fd81:1::254").unwrap();
    for page in [v4, v6] {
        let arguments = ["--silent", "--fail", "--max-time", "5", page];
        wait_until("it is reached without a tunnel", || {
            run_in(Some(host.netns()), "curl", &arguments).unwrap().success
        });
    }
    let app = gateway.connect_user("ann", host, &["--app", "laptop", "--full"]);
    assert!(app.curl(&[v4]).is_some());
    assert_eq!(app.curl(&[v6]), None, "it goes around the tunnel");

    let download_path = gateway.credentials.file_path("got");
    let large_file = gateway.credentials.file_path("large").display().to_string();
    run_in(None, "dd", &["if=/dev/zero", &format!("of={large_file}"), "bs=1M", "count=24"]).unwrap();
    let mut curl = app.host.netns().command("curl");
    curl.args(["--silent", "--fail", "--limit-rate", "4M", "--output"])
        .arg(&download_path)
        .arg(format!("{WEB_SERVER_URL}/large"));
    let mut download = ChildGuard(curl.spawn().unwrap());
    let downloaded_bytes = || std::fs::metadata(&download_path).map_or(0, |file| file.len());
    wait_until("some of it has come", || downloaded_bytes() > 2 << 20);
    let ip = |command: &str| app.host.netns().ip(command).unwrap();
    ip("link set eth0 down");
    sleep(Duration::from_secs(2));
    ip("link set eth0 up");
    ip("route add default via 10.81.1.254");
    let bytes_at_link_up = downloaded_bytes();
    wait_until("it goes on", || downloaded_bytes() > bytes_at_link_up + (2 << 20));
    for command in ["address flush dev eth0", "address add 10.81.1.29/24 dev eth0"] {
        ip(command);
    }
    ip("route add default via 10.81.1.254");
    wait_until("the download ends", || download.0.try_wait().unwrap().is_some());
    assert_eq!((download.0.wait().unwrap().success(), downloaded_bytes()), (true, 24 << 20));
    assert_eq!(gateway.authentication_count("password", "accepted"), 1);
}
