//! Tests the tunnel gateway from the client's side (B1 to B10). Apps on hosts with no direct route reach the
//! server through tunnels, and keep their connections when the gateway's node dies.

use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tidegate_lab::lab::{HostRoute, VIRTUAL};
use tidegate_lab::sys::{ProcessId, Stop, run_in};

use crate::common::gateway::{GatewayLab, PAGES, PASSWORD, Running, STAFF, policy};
use crate::common::repl::wait_in_sync;
use crate::common::{pause, until};

/// Fails if an app gets no tunnel or is not grouped into its federation, if a full tunnel cannot reach what
/// the policy permits, if an app reaches more than its targets, or if a client can spoof another's address.
#[lab_test]
fn apps_and_devices_reach_what_is_theirs_and_nothing_else() {
    let gateway = GatewayLab::start("gwapps", STAFF);
    let federated = ["--federation", "work", "--device", "phone"];
    let apps = [("mail", 21), ("maps", 22), ("files", 23)].map(|(name, n)| gateway.app(name, n, &federated));
    let full = gateway.app("laptop", 24, &["--full"]);
    let page = format!("{PAGES}/page");
    for app in apps.iter().chain([&full]) {
        assert_eq!(app.get(&[&page]).as_deref(), Some("hello from behind the gateway"), "{:?}", app.first);
    }
    let sessions = gateway.lab.at(1).json(&["gateway", "sessions"]).unwrap();
    assert_eq!((&sessions["cached"]["current"], &sessions["short_lived"]["current"]), (&2.into(), &0.into()));
    let federations = sessions["federations"].as_array().unwrap();
    assert!(
        federations.iter().any(|it| it["apps"].as_array().is_some_and(|apps| apps.len() == 3)),
        "{sessions}"
    );
    let inner = gateway.lab.at(gateway.holder()).json(&["session", "list", "--tunnel"]).unwrap();
    assert!(inner.to_string().contains(full.address()), "{inner}");

    // Route the server's replies through the other node, which must relay them to the gateway.
    let other = HostRoute { out: vec![VIRTUAL], back: vec![3 - gateway.holder()] };
    gateway.lab.route(&other).unwrap();
    until("answers find their way through the other node", || apps[0].get(&[&page]).is_some());
    let at_other = gateway.lab.at(3 - gateway.holder()).json(&["session", "list", "--local"]).unwrap();
    assert!(at_other.to_string().contains(apps[0].address()), "{at_other}");
    gateway.lab.route_via(VIRTUAL).unwrap();

    // A second server address that is not one of the group's targets.
    gateway.lab.server().ip("address add 10.81.2.20/24 dev eth0").unwrap();
    let other = "http://10.81.2.20:8000/page";
    until("the full tunnel reaches it", || full.get(&[other]).is_some());
    let mail = &apps[0];
    mail.host.netns().ip(&format!("route add 10.81.2.20 dev {}", mail.interface())).unwrap();
    assert_eq!(mail.get(&[other]), None);
    assert!(gateway.dropped("no_target") > 0);
    let foreign = apps[1].address();
    mail.host.netns().ip(&format!("address add {foreign}/32 dev {}", mail.interface())).unwrap();
    assert_eq!(mail.get(&["--interface", foreign, &page]), None);
    assert!(gateway.dropped("foreign_source") > 0);
}

/// Fails if the gateway interoperates only with Tidegate's own client.
#[lab_test]
fn a_client_that_shares_no_code_with_ours_gets_a_tunnel_too() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("aioquic/client.sh").display().to_string();
    let gateway = GatewayLab::start("gwother", STAFF);
    let host = gateway.lab.outsider("other", 21).unwrap();
    let ca = gateway.kit.ca().display().to_string();
    let arguments =
        ["10.81.1.254", "443", "--ca", &ca, "--user", "ann", "--password", PASSWORD, "--ping", "10.81.2.10"];
    let client = run_in(Some(host.netns()), &script, &arguments).unwrap();
    let lines: Vec<Value> =
        client.stdout.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    assert!(lines.len() == 2 && lines[1]["from"] == "10.81.2.10", "{}{}", client.stdout, client.stderr);
}

