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
use nix::poll::{PollFd, PollFlags};

use super::{PacketSocket, TrafficThreads, wait_for_sockets};
use crate::LabError;
use crate::sys::Netns;

pub type MacBytes = [u8; 6];

/// Locally administered MAC address of the probing station.
const PROBE_MAC: MacBytes = [0x02, 0x74, 0x67, 0x61, 0x73, 0x6b];
/// Number of bytes captured per frame. TCP segments can be longer, but their headers fit.
const CAPTURE_BYTES: usize = 2048;
const BROADCAST_MAC: MacBytes = [0xff; 6];
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;

/// Monitors an interface and probes for addresses until dropped.
#[derive(Debug)]
pub struct AddressMonitor {
    observations: Arc<Mutex<Observations>>,
    _threads: TrafficThreads,
}

/// The claims that show a station to be the active node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CountedClaims {
    /// Every claim counts, and the monitor also sends unicast requests to these nodes.
    All { node_macs: Vec<MacBytes> },
    /// Only broadcast announcements and replies to broadcast requests count. With `balance`, a standby invites
    /// single hosts and answers their unicast requests.
    BroadcastOnly,
    /// Like `All`, for nodes with a virtual MAC address. A claim counts for the node whose switch port it enters. Each of
    /// `ports` is that port's name, and the node's own MAC address.
    BySwitchPort { switch: Netns, ports: Vec<(String, MacBytes)> },
}

/// The requests that a monitor sends.
struct Probes {
    broadcast: Vec<Vec<u8>>,
    unicast: Vec<Vec<u8>>,
}

#[derive(Debug, Default)]
struct Observations {
    ignores_unicast_claims: bool,
    claims: Vec<(IpAddr, ClaimPeriod)>,
    resets: Vec<ObservedReset>,
}

/// A period during which only one MAC address claimed an IP address, in replies or unsolicited announcements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClaimPeriod {
    pub mac: MacBytes,
    /// Time of the first claim.
    pub first_claim: Instant,
    /// Time of the last claim.
    pub last_claim: Instant,
}

/// A TCP RST received by the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedReset {
    /// Source MAC address of the frame.
    pub mac: MacBytes,
    pub from: SocketAddr,
    pub to: SocketAddr,
}

impl AddressMonitor {
    /// Starts monitoring `ifname`, and probes for each of `addresses` once per `interval`. `probe_source` holds the
    /// probes' source addresses, which must be unused in the subnet.
    pub fn start(
        host: &Netns,
        ifname: &str,
        probe_source: (Ipv4Addr, Ipv6Addr),
        addresses: &[IpAddr],
        interval: Duration,
        counted: &CountedClaims,
    ) -> Result<AddressMonitor, LabError> {
        let socket = PacketSocket::open(host, ifname)?;
        let (source_v4, source_v6): (Ipv4Addr, Ipv6Addr) = probe_source;
        let build = |(node, address): (Option<MacBytes>, &IpAddr)| {
            build_probe(source_v4, source_v6, *address, node)
                .map_err(|error| LabError::system("build a request for an address", error))
        };
        let (mut taps, ignores_unicast_claims) = (Vec::new(), *counted == CountedClaims::BroadcastOnly);
        let node_macs: Vec<MacBytes> = match counted {
            CountedClaims::All { node_macs } => node_macs.clone(),
            CountedClaims::BroadcastOnly => Vec::new(),
            CountedClaims::BySwitchPort { switch, ports } => {
                for (name, mac) in ports {
                    taps.push((PacketSocket::open(switch, name)?, *mac));
                }
                ports.iter().map(|(_, mac)| *mac).collect()
            }
        };
        let unicast = node_macs.iter().flat_map(|mac| addresses.iter().map(|address| (Some(*mac), address)));
        let probes = Probes {
            broadcast: addresses.iter().map(|address| build((None, address))).collect::<Result<_, _>>()?,
            unicast: unicast.map(build).collect::<Result<_, _>>()?,
        };
        let observations =
            Arc::new(Mutex::new(Observations { ignores_unicast_claims, ..Observations::default() }));
        let (shared, mut threads) = (observations.clone(), TrafficThreads::default());
        threads.spawn(
            host,
            || Ok(()),
            move |(), stop| monitor_loop(&socket, &taps, &probes, interval, &shared, stop),
        )?;
        Ok(AddressMonitor { observations, _threads: threads })
    }

