//! Tests the parsing and diagnostics of `[wireguard]` and its peers, and that secrets are never shown.

use super::gateway::{self, errors};
use super::*;
use crate::hidden::{hide, hide_in_lines, reveal, seal, unseal};
use crate::{check_agreed, peer_prefixes};
use tidegate_rules::{Endpoint, PresharedKey, PublicKey, SecretKey};

const REST: &str = "[[zone]]\nname = \"tunnel\"\n[[zone]]\nname = \"branch\"\n[[group]]\nid = 1\n\
                    addresses = { outside = \"192.0.2.1\", inside = \"10.0.2.1\" }\n";
const SECRET: &str = "c2VjcmV0LXNlY3JldC1zZWNyZXQtc2VjcmV0LXNlY3I=";

fn section(more: &str) -> String {
    format!("[wireguard]\ngroup = 1\ninside = \"inside\"\npublic_key = \"{}\"\n{more}\n", PublicKey([1; 32]))
}

fn peer(number: u8, allowed: &str, more: &str) -> String {
    let key = PublicKey([number; 32]);
    format!(
        "[[wireguard.peer]]\nname = \"p{number}\"\npublic_key = \"{key}\"\nallowed = \"{allowed}\"\n{more}\n"
    )
}

fn with_secret(value: &str) -> String {
    format!("{REST}{}{}", section(""), peer(2, "10.98.0.1", &format!("preshared_key = {value}")))
}

/// Fails if a setting is parsed but has no effect, or could be sent to older members.
#[test]
fn peers_have_the_sections_values_unless_they_have_their_own() {
    let own = format!(
        "zone = \"branch\"\nmtu = 1420\nkeepalive = 25\nendpoint = \"b.example\"\npreshared_key = \"{SECRET}\""
    );
    let all = section("port = 500\nmtu = 1380\npool = \"10.98.0.0/16\"\nendpoint = \"vpn.example\"");
    let text = format!("{REST}{all}{}{}", peer(2, "10.98.0.1", ""), peer(3, "10.20.0.0/16", &own));
    let file = check(&text, "p").file.unwrap_or_else(|| panic!("{:?}", errors(&text)));
    let settings = file.wireguard.unwrap();
    assert_eq!(settings.endpoint, Some(Endpoint::Name("vpn.example".into(), 500)));
    let [phone, site] = [0, 1].map(|at| &settings.peers[at]);
    assert_eq!(
        (&*phone.zone, phone.mtu, phone.keepalive_s, &phone.preshared_key),
        ("tunnel", 1380, 0, &PresharedKey::None)
    );
    assert_eq!((&*site.zone, site.mtu, site.keepalive_s), ("branch", 1420, 25));
    assert_eq!(site.endpoint, Some(Endpoint::Name("b.example".into(), 51_820)));
    assert_eq!(site.preshared_key, PresharedKey::Known(SecretKey(*b"secret-secret-secret-secret-secr")));
    assert_eq!(file.newest_key.unwrap().format, 6);
    let placed: Vec<_> =
        peer_prefixes(&text).iter().map(|(prefix, (line, _))| format!("{line} {prefix}")).collect();
    assert_eq!(placed, ["14 10.98.0.0/16", "19 10.98.0.1/32", "24 10.20.0.0/16"]);
}

