//! Builds router advertisements (RFC 4861 section 4.2).

use super::announcement::{ALL_NODES_MULTICAST, write_icmpv6_frame};
use crate::addr::{Addr, Mac};
use crate::packet::discovery::{NeighbourRequester, OPTION_SOURCE_MAC};
use crate::packet::network::DEFAULT_TTL;
use arrayvec::ArrayVec;
use ipnet::Ipv6Net;
use std::net::Ipv6Addr;
use tidegate_rules::Nat64Prefix;

const ROUTER_ADVERTISEMENT: u8 = 134;
/// RFC 8106 section 5.1.
const OPTION_RESOLVERS: u8 = 25;
/// RFC 8781 section 4.
const OPTION_PREF64: u8 = 38;
const OPTION_PREFIX: u8 = 3;
/// Flags of the prefix information option (L and A).
const FLAG_ON_LINK: u8 = 0x80;
const FLAG_AUTONOMOUS: u8 = 0x40;
/// AdvValidLifetime and AdvPreferredLifetime of RFC 4861 section 6.2.1: 30 and 7 days.
const PREFIX_VALID_LIFETIME_S: u32 = 2_592_000;
const PREFIX_PREFERRED_LIFETIME_S: u32 = 604_800;
/// Valid lifetime of a deprecated prefix, during which existing connections can keep using it (RFC 9096
/// section 3.4). Hosts do not let an advertisement reduce the lifetime below these two hours.
pub const DEPRECATED_PREFIX_LIFETIME_S: u32 = 7_200;
/// Maximum number of prefixes in a router advertisement. Further prefixes are omitted.
const MAX_PREFIXES_PER_ADVERTISEMENT: usize = 32;
/// The prefix length that address autoconfiguration requires on Ethernet (RFC 2464 section 4).
const SLAAC_PREFIX_LEN: u8 = 64;

/// A message that fits the IPv6 minimum MTU.
type Message = ArrayVec<u8, 1240>;

/// The values that hosts should use, and those that they must forget.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Advertised<T> {
    pub current: Vec<T>,
    /// Recently removed values.
    pub withdrawn: Vec<T>,
}

impl<T: PartialEq> Advertised<T> {
    /// Says nothing about `values`.
    pub fn omit(&mut self, values: &[T]) {
        self.current.retain(|it| !values.contains(it));
        self.withdrawn.retain(|it| !values.contains(it));
    }
}

impl<T> Default for Advertised<T> {
    fn default() -> Self {
        Advertised { current: Vec::new(), withdrawn: Vec::new() }
    }
}

/// What the advertisements on one interface tell the hosts, apart from their router.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HostSettings {
    /// The on-link prefixes, for address autoconfiguration. Hosts use no withdrawn one for new connections.
    pub prefixes: Advertised<Ipv6Net>,
    pub nat64_prefixes: Advertised<Nat64Prefix>,
    pub resolvers: Advertised<Ipv6Addr>,
}

/// The contents of a router advertisement.
#[derive(Clone, Copy, Debug)]
pub struct RouterAdvertisement<'a> {
    /// The router's link-local address, which hosts use as their default gateway.
    pub source: Addr,
    /// The router's MAC address.
    pub mac: Mac,
    /// If false, hosts keep another MAC address that they have (RFC 4861 section 6.2.3).
    pub has_mac_option: bool,
    /// The lifetime of the router, the NAT64 prefixes and the resolvers, in seconds. 0 withdraws them.
    pub lifetime_s: u16,
    pub settings: &'a HostSettings,
}

/// Writes a router advertisement to `requester`, or to all nodes if `requester` is `None`. If `requester` has
/// no IP address, the packet goes to the all-nodes address in a unicast frame, so that no other host receives
/// it (RFC 6085).
pub fn router_advertisement(
    out: &mut [u8],
    router: &RouterAdvertisement<'_>,
    requester: Option<NeighbourRequester>,
) -> Option<usize> {
    let HostSettings { prefixes, nat64_prefixes, resolvers } = router.settings;
    let mut message: Message = Message::new();
    append(
        &mut message,
        &[&[ROUTER_ADVERTISEMENT, 0, 0, 0, DEFAULT_TTL, 0], &router.lifetime_s.to_be_bytes(), &[0; 8]],
    );
    if router.has_mac_option {
        append(&mut message, &[&[OPTION_SOURCE_MAC, 1], &router.mac.0]);
    }
    // What hosts need comes first, in case the message has no room for everything.
    append_nat64_and_dns(&mut message, &nat64_prefixes.current, &resolvers.current, router.lifetime_s);
    let current =
        prefixes.current.iter().map(|it| (it, [PREFIX_VALID_LIFETIME_S, PREFIX_PREFERRED_LIFETIME_S]));
    let deprecated = prefixes.withdrawn.iter().map(|it| (it, [DEPRECATED_PREFIX_LIFETIME_S, 0]));
    for (prefix, [valid_s, preferred_s]) in current.chain(deprecated).take(MAX_PREFIXES_PER_ADVERTISEMENT) {
        let len: u8 = prefix.prefix_len();
        let flags: u8 = if len == SLAAC_PREFIX_LEN { FLAG_ON_LINK | FLAG_AUTONOMOUS } else { FLAG_ON_LINK };
        let (head, address) = ([OPTION_PREFIX, 4, len, flags], prefix.network().octets());
        append(&mut message, &[&head, &valid_s.to_be_bytes(), &preferred_s.to_be_bytes(), &[0; 4], &address]);
    }
    append_nat64_and_dns(&mut message, &nat64_prefixes.withdrawn, &resolvers.withdrawn, 0);
    let to_mac = requester.map_or(Mac::for_multicast_group(ALL_NODES_MULTICAST), |requester| requester.mac);
    let dst = requester.and_then(|requester| requester.address).unwrap_or(ALL_NODES_MULTICAST);
    write_icmpv6_frame(out, [router.mac, to_mac], [router.source, dst], &mut message)
}

fn append_nat64_and_dns(
    message: &mut Message,
    prefixes: &[Nat64Prefix],
    resolvers: &[Ipv6Addr],
    lifetime_s: u16,
) {
    for prefix in prefixes {
        // The lifetime counts in units of 8 seconds. Its low three bits are the code of the length, which is 0 for /96.
        let lifetime: [u8; 2] = (lifetime_s.saturating_add(7) & !7).to_be_bytes();
        append(message, &[&[OPTION_PREF64, 2], &lifetime, &prefix.embed(Addr(0)).0.to_be_bytes()[..12]]);
    }
    let count: usize = resolvers.len().min(message.remaining_capacity().saturating_sub(8) / 16);
    if count > 0 {
        append(
            message,
            &[&[OPTION_RESOLVERS, 1 + 2 * count as u8, 0, 0], &u32::from(lifetime_s).to_be_bytes()],
        );
        message.extend(resolvers[..count].iter().flat_map(Ipv6Addr::octets));
    }
}

/// Appends all of `parts`, or nothing if they do not fit.
fn append(message: &mut Message, parts: &[&[u8]]) {
    if parts.iter().map(|part| part.len()).sum::<usize>() <= message.remaining_capacity() {
        message.extend(parts.iter().copied().flatten().copied());
    }
}
