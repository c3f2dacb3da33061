//! Tests with WireGuard devices connected by a simulated network. A lab test covers interoperability with
//! `wireguard-go`.

mod takeover;
mod tunnels;

use super::message::Kind;
use super::*;
use crate::datagram::{DatagramHead, HEADER_MAX};
use crate::drops::TunnelDrop;
use sha2::{Digest, Sha256};
use std::net::SocketAddr;
use std::sync::Arc;
use tidegate_dataplane::time::Now;
use tidegate_rules::{Endpoint, PresharedKey, SecretKey, WireGuardPeer};

/// Indexes into [`Net::sides`]: the gateway's active node, its standby, and a phone.
const HOLDER: usize = 0;
const STANDBY: usize = 1;
const PHONE: usize = 2;
const GATEWAY_AT: &str = "203.0.113.1:51820";
const PHONE_AT: &str = "198.51.100.7:4000";
/// Addresses inside the tunnel.
const SERVER: &str = "10.0.2.5";
const ANN: &str = "10.98.0.1";
/// Byte values from which the private keys are built.
const GATEWAY_KEY: u8 = 16;
const PHONE_KEY: u8 = 32;

fn at(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn peer(key: u8, allowed: &str) -> WireGuardPeer {
    WireGuardPeer {
        name: format!("peer{key}").into(),
        public_key: public_key(&SecretKey([key; 32])),
        preshared_key: PresharedKey::Known(SecretKey([7; 32])),
        allowed: vec![allowed.parse().unwrap()],
        endpoint: None,
        keepalive_s: 0,
        zone: "tunnel".into(),
        mtu: 1280,
    }
}

fn ann() -> WireGuardPeer {
    peer(PHONE_KEY, "10.98.0.1/32")
}

/// Returns an IP packet whose length requires padding.
fn packet(src: &str, dst: &str) -> Vec<u8> {
    let [src, dst] = [src, dst].map(|ip| SocketAddr::new(ip.parse().unwrap(), 9));
    let mut header = [0; HEADER_MAX];
    let length = DatagramHead { src, dst, ecn: 0 }.write(b"hello", &mut header).unwrap();
    [&header[..length], b"hello"].concat()
}

/// Records the output of a device.
#[derive(Default)]
struct Out {
    sent: Vec<(Ends, Vec<u8>)>,
    delivered: Vec<Vec<u8>>,
    dropped: Vec<TunnelDrop>,
}

impl Wires for Out {
    fn send(&mut self, ends: Ends, datagram: &[u8]) -> bool {
        self.sent.push((ends, datagram.to_vec()));
        true
    }

    fn deliver(&mut self, _: usize, packet: &[u8]) -> bool {
        self.delivered.push(packet.to_vec());
        true
    }

    fn dropped(&mut self, why: TunnelDrop) {
        self.dropped.push(why);
    }
}

struct Side {
    device: Device,
    out: Out,
    /// The address at which the other sides see this one. It may differ from the local address, as with NAT.
    seen_at: SocketAddr,
    /// How far this side's wall clock is behind.
    behind_ms: u64,
    is_alive: bool,
}

impl Side {
    fn new(key: u8, seed: u8, peers: &[WireGuardPeer], seen_at: &str) -> Side {
        let mut state = [seed; 32];
        let entropy = move |bytes: &mut [u8]| {
            state = Sha256::digest(state).into();
            bytes.copy_from_slice(&state[..bytes.len()]);
        };
        let mut device = Device::new(SecretKey([key; 32]), Box::new(entropy));
        device.go_by(&peers.iter().cloned().map(Arc::new).collect::<Vec<_>>(), Now(0));
        Side { device, out: Out::default(), seen_at: at(seen_at), behind_ms: 0, is_alive: true }
    }

    fn unix_ms(&self, now: Now) -> u64 {
        1_800_000_000_000 + now.0 - self.behind_ms
    }
}

struct Net {
    sides: Vec<Side>,
    now: Now,
    /// Every datagram sent so far, as (sender, destination, datagram).
    wire: Vec<(usize, SocketAddr, Vec<u8>)>,
    /// Drops the next datagram of this kind from this side.
    loses: Option<(usize, Kind)>,
}

impl Net {
    /// Creates an active node, its standby, and a phone configured with the gateway's endpoint.
    fn new() -> Net {
        let gateway = WireGuardPeer {
            endpoint: Some(Endpoint::Address(at(GATEWAY_AT))),
            ..peer(GATEWAY_KEY, "10.0.0.0/8")
        };
        let node = |seed| Side::new(GATEWAY_KEY, seed, &[ann()], GATEWAY_AT);
        let mut phone = Side::new(PHONE_KEY, 3, std::slice::from_ref(&gateway), PHONE_AT);
        phone.device.found(
            &gateway.public_key,
            vec![Ends { local: at(PHONE_AT), remote: at(GATEWAY_AT) }],
            Now(0),
        );
        let mut net =
            Net { sides: vec![node(1), node(2), phone], now: Now(1_000), wire: Vec::new(), loses: None };
        net.take_over(HOLDER);
        net.take_over(PHONE);
        net
    }

    /// Like `new`, but with an established tunnel that is replicated to the standby.
    fn connected() -> Net {
        let mut net = Net::new();
        assert!(net.goes_up() && net.goes_down(HOLDER));
        net.tell(HOLDER, STANDBY);
        net
    }

    fn take_over(&mut self, side: usize) {
        let side = &mut self.sides[side];
        side.device.take_over(self.now, side.unix_ms(self.now));
    }

    fn tell(&mut self, from: usize, to: usize) {
        let (news, _) = self.sides[from].device.news_after(0, self.now);
        self.sides[to].device.learn(news, self.now);
    }

    /// Injects a datagram from an arbitrary remote address.
    fn give(&mut self, side: usize, remote: SocketAddr, mut datagram: Vec<u8>) {
        let Side { device, out, seen_at, .. } = &mut self.sides[side];
        device.receive(Ends { local: *seen_at, remote }, &mut datagram, self.now, out);
    }

    /// Runs all devices until they are idle, without advancing time.
    fn settle(&mut self) {
        loop {
            let mut sent = Vec::new();
            for (number, Side { device, out, seen_at, .. }) in
                self.sides.iter_mut().enumerate().filter(|(_, it)| it.is_alive)
            {
                while device.has_work() {
                    device.work(self.now, out);
                }
                sent.extend(
                    out.sent.drain(..).map(|(ends, datagram)| (number, *seen_at, ends.remote, datagram)),
                );
            }
            if sent.is_empty() {
                return;
            }
            for (from, source, to, datagram) in sent {
                self.wire.push((from, to, datagram.clone()));
                let is_lost =
                    self.loses.take_if(|it| Some(it.1) == Kind::of(&datagram) && it.0 == from).is_some();
                let there =
                    self.sides.iter().rposition(|it| it.is_alive && it.device.serves() && it.seen_at == to);
                if let Some(side) = there.filter(|_| !is_lost) {
                    self.give(side, source, datagram);
                }
            }
        }
    }

    fn pass(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.now.0 += 100;
            for side in self.sides.iter_mut().filter(|it| it.is_alive) {
                side.device.tick(self.now, side.unix_ms(self.now), &mut side.out);
            }
            self.settle();
        }
    }

    /// Sends a packet, and returns true if it arrives immediately and unchanged.
    fn carries(&mut self, [from, to]: [usize; 2], packet: &[u8]) -> bool {
        let Side { device, out, .. } = &mut self.sides[from];
        device.send(packet, self.now, out);
        self.settle();
        std::mem::take(&mut self.sides[to].out.delivered).iter().any(|it| it == packet)
    }

    /// Returns true if a packet from the phone reaches the active node.
    fn goes_up(&mut self) -> bool {
        let node = if self.sides[STANDBY].device.serves() { STANDBY } else { HOLDER };
        self.carries([PHONE, node], &packet(ANN, SERVER))
    }

    fn goes_down(&mut self, node: usize) -> bool {
        self.carries([node, PHONE], &packet(SERVER, ANN))
    }

    /// Returns the datagrams of one kind that a side has sent, with their destinations.
    fn sent(&self, side: usize, kind: Kind) -> Vec<(SocketAddr, Vec<u8>)> {
        let all =
            self.wire.iter().filter(|(from, _, datagram)| *from == side && Kind::of(datagram) == Some(kind));
        all.map(|(_, to, datagram)| (*to, datagram.clone())).collect()
    }

    fn last(&self, side: usize, kind: Kind) -> Vec<u8> {
        self.sent(side, kind).pop().unwrap().1
    }

    fn dropped(&mut self, side: usize) -> Vec<TunnelDrop> {
        std::mem::take(&mut self.sides[side].out.dropped)
    }

    /// Returns the phone's endpoint as known to a node.
    fn endpoint(&self, node: usize) -> Option<SocketAddr> {
        self.sides[node].device.peers().next()?.endpoint
    }
}
