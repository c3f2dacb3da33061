//! Black-box tests of `tidegate policy import`: output streams and exit codes.

use super::{file, text, tidegate};
use std::path::Path;
use std::process::Output;

const WEB: &str = "set security policies from-zone a to-zone b policy web match source-address any\n\
                   set security policies from-zone a to-zone b policy web match destination-address any\n\
                   set security policies from-zone a to-zone b policy web match application junos-https\n\
                   set security policies from-zone a to-zone b policy web then permit\n";

fn import(path: &Path, arguments: &[&str]) -> Output {
    tidegate(&[&["policy", "import", "--from"], arguments, &[path.to_str().unwrap()]].concat())
}

#[test]
fn an_import_prints_a_policy_and_a_summary() {
    // Fails if the summary goes to stdout, or lists every skipped line without `--verbose`.
    let path = file("import", "fw.set", &format!("{WEB}set system host-name fw\n"));
    let output = import(&path, &["junos"]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    let said = text(&output.stderr);
    assert!(said.contains("1 rule, 2 zones from 4 lines") && !said.contains("host-name"), "{said}");
    let verbose = text(&import(&path, &["junos", "--verbose"]).stderr);
    assert!(verbose.contains("line 5") && verbose.contains("host-name fw"), "{verbose}");
    let policy = file("import", "policy.toml", &text(&output.stdout));
    let check = tidegate(&["policy", "check", policy.to_str().unwrap()]);
    assert_eq!(check.status.code(), Some(0), "{}", text(&check.stdout));
    let json = import(&path, &["junos", "-o", "json"]);
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!((&json["lines_taken"], &json["not_taken"][0]["line"]), (&4.into(), &5.into()));
    std::fs::remove_dir_all(path.parent().unwrap()).unwrap();
}

#[test]
fn an_import_that_lacks_something_ends_with_5() {
    // Fails if the exit code is 0 although a rule had to be changed. A script could then apply the policy
    // without review.
    let path = file("import-5", "fw.set", &WEB.replace("junos-https", "[ junos-https no-such-thing ]"));
    let output = import(&path, &["junos"]);
    assert_eq!(output.status.code(), Some(5), "{}", text(&output.stderr));
    assert!(text(&output.stdout).contains("[[rule]]"));
    assert!(text(&output.stderr).contains("line 3: application no-such-thing"), "{}", text(&output.stderr));
    std::fs::remove_dir_all(path.parent().unwrap()).unwrap();
}

#[test]
fn what_is_refused_writes_nothing_and_says_why_once() {
    // Fails if part of a policy is printed before the entire input has been read.
    let path = file("import-2", "fw.conf", "security {\n    policies {\n        default-policy {\n");
    for (arguments, said) in [
        (&["junos"][..], "fw.conf:3: the file ends inside the block"),
        (&["fortios"], "the file is not a FortiOS configuration"),
    ] {
        let output = import(&path, arguments);
        assert_eq!(output.status.code(), Some(2));
        assert!(output.stdout.is_empty());
        let stderr = text(&output.stderr);
        assert!(
            stderr.contains(said) && stderr.contains("help: ") && stderr.lines().count() == 2,
            "{stderr}"
        );
    }
    std::fs::remove_dir_all(path.parent().unwrap()).unwrap();
}

#[test]
fn an_import_reads_what_other_systems_save() {
    // Fails if the input is always decoded as UTF-8.
    let block = "config system session-ttl\r\n    set default 1800\r\nend\r\n";
    let path = file("import-utf16", "ttl.conf", "");
    let bytes = "\u{feff}".encode_utf16().chain(block.encode_utf16()).flat_map(u16::to_le_bytes);
    std::fs::write(&path, bytes.collect::<Vec<_>>()).unwrap();
    let output = import(&path, &["fortios"]);
    assert_eq!(output.status.code(), Some(0), "{}", text(&output.stderr));
    assert!(text(&output.stdout).contains("default = 1800"));
    assert!(text(&output.stderr).contains("UTF-16"));
    std::fs::remove_dir_all(path.parent().unwrap()).unwrap();
}

const RULES: &str = "*filter\n:FORWARD DROP [0:0]\n[9:540] -A FORWARD -m state --state ESTABLISHED -j ACCEPT\n\
                     [0:0] -A FORWARD -i eth1 -j ACCEPT\nCOMMIT\n";

#[test]
fn an_import_of_iptables_takes_zones_and_a_second_file() {
    // Fails if the second file is ignored. The IPv6 rules would be missing, and the exit code would be 5.
    let (v4, v6) = (file("import-linux", "rules.v4", RULES), file("import-linux", "rules.v6", RULES));
    let arguments = ["iptables", "--zone", "lan=eth1", "--zone", "wan=eth0", v4.to_str().unwrap()];
    let output = import(&v6, &arguments);
    let (policy, said) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(0), "{said}");
    assert!(
        policy.contains("from = \"lan\"") && policy.contains("no hits in the original ruleset"),
        "{policy}"
    );
    assert!(said.contains("policy check") && said.lines().last().unwrap().contains("--dry-run"), "{said}");
    std::fs::write(&v6, RULES.replace("COMMIT", "")).unwrap();
    assert!(text(&import(&v6, &arguments).stderr).contains("rules.v6:1: the file ends"));
    std::fs::remove_dir_all(v4.parent().unwrap()).unwrap();
}

#[test]
fn a_flag_for_another_source_is_refused() {
    // Fails if an inapplicable flag is silently ignored, which would suggest that it had an effect.
    let path = file("import-flags", "fw.set", WEB);
    for (arguments, said) in [
        (&["junos", "--zone", "lan=eth1"][..], "--zone applies only to"),
        (&["fortios", "--address", "eth0=192.0.2.1"], "--address applies only to"),
        (&["junos", "other.set"], "a second file applies only to"),
        (&["nftables", "--context", "root"], "--context applies only to"),
        (&["nftables", "--zone", "lan"], "such as lan=eth1,eth2"),
    ] {
        let output = import(&path, arguments);
        assert_eq!(output.status.code(), Some(2));
        assert!(output.stdout.is_empty() && text(&output.stderr).contains(said), "{}", text(&output.stderr));
    }
    assert_eq!(tidegate(&["policy", "import", "--from", "junos"]).status.code(), Some(2));
    std::fs::remove_dir_all(path.parent().unwrap()).unwrap();
}
