//! NAT in the forwarder: chooses the translated tuple for a new flow, and reverses the translation on
//! replies.

use super::port_order;
use crate::addr::{Addr, Tuple, proto};
use crate::drops::DropReason;
use crate::engine::book::translate::OutsideEnds;
use crate::engine::packet_context::Work;
use crate::engine::{Book, Forwarder, Frame, Verdict};
use crate::names::ZoneId;
use crate::packet::rewrite::{self, NewPrefixes};
use crate::packet::{L4, Packet};
use crate::port_blocks::PortBlocks;
use crate::route::{Egress, PortId};
use crate::table::SlotId;
use crate::time::Now;
use arrayvec::ArrayVec;
use tidegate_rules::{Nat, NatAddress};

/// Maximum number of pool addresses to try.
const ADDRESSES_MAX: usize = 4;

/// Protocols whose ports the engine does not parse but whose checksum covers the IP addresses: DCCP (RFC
/// 4340) and UDP-Lite (RFC 3828).
const BOUND_TO_ADDRESSES: [u8; 2] = [33, 136];

/// The source address of a new flow after NAT.
enum NewSource {
    /// The source address is unchanged.
    Own,
    /// A one-to-one mapping that preserves the ports.
    Fixed(Addr),
    /// One of these shared addresses, with an allocated port.
    Shared(ArrayVec<Addr, ADDRESSES_MAX>),
}

/// The properties of a new flow that affect its NAT mapping: egress zone and interface, ALG address and
/// replaced session.
pub(in crate::engine) struct Leaving {
    pub(in crate::engine) to: ZoneId,
    pub(in crate::engine) port: PortId,
    /// The source address that an ALG pinhole assigns to the flow.
    pub(in crate::engine) announced: Option<Addr>,
    /// The session that the new flow replaces.
    pub(in crate::engine) replaces: Option<SlotId>,
}

impl Forwarder {
    /// Reverses NAT in the parsed headers of a reply or ICMP error, so that the packet matches its session.
    /// Returns true if the packet belongs to a translated session, and `Err` with a handover if another
    /// worker has that session.
    #[inline]
    pub(in crate::engine) fn restore_ends(&self, book: &Book, packet: &mut Packet) -> Result<bool, Verdict> {
        if book.nat().is_none() || matches!(packet.l4_info, L4::IcmpOther { .. }) {
            return Ok(false);
        }
        let outside = answered(packet);
        // An ICMP error must be addressed to the sender of the quoted packet.
        let is_to_sender = !matches!(packet.l4_info, L4::IcmpError(_)) || packet.tuple.dst == outside.src;
        if !is_to_sender || !book.may_be_translated(&outside) {
            return Ok(false);
        }
        let Some((shard, slot)) = book.find_outside(&outside) else { return Ok(false) };
        if shard != book.config.shard {
            return Err(Verdict::Handover(shard));
        }
        let first = book.sessions.first_tuple(slot);
        match &mut packet.l4_info {
            L4::IcmpError(error) => {
                error.embedded = first;
                packet.tuple.dst = first.src;
                if packet.tuple.src == outside.dst {
                    packet.tuple.src = first.dst;
                }
            }
            _ => packet.tuple = first.reversed(),
        }
        Ok(true)
    }

