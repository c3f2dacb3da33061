//! `gateway add-peer`: generates the keys, addresses, policy table and configuration file for a new WireGuard
//! peer.

use super::make_key::generate_key;
use super::output::{eprint_verbatim, print_json, print_verbatim};
use super::peer_change::{
    append_tables, apply_edited_policy, fetch_active_policy, parse_policy, quote, require_wireguard,
};
use super::{AddPeerArgs, OutputFormat, peer_address, peer_endpoint};
use ipnet::IpNet;
use qrcode::render::unicode::Dense1x2;
use qrcode::{EcLevel, QrCode};
use serde::Serialize;
use std::io::{self, IsTerminal};
use std::net::IpAddr;
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{PolicyChangeResponse, PolicyText, UnansweredNode};
use tidegate_gateway::wireguard::public_key;
use tidegate_policy::peer_records::PeerMode;
use tidegate_rules::{PolicyFile, PublicKey, SecretKey, WireGuardEndpoint, WireGuardSettings};

/// The peer's `PersistentKeepalive`, in seconds. It keeps the peer's NAT mapping open, so that a new active
/// node can initiate a handshake with the peer.
const PERSISTENT_KEEPALIVE_S: u32 = 25;
/// ANSI sequences that select black on white and then reset. Scanners cannot read an inverted QR code, so the
/// terminal's colours must not apply.
const QR_ANSI_COLOUR_AND_RESET: [&str; 2] = ["\x1b[38;5;16;48;5;231m", "\x1b[0m"];

/// Replaces the `PrivateKey` line for a peer that has generated its own key pair.
const PRIVATE_KEY_PLACEHOLDER: &str = "# Add the peer's own PrivateKey here.\n";

/// The keys of a new peer.
struct PeerKeys {
    public: PublicKey,
    /// `None` if the peer has generated its own key pair.
    private: Option<SecretKey>,
    /// `None` if the peer has generated its own key pair, so that its configuration file contains no secret.
    preshared: Option<SecretKey>,
}

impl PeerKeys {
    /// Generates all keys, unless the peer already has a public key.
    fn new(existing: Option<PublicKey>) -> Result<PeerKeys, CommandFailure> {
        if let Some(public) = existing {
            return Ok(PeerKeys { public, private: None, preshared: None });
        }
        let private: SecretKey = generate_key()?;
        Ok(PeerKeys {
            public: public_key(&private),
            private: Some(private),
            preshared: Some(generate_key()?),
        })
    }
}

#[derive(Serialize)]
struct NewPeer {
    name: String,
    public_key: String,
    addresses: Vec<IpAddr>,
    /// The `[[wireguard.peer]]` table for the policy.
    #[serde(rename = "table")]
    policy_toml_table: String,
    /// The peer's WireGuard configuration file.
    #[serde(rename = "file")]
    wireguard_config_text: String,
    /// The policy revision that contains the peer; `None` if nothing was applied.
    #[serde(rename = "revision")]
    policy_revision: Option<u32>,
    /// Nodes that have not confirmed that they enforce that revision.
    unanswered_nodes: Vec<UnansweredNode>,
}

pub(super) async fn run(
    client: &ControlClient,
    output: OutputFormat,
    args: AddPeerArgs,
    yes: bool,
) -> CommandResult {
    let (active, file): (PolicyText, PolicyFile) = fetch_active_policy(client).await?;
    let uplinks: Vec<String> = peer_endpoint::fetch_uplinks(client).await?;
    let endpoint: WireGuardEndpoint =
        peer_endpoint::choose_endpoint(&file, require_wireguard(&file)?, &uplinks)?;
    let listed_prefixes: Vec<IpNet> = peer_address::fetch_blocked_and_listed_prefixes(client).await?;
    let keys: PeerKeys = PeerKeys::new(args.public_key)?;
    let (mut peer, text): (NewPeer, String) =
        generate_peer_and_updated_policy(&active.text, &file, &listed_prefixes, &args, &endpoint, &keys)?;
    let mut exit: Exit = Exit::Ok;
    if args.apply {
        let command: String = format!("gateway add-peer {}", args.name);
        let applied: PolicyChangeResponse =
            apply_edited_policy(client, command, active.revision, text, PeerMode::Admit, yes).await?;
        peer.policy_revision = Some(applied.revision);
        exit = super::apply::warn_nodes_not_enforcing_revision(&applied);
        peer.unanswered_nodes = applied.unanswered_nodes;
    }
    if output == OutputFormat::Json {
        print_json(&peer)?;
    } else {
        match peer.policy_revision {
            Some(revision) => {
                eprintln!(
                    "Added peer {} in revision {revision}. WireGuard configuration for the peer:\n",
                    peer.name
                )
            }
            None => eprintln!(
                "Nothing has been changed yet. Add this to the policy:\n{}\n\
                 WireGuard configuration for the peer:\n",
                peer.policy_toml_table
            ),
        }
        print_verbatim(&peer.wireguard_config_text)?;
    }
    // The apps cannot import a QR code without a private key.
    if keys.private.is_some() && (args.qr || (output != OutputFormat::Json && io::stderr().is_terminal())) {
        eprint_verbatim(&format!(
            "\n{}",
            render_qr_code(&peer.wireguard_config_text)
                .unwrap_or_else(|| "The configuration is too long for a QR code.\n".to_owned())
        ));
    }
    Ok(exit)
}

