//! Converts a WireGuard server's configuration to policy tables, and validates the resulting policy.

use super::names::{TakenNames, sanitize};
use super::server_config::{Located, PeerSection, Problem, ServerConfig};
use crate::peer_change::{append_tables, quote};
use ipnet::IpNet;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidegate_config::policy::check_committed_policy;
use tidegate_policy::diagnostic::{Diagnostic, Severity};
use tidegate_rules::{OLD_SERVER_ADDRESS_SET, PolicyFile, PublicKey, WireGuardPeer, WireGuardSettings};

/// The result of a successful conversion.
#[derive(Debug, Default)]
pub(super) struct Conversion {
    /// The new tables. Empty if the policy already has everything.
    pub(super) tables: String,
    /// The policy with the new tables.
    pub(super) policy: String,
    pub(super) new_peers: Vec<String>,
    pub(super) existing_peers: Vec<String>,
    pub(super) warnings: Vec<Problem>,
}

/// Returns the tables to add to `policy`, or all errors. `file` and `settings` are parsed from `policy`.
pub(super) fn convert(
    config: &ServerConfig,
    policy: &str,
    file: &PolicyFile,
    settings: &WireGuardSettings,
    zone: Option<&str>,
) -> Result<Conversion, Vec<Problem>> {
    let mut conversion: Conversion =
        Conversion { warnings: interface_warnings(config, settings), ..Conversion::default() };
    let mut errors: Vec<Problem> = Vec::new();
    if let Some((line, key)) = config.public_key.filter(|(_, key)| *key != settings.public_key) {
        errors.push(Problem::new(
            Some(line),
            "`PrivateKey` is not the gateway's key, so the peers could not connect with their current files",
            format!(
                "install that private key as `wireguard_key` on every node, and set public_key = \"{key}\" in \
                 [wireguard]. To give the peers a new server key instead, delete this line"
            ),
        ));
    }
    // Each line of the new tables is paired with the line of the server's file that it came from.
    let mut lines: Vec<Located<String>> = reservation_table(config, file);
    let mut names = TakenNames::new(settings.peers.iter().map(|peer| &*peer.name));
    let existing: BTreeMap<PublicKey, &WireGuardPeer> =
        settings.peers.iter().map(|peer| (peer.public_key, &**peer)).collect();
    for peer in &config.peers {
        let allowed: Vec<Located<IpNet>> = without_nested(&peer.allowed_ips);
        let (Some(key), Some((_, first_prefix))) = (peer.public_key, allowed.first()) else {
            let missing: &str = if peer.public_key.is_none() { "PublicKey" } else { "AllowedIPs" };
            errors.push(Problem::new(
                Some(peer.line),
                format!("this peer has no `{missing}`"),
                "add the setting, or delete the peer",
            ));
            continue;
        };
        if let Some(known) = existing.get(&key.1) {
            conversion.existing_peers.push(known.name.to_string());
            if allowed.iter().any(|(_, prefix)| !known.allowed_ips.contains(prefix)) {
                conversion.warnings.push(Problem::new(
                    Some(peer.line),
                    format!(
                        "this peer is skipped: the policy has its key as `{}`, with other addresses",
                        known.name
                    ),
                    "to replace that peer, run `tidegate gateway remove-peer` and import the file again",
                ));
            }
            continue;
        }
        let name: Option<String> =
            peer.name.clone().or_else(|| sanitize(&format!("peer-{}", first_prefix.addr())));
        let name: String = names.claim(&name.unwrap_or_default());
        lines.extend(peer_table(peer, &name, key, &allowed, zone));
        conversion.new_peers.push(name);
    }
    conversion.tables = lines.iter().flat_map(|(_, text)| [text.as_str(), "\n"]).collect();
    conversion.policy = append_tables(policy, &conversion.tables);
    errors.extend(policy_errors(&conversion.policy, &lines));
    errors.sort_by_key(|error| error.line);
    if errors.is_empty() { Ok(conversion) } else { Err(errors) }
}

fn interface_warnings(config: &ServerConfig, settings: &WireGuardSettings) -> Vec<Problem> {
    let mut warnings: Vec<Problem> = Vec::new();
    if config.public_key.is_none() {
        warnings.push(Problem::new(
            None,
            "the file has no `PrivateKey`, so the gateway's key was not checked",
            format!("check that the peers' files have PublicKey = {}", settings.public_key),
        ));
    }
    if config.addresses.is_empty() {
        warnings.push(Problem::new(
            None,
            "the file has no `Address`, so `add-peer` may assign the old server's tunnel address",
            "add `Address` to [Interface], and import the file again",
        ));
    }
    if let Some((line, port)) = config.listen_port.filter(|(_, port)| *port != settings.port) {
        warnings.push(Problem::new(
            Some(line),
            format!(
                "the peers connect to UDP port {port}, but the gateway listens on port {}",
                settings.port
            ),
            format!("set port = {port} in [wireguard]"),
        ));
    }
    warnings.extend(config.ignored.iter().map(|(line, name, help)| Problem {
        line: Some(*line),
        message: format!("`{name}` is ignored"),
        help: help.map(str::to_owned),
    }));
    warnings
}

