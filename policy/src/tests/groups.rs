//! Tests the parsing and diagnostics of `[[group]]`.

use super::*;
use tidegate_rules::GroupId;
use tidegate_rules::{Group, Monitor, PRIORITY_DEFAULT};

const WHOLE: &str = r#"[[group]]
id = 1
addresses = { outside = ["10.0.1.1", "fe80::1", "2001:db8:1::1"], inside = "10.0.2.1" }
priority = { fw-a = 200, fw-b = 0 }
preempt = true
hold_s = 0
monitors = [{ port = "uplink" }, { neighbour = "192.0.2.254" }, { route = "0.0.0.0/0" }]
advertise = true
"#;

fn groups(text: &str) -> Vec<Group> {
    Fixture::new(text).policy.groups().to_vec()
}

/// Checks a group with ID 1 and the given lines. Returns each diagnostic with its line number, relative to
/// `lines`, and its suggestion.
fn findings(lines: &str) -> Vec<String> {
    let report = check(&format!("[[group]]\nid = 1\n{lines}\n"), "p");
    let all = report.errors.iter().chain(&report.warnings);
    let of_groups = all.filter(|found| !found.message.starts_with("the policy has no rules"));
    of_groups
        .map(|found| {
            let help = found.suggestion.as_deref().unwrap_or("-");
            format!("{} {}: {help}", i64::from(found.line) - 2, found.message)
        })
        .collect()
}

/// Fails if a value is parsed incorrectly or a default changes.
#[test]
fn groups_are_read_and_have_defaults() {
    let [whole] = &groups(WHOLE)[..] else { panic!("one group") };
    let addresses: Vec<_> = whole.addresses.iter().map(|(port, a)| format!("{port} {a}")).collect();
    assert_eq!(whole.id, GroupId(1));
    assert_eq!(
        addresses,
        ["inside 10.0.2.1", "outside 10.0.1.1", "outside fe80::1", "outside 2001:db8:1::1"]
    );
    assert_eq!(["fw-a", "fw-b", "fw-c"].map(|node| whole.priority_of(node)), [200, 0, PRIORITY_DEFAULT]);
    assert_eq!((whole.preempt, whole.hold_s, whole.advertise), (true, 0, true));
    assert_eq!(
        whole.monitors,
        [
            Monitor::Port("uplink".into()),
            Monitor::Neighbour("192.0.2.254".parse().unwrap()),
            Monitor::Route("0.0.0.0/0".parse().unwrap()),
        ]
    );
    let [plain] = &groups("[[group]]\nid = 255\naddresses.inside = \"10.0.2.1\"\n")[..] else {
        panic!("one")
    };
    assert_eq!((plain.preempt, plain.hold_s, plain.advertise), (false, 10, false));
    assert!(plain.priority.is_empty() && plain.monitors.is_empty());
    // The same link-local address may be used on several links.
    let both =
        "addresses = { a = [\"fe80::1\", \"fd00::1\"], b = [\"fe80::1\", \"fd00:2::1\"] }\nadvertise = true";
    assert_eq!(findings(both), [""; 0]);
}

/// Fails if a policy with groups could be sent to members that do not support groups.
#[test]
fn groups_came_with_format_1() {
    let newest = |text: &str| check(text, "p").file.and_then(|file| file.newest_key).map(|key| key.format);
    assert_eq!(newest(WHOLE), Some(1));
    assert_eq!(newest(""), None);
}

/// Fails if an address that is not a unicast host address is accepted, or the error suggests no fix.
#[test]
fn addresses_are_those_of_single_hosts() {
    let single = "use a unicast host address";
    for (address, message, help) in [
        ("10.0.2.0/24", "10.0.2.0/24 is a prefix, not an address", "write 10.0.2.0"),
        ("10.0.2", "`10.0.2` is not an address", "write an address such as 192.0.2.1 or 2001:db8::1"),
        (
            "::ffff:10.0.2.1",
            "::ffff:10.0.2.1 is an IPv4 address written as IPv6",
            "write the IPv4 address: 10.0.2.1",
        ),
        ("0.0.0.0", "0.0.0.0 is the unspecified address and cannot be used here", single),
        ("::", ":: is the unspecified address and cannot be used here", single),
        ("127.0.0.1", "127.0.0.1 is a loopback address and cannot be used here", single),
        ("::1", "::1 is a loopback address and cannot be used here", single),
        ("224.0.0.18", "224.0.0.18 is a multicast address and cannot be used here", single),
        ("ff02::2", "ff02::2 is a multicast address and cannot be used here", single),
        ("169.254.0.1", "169.254.0.1 is a link-local IPv4 address and cannot be used here", single),
        ("255.255.255.255", "255.255.255.255 is a reserved address and cannot be used here", single),
    ] {
        let found = findings(&format!("addresses = {{ inside = \"{address}\" }}"));
        assert_eq!(found, [format!("1 {message}: {help}")]);
    }
}

