//! Matches transit traffic against the kernel's IPsec policies (`ip xfrm policy`).
//!
//! The dataplane bypasses the kernel's IPsec processing, so it must drop what the kernel would not forward in
//! the clear.

use super::PortId;
use crate::addr::{Addr, ICMP_QUERY_TYPES, Tuple, icmp_query_port, proto};
use ipnet::IpNet;

/// The kernel's chains for policies with wide or narrow sources and destinations, and for pairs of hosts.
const CHAIN_COUNT: usize = 5;

/// The directions of the policies that apply to transit traffic.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IpsecDirection {
    /// `dir fwd`: how a packet must have arrived.
    Forward,
    /// `dir out`: how a packet must leave.
    Out,
}

/// A port selector. The default matches every port.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MaskedPort {
    pub port: u16,
    pub mask: u16,
}

/// An entry of the security policy database (RFC 4301 section 4.4.1).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IpsecPolicy {
    pub direction: IpsecDirection,
    /// The matching policy with the lowest number decides.
    pub priority: u32,
    /// Among equal priorities in different chains, the lowest number decides.
    pub rank_across_chains: u32,
    pub source: IpNet,
    pub destination: IpNet,
    pub protocol: Option<u8>,
    /// The source and destination ports, or the ICMP type and code.
    pub ports: [MaskedPort; 2],
    pub egress_port: Option<PortId>,
    /// False for a bypass policy, and for one whose transformations are all optional.
    pub forbids_cleartext: bool,
}

/// The tuple of one packet at each stage of NAT.
#[derive(Clone, Copy)]
pub struct PacketTuples {
    pub received: Tuple,
    /// The tuple with the real addresses of both hosts.
    pub real: Tuple,
    pub sent: Tuple,
}

impl PacketTuples {
    pub fn untranslated(tuple: Tuple) -> PacketTuples {
        PacketTuples { received: tuple, real: tuple, sent: tuple }
    }
}

/// The policies in order of precedence.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct IpsecPolicies {
    policies: Vec<IpsecPolicy>,
    blocked_by_default: Vec<IpsecDirection>,
    protecting_count: usize,
}

impl IpsecPolicies {
    /// Among equal priorities in one chain, the first policy takes precedence. In the directions
    /// `blocked_by_default`, a packet needs a bypass policy.
    pub fn new(mut policies: Vec<IpsecPolicy>, blocked_by_default: Vec<IpsecDirection>) -> IpsecPolicies {
        policies.sort_by_key(|policy| policy.priority);
        let protecting_count =
            policies.iter().filter(|policy| policy.forbids_cleartext).count() + blocked_by_default.len();
        IpsecPolicies { policies, blocked_by_default, protecting_count }
    }

    /// Returns the number of policies and defaults that forbid cleartext.
    #[inline]
    pub fn protecting_count(&self) -> usize {
        self.protecting_count
    }

    /// Returns true if a direction blocks by default, and has no bypass policy.
    pub fn blocks_everything(&self) -> bool {
        self.blocked_by_default.iter().any(|direction| {
            self.policies.iter().all(|it| it.direction != *direction || it.forbids_cleartext)
        })
    }

    /// Returns true if the packet must not be forwarded in the clear. The real addresses count as well as those
    /// on the wire, so that NAT does not take a protected network's traffic out of its policy.
    pub fn forbids_cleartext(&self, tuples: &PacketTuples, egress_port: PortId) -> bool {
        let PacketTuples { received, real, sent } = tuples;
        let forbids = |direction: IpsecDirection, tuple: &Tuple| {
            self.deciding_policy(direction, tuple, egress_port).map(|policy| policy.forbids_cleartext)
        };
        [(IpsecDirection::Forward, received), (IpsecDirection::Out, sent)].into_iter().any(
            |(direction, on_wire)| {
                let is_blocked: bool = self.blocked_by_default.contains(&direction);
                // Linux needs no `fwd` bypass for the addresses after destination NAT.
                forbids(direction, on_wire).unwrap_or(is_blocked)
                    || on_wire != real
                        && forbids(direction, real).unwrap_or(is_blocked && direction == IpsecDirection::Out)
            },
        )
    }