    /// Returns the periods in which `address` was claimed, in order. Two simultaneous claimants appear as
    /// alternating periods.
    pub fn claim_periods(&self, address: IpAddr) -> Vec<ClaimPeriod> {
        lock(&self.observations)
            .claims
            .iter()
            .filter(|(claimed_ip, _)| *claimed_ip == address)
            .map(|(_, period)| *period)
            .collect()
    }

    /// Returns the longest time for which two stations both claimed `address`. Claims by one station less
    /// than `max_gap` apart count as continuous.
    pub fn longest_conflict(&self, address: IpAddr, max_gap: Duration) -> Duration {
        longest_conflict(&self.claim_periods(address), max_gap)
    }

    /// Discards all recorded claims and resets.
    pub fn clear(&self) {
        let mut observations = lock(&self.observations);
        observations.claims.clear();
        observations.resets.clear();
    }

    /// Returns all recorded TCP resets.
    pub fn resets(&self) -> Vec<ObservedReset> {
        lock(&self.observations).resets.clone()
    }
}

fn longest_conflict(periods: &[ClaimPeriod], max_gap: Duration) -> Duration {
    let mut merged_periods: Vec<ClaimPeriod> = Vec::new();
    for period in periods {
        match merged_periods.iter_mut().rev().find(|merged| merged.mac == period.mac) {
            Some(merged) if period.first_claim - merged.last_claim < max_gap => {
                merged.last_claim = period.last_claim
            }
            _ => merged_periods.push(*period),
        }
    }
    let longest_overlap = |(number, a): (usize, &ClaimPeriod)| {
        let others = merged_periods[number + 1..].iter().filter(|b| b.mac != a.mac);
        others
            .map(|b| {
                a.last_claim.min(b.last_claim).saturating_duration_since(a.first_claim.max(b.first_claim))
            })
            .max()
    };
    merged_periods.iter().enumerate().filter_map(longest_overlap).max().unwrap_or_default()
}

/// Observes the host's `socket`, or else the `taps` on the nodes' switch ports, each with the address of its node.
fn monitor_loop(
    socket: &PacketSocket,
    taps: &[(PacketSocket, MacBytes)],
    probes: &Probes,
    interval: Duration,
    observations: &Mutex<Observations>,
    stop: &AtomicBool,
) {
    let (mut due, mut buffer) = (Instant::now(), [0; CAPTURE_BYTES]);
    let mut unicast_probes = probes.unicast.iter().cycle();
    while !stop.load(Ordering::Relaxed) {
        let now = Instant::now();
        if now >= due {
            due = now + interval;
            // Sending fails while the link is down. A later probe will get through.
            let _ =
                probes.broadcast.iter().chain(unicast_probes.next()).try_for_each(|probe| socket.send(probe));
        }
        let wait = due.saturating_duration_since(now);
        let sockets = taps.iter().map(|(tap, _)| tap).chain([socket]);
        wait_for_sockets(
            &mut sockets.map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN)).collect::<Vec<_>>(),
            wait,
        );
        while let Ok(Some(length)) = socket.try_receive(&mut buffer) {
            if taps.is_empty() {
                lock(observations).record_frame(&buffer[..length], Instant::now());
            }
        }
        for (tap, node_mac) in taps {
            while let Ok(Some(length)) = tap.try_receive_ingress(&mut buffer) {
                buffer[6..12].copy_from_slice(node_mac);
                lock(observations).record_frame(&buffer[..length], Instant::now());
            }
        }
    }
}

