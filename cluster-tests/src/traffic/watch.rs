//! Monitors a host's interface to see which MAC addresses claim an IP address, and which send TCP resets.
//!
//! ARP requests and neighbour solicitations are sent from a separate, fictitious station. The host's kernel
//! therefore learns nothing from the replies, and must find its gateway from what the nodes send to the host
//! itself.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use etherparse::{LaxNetSlice, LaxSlicedPacket, PacketBuilder, TransportSlice};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::{Crew, RawWire};
use crate::LabError;
use crate::sys::Netns;

pub type MacBytes = [u8; 6];

/// Locally administered MAC address of the probing station.
const STATION: MacBytes = [0x02, 0x74, 0x67, 0x61, 0x73, 0x6b];
/// Number of bytes captured per frame. TCP segments can be longer, but their headers fit.
const HEADERS_MAX: usize = 2048;
const BROADCAST: MacBytes = [0xff; 6];
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;

/// Monitors an interface and probes for addresses until dropped.
#[derive(Debug)]
pub struct AddressWatch {
    seen: Arc<Mutex<SeenAddresses>>,
    _crew: Crew,
}

#[derive(Debug, Default)]
struct SeenAddresses {
    claims: Vec<(IpAddr, AddressTurn)>,
    resets: Vec<AddressReset>,
}

/// A period during which only one MAC address claimed an IP address, in replies or unsolicited announcements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressTurn {
    pub mac: MacBytes,
    /// Time of the first claim.
    pub first: Instant,
    /// Time of the last claim.
    pub last: Instant,
}

/// A TCP RST received by the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressReset {
    /// Source MAC address of the frame.
    pub mac: MacBytes,
    pub from: SocketAddr,
    pub to: SocketAddr,
}

impl AddressWatch {
    /// Starts monitoring `ifname`, and probes for each of `addresses` once per `every`. `station` holds the
    /// probes' source addresses, which must be unused in the subnet.
    pub fn start(
        host: &Netns,
        ifname: &str,
        station: (Ipv4Addr, Ipv6Addr),
        addresses: &[IpAddr],
        every: Duration,
    ) -> Result<AddressWatch, LabError> {
        let wire = RawWire::open(host, ifname)?;
        wire.widen(8 << 20)?;
        let questions = addresses.iter().map(|address| question(station, *address));
        let questions: Vec<_> = questions
            .collect::<io::Result<_>>()
            .map_err(|error| LabError::system("write a question for an address", error))?;
        let seen = Arc::new(Mutex::new(SeenAddresses::default()));
        let (shared, mut crew) = (seen.clone(), Crew::default());
        crew.hire(host, || Ok(()), move |(), stop| watch(&wire, &questions, every, &shared, stop))?;
        Ok(AddressWatch { seen, _crew: crew })
    }

    /// Returns the periods in which `address` was claimed, in order. Two simultaneous claimants appear as
    /// alternating periods.
    pub fn turns(&self, address: IpAddr) -> Vec<AddressTurn> {
        lock(&self.seen).claims.iter().filter(|(of, _)| *of == address).map(|(_, turn)| *turn).collect()
    }

    /// Returns the longest time for which two stations both claimed `address`. Claims by one station less
    /// than `pause` apart count as continuous.
    pub fn contested(&self, address: IpAddr, pause: Duration) -> Duration {
        contested(&self.turns(address), pause)
    }

    /// Discards all recorded claims and resets.
    pub fn forget(&self) {
        *lock(&self.seen) = SeenAddresses::default();
    }

    /// Returns all recorded TCP resets.
    pub fn resets(&self) -> Vec<AddressReset> {
        lock(&self.seen).resets.clone()
    }
}

fn contested(turns: &[AddressTurn], pause: Duration) -> Duration {
    let mut reigns: Vec<AddressTurn> = Vec::new();
    for turn in turns {
        match reigns.iter_mut().rev().find(|reign| reign.mac == turn.mac) {
            Some(reign) if turn.first - reign.last < pause => reign.last = turn.last,
            _ => reigns.push(*turn),
        }
    }
    let both = |(number, a): (usize, &AddressTurn)| {
        let others = reigns[number + 1..].iter().filter(|b| b.mac != a.mac);
        others.map(|b| a.last.min(b.last).saturating_duration_since(a.first.max(b.first))).max()
    };
    reigns.iter().enumerate().filter_map(both).max().unwrap_or_default()
}

fn watch(
    wire: &RawWire,
    questions: &[Vec<u8>],
    every: Duration,
    seen: &Mutex<SeenAddresses>,
    stop: &AtomicBool,
) {
    let (mut due, mut buffer) = (Instant::now(), [0; HEADERS_MAX]);
    while !stop.load(Ordering::Relaxed) {
        let now = Instant::now();
        if now >= due {
            due = now + every;
            // Sending fails while the link is down. A later probe will get through.
            let _ = questions.iter().try_for_each(|question| wire.send(question));
        }
        let wait = PollTimeout::try_from(due.saturating_duration_since(now)).unwrap_or(PollTimeout::ZERO);
        // The poll result is not needed, because the receive below does not block.
        let _ = poll(&mut [PollFd::new(wire.as_fd(), PollFlags::POLLIN)], wait);
        while let Ok(Some(length)) = wire.try_receive(&mut buffer) {
            lock(seen).take(&buffer[..length], Instant::now());
        }
    }
}

impl SeenAddresses {
    fn take(&mut self, frame: &[u8], now: Instant) {
        let (Some(mac), Ok(packet)) = (frame.get(6..12), LaxSlicedPacket::from_ethernet(frame)) else {
            return;
        };
        let mac = MacBytes::try_from(mac).unwrap_or_default();
        if mac == STATION {
            return;
        }
        if let Some(address) = claimed(&packet) {
            self.claim(address, mac, now);
        }
        if let Some((from, to)) = reset(&packet) {
            self.resets.push(AddressReset { mac, from, to });
        }
    }