/// Fails if a download breaks when the gateway's node dies, or if the client must send its password again.
#[lab_test]
fn a_download_outlives_the_gateway_and_nobody_types_a_password() {
    let gateway = GatewayLab::start("gwkill", STAFF);
    let app = gateway.app("backup", 21, &[]);
    let (file, got) = (gateway.kit.file("large"), gateway.kit.file("got"));
    run_in(None, "dd", &["if=/dev/urandom", &format!("of={}", file.display()), "bs=1M", "count=48"]).unwrap();
    let mut curl = app.host.netns().command("curl");
    curl.args(["--silent", "--fail", "--limit-rate", "8M", "--output"])
        .arg(&got)
        .arg(format!("{PAGES}/large"));
    let mut download = Running(curl.spawn().unwrap());
    let length = || std::fs::metadata(&got).map_or(0, |file| file.len());
    until("some of it has come", || length() > 8 << 20);
    let (holder, before) = (gateway.holder(), gateway.authentications("password", "accepted"));
    assert_eq!(before, 1);
    gateway.lab.at(holder).kill().unwrap();
    let back = app.client.next("up");
    println!("killed after {} MiB; the tunnel was away for {} s", length() >> 20, back["away_s"]);
    assert_eq!(
        (&back["by_token"], &back["tunnel"]["addresses"]),
        (&true.into(), &app.first["tunnel"]["addresses"])
    );
    until("the download ends", || download.0.try_wait().unwrap().is_some());
    assert!(download.0.wait().unwrap().success());
    let sum =
        |path: &std::path::Path| run_in(None, "sha256sum", &[&path.display().to_string()]).unwrap().stdout;
    assert_eq!(sum(&file)[..64], sum(&got)[..64]);
    let at_heir = gateway.lab.at(3 - holder).json(&["gateway", "show"]).unwrap();
    let count = |means: &str| {
        let all = at_heir["authentications"].as_array().unwrap();
        all.iter().filter(|it| it["means"] == means).filter_map(|it| it["count"].as_u64()).sum::<u64>()
    };
    // The count can exceed one, because a client that gets no reply presents its token again.
    assert!(count("password") == 0 && count("token") > 0, "{at_heir}");

    // The first node returns and takes the gateway back. The client must again reconnect by token.
    gateway.lab.at(holder).start(&Stop::default()).unwrap();
    wait_in_sync(&gateway.lab);
    gateway.lab.at(1).switch_over(gateway.lab.at(holder)).unwrap();
    assert_eq!(app.client.next("up")["by_token"], true);
    until("pages come through the first node", || app.get(&[&format!("{PAGES}/page")]).is_some());
}

/// Fails if a gateway timer does not fire, so that a silent client keeps its tunnel, its session never
/// expires, or the token of an expired session is accepted.
#[lab_test]
fn silent_clients_lose_first_their_tunnel_and_then_their_session() {
    let timers = "dpd = 10\ndormant_timeout = 60\n";
    let gateway = GatewayLab::start("gwtime", &format!("{STAFF}{timers}"));
    let app = gateway.app("mail", 21, &[]);
    gateway.wait_state("cached");
    let process = ProcessId::of(app.client.process.0.id() as i32).unwrap();
    process.signal(nix::sys::signal::Signal::SIGSTOP);
    gateway.wait_state("dormant");
    assert_eq!(gateway.federation().unwrap()["apps"][0]["connected"], false);
    process.signal(nix::sys::signal::Signal::SIGCONT);
    assert_eq!(app.client.next("up")["by_token"], true);
    gateway.wait_state("cached");

    process.signal(nix::sys::signal::Signal::SIGSTOP);
    gateway.wait_state("dormant");
    pause(Duration::from_secs(30));
    until("the session is over", || gateway.federation().is_none());
    process.signal(nix::sys::signal::Signal::SIGCONT);
    assert_eq!(app.client.next("up")["by_token"], false);
    assert_eq!(gateway.authentications("token", "refused"), 1);
    assert_eq!(gateway.authentications("password", "accepted"), 2);
}

/// Fails if a client gets a seed for reconnect tokens although its group disables reconnection, or if it can
/// reconnect by token after `gateway clear`.
#[lab_test]
fn whoever_may_not_come_back_authenticates_again() {
    let gateway = GatewayLab::start("gwoff", &format!("{STAFF}reconnect_enable = false\n"));
    let app = gateway.app("mail", 21, &[]);
    let holder = gateway.holder();
    gateway.lab.at(holder).kill().unwrap();
    assert_eq!(app.client.next("up")["by_token"], false);
    let cleared = gateway.lab.at(3 - holder).json(&["gateway", "clear", "--user", "ann"]).unwrap();
    assert_eq!((&cleared["federations"], &cleared["tunnels"]), (&1.into(), &1.into()));
    assert_eq!(app.client.next("up")["by_token"], false);
}

/// Fails if a gateway restarted by a policy change receives no packets, or if the old instance consumes them.
#[lab_test]
fn clients_come_back_to_a_gateway_that_has_started_anew() {
    let gateway = GatewayLab::start("gwanew", STAFF);
    let before = gateway.app("mail", 21, &[]);
    // By now the client has its reconnect credentials, which are sent after its addresses.
    gateway.wait_state("cached");
    let ca = std::fs::read_to_string(gateway.kit.ca()).unwrap();
    // With this group, the gateway starts requesting client certificates from this CA.
    let machines = format!(
        "[[auth_group]]\nname = \"machines\"\npool = [\"10.97.0.0/24\"]\ntargets = [\"10.81.2.10/32\"]\nca = \"\"\"\n{ca}\"\"\"\n"
    );
    // Change the address pool too. Fails if the client's routes disappear with its old address, or if the
    // other node restores that address.
    let groups = format!("{}{machines}", STAFF.replace("10.99.0.0/24", "10.99.1.0/24"));
    gateway.apply(&policy(&gateway.kit, &groups));
    assert_eq!(before.client.next("up")["by_token"], true);
    let after = gateway.app("maps", 22, &[]);
    for app in [&before, &after] {
        until("its tunnel carries packets", || app.get(&[&format!("{PAGES}/page")]).is_some());
    }
}
