//! Tests for frames that are transmitted on more than one interface (J13).

use super::*;

/// Returns a 16-byte command frame whose last byte is `number`.
fn frame(what: u8, arg: u8, number: u8) -> Vec<u8> {
    let mut bytes = vec![0xee; 16];
    (bytes[0], bytes[1], bytes[15]) = (what, arg, number);
    bytes
}

// Fails if a copy is missing, is made from the wrong frame, is reordered, or keeps the original's source MAC
// address.
#[test]
fn copies_leave_beside_their_frames_and_in_order() {
    let mut b = WorkerRig::new(1);
    for number in 0..4 {
        b.wires[0][0].send(&frame(if number == 2 { DROP } else { COPY }, 0, number));
    }
    b.settle();
    let originals = b.wires[0][1].take();
    assert_eq!(originals, [0, 1, 3].map(|number| frame(COPY, 0, number)));
    let copies = b.wires[0][0].take();
    assert_eq!(copies.iter().map(|copy| copy[15]).collect::<Vec<_>>(), [0, 1, 3]);
    assert!(copies.iter().all(|copy| copy[..6] == originals[0][..6] && copy[6..12] == [0; 6]));
    assert!(b.audit().is_whole());
}

// Fails if a copy that gets no free frame is dropped without being counted, or causes the original to be
// dropped too.
#[test]
fn without_a_free_frame_a_copy_is_counted_as_lost() {
    let mut b = WorkerRig::new(1);
    let pool = std::mem::take(&mut b.workers[0].pool);
    b.wires[0][0].send(&frame(COPY, 0, 7));
    b.pass(0);
    b.workers[0].pool.extend(pool);
    b.settle();
    assert_eq!(b.wires[0][1].take(), [frame(COPY, 0, 7)]);
    assert!(b.wires[0][0].take().is_empty());
    assert_eq!(b.dropped(0, DropReason::MulticastCopyLost), 1);
    assert!(b.audit().is_whole());
}
