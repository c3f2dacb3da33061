//! Tests for VLAN interfaces on the XDP fast path. Both interfaces are on one device, as on a trunk.

use super::tcp::drive::FastPathDriver;
use super::*;
use std::time::{Duration, Instant};
use tidegate_xdp::program::VirtualMacEntry;

const DOT1Q: u16 = 0x8100;
const DOT1AD: u16 = 0x88a8;
const UNKNOWN_VLAN: u16 = 7;
/// The priority and drop eligibility bits of a tag, which the fast path must ignore and must not forward.
const PRIORITY_BITS: u16 = 0xb000;

/// Returns `frame` with a tag inserted after the MAC addresses.
fn with_tag(frame: &[u8], ethertype: u16, tci: u16) -> Vec<u8> {
    [&frame[..12], &ethertype.to_be_bytes()[..], &tci.to_be_bytes()[..], &frame[12..]].concat()
}

/// Returns `frame` as it appears on the wire in `vlan`, which is 0 for an untagged interface.
fn in_vlan(frame: &[u8], vlan: u16, priority_bits: u16) -> Vec<u8> {
    if vlan == 0 { frame.to_vec() } else { with_tag(frame, DOT1Q, vlan | priority_bits) }
}

/// A device with both interfaces. Like a worker, it exchanges untagged frames with its caller.
pub(super) struct Trunk {
    pub(super) fastpath: KernelFastPath,
    vlans: [u16; 2],
}

impl Trunk {
    fn new(vlans: [u16; 2]) -> Trunk {
        Trunk::with_fastpath(KernelFastPath::new(64), vlans)
    }

    pub(super) fn with_fastpath(mut fastpath: KernelFastPath, vlans: [u16; 2]) -> Trunk {
        let untagged_port = PORTS.into_iter().find(|port| vlans[usize::from(port.0)] == 0);
        let device_mac = untagged_port.map_or([2, 8, 8, 8, 8, 8], |port| port_mac(port).0);
        let mut program = XdpProgram::load_with_fastpath(untagged_port, device_mac, &fastpath.maps).unwrap();
        for (port, vlan) in PORTS.into_iter().zip(vlans) {
            // The member count shares a field with the VLAN ID, so make one interface a bond.
            let devices = vec![egress_ifindex(&fastpath.taps); if port == PORTS[0] { 1 } else { 16 }];
            fastpath.maps.enable_vlan_egress(port, &devices, None, port_mac(port).0, vlan).unwrap();
            program.configure_vlan_fastpath(vlan, Some(port), &fastpath.maps).unwrap();
        }
        fastpath.taps.iter().for_each(|taps| taps.attach(PORTS[0], &mut program, &fastpath.maps));
        fastpath.programs[0] = program;
        Trunk { fastpath, vlans }
    }

    fn assert_slow_path(&self, frame: &[u8], case: &str) {
        let mut output = frame.to_vec();
        assert!(!self.fastpath.run(PORTS[0], &mut output), "{case}");
        assert_eq!(output, frame, "{case}");
    }

    /// Checks that the untagged `frame` of `port` takes the slow path in every wrong encapsulation.
    fn assert_wrong_tags_take_slow_path(&mut self, port: PortId, frame: &[u8]) {
        let (vlan, other_vlan) = (self.vlans[usize::from(port.0)], self.vlans[usize::from(1 - port.0)]);
        let tagged = with_tag(frame, DOT1Q, vlan);
        self.assert_slow_path(&in_vlan(frame, UNKNOWN_VLAN, 0), "unknown VLAN");
        self.assert_slow_path(&with_tag(frame, DOT1Q, PRIORITY_BITS), "VLAN 0");
        self.assert_slow_path(&with_tag(frame, DOT1AD, vlan), "802.1ad");
        self.assert_slow_path(&with_tag(&tagged, DOT1Q, vlan), "double tag");
        let mut spoofed = in_vlan(frame, other_vlan, 0);
        spoofed[..6].copy_from_slice(&port_mac(PortId(1 - port.0)).0);
        self.assert_slow_path(&spoofed, "the other interface's VLAN and MAC address");
        if vlan != 0 {
            self.assert_slow_path(frame, "no tag");
            self.fastpath.programs[0].configure_vlan_fastpath(vlan, None, &self.fastpath.maps).unwrap();
            self.assert_slow_path(&tagged, "disabled VLAN");
            self.fastpath.programs[0].configure_vlan_fastpath(vlan, Some(port), &self.fastpath.maps).unwrap();
        }
    }
}

