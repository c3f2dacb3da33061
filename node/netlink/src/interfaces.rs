//! One-off queries about interfaces, including those that are not ports.

use crate::kernel::KernelLink;
use crate::{parse, requests};
use futures::TryStreamExt;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::address::AddressHeaderFlags;
use rtnetlink::packet_route::route::{RouteAttribute, RouteProtocol};
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr};

/// Returns every interface with its addresses.
pub async fn read_interfaces() -> io::Result<Vec<(KernelLink, Vec<IpAddr>)>> {
    let (handle, _connection) = requests::connect()?;
    let links: Vec<_> = requests::dump_links(&handle).await.map_err(io::Error::other)?;
    let addresses: Vec<_> = handle.address().get().execute().try_collect().await.map_err(io::Error::other)?;
    let addresses: Vec<_> = addresses.iter().filter_map(parse::parse_address).collect();
    let with_addresses = |link: KernelLink| {
        let own = addresses.iter().filter(|it| it.ifindex == link.ifindex);
        let own: Vec<IpAddr> = own.map(|it| it.address_with_prefix_len.addr()).collect();
        (link, own)
    };
    Ok(parse::parse_links(&links).into_values().map(with_addresses).collect())
}

/// Returns the indexes of the interfaces that depend on router advertisements: those with an advertised route, or with a
/// global IPv6 address that expires. DHCPv6 addresses count too, because an advertisement starts the client.
pub async fn read_autoconfigured_interfaces() -> io::Result<BTreeSet<u32>> {
    let (handle, _connection) = requests::connect()?;
    let mut found = BTreeSet::new();
    let mut addresses = handle.address().get().execute();
    while let Some(message) = addresses.try_next().await.map_err(io::Error::other)? {
        let dynamic = parse::parse_address(&message).filter(|it| {
            it.has_global_scope
                && it.address_with_prefix_len.addr().is_ipv6()
                && !message.header.flags.contains(AddressHeaderFlags::Permanent)
        });
        found.extend(dynamic.map(|it| it.ifindex));
    }
    let mut routes = handle.route().get(RouteMessageBuilder::<Ipv6Addr>::new().build()).execute();
    while let Some(route) = routes.try_next().await.map_err(io::Error::other)? {
        for attribute in route.attributes.iter().filter(|_| route.header.protocol == RouteProtocol::Ra) {
            match attribute {
                RouteAttribute::Oif(ifindex) => found.extend([*ifindex]),
                RouteAttribute::MultiPath(hops) => found.extend(hops.iter().map(|hop| hop.interface_index)),
                _ => {}
            }
        }
    }
    Ok(found)
}
