//! Tests the parsing and diagnostics of `[gateway]`, `[[auth_group]]` and `[[user]]`.

use super::*;
use std::sync::Arc;
use tidegate_rules::{GatewaySettings, TcpPolicy};

/// A well-formed argon2id hash with a dummy salt and digest.
pub(super) const HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$c29tZSBzYWx0IGhlcmU$AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8";

const PEM: &str = "\"\"\"\n-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n\"\"\"";

/// The other tables that a gateway depends on.
const REST: &str = "[[zone]]\nname = \"tunnel\"\n[[group]]\nid = 1\n\
                    addresses = { outside = \"192.0.2.1\", inside = [\"10.0.2.1\", \"fd00:2::1\"] }\n\
                    [[address_set]]\nname = \"servers\"\nprefixes = [\"10.0.3.0/24\", \"fd00:3::/64\"]\n";

/// Builds a policy with the given lines in `[gateway]`, `[[auth_group]]` and `[[user]]`.
pub(super) fn policy(gateway: &str, group: &str, user: &str) -> String {
    format!(
        "{REST}[gateway]\ngroup = 1\ncertificate = {PEM}\n{gateway}\n[[auth_group]]\nname = \"staff\"\n{group}\n\
         [[user]]\nname = \"ann@example.com\"\n{user}\n"
    )
}

pub(super) const INSIDE: &str = "inside = \"inside\"";
pub(super) const GROUP: &str = "pool = \"100.64.0.0/16\"\ntargets = \"servers\"";

pub(super) fn user() -> String {
    format!("password = \"{HASH}\"\ngroup = \"staff\"")
}

pub(super) fn read(text: &str) -> Arc<GatewaySettings> {
    check(text, "p")
        .file
        .and_then(|file| file.gateway)
        .unwrap_or_else(|| panic!("{}", print(&check(text, "p"))))
}

/// Returns the message and suggestion of each error.
pub(super) fn errors(text: &str) -> Vec<String> {
    let one = |d: &crate::Diagnostic| format!("{} | {}", d.message, d.suggestion.as_deref().unwrap_or("-"));
    check(text, "p").errors.iter().map(one).collect()
}

/// Fails if a value is parsed incorrectly or a default changes.
#[test]
fn b4_to_b7_settings_are_read_and_have_defaults() {
    let settings = read(&policy(INSIDE, GROUP, &user()));
    assert_eq!((settings.group.0, settings.port, &*settings.inside), (1, 443, "inside"));
    assert!(settings.certificate.contains("BEGIN CERTIFICATE"));
    let (user, staff) = settings.user("ann@example.com").unwrap();
    assert_eq!((&*user.password, &*staff.name), (HASH, "staff"));
    let names = |nets: &[ipnet::IpNet]| nets.iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(names(&staff.pool), ["100.64.0.0/16"]);
    assert_eq!(names(&staff.targets), ["10.0.3.0/24", "fd00:3::/64"]);
    assert_eq!((staff.dpd_s, staff.inactivity_s, staff.dormant_timeout_s), (60, 300, 3600));
    assert_eq!((staff.max_duration_min, staff.full_tunnel, staff.reconnect_enable), (720, false, true));
    let all = format!(
        "pool = [\"10.9.0.0/24\", \"fd00:9::/64\"]\nca = {PEM}\nfull_tunnel = true\ndpd = 10\ninactivity = 0\n\
         dormant_timeout = 60\nmax_duration = 0\nreconnect_enable = false"
    );
    let settings = read(&policy(&format!("{INSIDE}\nport = 8443"), &all, &self::user()));
    let staff = settings.auth_group("staff").unwrap();
    assert_eq!(settings.port, 8443);
    assert_eq!((staff.dpd_s, staff.inactivity_s, staff.dormant_timeout_s), (10, 0, 60));
    assert_eq!((staff.max_duration_min, staff.full_tunnel, staff.reconnect_enable), (0, true, false));
    assert!(staff.ca.is_some() && staff.targets.is_empty() && staff.pool.len() == 2);
}

