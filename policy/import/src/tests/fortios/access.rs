//! FortiOS: access to the firewall itself.

use super::device::{config_table, device_config, policy_table};
use super::*;

const SSH_V4: &str = "ssh 0.0.0.0/0";

/// Returns a configuration in which `wan` has these commands, followed by further tables.
fn config_with_wan(wan_commands: &str, extra_tables: &[String]) -> String {
    let wan = format!("config system interface\nedit wan\n{}\nnext\nend\n", wan_commands.replace("; ", "\n"));
    device_config(&[wan, policy_table(&["lan wan all all ALL; accept"]), extra_tables.concat()])
}

fn import_with_wan(wan_commands: &str, extra_tables: &[String]) -> ImportResult {
    import_fortios(&config_with_wan(wan_commands, extra_tables))
}

fn import_dual_stack(services: &str, extra_tables: &[String]) -> ImportResult {
    import_with_wan(
        &format!("set allowaccess {services}; config ipv6; set ip6-allowaccess {services}; end"),
        extra_tables,
    )
}

fn wan_services(imported: &ImportResult) -> Vec<String> {
    zone_services(imported, "wan")
}

#[test]
fn no_allowaccess_opens_nothing() {
    let imported = import_with_wan("", &[]);
    assert_eq!(wan_services(&imported), [""; 0]);
    assert_in_summary(&imported, "No zone allows SSH");
}

#[test]
fn each_family_has_its_own_list() {
    let imported = import_with_wan(
        "set allowaccess ping ssh fgfm; config ipv6; set ip6-allowaccess ping https; end",
        &[],
    );
    assert_eq!(wan_services(&imported), ["https ::/0", "ping", SSH_V4]);
    assert!(imported.has_no_traffic_differences());
}

#[test]
fn later_commands_replace_ip6_allowaccess() {
    for command in ["set ip6-allowaccess ping", "unselect ip6-allowaccess ssh"] {
        let imported =
            import_with_wan(&format!("config ipv6; set ip6-allowaccess ping ssh; {command}; end"), &[]);
        assert_eq!(wan_services(&imported), ["ping ::/0"]);
    }
}

#[test]
fn trusted_hosts_become_sources() {
    let admins = [
        "a; trusthost1 0.0.0.0 0.0.0.0; trusthost10 10.9.0.1 255.255.0.0; ip6-trusthost3 2001:db8::/48",
        "b; trusthost2 10.7.0.0/24; ip6-trusthost1 2001:db8::1/128",
    ];
    let imported = import_dual_stack("ping ssh", &[config_table("system admin", &admins)]);
    assert_eq!(wan_services(&imported), ["ping", "ssh 10.7.0.0/24 10.9.0.0/16 2001:db8::/48"]);
    assert!(imported.has_no_traffic_differences());
}

#[test]
fn unrestricted_admin_lifts_one_family() {
    let admins = ["a; trusthost1 10.7.0.0/24; ip6-trusthost1 2001:db8::/48", "b; trusthost1 10.7.0.0/24"];
    assert_eq!(
        wan_services(&import_dual_stack("ssh", &[config_table("system admin", &admins)])),
        ["ssh 10.7.0.0/24 ::/0"]
    );
}

#[test]
fn old_releases_restrict_ping() {
    let text = config_with_wan(
        "set allowaccess ping",
        &[config_table("system admin", &["a; trusthost1 10.7.0.0/24"])],
    );
    assert_eq!(wan_services(&import_fortios(&text.replace("7.0.12", "5.6.3"))), ["ping 10.7.0.0/24"]);
}

#[test]
fn invalid_trusted_host_opens_nothing() {
    for host in ["x.x.x.x 255.255.255.0", "::/0"] {
        let imported = import_with_wan(
            "set allowaccess ssh",
            &[config_table("system admin", &[&format!("a; trusthost4 {host}")])],
        );
        assert_eq!(wan_services(&imported), [""; 0]);
        assert_in_summary(&imported, "`set trusthost4` is not an IPv4 prefix");
    }
}

#[test]
fn other_vdoms_do_not_affect_access() {
    let text = format!(
        "config global\n{}{}end\nconfig vdom\nedit root\n{}next\nedit guest\n{}next\nend\n",
        config_table("system interface", &["wan; vdom root; ip 192.0.2.1/24; allowaccess ssh"]),
        config_table("system admin", &["a; vdom root; trusthost1 10.7.0.0/24", "b; vdom guest"]),
        policy_table(&["lan wan all all ALL"]),
        config_table("firewall local-in-policy", &["1; intf any; service ALL"]),
    );
    assert_eq!(wan_services(&import_fortios(&text)), ["ssh 10.7.0.0/24"]);
}

#[test]
fn local_in_deny_closes_matching_services() {
    let cases: [(&str, &str, &[&str]); 10] = [
        ("", "intf wan; service SSH", &["ping", "ssh ::/0"]),
        ("6", "intf wan; service SSH", &["ping", SSH_V4]),
        ("6", "intf any; service PING6", &["ping 0.0.0.0/0", "ssh"]),
        ("", "intf lan wan; service SSH; service-negate enable", &["ping ::/0", "ssh"]),
        ("", "intf undefined; service undefined", &["ping ::/0", "ssh ::/0"]),
        ("", "action deny", &["ping ::/0", "ssh ::/0"]),
        ("", "intf lan; service ALL", &["ping", "ssh"]),
        ("", "intf wan; service HTTPS", &["ping", "ssh"]),
        ("", "intf wan; service ALL; status disable", &["ping", "ssh"]),
        ("", "intf wan; service ALL; action accept", &["ping", "ssh"]),
    ];
    for (v6_suffix, entry, expected) in cases {
        let policy = config_table(&format!("firewall local-in-policy{v6_suffix}"), &[&format!("1; {entry}")]);
        let imported = import_dual_stack("ping ssh", &[policy]);
        assert_eq!(wan_services(&imported), expected, "{entry}");
        assert_eq!(imported.has_no_traffic_differences(), expected == ["ping", "ssh"], "{entry}");
    }
}