impl Observations {
    fn record_frame(&mut self, frame: &[u8], now: Instant) {
        let (Some(mac), Ok(packet)) = (frame.get(6..12), LaxSlicedPacket::from_ethernet(frame)) else {
            return;
        };
        let mac = MacBytes::try_from(mac).unwrap_or_default();
        if mac == PROBE_MAC {
            return;
        }
        let answers_probe = frame.starts_with(&PROBE_MAC) && !is_announcement(&packet);
        let is_counted = !self.ignores_unicast_claims || frame[0] & 1 != 0 || answers_probe;
        if let Some(address) = claimed_address(&packet).filter(|_| is_counted) {
            self.record_claim(address, mac, now);
        }
        if let Some((from, to)) = reset_endpoints(&packet) {
            self.resets.push(ObservedReset { mac, from, to });
        }
    }

    fn record_claim(&mut self, address: IpAddr, mac: MacBytes, now: Instant) {
        let newest = self.claims.iter_mut().rev().find(|(claimed_ip, _)| *claimed_ip == address);
        match newest {
            Some((_, period)) if period.mac == mac => period.last_claim = now,
            _ => self.claims.push((address, ClaimPeriod { mac, first_claim: now, last_claim: now })),
        }
    }
}

/// Returns the address that a packet claims: the sender address of an ARP packet, or the target of a
/// neighbour advertisement.
fn claimed_address(packet: &LaxSlicedPacket<'_>) -> Option<IpAddr> {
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

/// Returns true for gratuitous ARP, and for an IPv6 packet to a multicast address.
fn is_announcement(packet: &LaxSlicedPacket<'_>) -> bool {
    match &packet.net {
        Some(LaxNetSlice::Arp(arp)) => arp.sender_protocol_addr() == arp.target_protocol_addr(),
        Some(LaxNetSlice::Ipv6(v6)) => v6.header().destination_addr().is_multicast(),
        _ => false,
    }
}

fn reset_endpoints(packet: &LaxSlicedPacket<'_>) -> Option<(SocketAddr, SocketAddr)> {
    let Some(TransportSlice::Tcp(tcp)) = &packet.transport else { return None };
    let (from, to): (IpAddr, IpAddr) = match packet.net.as_ref()? {
        LaxNetSlice::Ipv4(v4) => (v4.header().source_addr().into(), v4.header().destination_addr().into()),
        LaxNetSlice::Ipv6(v6) => (v6.header().source_addr().into(), v6.header().destination_addr().into()),
        LaxNetSlice::Arp(_) => return None,
    };
    tcp.rst().then_some(((from, tcp.source_port()).into(), (to, tcp.destination_port()).into()))
}

/// Builds an ARP request or neighbour solicitation for `address`, to `node` or else to all stations.
fn build_probe(
    source_v4: Ipv4Addr,
    source_v6: Ipv6Addr,
    address: IpAddr,
    node: Option<MacBytes>,
) -> io::Result<Vec<u8>> {
    match address {
        IpAddr::V4(address) => {
            // An ARP request for IPv4 over Ethernet (RFC 826).
            let head =
                [&node.unwrap_or(BROADCAST_MAC)[..], &PROBE_MAC, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 1]].concat();
            let frame =
                [&head[..], &PROBE_MAC, &source_v4.octets(), &[0; 6], &address.octets(), &[0; 18]].concat();
            Ok(frame)
        }
        IpAddr::V6(address) => {
            let [.., a, b, c] = address.octets();
            // The solicited-node group and its MAC (RFC 4291 section 2.7.1, RFC 2464 section 7).
            let group =
                Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]));
            let (mac, destination) = node.map_or(([0x33, 0x33, 0xff, a, b, c], group), |mac| (mac, address));
            let to = PacketBuilder::ethernet2(PROBE_MAC, mac);
            let option = [&[1, 1], &PROBE_MAC[..]].concat();
            let mut frame = Vec::new();
            to.ipv6(source_v6.octets(), destination.octets(), 255)
                .icmpv6_raw(NEIGHBOUR_SOLICITATION, 0, [0; 4])
                .write(&mut frame, &[&address.octets()[..], &option].concat())
                .map_err(io::Error::other)?;
            Ok(frame)
        }
    }
}

