//! Parses session filters. `list`, `summary`, `clear` and `watch` share one grammar (J10, J11), which
//! `docs/reference/cli.md#session-filters` describes.

use super::units::{parse_bytes, parse_count, parse_duration_ms};
use crate::commands::error::ApiError;
use crate::core::display::PROTOCOL_NAMES;
use crate::node::Node;
use ipnet::IpNet;
use std::net::IpAddr;
use std::sync::Arc;
use tidegate_api::SessionQuery;
use tidegate_dataplane::engine::{
    ChildSessionFilter, InclusiveBounds, OwnerFilter, PortFilter, SessionFilter,
};
use tidegate_dataplane::names::{AppId, NameRegistry, RuleId, ZoneId};
use tidegate_dataplane::route::{PortId, TUNNEL_PORT};
use tidegate_dataplane::session::State;
use tidegate_policy::suggest::closest_name;
use tidegate_rules::from_junos_name;

/// The names that a filter can refer to on this node.
pub(crate) struct SessionFilterNames {
    /// The names of zones, rules and applications.
    pub(crate) policy_names: Arc<NameRegistry>,
    /// Indexed by `PortId`: the `[[port]]` name, and the Linux interface name if the interface is present.
    pub(crate) port_and_interface_names: Vec<(String, Option<String>)>,
    /// The ID and name of this node and of every other forwarding node.
    pub(crate) node_ids_and_names: Vec<(u16, String)>,
}

/// Converts a query to the engines' filter. Unknown names are errors and are never ignored, because a dropped
/// criterion would make `clear` remove too many sessions.
pub(crate) fn parse_filter(
    query: &SessionQuery,
    known: &SessionFilterNames,
) -> Result<SessionFilter, ApiError> {
    // Destructure every field, so that a new one cannot be overlooked. `limit` and `sort` apply only to
    // listings.
    let SessionQuery {
        id,
        protocol,
        source_prefix,
        destination_prefix,
        source_port,
        destination_port,
        interface,
        zone,
        policy,
        application,
        family,
        state,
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
        local_table_only: _,
        possible_owners: _,
    } = query;
    for (flag, text) in [("owner", owner), ("node", node)] {
        if let Some(text) = text {
            known.resolve_node(flag, text)?;
        }
    }
    let names = &*known.policy_names;
    Ok(SessionFilter {
        id: parse_optional(id, |t| t.trim().parse().map_err(|e| ApiError::usage(format!("--id: {e}"))))?,
        protocol: parse_optional(protocol, parse_protocol)?,
        is_v4: parse_optional(family, parse_family_is_ipv4)?,
        source: parse_optional(source_prefix, |p| parse_prefix("source-prefix", p))?,
        destination: parse_optional(destination_prefix, |p| parse_prefix("destination-prefix", p))?,
        source_port: parse_optional(source_port, |p| parse_port_range("source-port", p))?,
        destination_port: parse_optional(destination_port, |p| parse_port_range("destination-port", p))?,
        zone: parse_optional(zone, |z| resolve_zone(z, names))?,
        state: parse_optional(state, parse_state)?,
        port: resolve_interface_filter(interface, *tunnel, known)?,
        rules: parse_optional(policy, |p| resolve_rules(p, names))?,
        applications: parse_optional(application, |a| resolve_application(a, names))?,
        duration_ms: parse_bounds("duration", min_duration, max_duration, parse_duration_ms)?,
        remaining_ms: parse_bounds("remaining", min_remaining, max_remaining, parse_duration_ms)?,
        total_packets: parse_bounds("packets", min_packets, max_packets, parse_count)?,
        total_bytes: parse_bounds("bytes", min_bytes, max_bytes, parse_bytes)?,
        child_session_filter: if *resource_manager {
            ChildSessionFilter::Only
        } else {
            ChildSessionFilter::Included
        },
        session_owner_filter: OwnerFilter::Any,
    })
}

/// Like `parse_filter`, but rejects `limit` and `sort`, for commands that act on all matching sessions.
pub(crate) fn parse_filter_rejecting_sort_limit(
    query: &SessionQuery,
    known: &SessionFilterNames,
) -> Result<SessionFilter, ApiError> {
    if query.limit.is_some() || query.sort.is_some() {
        return Err(ApiError::usage("`--limit` and `--sort` apply only to `session list`"));
    }
    parse_filter(query, known)
}