/// Fails if these keys could be sent to members that do not support them.
#[test]
fn the_keys_came_with_format_1() {
    let format = |text: &str| check(text, "p").file.and_then(|file| file.newest_key).map(|key| key.format);
    for text in [
        policy(INSIDE, GROUP, &user()),
        "[tcp]\nsyn_check_in_tunnel = false\n".into(),
        "[mss]\ntunnel = 1200\n".into(),
    ] {
        assert_eq!(format(&text), Some(1), "{text}");
    }
}

/// Fails if a key of `[tcp]` or `[mss]` does not reach the engine, or a default changes.
#[test]
fn j7_j8_settings_of_tunnels_are_compiled() {
    let tcp = |text: &str| -> TcpPolicy { *Fixture::new(text).policy.tcp() };
    let (unset, set) = (tcp("#"), tcp("[tcp]\nsyn_check_in_tunnel = false\n[mss]\ntunnel = 1200\n"));
    assert_eq!((unset.syn_check_in_tunnel, unset.mss_tunnel), (true, None));
    assert_eq!((set.syn_check_in_tunnel, set.mss_tunnel, set.mss_max), (false, Some(1200), None));
}

/// Fails if a gateway that cannot work is accepted, or the error suggests no fix.
#[test]
fn b8_a_gateway_needs_the_rest_of_the_policy() {
    let right = policy(INSIDE, GROUP, &user());
    assert_eq!(errors(&right), [""; 0]);
    for (from, to, says) in [
        ("name = \"tunnel\"", "name = \"other\"", "[gateway] needs the zone `tunnel`"),
        ("group = 1\n", "group = 2\n", "there is no [[group]] with the id 2 | defined groups: 1"),
        (
            INSIDE,
            "",
            "Set `inside` to the internal one; choose from: \"inside\", \
             \"outside\"",
        ),
        (
            INSIDE,
            "inside = \"dmz\"",
            "group 1 has no virtual address on interface `dmz` | the group has virtual addresses on these interfaces: \
             \"inside\", \"outside\"",
        ),
        (
            "[\"10.0.2.1\", \"fd00:2::1\"]",
            "[\"fe80::1\", \"fd00:2::1\"]",
            "uses IPv4 in the VPN. This requires an IPv4 virtual address on the inside interface `inside`",
        ),
        ("targets = \"servers\"", "", "auth_group `staff` cannot reach any destination"),
        ("\"servers\"\n[[user]]", "\"server\"\n[[user]]", "did you mean \"servers\"?"),
        (
            "group = \"staff\"",
            "group = \"stuff\"",
            "there is no auth_group `stuff` | did you mean \"staff\"?",
        ),
    ] {
        let wrong = right.replacen(from, to, 1);
        assert_ne!(wrong, right, "{from}");
        let found = errors(&wrong);
        assert!(found.iter().any(|e| e.contains(says)), "{says}: {found:?}");
    }
    let alone = right.split("[[user]]").next().unwrap();
    assert!(errors(alone)[0].starts_with("auth_group `staff` has no users"));
    // `inside` is optional if the group has only one interface.
    let one = right.replace("outside = \"192.0.2.1\", ", "").replace(INSIDE, "");
    assert_eq!(&*read(&one).inside, "inside");
}

/// Fails if two clients could get the same address, or a client could get an unusable one.
#[test]
fn b1_pools_hold_addresses_for_clients_only() {
    let pool = |pools: &str| errors(&policy(INSIDE, &format!("pool = {pools}\nfull_tunnel = true"), &user()));
    for (pools, says) in [
        ("[\"10.9.0.0/16\", \"10.9.8.0/24\"]", "10.9.8.0/24 overlaps the pool 10.9.0.0/16 on line"),
        ("\"10.0.2.0/24\"", "10.0.2.0/24 contains the virtual address 10.0.2.1"),
        ("\"224.0.0.0/16\"", "overlaps the reserved address range 224.0.0.0/3"),
        ("\"fe80::/64\"", "overlaps the reserved address range fe80::/10"),
        ("\"10.9.0.0/31\"", "an IPv4 pool must have a prefix length from /8 to /30"),
        ("\"fd00:9::/121\"", "an IPv6 pool must have a prefix length from /48 to /120"),
    ] {
        let found = pool(pools);
        assert!(found.len() == 1 && found[0].contains(says), "{pools}: {found:?}");
    }
    assert_eq!(pool("[\"10.9.0.0/30\", \"10.9.0.4/30\", \"fd00:9::/120\"]"), [""; 0]);
}