impl FastPathDriver for Trunk {
    fn attach(&mut self, engine: &mut Engine) {
        self.fastpath.attach(engine);
    }

    fn forward(&mut self, port: PortId, frame: &mut Vec<u8>) -> bool {
        self.assert_wrong_tags_take_slow_path(port, frame);
        let (vlan, egress_vlan) = (self.vlans[usize::from(port.0)], self.vlans[usize::from(1 - port.0)]);
        let input = in_vlan(frame, vlan, PRIORITY_BITS);
        let mut output = input.clone();
        if !self.fastpath.run(PORTS[0], &mut output) {
            assert_eq!(output, input, "a frame for the slow path was modified");
            return false;
        }
        let tag_len = if egress_vlan == 0 { 0 } else { 4 };
        *frame = [&output[..12], &output[12 + tag_len..]].concat();
        assert_eq!(output, in_vlan(frame, egress_vlan, 0), "wrong egress tag");
        true
    }
}

/// One direction gains a tag and the other loses it. Odd seeds use NAT, and all use IPv4 and IPv6.
#[root_test]
fn pushed_and_popped_tags_match_engine() {
    for (seed, vlans) in [(1, [0, 100]), (2, [0, 100]), (3, [4094, 0]), (4, [4094, 0])] {
        compare_with_engine(&mut Trunk::new(vlans), seed);
    }
}

/// The device has no untagged interface, and its MAC address is that of neither VLAN interface.
#[root_test]
fn rewritten_tags_match_engine() {
    for seed in 1..=4 {
        compare_with_engine(&mut Trunk::new([1, 0x234]), seed);
    }
}

/// A trunk whose hosts send to a virtual MAC address.
struct VirtualMacTrunk(Trunk);

impl VirtualMacTrunk {
    const MAC: Mac = Mac([0, 0, 0x5e, 0, 1, 1]);

    fn accept_on(&mut self, ports: &[PortId]) {
        let entries = PORTS.map(|port| {
            let lease = Duration::from_secs(if ports.contains(&port) { 3_600 } else { 0 });
            let entry =
                VirtualMacEntry { own_mac: port_mac(port), accepted_until: Some(Instant::now() + lease) };
            ((self.0.vlans[usize::from(port.0)], Self::MAC), entry)
        });
        self.0.fastpath.programs[0].set_virtual_macs(&entries.into()).unwrap();
    }
}

impl FastPathDriver for VirtualMacTrunk {
    fn attach(&mut self, engine: &mut Engine) {
        self.0.attach(engine);
    }

    fn forward(&mut self, port: PortId, frame: &mut Vec<u8>) -> bool {
        let [vlan, egress_vlan] = [port.0, 1 - port.0].map(|index| self.0.vlans[usize::from(index)]);
        let mut sent = in_vlan(&[&Self::MAC.0, &frame[6..]].concat(), vlan, 0);
        self.accept_on(&[PortId(1 - port.0)]);
        assert!(!self.0.fastpath.run(PORTS[0], &mut sent.clone()), "only the other VLAN has a lease");
        self.accept_on(&PORTS);
        let is_forwarded = frame.starts_with(&port_mac(port).0) && self.0.fastpath.run(PORTS[0], &mut sent);
        if is_forwarded {
            *frame = [&sent[..12], &sent[if egress_vlan == 0 { 12 } else { 16 }..]].concat();
        }
        is_forwarded
    }
}

/// Fails if the fast path ignores the first or a later virtual MAC address, or applies a lease to another VLAN.
#[root_test]
fn frames_for_virtual_mac_match_engine() {
    for (seed, vlans) in [(1, [0, 100]), (2, [7, 5])] {
        compare_with_engine(&mut VirtualMacTrunk(Trunk::new(vlans)), seed);
    }
}