/// Fails if inconsistent group settings are accepted, or are reported without a location and a fix.
#[test]
fn contradictions_are_refused() {
    let ok = "addresses.inside = \"10.0.2.1\"\n";
    let ports = "write addresses = { inside = \"10.0.2.1\" }, where each key is the name of a [[port]] in the node configuration";
    for (lines, expected) in [
        ("".into(), format!("-1 group `1` has no `addresses`: {ports}")),
        ("addresses = {}".into(), format!("1 group `1` has no address: {ports}")),
        (
            "addresses = \"10.0.2.1\"".into(),
            format!("1 `addresses` of group `1` is the string `10.0.2.1`, not a table: {ports}"),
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
            format!("{ok}[[group]]\nid = 2\naddresses.outside = \"10.0.2.1\""),
            "4 10.0.2.1 is already used as a virtual address on line 3: remove the duplicate".into(),
        ),
        (
            format!("{ok}[[group]]\nid = 1\naddresses.outside = \"10.0.1.1\""),
            "3 group 1 is already defined on line 2: give each group a unique `id`".into(),
        ),
        (
            format!("{ok}priority = {{ fw-a = 256 }}"),
            "2 `fw-a` in `priority` of group `1` is `256`, which is out of range: expected an integer from \
             0 to 255: the nearest allowed value is 255"
                .into(),
        ),
        (
            format!("{ok}monitors = [{{ port = \"a\", route = \"::/0\" }}]"),
            "2 an entry of `monitors` of group `1` must have exactly one of the keys `port`, `neighbour` \
             and `route`: write { port = \"uplink\" }"
                .into(),
        ),
        (
            format!("{ok}monitors = [{{ neighbour = \"10.0.2.1\" }}]"),
            "2 10.0.2.1 is a virtual address of this group: the active node would monitor itself: set \
             `neighbour` to a fixed address of the device to monitor; do not use a link-local address"
                .into(),
        ),
        (
            "addresses.inside = [\"fd00::1\", \"fd00::2\"]\nadvertise = true".into(),
            "2 `advertise` in group `1` needs a link-local virtual address on interface `inside`: IPv6 \
             router advertisements must be sent from such an address: add \"fe80::1\" for `inside` in the group's `addresses`"
                .into(),
        ),
        (
            format!("{ok}advertise = true"),
            "2 `advertise` in group `1` has no effect: the group has no IPv6 address: remove `advertise`, \
             or add IPv6 addresses"
                .into(),
        ),
    ] {
        assert_eq!(findings(&lines), [expected], "{lines}");
    }
}

/// Fails if the policy may have more entries than the engines and XDP programs have capacity for.
#[test]
fn there_are_bounds() {
    let group = |id: usize, addresses: usize| {
        let list: Vec<_> =
            (0..addresses).map(|n| format!("\"10.{id}.{}.{}\"", n / 250, n % 250 + 1)).collect();
        format!("[[group]]\nid = {id}\naddresses.inside = [{}]\n", list.join(", "))
    };
    let errors = |text: String| check(&text, "p").errors.into_iter().map(|e| e.message).collect::<Vec<_>>();
    let many = |groups: usize| (1..=groups).map(|id| group(id, 1)).collect::<String>();
    assert_eq!(errors(many(32)), [""; 0]);
    assert_eq!(errors(many(33)), ["the policy has more than 32 [[group]] tables"]);
    assert_eq!(errors(group(1, 256)), [""; 0]);
    assert_eq!(
        errors(group(1, 200) + &group(2, 57)),
        ["the policy has 257 virtual addresses; at most 256 are allowed"]
    );
    let monitors = |n: usize| format!("{}monitors = [{}]\n", group(1, 1), "{ port = \"a\" }, ".repeat(n));
    assert_eq!(errors(monitors(16)), [""; 0]);
    assert_eq!(errors(monitors(17)), ["more than 16 monitors in group `1`"]);
}
