//! Tests tunnel authentication and revocation with passwords, certificates and RADIUS.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use tidegate_lab::lab::GatewayCredentials;
use tidegate_lab::sys::{run_in, write_file};

use crate::common::client_ca::ClientCa;
use crate::common::gateway::{
    ChildGuard, GatewayLab, PASSWORD, STAFF_GROUP_TOML, TunnelClient, WEB_SERVER_URL, gateway_policy,
};
use crate::common::wait_until;

/// Serial number of the test certificate.
const ROBOT_SERIAL: u16 = 0x0a0b;

/// Fails if a connected client or a token keeps access that a new policy has withdrawn.
#[lab_test]
fn withdrawn_access_ends_immediately() {
    let machines = ClientCa::new();
    let gateway =
        GatewayLab::start("gwtake", &format!("{STAFF_GROUP_TOML}{}", machines.auth_group_toml(&[])));
    let [certificate, key] = machines.issue_certificate(&gateway.credentials, "robot", ROBOT_SERIAL);
    let certificate_arguments = ["--app", "robot", "--cert", &certificate, "--key", &key];
    let mut ann = gateway.connect_app("mail", 21, &[]);
    let mut robot =
        gateway.connect_client(gateway.lab.add_vpn_client_host("robot", 22).unwrap(), &certificate_arguments);
    let page = format!("{WEB_SERVER_URL}/page");
    assert!(ann.curl(&[&page]).is_some() && robot.curl(&[&page]).is_some());

    // Change the targets of ann's group, and revoke the robot's certificate.
    let other_targets = STAFF_GROUP_TOML.replace("10.81.2.10/32", "10.81.2.99/32");
    let without_robot = machines.auth_group_toml(&[ROBOT_SERIAL]);
    gateway.apply_policy(&gateway_policy(&gateway.credentials, &format!("{other_targets}{without_robot}")));
    assert_eq!(robot.client.wait_for_exit(), Some(1));
    let changed = ann.client.wait_event("up");
    assert_eq!(
        (&changed["by_token"], &changed["tunnel"]["routes"][0]),
        (&true.into(), &"10.81.2.99/32".into())
    );
    assert_eq!(ann.curl(&[&page]), None);

    // Replace the user ann with bob. The other node must enforce the changes too.
    let without_ann = gateway_policy(&gateway.credentials, &format!("{STAFF_GROUP_TOML}{without_robot}"))
        .replace("\"ann\"", "\"bob\"");
    gateway.apply_policy(&without_ann);
    assert_eq!(ann.client.wait_for_exit(), Some(1));
    gateway.lab.member(gateway.active_node()).kill().unwrap();
    let mut retry = TunnelClient::start(robot.host.netns(), &gateway.credentials, &certificate_arguments);
    assert_eq!(retry.wait_for_exit(), Some(1));
}

/// Fails if the manual's commands do not first admit a client and then revoke it, or if a missing CRL gives
/// no warning.
#[lab_test]
fn manual_recipes_issue_and_revoke_certificate() {
    let page =
        include_str!("../../../docs/operating/tunnel-gateway.md").split_once("### Certificates").unwrap().1;
    let mut recipes = page.split("```").skip(1).step_by(2).filter(|block| block.contains("openssl "));
    let gateway = GatewayLab::start("gwrecipe", STAFF_GROUP_TOML);
    let file = |name: &str| gateway.credentials.file_path(name).display().to_string();
    let mut run_next_recipe = || {
        let script = format!("mkdir -p {0}; cd {0}; {1}", file("own"), recipes.next().unwrap());
        let output = run_in(None, "sh", &["-ec", &script]).unwrap();
        assert!(output.success, "{output:?}");
    };
    let apply = |keys: &[(&str, &str)]| {
        let key = |(key, name): &(&str, &str)| {
            format!("{key} = \'\'\'\n{}\'\'\'\n", std::fs::read_to_string(file(name)).unwrap())
        };
        gateway.apply_policy(&gateway_policy(
            &gateway.credentials,
            &format!("{STAFF_GROUP_TOML}{}", keys.iter().map(key).collect::<String>()),
        ));
    };
    let warnings = || gateway.gateway_status()["revocation"][0]["warnings"].to_string();
    let ca_and_crl = [("ca", "own/ca.pem"), ("crl", "own/ca.crl")];

    run_next_recipe();
    apply(&ca_and_crl[..1]);
    wait_until("the missing list is named", || warnings().contains("no revocation list for `CN=laptops`"));
    apply(&ca_and_crl);
    wait_until("an empty list is one", || warnings() == "[]");
    let certificate_arguments =
        ["--app", "laptop", "--cert", &file("own/ann.pem"), "--key", &file("own/ann.key")];
    let mut ann = gateway
        .connect_client(gateway.lab.add_vpn_client_host("laptop", 21).unwrap(), &certificate_arguments);

    run_next_recipe();
    apply(&ca_and_crl);
    assert_eq!(ann.client.wait_for_exit(), Some(1));
    gateway.wait_login_refused("ann", "the client certificate is revoked");
}