    /// Chooses and reserves the translated tuple for a new flow. Returns `None` if the flow is not translated
    /// and no translated flow can collide with it.
    pub(in crate::engine) fn leaving_ends(
        &self,
        book: &mut Book,
        w: &Work,
        leaving: &Leaving,
        now: Now,
    ) -> Result<Option<OutsideEnds>, DropReason> {
        let Some(nat) = book.nat().filter(|_| w.packet.v4) else { return Ok(None) };
        let source = self.new_source(book, nat, w, leaving, now)?;
        // Hairpin NAT also needs source NAT, or the server would reply directly to the client on the same
        // link.
        let is_hairpin = w.leads_elsewhere() && leaving.port == w.port;
        let kept = match &source {
            NewSource::Own if !w.leads_elsewhere() && !nat.is_server(&w.tuple) => return Ok(None),
            NewSource::Own if !is_hairpin => Some(w.tuple),
            NewSource::Fixed(src) => Some(Tuple { src: *src, ..w.tuple }),
            NewSource::Own | NewSource::Shared(_) => None,
        };
        if kept != Some(w.packet.tuple) && BOUND_TO_ADDRESSES.contains(&w.tuple.protocol) {
            return Err(DropReason::NatNoPorts);
        }
        let old = leaving.replaces.and_then(|old| Some((old, book.outside_ends(old)?)));
        if let Some(ends) = kept {
            let inherited =
                old.filter(|(_, its)| *its == ends).and_then(|(old, _)| book.inherit_ends(old, ends));
            if let Some(outside) = inherited.or_else(|| book.take_ends(&w.tuple, ends)) {
                return Ok(Some(outside));
            }
        }
        let addresses = match source {
            NewSource::Shared(addresses) => addresses,
            // The flow is a hairpin, or its tuple collides with another flow. Translate the client to one of
            // this node's addresses.
            _ => [self.address_at(book, nat, leaving.port, now)?].into_iter().collect(),
        };
        if !matches!(w.tuple.protocol, proto::TCP | proto::UDP | proto::ICMP) {
            // Without ports, only one host at a time can use a public address for a given protocol and
            // server. Skip interface addresses, because such traffic to them belongs to the kernel.
            let mut own = addresses.into_iter().filter(|address| !book.shares(*address));
            let taken = own.find_map(|src| book.take_ends(&w.tuple, Tuple { src, ..w.tuple }));
            return taken.map(Some).ok_or(DropReason::NatNoPorts);
        }
        let is_same = |its: &Tuple| {
            addresses.contains(&its.src) && (its.dst, its.dst_port) == (w.tuple.dst, w.tuple.dst_port)
        };
        if let Some((old, its)) = old.filter(|(_, its)| is_same(its))
            && let Some(outside) = book.inherit_ends(old, its)
        {
            return Ok(Some(outside));
        }
        if let Some(mapping) = book.cone_mapping(&w.tuple).filter(|it| addresses.contains(&it.address))
            && let Some(outside) =
                book.take_ends(&w.tuple, Tuple { src: mapping.address, src_port: mapping.port, ..w.tuple })
        {
            return Ok(Some(outside));
        }
        let mut refusal = DropReason::NatNotReady;
        for address in addresses {
            let Some(ports) = book.ports_to_allocate(self.is_held(address, now)) else { continue };
            refusal = DropReason::NatPortsUsed;
            if let Some(outside) = self.allocate_port(book, ports, w, address) {
                return Ok(Some(outside));
            }
        }
        Err(refusal)
    }

    /// Returns the tuple that NAT would give a packet without a session, which is how the receiver knows the
    /// sender. Reserves nothing. Returns `None` if there is no such tuple or another session uses it.
    pub(in crate::engine) fn known_as(
        &self,
        book: &Book,
        w: &Work,
        egress: &Egress,
        now: Now,
    ) -> Option<Tuple> {
        let Some(nat) = book.nat().filter(|_| w.packet.v4) else { return Some(w.tuple) };
        let leaving = Leaving { to: egress.zone?, port: egress.port, announced: None, replaces: None };
        let ends = match self.new_source(book, nat, w, &leaving, now).ok()? {
            NewSource::Own => return Some(w.tuple),
            NewSource::Fixed(src) => Tuple { src, ..w.tuple },
            NewSource::Shared(addresses) => {
                let src = *addresses.first()?;
                let ports = book.ports_to_allocate(self.is_held(src, now))?;
                let src_port = self.ports_of(book, ports, w, src).next()?;
                Tuple { src, src_port, ..w.tuple }
            }
        };
        book.find_outside(&ends).is_none().then_some(ends)
    }

