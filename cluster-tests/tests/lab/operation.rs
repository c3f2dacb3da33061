//! Tests everyday commands on a pair whose policy has every kind of secret.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use tidegate_lab::lab::{LabMember, PeerKeys};

use crate::common::gateway::{ChildGuard, GatewayLab, STAFF_GROUP_TOML, gateway_policy};

const PASSWORD_HASH: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8";
const PRESHARED_KEY: &str = "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LXNlY3I=";

#[lab_test]
fn everyday_commands_work() {
    let site = GatewayLab::start_with_node_config("everyday", STAFF_GROUP_TOML, |files| {
        let radius_secret = files.write_secret("radius", "secret-of-radius").unwrap();
        format!(
            "radius_secret = {radius_secret:?}\nwireguard_key = {:?}\n# secret-in-comment\n\
            [group.notify]\ncommand = [\"/bin/true\", \"secret-in-argument\"]\n",
            files.file_path("wireguard.key")
        )
    });
    let wireguard = site.credentials.wireguard_policy();
    site.apply_policy(&format!(
        "{}{}{}preshared_key = \"{PRESHARED_KEY}\"\n# secret-in-comment\n[[radius]]\nserver = \"127.0.0.1\"\n\
         [[user]]\nname = \"known\"\ngroup = \"staff\"\n\
         password = \"$argon2id$v=19$m=19456,t=2,p=1$c29tZSBzYWx0IGhlcmU${PASSWORD_HASH}\"\n",
        gateway_policy(&site.credentials, STAFF_GROUP_TOML),
        &wireguard[wireguard.find("[wireguard]").unwrap()..],
        PeerKeys::new().unwrap().peer_toml("phone", "10.98.0.7")
    ));
    let node = site.lab.member(1);
    edits_are_applied_or_kept(node);
    bundle_has_no_secrets(&site);
    watches_do_not_block_queries(node);

    let unused_notes = || node.tidegate(&["policy", "show", "--unused", "1h"]).unwrap().stderr;
    // The first query starts the counting period, and only a removal within that period is reported.
    assert!(!unused_notes().contains("a member was removed"));
    node.run_checked(&["cluster", "remove", "node2", "--yes"]).unwrap();
    let notes = unused_notes();
    assert!(notes.contains("a member was removed"), "{notes}");
}

fn edits_are_applied_or_kept(node: LabMember<'_>) {
    let edit = |editor: &str| {
        let mut command = node.command(&["policy", "edit", "--comment", "ticket 42"]).unwrap();
        let output = command.env("EDITOR", editor).env("TMPDIR", &node.plan().dir).output().unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        let repeats_options = stderr.contains(" --base ") && stderr.contains(" --comment='ticket 42'`");
        assert!(output.status.success() || repeats_options, "{stderr}");
        (
            output.status.code(),
            std::fs::read_to_string(&stderr.lines().next().unwrap()["editing ".len()..]).ok(),
        )
    };
    assert_eq!(edit("echo '# first' >>"), (Some(0), None));
    assert!(node.tidegate(&["policy", "history"]).unwrap().stdout.contains("ticket 42"));
    let concurrent_edit = format!("EDITOR='echo >>' {:?} 2>&1;", node.command(&["policy", "edit"]).unwrap());
    for (editor, expected) in
        [("echo 'mine' >>".to_owned(), 2), (format!("{concurrent_edit} echo '# mine' >>"), 1)]
    {
        let (code, kept) = edit(&editor);
        assert_eq!(code, Some(expected));
        assert!(kept.unwrap().ends_with("mine\n"));
    }
}

fn bundle_has_no_secrets(site: &GatewayLab) {
    let node = site.lab.member(1);
    let token = node.create_token(site.lab.member(2)).unwrap();
    let file = node.plan().dir.join("bundle.tar");
    assert_eq!(
        node.json(&["support-bundle", file.to_str().unwrap()]).unwrap()["missing"],
        serde_json::json!([])
    );
    let bundle = std::fs::read_to_string(file).unwrap();
    for expected in ["ticket 42", "preshared_key", "radius_secret", "policy_default", "node2"] {
        assert!(bundle.contains(expected), "{expected}");
    }
    let keys = ["key.pem", "wireguard.key"]
        .map(|it| std::fs::read_to_string(site.credentials.file_path(it)).unwrap());
    let known = [PASSWORD_HASH, PRESHARED_KEY, token.trim(), "secret-", "PRIVATE KEY", "$argon2", "sealed:"];
    for secret in keys.iter().flat_map(|it| it.lines()).chain(known) {
        assert!(!bundle.contains(secret), "{secret}");
    }
}

fn watches_do_not_block_queries(node: LabMember<'_>) {
    let _watches = [(); 12].map(|()| {
        let mut command = node.command(&["session", "watch", "-o", "json"]).unwrap();
        let mut watch = ChildGuard(command.stdout(Stdio::piped()).spawn().unwrap());
        BufReader::new(watch.0.stdout.as_mut().unwrap()).lines().next().unwrap().unwrap();
        watch
    });
    node.run_checked(&["session", "summary"]).unwrap();
}