fn parse_optional<T>(
    text: &Option<String>,
    parse: impl FnOnce(&str) -> Result<T, ApiError>,
) -> Result<Option<T>, ApiError> {
    text.as_deref().map(parse).transpose()
}

/// Resolves `--interface` or `--tunnel` to the interface that a session must use. All tunnels share one ID.
fn resolve_interface_filter(
    interface: &Option<String>,
    tunnel: bool,
    known: &SessionFilterNames,
) -> Result<Option<PortId>, ApiError> {
    match (interface, tunnel) {
        (Some(_), true) => Err(ApiError::usage(
            "`--tunnel` and `--interface` cannot be combined\n  \
             help: use only one of the two options",
        )),
        (None, true) => Ok(Some(TUNNEL_PORT)),
        (interface, false) => parse_optional(interface, |i| known.resolve_interface(i)),
    }
}

impl SessionFilterNames {
    /// Takes a snapshot of the node's current names.
    pub(crate) fn from_node(node: &Node) -> SessionFilterNames {
        let update = node.core.kernel_mirror.subscribe_updates().borrow().clone();
        let interface =
            |i: usize| update.forwarding_state.ports.get(i)?.link.as_ref().map(|l| l.name.clone());
        let ports = node.core.config.ports.iter().enumerate().map(|(i, p)| (p.name.clone(), interface(i)));
        SessionFilterNames {
            policy_names: node.core.policy.name_registry(),
            port_and_interface_names: ports.collect(),
            node_ids_and_names: node.core.forwarding_nodes(),
        }
    }

    /// Resolves a node name or ID. `flag` is the option to name in the error message.
    pub(crate) fn resolve_node(&self, flag: &str, text: &str) -> Result<u16, ApiError> {
        let number = text.parse::<u16>().ok();
        let is_match = |(id, name): &&(u16, String)| name == text || Some(*id) == number;
        if let Some((id, _)) = self.node_ids_and_names.iter().find(is_match) {
            return Ok(*id);
        }
        let known: Vec<String> =
            self.node_ids_and_names.iter().map(|(id, name)| format!("{name} (number {id})")).collect();
        let help = match closest_name(text, self.node_ids_and_names.iter().map(|(_, name)| name.as_str())) {
            Some(name) => format!("did you mean {name}?"),
            None => format!("use one of: {}", known.join(", ")),
        };
        Err(ApiError::usage(format!("--{flag} {text}: no such node\n  help: {help}")))
    }

    /// Resolves a `[[port]]` name or a Linux interface name.
    pub(crate) fn resolve_interface(&self, text: &str) -> Result<PortId, ApiError> {
        let by_name = self.port_and_interface_names.iter().position(|(name, _)| name == text);
        let by_interface =
            || self.port_and_interface_names.iter().position(|(_, ifname)| ifname.as_deref() == Some(text));
        if let Some(i) = by_name.or_else(by_interface) {
            return Ok(PortId(i as u8));
        }
        let names = self.port_and_interface_names.iter().flat_map(|(name, interface)| {
            let other = interface.as_deref().filter(|interface| interface != name);
            std::iter::once(name.as_str()).chain(other)
        });
        let all: Vec<&str> = names.collect();
        Err(unknown_name_error("interface", "interface", text, &all))
    }
}

/// Builds the error for an unknown name. It suggests the closest known name, or lists all of them.
fn unknown_name_error(flag: &str, kind: &str, text: &str, known: &[&str]) -> ApiError {
    let help = match closest_name(text, known.iter().copied()) {
        Some(suggestion) => format!("did you mean {suggestion}?"),
        None => format!("use one of: {}", known.join(", ")),
    };
    ApiError::usage(format!("--{flag} {text}: no such {kind}\n  help: {help}"))
}

fn parse_bounds(
    quantity: &str,
    min: &Option<String>,
    max: &Option<String>,
    parse: impl Fn(&str, &str) -> Result<u64, ApiError>,
) -> Result<InclusiveBounds, ApiError> {
    let min = parse_optional(min, |t| parse(&format!("min-{quantity}"), t))?;
    let max = parse_optional(max, |t| parse(&format!("max-{quantity}"), t))?;
    match (min, max) {
        (Some(low), Some(high)) if low > high => Err(ApiError::usage(format!(
            "`--min-{quantity}` is greater than `--max-{quantity}`, so no session can match"
        ))),
        _ => Ok(InclusiveBounds { min, max }),
    }
}

