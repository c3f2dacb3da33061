use super::names::name_from_comments;
use super::*;
use crate::peer_address::allocate_addresses;
use crate::peer_change::parse_policy;
use tidegate_config::policy::check_committed_policy;
use tidegate_gateway::wireguard::public_key;
use tidegate_rules::{PresharedKey, PublicKey, SecretKey};

fn private_key() -> String {
    SecretKey([40; 32]).reveal_base64()
}

fn policy() -> String {
    format!(
        "[[zone]]\nname = \"tunnel\"\n[[rule]]\nname = \"r\"\nfrom = \"any\"\nto = \"any\"\nsource = \"any\"\n\
         destination = \"any\"\napplication = \"any\"\naction = \"permit\"\n[[group]]\nid = 1\n\
         addresses = {{ inside = \"10.0.2.1\", outside = \"203.0.113.1\" }}\n\
         [wireguard]\ngroup = 1\ninside = \"inside\"\npublic_key = \"{}\"\npool = \"10.8.0.0/24\"",
        public_key(&SecretKey([40; 32]))
    )
}

/// Returns three lines.
fn interface() -> String {
    format!("[Interface]\nPrivateKey = {}\nAddress = 10.8.0.1/24\n", private_key())
}

/// Returns three lines.
fn peer(key_byte: u8, allowed: &str) -> String {
    format!("[Peer]\nPublicKey = {}\nAllowedIPs = {allowed}\n", PublicKey([key_byte; 32]))
}

fn import(policy: &str, config: &str) -> Result<Conversion, String> {
    let file = parse_policy(policy, "invalid").unwrap();
    server_config::parse(config)
        .and_then(|config| tables::convert(&config, policy, &file, require_wireguard(&file).unwrap(), None))
        .map_err(|errors| refusal(Path::new("wg0.conf"), &errors).message)
}

#[test]
fn untidy_file_is_imported() {
    let config = format!(
        "{}postup = iptables -A FORWARD -i %i -j ACCEPT\nListenPort=4500\n\n# Ann's phone\n{}\n\
         [peer]\n# Name = branch\n  PUBLICKEY={}\npresharedkey = {} # secret\nAllowedIPs = 10.20.1.0/24,10.8.0.3\n\
         AllowedIPs = 10.20.0.1/16\nEndpoint = 192.0.2.7:51820\nPersistentKeepalive = 25\n\n{}\n# branch\n{}",
        interface(),
        peer(2, "10.8.0.2/32"),
        PublicKey([3; 32]),
        SecretKey([9; 32]).reveal_base64(),
        peer(4, "10.8.0.4/32"),
        peer(5, "10.8.0.5/32"),
    );
    let conversion = import(&policy(), &config.replace('\n', "\r\n")).unwrap();
    assert_eq!(conversion.new_peers, ["Ann-s-phone", "branch", "peer-10.8.0.4", "branch-2"]);
    let file = parse_policy(&conversion.policy, "invalid").unwrap();
    let branch = &require_wireguard(&file).unwrap().peers[1];
    assert_eq!(format!("{:?}", branch.allowed_ips), "[10.8.0.3/32, 10.20.0.0/16]");
    assert_eq!(branch.preshared_key, PresharedKey::Known(SecretKey([9; 32])));
    assert_eq!(branch.endpoint.as_ref().unwrap().to_string(), "192.0.2.7:51820");
    assert_eq!(branch.keepalive_s, 25);
    let everything = format!("{conversion:?}");
    assert!(everything.contains("`PostUp` is ignored") && everything.contains("set port = 4500"));
    assert!(!everything.contains(&private_key()));
}

/// Fails if `add-peer` can assign the old server's address, if the reservation causes a warning about an
/// unused address set, or if a second import adds anything.
#[test]
fn server_address_is_reserved_once() {
    let config = interface() + &peer(2, "10.8.0.2/32");
    let imported = import(&policy(), &config).unwrap().policy;
    let (diagnostics, file) = check_committed_policy("policy", &imported);
    assert!(diagnostics.iter().all(|it| !it.message.contains("address set")), "{diagnostics:?}");
    let file = file.unwrap();
    let next = allocate_addresses(require_wireguard(&file).unwrap(), &file.referenced_prefixes()).unwrap();
    assert_eq!(next[0].to_string(), "10.8.0.3");
    let again = import(&imported, &config).unwrap();
    assert_eq!((again.tables.as_str(), again.existing_peers.len()), ("", 1));
}

#[test]
fn errors_name_the_line_and_never_the_key() {
    let (start, key) = (interface() + &peer(2, "10.8.0.2/32"), private_key());
    for (addition, expected) in [
        (peer(3, "10.8.0.0/25"), "wg0.conf:9: error: 10.8.0.0/25 overlaps 10.8.0.2/32 on line 6"),
        (peer(3, "10.8.0.3, 0.0.0.0/0"), "wg0.conf:9: error: prefix 0.0.0.0/0 is not allowed"),
        (peer(2, "10.8.0.3"), "is already used on line 5"),
        (peer(3, ""), "wg0.conf:7: error: this peer has no `AllowedIPs`"),
        (peer(3, &key), "wg0.conf:9: error: the value of `AllowedIPs` is not valid"),
        (format!("{key}\n"), "wg0.conf:7: error: WireGuard has no such setting in [Peer]"),
        (format!("Endpoint = {key}\n"), "wg0.conf:7: error: the value of `Endpoint`"),
        (format!("PublicKey = {key}\n"), "wg0.conf:7: error: this peer already has"),
        (
            format!("[Interface]\nPrivateKey = {}\n", SecretKey([80; 32]).reveal_base64()),
            "wg0.conf:8: error: `PrivateKey` is not the gateway's key",
        ),
    ] {
        let message = import(&policy(), &format!("{start}{addition}")).unwrap_err();
        assert!(message.contains(expected) && message.contains("help: "), "{message}");
        assert!(!message.contains(&key[..20]), "{message}");
    }
}

#[test]
fn names_come_from_common_comment_styles() {
    for comments in [
        &["### Client ann"][..],
        &["# END_PEER bob", "# BEGIN_PEER ann"][..],
        &["### end bob ###", "### begin ann ###"][..],
        &["# Client: ann (4f1c2a)"][..],
        &["# ID: 17", "# Name:   ann"][..],
        &["#[Peer]", "#AllowedIPs = 10.8.0.9/32", "# ----", "#ann"][..],
    ] {
        assert_eq!(name_from_comments(comments).as_deref(), Some("ann"), "{comments:?}");
    }
    let key = private_key();
    for comment in [key.as_str(), key.trim_end_matches('='), "# any", ""] {
        assert_eq!(name_from_comments(&[comment]), None);
    }
}
