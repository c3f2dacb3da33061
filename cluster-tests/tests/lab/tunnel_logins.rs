//! Tests tunnel authentication and revocation with passwords, certificates and RADIUS.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use tidegate_lab::lab::GatewayKit;
use tidegate_lab::sys::{run_in, write_file};

use crate::common::gateway::{GatewayLab, PAGES, PASSWORD, Running, STAFF, TunnelClient, policy};
use crate::common::machines::Machines;
use crate::common::until;

/// Serial number of the test certificate.
const ROBOT: u16 = 0x0a0b;

/// Fails if a connected client or a token keeps access that a new policy has withdrawn.
#[lab_test]
fn withdrawn_access_ends_at_once() {
    let machines = Machines::new();
    let gateway = GatewayLab::start("gwtake", &format!("{STAFF}{}", machines.group(&[])));
    let [certificate, key] = machines.issue(&gateway.kit, "robot", ROBOT);
    let by_certificate = ["--app", "robot", "--cert", &certificate, "--key", &key];
    let mut ann = gateway.app("mail", 21, &[]);
    let mut robot = gateway.client(gateway.lab.outsider("robot", 22).unwrap(), &by_certificate);
    let page = format!("{PAGES}/page");
    assert!(ann.get(&[&page]).is_some() && robot.get(&[&page]).is_some());

    // Change the targets of ann's group, and revoke the robot's certificate.
    let elsewhere = STAFF.replace("10.81.2.10/32", "10.81.2.99/32");
    let without_robot = machines.group(&[ROBOT]);
    gateway.apply(&policy(&gateway.kit, &format!("{elsewhere}{without_robot}")));
    assert_eq!(robot.client.end(), Some(1));
    let changed = ann.client.next("up");
    assert_eq!(
        (&changed["by_token"], &changed["tunnel"]["routes"][0]),
        (&true.into(), &"10.81.2.99/32".into())
    );
    assert_eq!(ann.get(&[&page]), None);

    // Replace the user ann with bob. The other node must enforce the changes too.
    let without_ann = policy(&gateway.kit, &format!("{STAFF}{without_robot}")).replace("\"ann\"", "\"bob\"");
    gateway.apply(&without_ann);
    assert_eq!(ann.client.end(), Some(1));
    gateway.lab.at(gateway.holder()).kill().unwrap();
    let mut again = TunnelClient::start(robot.host.netns(), &gateway.kit, &by_certificate);
    assert_eq!(again.end(), Some(1));
}

/// Fails if the manual's commands do not first admit a client and then revoke it, or if a missing CRL gives
/// no warning.
#[lab_test]
fn the_manual_leads_from_a_ca_to_a_revoked_client() {
    let page =
        include_str!("../../../docs/operating/tunnel-gateway.md").split_once("### Certificates").unwrap().1;
    let mut recipes = page.split("```").skip(1).step_by(2).filter(|block| block.contains("openssl "));
    let gateway = GatewayLab::start("gwrecipe", STAFF);
    let file = |name: &str| gateway.kit.file(name).display().to_string();
    let mut follow = || {
        let script = format!("mkdir -p {0}; cd {0}; {1}", file("own"), recipes.next().unwrap());
        let ran = run_in(None, "sh", &["-ec", &script]).unwrap();
        assert!(ran.success, "{ran:?}");
    };
    let apply = |keys: &[(&str, &str)]| {
        let key = |(key, name): &(&str, &str)| {
            format!("{key} = \'\'\'\n{}\'\'\'\n", std::fs::read_to_string(file(name)).unwrap())
        };
        gateway.apply(&policy(&gateway.kit, &format!("{STAFF}{}", keys.iter().map(key).collect::<String>())));
    };
    let warnings = || gateway.show()["revocation"][0]["warnings"].to_string();
    let both = [("ca", "own/ca.pem"), ("crl", "own/ca.crl")];

    follow();
    apply(&both[..1]);
    until("the missing list is named", || warnings().contains("no revocation list for `CN=laptops`"));
    apply(&both);
    until("an empty list is one", || warnings() == "[]");
    let by_certificate = ["--app", "laptop", "--cert", &file("own/ann.pem"), "--key", &file("own/ann.key")];
    let mut ann = gateway.client(gateway.lab.outsider("laptop", 21).unwrap(), &by_certificate);

    follow();
    apply(&both);
    assert_eq!(ann.client.end(), Some(1));
    gateway.wait_refused("ann", "the client certificate is revoked");
}

