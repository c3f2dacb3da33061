//! Tests the parsing and diagnostics of the NAT tables.

use super::*;
use tidegate_rules::SourceNatAddress;
use tidegate_rules::addr::proto;

const TWO_ZONES: &str =
    "[[zone]]\nname = \"a\"\nservices = ['any']\n[[zone]]\nname = \"b\"\nservices = ['any']\n";
const SOURCE_NAT_TABLES: &str = r#"
[[group]]
id = 1
addresses = { outside = ["192.0.2.1", "192.0.2.10", "192.0.2.11"] }
[[address_set]]
name = "staff"
prefixes = ["10.0.4.0/22"]
[[source_nat]]
name = "branch"
destination = "10.9.0.0/16"
address = "keep"
[[source_nat]]
name = "staff"
from = "a"
to = "b"
source = "staff"
address = "pool"
[[source_nat]]
name = "others"
from = "a"
address = "group"
[[nat_pool]]
name = "pool"
addresses = "192.0.2.10/31"
"#;

/// Fails if the first matching entry does not win, or if an omitted key does not match everything.
#[test]
fn tables_are_matched_in_file_order() {
    let fixture = Fixture::new(&format!("{TWO_ZONES}{SOURCE_NAT_TABLES}"));
    let nat = fixture.policy.nat_rules().unwrap();
    let source_nat_for = |from, to, src, dst| {
        nat.source_nat_address(fixture.zone(from), fixture.zone(to), &tuple(src, dst, proto::TCP, 4000, 443))
    };
    assert_eq!(source_nat_for("a", "b", "10.0.5.7", "198.51.100.1"), SourceNatAddress::Pool(0));
    assert_eq!(source_nat_for("a", "b", "10.0.5.7", "10.9.1.1"), SourceNatAddress::Keep);
    assert_eq!(source_nat_for("a", "b", "10.0.8.7", "198.51.100.1"), SourceNatAddress::Group);
    assert_eq!(source_nat_for("a", "a", "10.0.5.7", "198.51.100.1"), SourceNatAddress::Group);
    assert_eq!(source_nat_for("b", "a", "10.0.5.7", "198.51.100.1"), SourceNatAddress::Keep);
    let is_snat_address = |address: &str| nat.is_snat_address(address.parse::<IpAddr>().unwrap().into());
    assert_eq!(
        ["192.0.2.1", "192.0.2.11", "192.0.2.12", "10.0.5.7"].map(is_snat_address),
        [true, true, false, false]
    );
    assert!(Fixture::new(TWO_ZONES).policy.nat_rules().is_none());
}

