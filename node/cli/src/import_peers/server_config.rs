//! Parses the configuration file of a WireGuard server, in the format of wg(8) and wg-quick(8).
//!
//! Messages never quote the file's values, because a damaged line may contain a private key.

use super::names::name_from_comments;
use ipnet::IpNet;
use std::net::IpAddr;
use tidegate_gateway::wireguard::public_key;
use tidegate_rules::{PublicKey, SecretKey};

const HOOK_HELP: &str =
    "the command is not run; express its filtering and NAT as [[rule]] and [[source_nat]]";
/// The settings of `[Interface]` that are not imported, with advice on what replaces them.
const IGNORED_SETTINGS: [(&str, Option<&str>); 9] = [
    ("PreUp", Some(HOOK_HELP)),
    ("PostUp", Some(HOOK_HELP)),
    ("PreDown", None),
    ("PostDown", None),
    ("MTU", Some("set `mtu` in [wireguard]")),
    ("DNS", None),
    ("Table", None),
    ("FwMark", None),
    ("SaveConfig", None),
];

/// An error or a warning about the file.
#[derive(Debug)]
pub(super) struct Problem {
    /// The line number, starting at 1. `None` if the problem concerns the whole file.
    pub(super) line: Option<usize>,
    pub(super) message: String,
    pub(super) help: Option<String>,
}

impl Problem {
    pub(super) fn new(line: Option<usize>, message: impl Into<String>, help: impl Into<String>) -> Problem {
        Problem { line, message: message.into(), help: Some(help.into()) }
    }
}

/// A value and the number of its line.
pub(super) type Located<T> = (usize, T);

/// The settings of the old server.
#[derive(Default)]
pub(super) struct ServerConfig {
    /// The public key that belongs to `PrivateKey`.
    pub(super) public_key: Option<Located<PublicKey>>,
    pub(super) listen_port: Option<Located<u16>>,
    pub(super) addresses: Vec<Located<IpAddr>>,
    /// The line, name and advice for each setting that is not imported.
    pub(super) ignored: Vec<(usize, &'static str, Option<&'static str>)>,
    pub(super) peers: Vec<PeerSection>,
}

/// A `[Peer]` section.
#[derive(Default)]
pub(super) struct PeerSection {
    pub(super) line: usize,
    pub(super) name: Option<String>,
    pub(super) public_key: Option<Located<PublicKey>>,
    pub(super) preshared_key: Option<Located<SecretKey>>,
    pub(super) allowed_ips: Vec<Located<IpNet>>,
    pub(super) endpoint: Option<Located<String>>,
    pub(super) keepalive_s: Option<Located<u16>>,
}

#[derive(Clone, Copy)]
enum Section {
    None,
    Interface,
    Peer,
}

/// Parses the file, or returns all its syntax errors.
pub(super) fn parse(text: &str) -> Result<ServerConfig, Vec<Problem>> {
    let mut config: ServerConfig = ServerConfig::default();
    let mut errors: Vec<Problem> = Vec::new();
    let mut section: Section = Section::None;
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    for (index, full_line) in lines.iter().enumerate() {
        let line: usize = index + 1;
        let (content, comment): (&str, &str) = full_line.split_once('#').unwrap_or((full_line, ""));
        // Like `wg`, ignore all white space.
        let content: String = content.split_whitespace().collect();
        if content.eq_ignore_ascii_case("[Interface]") {
            section = Section::Interface;
        } else if content.eq_ignore_ascii_case("[Peer]") {
            section = Section::Peer;
            let name: Option<String> = find_name(&lines[..index], comment, &lines[line..]);
            config.peers.push(PeerSection { line, name, ..PeerSection::default() });
        } else if !content.is_empty() {
            errors.extend(config.parse_setting(section, line, &content).err());
        }
    }
    if errors.is_empty() { Ok(config) } else { Err(errors) }
}

/// Returns the name in the comment on a `[Peer]` line, or else in the comments directly below or above it.
fn find_name(lines_above: &[&str], comment: &str, lines_below: &[&str]) -> Option<String> {
    let below: usize = lines_below.iter().take_while(|line| line.starts_with('#')).count();
    let above: usize = lines_above.iter().rev().take_while(|line| line.starts_with('#')).count();
    name_from_comments(
        &[&[comment][..], &lines_below[..below], &lines_above[lines_above.len() - above..]].concat(),
    )
}