/// Fails if a RADIUS response is mishandled: its group, address or session timeout, a reject, no response, or
/// a response delayed by push approval on a phone.
#[lab_test]
fn a_radius_server_says_who_may_come_in() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("radius/server.sh").display().to_string();
    let programs = crate::common::unpacked::Unpacked::get("radius");
    let guests =
        "[[auth_group]]\nname = \"guests\"\npool = [\"10.98.0.0/24\"]\ntargets = [\"10.81.2.10/32\"]\n";
    let server = "[[radius]]\nserver = \"10.81.2.10\"\ngroup = \"guests\"\n";
    let gateway = GatewayLab::with("gwradius", &format!("{STAFF}{guests}{server}"), |kit| {
        write_file(&kit.file("secret"), "between us").unwrap();
        std::fs::set_permissions(kit.file("secret"), PermissionsExt::from_mode(0o600)).unwrap();
        format!("radius_secret = \"{}\"\n", kit.file("secret").display())
    });
    let users = [
        ("eve", "Class := \"staff\", Framed-IP-Address := 10.99.0.200, Session-Timeout := 600"),
        ("bob", "Service-Type := Framed-User"),
        ("root", "Service-Type := Administrative-User"),
        ("tap", "Class := \"staff\""),
    ];
    let users = users
        .map(|(user, says)| format!("{user} Cleartext-Password := \"{PASSWORD}\"\n\t{says}\n\n"))
        .concat();
    write_file(&gateway.kit.file("users"), &users).unwrap();
    let mut radius = programs.command(&gateway.lab.server(), &script);
    radius.arg(&programs.root).arg(gateway.kit.file(".")).stdout(Stdio::null());
    let radius = Running(radius.spawn().unwrap());
    let listening = ["--no-header", "-uln", "sport = 1812"];
    until("the server listens", || {
        !run_in(Some(&gateway.lab.server()), "ss", &listening).unwrap().stdout.is_empty()
    });
    for (user, number, pool) in [("eve", 21, "10.99.0.200"), ("bob", 22, "10.98.0."), ("tap", 24, "10.99.0.")]
    {
        let app = gateway.user(user, gateway.lab.outsider(user, number).unwrap(), &["--app", "mail"]);
        assert!(app.address().starts_with(pool), "{}", app.first);
        assert!(app.get(&[&format!("{PAGES}/page")]).is_some());
    }
    assert_eq!(gateway.authentications("radius", "accepted"), 3);
    assert_eq!(std::fs::read_to_string(gateway.kit.file("pushes")).unwrap(), "push\n");
    let sessions = gateway.lab.at(1).json(&["gateway", "sessions"]).unwrap();
    let eve = sessions["federations"].as_array().unwrap().iter().find(|it| it["user"] == "eve").unwrap();
    assert!(eve["ends_in_s"].as_f64().unwrap() <= 600.0, "{eve}");

    let host = gateway.lab.outsider("late", 23).unwrap();
    write_file(&gateway.kit.file("wrong"), "open").unwrap();
    let file = |name: &str| gateway.kit.file(name).display().to_string();
    let try_in = |user: &str, password: &str| {
        let arguments = ["--app", "mail", "--user", user, "--password-file", &file(password)];
        TunnelClient::start(host.netns(), &gateway.kit, &arguments)
    };
    assert_eq!(try_in("eve", "wrong").end(), Some(1));
    assert_eq!(try_in("root", "password").end(), Some(1));
    gateway.wait_refused("root", "Service-Type 6");
    // An unresponsive server is not a reject, so the client must wait.
    drop(radius);
    let why = try_in("eve", "password").next("waiting")["why"].to_string();
    assert!(why.contains("503"), "{why}");
}

/// Fails if the second app of a federation needs a password, or if the user's fixed address or DNS settings
/// are not applied.
#[lab_test]
fn apps_of_a_federation_log_in_once() {
    let names = "dns = \"10.81.2.53\"\nsearch = \"corp.example\"\n";
    let eve = GatewayKit::user("eve", PASSWORD, "staff") + "address = \"10.99.0.77\"\n";
    let gateway = GatewayLab::start("gwonce", &format!("{STAFF}{names}{eve}"));
    let (programs, said) = (gateway.kit.file("bin"), gateway.kit.file("said"));
    std::fs::create_dir(&programs).unwrap();
    // Stub out the programs that would change this machine's DNS configuration.
    let program = format!("#!/bin/sh\n{{ echo \"$@\"; cat; }} >>{}\n", said.display());
    for name in ["resolvconf", "resolvectl"] {
        write_file(&programs.join(name), &program).unwrap();
        std::fs::set_permissions(programs.join(name), PermissionsExt::from_mode(0o755)).unwrap();
    }
    write_file(&gateway.kit.file("resolv.conf"), "# Generated by resolvconf\n").unwrap();
    let device = format!("phone-{}", std::process::id());
    let federated = ["--federation", "work", "--device", &device];
    let host = gateway.lab.outsider("phone", 21).unwrap();
    let mail = gateway.user("eve", host, &[&["--app", "mail", "--dns"], &federated[..]].concat());
    assert_eq!((mail.address(), &mail.first["by_token"]), ("10.99.0.77", &false.into()));
    let text = || std::fs::read_to_string(&said).unwrap_or_default();
    assert!(text().contains("10.81.2.53") && text().contains("corp.example"), "{}", text());

    let without_password = [&["--app", "maps", "--user", "eve"], &federated[..]].concat();
    let maps = TunnelClient::start(mail.host.netns(), &gateway.kit, &without_password);
    assert_eq!(maps.next("up")["by_token"], true);
    assert_eq!(gateway.authentications("password", "accepted"), 1);

    drop(mail.client);
    let page = ["--silent", "--fail", "--max-time", "5", &format!("{PAGES}/page")];
    assert!(
        run_in(Some(mail.host.netns()), "curl", &page).unwrap().success,
        "the other tunnel leads there too"
    );
    let last = text().lines().last().unwrap_or_default().to_owned();
    assert!(["-d", "revert"].iter().any(|verb| last.starts_with(verb)), "{last}");
    let log = || gateway.lab.at(gateway.holder()).log().unwrap();
    for record in ["tunnel_up", "tunnel_down"] {
        until(record, || log().lines().any(|line| line.contains(record) && line.contains("10.99.0.77")));
    }
}
