//! Tests for `[[uplink]]`.

use super::gateway::errors;
use crate::check;

const UPLINK: &str = r#"[[uplink]]
name = "fibre"
interface = "wan1"
gateway = ["192.0.2.254", "fe80::1"]
targets = ["2001:db8::1", "198.51.100.1"]
"#;

#[test]
fn each_family_gets_its_targets() {
    let file = check(UPLINK, "p").parsed_policy.unwrap();
    let uplinks: Vec<_> = file.uplinks.iter().map(|it| format!("{} {:?}", it.gateway, it.targets)).collect();
    assert_eq!(uplinks, ["192.0.2.254 [198.51.100.1]", "fe80::1 [2001:db8::1]"]);
    assert_eq!(file.network_references.interfaces[0].interface_name, "wan1");
}

#[test]
fn table_serves_both_families() {
    let file = check(&format!("{UPLINK}table = 100"), "p").parsed_policy.unwrap();
    assert_eq!(file.uplinks.iter().map(|it| it.table).collect::<Vec<_>>(), [Some(100); 2]);
}

#[test]
fn unusable_uplinks_are_refused() {
    for (text, expected) in [
        (UPLINK.replace("fe80::1", "192.0.2.253"), "two gateways"),
        (UPLINK.replace(", \"fe80::1\"", ""), "no gateway in the address family"),
        (UPLINK.replace("198.51.100.1", "example.net"), "not the IP address"),
        (UPLINK.replace("192.0.2.254", "0.0.0.0"), "not the IP address"),
        (UPLINK.replace("wan1", "wan1\\n"), "not a valid port name"),
        (format!("{UPLINK}keep_sessions = 'udp'"), "keep_sessions"),
        (UPLINK.replace("fibre", "cable") + UPLINK, "`cable` already uses"),
        (format!("{UPLINK}table = 0"), "table"),
        (format!("{UPLINK}table = 'isp2'"), "write the table's number"),
        (format!("{UPLINK}table = '100'"), "write 100, without quotes"),
        (format!("{UPLINK}table = 254"), "reserved for the kernel"),
        (format!("{UPLINK}table = 7410"), "reserved for Tidegate"),
        (
            format!(
                "{UPLINK}table = 100\n{}table = 100",
                UPLINK.replace("fibre", "cable").replace("wan1", "wan2")
            ),
            "reserved for uplink `fibre`",
        ),
    ] {
        assert!(errors(&text).concat().contains(expected), "{text}");
    }
}

#[test]
fn stored_revision_with_invalid_port_name_loads_safely() {
    let file = crate::check_committed_policy(&UPLINK.replace("wan1", "wan1\\n"), "p").parsed_policy.unwrap();
    assert_eq!(&*file.uplinks[0].port, "wan1\\n");
}
