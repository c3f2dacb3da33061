//! Parses `[[radius]]`: servers that authenticate users who are not defined in the policy (B2).

use crate::location::quote_for_message;
use crate::parse::keys::RADIUS_KEYS;
use crate::parse::objects::{IndexByName, resolve_auth_group};
use crate::reader::TomlSection;
use crate::report::DiagnosticCollector;
use std::net::{IpAddr, SocketAddr};
use tidegate_rules::RadiusServer;

/// Maximum number of RADIUS servers in a policy.
const RADIUS_SERVERS_MAX: usize = 4;
/// The default RADIUS authentication port (RFC 2865 section 3).
const PORT_DEFAULT: u16 = 1812;

/// Parses the `[[radius]]` tables in file order.
pub(crate) fn parse_radius_servers(
    root: &TomlSection<'_>,
    groups: &IndexByName,
    r: &mut DiagnosticCollector<'_>,
) -> Vec<RadiusServer> {
    let tables = root.array_of_tables("radius", "radius", r);
    if let Some((at, _)) = tables.get(RADIUS_SERVERS_MAX) {
        r.error(
            *at,
            format!("the policy has more than {RADIUS_SERVERS_MAX} [[radius]] tables"),
            "remove some RADIUS servers".to_string(),
        );
    }
    let mut servers: Vec<RadiusServer> = Vec::new();
    for (start, table) in tables.into_iter().take(RADIUS_SERVERS_MAX) {
        let section = TomlSection::open(table, start, "[[radius]]".into(), RADIUS_KEYS, r);
        section.require("server", "add server = \"10.0.0.5\"", r);
        let address = section.string_with_offset("server", r).and_then(|(at, text)| {
            let found = text
                .parse()
                .ok()
                .or_else(|| Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, PORT_DEFAULT)));
            if found.is_none() {
                let help = "write the server's IP address, with a port if it is not 1812: \"10.0.0.5\" or \
                            \"10.0.0.5:1645\"";
                r.error(
                    at,
                    format!("{} is not a valid RADIUS server address", quote_for_message(text)),
                    help.to_string(),
                );
            } else if servers.iter().any(|other| Some(other.address) == found) {
                r.error(
                    at,
                    format!("RADIUS server {} is listed twice", quote_for_message(text)),
                    "remove the duplicate".to_string(),
                );
            }
            found
        });
        let default_auth_group_index = section
            .get("group")
            .and_then(|_| resolve_auth_group(&section, groups, r))
            .map(|group| group as u16);
        let timeout_s = section.integer("timeout", r).unwrap_or(3);
        let tries = section.integer("tries", r).unwrap_or(2);
        servers.extend(address.map(|address| RadiusServer {
            address,
            default_auth_group_index,
            timeout_s,
            tries,
        }));
    }
    servers
}
