//! Tests the parsing and diagnostics of `[[group]]`.

use super::*;
use tidegate_rules::GroupId;
use tidegate_rules::{HealthMonitor, PRIORITY_DEFAULT, RedundancyGroup};

const GROUP_WITH_ALL_KEYS: &str = r#"[[group]]
id = 1
addresses = { outside = ["10.0.1.1", "fe80::1", "2001:db8:1::1"], inside = "10.0.2.1" }
priority = { fw-a = 200, fw-b = 0 }
preempt = true
hold_s = 0
monitors = [{ port = "uplink" }, { neighbour = "192.0.2.254" }, { route = "0.0.0.0/0" }]
advertise = true
"#;

fn parse_groups(text: &str) -> Vec<RedundancyGroup> {
    Fixture::new(text).policy.groups().to_vec()
}

/// Checks a group with ID 1 and the given lines. Returns each diagnostic with its line number, relative to
/// `lines`, and its suggestion.
fn group_diagnostics(lines: &str) -> Vec<String> {
    let report = check(&format!("[[group]]\nid = 1\n{lines}\n"), "p");
    let all = report.errors.iter().chain(&report.warnings);
    let relevant = all.filter(|diagnostic| !diagnostic.message.starts_with("the policy has no rules"));
    relevant
        .map(|diagnostic| {
            let help = diagnostic.suggestion.as_deref().unwrap_or("-");
            format!("{} {}: {help}", i64::from(diagnostic.line) - 2, diagnostic.message)
        })
        .collect()
}

/// Fails if a value is parsed incorrectly or a default changes.
#[test]
fn groups_are_read_and_have_defaults() {
    let [full] = &parse_groups(GROUP_WITH_ALL_KEYS)[..] else { panic!("one group") };
    let addresses: Vec<_> = full.virtual_addresses.iter().map(|(port, a)| format!("{port} {a}")).collect();
    assert_eq!(full.id, GroupId(1));
    assert_eq!(
        addresses,
        ["inside 10.0.2.1", "outside 10.0.1.1", "outside fe80::1", "outside 2001:db8:1::1"]
    );
    assert_eq!(["fw-a", "fw-b", "fw-c"].map(|node| full.priority_of(node)), [200, 0, PRIORITY_DEFAULT]);
    assert_eq!((full.preempt, full.hold_s, full.sends_router_adverts), (true, 0, true));
    assert_eq!(
        full.monitors,
        [
            HealthMonitor::Port("uplink".into()),
            HealthMonitor::Neighbour("192.0.2.254".parse().unwrap()),
            HealthMonitor::Route("0.0.0.0/0".parse().unwrap()),
        ]
    );
    let [minimal] = &parse_groups("[[group]]\nid = 255\naddresses.inside = \"10.0.2.1\"\n")[..] else {
        panic!("one")
    };
    assert_eq!((minimal.preempt, minimal.hold_s, minimal.sends_router_adverts), (false, 10, false));
    assert!(minimal.priorities_by_node_name.is_empty() && minimal.monitors.is_empty());
    // The same link-local address may be used on several links.
    let both =
        "addresses = { a = [\"fe80::1\", \"fd00::1\"], b = [\"fe80::1\", \"fd00:2::1\"] }\nadvertise = true";
    assert_eq!(group_diagnostics(both), [""; 0]);
}

/// Fails if an address that is not a unicast host address is accepted, or the error suggests no fix.
#[test]
fn virtual_addresses_must_be_unicast_hosts() {
    let unicast_help = "use a unicast host address";
    for (address, message, help) in [
        ("10.0.2.0/24", "10.0.2.0/24 is a prefix, not an address", "write 10.0.2.0"),
        ("10.0.2", "`10.0.2` is not an address", "write an address such as 192.0.2.1 or 2001:db8::1"),
        (
            "::ffff:10.0.2.1",
            "::ffff:10.0.2.1 is an IPv4 address written as IPv6",
            "write the IPv4 address: 10.0.2.1",
        ),
        ("0.0.0.0", "0.0.0.0 is the unspecified address and cannot be used here", unicast_help),
        ("::", ":: is the unspecified address and cannot be used here", unicast_help),
        ("127.0.0.1", "127.0.0.1 is a loopback address and cannot be used here", unicast_help),
        ("::1", "::1 is a loopback address and cannot be used here", unicast_help),
        ("224.0.0.18", "224.0.0.18 is a multicast address and cannot be used here", unicast_help),
        ("ff02::2", "ff02::2 is a multicast address and cannot be used here", unicast_help),
        ("169.254.0.1", "169.254.0.1 is a link-local IPv4 address and cannot be used here", unicast_help),
        ("255.255.255.255", "255.255.255.255 is a reserved address and cannot be used here", unicast_help),
    ] {
        let found = group_diagnostics(&format!("addresses = {{ inside = \"{address}\" }}"));
        assert_eq!(found, [format!("1 {message}: {help}")]);
    }
}

