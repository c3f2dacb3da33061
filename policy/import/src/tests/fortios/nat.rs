//! FortiOS: VIPs, IP pools and `nat enable`.

use super::device::{policy_table, *};
use super::*;

const WEB_VIP: &str = "web; extip 192.0.2.10; extintf wan; mappedip \"10.0.2.10\"; portforward enable; extport 8443; mappedport 443";
const SSH_VIP: &str = "shell; extip 192.0.2.10; extintf wan; mappedip \"10.0.2.10\"; portforward enable; extport 2222; mappedport 22";
const ALL_PORTS_VIP: &str = "whole; extip 192.0.2.10; extintf any; mappedip \"10.0.2.20\"";

fn vip_table(entries: &[&str]) -> String {
    config_table("firewall vip", entries)
}

/// Fails if a policy for a VIP permits direct access to the server or access to its other VIPs, or if a
/// policy for `all` permits a VIP.
#[test]
fn vip_is_reachable_only_through_its_policies() {
    let firewall = ImportedFirewall::from_tables(&[
        vip_table(&[WEB_VIP, SSH_VIP]),
        config_table("firewall vipgrp", &["public; interface wan; member web"]),
        policy_table(&[
            "wan dmz all all SSH; accept",
            "wan dmz all public ALL; accept",
            "wan dmz admin shell SSH; accept",
        ]),
    ]);
    firewall.assert_complete();
    assert_eq!(
        firewall.final_destination("wan dmz client 192.0.2.10 8443").as_deref(),
        Some("10.0.2.10:443")
    );
    assert_eq!(firewall.final_destination("wan dmz admin 192.0.2.10 2222").as_deref(), Some("10.0.2.10:22"));
    firewall.assert_flows(
        &["wan dmz client 10.0.2.10 22"],
        &["wan dmz client 192.0.2.10 2222", "wan dmz client 10.0.2.10 443"],
    );
    assert!(firewall.imported.general_remarks.iter().any(|remark| remark.contains("hairpin")));
    assert!(firewall.imported.policy.contains("wan = [\"192.0.2.10\"]"), "{}", firewall.imported.policy);
}

/// Fails if a deny applies to VIPs differently than on the device, where this depends on the release and on
/// `match-vip`.
#[test]
fn match_vip_default_depends_on_release() {
    for (release, setting, is_permitted) in [
        ("7.0.12", "", true),
        ("7.0.12", "; match-vip enable", false),
        ("7.4.1", "", false),
        ("7.4.1", "; match-vip disable", true),
        ("unknown", "", false),
    ] {
        let policy_config =
            policy_table(&[&format!("wan dmz admin all ALL{setting}"), "wan dmz all web ALL; accept"]);
        let firewall = ImportedFirewall::new(
            &device_config(&[vip_table(&[WEB_VIP]), policy_config]).replace("7.0.12", release),
            &ImportOptions::default(),
        );
        assert_eq!(
            firewall.final_destination("wan dmz admin 192.0.2.10 8443").is_some(),
            is_permitted,
            "{release}{setting}"
        );
        firewall.assert_flows(&["wan dmz client 192.0.2.10 8443"], &[]);
        assert_eq!(firewall.imported.has_no_traffic_differences(), release != "unknown");
    }
}

/// Fails if an ACL is ignored, or is matched against the translated ports.
#[test]
fn acl_drops_before_nat() {
    let firewall = ImportedFirewall::from_tables(&[
        config_table("firewall service custom", &["outer; tcp-portrange 8443"]),
        config_table("firewall acl", &["1; interface wan; srcaddr admin; dstaddr all; service outer SSH"]),
        vip_table(&[WEB_VIP, SSH_VIP]),
        policy_table(&["wan dmz all web,shell,server ALL; accept"]),
    ]);
    firewall.assert_complete();
    firewall.assert_flows(
        &["wan dmz client 192.0.2.10 8443", "wan dmz admin 192.0.2.10 2222"],
        &["wan dmz admin 192.0.2.10 8443", "wan dmz admin 10.0.2.10 22"],
    );
}