    /// Like the kernel, finds the first match in each chain, and then compares those.
    fn deciding_policy(
        &self,
        direction: IpsecDirection,
        tuple: &Tuple,
        egress_port: PortId,
    ) -> Option<&IpsecPolicy> {
        let matches =
            |policy: &IpsecPolicy| policy.direction == direction && policy.matches(tuple, egress_port);
        let rest: &[IpsecPolicy] = &self.policies[self.policies.iter().position(matches)?..];
        let mut first_by_chain: [Option<&IpsecPolicy>; CHAIN_COUNT] = [None; CHAIN_COUNT];
        for policy in rest.iter().take_while(|it| it.priority == rest[0].priority).filter(|it| matches(it)) {
            first_by_chain[policy.chain()].get_or_insert(policy);
        }
        first_by_chain.into_iter().flatten().min_by_key(|policy| policy.rank_across_chains)
    }
}

impl IpsecPolicy {
    pub fn is_between_two_hosts(&self) -> bool {
        [self.source, self.destination].iter().all(|net| net.prefix_len() == net.max_prefix_len())
    }

    /// Overlapping policies with the same number share a chain in the kernel (`xfrm_policy_inexact_alloc_chain`).
    fn chain(&self) -> usize {
        let is_wide = |net: IpNet| {
            net.addr().is_unspecified() || net.prefix_len() < if net.addr().is_ipv4() { 16 } else { 48 }
        };
        match self.is_between_two_hosts() {
            true => CHAIN_COUNT - 1,
            false => 2 * usize::from(is_wide(self.source)) + usize::from(is_wide(self.destination)),
        }
    }

    /// The hosts of a NAT64 flow are of two families. If one is in the policy's remote network, the other counts as
    /// a local host, although it can have no address there. Only a bypass for all local hosts exempts it.
    fn matches_addresses(&self, tuple: &Tuple) -> bool {
        let (source, destination) = ((self.source, tuple.src), (self.destination, tuple.dst));
        let [(remote_net, remote), (local_net, local)]: [(IpNet, Addr); 2] = match self.direction {
            IpsecDirection::Forward => [source, destination],
            IpsecDirection::Out => [destination, source],
        };
        remote_net.contains(&remote.to_ip())
            && match remote.is_v4() == local.is_v4() {
                true => local_net.contains(&local.to_ip()),
                false => self.forbids_cleartext || local_net.prefix_len() == 0,
            }
    }

    fn matches(&self, tuple: &Tuple, egress_port: PortId) -> bool {
        self.matches_addresses(tuple)
            && self.protocol.is_none_or(|protocol| protocol == tuple.protocol)
            && self.egress_port.is_none_or(|port| port == egress_port)
            && match selector_ports(tuple) {
                Some(ports) => self.ports.iter().zip(ports).all(|(it, port)| (it.port ^ port) & it.mask == 0),
                // A selector for a field that the tuple lacks, such as a GRE key, must not exempt the packet.
                None => {
                    self.ports.iter().all(|it| it.mask == 0)
                        || self.forbids_cleartext && self.protocol.is_some()
                }
            }
    }
}

/// Returns the values that the kernel compares with a policy's ports, if the tuple has them.
fn selector_ports(tuple: &Tuple) -> Option<[u16; 2]> {
    if matches!(tuple.protocol, proto::TCP | proto::UDP | proto::SCTP) {
        return Some([tuple.src_port, tuple.dst_port]);
    }
    let queries = ICMP_QUERY_TYPES.iter().filter(|(protocol, ..)| *protocol == tuple.protocol);
    let query_with = |port: u16| {
        queries.clone().find(|(protocol, request, _)| icmp_query_port(*protocol, *request) == port)
    };
    let request = query_with(tuple.dst_port).map(|(_, request, _)| *request);
    let icmp_type = request.or_else(|| query_with(tuple.src_port).map(|(_, _, reply)| *reply))?;
    Some([icmp_type.into(), 0])
}
