//! Tests tunnels on realistic client networks: link loss, address changes, a small path MTU and IPv6.

use std::process::Stdio;
use std::time::Duration;

use tidegate_lab::sys::run_in;

use crate::common::gateway::{GatewayLab, PAGES, Running, STAFF};
use crate::common::{pause, until};

/// Fails if an address family that a full tunnel does not carry leaks outside it, or if the tunnel does not
/// survive link loss and an address change.
#[lab_test]
fn a_full_tunnel_stays_full_and_follows_its_host() {
    let gateway = GatewayLab::start("gwfull", &STAFF.replace(", \"fd99::/64\"", ""));
    let mut server = gateway.lab.server().command("python3");
    server.args(["-m", "http.server", "8001", "--bind", "::", "--directory"]).arg(gateway.kit.file("."));
    let _pages = Running(server.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let (v4, v6) = ("http://10.81.2.10:8001/page", "http://[fd81:2::10]:8001/page");
    let host = gateway.lab.outsider("laptop", 21).unwrap();
    host.netns().ip("route add default via 10.81.1.254").unwrap();
    host.netns().ip("-6 route add default via fd81:1::254").unwrap();
    for page in [v4, v6] {
        let arguments = ["--silent", "--fail", "--max-time", "5", page];
        until("it is reached without a tunnel", || {
            run_in(Some(host.netns()), "curl", &arguments).unwrap().success
        });
    }
    let app = gateway.user("ann", host, &["--app", "laptop", "--full"]);
    assert!(app.get(&[v4]).is_some());
    assert_eq!(app.get(&[v6]), None, "it goes around the tunnel");

    let got = gateway.kit.file("got");
    let large = gateway.kit.file("large").display().to_string();
    run_in(None, "dd", &["if=/dev/zero", &format!("of={large}"), "bs=1M", "count=24"]).unwrap();
    let mut curl = app.host.netns().command("curl");
    curl.args(["--silent", "--fail", "--limit-rate", "4M", "--output"])
        .arg(&got)
        .arg(format!("{PAGES}/large"));
    let mut download = Running(curl.spawn().unwrap());
    let length = || std::fs::metadata(&got).map_or(0, |file| file.len());
    until("some of it has come", || length() > 2 << 20);
    let ip = |command: &str| app.host.netns().ip(command).unwrap();
    ip("link set eth0 down");
    pause(Duration::from_secs(2));
    ip("link set eth0 up");
    ip("route add default via 10.81.1.254");
    let at_plug = length();
    until("it goes on", || length() > at_plug + (2 << 20));
    for command in ["address flush dev eth0", "address add 10.81.1.29/24 dev eth0"] {
        ip(command);
    }
    ip("route add default via 10.81.1.254");
    until("the download ends", || download.0.try_wait().unwrap().is_some());
    assert_eq!((download.0.wait().unwrap().success(), length()), (true, 24 << 20));
    assert_eq!(gateway.authentications("password", "accepted"), 1);
}

/// Fails if packets that exceed the path MTU are dropped without an error to their sender.
#[lab_test]
fn a_narrow_path_carries_a_download() {
    let gateway = GatewayLab::start("gwnarrow", STAFF);
    let large = gateway.kit.file("large").display().to_string();
    run_in(None, "dd", &["if=/dev/zero", &format!("of={large}"), "bs=1M", "count=3"]).unwrap();
    let host = gateway.lab.outsider("hotel", 21).unwrap();
    // The MTU limits both directions, so larger packets do not arrive.
    host.netns().ip("link set eth0 mtu 1300").unwrap();
    let app = gateway.user("ann", host, &["--app", "hotel"]);
    let size =
        app.get(&["--output", "/dev/null", "--write-out", "%{size_download}", &format!("{PAGES}/large")]);
    assert_eq!(size.as_deref(), Some("3145728"));
}
