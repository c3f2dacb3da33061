//! Policy changes do not lose the WireGuard gateway's key or its peers, and a backup restores the peers.

use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use tidegate_lab::lab::{LabMember, PeerKeys, WITNESS, WireGuardGo};
use tidegate_lab::sys::ProgramOutput;

use crate::common::wait_until;
use crate::common::wireguard::{SERVER_IP, SERVER_ROUTE_ARGS, WireGuardLab, ping_once};

fn expect_code(node: LabMember<'_>, arguments: &[&str], code: i32) -> ProgramOutput {
    let output = node.tidegate(arguments).unwrap();
    assert_eq!(output.code, Some(code), "{arguments:?}: {output:?}");
    output
}

fn export(node: LabMember<'_>) -> String {
    expect_code(node, &["policy", "export", "--no-header"], 0).stdout
}

fn write_file(node: LabMember<'_>, name: &str, text: &str) -> String {
    node.write_file(name, text).unwrap().display().to_string()
}

/// Runs a command on a pseudo-terminal, types `answer`, and returns the exit code.
fn answer_on_terminal(node: LabMember<'_>, arguments: &[&str], answer: &str) -> Option<i32> {
    let command = node.command(arguments).unwrap();
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line: Vec<String> = words.map(|word| format!("'{}'", word.display())).collect();
    let mut child = Command::new("script")
        .args(["--quiet", "--return", "--command", &line.join(" "), "/dev/null"])
        .envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))))
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    writeln!(keyboard, "{answer}").unwrap();
    child.wait().unwrap().code()
}

/// Fails if a key that no node has is accepted, if forcing it ends the tunnels, or if the device that keeps
/// the old key ignores the removal of a peer.
#[lab_test]
fn wrong_public_key_leaves_tunnels_running() {
    let fixture = WireGuardLab::start("wgslip", "");
    let (ann, bob) = (fixture.connect_peer("ann", 21), fixture.connect_peer("bob", 22));
    let (node, before) = (fixture.lab.member(1), export(fixture.lab.member(1)));
    let key = fixture.gateway_status(1)["wireguard"]["public_key"].as_str().unwrap().to_owned();
    let without_bob = before.rsplit_once("[[wireguard.peer]]").unwrap().0;
    let wrong_key = PeerKeys::new().unwrap().public.to_string();
    let file = write_file(node, "wrong.toml", &without_bob.replace(&key, &wrong_key));
    let refused = expect_code(node, &["policy", "apply", &file, "--remove-peers"], 4);
    assert!(refused.stderr.contains("no node has the private key"), "{refused:?}");
    assert_eq!(export(node), before);

    let forced = expect_code(node, &["policy", "apply", &file, "--yes", "--remove-peers"], 0);
    assert!(forced.stderr.contains("not installed on these nodes"), "{forced:?}");
    wait_until("the node reports the wrong key", || {
        node.tidegate(&["status"]).unwrap().stdout.contains("keeps using the previous key")
    });
    assert!(!ping_once(bob.netns(), &[SERVER_IP]));
    wait_until("the remaining peer is served", || ping_once(ann.netns(), &[SERVER_IP]));
    expect_code(node, &["policy", "rollback", &bob.add_peer_output["revision"].to_string()], 0);
    wait_until("the node is healthy", || node.tidegate(&["status"]).unwrap().success);
}