    fn new_source(
        &self,
        book: &Book,
        nat: &Nat,
        w: &Work,
        leaving: &Leaving,
        now: Now,
    ) -> Result<NewSource, DropReason> {
        if let Some(address) = leaving.announced {
            return Ok(if address == w.tuple.src { NewSource::Own } else { NewSource::Fixed(address) });
        }
        if let Some(address) = nat.own_address(leaving.to, w.tuple.src) {
            return Ok(NewSource::Fixed(address));
        }
        let is_hairpin = w.leads_elsewhere() && leaving.port == w.port;
        Ok(match nat.source(w.zone, leaving.to, &w.tuple) {
            // A hairpin flow to a full-cone mapping must come from the client's public address, because both
            // hosts know each other by the public addresses that they learned from a third party.
            NatAddress::Keep if is_hairpin && nat.is_full_cone(w.packet.tuple.dst) => {
                let own = book.cone_mapping(&w.tuple).map_or(w.packet.tuple.dst, |mapping| mapping.address);
                NewSource::Shared([own].into_iter().collect())
            }
            NatAddress::Keep => NewSource::Own,
            NatAddress::Group => {
                NewSource::Shared([self.address_at(book, nat, leaving.port, now)?].into_iter().collect())
            }
            NatAddress::Interface => {
                let own = interface_address(book, leaving.port).ok_or(DropReason::NatNoAddress)?;
                NewSource::Shared([own].into_iter().collect())
            }
            NatAddress::Pool(pool) => {
                let pool = nat.pool(pool).ok_or(DropReason::NatNoAddress)?;
                // Start from a hash of the client, so that a client keeps the same pool address.
                let first = port_order::start_of_host(w.tuple.src) % u64::from(pool.count().max(1));
                let places = (first as u32..).take(ADDRESSES_MAX.min(pool.count() as usize));
                NewSource::Shared(places.map(|place| pool.address(place)).collect())
            }
        })
    }

    /// Returns a shared NAT address on the interface `port`: a virtual address, or otherwise the interface's
    /// own address if NAT may use that.
    fn address_at(&self, book: &Book, nat: &Nat, port: PortId, now: Now) -> Result<Addr, DropReason> {
        let may_share = |address| !nat.is_of_pool(address) && !nat.is_own_address(address);
        let own = || interface_address(book, port).filter(|address| book.shares(*address));
        self.shared_address(port, may_share, now).or_else(own).ok_or(DropReason::NatNoAddress)
    }

    fn allocate_port(
        &self,
        book: &mut Book,
        ports: PortBlocks,
        w: &Work,
        address: Addr,
    ) -> Option<OutsideEnds> {
        let mut tries = 0;
        let found = self.ports_of(book, ports, w, address).find_map(|src_port| {
            tries += 1;
            book.take_ends(&w.tuple, Tuple { src: address, src_port, ..w.tuple })
        });
        book.counters.nat_draws += 1;
        book.counters.nat_tries += tries;
        found
    }

    /// Returns the ports of the public `address` that the flow may use, in order of preference.
    fn ports_of(&self, book: &Book, ports: PortBlocks, w: &Work, address: Addr) -> impl Iterator<Item = u16> {
        let (nat, is_own) = (book.nat(), book.shares(address));
        // A node without the full port range may only use its own port blocks. Low ICMP identifiers are
        // avoided on interface addresses, because the kernel numbers its own queries from 1.
        let has_low = ports == PortBlocks::ALL && !(is_own && w.tuple.protocol == proto::ICMP);
        let ports = if is_own { ports.beside_kernel(w.tuple.protocol) } else { ports };
        let is_of_program =
            move |port: u16| is_own && w.tuple.protocol == proto::UDP && book.is_of_program(port);
        // A server's own flows prefer the public port that is forwarded to their source port. A rule that
        // forwards all ports matches any port, so skip those whose replies would go to the kernel.
        let named = nat.and_then(|nat| nat.named_port(address, is_own, &w.tuple));
        let named = named.filter(|port| w.tuple.protocol != proto::ICMP && !is_of_program(*port));
        let is_cone = nat.is_some_and(|nat| nat.is_full_cone(address));
        let is_free = move |port: &u16| {
            let leads_to_server =
                nat.is_some_and(|nat| nat.is_forwarded(address, *port, w.tuple.protocol, is_own));
            let ends = Tuple { src: address, src_port: *port, ..w.tuple };
            let is_others = is_cone && book.is_mapped(&ends);
            !(leads_to_server || is_of_program(*port) || is_others || self.is_gateways(w, *port))
        };
        named.into_iter().chain(port_order::in_order(&w.tuple, ports, has_low).filter(is_free))
    }

