//! Tests for VLAN interfaces that share a device: assigning frames to interfaces, and adding and removing
//! tags.

use super::*;
use crate::stats::QueueStats;

const DEVICE: u32 = 1;

/// Returns a command frame with an EtherType and an optional VLAN tag.
fn frame(what: u8, arg: u8, tag: Option<u16>) -> Vec<u8> {
    let mut frame = vec![what, arg, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12];
    frame.extend(tag.iter().flat_map(|tag| [0x81, 0, (tag >> 8) as u8, *tag as u8]));
    frame.extend([0x08, 0x00, 0x45, 1, 2, 3]);
    frame
}

/// Sets up a trunk: interface 1 handles the device's untagged frames, and interfaces 2 and 3 handle VLANs 10
/// and 20.
fn trunk() -> WorkerRig {
    let mut b = WorkerRig::new(1);
    for (port, vlan) in [(2, 10), (3, 20)] {
        b.workers[0].connect(PortId(port), PortSegment { device: DEVICE, vlan }, TransmitPath::Queue(0));
    }
    b
}

fn counted(b: &mut WorkerRig, port: u8) -> QueueStats {
    let mut all = b.workers[0].closed.get(&PortId(port)).copied().unwrap_or_default();
    b.workers[0].report().1.iter().filter(|r| r.port == PortId(port)).for_each(|r| all.add(&r.stats));
    all
}

// Fails if a tagged frame is assigned to the wrong interface, or keeps its tag when it leaves through an
// untagged interface.
#[test]
fn a_tag_says_whose_a_frame_is_and_is_taken_out() {
    let mut b = trunk();
    // VLAN ID 0 means untagged. The bits above the VLAN ID are the priority.
    for (tag, port) in [(None, 1), (Some(0xe000), 1), (Some(10), 2), (Some(0xa014), 3)] {
        let before = counted(&mut b, port).rx_packets;
        b.wires[0][1].send(&frame(TRANSMIT, 0, tag));
        b.settle();
        assert_eq!(b.wires[0][0].take(), [frame(TRANSMIT, 0, None)], "{tag:x?}");
        assert_eq!(counted(&mut b, port).rx_packets, before + 1, "{tag:x?} is port {port}'s");
    }
    // A frame of an unknown VLAN keeps its tag, so the engine drops it. The same applies to a frame that is
    // truncated within the tag.
    for stranger in [frame(TRANSMIT, 0, Some(30)), frame(TRANSMIT, 0, Some(10))[..15].to_vec()] {
        b.wires[0][1].send(&stranger);
        b.settle();
        assert_eq!(b.wires[0][0].take(), [stranger]);
    }
    assert_eq!([1, 2, 3].map(|port| counted(&mut b, port).rx_packets), [4, 1, 1]);
    assert!(b.audit().is_whole());
}

// Fails if a frame leaves a VLAN interface without its tag, or leaves an untagged interface with a tag.
#[test]
fn a_frame_gets_the_tag_of_the_port_that_it_leaves_by() {
    let mut b = trunk();
    for (port, tag) in [(1, None), (2, Some(10)), (3, Some(20))] {
        b.wires[0][0].send(&frame(TRANSMIT, port, None));
        b.settle();
        assert_eq!(b.wires[0][1].take(), [frame(TRANSMIT, port, tag)]);
        assert_eq!(counted(&mut b, port).tx_packets, 1);
    }
    // A frame that fills its buffer has no space for a tag.
    let mut full = frame(TRANSMIT, 2, None);
    full.resize(b.area.frame_capacity(), 0);
    b.wires[0][0].send(&full);
    b.settle();
    assert!(b.wires[0][1].take().is_empty() && b.audit().is_whole());
}

// Fails if a disconnected interface still receives frames, or if its counters decrease or move to another
// interface.
#[test]
fn a_port_that_leaves_a_device_takes_its_numbers_along() {
    let mut b = trunk();
    for tag in [None, Some(10), Some(10), Some(20)] {
        b.wires[0][1].send(&frame(DROP, 0, tag));
    }
    b.settle();
    let all = |b: &mut WorkerRig| [1, 2, 3].map(|port| counted(b, port).rx_packets);
    assert_eq!(all(&mut b), [1, 2, 1]);
    for leaves in [2, 1, 3] {
        b.workers[0].disconnect(PortId(leaves));
        assert_eq!(all(&mut b), [1, 2, 1], "after port {leaves}");
    }
    b.wires[0][1].send(&frame(TRANSMIT, 0, Some(10)));
    b.wires[0][0].send(&frame(TRANSMIT, 2, None));
    b.settle();
    assert_eq!(b.wires[0][0].take(), [frame(TRANSMIT, 0, Some(10))], "nobody's, with its tag");
    assert_eq!(b.dropped(0, DropReason::PortDown), 1);
    assert_eq!(all(&mut b), [1, 2, 1]);
}
