//! Tests for an interface on a bond in native mode. The rig's two devices are its members.

use super::*;

const BOND_PORT: u8 = 2;
const BOND_VLAN: u16 = 10;

/// Returns a UDP frame to be sent on the bond. `flags` is the high byte of the IPv4 fragment field.
fn udp_frame(is_ipv6: bool, src_port: u16, flags: u8) -> Vec<u8> {
    let mut frame = vec![OP_TRANSMIT, BOND_PORT, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    if is_ipv6 {
        frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 8, 17, 64]);
        frame.extend(1..=32_u8);
    } else {
        frame.extend([0x08, 0x00, 0x45, 0, 0, 28, 0, 0, flags, 0, 64, 17, 0, 0, 10, 0, 0, 1, 10, 0, 1, 2]);
    }
    frame.extend(src_port.to_be_bytes());
    frame.extend([0, 53, 0, 8, 0, 0]);
    frame
}

fn connect_bond(rig: &mut WorkerRig, worker: usize, active: &[u32], path: TransmitPath) {
    for ifindex in 0..2 {
        let segment = DeviceAndVlan { ifindex, vlan: BOND_VLAN };
        rig.workers[worker].map_ingress_segment_to_port(PortId(BOND_PORT), segment);
    }
    let members = active.iter().map(|ifindex| (*ifindex, path)).collect();
    rig.workers[worker].connect_bond_port(PortId(BOND_PORT), BOND_VLAN, members);
}

/// Sends 128 flows to `worker`, and returns the frames that each member sent on the queues of worker 0.
fn send_flows(rig: &mut WorkerRig, worker: usize, is_ipv6: bool, flags: u8) -> [Vec<Vec<u8>>; 2] {
    for src_port in 40_000..40_128 {
        rig.wires[worker][0].send(&udp_frame(is_ipv6, src_port, flags));
        rig.run_until_idle();
    }
    [0, 1].map(|member| rig.wires[0][member].take_sent())
}

// Fails if the ports are not hashed, the tag is missing, or the choice depends on the worker.
#[test]
fn flows_spread_over_members() {
    let mut rig = WorkerRig::new(2);
    connect_bond(&mut rig, 0, &[0, 1], TransmitPath::Queue(0));
    connect_bond(&mut rig, 1, &[1, 0], TransmitPath::Via(0));
    for is_ipv6 in [false, true] {
        let sent = send_flows(&mut rig, 0, is_ipv6, 0x40);
        assert!(sent.iter().all(|frames| frames.len() >= 39), "{} to {}", sent[0].len(), sent[1].len());
        assert!(sent.iter().flatten().all(|frame| frame[12..16] == [0x81, 0, 0, 10]));
        assert_eq!(send_flows(&mut rig, 1, is_ipv6, 0x40), sent);
    }
    assert!(rig.audit().is_consistent());
}

// Fails if the payload of a fragment is taken for ports, which would spread one datagram over the members.
#[test]
fn fragments_use_one_member() {
    let mut rig = WorkerRig::new(1);
    connect_bond(&mut rig, 0, &[0, 1], TransmitPath::Queue(0));
    assert!(send_flows(&mut rig, 0, false, 0x20).iter().any(|frames| frames.len() == 128));
}

// Fails if an inactive member transmits, or if a bond without an active member does not count its drops.
#[test]
fn only_active_members_transmit() {
    let mut rig = WorkerRig::new(1);
    connect_bond(&mut rig, 0, &[1], TransmitPath::Queue(0));
    assert_eq!(send_flows(&mut rig, 0, false, 0).map(|frames| frames.len()), [0, 128]);
    connect_bond(&mut rig, 0, &[], TransmitPath::Queue(0));
    assert_eq!(send_flows(&mut rig, 0, false, 0).map(|frames| frames.len()), [0, 0]);
    assert_eq!(rig.drop_count(0, DropReason::PortDown), 128);
}

// Fails if the counters of a member are lost with its queues, or if the other member's queue is not found at
// its new position.
#[test]
fn removed_member_keeps_its_counters() {
    let mut rig = WorkerRig::new(1);
    connect_bond(&mut rig, 0, &[0, 1], TransmitPath::Queue(0));
    let sent = send_flows(&mut rig, 0, false, 0);
    connect_bond(&mut rig, 0, &[1], TransmitPath::Queue(0));
    rig.close(0, 0);
    assert_eq!(rig.workers[0].closed_queue_stats[&PortId(BOND_PORT)].tx_packets, sent[0].len() as u64);
    rig.wires[0][1].send(&udp_frame(false, 1, 0));
    rig.run_until_idle();
    assert_eq!(rig.wires[0][1].take_sent().len(), 1);
}