impl ServerConfig {
    fn parse_setting(&mut self, section: Section, line: usize, content: &str) -> Result<(), Problem> {
        let Some((key, value)) = content.split_once('=') else {
            return Err(Problem::new(
                Some(line),
                "this line is neither a setting nor a known section",
                "write `Key = value`, `[Interface]` or `[Peer]`",
            ));
        };
        let invalid = |expected: &str| {
            Problem::new(
                Some(line),
                format!("the value of `{key}` is not valid"),
                format!("write {expected}"),
            )
        };
        let invalid_key = |_| invalid("a key of 44 Base64 characters, ending in `=`");
        let prefixes = || {
            parse_prefixes(value)
                .ok_or_else(|| invalid("addresses or prefixes with commas between them, such as 10.8.0.2/32"))
        };
        match (section, key.to_ascii_lowercase().as_str(), self.peers.last_mut()) {
            (Section::Interface, "privatekey", _) => {
                let private: SecretKey = value.parse().map_err(invalid_key)?;
                self.public_key = Some((line, public_key(&private)));
            }
            (Section::Interface, "listenport", _) => {
                self.listen_port = Some((line, value.parse().map_err(|_| invalid("a UDP port number"))?));
            }
            (Section::Interface, "address", _) => {
                self.addresses.extend(prefixes()?.iter().map(|prefix| (line, prefix.addr())));
            }
            (Section::Peer, "publickey", Some(peer)) if peer.public_key.is_some() => {
                return Err(Problem::new(
                    Some(line),
                    "this peer already has a `PublicKey`",
                    "start each peer with a `[Peer]` line",
                ));
            }
            (Section::Peer, "publickey", Some(peer)) => {
                peer.public_key = Some((line, value.parse().map_err(invalid_key)?));
            }
            (Section::Peer, "presharedkey", Some(peer)) => {
                peer.preshared_key = Some((line, value.parse().map_err(invalid_key)?));
            }
            (Section::Peer, "allowedips", Some(peer)) => {
                peer.allowed_ips.extend(prefixes()?.iter().map(|prefix| (line, prefix.trunc())));
            }
            (Section::Peer, "endpoint", Some(peer)) => {
                if !value.contains(':') || value.contains('=') {
                    return Err(invalid("a host and a port, such as 192.0.2.7:51820"));
                }
                peer.endpoint = Some((line, value.to_owned()));
            }
            (Section::Peer, "persistentkeepalive", Some(peer)) => {
                let seconds: &str = if value.eq_ignore_ascii_case("off") { "0" } else { value };
                peer.keepalive_s =
                    Some((line, seconds.parse().map_err(|_| invalid("`off`, or 0 to 65535 seconds"))?));
            }
            _ => match (section, IGNORED_SETTINGS.iter().find(|(name, _)| name.eq_ignore_ascii_case(key))) {
                (Section::Interface, Some(&(name, help))) => self.ignored.push((line, name, help)),
                _ => return Err(unknown_setting(section, line)),
            },
        }
        Ok(())
    }
}

fn unknown_setting(section: Section, line: usize) -> Problem {
    let (place, help): (&str, &str) = match section {
        Section::None => ("outside a section", "start the file with `[Interface]`"),
        Section::Interface => {
            ("in [Interface]", "correct or delete the line; wg-quick(8) lists the settings")
        }
        Section::Peer => {
            ("in [Peer]", "use PublicKey, PresharedKey, AllowedIPs, Endpoint or PersistentKeepalive")
        }
    };
    Problem::new(Some(line), format!("WireGuard has no such setting {place}"), help)
}

/// Parses a comma-separated list of prefixes and addresses, and keeps their host bits.
fn parse_prefixes(list: &str) -> Option<Vec<IpNet>> {
    list.split(',')
        .filter(|text| !text.is_empty())
        .map(|text| text.parse::<IpNet>().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from)))
        .collect()
}
