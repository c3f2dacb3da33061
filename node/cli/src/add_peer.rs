//! `gateway add-peer`: generates the keys, addresses, policy table and configuration file for a new WireGuard
//! peer.

use super::make_key::generate_key;
use super::output::{print, print_json};
use super::{AddPeerArgs, OutputFormat, peer_address};
use ipnet::IpNet;
use qrcode::render::unicode::Dense1x2;
use qrcode::{EcLevel, QrCode};
use serde::Serialize;
use std::io::{self, IsTerminal};
use std::net::{IpAddr, SocketAddr};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::{CommandFailure, CommandResult, Exit};
use tidegate_api::{
    ApplyRequest, PolicyChangeResponse, PolicyHistory, PolicyText, PolicyTextQuery, UnansweredNode, request,
};
use tidegate_config::policy::check_committed_policy;
use tidegate_gateway::wireguard::public_key;
use tidegate_policy::diagnostic::Severity;
use tidegate_rules::{PolicyFile, SecretKey, WireGuardEndpoint, WireGuardSettings};

/// The peer's `PersistentKeepalive`, in seconds. It keeps the peer's NAT mapping open, so that a new active
/// node can initiate a handshake with the peer.
const PERSISTENT_KEEPALIVE_S: u32 = 25;
/// ANSI sequences that select black on white and then reset. Scanners cannot read an inverted QR code, so the
/// terminal's colours must not apply.
const QR_ANSI_COLOUR_AND_RESET: [&str; 2] = ["\x1b[38;5;16;48;5;231m", "\x1b[0m"];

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
    let active_policy: PolicyText =
        client.query(request::PolicyText, &PolicyTextQuery { revision: None }).await?;
    let listed_prefixes: Vec<IpNet> = peer_address::fetch_blocked_and_listed_prefixes(client).await?;
    let (mut peer, text) = generate_peer_and_updated_policy(
        &active_policy.text,
        &listed_prefixes,
        &args,
        [generate_key()?, generate_key()?],
    )?;
    let mut exit = Exit::Ok;
    if args.apply {
        require_confirmed_revision(client, active_policy.revision).await?;
        let (file, base) = (format!("gateway add-peer {}", args.name), Some(active_policy.revision));
        let request = ApplyRequest {
            file,
            text,
            expected_active_revision: base,
            dry_run: false,
            confirm_within_ms: None,
            allow_lockout: yes,
        };
        let applied: PolicyChangeResponse = client.query(request::ApplyPolicy, &request).await?;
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
        print(&peer.wireguard_config_text)?;
    }
    if args.qr || (output != OutputFormat::Json && io::stderr().is_terminal()) {
        eprint!(
            "\n{}",
            render_qr_code(&peer.wireguard_config_text)
                .unwrap_or_else(|| "The configuration is too long for a QR code.\n".to_owned())
        );
    }
    Ok(exit)
}

/// Fails if `revision` awaits confirmation, because applying its text with a peer added would make it
/// permanent. The check is not racy: a confirmed revision stays confirmed, and the apply uses `revision` as
/// its base.
async fn require_confirmed_revision(client: &ControlClient, revision: u32) -> Result<(), CommandFailure> {
    let history: PolicyHistory = client.get(request::PolicyHistory).await?;
    if history.revisions.iter().any(|it| it.revision == revision && it.confirmation_state == "pending") {
        let message: String = format!(
            "cannot add the peer while policy revision {revision} is awaiting confirmation. Adding the \
             peer would make that revision permanent. Nothing was changed\n  help: run `tidegate policy \
             confirm` or wait for the automatic rollback, then add the peer"
        );
        return Err(CommandFailure::new(Exit::Refused, message));
    }
    Ok(())
}