/// Fails if a file or a rollback removes peers silently, if `--keep-peers` loses a preshared key or is not
/// idempotent, or if it lets an outdated export undo a change.
#[lab_test]
fn applying_a_file_keeps_or_names_peers() {
    let fixture = WireGuardLab::start("wgkeep", "");
    let node = fixture.lab.member(1);
    let in_git = export(node) + "# edited\n";
    let outdated = write_file(node, "outdated.toml", &expect_code(node, &["policy", "export"], 0).stdout);
    let ann = fixture.add_peer("ann", &SERVER_ROUTE_ARGS);
    fixture.add_peer("bob", &[]);
    let file = write_file(node, "git.toml", &in_git);

    expect_code(node, &["policy", "apply", &file, "--keep-peers"], 0);
    assert!(export(node).starts_with(&in_git));
    assert_eq!(node.json(&["policy", "apply", &file, "--keep-peers"]).unwrap()["unchanged"], true);
    expect_code(node, &["policy", "diff", &file, "--keep-peers", "--exit-code"], 0);
    expect_code(node, &["policy", "diff", &file, "--exit-code"], 1);
    expect_code(node, &["policy", "apply", &outdated, "--keep-peers"], 4);
    let host = fixture.lab.add_vpn_client_host("ann", 21).unwrap();
    let _client =
        WireGuardGo::start(host.netns(), &fixture.credentials.file_path("."), ann["file"].as_str().unwrap())
            .unwrap();
    wait_until("the kept peer connects", || ping_once(host.netns(), &[SERVER_IP]));

    let with_peers = export(node);
    assert_eq!(answer_on_terminal(node, &["policy", "apply", &file], "n"), Some(4));
    assert_eq!(answer_on_terminal(node, &["policy", "rollback", "1"], "n"), Some(4));
    assert_eq!(export(node), with_peers);
    assert_eq!(answer_on_terminal(node, &["policy", "apply", &file], "y"), Some(0));
    assert_eq!(export(node), in_git);

    fixture.add_peer("cy", &[]);
    expect_code(node, &["policy", "apply", &file], 4);
    let scripted = expect_code(node, &["policy", "apply", &file, "--remove-peers"], 0);
    assert!(scripted.stderr.contains("removes 1 WireGuard peer: cy"), "{scripted:?}");
}

/// Fails if a peer needs a new file after its cluster was lost, or if list entries or blocks are not restored.
#[lab_test]
fn backup_restores_peers_on_a_new_cluster() {
    let old = WireGuardLab::start("wgsave", "[[address_list]]\nname = \"scanners\"\n");
    let (ann, node) = (old.add_peer("ann", &SERVER_ROUTE_ARGS), old.lab.member(1));
    expect_code(node, &["list", "add", "scanners", "192.0.2.0/24"], 0);
    expect_code(node, &["block", "198.51.100.7"], 0);
    expect_code(node, &["block", "198.51.100.8", "--for", "1h"], 0);
    let file = write_file(node, "backup.json", "");
    expect_code(old.lab.member(WITNESS), &["policy", "backup", &file], 1);
    expect_code(node, &["policy", "backup", &file], 0);
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let (backup, policy) = (fs::read_to_string(&file).unwrap(), export(node));
    let unconfirmed = write_file(node, "unconfirmed.toml", &format!("{policy}# unconfirmed\n"));
    expect_code(node, &["policy", "apply", &unconfirmed, "--confirm-within", "1h"], 0);
    expect_code(node, &["policy", "backup", &file], 4);
    let private_key = fs::read(old.credentials.file_path("wireguard.key")).unwrap();
    drop(old);

    let new = WireGuardLab::start("wgload", "");
    let node = new.lab.member(1);
    fs::write(new.credentials.file_path("wireguard.key"), private_key).unwrap();
    let file = write_file(node, "backup.json", &backup);
    // The second run must not add the block again.
    for _ in 0..2 {
        expect_code(node, &["policy", "restore", &file], 0);
    }
    let other = new.lab.member(2);
    assert_eq!(export(other), policy);
    assert_eq!(expect_code(other, &["list", "show", "scanners"], 0).stdout, "192.0.2.0/24\n");
    let blocks = other.json(&["block"]).unwrap();
    let prefixes: Vec<_> =
        blocks["blocks"].as_array().unwrap().iter().map(|it| it["prefix"].as_str()).collect();
    assert_eq!(prefixes, [Some("198.51.100.7/32")]);
    let host = new.lab.add_vpn_client_host("ann", 21).unwrap();
    let _client =
        WireGuardGo::start(host.netns(), &new.credentials.file_path("."), ann["file"].as_str().unwrap())
            .unwrap();
    wait_until("the peer connects with its old file", || ping_once(host.netns(), &[SERVER_IP]));
}
