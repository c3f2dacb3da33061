//! Black-box tests of `tidegate policy import`: output streams and exit codes.

use super::{run_tidegate, utf8_lossy, write_temp_file};
use std::path::Path;
use std::process::Output;

const JUNOS_WEB_POLICY: &str = "set security policies from-zone a to-zone b policy web match source-address any\n\
                   set security policies from-zone a to-zone b policy web match destination-address any\n\
                   set security policies from-zone a to-zone b policy web match application junos-https\n\
                   set security policies from-zone a to-zone b policy web then permit\n";

fn run_import(path: &Path, arguments: &[&str]) -> Output {
    run_tidegate(&[&["policy", "import", "--from"], arguments, &[path.to_str().unwrap()]].concat())
}

#[test]
fn import_prints_policy_and_summary() {
    // Fails if the summary goes to stdout, or lists every skipped line without `--verbose`.
    let (_dir, path) = write_temp_file("fw.set", &format!("{JUNOS_WEB_POLICY}set system host-name fw\n"));
    let output = run_import(&path, &["junos"]);
    assert_eq!(output.status.code(), Some(0), "{}", utf8_lossy(&output.stderr));
    let stderr = utf8_lossy(&output.stderr);
    assert!(stderr.contains("1 rule, 2 zones from 4 lines") && !stderr.contains("host-name"), "{stderr}");
    let verbose = utf8_lossy(&run_import(&path, &["junos", "--verbose"]).stderr);
    assert!(verbose.contains("line 5") && verbose.contains("host-name fw"), "{verbose}");
    let (_policy_dir, policy) = write_temp_file("policy.toml", &utf8_lossy(&output.stdout));
    let check = run_tidegate(&["policy", "check", policy.to_str().unwrap()]);
    assert_eq!(check.status.code(), Some(0), "{}", utf8_lossy(&check.stdout));
    let json = run_import(&path, &["junos", "-o", "json"]);
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!((&json["lines_taken"], &json["not_taken"][0]["line"]), (&4.into(), &5.into()));
}

#[test]
fn incomplete_import_exits_with_5() {
    // Fails if the exit code is 0 although a rule had to be changed. A script could then apply the policy
    // without review.
    let (_dir, path) =
        write_temp_file("fw.set", &JUNOS_WEB_POLICY.replace("junos-https", "[ junos-https no-such-thing ]"));
    let output = run_import(&path, &["junos"]);
    assert_eq!(output.status.code(), Some(5), "{}", utf8_lossy(&output.stderr));
    assert!(utf8_lossy(&output.stdout).contains("[[rule]]"));
    assert!(
        utf8_lossy(&output.stderr).contains("line 3: application no-such-thing"),
        "{}",
        utf8_lossy(&output.stderr)
    );
}

#[test]
fn invalid_input_prints_only_one_error() {
    // Fails if part of a policy is printed before the entire input has been read.
    let (_dir, path) = write_temp_file("fw.conf", "security {\n    policies {\n        default-policy {\n");
    for (arguments, expected) in [
        (&["junos"][..], "fw.conf:3: the file ends inside the block"),
        (&["fortios"], "the file is not a FortiOS configuration"),
    ] {
        let output = run_import(&path, arguments);
        assert_eq!(output.status.code(), Some(2));
        assert!(output.stdout.is_empty());
        let stderr = utf8_lossy(&output.stderr);
        assert!(
            stderr.contains(expected) && stderr.contains("help: ") && stderr.lines().count() == 2,
            "{stderr}"
        );
    }
}

#[test]
fn import_reads_utf16_input() {
    // Fails if the input is always decoded as UTF-8.
    let block = "config system session-ttl\r\n    set default 1800\r\nend\r\n";
    let (_dir, path) = write_temp_file("ttl.conf", "");
    let bytes = "\u{feff}".encode_utf16().chain(block.encode_utf16()).flat_map(u16::to_le_bytes);
    std::fs::write(&path, bytes.collect::<Vec<_>>()).unwrap();
    let output = run_import(&path, &["fortios"]);
    assert_eq!(output.status.code(), Some(0), "{}", utf8_lossy(&output.stderr));
    assert!(utf8_lossy(&output.stdout).contains("default = 1800"));
    assert!(utf8_lossy(&output.stderr).contains("UTF-16"));
}

