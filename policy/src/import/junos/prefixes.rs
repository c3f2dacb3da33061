//! Prefixes of what Junos says as addresses, ranges and wildcards.

use ipnet::{IpNet, Ipv4Subnets, Ipv6Subnets};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// A prefix, or an address.
pub(in crate::import) fn parse(text: &str) -> Option<IpNet> {
    let net = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    net.ok().map(|n| n.trunc())
}

/// The prefixes of a range.
pub(in crate::import) fn range(first: &str, last: &str) -> Option<Vec<IpNet>> {
    match (first.parse().ok()?, last.parse().ok()?) {
        (IpAddr::V4(a), IpAddr::V4(b)) if a <= b => {
            Some(Ipv4Subnets::new(a, b, 0).map(IpNet::from).collect())
        }
        (IpAddr::V6(a), IpAddr::V6(b)) if a <= b => {
            Some(Ipv6Subnets::new(a, b, 0).map(IpNet::from).collect())
        }
        _ => None,
    }
}

/// The smallest prefix around `10.4.0.0/255.0.255.0`.
pub(super) fn wildcard(text: &str) -> Option<IpNet> {
    let (address, mask) = text.split_once('/')?;
    let mask = u32::from(mask.parse::<Ipv4Addr>().ok()?);
    let net = ipnet::Ipv4Net::new(address.parse().ok()?, mask.leading_ones() as u8).ok()?;
    Some(net.trunc().into())
}

/// Every address of both families that is in none of these.
pub(in crate::import) fn others(prefixes: &[IpNet]) -> Vec<IpNet> {
    let bounds = |net: &IpNet| match (net.network(), net.broadcast()) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (false, u128::from(u32::from(a)), u128::from(u32::from(b))),
        (IpAddr::V6(a), IpAddr::V6(b)) => (true, u128::from(a), u128::from(b)),
        _ => (false, 0, 0),
    };
    let mut taken = prefixes.iter().map(bounds).collect::<Vec<_>>();
    taken.sort_unstable();
    let mut rest = Vec::new();
    for (v6, last) in [(false, u128::from(u32::MAX)), (true, u128::MAX)] {
        // The first address that is not yet decided; none after the last one.
        let mut next = Some(0);
        for (_, begin, end) in taken.iter().filter(|(family, ..)| *family == v6) {
            let Some(free) = next else { break };
            if *begin > free {
                rest.extend(subnets(v6, free, begin - 1));
            }
            next = if *end == last { None } else { Some(free.max(end + 1)) };
        }
        rest.extend(next.into_iter().flat_map(|free| subnets(v6, free, last)));
    }
    rest
}

fn subnets(v6: bool, first: u128, last: u128) -> Vec<IpNet> {
    if v6 {
        return Ipv6Subnets::new(Ipv6Addr::from(first), Ipv6Addr::from(last), 0).map(IpNet::from).collect();
    }
    let address = |n: u128| Ipv4Addr::from(n as u32);
    Ipv4Subnets::new(address(first), address(last), 0).map(IpNet::from).collect()
}
