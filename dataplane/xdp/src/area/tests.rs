//! Tests of frame numbering and ownership.

use super::*;

const SMALL_CONFIG: UmemConfig = UmemConfig { worker_count: 2, frames_per_worker: 8, frame_bytes: 2048 };

// Fails if a pool gets another pool's frames, or if a frame number is computed incorrectly.
#[test]
fn frames_have_unique_number_and_owner() {
    let (area, pools) = UmemArea::new(SMALL_CONFIG).unwrap();
    let mut seen = FrameLedger::new(0..area.frames_total());
    for (worker, pool) in pools.iter().enumerate() {
        assert_eq!(pool.len(), 8);
        for frame in pool {
            assert_eq!(usize::from(area.owning_worker(frame)), worker);
            assert!(seen.insert(area.frame_number(frame)));
        }
    }
    assert_eq!(seen.len(), 16);
}

// Fails if `reclaim_buffer` takes a buffer that was never lent to the kernel, which would duplicate the
// frame.
#[test]
fn buffer_not_lent_is_rejected() {
    let (area, mut pools) = UmemArea::new(SMALL_CONFIG).unwrap();
    let mut lent = FrameLedger::new(0..area.frames_total());
    let frame = pools[1].pop().unwrap();
    let number = area.frame_number(&frame);
    assert!(area.worker_areas[1].reclaim_buffer(&mut lent, frame.0).is_none());
    lent.insert(number);
    let recovered = area.worker_areas[1].recover_lent_frames(lent);
    assert_eq!(recovered.len(), 1);
    assert_eq!(area.frame_number(&recovered[0]), number);
}

// Fails if a packet that a driver placed at a nonstandard offset is not moved to the standard offset.
#[test]
fn packet_at_nonstandard_offset_is_realigned() {
    let (area, mut pools) = UmemArea::new(SMALL_CONFIG).unwrap();
    let mut lent = FrameLedger::new(0..area.frames_total());
    let mut frame = pools[1].pop().unwrap();
    let number = area.frame_number(&frame);
    assert!(frame.write(&[9; 80]));
    frame.0.get_data_mut()[..80].copy_from_slice(&std::array::from_fn::<u8, 80, _>(|i| i as u8));
    lent.insert(number);
    frame.set_len(64);
    let moved = area.worker_areas[1].realign_packet(number, frame.0, HEADROOM + 16);
    assert_eq!(moved.data().len(), 64);
    assert_eq!(moved.data()[..4], [16, 17, 18, 19]);
    assert_eq!(area.frame_number(&moved), number);
}

// Fails if a frame loses its number in a ring, which resets the metadata, or when its port is set.
#[test]
fn reclaimed_frame_keeps_its_number() {
    let (area, mut pools) = UmemArea::new(SMALL_CONFIG).unwrap();
    let mut lent = area.worker_areas[1].new_ledger();
    let mut buffer = pools[1].pop().unwrap().0;
    assert!(lent.insert(raw_frame_number(&buffer)));
    *buffer.get_user_mut() = FrameMetadata::default();
    let mut frame = area.worker_areas[1].reclaim_buffer(&mut lent, buffer).unwrap();
    frame.set_port(PortId(3));
    assert_eq!(area.frame_number(&frame), 15);
}

// Fails if a frame of another worker could reach a fill ring, where its offset would name the wrong frame.
#[test]
fn area_takes_only_its_own_frames() {
    for worker in 0..2 {
        let (area, pools) = UmemArea::new(SMALL_CONFIG).unwrap();
        let mut mixed: Vec<PortFrame> = pools.into_iter().flatten().collect();
        let taken: Vec<PortFrame> = area.worker_areas[worker].take_own_frames(&mut mixed, 16).collect();
        assert_eq!((taken.len(), mixed.len()), (8, 8));
        assert!(taken.iter().all(|frame| usize::from(area.owning_worker(frame)) == worker));
    }
}

// Fails if a socket registers more than its worker's frames. Each worker has one socket here.
#[test]
fn registered_frames_grow_linearly_with_workers() {
    let registered = [1, 8, 32].map(|worker_count| {
        let (area, _) = UmemArea::new(UmemConfig { worker_count, ..SMALL_CONFIG }).unwrap();
        area.worker_areas().iter().map(|area| area.raw_area().get_buf_num()).sum::<usize>()
    });
    assert_eq!(registered, [8, 64, 256]);
}

// Fails if an unsupported frame size or frame count is accepted.
#[test]
fn invalid_frame_layouts_are_rejected() {
    assert!(matches!(
        UmemArea::new(UmemConfig { frame_bytes: 1500, ..SMALL_CONFIG }),
        Err(UmemError::InvalidFrameSize(1500))
    ));
    assert!(matches!(
        UmemArea::new(UmemConfig { frames_per_worker: 0, ..SMALL_CONFIG }),
        Err(UmemError::InvalidFrameCount)
    ));
    assert!(matches!(
        UmemArea::new(UmemConfig { frames_per_worker: u32::MAX, ..SMALL_CONFIG }),
        Err(UmemError::InvalidFrameCount)
    ));
}

// Fails if a jumbo frame is handed out twice, returns to the wrong worker, or could reach a socket.
#[test]
fn jumbo_frames_have_unique_number_and_owner() {
    let (area, pools) = UmemArea::new(SMALL_CONFIG).unwrap();
    assert!(!pools.iter().flatten().any(PortFrame::is_jumbo));
    let mut seen = FrameLedger::new(0..area.frames_total() + 2 * UmemArea::JUMBO_FRAMES_PER_WORKER);
    for worker in 0..2 {
        let mut pool = area.take_jumbo_pool(worker);
        assert!(pool[0].write(&[1; JUMBO_FRAME_CAPACITY]));
        for frame in &pool {
            assert!(frame.is_jumbo() && !area.worker_areas.iter().any(|area| area.contains(frame)));
            assert_eq!(area.owning_worker(frame), worker);
            assert!(area.frame_number(frame) >= area.frames_total());
            assert!(seen.insert(area.frame_number(frame)));
        }
        assert!(area.take_jumbo_pool(worker).is_empty());
    }
    assert_eq!(seen.len(), 2 * UmemArea::JUMBO_FRAMES_PER_WORKER);
}