const IPTABLES_RULES: &str = "*filter\n:FORWARD DROP [0:0]\n[9:540] -A FORWARD -m state --state ESTABLISHED -j ACCEPT\n\
                     [0:0] -A FORWARD -i eth1 -j ACCEPT\nCOMMIT\n";

#[test]
fn iptables_import_accepts_zones_and_second_file() {
    // Fails if the second file is ignored. The IPv6 rules would be missing, and the exit code would be 5.
    let (_v4_dir, v4) = write_temp_file("rules.v4", IPTABLES_RULES);
    let (_v6_dir, v6) = write_temp_file("rules.v6", IPTABLES_RULES);
    let arguments = ["iptables", "--zone", "lan=eth1", "--zone", "wan=eth0", v4.to_str().unwrap()];
    let output = run_import(&v6, &arguments);
    let (policy, stderr) = (utf8_lossy(&output.stdout), utf8_lossy(&output.stderr));
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    assert!(
        policy.contains("from = \"lan\"") && policy.contains("no hits in the original ruleset"),
        "{policy}"
    );
    assert!(
        stderr.contains("policy check") && stderr.lines().last().unwrap().contains("--dry-run"),
        "{stderr}"
    );
    std::fs::write(&v6, IPTABLES_RULES.replace("COMMIT", "")).unwrap();
    assert!(utf8_lossy(&run_import(&v6, &arguments).stderr).contains("rules.v6:1: the file ends"));
}

#[test]
fn flag_for_other_format_is_rejected() {
    // Fails if an inapplicable flag is silently ignored, which would suggest that it had an effect.
    let (_dir, path) = write_temp_file("fw.set", JUNOS_WEB_POLICY);
    for (arguments, expected) in [
        (&["junos", "--zone", "lan=eth1"][..], "--zone applies only to"),
        (&["fortios", "--address", "eth0=192.0.2.1"], "--address applies only to"),
        (&["junos", "other.set"], "a second file applies only to"),
        (&["nftables", "--context", "root"], "--context applies only to"),
        (&["junos", "--time-zone", "Berlin"], "such as Europe/Berlin"),
        (&["nftables", "--zone", "lan"], "such as lan=eth1,eth2"),
    ] {
        let output = run_import(&path, arguments);
        assert_eq!(output.status.code(), Some(2));
        assert!(
            output.stdout.is_empty() && utf8_lossy(&output.stderr).contains(expected),
            "{}",
            utf8_lossy(&output.stderr)
        );
    }
    assert_eq!(run_tidegate(&["policy", "import", "--from", "junos"]).status.code(), Some(2));
}

#[test]
fn time_zone_flag_converts_schedules() {
    // Fails if the flag does not reach the importer, or if a zone is assumed without it.
    let scheduler = "set schedulers scheduler s monday all-day\n\
                     set security policies from-zone a to-zone b policy web scheduler-name s\n";
    let (_dir, path) = write_temp_file("fw.set", &format!("{JUNOS_WEB_POLICY}{scheduler}"));
    for (arguments, code) in [(&["junos"][..], 5), (&["junos", "--time-zone", "europe/berlin"], 0)] {
        let output = run_import(&path, arguments);
        assert_eq!(output.status.code(), Some(code), "{}", utf8_lossy(&output.stderr));
        assert_eq!(utf8_lossy(&output.stdout).contains("time_zone = \"Europe/Berlin\""), code == 0);
    }
}

#[test]
fn address_lists_flag_converts_ipsets() {
    // Fails if the flag does not reach the importer, or if lists that would be empty are created without it.
    let deny = "-A FORWARD -m set --match-set banned src -j DROP\n[0:0] -A FORWARD -i eth1";
    let (_dir, path) = write_temp_file("rules.v4", &IPTABLES_RULES.replace("-A FORWARD -i eth1", deny));
    for (arguments, has_list) in [(&["iptables"][..], false), (&["iptables", "--address-lists"], true)] {
        let output = run_import(&path, arguments);
        assert_eq!(output.status.code(), Some(5), "{}", utf8_lossy(&output.stderr));
        assert_eq!(utf8_lossy(&output.stdout).contains("[[address_list]]"), has_list);
    }
}
