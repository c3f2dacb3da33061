//! Tests standard WireGuard clients against the gateway, from `add-peer` to removal.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use tidegate_lab::lab::{HostRoute, StockWireGuard, VIRTUAL, WITNESS};
use tidegate_lab::sys::{Netns, Stop, read_file, run_in, write_file};
use tidegate_lab::traffic::Streams;

use crate::common::wireguard::{SERVER, WireGuardLab, pings};
use crate::common::{EACH_TRY, PATIENCE, eventually, until};

const NO_DISCARD: &str = r#"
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
const BRANCH: &str = r#"
[[zone]]
name = "branch"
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

fn connects(from: &Netns, to: &str) -> bool {
    from.run(|| TcpStream::connect_timeout(&to.parse().unwrap(), EACH_TRY).is_ok()).unwrap()
}

/// Converts a QR code printed on a terminal to a PBM image. Each character holds two vertically stacked
/// pixels.
fn picture(text: &str) -> String {
    const SCALE: usize = 4;
    let rows = text.lines().filter_map(|line| line.split_once("48;5;231m")?.1.strip_suffix("\x1b[0m"));
    let points = rows.flat_map(|row| {
        ["█▀", "█▄"].map(|dark| {
            row.chars()
                .map(|it| if dark.contains(it) { "1 " } else { "0 " }.repeat(SCALE))
                .collect::<String>()
        })
    });
    let lines: Vec<String> = points.flat_map(|line| std::iter::repeat_n(line, SCALE)).collect();
    format!("P1\n{} {}\n{}\n", lines[0].len() / 2, lines.len(), lines.join("\n"))
}

/// Fails if `wg-quick` or a QR scanner cannot read the output of `add-peer`, if rules are not applied to
/// tunnel traffic, or if a blocked or removed peer keeps access.
#[lab_test]
fn a_new_peer_is_judged_like_any_host_until_it_is_removed() {
    let it = WireGuardLab::start("wgnew", NO_DISCARD);
    let (node, host) = (it.lab.at(it.holder()), it.lab.outsider("ann", 21).unwrap());
    let added = node.tidegate(&["gateway", "add-peer", "ann-phone", "--apply", "--qr"]).unwrap();
    assert!(added.success, "{added:?}");
    let code = it.kit.secret("code.pbm", &picture(&added.stderr)).unwrap().display().to_string();
    let read = run_in(None, "zbarimg", &["--quiet", "--raw", "--nodbus", &code]).unwrap();
    assert_eq!(read.stdout.trim_end(), added.stdout.trim_end(), "{read:?}");

    struct Quick<'a>(&'a Netns, String);
    impl Drop for Quick<'_> {
        fn drop(&mut self) {
            run_in(Some(self.0), "wg-quick", &["down", &self.1]).unwrap();
        }
    }
    let file = it.kit.secret(&format!("{}.conf", StockWireGuard::new_name()), &added.stdout).unwrap();
    let (ann, quick) = (host.netns(), Quick(host.netns(), file.display().to_string()));
    // Redirect the output, because `wg-quick` leaves a background process that would keep a pipe open.
    let up =
        ann.command("sh").args(["-c", "wg-quick up \"$0\" >\"$0.log\" 2>&1", &quick.1]).status().unwrap();
    assert!(up.success(), "{:?}", read_file(format!("{}.log", quick.1).as_ref()));
    let _listeners =
        [80, 9].map(|port| it.lab.server().run(|| TcpListener::bind(("::", port)).unwrap()).unwrap());
    until("the server is reached", || connects(ann, "10.81.2.10:80") && connects(ann, "[fd81:2::10]:80"));
    assert!(!connects(ann, "10.81.2.10:9"));
    let explained = node.tidegate(&["explain", "tcp", "10.98.0.1", "10.81.2.10:9"]).unwrap().stdout;
    assert!(explained.contains("zone tunnel") && explained.contains("peers-no-discard"), "{explained}");
    let sessions = node.json(&["session", "list", "--tunnel"]).unwrap().to_string();
    assert!(sessions.contains("10.98.0.1") && sessions.contains("fd98::1"), "{sessions}");
    let is_logged =
        |parts: [&str; 2]| node.log().unwrap().lines().any(|line| parts.iter().all(|it| line.contains(it)));
    until("the log has tunnel and denial", || {
        is_logged(["tunnel_up", "ann-phone"]) && is_logged(["peers-no-discard", "10.98.0.1"])
    });

    for blocked in ["10.98.0.1", "10.81.1.21"] {
        assert!(node.tidegate(&["block", blocked, "--yes"]).unwrap().success);
        assert!(!pings(ann, &[SERVER]), "{blocked}");
        assert!(node.tidegate(&["unblock", blocked]).unwrap().success);
        until("the block has ended", || pings(ann, &[SERVER]));
    }

    // An exported policy hides the preshared key, and applying the export must keep that key.
    let handshakes = it.count(1, "responses");
    it.edit(|policy| format!("{policy}# again\n")).unwrap();
    assert!(pings(ann, &[SERVER]) && it.count(1, "responses") == handshakes);
    let secret = added.stdout.lines().find_map(|line| line.strip_prefix("PresharedKey = ")).unwrap();
    for verb in [
        &["policy", "export"][..],
        &["policy", "show", "--effective"],
        &["policy", "diff", "1", "2"],
        &["events"],
    ] {
        let said = it.lab.at(2).tidegate(verb).unwrap();
        assert!(said.success && !said.stdout.contains(secret), "{verb:?}: {said:?}");
    }
    for member in it.lab.members() {
        let folder = member.plan().dir.display().to_string();
        let has =
            |text: &str| run_in(None, "grep", &["-rlF", "-D", "skip", "--", text, &folder]).unwrap().stdout;
        assert_eq!(has(secret), "", "{}", member.name());
        assert!(
            !has("ann-phone").is_empty() || member.number() != WITNESS,
            "the witness keeps the policy there"
        );
    }

    it.edit(|policy| policy.split("[[wireguard.peer]]").next().unwrap().to_owned()).unwrap();
    assert!(!pings(ann, &[SERVER]));
    until("the log has its end", || is_logged(["tunnel_down", "ann-phone"]));
}