/// Fails if a plaintext password, a private key or a hash expensive enough to stall the gateway is accepted,
/// or if an error message repeats any of them.
#[test]
fn b2_secrets_are_checked_and_not_repeated() {
    for (password, says) in [
        (
            "Tr0ub4dor".into(),
            "plaintext passwords are not allowed in a policy | generate a valid hash with `tidegate gateway \
             hash-password`",
        ),
        (HASH.replace("argon2id", "argon2i"), "is not an argon2id hash"),
        (HASH.replace("m=19456", "m=1048576"), "m=1048576, which is outside the range 8 to 65536"),
        (HASH.replace("t=2", "t=1000"), "t=1000, which is outside the range 1 to 5"),
        (HASH[..50].to_owned(), "it may be truncated"),
    ] {
        let text = policy(INSIDE, GROUP, &user().replace(HASH, &password));
        let found = errors(&text);
        assert!(found.len() == 1 && found[0].contains(says), "{says}: {found:?}");
        assert!(!found[0].contains(&password));
    }
    let certificate = |from: &str, to: &str| errors(&policy(INSIDE, GROUP, &user()).replace(from, to));
    let key = certificate(
        "MIIB\n-----END CERTIFICATE-----",
        "MIIB\n-----END CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----\nU0VDUkVU\n-----END PRIVATE KEY-----",
    );
    assert!(
        key.len() == 1 && key[0].contains("contains a private key") && !key[0].contains("U0VD"),
        "{key:?}"
    );
    for (from, to, says) in [
        ("MIIB", "M?IB", "a corrupt certificate"),
        ("-----END CERTIFICATE-----", "", "a truncated certificate"),
        ("-----BEGIN CERTIFICATE-----", "", "contains no certificate in PEM format"),
    ] {
        let found = certificate(from, to);
        assert!(found.len() == 1 && found[0].contains(says), "{says}: {found:?}");
    }
}

/// Fails if a realistic user name is rejected, or a name that cannot be used to log in is accepted.
#[test]
fn b2_names_of_users_are_those_that_people_have() {
    let named = |name: &str| errors(&policy(INSIDE, GROUP, &user()).replace("ann@example.com", name));
    for name in ["ann", "Ann O'Brien", "jörg+vpn@example.com", "安", &"x".repeat(63)] {
        assert_eq!(named(name), [""; 0], "{name}");
    }
    for name in ["", " ann", "ann:b", "a\\tb", "a\\u200Bb", &"x".repeat(64)] {
        assert_eq!(named(name).len(), 1, "{name:?}");
    }
    let twice =
        format!("{}[[user]]\nname = \"ann@example.com\"\n{}\n", policy(INSIDE, GROUP, &user()), user());
    assert!(errors(&twice)[0].starts_with("user `ann@example.com` is already defined on line"));
}

/// Fails if users become an error when there is no `[gateway]`, or if the missing gateway causes no warning.
#[test]
fn users_without_a_gateway_are_warned_about() {
    let text =
        format!("{REST}[[auth_group]]\nname = \"staff\"\n{GROUP}\n[[user]]\nname = \"ann\"\n{}\n", user());
    let report = check(&text, "p");
    assert!(report.file.is_some_and(|file| file.gateway.is_none()));
    assert_eq!(report.warnings.iter().filter(|w| w.message.ends_with("there is no [gateway]")).count(), 2);
}