/// Fails if a RADIUS response is mishandled: its group, address or session timeout, a reject, no response, or
/// a response delayed by push approval on a phone.
#[lab_test]
fn radius_responses_control_login() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("radius/server.sh").display().to_string();
    let programs = tidegate_lab::sys::UnpackedPackages::find("radius").unwrap();
    let guests =
        "[[auth_group]]\nname = \"guests\"\npool = [\"10.98.0.0/24\"]\ntargets = [\"10.81.2.10/32\"]\n";
    let server = "[[radius]]\nserver = \"10.81.2.10\"\ngroup = \"guests\"\n";
    let gateway = GatewayLab::start_with_node_config(
        "gwradius",
        &format!("{STAFF_GROUP_TOML}{guests}{server}"),
        |credentials| {
            write_file(&credentials.file_path("secret"), "between us").unwrap();
            std::fs::set_permissions(credentials.file_path("secret"), PermissionsExt::from_mode(0o600))
                .unwrap();
            format!("radius_secret = \"{}\"\n", credentials.file_path("secret").display())
        },
    );
    let users = [
        ("eve", "Class := \"staff\", Framed-IP-Address := 10.99.0.200, Session-Timeout := 600"),
        ("bob", "Service-Type := Framed-User"),
        ("root", "Service-Type := Administrative-User"),
        ("tap", "Class := \"staff\""),
    ];
    let users = users
        .map(|(user, attributes)| format!("{user} Cleartext-Password := \"{PASSWORD}\"\n\t{attributes}\n\n"))
        .concat();
    write_file(&gateway.credentials.file_path("users"), &users).unwrap();
    let mut radius = programs.command(&gateway.lab.server(), &script);
    radius.arg(&programs.root).arg(gateway.credentials.file_path(".")).stdout(Stdio::null());
    let radius = ChildGuard(radius.spawn().unwrap());
    let ss_arguments = ["--no-header", "-uln", "sport = 1812"];
    wait_until("the server listens", || {
        !run_in(Some(&gateway.lab.server()), "ss", &ss_arguments).unwrap().stdout.is_empty()
    });
    for (user, number, pool) in [("eve", 21, "10.99.0.200"), ("bob", 22, "10.98.0."), ("tap", 24, "10.99.0.")]
    {
        let app = gateway.connect_user(
            user,
            gateway.lab.add_vpn_client_host(user, number).unwrap(),
            &["--app", "mail"],
        );
        assert!(app.address().starts_with(pool), "{}", app.up_event);
        assert!(app.curl(&[&format!("{WEB_SERVER_URL}/page")]).is_some());
    }
    assert_eq!(gateway.authentication_count("radius", "accepted"), 3);
    assert_eq!(std::fs::read_to_string(gateway.credentials.file_path("pushes")).unwrap(), "push\n");
    let sessions = gateway.lab.member(1).json(&["gateway", "sessions"]).unwrap();
    let eve = sessions["federations"].as_array().unwrap().iter().find(|it| it["user"] == "eve").unwrap();
    assert!(eve["ends_in_s"].as_f64().unwrap() <= 600.0, "{eve}");

    let host = gateway.lab.add_vpn_client_host("late", 23).unwrap();
    write_file(&gateway.credentials.file_path("wrong"), "open").unwrap();
    let file = |name: &str| gateway.credentials.file_path(name).display().to_string();
    let try_login = |user: &str, password: &str| {
        let arguments = ["--app", "mail", "--user", user, "--password-file", &file(password)];
        TunnelClient::start(host.netns(), &gateway.credentials, &arguments)
    };
    assert_eq!(try_login("eve", "wrong").wait_for_exit(), Some(1));
    assert_eq!(try_login("root", "password").wait_for_exit(), Some(1));
    gateway.wait_login_refused("root", "Service-Type 6");
    // An unresponsive server is not a reject, so the client must wait.
    drop(radius);
    let reason = try_login("eve", "password").wait_event("waiting")["why"].to_string();
    assert!(reason.contains("503"), "{reason}");
}