    /// Returns true if the flow is UDP and the VPN gateway uses `port` on its redundancy group's addresses.
    fn is_gateways(&self, w: &Work, port: u16) -> bool {
        w.tuple.protocol == proto::UDP && self.gateway.is_some_and(|gateway| gateway.has_port(port))
    }

    /// Returns true if the session's public source address is still valid on `port`, the egress interface: it
    /// is a virtual or interface address there. Always true without source NAT, and for pool and static NAT
    /// addresses, which are not tied to an interface.
    #[inline]
    pub(in crate::engine) fn is_given_out_at(&self, book: &Book, slot: SlotId, port: PortId) -> bool {
        let (Some(outside), Some(nat)) = (book.outside_ends(slot), book.nat()) else { return true };
        outside.src == book.sessions.first_tuple(slot).src
            || nat.is_of_pool(outside.src)
            || nat.is_own_address(outside.src)
            || self.is_address_behind(port, outside.src)
            || nat.shares_interfaces() && interface_address(book, port) == Some(outside.src)
    }
}

fn interface_address(book: &Book, port: PortId) -> Option<Addr> {
    book.routes.port(port)?.ipv4
}

/// Returns the tuple, after NAT, of the outgoing packet that `packet` replies to or quotes in an ICMP error.
pub(in crate::engine) fn answered(packet: &Packet) -> Tuple {
    match &packet.l4_info {
        L4::IcmpError(error) => error.embedded,
        _ => packet.tuple.reversed(),
    }
}

/// Reverses IPv6 prefix translation in the parsed headers of a packet to a host's public address. Returns
/// true if the destination was translated.
#[inline]
pub(in crate::engine) fn restore_prefix(book: &Book, packet: &mut Packet) -> bool {
    let Some(nat) = book.nat().filter(|nat| !packet.v4 && nat.has_prefixes()) else { return false };
    let Some(host) = nat.inward(packet.tuple.dst) else { return false };
    packet.tuple.dst = host;
    if let L4::IcmpError(error) = &mut packet.l4_info {
        error.embedded.src = nat.inward(error.embedded.src).unwrap_or(error.embedded.src);
    }
    true
}

/// Applies IPv6 prefix translation to the frame, including the packet quoted in an ICMP error.
#[inline]
pub(in crate::engine) fn put_prefixes<F: Frame>(book: &Book, frame: &mut F, w: &Work, egress: &Egress) {
    let Some(nat) = book.nat().filter(|nat| !w.packet.v4 && nat.has_prefixes()) else { return };
    let outward = |host: Addr| {
        if w.by_prefix { nat.outward_anywhere(host) } else { nat.outward(egress.zone?, host) }
    };
    let own = w.packet.tuple;
    let quoted = match w.packet.l4_info {
        L4::IcmpError(error) => {
            Some([error.embedded.src, outward(error.embedded.dst).unwrap_or(error.embedded.dst)])
        }
        _ => None,
    };
    let seen = outward(own.src);
    if w.by_prefix || seen.is_some() {
        let new = NewPrefixes { addresses: [seen.unwrap_or(own.src), own.dst], quoted };
        rewrite::put_prefixes(frame.data_mut(), &w.packet, &new);
    }
}