/// Fails if inconsistent group settings are accepted, or are reported without a location and a fix.
#[test]
fn inconsistent_group_settings_are_rejected() {
    let valid_addresses = "addresses.inside = \"10.0.2.1\"\n";
    let addresses_help = "write addresses = { inside = \"10.0.2.1\" }, where each key is the name of a [[port]] in the node configuration";
    for (lines, expected) in [
        ("".into(), format!("-1 group `1` has no `addresses`: {addresses_help}")),
        ("addresses = {}".into(), format!("1 group `1` has no address: {addresses_help}")),
        (
            "addresses = \"10.0.2.1\"".into(),
            format!("1 `addresses` of group `1` is the string `10.0.2.1`, not a table: {addresses_help}"),
        ),
        (
            "addresses = { inside = [] }".into(),
            "1 interface `inside` in `addresses` of group `1` has no address: add a virtual address, or remove this interface from `addresses`"
                .into(),
        ),
        (
            "addresses = { \"eth 0\" = \"10.0.2.1\" }".into(),
            "1 `eth 0` is not a valid port name: use the `name` of the port from the node configuration: 1 \
             to 63 letters, digits, - or _"
                .into(),
        ),
        (
            format!("{valid_addresses}[[group]]\nid = 2\naddresses.outside = \"10.0.2.1\""),
            "4 10.0.2.1 is already used as a virtual address on line 3: remove the duplicate".into(),
        ),
        (
            format!("{valid_addresses}[[group]]\nid = 1\naddresses.outside = \"10.0.1.1\""),
            "3 group 1 is already defined on line 2: give each group a unique `id`".into(),
        ),
        (
            format!("{valid_addresses}priority = {{ fw-a = 256 }}"),
            "2 `fw-a` in `priority` of group `1` is `256`, which is out of range: expected an integer from \
             0 to 255: the nearest allowed value is 255"
                .into(),
        ),
        (
            format!("{valid_addresses}monitors = [{{ port = \"a\", route = \"::/0\" }}]"),
            "2 an entry of `monitors` of group `1` must have exactly one of the keys `port`, `neighbour`, \
             `route` and `service`: write { port = \"uplink\" }"
                .into(),
        ),
        (
            format!("{valid_addresses}monitors = [{{ neighbour = \"10.0.2.1\" }}]"),
            "2 10.0.2.1 is a virtual address of this group: the active node would monitor itself: set \
             `neighbour` to a fixed address of the device to monitor; do not use a link-local address"
                .into(),
        ),
        (
            "addresses.inside = [\"fd00::1\", \"fd00::2\"]\nadvertise = true".into(),
            "2 `advertise` in group `1` needs a link-local virtual address: IPv6 \
             router advertisements must be sent from such an address: add \"fe80::1\" to the group's \
             `addresses` for each LAN, but not for a provider's network"
                .into(),
        ),
        (
            format!("{valid_addresses}advertise = true"),
            "2 `advertise` in group `1` has no effect: the group has no IPv6 address: remove `advertise`, \
             or add IPv6 addresses"
                .into(),
        ),
    ] {
        assert_eq!(group_diagnostics(&lines), [expected], "{lines}");
    }
}

/// Fails if the policy may have more entries than the engines and XDP programs have capacity for.
#[test]
fn group_limits_are_enforced() {
    let group = |id: usize, addresses: usize| {
        let list: Vec<_> =
            (0..addresses).map(|n| format!("\"10.{id}.{}.{}\"", n / 250, n % 250 + 1)).collect();
        format!("[[group]]\nid = {id}\naddresses.inside = [{}]\n", list.join(", "))
    };
    let errors = |text: String| check(&text, "p").errors.into_iter().map(|e| e.message).collect::<Vec<_>>();
    let many_groups = |groups: usize| (1..=groups).map(|id| group(id, 1)).collect::<String>();
    assert_eq!(errors(many_groups(32)), [""; 0]);
    assert_eq!(errors(many_groups(33)), ["the policy has more than 32 [[group]] tables"]);
    assert_eq!(errors(group(1, 256)), [""; 0]);
    assert_eq!(
        errors(group(1, 200) + &group(2, 57)),
        ["the policy has 257 virtual addresses; at most 256 are allowed"]
    );
    let monitors = |n: usize| format!("{}monitors = [{}]\n", group(1, 1), "{ port = \"a\" }, ".repeat(n));
    assert_eq!(errors(monitors(16)), [""; 0]);
    assert_eq!(errors(monitors(17)), ["more than 16 monitors in group `1`"]);
}

