//! Selects the source address of a connection to another member. A zone with `services` accepts only the addresses
//! that a member advertises, but the kernel may prefer another address of the interface.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Returns the source address that the kernel selects for `destination`, or `None` if it has no route.
pub(super) fn kernel_source(destination: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    // This only looks up the route.
    socket.connect(destination).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns the one of the member's `own` addresses that should replace `kernel_source`, if that is not among them. With
/// several cluster networks, it is the closest to either end of the path, so that the replies use the same network.
pub(super) fn better_source(own: &[IpAddr], kernel_source: IpAddr, destination: IpAddr) -> Option<IpAddr> {
    if own.contains(&kernel_source) {
        return None;
    }
    let distance = |a: IpAddr, b: IpAddr| match (a, b) {
        (IpAddr::V4(a), IpAddr::V4(b)) => u128::from(a.to_bits() ^ b.to_bits()),
        (IpAddr::V6(a), IpAddr::V6(b)) => a.to_bits() ^ b.to_bits(),
        _ => u128::MAX,
    };
    let candidates = own.iter().copied().filter(|it| it.is_ipv4() == destination.is_ipv4());
    candidates.min_by_key(|it| distance(*it, kernel_source).min(distance(*it, destination)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a member connects from an address that it does not advertise, or from its other cluster network.
    #[test]
    fn source_is_advertised_and_matches_the_path() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let two_networks = ["10.90.0.1", "10.81.1.1"];
        for (own, kernel, destination, expected) in [
            (&two_networks[..], "10.81.1.1", "10.90.0.9", None),
            (&two_networks, "10.81.1.200", "10.81.1.2", Some("10.81.1.1")),
            (&two_networks, "10.81.1.200", "10.90.7.9", Some("10.81.1.1")),
            (&two_networks, "fd00::5", "fd00::2", None),
            (&["10.254.0.1", "10.255.0.1"], "10.81.1.1", "10.255.0.2", Some("10.255.0.1")),
            (&["10.90.0.1", "fd00::1"], "fd00::9c1f:22ab:7e40:1d03", "fd00::2", Some("fd00::1")),
            (&[], "192.168.0.5", "192.0.2.1", None),
        ] {
            let own: Vec<_> = own.iter().copied().map(ip).collect();
            assert_eq!(better_source(&own, ip(kernel), ip(destination)), expected.map(ip), "{kernel}");
        }
    }
}