/// Returns an address set with the server's own addresses, unless an earlier import has reserved them.
/// `add-peer` skips the addresses in address sets.
fn reservation_table(config: &ServerConfig, file: &PolicyFile) -> Vec<Located<String>> {
    let reserved: Vec<IpNet> = file
        .address_sets
        .iter()
        .filter(|set| set.name.starts_with(OLD_SERVER_ADDRESS_SET))
        .flat_map(|set| set.prefixes.iter().copied())
        .collect();
    let addresses: Vec<Located<IpNet>> = config
        .addresses
        .iter()
        .map(|(line, address)| (*line, IpNet::from(*address)))
        .filter(|(_, prefix)| !reserved.contains(prefix))
        .collect();
    let Some(&(line, _)) = addresses.first() else { return Vec::new() };
    let mut names = TakenNames::new(file.address_sets.iter().map(|set| &*set.name));
    let mut lines: Vec<Located<String>> = vec![
        (line, String::new()),
        (line, "[[address_set]]".to_owned()),
        (line, format!("name = \"{}\"", names.claim(OLD_SERVER_ADDRESS_SET))),
        (line, "description = \"Reserved, so that add-peer does not assign these addresses\"".to_owned()),
    ];
    lines.extend(prefix_list("prefixes", line, &addresses));
    lines
}

fn peer_table(
    peer: &PeerSection,
    name: &str,
    (key_line, key): Located<PublicKey>,
    allowed: &[Located<IpNet>],
    zone: Option<&str>,
) -> Vec<Located<String>> {
    let mut lines: Vec<Located<String>> = vec![
        (peer.line, String::new()),
        (peer.line, "[[wireguard.peer]]".to_owned()),
        (peer.line, format!("name = \"{name}\"")),
        (key_line, format!("public_key = \"{key}\"")),
    ];
    lines.extend(
        peer.preshared_key
            .iter()
            .map(|(line, key)| (*line, format!("preshared_key = \"{}\"", key.reveal_base64()))),
    );
    lines.extend(prefix_list("allowed", peer.line, allowed));
    lines.extend(peer.endpoint.iter().map(|(line, text)| (*line, format!("endpoint = {}", quote(text)))));
    lines.extend(
        peer.keepalive_s
            .filter(|(_, seconds)| *seconds > 0)
            .map(|(line, seconds)| (line, format!("keepalive = {seconds}"))),
    );
    lines.extend(zone.map(|zone| (peer.line, format!("zone = {}", quote(zone)))));
    lines
}

/// Formats a list of prefixes. Several prefixes get a line each, so that an error can be traced to its source.
fn prefix_list(key: &str, line: usize, prefixes: &[Located<IpNet>]) -> Vec<Located<String>> {
    if let [(line, prefix)] = prefixes {
        return vec![(*line, format!("{key} = [\"{prefix}\"]"))];
    }
    let mut lines: Vec<Located<String>> = vec![(line, format!("{key} = ["))];
    lines.extend(prefixes.iter().map(|(line, prefix)| (*line, format!("  \"{prefix}\","))));
    lines.push((line, "]".to_owned()));
    lines
}

/// Sorts one peer's prefixes, and drops those that another one covers. The policy rejects such overlaps.
fn without_nested(prefixes: &[Located<IpNet>]) -> Vec<Located<IpNet>> {
    let mut sorted: Vec<Located<IpNet>> = prefixes.to_vec();
    sorted.sort_by_key(|(_, prefix)| (prefix.network(), Reverse(prefix.broadcast())));
    sorted.dedup_by(|later, earlier| earlier.1.contains(&later.1));
    sorted
}

/// Validates `policy`, which ends with `new_lines`, and translates line numbers to those of the server's file.
fn policy_errors(policy: &str, new_lines: &[Located<String>]) -> Vec<Problem> {
    let first_new_line: usize = policy.lines().count() - new_lines.len() + 1;
    let source_line = |line: usize| Some(new_lines.get(line.checked_sub(first_new_line)?)?.0);
    let translate_reference = |message: &str| {
        let (start, line): (&str, &str) = message.rsplit_once(" on line ")?;
        Some(match source_line(line.parse().ok()?) {
            Some(source) => format!("{start} on line {source}"),
            None => format!("{start} on line {line} of the active policy"),
        })
    };
    let diagnostics: Vec<Diagnostic> = check_committed_policy("the policy", policy).0;
    diagnostics
        .into_iter()
        .filter(|it| it.severity == Severity::Error)
        .map(|it| Problem {
            line: source_line(it.line as usize),
            message: translate_reference(&it.message).unwrap_or(it.message),
            help: it.suggestion,
        })
        .collect()
}
