//! FortiOS: VIPs, IP pools and `nat enable`.

use super::device::{policies, *};
use super::*;

const WEB: &str = "web; extip 192.0.2.10; extintf wan; mappedip \"10.0.2.10\"; portforward enable; extport 8443; mappedport 443";
const SHELL: &str = "shell; extip 192.0.2.10; extintf wan; mappedip \"10.0.2.10\"; portforward enable; extport 2222; mappedport 22";
const WHOLE: &str = "whole; extip 192.0.2.10; extintf any; mappedip \"10.0.2.20\"";

fn vips(all: &[&str]) -> String {
    table("firewall vip", all)
}

/// Fails if a policy for a VIP permits direct access to the server or access to its other VIPs, or if a
/// policy for `all` permits a VIP.
#[test]
fn only_its_own_policies_open_a_vip() {
    let it = Firewall::of(&[
        vips(&[WEB, SHELL]),
        table("firewall vipgrp", &["public; interface wan; member web"]),
        policies(&[
            "wan dmz all all SSH; accept",
            "wan dmz all public ALL; accept",
            "wan dmz admin shell SSH; accept",
        ]),
    ]);
    it.is_exact();
    assert_eq!(it.reaches("wan dmz client 192.0.2.10 8443").as_deref(), Some("10.0.2.10:443"));
    assert_eq!(it.reaches("wan dmz admin 192.0.2.10 2222").as_deref(), Some("10.0.2.10:22"));
    it.assert(
        &["wan dmz client 10.0.2.10 22"],
        &["wan dmz client 192.0.2.10 2222", "wan dmz client 10.0.2.10 443"],
    );
    assert!(it.imported.remarks.iter().any(|remark| remark.contains("hairpin")));
    assert!(it.imported.policy.contains("wan = [\"192.0.2.10\"]"), "{}", it.imported.policy);
}

/// Fails if a deny applies to VIPs differently than on the device, where this depends on the release and on
/// `match-vip`.
#[test]
fn a_deny_is_for_vips_as_the_release_says() {
    for (release, more, is_open) in [
        ("7.0.12", "", true),
        ("7.0.12", "; match-vip enable", false),
        ("7.4.1", "", false),
        ("7.4.1", "; match-vip disable", true),
        ("unknown", "", false),
    ] {
        let all = policies(&[&format!("wan dmz admin all ALL{more}"), "wan dmz all web ALL; accept"]);
        let it = Firewall::new(&device(&[vips(&[WEB]), all]).replace("7.0.12", release), &Options::default());
        assert_eq!(it.reaches("wan dmz admin 192.0.2.10 8443").is_some(), is_open, "{release}{more}");
        it.assert(&["wan dmz client 192.0.2.10 8443"], &[]);
        assert_eq!(it.imported.is_complete(), release != "unknown");
    }
}

/// Fails if an ACL is ignored, or is matched against the translated ports.
#[test]
fn an_access_list_drops_before_translation() {
    let it = Firewall::of(&[
        table("firewall service custom", &["outer; tcp-portrange 8443"]),
        table("firewall acl", &["1; interface wan; srcaddr admin; dstaddr all; service outer SSH"]),
        vips(&[WEB, SHELL]),
        policies(&["wan dmz all web,shell,server ALL; accept"]),
    ]);
    it.is_exact();
    it.assert(
        &["wan dmz client 192.0.2.10 8443", "wan dmz admin 192.0.2.10 2222"],
        &["wan dmz admin 192.0.2.10 8443", "wan dmz admin 10.0.2.10 22"],
    );
}

/// Fails if the permit for one VIP also opens another VIP that maps to the same server port.
#[test]
fn twins_are_told_apart() {
    let twin = WEB.replace("web", "twin").replace("8443", "9443");
    let it = Firewall::of(&[
        vips(&[WEB, &twin]),
        policies(&["wan dmz all web ALL; accept", "wan dmz admin twin ALL; accept"]),
    ]);
    it.is_exact();
    it.assert(
        &["wan dmz client 192.0.2.10 8443", "wan dmz admin 192.0.2.10 9443"],
        &["wan dmz client 192.0.2.10 9443"],
    );
}

/// Fails if the flows of a skipped VIP fall through to a later VIP or to a policy for `all`.
#[test]
fn a_vip_that_is_left_out_stays_closed() {
    let balancer =
        "pool; type server-load-balance; extip 192.0.2.10; extintf wan; server-type tcp; extport 22";
    let it = Firewall::of(&[
        vips(&[balancer, WHOLE]),
        policies(&[
            "wan dmz admin pool ALL; accept",
            "wan dmz all whole ALL; accept",
            "any any all all ALL; accept",
        ]),
    ]);
    it.names(Effect::LeftOut, "type server-load-balance");
    it.assert(&["wan dmz client 192.0.2.10 80"], &["wan dmz client 192.0.2.10 22"]);
}

/// Fails if a VIP with an address range, a port range, a filter or the interface address translates
/// differently than on the device.
#[test]
fn vips_lead_where_they_did() {
    let it = Firewall::of(&[
        vips(&[
            "range; extip 192.0.2.21-192.0.2.23; extintf wan; mappedip 10.0.2.31-10.0.2.33; src-filter 198.51.100.0/29",
            "calls; extintf wan; mappedip 10.0.2.40; portforward enable; protocol udp; extport 5000-5009; mappedport 6000-6009",
            "tunnel; extip 192.0.2.30; mappedip 10.0.2.50; service sixinfour",
        ]),
        table("firewall service custom", &["sixinfour; protocol IP; protocol-number 41"]),
        policies(&["wan dmz all range,calls,tunnel ALL; accept"]),
    ]);
    it.is_exact();
    assert_eq!(it.reaches("wan dmz admin 192.0.2.22 80").as_deref(), Some("10.0.2.32:80"));
    it.assert(
        &[],
        &["wan dmz client 192.0.2.22 80", "wan dmz client 192.0.2.1 5003", "wan dmz client 192.0.2.30 80"],
    );
    let arrives = |to, protocol, port| it.arrives(("wan", "dmz"), tuple(CLIENT, to, protocol, port, port));
    assert_eq!(arrives("192.0.2.1", UDP, 5003), Some(tuple(CLIENT, "10.0.2.40", UDP, 5003, 6003)));
    assert!(arrives("192.0.2.30", 41, 0).is_some());
}

