//! Parses session filters. `list`, `summary`, `clear` and `watch` share one grammar (J10, J11), which
//! `docs/reference/cli.md#session-filters` describes.

use super::error::ApiError;
use super::units::{bytes, count, duration_ms};
use crate::node::Node;
use crate::parts::view::PROTOCOLS;
use ipnet::IpNet;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_api::SessionQuery;
use tidegate_dataplane::engine::{Bounds, Children, PortFilter, SessionFilter, Whose};
use tidegate_dataplane::names::{AppId, Names, RuleId, ZoneId};
use tidegate_dataplane::route::{PortId, TUNNEL_PORT};
use tidegate_dataplane::session::State;
use tidegate_policy::suggest::nearest;
use tidegate_rules::of_junos;

/// The names that a filter can refer to on this node.
pub(crate) struct Vocabulary {
    /// The names of zones, rules and applications.
    pub(crate) names: Arc<Names>,
    /// Indexed by `PortId`: the `[[port]]` name, and the Linux interface name if the interface is present.
    pub(crate) ports: Vec<(String, Option<String>)>,
    /// The ID and name of this node and of every other forwarding node.
    pub(crate) nodes: Vec<(u16, String)>,
}

/// Converts a query to the engines' filter. Unknown names are errors and are never ignored, because a dropped
/// criterion would make `clear` remove too many sessions.
pub(super) fn filter(query: &SessionQuery, known: &Vocabulary) -> Result<SessionFilter, ApiError> {
    // Destructure every field, so that a new one cannot be overlooked. `limit` and `sort` apply only to
    // listings.
    let SessionQuery {
        id,
        protocol: protocol_,
        source_prefix,
        destination_prefix,
        source_port,
        destination_port,
        interface: interface_,
        zone: zone_,
        policy,
        application: application_,
        family: family_,
        state: state_,
        owner,
        node,
        tunnel,
        resource_manager,
        min_duration,
        max_duration,
        min_remaining,
        max_remaining,
        min_packets,
        max_packets,
        min_bytes,
        max_bytes,
        limit: _,
        sort: _,
        local: _,
        view: _,
    } = query;
    for (flag, text) in [("owner", owner), ("node", node)] {
        if let Some(text) = text {
            known.node(flag, text)?;
        }
    }
    let names = &*known.names;
    Ok(SessionFilter {
        id: given(id, |t| t.trim().parse().map_err(|e| ApiError::usage(format!("--id: {e}"))))?,
        protocol: given(protocol_, protocol)?,
        v4: given(family_, family)?,
        source: given(source_prefix, |p| prefix("source-prefix", p))?,
        destination: given(destination_prefix, |p| prefix("destination-prefix", p))?,
        source_port: given(source_port, |p| ports("source-port", p))?,
        destination_port: given(destination_port, |p| ports("destination-port", p))?,
        zone: given(zone_, |z| zone(z, names))?,
        state: given(state_, state)?,
        port: port(interface_, *tunnel, known)?,
        rules: given(policy, |p| rules(p, names))?,
        applications: given(application_, |a| application(a, names))?,
        duration_ms: bounds("duration", min_duration, max_duration, duration_ms)?,
        remaining_ms: bounds("remaining", min_remaining, max_remaining, duration_ms)?,
        packets: bounds("packets", min_packets, max_packets, count)?,
        bytes: bounds("bytes", min_bytes, max_bytes, bytes)?,
        children: if *resource_manager { Children::Only } else { Children::Included },
        whose: Whose::Anybodys,
    })
}

/// Like `filter`, but rejects `limit` and `sort`, for commands that act on all matching sessions.
pub(super) fn unordered(query: &SessionQuery, known: &Vocabulary) -> Result<SessionFilter, ApiError> {
    if query.limit.is_some() || query.sort.is_some() {
        return Err(ApiError::usage("`--limit` and `--sort` apply only to `session list`"));
    }
    filter(query, known)
}

fn given<T>(
    text: &Option<String>,
    read: impl FnOnce(&str) -> Result<T, ApiError>,
) -> Result<Option<T>, ApiError> {
    text.as_deref().map(read).transpose()
}

