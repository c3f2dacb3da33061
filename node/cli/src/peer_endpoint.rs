//! Chooses the `Endpoint` for the configuration file of a new WireGuard peer.

use std::net::{IpAddr, SocketAddr};
use tidegate_api::client::ControlClient;
use tidegate_api::exit::CommandFailure;
use tidegate_api::{PortList, request};
use tidegate_rules::{PolicyFile, WireGuardEndpoint, WireGuardSettings};

/// Returns the names of the interfaces that carry the node's preferred default routes.
pub(super) async fn fetch_uplinks(client: &ControlClient) -> Result<Vec<String>, CommandFailure> {
    let list: PortList = client.get(request::Ports).await?;
    Ok(list.ports.into_iter().filter(|port| port.has_default_route).map(|port| port.name).collect())
}

/// Returns the configured `endpoint`, or else a virtual address of the group. Prefers an address that is not
/// on the `inside` interface, then the interface with the default route, and then IPv4, which every network
/// supports. Fails unless exactly one address remains, because a wrong guess cannot be corrected without
/// editing the file on the peer.
pub(super) fn choose_endpoint(
    file: &PolicyFile,
    settings: &WireGuardSettings,
    uplinks: &[String],
) -> Result<WireGuardEndpoint, CommandFailure> {
    if let Some(endpoint) = &settings.endpoint {
        return Ok(endpoint.clone());
    }
    let mut candidates: Vec<(&str, IpAddr)> = file
        .groups
        .iter()
        .filter(|group| group.id == settings.redundancy_group)
        .flat_map(|group| &group.virtual_addresses)
        .filter(|(_, ip)| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local()))
        .map(|(interface, ip)| (&**interface, *ip))
        .collect();
    prefer(&mut candidates, |interface, _| interface != &*settings.inside_interface);
    prefer(&mut candidates, |interface, _| uplinks.iter().any(|name| name == interface));
    // The address family must not decide between two interfaces, since either could be the public one.
    if candidates.windows(2).all(|pair| pair[0].0 == pair[1].0) {
        prefer(&mut candidates, |_, ip| ip.is_ipv4());
    }
    match candidates[..] {
        [(_, ip)] => Ok(WireGuardEndpoint::Address(SocketAddr::new(ip, settings.port))),
        [] => Err(CommandFailure::usage_error(
            "WireGuard peers have no address to connect to: `endpoint` is not set in [wireguard], and the \
             redundancy group has no virtual address to use instead (IPv6 link-local addresses do not \
             count)\n  help: set `endpoint` in [wireguard]",
        )),
        _ => {
            let choices: Vec<String> =
                candidates.iter().map(|(interface, ip)| format!("{ip} on {interface}")).collect();
            Err(CommandFailure::usage_error(format!(
                "the peer was not added, because it could connect to several virtual addresses ({}), and \
                 the default route does not single one out\n  help: set `endpoint` in [wireguard] to the \
                 address or host name that peers connect to",
                choices.join(", ")
            )))
        }
    }
}

/// Keeps only the preferred candidates, unless there are none.
fn prefer(candidates: &mut Vec<(&str, IpAddr)>, is_preferred: impl Fn(&str, IpAddr) -> bool) {
    if candidates.iter().any(|(interface, ip)| is_preferred(interface, *ip)) {
        candidates.retain(|(interface, ip)| is_preferred(interface, *ip));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer_change::parse_policy;

    fn choose(addresses: &str, setting: &str, uplinks: &[&str]) -> String {
        let policy = format!(
            "[[zone]]\nname = \"tunnel\"\n[[group]]\nid = 1\naddresses = {{ inside = \"10.0.2.1\"{addresses} }}\n\
             [wireguard]\ngroup = 1\ninside = \"inside\"\n\
             public_key = \"AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=\"\n{setting}"
        );
        let file = parse_policy(&policy, "invalid").unwrap();
        let routes: Vec<String> = uplinks.iter().map(|it| (*it).to_owned()).collect();
        choose_endpoint(&file, file.wireguard.as_deref().unwrap(), &routes)
            .map_or_else(|failure| failure.message, |endpoint| endpoint.to_string())
    }

    const WITH_DMZ: &str = r#", dmz = "10.2.0.1", outside = ["2001:db8::1", "203.0.113.1"]"#;

    /// Fails if a peer's file gets the DMZ address as its endpoint.
    #[test]
    fn default_route_selects_among_several_addresses() {
        assert_eq!(choose(WITH_DMZ, "", &["outside"]), "203.0.113.1:51820");
        let ipv6_only = r#", dmz = "10.2.0.1", outside = "2001:db8::1""#;
        assert_eq!(choose(ipv6_only, "", &["outside"]), "[2001:db8::1]:51820");
    }

    #[test]
    fn setting_and_single_candidate_need_no_route() {
        assert_eq!(choose(WITH_DMZ, "endpoint = \"vpn.example.net\"", &["dmz"]), "vpn.example.net:51820");
        assert_eq!(choose(r#", outside = "203.0.113.1""#, "", &["inside"]), "203.0.113.1:51820");
        assert_eq!(choose("", "", &[]), "10.0.2.1:51820");
    }

    #[test]
    fn ambiguous_endpoint_is_refused() {
        for (addresses, uplinks) in [
            (WITH_DMZ, &[][..]),
            (WITH_DMZ, &["inside"][..]),
            (WITH_DMZ, &["dmz", "outside"][..]),
            (r#", outside = ["203.0.113.1", "203.0.113.2"]"#, &["outside"][..]),
        ] {
            let message = choose(addresses, "", uplinks);
            assert!(message.contains("set `endpoint`") && message.contains("203.0.113.1 on"), "{message}");
        }
    }
}
