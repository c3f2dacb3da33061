//! Tests which routing rules drop traffic, and how they are reported.

use super::route_lookup::{run_in_namespace, set_up_router, wait_for_marker_route};
use super::*;

/// `a0` is the uplink, `a1` is the LAN, and `a2` is no port. Table 100 has a second provider, and table 101 leads
/// to `a2`. Each case has its rules, the gateway of the LAN's web traffic, and whether the last rule is reported
/// for the whole network, for some traffic, or not at all.
const CASES: [(&str, Option<&str>, Option<bool>); 24] = [
    ("iif enp0s18 lookup 100", Some("10.9.0.6"), None),
    ("not iif enp0s18 lookup 100", Some("10.9.0.5"), None),
    ("tun_id 5 lookup 100", Some("10.9.0.5"), None),
    ("not tun_id 5 prohibit", None, Some(true)),
    ("fwmark 2 lookup main;lookup 101", None, Some(true)),
    ("ipproto tcp dport 25 lookup 100", Some("10.9.0.5"), None),
    ("ipproto tcp dport 80 lookup 100", Some("10.9.0.6"), None),
    ("fwmark 2 lookup 100", Some("10.9.0.5"), None),
    ("not fwmark 2 lookup 100", Some("10.9.0.6"), None),
    (
        "fwmark 8/0xff lookup main;fwmark 8/0xff unreachable;from 10.9.1.0/24 lookup 100",
        Some("10.9.0.6"),
        None,
    ),
    ("fwmark 2 lookup main;fwmark 2 lookup 101", Some("10.9.0.5"), None),
    ("fwmark 2 lookup 101", None, Some(true)),
    ("not fwmark 2 lookup main;fwmark 2/3 lookup 101", None, Some(true)),
    ("lookup main suppress_prefixlength 0;not fwmark 51820 lookup 101", None, Some(true)),
    ("tos 0x10 lookup 100", None, Some(true)),
    ("iif a1 goto 32766", None, Some(true)),
    ("prohibit", None, Some(true)),
    ("from 10.5.0.0/16 lookup 101", Some("10.9.0.5"), Some(true)),
    ("from 10.9.1.8 lookup 101", Some("10.9.0.5"), Some(false)),
    ("ipproto udp sport 5-9 dport 53 lookup 101", Some("10.9.0.5"), Some(false)),
    ("from 10.9.2.0/24 lookup 101;from 10.9.1.1 lookup 101;iif lo lookup 101", Some("10.9.0.5"), None),
    ("to 64.0.0.0/8 lookup 101", Some("10.9.0.5"), None),
    ("dport 25 prohibit", Some("10.9.0.5"), None),
    ("from 10.9.1.0/24 prohibit", None, None),
];

#[root_test]
fn rules_that_drop_traffic_are_named() {
    let lab = &MirrorLab::new();
    set_up_router(lab);
    lab.ip_batch(
        [
            "default via 10.9.0.5",
            "default via 10.9.0.6 table 100",
            "default dev a2 table 101",
            "10.5.0.0/16 via 10.9.1.5",
        ]
        .map(|it| format!("route add {it}")),
    );
    // The rule stays detached, because it is older than the name.
    lab.ip_batch(
        ["rule add pref 50 iif late prohibit", "link property add dev a1 altname enp0s18 altname late"]
            .map(String::from),
    );
    let web = RouteKey {
        protocol: 6,
        ports: [999, 80],
        ..RouteKey::between(addr("10.9.1.7"), addr("203.0.113.7"), Some(PortId(1)))
    };
    lab.run_mirror_with_ports((0..2).map(port_binding).collect(), |mirror| async move {
        for (round, (rules, gateway, report)) in (0..).zip(CASES) {
            let change = |verb| {
                lab.ip_batch(
                    (100..).zip(rules.split(';')).map(|(n, rule)| format!("rule {verb} pref {n} {rule}")),
                )
            };
            change("add");
            wait_for_marker_route(lab, &mirror, round).await;
            let update = mirror.subscribe_updates().borrow().clone();
            assert_eq!(
                update.snapshot.offered_hops(&web).ok().map(|it| it.best[0].gateway.unwrap()),
                gateway.map(addr),
                "{rules}"
            );
            if gateway.is_none() {
                assert_eq!(
                    update.snapshot.resolve_reply_via(&web, addr("10.9.0.1"), PortId(0)),
                    None,
                    "{rules}"
                );
            }
            let printed = run_in_namespace(lab, "ip", &["rule"]).unwrap().replace('\t', " ");
            let last_rule = printed.lines().rev().nth(2).unwrap().trim();
            let reported: Vec<_> = update
                .forwarding_state
                .blocking_rules
                .iter()
                .map(|it| (&*it.text, it.affects_whole_network))
                .collect();
            assert_eq!(reported, report.map(|it| (last_rule, it)).as_slice(), "{rules}");
            let notes = update.forwarding_state.routes.unusable_route_and_rule_notes.concat();
            assert_eq!(notes.contains("never marked"), rules.contains("fwmark"), "{notes}");
            change("del");
        }
    });
}