/// Fails if one of these mistakes is accepted, or is rejected without a suggested fix.
#[test]
fn what_cannot_work_is_refused() {
    let cases = [
        (peer(3, "0.0.0.0/0", ""), "would route all traffic"),
        (peer(3, "10.20.7.0/24", ""), "overlaps 10.20.0.0/16 on line 16"),
        (peer(3, "10.16.0.0/12", ""), "overlaps 10.20.0.0/16"),
        (peer(3, "10.0.2.0/24", ""), "contains the virtual address"),
        (peer(3, "224.0.0.5", ""), "overlaps the reserved address range"),
        (peer(3, "fd00::/64", ""), "peer `p3` uses IPv6 in the VPN. This requires an IPv6 virtual address"),
        (peer(1, "10.21.0.0/16", ""), "is already used on line 11"),
        (peer(2, "10.21.0.0/16", "").replace("p2", "p3"), "is already used on line 15"),
        (peer(3, "10.21.0.0/16", "").replace("p3", "p2"), "is already defined"),
        (peer(3, "10.21.0.0/16", "").replace("=\"", "\""), "is not a valid key"),
        (peer(3, "10.21.0.0/16", "endpoint = \"10.20.0.1:51820\""), "routed into a tunnel"),
        (
            peer(3, "10.21.0.0/16", "endpoint = \"[2001:db8::1]:51820\""),
            "has no IPv6 virtual address to send from",
        ),
        (peer(3, "10.21.0.0/16", "endpoint = \"host:0\""), "not a valid host name or host address"),
        (peer(3, "10.21.0.0/16", "endpoint = \"10.1.2\""), "not a valid host name or host address"),
        (peer(3, "10.21.0.0/16", "zone = \"any\""), "one zone"),
        (peer(3, "10.21.0.0/16", "zone = \"brnch\""), "did you mean \"branch\""),
        (peer(3, "10.21.0.0/16", "mtu = 1500"), "1280 to 1440"),
        ("[[nat_pool]]\nname = \"n\"\naddresses = \"10.20.0.9\"".to_owned(), "assigned to VPN clients"),
    ];
    for (more, part) in cases {
        let found = errors(&format!("{REST}{}{}{more}", section(""), peer(2, "10.20.0.0/16", "")));
        assert!(
            matches!(&found[..], [one] if one.contains(part) && !one.ends_with("| -")),
            "{part}: {found:?}"
        );
    }
    let beside = gateway::policy(gateway::INSIDE, gateway::GROUP, &gateway::user());
    assert_eq!(errors(&format!("{beside}{}", section(""))), [""; 0]);
    for (section, part) in [
        (section("port = 443"), "cannot use the same `port` as [gateway]"),
        (section("").replace("\"inside\"", "\"outside\""), "must use the same `inside`"),
        (section("pool = \"100.64.1.0/24\""), "the pool of an [[auth_group]]"),
    ] {
        let found = errors(&format!("{beside}{section}"));
        assert!(matches!(&found[..], [one] if one.contains(part)), "{part}: {found:?}");
    }
}

/// Fails if a preshared key appears in an export, in a witness's Raft log or in a diagnostic, or if a hidden
/// key is treated as absent.
#[test]
fn a_preshared_key_is_hidden_and_sealed() {
    let whole = with_secret(&format!("\"{SECRET}\""));
    let turned = |text: &str| Some(text.chars().rev().collect::<String>());
    let (shown, sealed) = (hide(&whole), seal(&whole, turned));
    assert_eq!(
        (reveal(&shown, "p", Some(&whole)).unwrap(), unseal(&sealed, turned)),
        (whole.as_str().into(), whole.as_str().into())
    );
    assert!(reveal(&shown.replace("p2", "p3"), "p", Some(&whole)).is_err());
    assert!(errors(&sealed)[0].contains("is encrypted"));
    for text in [&shown, &sealed] {
        let file = check_agreed(text, "p").file.unwrap();
        assert!(
            !text.contains(SECRET) && file.wireguard.unwrap().peers[0].preshared_key == PresharedKey::Hidden
        );
    }
    let start = &SECRET[..12];
    assert!(!format!("{:?}", check(&whole, "p").file.unwrap().wireguard).contains("115, 101"));
    let slips = [
        SECRET.to_owned(),
        format!("\"{SECRET}"),
        format!("\"{SECRET} \""),
        format!("[\"{SECRET}\"]"),
        format!("“{SECRET}”"),
    ];
    let pasted = whole.replace("preshared_key", "PresharedKey");
    let mut texts: Vec<_> = slips.iter().map(|slip| with_secret(slip)).collect();
    texts.extend([
        pasted.replace(&format!("\"{SECRET}\""), SECRET),
        pasted,
        whole.replace("preshared_key =", "preshared_key:"),
    ]);
    for text in texts {
        let said = print(&check(&text, "p")) + &hide_in_lines(&text);
        assert!(!errors(&text).is_empty() && !said.contains(start), "{said}");
    }
}