#[test]
fn summary_always_names_closed_services() {
    let mut extra_tables: Vec<String> =
        (0..9).map(|i| config_table(&format!("firewall new{i}"), &["1"])).collect();
    extra_tables.push(config_table("firewall local-in-policy", &["7; intf wan; service ALL"]));
    let imported = import_with_wan("set allowaccess ssh", &extra_tables);
    assert_in_summary(&imported, "entry 7 of `config firewall local-in-policy`");
    assert_in_summary(&imported, "skipped: ssh over IPv4 (zone wan)");
}

#[test]
fn zone_gets_only_common_services() {
    let extra_tables = [
        config_table("system interface", &["dmz; allowaccess ssh"]),
        config_table("system zone", &["z; interface wan dmz"]),
    ];
    let imported = import_dual_stack("https ssh", &extra_tables);
    assert_eq!(zone_services(&imported, "z"), [SSH_V4]);
    assert_in_summary(&imported, "https over IPv4 (zone z)");
    assert_in_summary(&imported, "ssh over IPv6 (zone z)");
}

#[test]
fn secondary_ips_narrow_the_zone() {
    let imported = import_with_wan(
        "set allowaccess https ssh; set secondary-IP enable; config secondaryip; \
         edit 1; set allowaccess https ssh; next; edit 2; set allowaccess ssh; next; end",
        &[],
    );
    assert_eq!(wan_services(&imported), [SSH_V4]);
    assert_in_summary(&imported, "https over IPv4 (zone wan)");
}

#[test]
fn changed_port_closes_the_default_port() {
    let global = "config system global\nset admin-sport 8443\nset admin-ssh-port 22\nend\n".to_owned();
    let imported = import_dual_stack("https ssh", &[global]);
    assert_eq!(wan_services(&imported), ["ssh"]);
    assert_in_summary(&imported, "`set admin-sport 8443`");
}

#[test]
fn snmp_is_limited_to_its_hosts() {
    let community =
        "config system snmp community; edit 1; config hosts; edit 1; set ip 10.7.0.0 255.255.0.0; next; \
                     edit 2; set ip 10.8.0.1/32; set host-type trap; next; end; next; end; "
            .replace("; ", "\n");
    let snmp = |extra_tables: &[String]| wan_services(&import_dual_stack("snmp", extra_tables));
    assert_eq!(snmp(&[]), [""; 0]);
    assert_eq!(snmp(&[config_table("system snmp user", &["monitor"])]), ["snmp"]);
    assert_eq!(snmp(std::slice::from_ref(&community)), ["snmp 10.7.0.0/16"]);
    assert_eq!(snmp(&[community.clone(), "config system snmp sysinfo\nend\n".to_owned()]), [""; 0]);
    assert_eq!(
        snmp(&[community, config_table("system admin", &["a; trusthost1 10.7.1.0/24"])]),
        ["snmp 10.7.1.0/24"]
    );
}

/// Fails if a service that needs no `allowaccess` is closed in silence, or is reported although it is off.
#[test]
fn services_outside_allowaccess_are_reported() {
    for (commands, expected) in [
        ("config system dhcp server; edit 1; set interface lan; next; end", "dhcp-server (zone lan)"),
        ("config system dhcp server; edit 1; set interface lan; set status disable; next; end", ""),
        ("config system dhcp server; edit 1; set interface unused; next; end", ""),
        ("config system dhcp6 server; edit 1; set interface lan; next; end", "udp/547 (zone lan)"),
        (
            "config system interface; edit lan; set dhcp-relay-service enable; next; end",
            "dhcp-server (zone lan)",
        ),
        (
            "config system interface; edit lan; config ipv6; set dhcp6-relay-service enable; end; next; end",
            "udp/547 (zone lan)",
        ),
        ("config system interface; edit lan; config vrrp; edit 1; next; end; next; end", "vrrp (zone lan)"),
        ("config system dns-server; edit dmz; next; end", "dns (zone dmz)"),
        (
            "config system ntp; set server-mode enable; set interface lan dmz; end",
            "ntp (zone dmz), ntp (zone lan)",
        ),
        ("config system ntp; set ntpsync enable; set interface lan; end", ""),
        ("config vpn ssl settings; set source-interface wan; end", "SSL VPN (zone wan)"),
        ("config vpn l2tp; set status enable; end", "L2TP"),
        ("config router bgp; set as 65000; config neighbor; edit 192.0.2.9; next; end; end", "bgp"),
        ("config router ospf; config area; edit 0.0.0.0; next; end; end", "ospf"),
        ("config router ospf; config redistribute static; end; end", ""),
    ] {
        let imported = import_with_wan("", &[commands.replace("; ", "\n") + "\n"]);
        let reported = imported.findings.iter().flat_map(|it| &it.affected_rules).cloned();
        assert_eq!(Vec::from_iter(reported).join(", "), expected, "{commands}");
    }
}