/// Fails if the second app of a federation needs a password, or if the user's fixed address or DNS settings
/// are not applied.
#[lab_test]
fn federated_apps_log_in_once() {
    let dns_settings = "dns = \"10.81.2.53\"\nsearch = \"corp.example\"\n";
    let eve = GatewayCredentials::user_toml("eve", PASSWORD, "staff") + "address = \"10.99.0.77\"\n";
    let gateway = GatewayLab::start("gwonce", &format!("{STAFF_GROUP_TOML}{dns_settings}{eve}"));
    let (stub_dir, stub_log) = (gateway.credentials.file_path("bin"), gateway.credentials.file_path("said"));
    std::fs::create_dir(&stub_dir).unwrap();
    // Stub out the programs that would change this machine's DNS configuration.
    let stub_script = format!("#!/bin/sh\n{{ echo \"$@\"; cat; }} >>{}\n", stub_log.display());
    for name in ["resolvconf", "resolvectl"] {
        write_file(&stub_dir.join(name), &stub_script).unwrap();
        std::fs::set_permissions(stub_dir.join(name), PermissionsExt::from_mode(0o755)).unwrap();
    }
    write_file(&gateway.credentials.file_path("resolv.conf"), "# Generated by resolvconf\n").unwrap();
    let device = format!("phone-{}", std::process::id());
    let federation_arguments = ["--federation", "work", "--device", &device];
    let host = gateway.lab.add_vpn_client_host("phone", 21).unwrap();
    let mail =
        gateway.connect_user("eve", host, &[&["--app", "mail", "--dns"], &federation_arguments[..]].concat());
    assert_eq!((mail.address(), &mail.up_event["by_token"]), ("10.99.0.77", &false.into()));
    let read_stub_log = || std::fs::read_to_string(&stub_log).unwrap_or_default();
    assert!(
        read_stub_log().contains("10.81.2.53") && read_stub_log().contains("corp.example"),
        "{}",
        read_stub_log()
    );

    let without_password = [&["--app", "maps", "--user", "eve"], &federation_arguments[..]].concat();
    let maps = TunnelClient::start(mail.host.netns(), &gateway.credentials, &without_password);
    assert_eq!(maps.wait_event("up")["by_token"], true);
    assert_eq!(gateway.authentication_count("password", "accepted"), 1);

    drop(mail.client);
    let page = ["--silent", "--fail", "--max-time", "5", &format!("{WEB_SERVER_URL}/page")];
    assert!(
        run_in(Some(mail.host.netns()), "curl", &page).unwrap().success,
        "the other tunnel leads there too"
    );
    let last = read_stub_log().lines().last().unwrap_or_default().to_owned();
    assert!(["-d", "revert"].iter().any(|argument| last.starts_with(argument)), "{last}");
    let log = || gateway.lab.member(gateway.active_node()).log().unwrap();
    for record in ["tunnel_up", "tunnel_down"] {
        wait_until(record, || log().lines().any(|line| line.contains(record) && line.contains("10.99.0.77")));
    }
}