/// Fails if a mistake is accepted or gets the wrong suggestion.
#[test]
fn nat_errors_suggest_fixes() {
    for (tables, message, help) in [
        (
            "[[source_nat]]\nname = \"x\"\naddress = \"192.0.2.1\"",
            "there is no pool `192.0.2.1`",
            "`address` takes a pool name, not an IP address: define a [[nat_pool]] with name = \"outside\" and addresses = \"192.0.2.1\", and write the \
             pool's name here",
        ),
        (
            "[[source_nat]]\nname = \"x\"\naddress = \"group\"",
            "source_nat `x` translates to a virtual address (`address = \"group\"`), but no redundancy group has an IPv4 address",
            "add a [[group]], for example with `id = 1` and `addresses = { outside = \"192.0.2.1\" }`",
        ),
        (
            "[[source_nat]]\nname = \"x\"\nfrom = \"c\"\naddress = \"keep\"",
            "there is no zone `c`",
            "declare it: [[zone]] name = \"c\", services = []",
        ),
        (
            "[[nat_pool]]\nname = \"p\"\naddresses = [\"192.0.2.0/30\", \"192.0.2.2\"]",
            "192.0.2.2/32 overlaps 192.0.2.0/30 on line 9",
            "list each address only once, in one pool",
        ),
        (
            "[[nat_pool]]\nname = \"p\"\naddresses = \"2001:db8::/64\"",
            "2001:db8::/64 is not an IPv4 prefix: NAT pools support only IPv4",
            "use [[static_nat]] to translate an IPv6 prefix",
        ),
        (
            "[[nat_pool]]\nname = \"p\"\naddresses = \"10.0.0.0/8\"",
            "the NAT pools have more than 65536 addresses in total",
            "make the pools smaller: remove addresses, or choose a longer prefix",
        ),
        (
            "[[static_nat]]\nname = \"mail\"\nzone = \"b\"\noutside = \"192.0.2.20/31\"\ninside = \"10.0.0.2\"",
            "10.0.0.2/32 and 192.0.2.20/31 have different prefix lengths",
            "static NAT maps addresses one to one: use prefixes of the same length",
        ),
        (
            "[[static_nat]]\nname = \"all\"\nzone = \"b\"\noutside = \"0.0.0.0/0\"\ninside = \"0.0.0.0/0\"",
            "the [[static_nat]] entries have more than 65536 addresses in total",
            "map fewer addresses: remove entries, or choose a longer prefix",
        ),
        (
            "[[static_nat]]\nname = \"x\"\nzone = \"b\"\noutside = \"192.0.2.20\"\ninside = \"10.0.0.2\"\n\
             [[static_nat]]\nname = \"y\"\nzone = \"b\"\noutside = \"192.0.2.21\"\ninside = \"10.0.0.2\"",
            "static_nat `y` and static_nat `x` have overlapping addresses",
            "static NAT maps addresses one to one: use each `inside` and `outside` address only once",
        ),
        (
            "[[nat_pool]]\nname = \"p\"\naddresses = \"192.0.2.20/30\"\n\
             [[static_nat]]\nname = \"y\"\nzone = \"b\"\noutside = \"192.0.2.21\"\ninside = \"10.0.0.2\"",
            "192.0.2.21/32 overlaps NAT pool `p`",
            "remove the address from the pool: static NAT and a pool cannot share a public address",
        ),
        (
            "[[destination_nat]]\nname = \"web\"\ndestination = \"192.0.2.1\"\ndestination_port = 443\naddress = \"10.0.0.2\"",
            "`destination_port` in destination_nat `web` requires `protocol` to be TCP or UDP",
            "add protocol = \"tcp\" or \"udp\"",
        ),
        (
            "[[destination_nat]]\nname = \"web\"\ndestination = \"192.0.2.1\"\nprotocol = \"tcp\"\nport = 443\naddress = \"10.0.0.2\"",
            "destination_nat `web` has `port`, but no `destination_port`",
            "add destination_port = 8443",
        ),
        (
            "[[destination_nat]]\nname = \"web\"\ndestination = \"192.0.2.1\"\nprotocol = \"udp\"\n\
             destination_port = \"10000-20000\"\nport = 60000\naddress = \"10.0.0.2\"",
            "destination_nat `web` maps 10001 ports to a range that starts at port 60000, so the range \
             would end above port 65535",
            "choose a lower `port`, or remove `port` to leave the destination ports unchanged",
        ),
        (
            "[[destination_nat]]\nname = \"web\"\ndestination = \"192.0.2.1\"\naddress = \"10.0.0.0/24\"",
            "`address` in destination_nat `web` is 10.0.0.0/24, not a single address",
            "write the address of one server, or use [[static_nat]] to map a prefix one to one",
        ),
    ] {
        let report = check(&format!("{TWO_ZONES}{tables}"), "p");
        let found = report.errors.iter().find(|error| error.message == message);
        let Some(found) = found else { panic!("{tables}\n{}", format_diagnostics(&report)) };
        assert!(
            found.suggestion.as_deref().is_some_and(|suggestion| suggestion.starts_with(help)),
            "{found}"
        );
    }
}

/// Fails if there is no warning for a pool address that no redundancy group answers for.
#[test]
fn pool_outside_virtual_addresses_warns() {
    let text = format!("{TWO_ZONES}{SOURCE_NAT_TABLES}").replace("\"192.0.2.11\"", "\"192.0.2.12\"");
    let output = format_diagnostics(&check(&text, "p"));
    assert!(
        output.contains("192.0.2.11 of the pool `pool` is not among the virtual addresses of any [[group]]"),
        "{output}"
    );
}

const DESTINATION_NAT_TABLES: &str = r#"
[[group]]
id = 1
addresses = { outside = ["192.0.2.1", "192.0.2.20", "192.0.2.21"] }
[[destination_nat]]
name = "calls"
from = "b"
destination = "192.0.2.1"
protocol = "udp"
destination_port = "10000-10099"
address = "10.0.0.5"
port = 20000
[[destination_nat]]
name = "rest"
destination = "192.0.2.1"
address = "10.0.0.6"
[[static_nat]]
name = "mail"
zone = "b"
outside = "192.0.2.20/31"
inside = "10.0.0.20/31"
[[rule]]
name = "in"
from = "b"
to = "a"
source = "any"
destination = ["10.0.0.5", "10.0.0.6"]
application = "any"
action = "permit"
"#;

