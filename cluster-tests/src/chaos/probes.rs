//! UDP probes that show which source addresses the pair forwards, through the virtual address and through each
//! node. No other traffic uses their addresses.

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::time::{Duration, Instant};

use crate::LabError;
use crate::lab::Lab;
use crate::sys::{Netns, StopFlag};

/// Number of source addresses.
pub(super) const SOURCE_COUNT: u8 = 9;
/// Last byte of the first source address, and of the first destination address.
const FIRST_HOST: u8 = 200;
const PORT: u16 = 7100;
/// Time for which the server waits for the probes of one burst. A later arrival is ignored.
const BURST_DURATION: Duration = Duration::from_millis(150);
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(20);

/// The client's next hop for a probe.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum NextHop {
    VirtualAddress,
    /// The own address of the node with this number.
    Node(u32),
}

pub(super) const NEXT_HOPS: [NextHop; 3] = [NextHop::VirtualAddress, NextHop::Node(1), NextHop::Node(2)];

/// The index of a probe's source address, and the probe's next hop.
pub(super) type Probe = (u8, NextHop);

impl fmt::Display for NextHop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NextHop::VirtualAddress => f.write_str("the virtual address"),
            NextHop::Node(number) => write!(f, "node{number}"),
        }
    }
}

/// The sockets of the probes. The ports never change, so a block first meets existing sessions, and then the
/// attempts to create them again.
#[derive(Debug)]
pub(super) struct Prober {
    /// One socket per source address.
    senders: Vec<UdpSocket>,
    receiver: UdpSocket,
    burst_number: u64,
}

pub(super) fn source_address(source: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 81, 1, FIRST_HOST + source)
}

/// Returns the server address that the client routes through `NEXT_HOPS[hop_index]`.
fn destination_address(hop_index: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 81, 2, FIRST_HOST + hop_index)
}

impl Prober {
    /// Adds the probes' addresses and routes to the client and the server, and opens the sockets.
    pub(super) fn open(lab: &Lab) -> Result<Prober, LabError> {
        let (client, server): (Netns, Netns) = (lab.client(), lab.server());
        // The other traffic shares the client's ARP entries, so ARP requests must not use a blocked address.
        client.set_sysctl("net/ipv4/conf/eth0/arp_announce", "2")?;
        for source in 0..SOURCE_COUNT {
            client.ip(&format!("address add {}/24 dev eth0", source_address(source)))?;
        }
        for (hop_index, next_hop) in (0..).zip(NEXT_HOPS) {
            let gateway: String = match next_hop {
                NextHop::VirtualAddress => lab.plan().gateways.outside.ipv4.clone(),
                NextHop::Node(number) => lab.plan().links[0].node_ipv4(number),
            };
            let destination: Ipv4Addr = destination_address(hop_index);
            server.ip(&format!("address add {destination}/24 dev eth0"))?;
            client.ip(&format!("route add {destination} via {gateway} dev eth0"))?;
        }
        let senders: Vec<UdpSocket> = client
            .run(|| (0..SOURCE_COUNT).map(open_sender).collect::<io::Result<Vec<UdpSocket>>>())?
            .map_err(|error| LabError::system("open the client's probe sockets", error))?;
        let receiver: UdpSocket = server
            .run(open_receiver)?
            .map_err(|error| LabError::system("open the server's probe socket", error))?;
        Ok(Prober { senders, receiver, burst_number: 0 })
    }

    /// Sends one probe from each source through each next hop, and returns the probes that reach the server.
    /// Probes of earlier bursts do not count, so each result was sent after this call began.
    pub(super) fn send_burst(&mut self, stop: &StopFlag) -> Result<BTreeSet<Probe>, LabError> {
        self.burst_number += 1;
        let burst: [u8; 8] = self.burst_number.to_be_bytes();
        for (source, sender) in (0..SOURCE_COUNT).zip(&self.senders) {
            for (hop_index, _) in (0..).zip(NEXT_HOPS) {
                let datagram: Vec<u8> = [burst.as_slice(), &[source, hop_index]].concat();
                // Sending can fail while a next hop is down. The probe then counts as not forwarded.
                let _ = sender.send_to(&datagram, (destination_address(hop_index), PORT));
            }
        }
        let start: Instant = Instant::now();
        let mut arrived: BTreeSet<Probe> = BTreeSet::new();
        let mut datagram: [u8; 10] = [0; 10];
        while start.elapsed() < BURST_DURATION {
            stop.check()?;
            if let Ok(10) = self.receiver.recv(&mut datagram)
                && datagram.starts_with(&burst)
                && let Some(next_hop) = NEXT_HOPS.get(usize::from(datagram[9]))
            {
                arrived.insert((datagram[8], *next_hop));
            }
        }
        Ok(arrived)
    }
}

fn open_sender(source: u8) -> io::Result<UdpSocket> {
    let socket: UdpSocket = UdpSocket::bind((source_address(source), 0))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

fn open_receiver() -> io::Result<UdpSocket> {
    let socket: UdpSocket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
    socket.set_read_timeout(Some(RECEIVE_TIMEOUT))?;
    Ok(socket)
}