/// Fails if the permit for one VIP also opens another VIP that maps to the same server port.
#[test]
fn vips_sharing_server_port_are_distinguished() {
    let twin = WEB_VIP.replace("web", "twin").replace("8443", "9443");
    let firewall = ImportedFirewall::from_tables(&[
        vip_table(&[WEB_VIP, &twin]),
        policy_table(&["wan dmz all web ALL; accept", "wan dmz admin twin ALL; accept"]),
    ]);
    firewall.assert_complete();
    firewall.assert_flows(
        &["wan dmz client 192.0.2.10 8443", "wan dmz admin 192.0.2.10 9443"],
        &["wan dmz client 192.0.2.10 9443"],
    );
}

/// Fails if the flows of a skipped VIP fall through to a later VIP or to a policy for `all`.
#[test]
fn skipped_vip_stays_closed() {
    let balancer =
        "pool; type server-load-balance; extip 192.0.2.10; extintf wan; server-type tcp; extport 22";
    let firewall = ImportedFirewall::from_tables(&[
        vip_table(&[balancer, ALL_PORTS_VIP]),
        policy_table(&[
            "wan dmz admin pool ALL; accept",
            "wan dmz all whole ALL; accept",
            "any any all all ALL; accept",
        ]),
    ]);
    firewall.assert_finding(TrafficEffect::PermitSkipped, "type server-load-balance");
    firewall.assert_flows(&["wan dmz client 192.0.2.10 80"], &["wan dmz client 192.0.2.10 22"]);
}

/// Fails if a VIP with an address range, a port range, a filter or the interface address translates
/// differently than on the device.
#[test]
fn vip_mappings_match_device() {
    let firewall = ImportedFirewall::from_tables(&[
        vip_table(&[
            "range; extip 192.0.2.21-192.0.2.23; extintf wan; mappedip 10.0.2.31-10.0.2.33; src-filter 198.51.100.0/29",
            "calls; extintf wan; mappedip 10.0.2.40; portforward enable; protocol udp; extport 5000-5009; mappedport 6000-6009",
            "tunnel; extip 192.0.2.30; mappedip 10.0.2.50; service sixinfour",
        ]),
        config_table("firewall service custom", &["sixinfour; protocol IP; protocol-number 41"]),
        policy_table(&["wan dmz all range,calls,tunnel ALL; accept"]),
    ]);
    firewall.assert_complete();
    assert_eq!(firewall.final_destination("wan dmz admin 192.0.2.22 80").as_deref(), Some("10.0.2.32:80"));
    firewall.assert_flows(
        &[],
        &["wan dmz client 192.0.2.22 80", "wan dmz client 192.0.2.1 5003", "wan dmz client 192.0.2.30 80"],
    );
    let evaluate = |to, protocol, port| {
        firewall.evaluate_flow(("wan", "dmz"), tuple(CLIENT_IP, to, protocol, port, port))
    };
    assert_eq!(evaluate("192.0.2.1", UDP, 5003), Some(tuple(CLIENT_IP, "10.0.2.40", UDP, 5003, 6003)));
    assert!(evaluate("192.0.2.30", 41, 0).is_some());
}

/// Fails if a flow gets a different source address than on the device.
#[test]
fn source_nat_matches_policy_settings() {
    let text = device_config(&[
        config_table("firewall ippool", &["out; startip 192.0.2.40; endip 192.0.2.42"]),
        vip_table(&[ALL_PORTS_VIP]),
        policy_table(&[
            "lan wan all admin ALL; accept",
            "lan wan staff all ALL; accept; nat enable; ippool enable; poolname out",
            "any wan all all ALL; accept; nat enable",
            "lan dmz all all ALL; accept",
            "wan dmz all whole HTTP; accept",
        ]),
    ]);
    let firewall = ImportedFirewall::new(&text, &ImportOptions::default());
    firewall.assert_complete();
    for (flow, address) in [
        ("lan wan host admin 80", "keep"),
        ("lan wan host client 80", "192.0.2.40"),
        ("lan wan 10.0.1.200 client 80", "group"),
        ("dmz wan 10.0.2.9 admin 80", "group"),
        ("dmz wan 10.0.2.20 client 80", "192.0.2.10"),
        ("lan dmz host 10.0.2.9 80", "keep"),
    ] {
        assert_eq!(firewall.source_nat_address(flow), address, "{flow}\n{}", firewall.imported.policy);
    }
    let virtual_addresses: Vec<String> = parse_valid_policy(&firewall.imported).groups[0]
        .virtual_addresses
        .iter()
        .map(|(_, address)| address.to_string())
        .collect();
    assert_eq!(virtual_addresses, ["192.0.2.1", "192.0.2.10", "192.0.2.40", "192.0.2.41", "192.0.2.42"]);
    let by_dhcp = ImportedFirewall::new(
        &text.replace("ip 192.0.2.1 255.255.255.0", "mode dhcp"),
        &ImportOptions::default(),
    );
    assert_eq!(by_dhcp.source_nat_address("dmz wan 10.0.2.9 client 80"), "interface");
    // `group` never translates to an address that belongs to a pool, so the rule must use the pool.
    let shared = ImportedFirewall::new(
        &text.replace("startip 192.0.2.40", "startip 192.0.2.1").replace(".2.42", ".2.1"),
        &ImportOptions::default(),
    );
    assert_eq!(shared.source_nat_address("dmz wan 10.0.2.9 client 80"), "192.0.2.1");
}

