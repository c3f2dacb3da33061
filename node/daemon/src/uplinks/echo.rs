//! Sends ICMP echo requests through a chosen gateway, and receives the replies.
//!
//! A raw socket that supplies its own IP header is routed by the address that it is sent to, whatever the header
//! says. A probe that is sent to the gateway therefore needs no route to its target.

use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::sync::LazyLock;
use tidegate_dataplane::addr::proto;
use tidegate_dataplane::nat::pings::FIRST_NAT_ICMP_ID;
use tidegate_dataplane::packet::checksum::{fold_and_complement, ones_complement_sum, pseudo_header_sum};
use tidegate_netlink::UplinkHop;
use tokio::net::UdpSocket;
use tokio::sync::broadcast;

const IPPROTO_RAW: i32 = 255;
/// Lets probes overtake bulk traffic in the interface's queue.
const TC_PRIO_INTERACTIVE: u32 = 6;
const HOP_LIMIT: u8 = 64;
/// The ICMP header and a token.
const MESSAGE_BYTES: usize = 16;

/// Follows each message, so that the workers recognise the replies to a virtual address.
pub(crate) static PROBE_MARK: LazyLock<[u8; 8]> = LazyLock::new(rand::random);

type WorkerReplies = broadcast::Receiver<(IpAddr, [u8; MESSAGE_BYTES])>;

pub(super) struct EchoReply {
    pub(super) is_to_own_address: bool,
    pub(super) sender: IpAddr,
    pub(super) sequence: u16,
}

/// The sockets for one uplink.
pub(super) struct Pinger {
    pub(super) hop: UplinkHop,
    sender: Socket,
    /// A raw socket. Tokio's type only supplies the asynchronous calls.
    receiver: UdpSocket,
    worker_replies: WorkerReplies,
    identifier: u16,
    /// Keeps hosts that cannot see the probes from forging replies.
    token: [u8; 8],
}

impl Pinger {
    pub(super) fn open(hop: UplinkHop, worker_replies: WorkerReplies) -> io::Result<Pinger> {
        let (domain, icmp) = if hop.gateway.is_ipv6() {
            (Domain::IPV6, Protocol::ICMPV6)
        } else {
            (Domain::IPV4, Protocol::ICMPV4)
        };
        let sender = Socket::new(domain, Type::RAW.nonblocking(), Some(IPPROTO_RAW.into()))?;
        // On Linux, this option is the same for both families.
        sender.bind_device_by_index_v4(NonZeroU32::new(hop.ifindex))?;
        sender.set_priority(TC_PRIO_INTERACTIVE)?;
        let identifier = rand::random_range(1..FIRST_NAT_ICMP_ID);
        let receiver = Socket::new(domain, Type::RAW.nonblocking(), Some(icmp))?;
        receiver.attach_filter(&identifier_filter(identifier, hop.gateway.is_ipv6()))?;
        Ok(Pinger {
            hop,
            worker_replies,
            sender,
            receiver: UdpSocket::from_std(receiver.into())?,
            identifier,
            token: rand::random(),
        })
    }

    /// Sends one request. An error is equivalent to a lost probe.
    pub(super) fn send(&self, source: IpAddr, target: IpAddr, sequence: u16) {
        let length = (MESSAGE_BYTES + PROBE_MARK.len()) as u8;
        let (header, request_type, pseudo_header) = match (source, target) {
            // The kernel fills in the length, the ID and the checksum of an IPv4 header.
            (IpAddr::V4(from), IpAddr::V4(to)) => {
                let fields = [0x45, 0, 0, 0, 0, 0, 0, 0, HOP_LIMIT, proto::ICMP, 0, 0];
                ([&fields[..], &from.octets(), &to.octets()].concat(), 8, 0)
            }
            (IpAddr::V6(from), IpAddr::V6(to)) => {
                let fields = [0x60, 0, 0, 0, 0, length, proto::ICMPV6, HOP_LIMIT];
                let sum = pseudo_header_sum(source.into(), target.into(), proto::ICMPV6, length.into());
                ([&fields[..], &from.octets(), &to.octets()].concat(), 128, sum)
            }
            _ => return,
        };
        let mut message = [
            &[request_type, 0, 0, 0][..],
            &self.identifier.to_be_bytes(),
            &sequence.to_be_bytes(),
            &self.token,
            &*PROBE_MARK,
        ]
        .concat();
        let checksum = fold_and_complement(pseudo_header + ones_complement_sum(&message));
        message[2..4].copy_from_slice(&checksum.to_be_bytes());
        drop(self.sender.send_to(&[header, message].concat(), &SocketAddr::new(self.hop.gateway, 0).into()));
    }

    /// Waits for a reply to one of the requests.
    pub(super) async fn receive(&mut self) -> EchoReply {
        let mut packet = [0; 128];
        loop {
            let (reply, is_to_own_address) = tokio::select! {
                received = self.receiver.recv_from(&mut packet) => {
                    let parse = |(length, sender): (usize, SocketAddr)| {
                        Some((sender.ip(), *packet[..length].strip_suffix(&*PROBE_MARK)?.last_chunk()?))
                    };
                    (received.ok().and_then(parse), true)
                }
                received = self.worker_replies.recv() => (received.ok(), false),
            };
            if let Some((sender, message @ [0 | 129, ..])) = reply
                && message.ends_with(&self.token)
            {
                return EchoReply {
                    is_to_own_address,
                    sender,
                    sequence: u16::from_be_bytes([message[6], message[7]]),
                };
            }
        }
    }
}

/// Returns a classic BPF program that accepts only one ICMP identifier, so that a ping flood cannot fill the socket.
fn identifier_filter(identifier: u16, is_v6: bool) -> [SockFilter; 5] {
    const LOAD_X: u16 = 0x01;
    const LOAD_X_WITH_IPV4_HEADER_LENGTH: u16 = 0xb1;
    const LOAD_HALF_WORD_AT_X: u16 = 0x48;
    const JUMP_IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    [
        // Only an IPv4 socket receives the IP header.
        SockFilter::new(if is_v6 { LOAD_X } else { LOAD_X_WITH_IPV4_HEADER_LENGTH }, 0, 0, 0),
        SockFilter::new(LOAD_HALF_WORD_AT_X, 0, 0, 4),
        SockFilter::new(JUMP_IF_EQUAL, 0, 1, identifier.into()),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}
