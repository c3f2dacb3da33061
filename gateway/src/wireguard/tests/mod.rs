//! Tests with WireGuard devices connected by a simulated network. A lab test covers interoperability with
//! `wireguard-go`.

mod handshake_jobs;
mod peer_state;
mod takeover;
mod tunnels;

use super::message::MessageType;
use super::*;
use crate::datagram::{DatagramHeader, MAX_HEADER_LEN};
use crate::drops::TunnelDropReason;
use sha2::{Digest, Sha256};
use std::net::SocketAddr;
use std::sync::Arc;
use tidegate_dataplane::time::Now;
use tidegate_rules::{PresharedKey, SecretKey, WireGuardEndpoint, WireGuardPeer};

/// Indexes into [`TestNetwork::hosts`]: the gateway's active node, its standby, and a phone.
const ACTIVE: usize = 0;
const STANDBY: usize = 1;
const PHONE: usize = 2;
const GATEWAY_ADDR: &str = "203.0.113.1:51820";
const PHONE_ADDR: &str = "198.51.100.7:4000";
/// Addresses inside the tunnel.
const SERVER_IP: &str = "10.0.2.5";
const PHONE_TUNNEL_IP: &str = "10.98.0.1";
/// Byte values from which the private keys are built.
const GATEWAY_KEY_BYTE: u8 = 16;
const PHONE_KEY_BYTE: u8 = 32;

