//! Tests standard WireGuard clients against the gateway, from `add-peer` to removal.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use tidegate_lab::lab::{HostRoute, VIRTUAL_HOP, WITNESS, WireGuardGo};
use tidegate_lab::sys::{Netns, StopFlag, read_file, run_in, write_file};
use tidegate_lab::traffic::EchoStreams;

use crate::common::wireguard::{SERVER_IP, WireGuardLab, ping_once};
use crate::common::{ATTEMPT_TIMEOUT, WAIT_TIMEOUT, wait_for, wait_until};

const DENY_DISCARD_TOML: &str = r#"
[[rule]]
name = "peers-no-discard"
from = "tunnel"
to = "inside"
source = "any"
destination = "any"
application = "discard"
action = "deny"
log = true
"#;

/// A zone for a remote site, with rules that permit traffic to and from the server's zone.
const BRANCH_ZONE_TOML: &str = r#"
[[zone]]
name = "branch"
services = []
[[rule]]
name = "from-branch"
from = "branch"
to = "inside"
source = "any"
destination = "any"
application = "any"
action = "permit"
[[rule]]
name = "to-branch"
from = "inside"
to = "branch"
source = "any"
destination = "any"
application = "any"
action = "permit"
"#;

fn can_connect(from: &Netns, to: &str) -> bool {
    from.run(|| TcpStream::connect_timeout(&to.parse().unwrap(), ATTEMPT_TIMEOUT).is_ok()).unwrap()
}

/// Converts a QR code printed on a terminal to a PBM image. Each character holds two vertically stacked
/// pixels.
fn qr_to_pbm(text: &str) -> String {
    const SCALE: usize = 4;
    let rows = text.lines().filter_map(|line| line.split_once("48;5;231m")?.1.strip_suffix("\x1b[0m"));
    let pixel_rows = rows.flat_map(|row| {
        ["█▀", "█▄"].map(|dark| {
            row.chars()
                .map(|it| if dark.contains(it) { "1 " } else { "0 " }.repeat(SCALE))
                .collect::<String>()
        })
    });
    let lines: Vec<String> = pixel_rows.flat_map(|line| std::iter::repeat_n(line, SCALE)).collect();
    format!("P1\n{} {}\n{}\n", lines[0].len() / 2, lines.len(), lines.join("\n"))
}

