//! Tests the iptables parser: hand-written commands, service names, guards, and effects that are not imported.

use super::netfilter::{reachable_ports, summary_contains, zone_options};
use super::*;

const ACCEPT_ALL: &str = "-A FORWARD -j ACCEPT";

/// Builds a filter table whose FORWARD chain accepts replies in rule 1 and drops by default. `lines` starts on
/// line 4.
fn filter_table(lines: &str) -> String {
    format!("*filter\n:FORWARD DROP\n-A FORWARD -m state --state ESTABLISHED -j ACCEPT\n{lines}\nCOMMIT\n")
}

/// Imports an IPv4 file and an IPv6 file.
fn try_import(v4: &str, v6: &str) -> Result<ImportResult, ImportError> {
    let zones = zone_options(&[("a", "a0"), ("b", "b0")]);
    import(
        Vendor::Iptables,
        v4,
        &ImportOptions { interfaces_by_zone: &zones, extra_file_texts: &[v6], ..ImportOptions::default() },
    )
}

fn import_lines(lines: &str) -> ImportResult {
    let imported = try_import(&filter_table(lines), &filter_table(""))
        .unwrap_or_else(|error| panic!("{error:?}\n{lines}"));
    parse_valid_policy(&imported);
    imported
}

/// Imports a rule in a PREROUTING chain of `table`, beside a FORWARD chain that accepts everything.
fn import_prerouting(table: &str, rule: &str) -> ImportResult {
    let v4 = format!("*{table}\n-A PREROUTING {rule}\nCOMMIT\n{}", filter_table(ACCEPT_ALL));
    try_import(&v4, &filter_table("")).unwrap()
}

#[test]
fn commands_edit_chains_in_order() {
    let (ssh, web) = ("FORWARD -p tcp --dport 22 -j ACCEPT", "FORWARD -p tcp --dport 80 -j ACCEPT");
    let drop_ssh = "-p tcp --dport 22 -j DROP";
    for (lines, expected) in [
        (format!("{ACCEPT_ALL}\n-I FORWARD {drop_ssh}"), vec![23, 80]),
        (format!("{ACCEPT_ALL}\n--insert FORWARD 2 {drop_ssh}"), vec![23, 80]),
        (format!("{ACCEPT_ALL}\n-I FORWARD 3 {drop_ssh}"), vec![22, 23, 80]),
        (format!("-A {ssh}\n-A {web}\n-D FORWARD 2"), vec![80]),
        (format!("-A {ssh}\n-A {web}\n-D {web}\n-Z"), vec![22]),
        (format!("-A {ssh}\n-A {web}\n-R FORWARD 2 -p tcp --dport 23 -j ACCEPT"), vec![23, 80]),
        (format!("-A FORWARD {drop_ssh}\n-P FORWARD ACCEPT"), vec![23, 80]),
        (format!("-N SUB\n-A FORWARD -j SUB\n-A SUB -j ACCEPT\n-F SUB\n-A {web}"), vec![80]),
        (format!("-N old\n-X\n-N old\n-A {web}"), vec![80]),
        (format!("{ACCEPT_ALL}\n-F"), vec![]),
    ] {
        assert_eq!(reachable_ports(&import_lines(&lines)), expected, "{lines}");
    }
}

#[test]
fn undeclared_built_in_chain_accepts_by_default() {
    let imported = try_import("*filter\n-A FORWARD -p tcp --dport 23 -j DROP\nCOMMIT\n", "").unwrap();
    assert_eq!(reachable_ports(&imported), [22, 80]);
}

#[test]
fn ambiguous_or_invalid_lines_are_refused() {
    for (lines, line, expected) in [
        ("-I FORWARD 3 -j DROP", 4, "has no rule 3"),
        ("-D FORWARD 0", 4, "has no rule 0"),
        ("-R FORWARD -j DROP", 4, "requires a rule number"),
        ("-A FORWARD -m mark --mark 1 -j DROP\n-D FORWARD -m mark --mark 2 -j DROP", 5, "by its number"),
        ("-A FORWARD -s 192.0.2.1,192.0.2.9 -j DROP\n-D FORWARD 2", 5, "several addresses"),
        ("-X FORWARD", 4, "cannot delete"),
        ("-N sub\n-P sub DROP", 5, "invalid chain policy"),
        ("-A FORWARD -j DROP -j ACCEPT", 4, "more than one target"),
        ("-A FORWARD -p tcp --dport gizmo -j DROP", 4, "use the port number"),
        ("-A FORWARD -p tcp ! --dport 80:22 -j ACCEPT", 4, "cannot parse"),
        ("COMMIT\n*filter", 5, "appears twice"),
        ("COMMIT\niptables -A FORWARD -j DROP", 5, "outside a table"),
    ] {
        let error = try_import(&filter_table(lines), "").expect_err(lines);
        assert!(error.line == line && error.message.contains(expected), "{lines}: {error:?}");
    }
}