/// Resolves `--interface` or `--tunnel` to the interface that a session must use. All tunnels share one ID.
fn port(interface: &Option<String>, tunnel: bool, known: &Vocabulary) -> Result<Option<PortId>, ApiError> {
    match (interface, tunnel) {
        (Some(_), true) => Err(ApiError::usage(
            "`--tunnel` and `--interface` cannot be combined\n  \
             help: use only one of the two options",
        )),
        (None, true) => Ok(Some(TUNNEL_PORT)),
        (interface, false) => given(interface, |i| known.interface(i)),
    }
}

impl Vocabulary {
    /// Takes a snapshot of the node's current names.
    pub(super) fn of(node: &Node) -> Vocabulary {
        let update = node.core.mirror.updates().borrow().clone();
        let interface = |i: usize| update.derived.ports.get(i)?.link.as_ref().map(|l| l.name.clone());
        let ports = node.core.config.ports.iter().enumerate().map(|(i, p)| (p.name.clone(), interface(i)));
        Vocabulary {
            names: node.core.policy.names(),
            ports: ports.collect(),
            nodes: node.core.nodes_with_sessions(),
        }
    }

    /// Resolves a node name or ID. `flag` is the option to name in the error message.
    pub(super) fn node(&self, flag: &str, text: &str) -> Result<u16, ApiError> {
        let number = text.parse::<u16>().ok();
        let is_it = |(id, name): &&(u16, String)| name == text || Some(*id) == number;
        if let Some((id, _)) = self.nodes.iter().find(is_it) {
            return Ok(*id);
        }
        let known: Vec<String> =
            self.nodes.iter().map(|(id, name)| format!("{name} (number {id})")).collect();
        let help = match nearest(text, self.nodes.iter().map(|(_, name)| name.as_str())) {
            Some(name) => format!("did you mean {name}?"),
            None => format!("use one of: {}", known.join(", ")),
        };
        Err(ApiError::usage(format!("--{flag} {text}: no such node\n  help: {help}")))
    }

    /// Resolves a `[[port]]` name or a Linux interface name.
    pub(super) fn interface(&self, text: &str) -> Result<PortId, ApiError> {
        let by_name = self.ports.iter().position(|(name, _)| name == text);
        let by_interface = || self.ports.iter().position(|(_, ifname)| ifname.as_deref() == Some(text));
        if let Some(i) = by_name.or_else(by_interface) {
            return Ok(PortId(i as u8));
        }
        let names = self.ports.iter().flat_map(|(name, interface)| {
            let other = interface.as_deref().filter(|interface| interface != name);
            std::iter::once(name.as_str()).chain(other)
        });
        let all: Vec<&str> = names.collect();
        Err(unknown("interface", "interface", text, &all))
    }
}

/// Builds the error for an unknown name. It suggests the closest known name, or lists all of them.
fn unknown(flag: &str, what: &str, text: &str, known: &[&str]) -> ApiError {
    let help = match nearest(text, known.iter().copied()) {
        Some(word) => format!("did you mean {word}?"),
        None => format!("use one of: {}", known.join(", ")),
    };
    ApiError::usage(format!("--{flag} {text}: no such {what}\n  help: {help}"))
}

fn bounds(
    what: &str,
    min: &Option<String>,
    max: &Option<String>,
    read: impl Fn(&str, &str) -> Result<u64, ApiError>,
) -> Result<Bounds, ApiError> {
    let min = given(min, |t| read(&format!("min-{what}"), t))?;
    let max = given(max, |t| read(&format!("max-{what}"), t))?;
    match (min, max) {
        (Some(low), Some(high)) if low > high => Err(ApiError::usage(format!(
            "`--min-{what}` is greater than `--max-{what}`, so no session can match"
        ))),
        _ => Ok(Bounds { min, max }),
    }
}

fn state(text: &str) -> Result<State, ApiError> {
    let plain = text.to_ascii_lowercase().replace('-', "_");
    let all = State::ALL.map(State::name);
    match State::ALL.into_iter().find(|s| s.name() == plain) {
        Some(state) => Ok(state),
        None => Err(unknown("state", "state", text, &all)),
    }
}

