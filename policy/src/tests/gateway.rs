//! Tests the parsing and diagnostics of `[gateway]`, `[[auth_group]]` and `[[user]]`.

use super::*;
use std::sync::Arc;
use tidegate_rules::{GatewaySettings, TcpPolicy};

/// A well-formed argon2id hash with a dummy salt and digest.
pub(super) const PASSWORD_HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$c29tZSBzYWx0IGhlcmU$AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8";

const CERTIFICATE_PEM: &str = "\"\"\"\n-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----\n\"\"\"";

/// The other tables that a gateway depends on.
const BASE_TABLES: &str = "[[zone]]\nname = \"tunnel\"\n[[group]]\nid = 1\n\
                    addresses = { outside = \"192.0.2.1\", inside = [\"10.0.2.1\", \"fd00:2::1\"] }\n\
                    [[address_set]]\nname = \"servers\"\nprefixes = [\"10.0.3.0/24\", \"fd00:3::/64\"]\n";

/// Builds a policy with the given lines in `[gateway]`, `[[auth_group]]` and `[[user]]`.
pub(super) fn gateway_policy(gateway: &str, group: &str, user: &str) -> String {
    format!(
        "{BASE_TABLES}[gateway]\ngroup = 1\ncertificate = {CERTIFICATE_PEM}\n{gateway}\n[[auth_group]]\nname = \"staff\"\n{group}\n\
         [[user]]\nname = \"ann@example.com\"\n{user}\n"
    )
}

pub(super) const INSIDE_LINE: &str = "inside = \"inside\"";
pub(super) const AUTH_GROUP_LINES: &str = "pool = \"100.64.0.0/16\"\ntargets = \"servers\"";

pub(super) fn user_lines() -> String {
    format!("password = \"{PASSWORD_HASH}\"\ngroup = \"staff\"")
}

pub(super) fn parse_gateway_settings(text: &str) -> Arc<GatewaySettings> {
    check(text, "p")
        .parsed_policy
        .and_then(|file| file.gateway)
        .unwrap_or_else(|| panic!("{}", format_diagnostics(&check(text, "p"))))
}

/// Returns the message and suggestion of each error.
pub(super) fn errors(text: &str) -> Vec<String> {
    let describe =
        |d: &crate::Diagnostic| format!("{} | {}", d.message, d.suggestion.as_deref().unwrap_or("-"));
    check(text, "p").errors.iter().map(describe).collect()
}

/// Fails if a value is parsed incorrectly or a default changes.
#[test]
fn b4_to_b7_settings_parse_with_defaults() {
    let settings = parse_gateway_settings(&gateway_policy(INSIDE_LINE, AUTH_GROUP_LINES, &user_lines()));
    assert_eq!((settings.redundancy_group.0, settings.port, &*settings.inside_interface), (1, 443, "inside"));
    assert!(settings.certificate_chain_pem.contains("BEGIN CERTIFICATE"));
    let (user, staff) = settings.find_user_with_auth_group("ann@example.com").unwrap();
    assert_eq!((&*user.password_hash, &*staff.name), (PASSWORD_HASH, "staff"));
    let names = |nets: &[ipnet::IpNet]| nets.iter().map(ToString::to_string).collect::<Vec<_>>();
    assert_eq!(names(&staff.pool), ["100.64.0.0/16"]);
    assert_eq!(names(&staff.app_tunnel_destinations), ["10.0.3.0/24", "fd00:3::/64"]);
    assert_eq!((staff.dpd_s, staff.inactivity_timeout_s, staff.dormant_timeout_s), (60, 300, 3600));
    assert_eq!((staff.max_duration_minutes, staff.full_tunnel, staff.reconnect_enable), (720, false, true));
    let all_settings = format!(
        "pool = [\"10.9.0.0/24\", \"fd00:9::/64\"]\nca = {CERTIFICATE_PEM}\nfull_tunnel = true\ndpd = 10\ninactivity = 0\n\
         dormant_timeout = 60\nmax_duration = 0\nreconnect_enable = false"
    );
    let settings = parse_gateway_settings(&gateway_policy(
        &format!("{INSIDE_LINE}\nport = 8443"),
        &all_settings,
        &self::user_lines(),
    ));
    let staff = settings.auth_group("staff").unwrap();
    assert_eq!(settings.port, 8443);
    assert_eq!((staff.dpd_s, staff.inactivity_timeout_s, staff.dormant_timeout_s), (10, 0, 60));
    assert_eq!((staff.max_duration_minutes, staff.full_tunnel, staff.reconnect_enable), (0, true, false));
    assert!(
        staff.client_ca_pem.is_some() && staff.app_tunnel_destinations.is_empty() && staff.pool.len() == 2
    );
}

