//! Tests the parsing and diagnostics of `[wireguard]` and its peers, and that secrets are never shown.

use super::gateway::{self, errors};
use super::*;
use crate::check_committed_policy;
use crate::secrets::{encrypt_secrets, redact, redact_lines, restore_secrets, unseal};
use tidegate_rules::{PresharedKey, PublicKey, SecretKey, WireGuardEndpoint};

const BASE_TABLES: &str = "[[zone]]\nname = \"tunnel\"\n[[zone]]\nname = \"branch\"\nservices = []\n[[group]]\nid = 1\n\
                    addresses = { outside = \"192.0.2.1\", inside = \"10.0.2.1\" }\n";
const PRESHARED_KEY: &str = "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LXNlY3I=";

fn wireguard_toml(extra_lines: &str) -> String {
    format!(
        "[wireguard]\ngroup = 1\ninside = \"inside\"\npublic_key = \"{}\"\n{extra_lines}\n",
        PublicKey([1; 32])
    )
}

fn peer_toml(number: u8, allowed: &str, extra_lines: &str) -> String {
    let key = PublicKey([number; 32]);
    format!(
        "[[wireguard.peer]]\nname = \"p{number}\"\npublic_key = \"{key}\"\nallowed = \"{allowed}\"\n{extra_lines}\n"
    )
}

fn policy_with_preshared_key(value: &str) -> String {
    format!(
        "{BASE_TABLES}{}{}",
        wireguard_toml(""),
        peer_toml(2, "10.98.0.1", &format!("preshared_key = {value}"))
    )
}

/// Fails if a setting is parsed but has no effect.
#[test]
fn peers_inherit_defaults_unless_overridden() {
    let overrides = format!(
        "zone = \"branch\"\nmtu = 1420\nkeepalive = 25\nendpoint = \"b.example\"\npreshared_key = \"{PRESHARED_KEY}\""
    );
    let wireguard_table =
        wireguard_toml("port = 500\nmtu = 1380\npool = \"10.98.0.0/16\"\nendpoint = \"vpn.example\"");
    let text = format!(
        "{BASE_TABLES}{wireguard_table}{}{}",
        peer_toml(2, "10.98.0.1", ""),
        peer_toml(3, "10.20.0.0/16", &overrides)
    );
    let file = check(&text, "p").parsed_policy.unwrap_or_else(|| panic!("{:?}", errors(&text)));
    let settings = file.wireguard.unwrap();
    assert_eq!(settings.endpoint, Some(WireGuardEndpoint::Name("vpn.example".into(), 500)));
    let [phone, site] = [0, 1].map(|at| &settings.peers[at]);
    assert_eq!(
        (&*phone.zone, phone.mtu, phone.keepalive_s, &phone.preshared_key),
        ("tunnel", 1380, 0, &PresharedKey::None)
    );
    assert_eq!((&*site.zone, site.mtu, site.keepalive_s), ("branch", 1420, 25));
    assert_eq!(site.endpoint, Some(WireGuardEndpoint::Name("b.example".into(), 51_820)));
    assert_eq!(site.preshared_key, PresharedKey::Known(SecretKey(*b"secret-secret-secret-secret-secr")));
    let prefix_lines: Vec<_> = file
        .network_references
        .wireguard_prefixes
        .iter()
        .map(|(prefix, (line, _))| format!("{line} {prefix}"))
        .collect();
    assert_eq!(prefix_lines, ["15 10.98.0.0/16", "20 10.98.0.1/32", "25 10.20.0.0/16"]);
}