pub(super) fn protocol(text: &str) -> Result<u8, ApiError> {
    let lower = text.to_ascii_lowercase();
    if let Some((_, number)) = PROTOCOLS.iter().find(|(name, _)| *name == lower) {
        return Ok(*number);
    }
    lower.parse().map_err(|_| {
        let names: Vec<&str> = PROTOCOLS.iter().map(|(n, _)| *n).chain(["a number from 0 to 255"]).collect();
        unknown("protocol", "protocol", text, &names)
    })
}

/// Parses a prefix, or an address as a host prefix. Host bits are ignored, as in the vendors' CLIs, and the
/// CLI warns about them.
fn prefix(flag: &str, text: &str) -> Result<IpNet, ApiError> {
    let parsed = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    parsed.map(|net| net.trunc()).map_err(|_| {
        ApiError::usage(format!(
            "--{flag} {text}: invalid prefix\n  \
             help: give a prefix or an address, such as 10.1.0.0/24, 10.1.0.7 or 2001:db8::/32"
        ))
    })
}

fn ports(flag: &str, text: &str) -> Result<PortFilter, ApiError> {
    let parse = |s: &str| s.trim().parse::<u16>().ok();
    let range = match text.split_once('-') {
        Some((first, last)) => parse(first).zip(parse(last)),
        None => parse(text).map(|p| (p, p)),
    };
    match range {
        Some((first, last)) if first <= last => Ok(PortFilter { first, last }),
        _ => Err(ApiError::usage(format!(
            "--{flag} {text}: invalid port\n  \
             help: give a number from 0 to 65535, or a range such as 8000-8099"
        ))),
    }
}

fn zone(text: &str, names: &Names) -> Result<ZoneId, ApiError> {
    names.find_zone(text).ok_or_else(|| {
        let known: Vec<&str> =
            (0..u16::MAX).map(|n| names.zone_name(ZoneId(n))).take_while(|n| *n != "?").collect();
        unknown("zone", "zone", text, &known)
    })
}

fn family(text: &str) -> Result<bool, ApiError> {
    match text {
        "ipv4" => Ok(true),
        "ipv6" => Ok(false),
        _ => {
            Err(ApiError::usage(format!("--family {text}: no such address family\n  help: use ipv4 or ipv6")))
        }
    }
}

fn application(text: &str, names: &Names) -> Result<Vec<AppId>, ApiError> {
    // ID 0 means no application.
    let all =
        || (1..u16::MAX).map(|n| (AppId(n), names.application_name(AppId(n)))).take_while(|(_, n)| *n != "?");
    let find = |wanted: &str| all().find(|(_, name)| *name == wanted);
    match find(text).or_else(|| find(of_junos(text)?)) {
        Some((id, _)) => Ok(vec![id]),
        None => Err(unknown("application", "application", text, &all().map(|(_, n)| n).collect::<Vec<_>>())),
    }
}

/// Returns all rules that match `from/to/name`, or a bare `name` in any zone pair. Rules of earlier revisions
/// are included, because their sessions may still exist.
fn rules(text: &str, names: &Names) -> Result<Vec<RuleId>, ApiError> {
    let all =
        || (0..u32::MAX).map(|n| (RuleId(n), names.rule_name(RuleId(n)))).take_while(|(_, n)| *n != "?");
    let short = |name: &str| name.rsplit('/').next().map(str::to_owned).unwrap_or_default();
    let found: Vec<RuleId> =
        all().filter(|(_, name)| *name == text || short(name) == text).map(|(id, _)| id).collect();
    if found.is_empty() {
        let known: Vec<String> = all().map(|(_, n)| n.to_owned()).collect();
        let shorts: Vec<String> = known.iter().map(|n| short(n)).collect();
        let help = match nearest(text, known.iter().chain(&shorts).map(String::as_str)) {
            Some(r) => format!("did you mean {r}?"),
            None => "see `tidegate policy show`".to_owned(),
        };
        return Err(ApiError::usage(format!("--policy {text}: no such rule\n  help: {help}")));
    }
    Ok(found)
}

#[cfg(test)]
#[path = "query_tests.rs"]
mod tests;