/// Fails if a flow is translated to the wrong server or port, or a host gets the wrong static NAT address.
#[test]
fn public_addresses_translate_to_servers() {
    let fixture = Fixture::new(&format!("{TWO_ZONES}{DESTINATION_NAT_TABLES}"));
    let nat = fixture.policy.nat_rules().unwrap();
    let forward = |from, dst, protocol, port| {
        let target = nat.translate_destination(
            fixture.zone(from),
            &tuple("198.51.100.1", dst, protocol, 4000, port),
            false,
        );
        target
            .map(|target| (target.tuple.dst.to_string(), target.tuple.dst_port, target.may_be_snat_endpoint))
    };
    let expected_target = |address: &str, port, is_shared| Some((address.to_string(), port, is_shared));
    assert_eq!(forward("b", "192.0.2.1", proto::UDP, 10_099), expected_target("10.0.0.5", 20_099, false));
    assert_eq!(forward("a", "192.0.2.1", proto::UDP, 10_099), expected_target("10.0.0.6", 10_099, true));
    assert_eq!(forward("b", "192.0.2.1", proto::TCP, 10_099), expected_target("10.0.0.6", 10_099, true));
    assert_eq!(forward("a", "192.0.2.21", proto::TCP, 25), expected_target("10.0.0.21", 25, false));
    assert_eq!(forward("b", "192.0.2.2", proto::TCP, 25), None);
    let static_address =
        |to, host: &str| nat.static_public_address(fixture.zone(to), host.parse::<IpAddr>().unwrap().into());
    assert_eq!(
        static_address("b", "10.0.0.21").map(|address| address.to_string()),
        Some("192.0.2.21".to_string())
    );
    assert_eq!((static_address("a", "10.0.0.21"), static_address("b", "10.0.0.22")), (None, None));
}

/// Fails if there is no warning for a port forward that no rule permits, or for a rule that matches nothing.
#[test]
fn ineffective_port_forwards_warn() {
    let text = format!("{TWO_ZONES}{DESTINATION_NAT_TABLES}");
    assert!(
        !format_diagnostics(&check(&text, "p")).contains("nat"),
        "{}",
        format_diagnostics(&check(&text, "p"))
    );
    for (old, new, expected) in [
        (
            "\"10.0.0.5\", \"10.0.0.6\"",
            "\"10.0.0.5\"",
            "no rule permits the traffic that destination_nat `rest` forwards to 10.0.0.6",
        ),
        (
            "[\"10.0.0.5\"",
            "[\"192.0.2.1\", \"10.0.0.5\"",
            "rule `in` does not match traffic that is sent to 192.0.2.1 and translated to 10.0.0.5: rules see the destination address after NAT",
        ),
        (
            "\"192.0.2.20\", ",
            "",
            "192.0.2.20 of static_nat `mail` is not among the virtual addresses of any [[group]]",
        ),
        (
            "name = \"calls\"",
            "name = \"all\"\ndestination = \"192.0.2.0/24\"\naddress = \"10.0.0.5\"\n[[destination_nat]]\nname = \"calls\"",
            "destination_nat `calls` never matches: destination_nat `all` comes earlier and already matches the same \
             traffic",
        ),
    ] {
        let changed = text.replacen(old, new, 1);
        let found = format_diagnostics(&check(&changed, "p"));
        assert!(found.contains(expected), "{expected}\n{found}");
    }
}

/// Fails if only the first element of a list is used, or an exemption acts as a port forward.
#[test]
fn port_forward_supports_lists_and_exemptions() {
    let forwards = "[[group]]\nid = 1\naddresses = { outside = \"192.0.2.1\" }\n\
                    [[destination_nat]]\nname = \"itself\"\nsource = \"10.0.0.53\"\ndestination = \"any\"\naddress = \"keep\"\n\
                    [[destination_nat]]\nname = \"mail\"\ndestination = \"192.0.2.1\"\nprotocol = [\"tcp\", \"udp\"]\n\
                    destination_port = [25, \"465-466\"]\naddress = \"10.0.0.5\"\n";
    let text = format!("{TWO_ZONES}{forwards}");
    let fixture = Fixture::new(&text);
    let nat = fixture.policy.nat_rules().unwrap();
    let forward = |src, protocol, port| {
        let target = nat.translate_destination(
            fixture.zone("b"),
            &tuple(src, "192.0.2.1", protocol, 4000, port),
            false,
        );
        target.map(|target| target.tuple.dst_port)
    };
    let ports = [25, 26, 465, 466].map(|port| forward("198.51.100.1", proto::UDP, port));
    assert_eq!(ports, [Some(25), None, Some(465), Some(466)]);
    assert_eq!(
        (forward("198.51.100.1", proto::SCTP, 25), forward("10.0.0.53", proto::TCP, 25)),
        (None, None)
    );
}