/// Fails if one of these mistakes is accepted, or is rejected without a suggested fix.
#[test]
fn invalid_wireguard_settings_are_rejected() {
    let cases = [
        (peer_toml(3, "0.0.0.0/0", ""), "would route all traffic"),
        (peer_toml(3, "10.20.7.0/24", ""), "overlaps 10.20.0.0/16 on line 17"),
        (peer_toml(3, "10.16.0.0/12", ""), "overlaps 10.20.0.0/16"),
        (peer_toml(3, "10.0.2.0/24", ""), "contains the virtual address"),
        (peer_toml(3, "224.0.0.5", ""), "overlaps the reserved address range"),
        (
            peer_toml(3, "fd00::/64", ""),
            "peer `p3` uses IPv6 in the VPN. This requires an IPv6 virtual address",
        ),
        (peer_toml(1, "10.21.0.0/16", ""), "is already used on line 12"),
        (peer_toml(2, "10.21.0.0/16", "").replace("p2", "p3"), "is already used on line 16"),
        (peer_toml(3, "10.21.0.0/16", "").replace("p3", "p2"), "is already defined"),
        (peer_toml(3, "10.21.0.0/16", "").replace("=\"", "\""), "is not a valid key"),
        (peer_toml(3, "10.21.0.0/16", "endpoint = \"10.20.0.1:51820\""), "routed into a tunnel"),
        (
            peer_toml(3, "10.21.0.0/16", "endpoint = \"[2001:db8::1]:51820\""),
            "has no IPv6 virtual address to send from",
        ),
        (peer_toml(3, "10.21.0.0/16", "endpoint = \"host:0\""), "not a valid host name or host address"),
        (peer_toml(3, "10.21.0.0/16", "endpoint = \"10.1.2\""), "not a valid host name or host address"),
        (peer_toml(3, "10.21.0.0/16", "zone = \"any\""), "one zone"),
        (peer_toml(3, "10.21.0.0/16", "zone = \"brnch\""), "did you mean \"branch\""),
        (peer_toml(3, "10.21.0.0/16", "mtu = 1500"), "1280 to 1440"),
        ("[[nat_pool]]\nname = \"n\"\naddresses = \"10.20.0.9\"".to_owned(), "assigned to VPN clients"),
    ];
    for (extra_lines, expected) in cases {
        let found = errors(&format!(
            "{BASE_TABLES}{}{}{extra_lines}",
            wireguard_toml(""),
            peer_toml(2, "10.20.0.0/16", "")
        ));
        assert!(
            matches!(&found[..], [one] if one.contains(expected) && !one.ends_with("| -")),
            "{expected}: {found:?}"
        );
    }
    let with_gateway =
        gateway::gateway_policy(gateway::INSIDE_LINE, gateway::AUTH_GROUP_LINES, &gateway::user_lines());
    assert_eq!(errors(&format!("{with_gateway}{}", wireguard_toml(""))), [""; 0]);
    for (section, expected) in [
        (wireguard_toml("port = 443"), "cannot use the same `port` as [gateway]"),
        (wireguard_toml("").replace("\"inside\"", "\"outside\""), "must use the same `inside`"),
        (wireguard_toml("pool = \"100.64.1.0/24\""), "the pool of an [[auth_group]]"),
    ] {
        let found = errors(&format!("{with_gateway}{section}"));
        assert!(matches!(&found[..], [one] if one.contains(expected)), "{expected}: {found:?}");
    }
}

/// Fails if a preshared key appears in an export, in a witness's Raft log or in a diagnostic, or if a hidden
/// key is treated as absent.
#[test]
fn preshared_key_is_redacted_and_sealed() {
    let original = policy_with_preshared_key(&format!("\"{PRESHARED_KEY}\""));
    let reverse = |text: &str| Some(text.chars().rev().collect::<String>());
    let (redacted, sealed) = (redact(&original), encrypt_secrets(&original, reverse));
    assert_eq!(
        (restore_secrets(&redacted, "p", Some(&original)).unwrap(), unseal(&sealed, reverse)),
        (original.as_str().into(), original.as_str().into())
    );
    let renamed = redacted.replace("p2", "p3");
    assert_eq!(restore_secrets(&renamed, "p", Some(&original)).unwrap(), original.replace("p2", "p3"));
    let other_peer = renamed.replace("public_key = \"", "public_key = \"A");
    assert!(restore_secrets(&other_peer, "p", Some(&original)).is_err());
    assert!(errors(&sealed)[0].contains("is encrypted"));
    for text in [&redacted, &sealed] {
        let file = check_committed_policy(text, "p").parsed_policy.unwrap();
        assert!(
            !text.contains(PRESHARED_KEY)
                && file.wireguard.unwrap().peers[0].preshared_key == PresharedKey::Hidden
        );
    }
    let start = &PRESHARED_KEY[..12];
    assert!(!format!("{:?}", check(&original, "p").parsed_policy.unwrap().wireguard).contains("115, 101"));
    let malformed_values = [
        PRESHARED_KEY.to_owned(),
        format!("\"{PRESHARED_KEY}"),
        format!("\"{PRESHARED_KEY} \""),
        format!("[\"{PRESHARED_KEY}\"]"),
        format!("“{PRESHARED_KEY}”"),
    ];
    let pasted = original.replace("preshared_key", "PresharedKey");
    let mut texts: Vec<_> = malformed_values.iter().map(|value| policy_with_preshared_key(value)).collect();
    texts.extend([
        pasted.replace(&format!("\"{PRESHARED_KEY}\""), PRESHARED_KEY),
        pasted,
        original.replace("preshared_key =", "preshared_key:"),
    ]);
    for text in texts {
        let output = format_diagnostics(&check(&text, "p")) + &redact_lines(&text);
        assert!(!errors(&text).is_empty() && !output.contains(start), "{output}");
    }
}