/// Fails if `wg-quick` or a QR scanner cannot read the output of `add-peer`, if rules are not applied to
/// tunnel traffic, or if a blocked or removed peer keeps access.
#[lab_test]
fn peer_traffic_obeys_policy_until_removal() {
    let fixture = WireGuardLab::start("wgnew", DENY_DISCARD_TOML);
    let (node, host) =
        (fixture.lab.member(fixture.active_node()), fixture.lab.add_vpn_client_host("ann", 21).unwrap());
    let added = node.tidegate(&["gateway", "add-peer", "ann-phone", "--apply", "--qr"]).unwrap();
    assert!(added.success, "{added:?}");
    let qr_image = fixture
        .credentials
        .write_secret("code.pbm", &qr_to_pbm(&added.stderr))
        .unwrap()
        .display()
        .to_string();
    let scanned = run_in(None, "zbarimg", &["--quiet", "--raw", "--nodbus", &qr_image]).unwrap();
    assert_eq!(scanned.stdout.trim_end(), added.stdout.trim_end(), "{scanned:?}");

    struct WgQuickGuard<'a>(&'a Netns, String);
    impl Drop for WgQuickGuard<'_> {
        fn drop(&mut self) {
            run_in(Some(self.0), "wg-quick", &["down", &self.1]).unwrap();
        }
    }
    let file = fixture
        .credentials
        .write_secret(&format!("{}.conf", WireGuardGo::unique_device_name()), &added.stdout)
        .unwrap();
    let (ann, wg_quick) = (host.netns(), WgQuickGuard(host.netns(), file.display().to_string()));
    // Redirect the output, because `wg-quick` leaves a background process that would keep a pipe open.
    let up =
        ann.command("sh").args(["-c", "wg-quick up \"$0\" >\"$0.log\" 2>&1", &wg_quick.1]).status().unwrap();
    assert!(up.success(), "{:?}", read_file(format!("{}.log", wg_quick.1).as_ref()));
    let _listeners =
        [80, 9].map(|port| fixture.lab.server().run(|| TcpListener::bind(("::", port)).unwrap()).unwrap());
    wait_until("the server is reached", || {
        can_connect(ann, "10.81.2.10:80") && can_connect(ann, "[fd81:2::10]:80")
    });
    assert!(!can_connect(ann, "10.81.2.10:9"));
    let explanation = node.tidegate(&["explain", "tcp", "10.98.0.1", "10.81.2.10:9"]).unwrap().stdout;
    assert!(explanation.contains("zone tunnel") && explanation.contains("peers-no-discard"), "{explanation}");
    let sessions = node.json(&["session", "list", "--tunnel"]).unwrap().to_string();
    assert!(sessions.contains("10.98.0.1") && sessions.contains("fd98::1"), "{sessions}");
    let is_logged =
        |parts: [&str; 2]| node.log().unwrap().lines().any(|line| parts.iter().all(|it| line.contains(it)));
    wait_until("the log has tunnel and denial", || {
        is_logged(["tunnel_up", "ann-phone"]) && is_logged(["peers-no-discard", "10.98.0.1"])
    });

    for blocked in ["10.98.0.1", "10.81.1.21"] {
        assert!(node.tidegate(&["block", blocked, "--yes"]).unwrap().success);
        assert!(!ping_once(ann, &[SERVER_IP]), "{blocked}");
        assert!(node.tidegate(&["unblock", blocked]).unwrap().success);
        wait_until("the block has ended", || ping_once(ann, &[SERVER_IP]));
    }

    // An exported policy hides the preshared key, and applying the export must keep that key.
    let handshakes = fixture.counter(1, "responses");
    fixture.edit_policy(|policy| format!("{policy}# again\n")).unwrap();
    assert!(ping_once(ann, &[SERVER_IP]) && fixture.counter(1, "responses") == handshakes);
    let secret = added.stdout.lines().find_map(|line| line.strip_prefix("PresharedKey = ")).unwrap();
    for arguments in [
        &["policy", "export"][..],
        &["policy", "show", "--effective"],
        &["policy", "diff", "1", "2"],
        &["events"],
    ] {
        let output = fixture.lab.member(2).tidegate(arguments).unwrap();
        assert!(output.success && !output.stdout.contains(secret), "{arguments:?}: {output:?}");
    }
    for member in fixture.lab.members() {
        let directory = member.plan().dir.display().to_string();
        let files_containing = |text: &str| {
            run_in(None, "grep", &["-rlF", "-D", "skip", "--", text, &directory]).unwrap().stdout
        };
        assert_eq!(files_containing(secret), "", "{}", member.name());
        assert!(
            !files_containing("ann-phone").is_empty() || member.number() != WITNESS,
            "the witness keeps the policy there"
        );
    }

    fixture.edit_policy(|policy| policy.split("[[wireguard.peer]]").next().unwrap().to_owned()).unwrap();
    assert!(!ping_once(ann, &[SERVER_IP]));
    wait_until("the log has its end", || is_logged(["tunnel_down", "ann-phone"]));
}

/// Fails if a node with the wrong private key serves peers or counts as a failover target.
#[lab_test]
fn node_with_wrong_key_is_not_ready() {
    let fixture = WireGuardLab::start("wgkey", "");
    let (standby, file) =
        (fixture.lab.member(2), fixture.credentials.file_path("other.key").display().to_string());
    let generated = standby.json(&["gateway", "make-key", &file]).unwrap();
    let wg_public_key = run_in(None, "sh", &["-c", "wg pubkey <\"$0\"", &file]).unwrap().stdout;
    assert_eq!(generated["public_key"], wg_public_key.trim());
    assert_eq!(standby.tidegate(&["gateway", "make-key", &file]).unwrap().stdout, wg_public_key, "it stays");
    let config = &standby.plan().config_path;
    write_file(config, &read_file(config).unwrap().replace("wireguard.key", "other.key")).unwrap();
    standby.terminate().unwrap();
    standby.spawn().unwrap();
    standby.wait_alive(&StopFlag::default()).unwrap();
    let output_contains = |node: u32, arguments: &[&str], part: &str| {
        fixture.lab.member(node).tidegate(arguments).unwrap().stdout.contains(part).then_some(())
    };
    wait_for("it names both keys", || {
        output_contains(2, &["status"], &format!("has the public key {}", wg_public_key.trim()))
    });
    wait_for("the holder knows", || {
        output_contains(1, &["cluster", "impact"], "the VPN gateway is not running")
    });
    std::fs::copy(fixture.credentials.file_path("wireguard.key"), &file).unwrap();
    wait_until("the mended file is read", || standby.tidegate(&["status"]).unwrap().success);
}

