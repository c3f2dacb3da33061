//! Tests `policy import` of nftables scripts, which `nft` loads in a throwaway network namespace.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use tempfile::TempDir;
use tidegate_lab::sys::find_binary;

/// Imports `etc/nftables.conf`, which is one of `files`, and returns the exit code, stdout and stderr. The
/// import runs in a network namespace that plays the host, and must leave its ruleset and links unchanged.
fn import(files: &[(&str, &str)]) -> (Option<i32>, String, String) {
    const HOST: &str = r#"
        nft add table inet sentinel || exit 99
        show() { nft list ruleset; ip -brief link; }
        show > before
        PATH=$PWD/bin:$PATH "$0" policy import --from nftables --time-zone Asia/Tokyo etc/nftables.conf
        code=$?
        show > after
        exit $code"#;
    let directory: TempDir = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path: PathBuf = directory.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let output: Output = Command::new("unshare")
        .args(["--net", "sh", "-c", HOST])
        .arg(find_binary("tidegate", "TIDEGATE_BIN").unwrap())
        .current_dir(directory.path())
        .output()
        .unwrap();
    let root: &Path = directory.path();
    let [before, after] = ["before", "after"].map(|name| std::fs::read_to_string(root.join(name)).unwrap());
    assert!(before.contains("sentinel"), "{output:?}");
    assert_eq!(before, after);
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
    (output.status.code(), stdout, stderr)
}

/// Fails if an interface in a variable, a set or an included file gets no stand-in, or if a byte-order mark or
/// CRLF reaches `nft`.
#[lab_test]
fn script_is_loaded_with_stand_ins() {
    let main: &str = "\u{feff}flush ruleset\r\ndefine LAN = { eth1, \"br-lan\" }\r\ninclude \"rules.nft\"\r\n\
        list ruleset\r\n";
    let rules: &str = "table netdev early {\n chain c { type filter hook ingress device eth7 priority 0; policy drop; }\n}\n\
        table inet filter {\n chain forward {\n type filter hook forward priority 0; policy drop\n\
        ct state established,related accept\n iif $LAN oif eth0 accept\n }\n}\n";
    let (code, policy, stderr) = import(&[("etc/nftables.conf", main), ("etc/rules.nft", rules)]);
    assert!(matches!(code, Some(0 | 5)) && stderr.contains("Included files"), "{stderr}");
    for expected in [": eth0\n", ": eth1\n", ": br-lan\n", ": eth7\n", "action = \"permit\""] {
        assert!(policy.contains(expected), "{policy}");
    }
}

/// Fails if an error names the temporary copy of the file, or if a faulty file is imported in part.
#[lab_test]
fn faulty_scripts_are_refused() {
    for (rule, expected) in [
        ("iif eth0 acept", "etc/nftables.conf:3:"),
        ("iif \"eth*\" drop", "Interface does not exist"),
        ("iif 2 drop", "by its index, 2,"),
    ] {
        let script: String = format!("table inet t {{\n chain c {{\n {rule}\n }}\n}}\n");
        let (code, policy, stderr) = import(&[("etc/nftables.conf", &script)]);
        assert!(code == Some(2) && policy.is_empty() && stderr.contains(expected), "{stderr}");
    }
}

/// Fails if `nft` runs although `unshare` has not created a namespace. It would flush the host's ruleset.
#[lab_test]
fn script_is_never_loaded_on_the_host() {
    let ineffective_unshare: &str =
        "#!/bin/sh\nwhile [ \"${1#--}\" != \"$1\" ]; do shift; done\nexec \"$@\"\n";
    let (code, _, stderr) =
        import(&[("etc/nftables.conf", "flush ruleset\n"), ("bin/unshare", ineffective_unshare)]);
    assert!(code == Some(2) && stderr.contains("did not leave the current network namespace"), "{stderr}");
}

/// Fails if the file is refused because a range in a set contains midnight UTC, which is 09:00 in Tokyo.
#[lab_test]
fn set_of_hours_is_loaded_in_any_zone() {
    let rules: &str = "table inet filter {\n chain forward {\n type filter hook forward priority 0; policy accept\n\
        ip saddr 10.1.0.50 meta hour { \"08:00\"-\"12:00\", \"13:00\"-\"18:00\" } drop\n }\n}\n";
    let (_, policy, summary) = import(&[("etc/nftables.conf", rules)]);
    assert!(policy.contains("mon-sun 08:00-12:00:01") && policy.contains("Asia/Tokyo"), "{policy}{summary}");
}