#[test]
fn service_names_are_ports() {
    let imported = import_lines("-A FORWARD -p tcp -m multiport --dports ssh,www -j ACCEPT");
    assert_eq!(reachable_ports(&imported), [22, 80]);
    assert_eq!(reachable_ports(&import_lines("-A FORWARD -p tcp --dport ftp:telnet -j ACCEPT")), [22, 23]);
}

#[test]
fn marks_and_helpers_are_named() {
    for (table, rule, expected) in [
        ("mangle", "-j MARK --set-mark 2", "setting a mark"),
        ("mangle", "-j CONNMARK --restore-mark", "setting a mark"),
        ("mangle", "-j DSCP --set-dscp 8", "`-j DSCP`"),
        ("raw", "-p udp --dport 69 -j CT --helper tftp", "helper tftp"),
        ("raw", "-j SET --add-set seen src", "ipset seen"),
    ] {
        let imported = import_prerouting(table, rule);
        assert_eq!(reachable_ports(&imported), [22, 23, 80], "{rule}");
        assert!(summary_contains(&imported, expected) && !imported.has_no_traffic_differences(), "{rule}");
    }
}

#[test]
fn targets_that_may_drop_traffic_are_denied() {
    for (table, target) in [("raw", "CT --zone 1"), ("mangle", "TTL --ttl-set 1")] {
        let imported = import_prerouting(table, &format!("-p tcp --dport 23 -j {target}"));
        assert_eq!(reachable_ports(&imported), [22, 80], "{target}");
    }
}

#[test]
fn checks_that_tidegate_makes_need_no_finding() {
    let v4 = filter_table(&format!(
        "-A FORWARD -f -j DROP\n-A FORWARD -p tcp --tcp-flags SYN,FIN SYN,FIN -j DROP\n{ACCEPT_ALL}"
    ));
    let v6 = filter_table(&format!("-I FORWARD -m rt --rt-type 0 -j DROP\n{ACCEPT_ALL}"));
    let imported = try_import(&v4, &v6).unwrap();
    assert_eq!(reachable_ports(&imported), [22, 23, 80]);
    assert_eq!(permitted_ports(&imported, ("fd00::1", "fd01::1"), &[80]), [80]);
    assert!(imported.has_no_traffic_differences(), "{}", imported.summary(true));
}

#[test]
fn guards_without_equivalent_are_named() {
    for (rule, expected) in [
        ("-p tcp -m state --state NEW -m tcpmss ! --mss 536:65535", "abnormal TCP MSS"),
        ("-p tcp -m tcpmss --mss 1:500", "abnormal TCP MSS"),
        ("-p tcp --tcp-flags URG URG", "check of TCP flags"),
        ("-m policy --dir out --pol ipsec", "IPsec"),
        ("-m hashlimit --hashlimit-above 1mb/s --hashlimit-mode srcip --hashlimit-name x", "1mb/s"),
        ("-m hashlimit --hashlimit-above 512kb/s --hashlimit-name x", "`bandwidth_per_source`"),
        ("-m recent --rcheck -j DROP\n-A FORWARD -p udp -m recent --set", "list DEFAULT"),
    ] {
        let imported = import_lines(&format!("-A FORWARD {rule} -j DROP\n{ACCEPT_ALL}"));
        assert_eq!(reachable_ports(&imported), [22, 23, 80], "{rule}");
        assert!(summary_contains(&imported, expected), "{rule}\n{}", imported.summary(true));
    }
}

#[test]
fn limits_per_source_are_converted() {
    let new_ssh = "-A FORWARD -p tcp --dport 22 -m state --state NEW";
    for rule in [
        "-m connlimit --connlimit-above 3 --connlimit-mask 32".to_owned(),
        "-m hashlimit --hashlimit-above 10/min --hashlimit-mode srcip --hashlimit-name x".to_owned(),
        format!("-m recent --set\n{new_ssh} -m recent --update --seconds 30 --hitcount 6"),
    ] {
        let imported = import_lines(&format!("{new_ssh} {rule} -j DROP\n{ACCEPT_ALL}"));
        assert_eq!(reachable_ports(&imported), [22, 23, 80], "{rule}");
        assert!(imported.policy.contains("[[limit]]"), "{rule}\n{}", imported.policy);
    }
}

/// These matches resemble guards or list lookups, but may apply to ordinary traffic.
#[test]
fn matches_on_ordinary_traffic_stay_closed() {
    let telnet = "-A FORWARD -p tcp --dport 23";
    for rule in [
        "-m connlimit --connlimit-above 0".to_owned(),
        "-m recent --rcheck --name unfilled".to_owned(),
        format!("-m recent --set\n{telnet} -m recent --rcheck"),
        "-m tcpmss --mss 1400:1500".to_owned(),
        "-m set --match-set pairs src,dst".to_owned(),
        "-m addrtype --dst-type LOCAL --limit-iface-in".to_owned(),
    ] {
        let imported = import_lines(&format!("{telnet} {rule} -j DROP\n{ACCEPT_ALL}"));
        assert_eq!(reachable_ports(&imported), [22, 80], "{rule}");
    }
}