/// Fails if a policy for one service determines source NAT for all flows, or if the limitation is not
/// reported.
#[test]
fn per_service_source_nat_is_reported() {
    let firewall = ImportedFirewall::from_tables(&[policy_table(&[
        "lan wan all all DNS; accept",
        "lan wan all all ALL; accept; nat enable",
    ])]);
    assert_eq!(firewall.source_nat_address("lan wan host client 80"), "group");
    firewall.assert_finding(TrafficEffect::NotImported, "source NAT rules cannot match on the service");
}

/// Fails if a full-cone pool admits no inbound flows, or if its rule opens a VIP.
#[test]
fn full_cone_pool_gets_inbound_rule() {
    let firewall = ImportedFirewall::from_tables(&[
        config_table(
            "firewall ippool",
            &["games; startip 192.0.2.40; endip 192.0.2.40; permit-any-host enable"],
        ),
        vip_table(&["own; extip 192.0.2.10; mappedip 10.0.1.6"]),
        policy_table(&[
            "lan wan staff all ALL; accept; nat enable; ippool enable; poolname games",
            "wan lan admin own ALL; accept",
        ]),
    ]);
    assert!(parse_valid_policy(&firewall.imported).nat_pools[0].full_cone);
    let compiled = Fixture::new(&firewall.imported.policy);
    let is_permitted = |host, is_translated| {
        let flow = tuple(CLIENT_IP, host, UDP, 4000, 4000);
        compiled
            .policy
            .evaluate_with_dnat_flag(compiled.zone("wan"), compiled.zone("lan"), &flow, is_translated)
            .action
            == Action::Permit
    };
    assert_eq!(
        [is_permitted(LAN_HOST_IP, true), is_permitted(LAN_HOST_IP, false), is_permitted("10.0.1.6", true)],
        [true, false, false]
    );
}

/// Fails if the import exceeds the limit on NAT rules, or silently drops the VIPs beyond it.
#[test]
fn nat_rule_limits_are_enforced() {
    let vip = |n: u32| {
        WEB_VIP
            .replace("web", &format!("v{n}"))
            .replace("8443", &format!("{}", 2000 + n))
            .replace(" 443", &format!(" {}", 3000 + n))
    };
    let entries: Vec<String> = (0..300).map(vip).collect();
    let inbound = (0..300).map(|n| format!("wan dmz all v{n} ALL; accept"));
    let many: Vec<String> =
        inbound.chain((0..300).map(|n| format!("vlan{n} wan all all ALL; accept; nat enable"))).collect();
    let firewall = ImportedFirewall::from_tables(&[
        vip_table(&entries.iter().map(String::as_str).collect::<Vec<_>>()),
        policy_table(&many.iter().map(String::as_str).collect::<Vec<_>>()),
    ]);
    firewall.assert_flows(&["wan dmz client 192.0.2.10 2255"], &["wan dmz client 192.0.2.10 2256"]);
    firewall.assert_finding(TrafficEffect::PermitSkipped, "the limit of 256 destination NAT rules");
    assert_eq!(
        (firewall.imported.findings.len(), firewall.imported.findings[0].affected_rules.len()),
        (1, 44)
    );
    assert_eq!(firewall.source_nat_address("vlan99 wan host client 80"), "group");
}