/// Fails if incompatible IPv6 prefixes are accepted, or if one inside prefix cannot be mapped to the prefixes
/// of two providers.
#[test]
fn inside_prefix_maps_once_per_zone() {
    let table = |name: &str, zone: &str, outside: &str, inside: &str| {
        format!(
            "[[static_nat]]\nname = \"{name}\"\nzone = \"{zone}\"\noutside = \"{outside}\"\ninside = \"{inside}\"\n"
        )
    };
    let first_table = table("one", "a", "2001:db8:1::/48", "fd00:1::/48");
    let fixture = Fixture::new(&format!(
        "{TWO_ZONES}{first_table}{}",
        table("two", "b", "2001:db8:2::/48", "fd00:1::/48")
    ));
    let host: IpAddr = "fd00:1:0:7::9".parse().unwrap();
    let public_addresses = ["a", "b"].map(|zone| {
        fixture.policy.nat_rules().unwrap().prefix_nat_to_public(fixture.zone(zone), host.into()).unwrap()
    });
    assert!(
        public_addresses[0].to_string().starts_with("2001:db8:1:")
            && public_addresses[1].to_string().starts_with("2001:db8:2:")
    );
    for (other, expected) in [
        (
            table("two", "a", "2001:db8:2::/48", "fd00:1::/48"),
            "static_nat `two` and static_nat `one` have overlapping prefixes",
        ),
        (
            table("two", "b", "2001:db8:2::/56", "fd00:1::/48"),
            "fd00:1::/48 cannot be mapped to 2001:db8:2::/56",
        ),
        (
            table("two", "b", "2001:db8:2::/48", "10.0.0.0/24"),
            "10.0.0.0/24 is not in the same address family",
        ),
    ] {
        let report = check(&format!("{TWO_ZONES}{first_table}{other}"), "p");
        assert!(
            report.errors.iter().any(|error| error.message.contains(expected)),
            "{}",
            format_diagnostics(&report)
        );
    }
}

/// Fails if a rule with `translated = true` matches untranslated flows or shadows a later rule, or if there
/// is no warning when it can never match.
#[test]
fn translated_rule_matches_only_dnat_flows() {
    let rule = |name: &str, extra_lines: &str| {
        format!(
            "[[rule]]\nname = \"{name}\"\nfrom = \"b\"\nto = \"a\"\nsource = \"any\"\ndestination = \"any\"\napplication = \"any\"\naction = \"permit\"\n{extra_lines}\n"
        )
    };
    let text = format!("{TWO_ZONES}{}{}", rule("led", "translated = true"), rule("all", ""));
    let output = format_diagnostics(&check(&text, "p"));
    assert!(output.contains("rule `led` never matches: `translated = true` matches only"), "{output}");
    assert!(!output.contains("`all` never matches"), "{output}");
    let fixture = Fixture::new(&text);
    let flow = tuple("198.51.100.1", "10.0.0.5", proto::TCP, 4000, 443);
    let matched_rule = |is_dnat| {
        fixture.policy.evaluate_with_dnat_flag(fixture.zone("b"), fixture.zone("a"), &flow, is_dnat).rule
    };
    assert_ne!(matched_rule(true), matched_rule(false));
}

#[test]
fn a_routed_pool_needs_no_arp() {
    let pool = "nat_pool = [{ name = 'p', addresses = '192.0.2.8/30' }]\n";
    let warns = |text: &str| crate::check(text, "p").warnings.iter().any(|it| it.message.contains("ARP"));
    assert!(!warns(pool));
    assert!(warns(&pool.replace("/30", "")));
    assert!(warns(&format!("{pool}group = [{{ id = 1, addresses.outside = '192.0.2.1' }}]")));
}