/// Fails if an auth group's DNS settings are parsed incorrectly, or invalid values are accepted.
#[test]
fn names_are_looked_up_where_a_group_says() {
    let with = |more: &str| policy(INSIDE, &format!("{GROUP}\n{more}"), &user());
    let settings = read(&with("dns = [\"10.0.3.53\", \"fd00:3::53\"]\nsearch = \"corp.example\""));
    let staff = settings.auth_group("staff").unwrap();
    assert_eq!(staff.dns, ["10.0.3.53", "fd00:3::53"].map(|text| text.parse::<IpAddr>().unwrap()));
    assert_eq!(staff.search.iter().map(|name| &**name).collect::<Vec<_>>(), ["corp.example"]);
    for (more, says) in [
        ("dns = \"ns.example\"", "`ns.example` is not an IP address"),
        ("dns = [\"10.0.3.1\", \"10.0.3.2\", \"10.0.3.3\", \"10.0.3.4\"]", "has more than 3"),
        ("dns = \"10.0.3.1\"\nsearch = \"corp.example.\"", "`corp.example.` is not a valid domain name"),
        ("dns = \"10.0.3.1\"\nsearch = \"-x\"", "`-x` is not a valid domain name"),
    ] {
        let found = errors(&with(more));
        assert!(found.len() == 1 && found[0].contains(says), "{says}: {found:?}");
    }
    let alone = check(&with("search = \"corp.example\""), "p");
    assert!(alone.warnings.iter().any(|w| w.message.contains("no effect without `dns`")));
}

/// Fails if a user's static address is ignored, or an address that cannot be assigned to the user is
/// accepted.
#[test]
fn users_may_have_addresses_of_their_own() {
    let with = |address: &str| policy(INSIDE, GROUP, &format!("{}\naddress = {address}", user()));
    let settings = read(&with("\"100.64.0.9\""));
    let (ann, _) = settings.user("ann@example.com").unwrap();
    assert_eq!(ann.addresses, [Some("100.64.0.9".parse().unwrap()), None]);
    for (address, says) in [
        ("\"100.65.0.9\"", "100.65.0.9 is not in any pool of auth_group `staff`"),
        ("[\"100.64.0.9\", \"100.64.0.8\"]", "has two addresses of the same address family"),
        ("\"100.64.0.0/24\"", "is not an IP address"),
    ] {
        let found = errors(&with(address));
        assert!(found.len() == 1 && found[0].contains(says), "{says}: {found:?}");
    }
    let bob =
        format!("{}[[user]]\nname = \"bob\"\n{}\naddress = \"100.64.0.9\"\n", with("\"100.64.0.9\""), user());
    assert!(errors(&bob)[0].contains("is already assigned to another user"));
}

/// Fails if a RADIUS server's address or position differs from the policy, or if an auth group needs a local
/// user although RADIUS is configured.
#[test]
fn radius_servers_stand_in_the_order_of_the_file() {
    let group = format!(
        "{REST}[gateway]\ngroup = 1\ncertificate = {PEM}\n{INSIDE}\n[[auth_group]]\nname = \"staff\"\n{GROUP}\n"
    );
    let with = |servers: &str| format!("{group}{servers}");
    let settings = read(&with(
        "[[radius]]\nserver = \"10.0.3.7\"\ngroup = \"staff\"\n[[radius]]\nserver = \"[fd00:3::7]:1645\"\ntimeout = 5\ntries = 1\n",
    ));
    let seen: Vec<_> =
        settings.radius.iter().map(|it| (it.address.to_string(), it.group, it.timeout_s, it.tries)).collect();
    assert_eq!(
        seen,
        [("10.0.3.7:1812".to_owned(), Some(0), 3, 2), ("[fd00:3::7]:1645".to_owned(), None, 5, 1)]
    );
    let one = "[[radius]]\nserver = \"10.0.3.7\"\n";
    for (servers, says) in [
        (
            "[[radius]]\nserver = \"radius.example\"\n".to_owned(),
            "`radius.example` is not a valid RADIUS server address",
        ),
        (one.repeat(2), "is listed twice"),
        (format!("{one}group = \"stuff\"\n"), "there is no auth_group `stuff`"),
        (format!("{one}secret = \"x\"\n"), "secret"),
        ("[[radius]]\ngroup = \"staff\"\n".to_owned(), "server"),
    ] {
        let found = errors(&with(&servers));
        assert!(found.len() == 1 && found[0].contains(says), "{says}: {found:?}");
    }
}