    fn claim(&mut self, address: IpAddr, mac: MacBytes, now: Instant) {
        let newest = self.claims.iter_mut().rev().find(|(of, _)| *of == address);
        match newest {
            Some((_, turn)) if turn.mac == mac => turn.last = now,
            _ => self.claims.push((address, AddressTurn { mac, first: now, last: now })),
        }
    }
}

/// Returns the address that a packet claims: the sender address of an ARP packet, or the target of a
/// neighbour advertisement.
fn claimed(packet: &LaxSlicedPacket<'_>) -> Option<IpAddr> {
    if let Some(LaxNetSlice::Arp(arp)) = &packet.net {
        let sender: [u8; 4] = arp.sender_protocol_addr().try_into().ok()?;
        // An ARP probe has the sender address 0.0.0.0 and claims nothing.
        return Some(IpAddr::from(sender)).filter(|sender| !sender.is_unspecified());
    }
    match &packet.transport {
        Some(TransportSlice::Icmpv6(icmp)) if icmp.type_u8() == NEIGHBOUR_ADVERTISEMENT => {
            let target: [u8; 16] = icmp.slice().get(8..24)?.try_into().ok()?;
            Some(target.into())
        }
        _ => None,
    }
}

fn reset(packet: &LaxSlicedPacket<'_>) -> Option<(SocketAddr, SocketAddr)> {
    let Some(TransportSlice::Tcp(tcp)) = &packet.transport else { return None };
    let (from, to): (IpAddr, IpAddr) = match packet.net.as_ref()? {
        LaxNetSlice::Ipv4(v4) => (v4.header().source_addr().into(), v4.header().destination_addr().into()),
        LaxNetSlice::Ipv6(v6) => (v6.header().source_addr().into(), v6.header().destination_addr().into()),
        LaxNetSlice::Arp(_) => return None,
    };
    tcp.rst().then_some(((from, tcp.source_port()).into(), (to, tcp.destination_port()).into()))
}

/// Builds an ARP request or neighbour solicitation for `address`.
fn question((v4, v6): (Ipv4Addr, Ipv6Addr), address: IpAddr) -> io::Result<Vec<u8>> {
    match address {
        IpAddr::V4(address) => {
            // An ARP request for IPv4 over Ethernet (RFC 826).
            let head = [&BROADCAST[..], &STATION, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1]].concat();
            let frame = [&head[..], &STATION, &v4.octets(), &[0; 6], &address.octets(), &[0; 18]].concat();
            Ok(frame)
        }
        IpAddr::V6(address) => {
            let [.., a, b, c] = address.octets();
            // The solicited-node group and its MAC (RFC 4291 section 2.7.1, RFC 2464 section 7).
            let group =
                Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]));
            let to = PacketBuilder::ethernet2(STATION, [0x33, 0x33, 0xff, a, b, c]);
            let option = [&[1, 1], &STATION[..]].concat();
            let mut frame = Vec::new();
            to.ipv6(v6.octets(), group.octets(), 255)
                .icmpv6_raw(NEIGHBOUR_SOLICITATION, 0, [0; 4])
                .write(&mut frame, &[&address.octets()[..], &option].concat())
                .map_err(io::Error::other)?;
            Ok(frame)
        }
    }
}

fn lock(seen: &Mutex<SeenAddresses>) -> MutexGuard<'_, SeenAddresses> {
    seen.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the frame of an ARP reply from `mac`.
    fn answer(mac: MacBytes, address: Ipv4Addr) -> Vec<u8> {
        let head = [&STATION[..], &mac, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 2]].concat();
        [&head[..], &mac, &address.octets(), &STATION, &[10, 0, 0, 9], &[0; 18]].concat()
    }

    /// Fails if two stations that answer at the same time are merged, or if one station's consecutive claims
    /// are split.
    #[test]
    fn stations_take_turns_when_both_answer() {
        let (mut seen, start) = (SeenAddresses::default(), Instant::now());
        let address = Ipv4Addr::new(10, 0, 0, 1);
        let [a, b] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];
        for (ms, mac) in [(0, a), (1, a), (2, b), (3, a)] {
            seen.take(&answer(mac, address), start + Duration::from_millis(ms));
        }
        seen.take(&answer(b, Ipv4Addr::new(10, 0, 0, 2)), start);
        let turns: Vec<_> =
            seen.claims.iter().filter(|(of, _)| *of == address).map(|(_, turn)| turn.mac).collect();
        assert_eq!(turns, [a, b, a]);
        assert_eq!(seen.claims[0].1.last, start + Duration::from_millis(1));
    }
    /// Fails if alternating replies from two nodes are not seen as a conflict, or if a node that resumes
    /// later is treated as never having stopped.
    #[test]
    fn an_address_is_contested_while_two_stations_have_it() {
        let start = Instant::now();
        let [a, b] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];
        let turn = |mac, first, last| {
            let at = |ms| start + Duration::from_millis(ms);
            AddressTurn { mac, first: at(first), last: at(last) }
        };
        let pause = Duration::from_millis(100);
        let both = [turn(a, 0, 500), turn(b, 510, 510), turn(a, 520, 530), turn(b, 540, 900)];
        assert_eq!(contested(&both, pause), Duration::from_millis(20));
        let one_by_one = [turn(a, 0, 500), turn(b, 510, 900), turn(a, 910, 990)];
        assert_eq!(contested(&one_by_one, pause), Duration::ZERO);
    }
}