/// Returns the new peer, and the policy text with the peer added. `listed_prefixes` holds the prefixes of address
/// lists and blocks.
fn generate_peer_and_updated_policy(
    policy: &str,
    file: &PolicyFile,
    listed_prefixes: &[IpNet],
    args: &AddPeerArgs,
    endpoint: &WireGuardEndpoint,
    keys: &PeerKeys,
) -> Result<(NewPeer, String), CommandFailure> {
    let settings: &WireGuardSettings = require_wireguard(file)?;
    let addresses: Vec<IpAddr> =
        peer_address::allocate_addresses(settings, &[&file.referenced_prefixes(), listed_prefixes].concat())?;
    if addresses.is_empty() && args.network.is_empty() {
        return Err(CommandFailure::usage_error(
            "[wireguard] has no `pool` to allocate an address from\n  help: add `pool = \
             [\"10.98.0.0/16\"]` to that section",
        ));
    }
    let own_prefixes: Vec<IpNet> = addresses.iter().map(|address| IpNet::from(*address)).collect();
    let public_key: String = keys.public.to_string();
    let preshared_key: Option<String> = keys.preshared.as_ref().map(SecretKey::reveal_base64);
    let allowed: Vec<String> =
        own_prefixes.iter().chain(&args.network).map(|prefix| format!("\"{prefix}\"")).collect();
    let table = format!(
        "\n[[wireguard.peer]]\nname = {}\npublic_key = \"{public_key}\"\n{}allowed = [{}]\n{}",
        quote(&args.name),
        preshared_key.as_ref().map_or(String::new(), |key| format!("preshared_key = \"{key}\"\n")),
        allowed.join(", "),
        args.zone.as_deref().map_or(String::new(), |zone| format!("zone = {}\n", quote(zone))),
    );
    let text: String = append_tables(policy, &table);
    parse_policy(&text, "the peer was not added, because it would make the policy invalid")?;
    let default_routes = ["0.0.0.0/0", "::/0"].map(str::to_owned).to_vec();
    let routes = [&args.route, &settings.routes].into_iter().find(|routes| !routes.is_empty());
    // A peer with networks behind it is a site router, which keeps its own DNS resolver.
    let dns = if args.network.is_empty() { &settings.dns_servers[..] } else { &[] };
    let file = [
        "[Interface]\n".to_owned(),
        keys.private.as_ref().map_or(PRIVATE_KEY_PLACEHOLDER.to_owned(), |key| {
            format_config_line("PrivateKey", &[key.reveal_base64()])
        }),
        format_config_line("Address", &own_prefixes),
        format_config_line("DNS", dns),
        format_config_line("MTU", &[settings.mtu]),
        "\n[Peer]\n".to_owned(),
        format_config_line("PublicKey", &[settings.public_key]),
        format_config_line("PresharedKey", preshared_key.as_slice()),
        format_config_line("Endpoint", &[endpoint]),
        routes.map_or_else(
            || format_config_line("AllowedIPs", &default_routes),
            |routes| format_config_line("AllowedIPs", routes),
        ),
        format_config_line("PersistentKeepalive", &[PERSISTENT_KEEPALIVE_S]),
    ];
    Ok((
        NewPeer {
            name: args.name.clone(),
            public_key,
            addresses,
            policy_toml_table: table,
            wireguard_config_text: file.concat(),
            policy_revision: None,
            unanswered_nodes: Vec::new(),
        },
        text,
    ))
}

/// Formats a `key = a, b` line, or returns an empty string if there are no values.
fn format_config_line(key: &str, values: &[impl ToString]) -> String {
    let values: Vec<String> = values.iter().map(ToString::to_string).collect();
    if values.is_empty() { String::new() } else { format!("{key} = {}\n", values.join(", ")) }
}