/// Fails if hosts behind a site's router are unreachable through the active node or the other node, if the
/// site is evaluated in the default tunnel zone, if full-size segments do not fit, or if a takeover
/// disconnects the site.
#[lab_test]
fn hosts_of_two_sites_reach_each_other_before_and_after_a_takeover() {
    let it = WireGuardLab::start("wgsite", BRANCH);
    let router = it.lab.outsider("site", 21).unwrap();
    let host = router.with_host("desk", "10.20.0").unwrap();
    let (desk, server) = (host.netns(), &it.lab.server());
    let arguments = ["--network", "10.20.0.0/16", "--zone", "branch"];
    // The site has no endpoint configured, so it waits for the gateway to initiate the handshake.
    let waiting = |file: &str| {
        let lines =
            file.lines().filter(|line| !line.starts_with("Endpoint") && !line.starts_with("Persistent"));
        lines.collect::<Vec<_>>().join("\n").replace("MTU = 1280", "MTU = 1400\nListenPort = 4500")
    };
    let site = it.peer_on(router, "branch", &arguments, waiting);
    let said = run_in(Some(server), "ping", &["-c", "1", "-W", "5", "10.20.0.2"]).unwrap().stdout;
    assert!(said.contains("Host Unreachable"), "nobody knows where it is: {said}");
    it.edit(|policy| format!("{policy}endpoint = \"10.81.1.21:4500\"\nmtu = 1400\n")).unwrap();
    until("the site is called", || pings(server, &["10.20.0.2"]));
    assert!(pings(server, &["-M", "do", "-s", "1372", "10.20.0.2"]) && pings(desk, &["-s", "3000", SERVER]));
    let pace = Duration::from_millis(20);
    let streams =
        [(desk, server, "10.81.2.10:7000"), (server, desk, "10.20.0.2:7000")].map(|(from, to, address)| {
            Streams::open(from, to, address.parse::<SocketAddr>().unwrap(), 2, pace).unwrap()
        });
    let go_on = || streams.iter().for_each(|streams| streams.go_on(PATIENCE).unwrap());
    go_on();
    let sockets = run_in(Some(desk), "ss", &["-tin"]).unwrap().stdout;
    assert_eq!(sockets.matches(" mss:1348 ").count(), 4, "1,400 less headers and timestamps: {sockets}");
    let holder = it.holder();
    let sessions = it.lab.at(holder).sessions(&["--tunnel"]).unwrap();
    assert!(
        !sessions.is_empty() && sessions.iter().all(|it| it.to_string().contains("-branch")),
        "{sessions:?}"
    );

    it.lab.route(&HostRoute { out: vec![VIRTUAL], back: vec![3 - holder] }).unwrap();
    go_on();
    it.lab.route_via(VIRTUAL).unwrap();
    // A peer network that overlaps an interface's subnet must be refused, even if it excludes the virtual
    // address.
    let refused = it.edit(|policy| policy.replace("10.20.0.0/16", "10.81.2.0/25")).unwrap_err();
    assert!(refused.contains("on interface `inside`"), "{refused}");

    it.lab.at(holder).kill().unwrap();
    go_on();
    until("new flows pass", || pings(desk, &[SERVER]) && pings(server, &["10.20.0.2"]));
    assert_eq!(it.session(3 - holder, "branch")["endpoint"], "10.81.1.21:4500");
    drop((streams, site));
}

/// Fails if a node with the wrong private key serves peers or counts as a failover target.
#[lab_test]
fn a_node_with_another_key_says_so() {
    let it = WireGuardLab::start("wgkey", "");
    let (standby, file) = (it.lab.at(2), it.kit.file("other.key").display().to_string());
    let made = standby.json(&["gateway", "make-key", &file]).unwrap();
    let by_wg = run_in(None, "sh", &["-c", "wg pubkey <\"$0\"", &file]).unwrap().stdout;
    assert_eq!(made["public_key"], by_wg.trim());
    assert_eq!(standby.tidegate(&["gateway", "make-key", &file]).unwrap().stdout, by_wg, "it stays");
    let config = &standby.plan().config;
    write_file(config, &read_file(config).unwrap().replace("wireguard.key", "other.key")).unwrap();
    standby.terminate().unwrap();
    standby.spawn().unwrap();
    standby.wait_alive(&Stop::default()).unwrap();
    let said = |node: u32, verb: &[&str], part: &str| {
        it.lab.at(node).tidegate(verb).unwrap().stdout.contains(part).then_some(())
    };
    eventually("it names both keys", || {
        said(2, &["status"], &format!("has the public key {}", by_wg.trim()))
    });
    eventually("the holder knows", || said(1, &["cluster", "impact"], "the VPN gateway is not running"));
    std::fs::copy(it.kit.file("wireguard.key"), &file).unwrap();
    until("the mended file is read", || standby.tidegate(&["status"]).unwrap().success);
}
