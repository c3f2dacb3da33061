//! Finds the addresses from which a node can probe an uplink.

use crate::node::Node;
use ipnet::IpNet;
use std::net::IpAddr;
use tidegate_netlink::{ForwardingState, PortState};
use tidegate_rules::Uplink;

#[derive(Default)]
pub(super) struct ProbeSources {
    pub(super) own: Option<IpAddr>,
    /// True if the public addresses are virtual ones in another subnet, so that `own` may not reach the Internet.
    pub(super) is_own_doubtful: bool,
    /// A public virtual address for which this node is active.
    pub(super) active_virtual: Option<IpAddr>,
    pub(super) has_virtual_address: bool,
}

impl ProbeSources {
    pub(super) fn find(
        uplink: &Uplink,
        port: &PortState,
        node: &Node,
        kernel: &ForwardingState,
    ) -> ProbeSources {
        let Some(active) = node.core.policy.active_policy() else { return ProbeSources::default() };
        let own: Option<IpNet> = kernel.own_address_near(port.id, uplink.gateway);
        let on_port = active.policy.groups().iter().flat_map(|group| {
            group
                .virtual_addresses
                .iter()
                .filter(|(name, it)| *name == uplink.port && it.is_ipv6() == uplink.gateway.is_ipv6())
                .map(|(_, address)| (group.id, *address))
        });
        let is_public = |address: IpAddr| match address {
            IpAddr::V4(_) => active.policy.nat_rules().is_some_and(|nat| nat.is_snat_address(address.into())),
            IpAddr::V6(v6) => !v6.is_unicast_link_local() && !v6.is_unique_local(),
        };
        let public: Vec<_> = on_port.clone().filter(|(_, address)| is_public(*address)).collect();
        ProbeSources {
            own: own.map(|subnet| subnet.addr()),
            is_own_doubtful: !public.is_empty()
                && own.is_some_and(|subnet| public.iter().all(|(_, it)| !subnet.contains(it))),
            active_virtual: public
                .iter()
                .find(|(group, _)| node.redundancy.activation_number(*group) != 0)
                .map(|(_, address)| *address),
            has_virtual_address: on_port.count() > 0,
        }
    }
}
