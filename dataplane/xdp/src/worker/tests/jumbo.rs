//! Tests for packets that do not fit into one packet buffer.

use super::*;

const JUMBO_FRAME_COUNT: usize = UmemArea::JUMBO_FRAMES_PER_WORKER as usize;

/// Returns a rig whose two devices have multi-buffer queues.
fn jumbo_rig(worker_count: u16) -> WorkerRig {
    let mut rig = WorkerRig::new(worker_count);
    for worker in 0..worker_count {
        for port in 0..PORT_COUNT {
            rig.close(worker, port);
            let w = usize::from(worker);
            let wire = rig.wires[w][usize::from(port)].clone();
            let io = FakeQueue::new_multi_buffer(&rig.area.worker_areas()[w], wire, QUEUE_RING_SIZE);
            rig.workers[w].add_queues(vec![DeviceQueue::new(port.into(), worker.into(), io)]);
            rig.workers[w].connect_port(PortId(port), segment(port), TransmitPath::Queue(worker.into()));
        }
    }
    rig
}

fn packet(opcode: u8, arg: u8, len: usize) -> Vec<u8> {
    [opcode, arg].into_iter().chain((2..len).map(|n| (n % 251) as u8)).collect()
}

fn tagged(packet: &[u8]) -> Vec<u8> {
    [&packet[..12], &[0x81, 0, 0, 10][..], &packet[12..]].concat()
}

/// Sends a packet to a device of worker 0, and lets all frames return to their pools.
fn deliver(rig: &mut WorkerRig, device: usize, packet: &[u8]) {
    rig.wires[0][device].send(packet);
    rig.run_until_idle();
}

fn assert_all_frames_returned(rig: &mut WorkerRig) {
    assert!(rig.audit().is_consistent());
    for worker in &rig.workers {
        assert_eq!(worker.jumbo_pool.free_frames.len(), JUMBO_FRAME_COUNT);
        assert!(worker.free_frames.iter().all(|frame| !frame.is_jumbo()));
    }
}

// Fails if joining or splitting corrupts a packet, or if a jumbo frame does not return to its owner.
#[test]
fn jumbo_packets_are_forwarded_unchanged() {
    let mut rig = jumbo_rig(2);
    for len in [60, 1792, 1793, 3584, 3585, 9014, 9472] {
        for worker in 0..2 {
            let sent = packet(OP_HAND_OVER, worker, len);
            deliver(&mut rig, 0, &sent);
            assert_eq!(rig.wires[usize::from(worker)][1].take_sent(), [sent], "{len} bytes");
        }
    }
    assert_all_frames_returned(&mut rig);
}

// Fails if the tag alone makes a packet too long for its buffer and the packet is lost, or if a packet that
// fits one buffer without its tag cannot leave through an ordinary socket.
#[test]
fn tags_cross_the_buffer_boundary() {
    let mut rig = jumbo_rig(1);
    rig.close(0, 0);
    rig.open(0, 0);
    rig.workers[0].connect_port(PortId(2), DeviceAndVlan { ifindex: 1, vlan: 10 }, TransmitPath::Queue(0));
    for len in [1788, 1789, 1792, 9014] {
        deliver(&mut rig, 1, &packet(OP_TRANSMIT, 2, len));
        assert_eq!(rig.wires[0][1].take_sent(), [tagged(&packet(OP_TRANSMIT, 2, len))], "{len} bytes");
    }
    deliver(&mut rig, 1, &tagged(&packet(OP_TRANSMIT, 0, 1792)));
    deliver(&mut rig, 1, &tagged(&packet(OP_TRANSMIT, 0, 1793)));
    assert_eq!(rig.wires[0][0].take_sent(), [packet(OP_TRANSMIT, 0, 1792)]);
    assert_eq!(rig.drop_count(0, DropReason::TransmitFull), 1);
    assert_all_frames_returned(&mut rig);
}

// Fails if a part is processed as a packet of its own, or if the drop is not counted.
#[test]
fn packet_that_cannot_be_joined_is_dropped() {
    let mut rig = jumbo_rig(1);
    deliver(&mut rig, 0, &[OP_TRANSMIT; 9473]);
    let pool = std::mem::take(&mut rig.workers[0].jumbo_pool.free_frames);
    deliver(&mut rig, 0, &[OP_TRANSMIT; 9014]);
    rig.workers[0].jumbo_pool.free_frames = pool;
    assert!(rig.wires[0][1].take_sent().is_empty());
    let queues = rig.workers[0].collect_stats().1;
    assert_eq!(queues.iter().map(|queue| queue.stats.kernel_dropped).sum::<u64>(), 2);
    assert_all_frames_returned(&mut rig);
}

// Fails if the copy of a multicast packet is limited to one buffer.
#[test]
fn multicast_copy_uses_a_jumbo_frame() {
    let mut rig = jumbo_rig(1);
    let sent = packet(OP_MULTICAST_COPY, 0, 9014);
    deliver(&mut rig, 0, &sent);
    assert_eq!(rig.wires[0][0].take_sent()[0][12..], sent[12..]);
    assert_eq!(rig.wires[0][1].take_sent(), [sent]);
    assert_all_frames_returned(&mut rig);
}

// Fails if waiting packets can take more than their share of the jumbo frames.
#[test]
fn waiting_jumbo_frames_are_limited() {
    let mut rig = jumbo_rig(8);
    for _ in 0..20 {
        deliver(&mut rig, 0, &packet(OP_AWAIT_NEIGHBOUR, 1, 9014));
        deliver(&mut rig, 0, &packet(OP_AWAIT_FIRST_FRAGMENT, 1, 9014));
    }
    assert_eq!((rig.workers[0].neighbour_queue.len(), rig.workers[0].fragment_queue.len()), (16, 16));
    assert_eq!(rig.drop_count(0, DropReason::NeighbourQueueFull), 4);
    assert_eq!(rig.drop_count(0, DropReason::FragmentQueueFull), 4);
}
