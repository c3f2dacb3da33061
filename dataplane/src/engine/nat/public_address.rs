//! Determines the public source address of a session's packets, for IPv4 NAT, NAT64 and IPv6 prefix translation.

use super::NatState;
use crate::addr::{Addr, Tuple};
use crate::engine::sessions::Sessions;
use crate::engine::translation::Translation;
use crate::names::ZoneId;
use crate::session::Direction;
use crate::session::uplink::{SessionUplink, UplinkTag};
use crate::table::SlotId;
use tidegate_rules::{NatPrefixMapping, NatRules};

impl NatState {
    /// Returns the source address with which the session's packets leave in `direction`, or `None` if their
    /// source is not translated.
    #[inline]
    pub(in crate::engine) fn public_source(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
    ) -> Option<Addr> {
        let original: Tuple = sessions.original_tuple(slot);
        let is_original: bool = direction == Direction::Original;
        match sessions.translation(slot) {
            Translation::Ipv4 => {
                let translated: Tuple = self.nat_tuple(sessions, slot)?;
                let (real, public): (Addr, Addr) =
                    if is_original { (original.src, translated.src) } else { (translated.dst, original.dst) };
                (public != real).then_some(public)
            }
            Translation::Ipv6 => {
                let host: Addr = if is_original { original.src } else { original.dst };
                self.public_ipv6_address(sessions, slot, direction, host)
            }
            // The replies are already routed by the address with which they leave.
            Translation::Nat64 => self.nat_tuple(sessions, slot).filter(|_| is_original).map(|it| it.src),
        }
    }

    /// Returns the tuple with which the session's packets leave in `direction`.
    pub(in crate::engine) fn sent_tuple(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
    ) -> Tuple {
        let original: Tuple = sessions.original_tuple(slot);
        let tuple: Tuple = match direction {
            Direction::Original => self.nat_tuple(sessions, slot).unwrap_or(original),
            Direction::Reply => original.reversed(),
        };
        Tuple { src: self.public_source(sessions, slot, direction).unwrap_or(tuple.src), ..tuple }
    }

    /// Returns the tuples with which the session's requests arrive and leave, if the same two describe its replies, and
    /// prefix translation changes at most one address. Hairpin traffic changes both.
    #[inline]
    pub(in crate::engine) fn reversible_tuples(
        &self,
        sessions: &Sessions,
        slot: SlotId,
    ) -> Option<[Tuple; 2]> {
        let original: Tuple = sessions.original_tuple(slot);
        match self
            .nat_rules()
            .filter(|nat| nat.has_prefix_nat() && sessions.translation(slot) == Translation::Ipv6)
        {
            Some(nat) => self.tuples_with_prefixes(nat, sessions, slot),
            None => Some([original, self.nat_tuple(sessions, slot).unwrap_or(original)]),
        }
    }

    fn tuples_with_prefixes(&self, nat: &NatRules, sessions: &Sessions, slot: SlotId) -> Option<[Tuple; 2]> {
        let original: Tuple = sessions.original_tuple(slot);
        let Tuple { src: client, dst: server, .. } = original;
        if [client, server].into_iter().any(|host| nat.prefix_nat_to_private(host).is_some()) {
            return None;
        }
        // A packet to a public address is translated as hairpin traffic if its source has a public address too.
        let is_reversible = |host: Addr, public: Addr, remote: Addr| {
            nat.prefix_nat_to_private(public) == Some(host)
                && nat.prefix_nat_to_public_zoneless(remote).is_none()
        };
        // A request to another prefix than the session's moves the session.
        let has_own_prefix = |public: Addr| match sessions.uplink_entry(slot).uplink() {
            SessionUplink::Inbound { public_prefix, .. } => {
                self.public_prefix_tag(public) == Some(public_prefix)
            }
            _ => false,
        };
        match Direction::BOTH.map(|direction| self.public_source(sessions, slot, direction)) {
            [None, None] => Some([original; 2]),
            [Some(src), None] if is_reversible(client, src, server) => {
                Some([original, Tuple { src, ..original }])
            }
            [None, Some(dst)] if is_reversible(server, dst, client) && has_own_prefix(dst) => {
                Some([Tuple { dst, ..original }, original])
            }
            _ => None,
        }
    }

    /// Returns the public address of `host` for a packet of the session that travels in `direction`, or `None`
    /// if no prefix translation applies.
    pub(in crate::engine) fn public_ipv6_address(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
        host: Addr,
    ) -> Option<Addr> {
        self.public_ipv6_address_in_zones(sessions, slot, direction, host, sessions.hot(slot).ingress_zones)
    }

    /// Returns true if prefix translation gives both hosts of the session the same addresses between `zones`.
    pub(in crate::engine) fn keeps_public_prefixes(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        zones: [ZoneId; 2],
    ) -> bool {
        let Tuple { src, dst, .. } = sessions.original_tuple(slot);
        sessions.translation(slot) != Translation::Ipv6
            || Direction::BOTH.into_iter().zip([src, dst]).all(|(direction, host)| {
                self.public_ipv6_address(sessions, slot, direction, host)
                    == self.public_ipv6_address_in_zones(sessions, slot, direction, host, zones)
            })
    }

    fn public_ipv6_address_in_zones(
        &self,
        sessions: &Sessions,
        slot: SlotId,
        direction: Direction,
        host: Addr,
        zones: [ZoneId; 2],
    ) -> Option<Addr> {
        let nat: &NatRules = self.nat_rules().filter(|nat| nat.has_prefix_nat())?;
        let for_egress_zone = || nat.prefix_nat_to_public(zones[direction.opposite()], host);
        match (sessions.uplink_entry(slot).uplink(), direction) {
            (SessionUplink::Inbound { public_prefix, .. }, Direction::Reply) => nat
                .prefix_mappings()
                .filter(|mapping| prefix_tag(mapping) == public_prefix)
                .find_map(|mapping| mapping.to_public(host))
                .or_else(for_egress_zone),
            // The server must answer an inside client through the firewall (hairpin).
            (SessionUplink::Inbound { .. }, Direction::Original) => nat.prefix_nat_to_public_zoneless(host),
            _ => for_egress_zone(),
        }
    }

    /// Returns the tag of the public IPv6 prefix that contains `address`.
    pub(in crate::engine) fn public_prefix_tag(&self, address: Addr) -> Option<UplinkTag> {
        self.nat_rules()?
            .prefix_mappings()
            .find(|mapping| mapping.to_private(address).is_some())
            .map(prefix_tag)
    }

    /// Returns true if the public `address` is valid on one interface only, as virtual and interface addresses
    /// are. Pools, static NAT addresses and IPv6 prefixes are valid on every interface of their zone.
    #[inline]
    pub(in crate::engine) fn is_tied_to_interface(&self, address: Addr) -> bool {
        address.is_v4()
            && self
                .nat_rules()
                .is_some_and(|nat| !nat.is_pool_address(address) && !nat.is_static_public_address(address))
    }
}

fn prefix_tag(mapping: &NatPrefixMapping) -> UplinkTag {
    UplinkTag::of_address(Addr(mapping.public_prefix().network().to_bits()))
}