/// Renders `text` as a QR code for a terminal. Returns `None` if the text is too long.
fn render_qr_code(text: &str) -> Option<String> {
    let code = QrCode::with_error_correction_level(text, EcLevel::L).ok()?;
    let [colours, reset] = QR_ANSI_COLOUR_AND_RESET;
    Some(code.render::<Dense1x2>().build().lines().map(|line| format!("{colours}{line}{reset}\n")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = r#"[[zone]]
name = "tunnel"
[[group]]
id = 1
addresses = { inside = ["10.0.2.1", "fd00:2::1"], outside = ["2001:db8::1", "203.0.113.1"] }
[wireguard]
group = 1
inside = "inside"
public_key = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE="
pool = ["10.98.0.0/30", "fd98::/64"]
dns = "10.0.2.53""#;

    fn add_test_peer(policy: &str, name: &str, key_byte: u8) -> Result<(NewPeer, String), String> {
        let private = SecretKey([key_byte; 32]);
        let keys = PeerKeys {
            public: public_key(&private),
            private: Some(private),
            preshared: Some(SecretKey([9; 32])),
        };
        add_peer_with_keys(policy, name, &keys)
    }

    fn add_peer_with_keys(policy: &str, name: &str, keys: &PeerKeys) -> Result<(NewPeer, String), String> {
        let args = AddPeerArgs {
            name: name.into(),
            apply: false,
            public_key: None,
            network: vec![],
            route: vec![],
            zone: None,
            qr: false,
        };
        let file = parse_policy(policy, "invalid").unwrap();
        let endpoint = peer_endpoint::choose_endpoint(&file, require_wireguard(&file).unwrap(), &[]).unwrap();
        generate_peer_and_updated_policy(policy, &file, &[], &args, &endpoint, keys)
            .map_err(|it| format!("{it:?}"))
    }

    /// Fails if two peers get the same address, an exhausted pool hands out its last address, or a private
    /// key ends up in the policy.
    #[test]
    fn peers_get_free_addresses_until_pool_exhausted() {
        let (ann, policy) = add_test_peer(POLICY, "ann", 16).unwrap();
        for part in
            ["Address = 10.98.0.1/32, fd98::1/128\n", "Endpoint = 203.0.113.1:51820\n", "DNS = 10.0.2.53\n"]
        {
            assert!(ann.wireguard_config_text.contains(part), "{}", ann.wireguard_config_text);
        }
        assert!(policy.contains(&ann.public_key) && !policy.contains(&SecretKey([16; 32]).reveal_base64()));
        assert!(add_test_peer(&policy, "ann", 32).err().unwrap().contains("is already defined"));
        assert!(add_test_peer(&policy, "a\"\nb", 32).err().unwrap().contains("is not a valid name"));
        let (bob, policy) = add_test_peer(&policy, "bob", 32).unwrap();
        assert!(
            bob.wireguard_config_text.contains("Address = 10.98.0.2/32, fd98::2/128\n"),
            "{}",
            bob.wireguard_config_text
        );
        assert!(add_test_peer(&policy, "cy", 48).err().unwrap().contains("10.98.0.0/30 has no free address"));
    }

    /// Fails if the given key is replaced, or if the peer needs a secret that it does not have.
    #[test]
    fn existing_public_key_needs_no_secrets() {
        let keys = PeerKeys::new(Some(PublicKey([7; 32]))).unwrap();
        let (ann, policy) = add_peer_with_keys(POLICY, "ann", &keys).unwrap();
        assert!(policy.contains(&PublicKey([7; 32]).to_string()) && !policy.contains("preshared_key"));
        let config = ann.wireguard_config_text;
        assert!(!config.contains("PrivateKey =") && !config.contains("PresharedKey"), "{config}");
        assert!(add_peer_with_keys(&policy, "bob", &keys).err().unwrap().contains("is already used"));
    }

    /// A new peer must not inherit access that the policy still grants to the address of a removed peer.
    #[test]
    fn referenced_addresses_are_skipped() {
        let rule = |source: &str, destination: &str| {
            format!(
                "[[rule]]\nname = \"r\"\nfrom = \"any\"\nto = \"any\"\nsource = {source}\ndestination = {destination}\n\
                 application = \"any\"\naction = \"permit\"\n"
            )
        };
        let port_forward =
            "[[destination_nat]]\nname = \"n\"\ndestination = \"203.0.113.9\"\naddress = \"10.98.0.1\"\n";
        for (tables, expected) in [
            (rule("\"10.98.0.1\"", "\"any\""), "10.98.0.2/32, fd98::1/128"),
            (rule("\"any\"", "\"fd98::/120\"") + "enabled = false\n", "10.98.0.1/32, fd98::100/128"),
            (
                rule("[\"l\", \"10.98.0.1\"]", "\"any\"") + "[[address_list]]\nname = \"l\"\n",
                "10.98.0.2/32, fd98::1/128",
            ),
            (
                "[[address_set]]\nname = \"s\"\nprefixes = [\"10.98.0.0/31\"]\n".into(),
                "10.98.0.2/32, fd98::1/128",
            ),
            (
                "[[zone]]\nname = \"z\"\nservices = [{ service = \"ssh\", source = [\"fd98::1\"] }]\n".into(),
                "10.98.0.1/32, fd98::2/128",
            ),
            (port_forward.into(), "10.98.0.2/32, fd98::1/128"),
            // Prefixes that cover the entire pool apply to every peer, so nothing is skipped.
            (rule("[\"10.98.0.0/30\", \"fd00::/8\"]", "\"any\""), "10.98.0.1/32, fd98::1/128"),
        ] {
            let (peer, _) = add_test_peer(&format!("{POLICY}\n{tables}"), "ann", 16).unwrap();
            assert!(
                peer.wireguard_config_text.contains(&format!("Address = {expected}\n")),
                "{tables}{}",
                peer.wireguard_config_text
            );
        }
    }
}