fn socket_addr(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

fn peer_config(key: u8, allowed: &str) -> WireGuardPeer {
    WireGuardPeer {
        name: format!("peer{key}").into(),
        public_key: public_key(&SecretKey([key; 32])),
        preshared_key: PresharedKey::Known(SecretKey([7; 32])),
        allowed_ips: vec![allowed.parse().unwrap()],
        endpoint: None,
        keepalive_s: 0,
        zone: "tunnel".into(),
        mtu: 1280,
    }
}

fn phone_peer() -> WireGuardPeer {
    peer_config(PHONE_KEY_BYTE, "10.98.0.1/32")
}

/// Returns an IP packet whose length requires padding.
fn packet(src: &str, dst: &str) -> Vec<u8> {
    packet_with_ecn(src, dst, 0)
}

fn packet_with_ecn(src: &str, dst: &str, ecn: u8) -> Vec<u8> {
    let [src, dst] = [src, dst].map(|ip| SocketAddr::new(ip.parse().unwrap(), 9));
    let mut header = [0; MAX_HEADER_LEN];
    let length = DatagramHeader { src, dst, ecn }.write(b"hello", &mut header).unwrap();
    [&header[..length], b"hello"].concat()
}

/// Records the output of a device.
#[derive(Default)]
struct RecordedOutput {
    sent: Vec<(UdpEndpoints, Vec<u8>)>,
    /// The ECN bits of the last datagram.
    last_ecn: u8,
    delivered: Vec<Vec<u8>>,
    dropped: Vec<TunnelDropReason>,
}

impl DeviceOutput for RecordedOutput {
    fn send_datagram(&mut self, endpoints: UdpEndpoints, ecn: u8, datagram: &[u8]) -> bool {
        self.last_ecn = ecn;
        self.sent.push((endpoints, datagram.to_vec()));
        true
    }

    fn deliver_decrypted(&mut self, _: usize, packet: &[u8]) -> bool {
        self.delivered.push(packet.to_vec());
        true
    }

    fn count_drop(&mut self, reason: TunnelDropReason) {
        self.dropped.push(reason);
    }
}

struct TestHost {
    device: Device,
    output: RecordedOutput,
    /// The address at which the other sides see this one. It may differ from the local address, as with NAT.
    public_addr: SocketAddr,
    /// How far this side's wall clock is behind.
    clock_lag_ms: u64,
    is_alive: bool,
}

impl TestHost {
    fn new(key: u8, seed: u8, peers: &[WireGuardPeer], public_addr: &str) -> TestHost {
        let mut state = [seed; 32];
        let entropy = move |bytes: &mut [u8]| {
            state = Sha256::digest(state).into();
            bytes.copy_from_slice(&state[..bytes.len()]);
        };
        let mut device = Device::new(SecretKey([key; 32]), Box::new(entropy));
        device.set_peers(&peers.iter().cloned().map(Arc::new).collect::<Vec<_>>(), Now(0));
        TestHost {
            device,
            output: RecordedOutput::default(),
            public_addr: socket_addr(public_addr),
            clock_lag_ms: 0,
            is_alive: true,
        }
    }

    fn unix_ms(&self, now: Now) -> u64 {
        1_800_000_000_000 + now.0 - self.clock_lag_ms
    }
}

struct TestNetwork {
    hosts: Vec<TestHost>,
    now: Now,
    /// Every datagram sent so far, as (sender, destination, datagram).
    sent_log: Vec<(usize, SocketAddr, Vec<u8>)>,
    /// Drops the next datagram of this kind from this side.
    drop_next: Option<(usize, MessageType)>,
}

impl TestNetwork {
    /// Creates an active node, its standby, and a phone configured with the gateway's endpoint.
    fn new() -> TestNetwork {
        let gateway = WireGuardPeer {
            endpoint: Some(WireGuardEndpoint::Address(socket_addr(GATEWAY_ADDR))),
            ..peer_config(GATEWAY_KEY_BYTE, "10.0.0.0/8")
        };
        let node = |seed| TestHost::new(GATEWAY_KEY_BYTE, seed, &[phone_peer()], GATEWAY_ADDR);
        let mut phone = TestHost::new(PHONE_KEY_BYTE, 3, std::slice::from_ref(&gateway), PHONE_ADDR);
        phone.device.set_resolved_endpoints(
            &gateway.public_key,
            vec![UdpEndpoints { local: socket_addr(PHONE_ADDR), remote: socket_addr(GATEWAY_ADDR) }],
            Now(0),
        );
        let mut net = TestNetwork {
            hosts: vec![node(1), node(2), phone],
            now: Now(1_000),
            sent_log: Vec::new(),
            drop_next: None,
        };
        net.activate(ACTIVE);
        net.activate(PHONE);
        net
    }

    /// Like `new`, but with an established tunnel that is replicated to the standby.
    fn connected() -> TestNetwork {
        let mut net = TestNetwork::new();
        assert!(net.send_from_phone() && net.send_to_phone(ACTIVE));
        net.replicate(ACTIVE, STANDBY);
        net
    }

    fn activate(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        host.device.activate(self.now, host.unix_ms(self.now));
    }

    fn replicate(&mut self, from: usize, to: usize) {
        let (update, _) = self.hosts[from].device.peer_update_after_seq(0, self.now);
        self.hosts[to].device.merge_update(update, self.now);
    }

    /// Injects a datagram from an arbitrary remote address.
    fn inject(&mut self, host: usize, remote: SocketAddr, mut datagram: Vec<u8>) {
        let TestHost { device, output, public_addr, .. } = &mut self.hosts[host];
        device.receive_datagram(
            UdpEndpoints { local: *public_addr, remote },
            0,
            &mut datagram,
            self.now,
            output,
        );
    }

    /// Runs all devices until they are idle, without advancing time.
    fn run_until_idle(&mut self) {
        loop {
            let mut sent = Vec::new();
            for (host_index, TestHost { device, output, public_addr, .. }) in
                self.hosts.iter_mut().enumerate().filter(|(_, it)| it.is_alive)
            {
                while device.has_handshake_work() {
                    device.run_handshake_step(self.now, output);
                }
                sent.extend(
                    output
                        .sent
                        .drain(..)
                        .map(|(endpoints, datagram)| (host_index, *public_addr, endpoints.remote, datagram)),
                );
            }
            if sent.is_empty() {
                return;
            }
            for (from, source, to, datagram) in sent {
                self.sent_log.push((from, to, datagram.clone()));
                let is_lost = self
                    .drop_next
                    .take_if(|it| Some(it.1) == MessageType::from_datagram(&datagram) && it.0 == from)
                    .is_some();
                let receiver = self
                    .hosts
                    .iter()
                    .rposition(|it| it.is_alive && it.device.is_active() && it.public_addr == to);
                if let Some(host) = receiver.filter(|_| !is_lost) {
                    self.inject(host, source, datagram);
                }
            }
        }
    }

    fn advance_ms(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.now.0 += 100;
            for host in self.hosts.iter_mut().filter(|it| it.is_alive) {
                host.device.run_timers(self.now, host.unix_ms(self.now), &mut host.output);
            }
            self.run_until_idle();
        }
    }

    /// Sends a packet, and returns true if it arrives immediately and unchanged.
    fn send_and_check(&mut self, [from, to]: [usize; 2], packet: &[u8]) -> bool {
        let TestHost { device, output, .. } = &mut self.hosts[from];
        device.send_packet(packet, self.now, output);
        self.run_until_idle();
        std::mem::take(&mut self.hosts[to].output.delivered).iter().any(|it| it == packet)
    }

    /// Returns true if a packet from the phone reaches the active node.
    fn send_from_phone(&mut self) -> bool {
        let node = if self.hosts[STANDBY].device.is_active() { STANDBY } else { ACTIVE };
        self.send_and_check([PHONE, node], &packet(PHONE_TUNNEL_IP, SERVER_IP))
    }

    fn send_to_phone(&mut self, node: usize) -> bool {
        self.send_and_check([node, PHONE], &packet(SERVER_IP, PHONE_TUNNEL_IP))
    }

    /// Returns the datagrams of one kind that a side has sent, with their destinations.
    fn sent_messages(&self, host: usize, message_type: MessageType) -> Vec<(SocketAddr, Vec<u8>)> {
        let matching = self.sent_log.iter().filter(|(from, _, datagram)| {
            *from == host && MessageType::from_datagram(datagram) == Some(message_type)
        });
        matching.map(|(_, to, datagram)| (*to, datagram.clone())).collect()
    }

    fn last_sent(&self, host: usize, message_type: MessageType) -> Vec<u8> {
        self.sent_messages(host, message_type).pop().unwrap().1
    }

    fn take_drops(&mut self, host: usize) -> Vec<TunnelDropReason> {
        std::mem::take(&mut self.hosts[host].output.dropped)
    }

    /// Returns the phone's endpoint as known to a node.
    fn phone_endpoint(&self, node: usize) -> Option<SocketAddr> {
        self.hosts[node].device.peer_statuses().next()?.endpoint
    }
}
