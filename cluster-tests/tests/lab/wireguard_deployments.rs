//! A deployment neither keeps, revives nor deletes a WireGuard peer by accident.

use tidegate_lab::lab::LabMember;
use tidegate_lab::sys::ProgramOutput;

use crate::common::wait_until;
use crate::common::wireguard::{SERVER_IP, WireGuardLab, WireGuardPeer, ping_once};

fn run(node: LabMember<'_>, arguments: &[&str], code: i32) -> ProgramOutput {
    let output = node.tidegate(arguments).unwrap();
    assert_eq!(output.code, Some(code), "{arguments:?}: {output:?}");
    output
}

fn export(node: LabMember<'_>) -> String {
    run(node, &["policy", "export", "--no-header"], 0).stdout
}

fn deploy(node: LabMember<'_>, text: &str, options: &[&str], code: i32) -> ProgramOutput {
    let file = node.write_file("git.toml", text).unwrap().display().to_string();
    run(node, &[&["policy", "apply", file.as_str()], options].concat(), code)
}

fn expect_access(peer: &WireGuardPeer, has_access: bool) {
    let goal = if has_access { "the peer reaches the server" } else { "the peer is locked out" };
    wait_until(goal, || ping_once(peer.netns(), &[SERVER_IP]) == has_access);
}

/// Fails if `--keep-peers` keeps a peer that was deleted from the file, or if a script deletes an added peer
/// unasked, even after an export with that peer was applied.
#[lab_test]
fn file_removes_only_its_own_peers() {
    let fixture = WireGuardLab::start("wggit", "");
    let node = fixture.lab.member(1);
    let without_peers = export(node);
    let leaver = fixture.connect_peer("leaver", 21);
    deploy(node, &export(node), &["--keep-peers"], 0);
    let phone = fixture.connect_peer("phone", 22);
    fixture.edit_policy(|policy| policy + "# edited\n").unwrap();

    let before = export(node);
    let refused = deploy(node, &without_peers, &["--yes"], 4);
    assert!(refused.stderr.contains("would remove 1 WireGuard peer: phone"), "{refused:?}");
    assert_eq!(export(node), before);

    deploy(node, &without_peers, &["--keep-peers"], 0);
    expect_access(&leaver, false);
    expect_access(&phone, true);
    let again = deploy(node, &without_peers, &["--keep-peers"], 0);
    assert!(again.stdout.contains("unchanged"), "{again:?}");

    deploy(node, &without_peers, &["--remove-peers"], 0);
    expect_access(&phone, false);
    assert_eq!(export(node), without_peers);
}

/// Fails if a file, a rollback or a backup brings back a revoked key, or if `add-peer` cannot admit it again.
#[lab_test]
fn revoked_key_stays_revoked() {
    let fixture = WireGuardLab::start("wgrevoke", "");
    let node = fixture.lab.member(1);
    let (ann, stolen) = (fixture.connect_peer("ann", 21), fixture.connect_peer("stolen", 22));
    let (in_git, revision) = (export(node), stolen.add_peer_output["revision"].to_string());
    let backup = node.write_file("backup.json", "").unwrap().display().to_string();
    run(node, &["policy", "backup", &backup], 0);
    run(node, &["gateway", "remove-peer", "stolen", "--apply"], 0);
    expect_access(&stolen, false);

    fixture.edit_policy(|policy| policy + "# edited\n").unwrap();
    for command in [["policy", "rollback", revision.as_str()], ["policy", "restore", backup.as_str()]] {
        let output = run(node, &command, 0);
        assert!(output.stderr.contains("omits 1 WireGuard peer: stolen"), "{output:?}");
        assert!(!export(node).contains("stolen") && !export(node).contains("# edited"));
    }
    let renamed = in_git.replace("\"stolen\"", "\"found\"");
    let refused = deploy(fixture.lab.member(2), &renamed, &["--keep-peers", "--yes"], 4);
    assert!(refused.stderr.contains("would bring back 1 WireGuard peer: found"), "{refused:?}");
    expect_access(&ann, true);
    assert!(!ping_once(stolen.netns(), &[SERVER_IP]));

    fixture.add_peer("found", &["--public-key", stolen.add_peer_output["public_key"].as_str().unwrap()]);
    deploy(node, &export(node), &[], 0);
    wait_until("the key is admitted again", || fixture.counter(1, "peers") == 2);
}