/// Returns the new peer, and the policy text with the peer added. `listed_prefixes` holds the prefixes of address
/// lists and blocks.
fn generate_peer_and_updated_policy(
    policy: &str,
    listed_prefixes: &[IpNet],
    args: &AddPeerArgs,
    [private, preshared]: [SecretKey; 2],
) -> Result<(NewPeer, String), CommandFailure> {
    let file = parse_policy(
        policy,
        "no peer was added, because this command cannot read the active policy. The command and the daemon \
         may be different releases. The policy error is",
    )?;
    let settings = file.wireguard.as_deref().ok_or_else(|| {
        CommandFailure::usage_error(
            "the policy has no [wireguard] section\n  help: see docs/operating/wireguard.md for the setup",
        )
    })?;
    let addresses: Vec<IpAddr> =
        peer_address::allocate_addresses(settings, &[&file.referenced_prefixes(), listed_prefixes].concat())?;
    if addresses.is_empty() && args.network.is_empty() {
        return Err(CommandFailure::usage_error(
            "[wireguard] has no `pool` to allocate an address from\n  help: add `pool = \
             [\"10.98.0.0/16\"]` to that section",
        ));
    }
    let own_prefixes: Vec<IpNet> = addresses.iter().map(|address| IpNet::from(*address)).collect();
    let (public_key, quote) =
        (public_key(&private).to_string(), |text: &str| serde_json::Value::from(text).to_string());
    let allowed: Vec<String> =
        own_prefixes.iter().chain(&args.network).map(|prefix| format!("\"{prefix}\"")).collect();
    let table = format!(
        "\n[[wireguard.peer]]\nname = {}\npublic_key = \"{public_key}\"\npreshared_key = \"{}\"\nallowed = [{}]\n{}",
        quote(&args.name),
        preshared.reveal_base64(),
        allowed.join(", "),
        args.zone.as_deref().map_or(String::new(), |zone| format!("zone = {}\n", quote(zone))),
    );
    let text = format!("{policy}{}{table}", if policy.ends_with('\n') { "" } else { "\n" });
    parse_policy(&text, "the peer was not added, because it would make the policy invalid")?;
    let default_routes = ["0.0.0.0/0", "::/0"].map(str::to_owned).to_vec();
    let routes = [&args.route, &settings.routes].into_iter().find(|routes| !routes.is_empty());
    // A peer with networks behind it is a site router, which keeps its own DNS resolver.
    let dns = if args.network.is_empty() { &settings.dns_servers[..] } else { &[] };
    let file = [
        "[Interface]\n".to_owned(),
        format_config_line("PrivateKey", &[private.reveal_base64()]),
        format_config_line("Address", &own_prefixes),
        format_config_line("DNS", dns),
        format_config_line("MTU", &[settings.mtu]),
        "\n[Peer]\n".to_owned(),
        format_config_line("PublicKey", &[settings.public_key]),
        format_config_line("PresharedKey", &[preshared.reveal_base64()]),
        format_config_line("Endpoint", &[gateway_endpoint(&file, settings)?]),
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

/// Parses and validates a policy. An error message starts with `error_prefix` and has no line number, because
/// `text` is not a file that the operator could open.
fn parse_policy(text: &str, error_prefix: &str) -> Result<PolicyFile, CommandFailure> {
    let (diagnostics, file) = check_committed_policy("the policy", text);
    let first_error = diagnostics.iter().find(|it| it.severity == Severity::Error);
    let help = first_error
        .and_then(|it| it.suggestion.as_ref())
        .map_or(String::new(), |help| format!("\n  help: {help}"));
    file.ok_or_else(|| {
        CommandFailure::usage_error(format!(
            "{error_prefix}: {}{help}",
            first_error.map_or("", |it| &it.message)
        ))
    })
}

/// Formats a `key = a, b` line, or returns an empty string if there are no values.
fn format_config_line(key: &str, values: &[impl ToString]) -> String {
    let values: Vec<String> = values.iter().map(ToString::to_string).collect();
    if values.is_empty() { String::new() } else { format!("{key} = {}\n", values.join(", ")) }
}

/// Returns the endpoint that peers connect to: the configured `endpoint`, or else a virtual address of the
/// group. Prefers an address that is not on the `inside` interface, and then IPv4, which every network
/// supports.
fn gateway_endpoint(
    file: &PolicyFile,
    settings: &WireGuardSettings,
) -> Result<WireGuardEndpoint, CommandFailure> {
    let group_addresses = file
        .groups
        .iter()
        .filter(|group| group.id == settings.redundancy_group)
        .flat_map(|group| &group.virtual_addresses);
    let usable =
        group_addresses.filter(|(_, ip)| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()));
    let virtual_endpoint = usable.min_by_key(|(port, ip)| (*port == settings.inside_interface, ip.is_ipv6()));
    let virtual_endpoint =
        virtual_endpoint.map(|(_, ip)| WireGuardEndpoint::Address(SocketAddr::new(*ip, settings.port)));
    settings.endpoint.clone().or(virtual_endpoint).ok_or_else(|| {
        CommandFailure::usage_error(
            "WireGuard peers have no address to connect to: `endpoint` is not set in [wireguard], and the \
             redundancy group has no virtual address to use instead (IPv6 link-local addresses do not \
             count)\n  help: set `endpoint` in [wireguard]",
        )
    })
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
        let args = AddPeerArgs {
            name: name.into(),
            apply: false,
            network: vec![],
            route: vec![],
            zone: None,
            qr: false,
        };
        generate_peer_and_updated_policy(policy, &[], &args, [SecretKey([key_byte; 32]), SecretKey([9; 32])])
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
