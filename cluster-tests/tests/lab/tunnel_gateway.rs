//! Tests the tunnel gateway from the client's side (B1 to B10). Apps on hosts with no direct route reach the
//! server through tunnels, and keep their connections when the gateway's node dies.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{HostRoute, VIRTUAL_HOP};
use tidegate_lab::sys::{ProcessId, StopFlag, run_in};

use crate::common::gateway::{
    ChildGuard, GatewayLab, PASSWORD, STAFF_GROUP_TOML, WEB_SERVER_URL, gateway_policy,
};
use crate::common::replication::wait_in_sync;
use crate::common::{now, sleep, wait_until};

/// Fails if an app gets no tunnel or is not grouped into its federation, if a full tunnel cannot reach what
/// the policy permits, if an app reaches more than its targets, or if a client can spoof another's address.
#[lab_test]
fn clients_reach_only_permitted_targets() {
    let gateway = GatewayLab::start("gwapps", STAFF_GROUP_TOML);
    let federation_arguments = ["--federation", "work", "--device", "phone"];
    let apps = [("mail", 21), ("maps", 22), ("files", 23)]
        .map(|(name, n)| gateway.connect_app(name, n, &federation_arguments));
    let full_tunnel = gateway.connect_app("laptop", 24, &["--full"]);
    let page = format!("{WEB_SERVER_URL}/page");
    for app in apps.iter().chain([&full_tunnel]) {
        assert_eq!(
            app.curl(&[&page]).as_deref(),
            Some("hello from behind the gateway"),
            "{:?}",
            app.up_event
        );
    }
    let sessions = gateway.lab.member(1).json(&["gateway", "sessions"]).unwrap();
    assert_eq!((&sessions["cached"]["current"], &sessions["short_lived"]["current"]), (&2.into(), &0.into()));
    let federations = sessions["federations"].as_array().unwrap();
    assert!(
        federations.iter().any(|it| it["apps"].as_array().is_some_and(|apps| apps.len() == 3)),
        "{sessions}"
    );
    let tunnel_sessions =
        gateway.lab.member(gateway.active_node()).json(&["session", "list", "--tunnel"]).unwrap();
    assert!(tunnel_sessions.to_string().contains(full_tunnel.address()), "{tunnel_sessions}");

    // Route the server's replies through the other node, which must relay them to the gateway.
    let asymmetric_route =
        HostRoute { client_next_hops: vec![VIRTUAL_HOP], server_next_hops: vec![3 - gateway.active_node()] };
    gateway.lab.set_route(&asymmetric_route).unwrap();
    wait_until("answers find their way through the other node", || apps[0].curl(&[&page]).is_some());
    let other_node_sessions =
        gateway.lab.member(3 - gateway.active_node()).json(&["session", "list", "--local"]).unwrap();
    assert!(other_node_sessions.to_string().contains(apps[0].address()), "{other_node_sessions}");
    gateway.lab.route_via(VIRTUAL_HOP).unwrap();

    // A second server address that is not one of the group's targets.
    gateway.lab.server().ip("address add 10.81.2.20/24 dev eth0").unwrap();
    let non_target_url = "http://10.81.2.20:8000/page";
    wait_until("the full tunnel reaches it", || full_tunnel.curl(&[non_target_url]).is_some());
    let mail = &apps[0];
    mail.host.netns().ip(&format!("route add 10.81.2.20 dev {}", mail.interface())).unwrap();
    assert_eq!(mail.curl(&[non_target_url]), None);
    assert!(gateway.drop_count("no_target") > 0);
    let spoofed_address = apps[1].address();
    mail.host.netns().ip(&format!("address add {spoofed_address}/32 dev {}", mail.interface())).unwrap();
    assert_eq!(mail.curl(&["--interface", spoofed_address, &page]), None);
    assert!(gateway.drop_count("foreign_source") > 0);
}

