//! Parses netlink messages into plain values. Incomplete or irrelevant messages yield `None`.

use super::kernel::{KernelBondMember, KernelLink, LinkAddress, MasterLink};
use super::neighbours::Neighbour;
use ipnet::IpNet;
use rtnetlink::packet_route::address::{AddressAttribute, AddressFlags, AddressMessage, AddressScope};
use rtnetlink::packet_route::link::{
    BondPortState, InfoBondPort, InfoKind, InfoPortData, InfoPortKind, LinkAttribute, LinkFlags, LinkInfo,
    LinkLayerType, LinkMessage, MiiStatus, Prop,
};
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::route::RouteAddress;
use std::collections::BTreeMap;
use std::net::IpAddr;
use tidegate_dataplane::addr::Mac;

/// Parses a dump of all links, by ifindex.
pub(super) fn parse_links(messages: &[LinkMessage]) -> BTreeMap<u32, KernelLink> {
    let mut links: BTreeMap<u32, KernelLink> =
        messages.iter().map(|it| (it.header.index, parse_link(it))).collect();
    for message in messages {
        let master = master_ifindex(message)
            .and_then(|ifindex| Some(MasterLink { ifindex, name: links.get(&ifindex)?.name.clone() }));
        if let Some(link) = links.get_mut(&message.header.index).filter(|link| !link.in_vrf) {
            link.master = master;
        }
    }
    links
}

fn master_ifindex(message: &LinkMessage) -> Option<u32> {
    message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::Controller(ifindex) => Some(*ifindex),
        _ => None,
    })
}

/// Leaves `master` unset, because its name is in another message.
pub(super) fn parse_link(message: &LinkMessage) -> KernelLink {
    let mut link = KernelLink {
        ifindex: message.header.index,
        name: String::new(),
        mac: None,
        mtu: 0,
        admin_up: message.header.flags.contains(LinkFlags::Up),
        oper_up: message.header.flags.contains(LinkFlags::Up | LinkFlags::LowerUp),
        carrier_changes: 0,
        is_vlan: false,
        in_vrf: false,
        master: None,
        alternative_names: Vec::new(),
    };
    for attribute in &message.attributes {
        match attribute {
            LinkAttribute::IfName(name) => link.name.clone_from(name),
            LinkAttribute::PropList(properties) => {
                let names = properties
                    .iter()
                    .filter_map(|it| if let Prop::AltIfName(name) = it { Some(name) } else { None });
                link.alternative_names = names.cloned().collect();
            }
            LinkAttribute::CarrierChanges(count) => link.carrier_changes = *count,
            LinkAttribute::Mtu(mtu) => link.mtu = *mtu,
            LinkAttribute::Address(bytes) if message.header.link_layer_type == LinkLayerType::Ether => {
                link.mac = <[u8; 6]>::try_from(bytes.as_slice()).ok().map(Mac);
            }
            LinkAttribute::LinkInfo(infos) => {
                link.is_vlan = infos.contains(&LinkInfo::Kind(InfoKind::Vlan));
                link.in_vrf = infos.iter().any(|i| matches!(i, LinkInfo::PortKind(InfoPortKind::Vrf)));
            }
            _ => {}
        }
    }
    link
}

/// Returns `None` unless the link is a member of a bond.
pub(super) fn parse_bond_member(message: &LinkMessage) -> Option<KernelBondMember> {
    let bond_ifindex: u32 = master_ifindex(message)?;
    let infos: &Vec<LinkInfo> = message.attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    })?;
    let state: &Vec<InfoBondPort> = infos.iter().find_map(|info| match info {
        LinkInfo::PortData(InfoPortData::BondPort(state)) => Some(state),
        _ => None,
    })?;
    Some(KernelBondMember {
        link: parse_link(message),
        bond_ifindex,
        is_active: state.contains(&InfoBondPort::BondPortState(BondPortState::Active)),
        is_mii_up: state.contains(&InfoBondPort::MiiStatus(MiiStatus::Up)),
    })
}

pub(super) fn parse_address(message: &AddressMessage) -> Option<LinkAddress> {
    let mut local = None;
    let mut peer = None;
    let mut flags = AddressFlags::from_bits_retain(u32::from(message.header.flags.bits()));
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => local = Some(*ip),
            AddressAttribute::Address(ip) => peer = Some(*ip),
            AddressAttribute::Flags(f) => flags |= *f,
            _ => {}
        }
    }
    // On a point-to-point link, `Address` is the peer's address.
    let ip = local.or(peer)?;
    Some(LinkAddress {
        ifindex: message.header.index,
        address_with_prefix_len: IpNet::new(ip, message.header.prefix_len).ok()?,
        is_usable_as_source: !flags.intersects(AddressFlags::Tentative | AddressFlags::Dadfailed)
            || flags.contains(AddressFlags::Optimistic),
        is_secondary_or_deprecated: flags.intersects(AddressFlags::Secondary | AddressFlags::Deprecated),
        has_global_scope: message.header.scope == AddressScope::Universe,
    })
}

pub(super) fn parse_ip(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}

/// Parses a neighbour into its key and, if its MAC address is usable, its entry. Returns `None` for anything
/// but a unicast IP neighbour.
pub(super) fn parse_neighbour(message: &NeighbourMessage) -> Option<((u32, IpAddr), Option<Neighbour>)> {
    if message.header.flags.contains(NeighbourFlags::Proxy) {
        return None;
    }
    let mut address = None;
    let mut mac = None;
    for attribute in &message.attributes {
        match attribute {
            NeighbourAttribute::Destination(NeighbourAddress::Inet(v4)) => address = Some(IpAddr::V4(*v4)),
            NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6)) => address = Some(IpAddr::V6(*v6)),
            NeighbourAttribute::LinkLocalAddress(bytes) => {
                mac = <[u8; 6]>::try_from(bytes.as_slice()).ok().map(Mac);
            }
            _ => {}
        }
    }
    let address = address.filter(|ip| !ip.is_multicast())?;
    let usable = matches!(
        message.header.state,
        NeighbourState::Reachable
            | NeighbourState::Stale
            | NeighbourState::Delay
            | NeighbourState::Probe
            | NeighbourState::Permanent
            | NeighbourState::Noarp
    );
    let stale = message.header.state == NeighbourState::Stale;
    let is_static = matches!(message.header.state, NeighbourState::Permanent | NeighbourState::Noarp);
    // Only the operator may direct a unicast address to many hosts. The kernel's own broadcast entries are `Noarp`.
    let is_allowed = |mac: &Mac| !mac.is_group() || message.header.state == NeighbourState::Permanent;
    let neighbour = mac.filter(|m| usable && *m != Mac::default() && is_allowed(m)).map(|mac| Neighbour {
        mac,
        stale,
        is_static,
    });
    Some(((message.header.ifindex, address), neighbour))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a host could attract broadcasts through ARP, or if the kernel's own broadcast entries are used.
    #[test]
    fn only_permanent_entries_may_have_a_group_address() {
        use NeighbourState::{Noarp, Permanent, Reachable};
        for mac in [[0xff; 6], [3, 0xbf, 0, 0, 0, 1]] {
            let is_used = |state| {
                let mut message = NeighbourMessage::default();
                message.header.state = state;
                message.attributes = vec![
                    NeighbourAttribute::Destination(NeighbourAddress::Inet([10, 0, 0, 9].into())),
                    NeighbourAttribute::LinkLocalAddress(mac.into()),
                ];
                parse_neighbour(&message).unwrap().1.is_some()
            };
            assert_eq!([Permanent, Noarp, Reachable].map(is_used), [true, false, false]);
        }
    }
}