/// Fails if a key of `[tcp]` or `[mss]` does not reach the engine, or a default changes.
#[test]
fn j7_j8_tunnel_settings_are_compiled() {
    let tcp = |text: &str| -> TcpPolicy { *Fixture::new(text).policy.tcp() };
    let (unset, set) = (tcp("#"), tcp("[tcp]\nsyn_check_in_tunnel = false\n[mss]\ntunnel = 1200\n"));
    assert_eq!((unset.syn_check_in_tunnel, unset.mss_tunnel), (true, None));
    assert_eq!((set.syn_check_in_tunnel, set.mss_tunnel, set.mss_max), (false, Some(1200), None));
}

/// Fails if a gateway that cannot work is accepted, or the error suggests no fix.
#[test]
fn b8_gateway_dependencies_are_checked() {
    let valid = gateway_policy(INSIDE_LINE, AUTH_GROUP_LINES, &user_lines());
    assert_eq!(errors(&valid), [""; 0]);
    for (from, to, expected) in [
        ("name = \"tunnel\"", "name = \"other\"", "[gateway] needs the zone `tunnel`"),
        ("group = 1\n", "group = 2\n", "there is no [[group]] with the id 2 | defined groups: 1"),
        (
            INSIDE_LINE,
            "",
            "Set `inside` to the internal one; choose from: \"inside\", \
             \"outside\"",
        ),
        (
            INSIDE_LINE,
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
        let invalid = valid.replacen(from, to, 1);
        assert_ne!(invalid, valid, "{from}");
        let found = errors(&invalid);
        assert!(found.iter().any(|e| e.contains(expected)), "{expected}: {found:?}");
    }
    let without_users = valid.split("[[user]]").next().unwrap();
    assert!(errors(without_users)[0].starts_with("auth_group `staff` has no users"));
    // `inside` is optional if the group has only one interface.
    let single_interface = valid.replace("outside = \"192.0.2.1\", ", "").replace(INSIDE_LINE, "");
    assert_eq!(&*parse_gateway_settings(&single_interface).inside_interface, "inside");
}

/// Fails if two clients could get the same address, or a client could get an unusable one.
#[test]
fn b1_unusable_client_pools_are_rejected() {
    let pool = |pools: &str| {
        errors(&gateway_policy(INSIDE_LINE, &format!("pool = {pools}\nfull_tunnel = true"), &user_lines()))
    };
    for (pools, expected) in [
        ("[\"10.9.0.0/16\", \"10.9.8.0/24\"]", "10.9.8.0/24 overlaps the pool 10.9.0.0/16 on line"),
        ("\"10.0.2.0/24\"", "10.0.2.0/24 contains the virtual address 10.0.2.1"),
        ("\"224.0.0.0/16\"", "overlaps the reserved address range 224.0.0.0/3"),
        ("\"fe80::/64\"", "overlaps the reserved address range fe80::/10"),
        ("\"10.9.0.0/31\"", "an IPv4 pool must have a prefix length from /8 to /30"),
        ("\"fd00:9::/121\"", "an IPv6 pool must have a prefix length from /48 to /120"),
    ] {
        let found = pool(pools);
        assert!(found.len() == 1 && found[0].contains(expected), "{pools}: {found:?}");
    }
    assert_eq!(pool("[\"10.9.0.0/30\", \"10.9.0.4/30\", \"fd00:9::/120\"]"), [""; 0]);
}

/// Fails if a plaintext password, a private key or a hash expensive enough to stall the gateway is accepted,
/// or if an error message repeats any of them.
#[test]
fn b2_secrets_are_validated_and_never_quoted() {
    for (password, expected) in [
        (
            "Tr0ub4dor".into(),
            "plaintext passwords are not allowed in a policy | generate a valid hash with `tidegate gateway \
             hash-password`",
        ),
        (PASSWORD_HASH.replace("argon2id", "argon2i"), "is not an argon2id hash"),
        (PASSWORD_HASH.replace("m=19456", "m=1048576"), "m=1048576, which is outside the range 8 to 65536"),
        (PASSWORD_HASH.replace("t=2", "t=1000"), "t=1000, which is outside the range 1 to 5"),
        (PASSWORD_HASH[..50].to_owned(), "it may be truncated"),
    ] {
        let text =
            gateway_policy(INSIDE_LINE, AUTH_GROUP_LINES, &user_lines().replace(PASSWORD_HASH, &password));
        let found = errors(&text);
        assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
        assert!(!found[0].contains(&password));
    }
    let certificate = |from: &str, to: &str| {
        errors(&gateway_policy(INSIDE_LINE, AUTH_GROUP_LINES, &user_lines()).replace(from, to))
    };
    let key = certificate(
        "MIIB\n-----END CERTIFICATE-----",
        "MIIB\n-----END CERTIFICATE-----\n-----BEGIN PRIVATE KEY-----\nU0VDUkVU\n-----END PRIVATE KEY-----",
    );
    assert!(
        key.len() == 1 && key[0].contains("contains a private key") && !key[0].contains("U0VD"),
        "{key:?}"
    );
    for (from, to, expected) in [
        ("MIIB", "M?IB", "a corrupt certificate"),
        ("-----END CERTIFICATE-----", "", "a truncated certificate"),
        ("-----BEGIN CERTIFICATE-----", "", "contains no certificate in PEM format"),
    ] {
        let found = certificate(from, to);
        assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
    }
}

/// Fails if a realistic user name is rejected, or a name that cannot be used to log in is accepted.
#[test]
fn b2_user_names_are_validated() {
    let errors_for_name = |name: &str| {
        errors(&gateway_policy(INSIDE_LINE, AUTH_GROUP_LINES, &user_lines()).replace("ann@example.com", name))
    };
    for name in ["ann", "Ann O'Brien", "jörg+vpn@example.com", "安", &"x".repeat(63)] {
        assert_eq!(errors_for_name(name), [""; 0], "{name}");
    }
    for name in ["", " ann", "ann:b", "a\\tb", "a\\u200Bb", &"x".repeat(64)] {
        assert_eq!(errors_for_name(name).len(), 1, "{name:?}");
    }
    let twice = format!(
        "{}[[user]]\nname = \"ann@example.com\"\n{}\n",
        gateway_policy(INSIDE_LINE, AUTH_GROUP_LINES, &user_lines()),
        user_lines()
    );
    assert!(errors(&twice)[0].starts_with("user `ann@example.com` is already defined on line"));
}

/// Fails if users become an error when there is no `[gateway]`, or if the missing gateway causes no warning.
#[test]
fn users_without_gateway_cause_warning() {
    let text = format!(
        "{BASE_TABLES}[[auth_group]]\nname = \"staff\"\n{AUTH_GROUP_LINES}\n[[user]]\nname = \"ann\"\n{}\n",
        user_lines()
    );
    let report = check(&text, "p");
    assert!(report.parsed_policy.is_some_and(|file| file.gateway.is_none()));
    assert_eq!(report.warnings.iter().filter(|w| w.message.ends_with("there is no [gateway]")).count(), 2);
}

/// Fails if an auth group's DNS settings are parsed incorrectly, or invalid values are accepted.
#[test]
fn auth_group_dns_settings_are_parsed() {
    let policy_with = |extra_lines: &str| {
        gateway_policy(INSIDE_LINE, &format!("{AUTH_GROUP_LINES}\n{extra_lines}"), &user_lines())
    };
    let settings = parse_gateway_settings(&policy_with(
        "dns = [\"10.0.3.53\", \"fd00:3::53\"]\nsearch = \"corp.example\"",
    ));
    let staff = settings.auth_group("staff").unwrap();
    assert_eq!(staff.dns_servers, ["10.0.3.53", "fd00:3::53"].map(|text| text.parse::<IpAddr>().unwrap()));
    assert_eq!(staff.search_domains.iter().map(|name| &**name).collect::<Vec<_>>(), ["corp.example"]);
    for (extra_lines, expected) in [
        ("dns = \"ns.example\"", "`ns.example` is not an IP address"),
        ("dns = [\"10.0.3.1\", \"10.0.3.2\", \"10.0.3.3\", \"10.0.3.4\"]", "has more than 3"),
        ("dns = \"10.0.3.1\"\nsearch = \"corp.example.\"", "`corp.example.` is not a valid domain name"),
        ("dns = \"10.0.3.1\"\nsearch = \"-x\"", "`-x` is not a valid domain name"),
    ] {
        let found = errors(&policy_with(extra_lines));
        assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
    }
    let without_dns = check(&policy_with("search = \"corp.example\""), "p");
    assert!(without_dns.warnings.iter().any(|w| w.message.contains("no effect without `dns`")));
}

/// Fails if a user's static address is ignored, or an address that cannot be assigned to the user is
/// accepted.
#[test]
fn fixed_user_addresses_are_validated() {
    let policy_with = |address: &str| {
        gateway_policy(INSIDE_LINE, AUTH_GROUP_LINES, &format!("{}\naddress = {address}", user_lines()))
    };
    let settings = parse_gateway_settings(&policy_with("\"100.64.0.9\""));
    let (ann, _) = settings.find_user_with_auth_group("ann@example.com").unwrap();
    assert_eq!(ann.fixed_addresses, [Some("100.64.0.9".parse().unwrap()), None]);
    for (address, expected) in [
        ("\"100.65.0.9\"", "100.65.0.9 is not in any pool of auth_group `staff`"),
        ("[\"100.64.0.9\", \"100.64.0.8\"]", "has two addresses of the same address family"),
        ("\"100.64.0.0/24\"", "is not an IP address"),
    ] {
        let found = errors(&policy_with(address));
        assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
    }
    let bob = format!(
        "{}[[user]]\nname = \"bob\"\n{}\naddress = \"100.64.0.9\"\n",
        policy_with("\"100.64.0.9\""),
        user_lines()
    );
    assert!(errors(&bob)[0].contains("is already assigned to another user"));
}

/// Fails if a RADIUS server's address or position differs from the policy, or if an auth group needs a local
/// user although RADIUS is configured.
#[test]
fn radius_servers_keep_file_order() {
    let group = format!(
        "{BASE_TABLES}[gateway]\ngroup = 1\ncertificate = {CERTIFICATE_PEM}\n{INSIDE_LINE}\n[[auth_group]]\nname = \"staff\"\n{AUTH_GROUP_LINES}\n"
    );
    let policy_with = |servers: &str| format!("{group}{servers}");
    let settings = parse_gateway_settings(&policy_with(
        "[[radius]]\nserver = \"10.0.3.7\"\ngroup = \"staff\"\n[[radius]]\nserver = \"[fd00:3::7]:1645\"\ntimeout = 5\ntries = 1\n",
    ));
    let seen: Vec<_> = settings
        .radius
        .iter()
        .map(|it| (it.address.to_string(), it.default_auth_group_index, it.timeout_s, it.tries))
        .collect();
    assert_eq!(
        seen,
        [("10.0.3.7:1812".to_owned(), Some(0), 3, 2), ("[fd00:3::7]:1645".to_owned(), None, 5, 1)]
    );
    let one_server = "[[radius]]\nserver = \"10.0.3.7\"\n";
    for (servers, expected) in [
        (
            "[[radius]]\nserver = \"radius.example\"\n".to_owned(),
            "`radius.example` is not a valid RADIUS server address",
        ),
        (one_server.repeat(2), "is listed twice"),
        (format!("{one_server}group = \"stuff\"\n"), "there is no auth_group `stuff`"),
        (format!("{one_server}secret = \"x\"\n"), "secret"),
        ("[[radius]]\ngroup = \"staff\"\n".to_owned(), "server"),
    ] {
        let found = errors(&policy_with(&servers));
        assert!(found.len() == 1 && found[0].contains(expected), "{expected}: {found:?}");
    }
}