/// Fails if the gateway interoperates only with Tidegate's own client.
#[lab_test]
fn third_party_client_gets_tunnel() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("aioquic/client.sh").display().to_string();
    let gateway = GatewayLab::start("gwother", STAFF_GROUP_TOML);
    let host = gateway.lab.add_vpn_client_host("other", 21).unwrap();
    let ca = gateway.credentials.ca_path().display().to_string();
    let arguments =
        ["10.81.1.254", "443", "--ca", &ca, "--user", "ann", "--password", PASSWORD, "--ping", "10.81.2.10"];
    let client = run_in(Some(host.netns()), &script, &arguments).unwrap();
    let lines: Vec<Value> =
        client.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    assert!(lines.len() == 2 && lines[1]["from"] == "10.81.2.10", "{}{}", client.stdout, client.stderr);
}

/// Fails if a gateway timer does not fire, so that a silent client keeps its tunnel, its session never
/// expires, or the token of an expired session is accepted.
#[lab_test]
fn silent_client_loses_tunnel_then_session() {
    let timers = "dpd = 10\ndormant_timeout = 60\n";
    let gateway = GatewayLab::start("gwtime", &format!("{STAFF_GROUP_TOML}{timers}"));
    let app = gateway.connect_app("mail", 21, &[]);
    gateway.wait_federation_state("cached");
    let process = ProcessId::from_pid(app.client.process.0.id() as i32).unwrap();
    process.signal(nix::sys::signal::Signal::SIGSTOP);
    let silent_since = now();
    gateway.wait_federation_state("dormant");
    assert!(silent_since.elapsed().as_secs() < 30, "`dpd` was ignored; its default is 60 s");
    assert_eq!(gateway.first_federation().unwrap()["apps"][0]["connected"], false);
    process.signal(nix::sys::signal::Signal::SIGCONT);
    assert_eq!(app.client.wait_event("up")["by_token"], true);
    gateway.wait_federation_state("cached");

    process.signal(nix::sys::signal::Signal::SIGSTOP);
    gateway.wait_federation_state("dormant");
    sleep(Duration::from_secs(30));
    wait_until("the session is over", || gateway.first_federation().is_none());
    process.signal(nix::sys::signal::Signal::SIGCONT);
    assert_eq!(app.client.wait_event("up")["by_token"], false);
    assert_eq!(gateway.authentication_count("token", "refused"), 1);
    assert_eq!(gateway.authentication_count("password", "accepted"), 2);
}

/// Fails if a client gets a seed for reconnect tokens although its group disables reconnection, or if it can
/// reconnect by token after `gateway clear`.
#[lab_test]
fn disabled_reconnect_requires_new_login() {
    let gateway = GatewayLab::start("gwoff", &format!("{STAFF_GROUP_TOML}reconnect_enable = false\n"));
    let app = gateway.connect_app("mail", 21, &[]);
    let active_node = gateway.active_node();
    gateway.lab.member(active_node).kill().unwrap();
    assert_eq!(app.client.wait_event("up")["by_token"], false);
    let cleared = gateway.lab.member(3 - active_node).json(&["gateway", "clear", "--user", "ann"]).unwrap();
    assert_eq!((&cleared["federations"], &cleared["tunnels"]), (&1.into(), &1.into()));
    assert_eq!(app.client.wait_event("up")["by_token"], false);
}