mod smoke {
    use super::*;

    /// Fails if hosts behind a site's router are unreachable through the active node or the other node, if the
    /// site is evaluated in the default tunnel zone, if full-size segments do not fit, or if a takeover
    /// disconnects the site.
    #[lab_test]
    fn site_to_site_tunnel_survives_takeover() {
        let fixture = WireGuardLab::start("wgsite", BRANCH_ZONE_TOML);
        let router = fixture.lab.add_vpn_client_host("site", 21).unwrap();
        let host = router.add_host_behind("desk", "10.20.0").unwrap();
        let (desk, server) = (host.netns(), &fixture.lab.server());
        let arguments = ["--network", "10.20.0.0/16", "--zone", "branch"];
        // The site has no endpoint configured, so it waits for the gateway to initiate the handshake.
        let make_passive = |file: &str| {
            let lines =
                file.lines().filter(|line| !line.starts_with("Endpoint") && !line.starts_with("Persistent"));
            lines.collect::<Vec<_>>().join("\n").replace("MTU = 1280", "MTU = 1400\nListenPort = 4500")
        };
        let site = fixture.start_peer_on(router, "branch", &arguments, make_passive);
        let output = run_in(Some(server), "ping", &["-c", "1", "-W", "5", "10.20.0.2"]).unwrap().stdout;
        assert!(output.contains("Host Unreachable"), "nobody knows where it is: {output}");
        fixture
            .edit_policy(|policy| format!("{policy}endpoint = \"10.81.1.21:4500\"\nmtu = 1400\n"))
            .unwrap();
        wait_until("the site is called", || ping_once(server, &["10.20.0.2"]));
        assert!(
            ping_once(server, &["-M", "do", "-s", "1372", "10.20.0.2"])
                && ping_once(desk, &["-s", "3000", SERVER_IP])
        );
        let interval = Duration::from_millis(20);
        let streams = [(desk, server, "10.81.2.10:7000"), (server, desk, "10.20.0.2:7000")].map(
            |(from, to, address)| {
                EchoStreams::open(from, to, address.parse::<SocketAddr>().unwrap(), 2, interval).unwrap()
            },
        );
        let wait_for_progress =
            || streams.iter().for_each(|streams| streams.wait_for_progress(WAIT_TIMEOUT).unwrap());
        wait_for_progress();
        let sockets = run_in(Some(desk), "ss", &["-tin"]).unwrap().stdout;
        assert_eq!(sockets.matches(" mss:1348 ").count(), 4, "1,400 less headers and timestamps: {sockets}");
        let active_node = fixture.active_node();
        let sessions = fixture.lab.member(active_node).sessions(&["--tunnel"]).unwrap();
        assert!(
            !sessions.is_empty() && sessions.iter().all(|it| it.to_string().contains("-branch")),
            "{sessions:?}"
        );

        fixture
            .lab
            .set_route(&HostRoute {
                client_next_hops: vec![VIRTUAL_HOP],
                server_next_hops: vec![3 - active_node],
            })
            .unwrap();
        wait_for_progress();
        fixture.lab.route_via(VIRTUAL_HOP).unwrap();
        // A peer network that overlaps an interface's subnet must be refused, even if it excludes the virtual
        // address.
        let refused =
            fixture.edit_policy(|policy| policy.replace("10.20.0.0/16", "10.81.2.0/25")).unwrap_err();
        assert!(refused.contains("on interface `inside`"), "{refused}");

        fixture.lab.member(active_node).kill().unwrap();
        wait_for_progress();
        wait_until("new flows pass", || ping_once(desk, &[SERVER_IP]) && ping_once(server, &["10.20.0.2"]));
        assert_eq!(fixture.peer_session(3 - active_node, "branch")["endpoint"], "10.81.1.21:4500");
        drop((streams, site));
    }
}