/// Fails if a flow gets a different source address than on the device.
#[test]
fn flows_leave_as_their_policy_says() {
    let text = device(&[
        table("firewall ippool", &["out; startip 192.0.2.40; endip 192.0.2.42"]),
        vips(&[WHOLE]),
        policies(&[
            "lan wan all admin ALL; accept",
            "lan wan staff all ALL; accept; nat enable; ippool enable; poolname out",
            "any wan all all ALL; accept; nat enable",
            "lan dmz all all ALL; accept",
            "wan dmz all whole HTTP; accept",
        ]),
    ]);
    let it = Firewall::new(&text, &Options::default());
    it.is_exact();
    for (flow, address) in [
        ("lan wan host admin 80", "keep"),
        ("lan wan host client 80", "192.0.2.40"),
        ("lan wan 10.0.1.200 client 80", "group"),
        ("dmz wan 10.0.2.9 admin 80", "group"),
        ("dmz wan 10.0.2.20 client 80", "192.0.2.10"),
        ("lan dmz host 10.0.2.9 80", "keep"),
    ] {
        assert_eq!(it.leaves(flow), address, "{flow}\n{}", it.imported.policy);
    }
    let held: Vec<String> =
        checked(&it.imported).groups[0].addresses.iter().map(|(_, one)| one.to_string()).collect();
    assert_eq!(held, ["192.0.2.1", "192.0.2.10", "192.0.2.40", "192.0.2.41", "192.0.2.42"]);
    let by_dhcp =
        Firewall::new(&text.replace("ip 192.0.2.1 255.255.255.0", "mode dhcp"), &Options::default());
    assert_eq!(by_dhcp.leaves("dmz wan 10.0.2.9 client 80"), "interface");
    // `group` never translates to an address that belongs to a pool, so the rule must use the pool.
    let shared = Firewall::new(
        &text.replace("startip 192.0.2.40", "startip 192.0.2.1").replace(".2.42", ".2.1"),
        &Options::default(),
    );
    assert_eq!(shared.leaves("dmz wan 10.0.2.9 client 80"), "192.0.2.1");
}

/// Fails if a policy for one service determines source NAT for all flows, or if the limitation is not
/// reported.
#[test]
fn translation_by_service_is_named() {
    let it = Firewall::of(&[policies(&[
        "lan wan all all DNS; accept",
        "lan wan all all ALL; accept; nat enable",
    ])]);
    assert_eq!(it.leaves("lan wan host client 80"), "group");
    it.names(Effect::Missing, "source NAT rules cannot match on the service");
}

/// Fails if a full-cone pool admits no inbound flows, or if its rule opens a VIP.
#[test]
fn a_full_cone_gets_its_rule() {
    let it = Firewall::of(&[
        table("firewall ippool", &["games; startip 192.0.2.40; endip 192.0.2.40; permit-any-host enable"]),
        vips(&["own; extip 192.0.2.10; mappedip 10.0.1.6"]),
        policies(&[
            "lan wan staff all ALL; accept; nat enable; ippool enable; poolname games",
            "wan lan admin own ALL; accept",
        ]),
    ]);
    assert!(checked(&it.imported).nat_pools[0].full_cone);
    let compiled = Fixture::new(&it.imported.policy);
    let passes = |host, is_translated| {
        let flow = tuple(CLIENT, host, UDP, 4000, 4000);
        compiled.policy.evaluate_dnat(compiled.zone("wan"), compiled.zone("lan"), &flow, is_translated).action
            == Action::Permit
    };
    assert_eq!([passes(HOST, true), passes(HOST, false), passes("10.0.1.6", true)], [true, false, false]);
}

/// Fails if the import exceeds the limit on NAT rules, or silently drops the VIPs beyond it.
#[test]
fn the_bounds_of_tables_are_kept() {
    let vip = |n: u32| {
        WEB.replace("web", &format!("v{n}"))
            .replace("8443", &format!("{}", 2000 + n))
            .replace(" 443", &format!(" {}", 3000 + n))
    };
    let all: Vec<String> = (0..300).map(vip).collect();
    let inbound = (0..300).map(|n| format!("wan dmz all v{n} ALL; accept"));
    let many: Vec<String> =
        inbound.chain((0..300).map(|n| format!("vlan{n} wan all all ALL; accept; nat enable"))).collect();
    let it = Firewall::of(&[
        vips(&all.iter().map(String::as_str).collect::<Vec<_>>()),
        policies(&many.iter().map(String::as_str).collect::<Vec<_>>()),
    ]);
    it.assert(&["wan dmz client 192.0.2.10 2255"], &["wan dmz client 192.0.2.10 2256"]);
    it.names(Effect::LeftOut, "the limit of 256 destination NAT rules");
    assert_eq!((it.imported.findings.len(), it.imported.findings[0].rules.len()), (1, 44));
    assert_eq!(it.leaves("vlan99 wan host client 80"), "group");
}