fn lock(observations: &Mutex<Observations>) -> MutexGuard<'_, Observations> {
    observations.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the frame of an ARP reply from `mac`.
    fn arp_reply(mac: MacBytes, address: Ipv4Addr) -> Vec<u8> {
        let head = [&PROBE_MAC[..], &mac, &[8, 6, 0, 1, 8, 0, 6, 4, 0, 2]].concat();
        [&head[..], &mac, &address.octets(), &PROBE_MAC, &[10, 0, 0, 9], &[0; 18]].concat()
    }

    /// Fails if two stations that answer at the same time are merged, or if one station's consecutive claims
    /// are split.
    #[test]
    fn simultaneous_claimants_appear_as_alternating_periods() {
        let (mut observations, start) = (Observations::default(), Instant::now());
        let address = Ipv4Addr::new(10, 0, 0, 1);
        let [a, b] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];
        for (ms, mac) in [(0, a), (1, a), (2, b), (3, a)] {
            observations.record_frame(&arp_reply(mac, address), start + Duration::from_millis(ms));
        }
        observations.record_frame(&arp_reply(b, Ipv4Addr::new(10, 0, 0, 2)), start);
        let claimants: Vec<_> = observations
            .claims
            .iter()
            .filter(|(claimed_ip, _)| *claimed_ip == address)
            .map(|(_, period)| period.mac)
            .collect();
        assert_eq!(claimants, [a, b, a]);
        assert_eq!(observations.claims[0].1.last_claim, start + Duration::from_millis(1));
    }

    /// Fails if a lab without `balance` overlooks a standby that invites a host or answers its unicast request.
    #[test]
    fn unicast_claims_count_unless_balanced() {
        let (standby, address) = ([2, 0, 0, 0, 0, 2], Ipv4Addr::new(10, 0, 0, 1));
        let (mut reply_to_host, mut invitation) = (arp_reply(standby, address), arp_reply(standby, address));
        reply_to_host[..6].copy_from_slice(&[2, 0, 0, 0, 0, 9]);
        invitation[38..42].copy_from_slice(&address.octets());
        for (frame, counts_with_balance) in
            [(reply_to_host, false), (invitation, false), (arp_reply(standby, address), true)]
        {
            let counts = [false, true].map(|ignores_unicast_claims| {
                let mut observations = Observations { ignores_unicast_claims, ..Observations::default() };
                observations.record_frame(&frame, Instant::now());
                !observations.claims.is_empty()
            });
            assert_eq!(counts, [true, counts_with_balance], "{frame:02x?}");
        }
    }

    /// Fails if alternating replies from two nodes are not seen as a conflict, or if a node that resumes
    /// later is treated as never having stopped.
    #[test]
    fn overlapping_claims_count_as_conflict() {
        let start = Instant::now();
        let [a, b] = [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 2]];
        let period = |mac, first_claim, last_claim| {
            let at = |ms| start + Duration::from_millis(ms);
            ClaimPeriod { mac, first_claim: at(first_claim), last_claim: at(last_claim) }
        };
        let max_gap = Duration::from_millis(100);
        let overlapping = [period(a, 0, 500), period(b, 510, 510), period(a, 520, 530), period(b, 540, 900)];
        assert_eq!(longest_conflict(&overlapping, max_gap), Duration::from_millis(20));
        let sequential = [period(a, 0, 500), period(b, 510, 900), period(a, 910, 990)];
        assert_eq!(longest_conflict(&sequential, max_gap), Duration::ZERO);
    }
}