/// Fails if a gateway restarted by a policy change receives no packets, or if the old instance consumes them.
#[lab_test]
fn clients_reconnect_after_gateway_restart() {
    let gateway = GatewayLab::start("gwanew", STAFF_GROUP_TOML);
    let old_app = gateway.connect_app("mail", 21, &[]);
    // By now the client has its reconnect credentials, which are sent after its addresses.
    gateway.wait_federation_state("cached");
    let ca = std::fs::read_to_string(gateway.credentials.ca_path()).unwrap();
    // With this group, the gateway starts requesting client certificates from this CA.
    let machines_group = format!(
        "[[auth_group]]\nname = \"machines\"\npool = [\"10.97.0.0/24\"]\ntargets = [\"10.81.2.10/32\"]\nca = \"\"\"\n{ca}\"\"\"\n"
    );
    // Change the address pool too. Fails if the client's routes disappear with its old address, or if the
    // other node restores that address.
    let groups = format!("{}{machines_group}", STAFF_GROUP_TOML.replace("10.99.0.0/24", "10.99.1.0/24"));
    gateway.apply_policy(&gateway_policy(&gateway.credentials, &groups));
    assert_eq!(old_app.client.wait_event("up")["by_token"], true);
    let new_app = gateway.connect_app("maps", 22, &[]);
    for app in [&old_app, &new_app] {
        wait_until("its tunnel carries packets", || app.curl(&[&format!("{WEB_SERVER_URL}/page")]).is_some());
    }
}

mod smoke {
    use super::*;

    /// Fails if a download breaks when the gateway's node dies, or if the client must send its password again.
    #[lab_test]
    fn download_survives_failover_without_new_login() {
        let gateway = GatewayLab::start("gwkill", STAFF_GROUP_TOML);
        let app = gateway.connect_app("backup", 21, &[]);
        let (file, download_path) =
            (gateway.credentials.file_path("large"), gateway.credentials.file_path("got"));
        run_in(None, "dd", &["if=/dev/urandom", &format!("of={}", file.display()), "bs=1M", "count=48"])
            .unwrap();
        let mut curl = app.host.netns().command("curl");
        curl.args(["--silent", "--fail", "--limit-rate", "8M", "--output"])
            .arg(&download_path)
            .arg(format!("{WEB_SERVER_URL}/large"));
        let mut download = ChildGuard(curl.spawn().unwrap());
        let downloaded_bytes = || std::fs::metadata(&download_path).map_or(0, |file| file.len());
        wait_until("some of it has come", || downloaded_bytes() > 8 << 20);
        let (active_node, before) =
            (gateway.active_node(), gateway.authentication_count("password", "accepted"));
        assert_eq!(before, 1);
        gateway.lab.member(active_node).kill().unwrap();
        let reconnect_event = app.client.wait_event("up");
        println!(
            "killed after {} MiB; the tunnel was away for {} s",
            downloaded_bytes() >> 20,
            reconnect_event["away_s"]
        );
        assert_eq!(
            (&reconnect_event["by_token"], &reconnect_event["tunnel"]["addresses"]),
            (&true.into(), &app.up_event["tunnel"]["addresses"])
        );
        wait_until("the download ends", || download.0.try_wait().unwrap().is_some());
        assert!(download.0.wait().unwrap().success());
        let sha256sum = |path: &std::path::Path| {
            run_in(None, "sha256sum", &[&path.display().to_string()]).unwrap().stdout
        };
        assert_eq!(sha256sum(&file)[..64], sha256sum(&download_path)[..64]);
        let survivor_status = gateway.lab.member(3 - active_node).json(&["gateway", "show"]).unwrap();
        let count = |method: &str| {
            let entries = survivor_status["authentications"].as_array().unwrap();
            entries
                .iter()
                .filter(|it| it["means"] == method)
                .filter_map(|it| it["count"].as_u64())
                .sum::<u64>()
        };
        // The count can exceed one, because a client that gets no reply presents its token again.
        assert!(count("password") == 0 && count("token") > 0, "{survivor_status}");

        // The first node returns and takes the gateway back. The client must again reconnect by token.
        gateway.lab.member(active_node).start(&StopFlag::default()).unwrap();
        wait_in_sync(&gateway.lab);
        gateway.lab.member(1).switch_over(gateway.lab.member(active_node)).unwrap();
        assert_eq!(app.client.wait_event("up")["by_token"], true);
        wait_until("pages come through the first node", || {
            app.curl(&[&format!("{WEB_SERVER_URL}/page")]).is_some()
        });
    }
}