#[test]
fn advertising_only_on_the_lan_is_accepted() {
    let group = "advertise = true\naddresses = { lan = 'fe80::1', wan = '2001:db8::1' }\n";
    assert!(check(&format!("[[group]]\nid = 1\n{group}"), "p").parsed_policy.is_some());
}

#[test]
fn balance_rejects_what_cannot_work() {
    let group = "addresses.inside = \"10.0.2.1\"\nbalance = [\"inside\"]\n";
    assert_eq!(group_diagnostics(group), [""; 0]);
    let rule = "[[rule]]\nname = 'r'\nfrom = 'any'\nto = 'any'\nsource = 'any'\ndestination = 'any'\n\
                application = 'dns'\naction = 'permit'\nsync = false";
    for (more, expected) in [
        ("monitors = [{ service = 'dsl' }]", "service `dsl`"),
        ("[replication]\nmin_age_s = 1", "min_age_s"),
        ("[replication]\nprotocols = ['tcp']", "protocols"),
        (rule, "rule `r`"),
        (
            "[[zone]]\nname = 'z'\nservices = ['any']\n[[source_nat]]\nname = 'n'\nto = 'z'\naddress = 'interface'",
            "source_nat `n`",
        ),
        ("[[group]]\nid = 2\naddresses.inside = '10.0.2.2'\nbalance = 'inside'", "already balanced"),
        ("[[group]]\nid = 2\naddresses.inside = '10.0.2.2'\nbalance = 'dmz'", "has no address"),
    ] {
        let found = group_diagnostics(&format!("{group}{more}"));
        assert!(found[0].contains("`balance`") && found[0].contains(expected), "{found:?}");
    }
}

/// Fails if a release derives another address, which would cut off the hosts with static entries.
#[test]
fn virtual_mac_is_derived_or_given() {
    let group = "[[group]]\nid = 1\naddresses = { inside = ['10.0.2.1', 'fe80::1'], dmz = '10.0.3.1' }\nbalance = 'dmz'\n";
    for (value, expected) in [
        ("['inside']", "02:c6:b0:0b:7c:48"),
        ("'inside'", "02:c6:b0:0b:7c:48"),
        ("{ inside = 'auto' }", "02:c6:b0:0b:7c:48"),
        ("{ inside = '00:00:5e:00:01:33' }", "00:00:5e:00:01:33"),
        ("{ inside = '00-00-5E-00-01-33' }", "00:00:5e:00:01:33"),
        ("{ inside = '0000.5e00.0133' }", "00:00:5e:00:01:33"),
    ] {
        let file = check(&format!("{group}virtual_mac = {value}"), "p").parsed_policy.unwrap();
        assert_eq!(file.groups[0].virtual_mac_on("inside").unwrap().to_string(), expected);
    }
}

#[test]
fn virtual_mac_rejects_what_cannot_work() {
    let second_group = "{ inside = '02:00:00:00:00:01' }\n[[group]]\nid = 2\naddresses.dmz = '10.0.3.1'\nvirtual_mac.dmz = '0200.0000.0001'";
    for (value, expected) in [
        ("['dmz']", "has no address there"),
        ("['inside', 'inside']", "more than once"),
        ("['inside']\nbalance = ['inside']", "it is in `balance`"),
        ("{ inside = '01:00:5e:00:00:12' }", "not a unicast address"),
        ("{ inside = '00:00:00:00:00:00' }", "not a unicast address"),
        ("{ inside = '00:00:5e:00:01' }", "not a MAC address"),
        ("{ inside = '+0:00:5e:00:01:33' }", "not a MAC address"),
        ("{ inside = '' }", "not a MAC address"),
        ("{ inside = 51 }", "not a string"),
        ("true", "names no port"),
        ("'auto'", r#"write virtual_mac = ["inside"]"#),
        ("'00:00:5e:00:01:33'", "or virtual_mac = { inside = "),
        ("{}", "names no port"),
        ("[]", "is empty"),
        (second_group, "another group uses"),
    ] {
        let found = group_diagnostics(&format!("addresses.inside = '10.0.2.1'\nvirtual_mac = {value}"));
        assert!(
            matches!(&found[..], [it] if it.contains("`virtual_mac`") && it.contains(expected)),
            "{found:?}"
        );
    }
}