fn parse_state(text: &str) -> Result<State, ApiError> {
    let normalized = text.to_ascii_lowercase().replace('-', "_");
    let all = State::ALL.map(|it| it.into_str());
    match State::ALL.into_iter().find(|s| s.into_str() == normalized) {
        Some(state) => Ok(state),
        None => Err(unknown_name_error("state", "state", text, &all)),
    }
}

pub(crate) fn parse_protocol(text: &str) -> Result<u8, ApiError> {
    let lower = text.to_ascii_lowercase();
    if let Some((_, number)) = PROTOCOL_NAMES.iter().find(|(name, _)| *name == lower) {
        return Ok(*number);
    }
    lower.parse().map_err(|_| {
        let names: Vec<&str> =
            PROTOCOL_NAMES.iter().map(|(n, _)| *n).chain(["a number from 0 to 255"]).collect();
        unknown_name_error("protocol", "protocol", text, &names)
    })
}

/// Parses a prefix, or an address as a host prefix. Host bits are ignored, as in the vendors' CLIs, and the
/// CLI warns about them.
fn parse_prefix(flag: &str, text: &str) -> Result<IpNet, ApiError> {
    let parsed = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    parsed.map(|net| net.trunc()).map_err(|_| {
        ApiError::usage(format!(
            "--{flag} {text}: invalid prefix\n  \
             help: give a prefix or an address, such as 10.1.0.0/24, 10.1.0.7 or 2001:db8::/32"
        ))
    })
}

fn parse_port_range(flag: &str, text: &str) -> Result<PortFilter, ApiError> {
    let parse = |s: &str| s.trim().parse::<u16>().ok();
    let range = match text.split_once('-') {
        Some((first, last)) => parse(first).zip(parse(last)),
        None => parse(text).map(|p| (p, p)),
    };
    match range {
        Some((first_port, last_port)) if first_port <= last_port => Ok(PortFilter { first_port, last_port }),
        _ => Err(ApiError::usage(format!(
            "--{flag} {text}: invalid port\n  \
             help: give a number from 0 to 65535, or a range such as 8000-8099"
        ))),
    }
}

fn resolve_zone(text: &str, names: &NameRegistry) -> Result<ZoneId, ApiError> {
    names.find_zone(text).ok_or_else(|| {
        let known: Vec<&str> =
            (0..u16::MAX).map(|n| names.zone_name(ZoneId(n))).take_while(|n| *n != "?").collect();
        unknown_name_error("zone", "zone", text, &known)
    })
}

fn parse_family_is_ipv4(text: &str) -> Result<bool, ApiError> {
    match text {
        "ipv4" => Ok(true),
        "ipv6" => Ok(false),
        _ => {
            Err(ApiError::usage(format!("--family {text}: no such address family\n  help: use ipv4 or ipv6")))
        }
    }
}

fn resolve_application(text: &str, names: &NameRegistry) -> Result<Vec<AppId>, ApiError> {
    // ID 0 means no application.
    let all =
        || (1..u16::MAX).map(|n| (AppId(n), names.application_name(AppId(n)))).take_while(|(_, n)| *n != "?");
    let find = |wanted: &str| all().find(|(_, name)| *name == wanted);
    match find(text).or_else(|| find(from_junos_name(text)?)) {
        Some((id, _)) => Ok(vec![id]),
        None => Err(unknown_name_error(
            "application",
            "application",
            text,
            &all().map(|(_, n)| n).collect::<Vec<_>>(),
        )),
    }
}

/// Returns all rules that match `from/to/name`, or a bare `name` in any zone pair. Rules of earlier revisions
/// are included, because their sessions may still exist.
fn resolve_rules(text: &str, names: &NameRegistry) -> Result<Vec<RuleId>, ApiError> {
    let all =
        || (0..u32::MAX).map(|n| (RuleId(n), names.rule_name(RuleId(n)))).take_while(|(_, n)| *n != "?");
    let short_name = |name: &str| name.rsplit('/').next().map(str::to_owned).unwrap_or_default();
    let found: Vec<RuleId> =
        all().filter(|(_, name)| *name == text || short_name(name) == text).map(|(id, _)| id).collect();
    if found.is_empty() {
        let known: Vec<String> = all().map(|(_, n)| n.to_owned()).collect();
        let short_names: Vec<String> = known.iter().map(|n| short_name(n)).collect();
        let help = match closest_name(text, known.iter().chain(&short_names).map(String::as_str)) {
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
