//! Tests with flipped bits and truncated files. The store must either be rejected or be read exactly as
//! written.

use super::disk::TestDisk;
use super::*;
use std::sync::mpsc;
use std::time::Duration;

/// Returns the store's disk images after a crash and after a clean shutdown, and their expected contents. The
/// last call is synced, so that only one result is valid.
fn images_and_model() -> (Vec<Vec<u8>>, StoreContents) {
    let disk = TestDisk::default();
    let mut store = RaftStore::create(disk.clone(), STORE_ID).unwrap();
    let mut model = StoreContents::default();
    let extra_calls = [
        StoreCall::Compact(test_snapshot(250, 6, 700_000)),
        append_call(test_entries(296..=330, 8, 9_000), new_hard_state(8, 1, 290)),
    ];
    for call in lifecycle_calls().into_iter().chain(extra_calls) {
        call.run(&mut store).unwrap();
        call.apply_to_model(&mut model);
    }
    let crashed_image = disk.image();
    store.close().unwrap();
    (vec![crashed_image, disk.image()], model)
}

#[derive(Default, Debug)]
struct CorruptionCounts {
    rejected: usize,
    intact: usize,
}

/// Opens each image that `corrupt_image` produces. A separate thread does the work, so that a hang can be
/// detected.
fn open_corrupted_images(
    model: &StoreContents,
    count: usize,
    mut corrupt_image: impl FnMut(usize) -> (String, Vec<u8>) + Send + 'static,
) -> CorruptionCounts {
    let (result_tx, result_rx) = mpsc::channel();
    let worker = std::thread::spawn(move || {
        for number in 0..count {
            let (description, image) = corrupt_image(number);
            let disk = TestDisk::from_image(&image);
            let result = RaftStore::open(disk.clone()).map(|mut store| {
                let actual = read_contents(&store);
                // A store that opens must also accept further writes.
                let next = new_hard_state(9, 2, 290);
                append_call(test_entries(331..=340, 9, 500), next).run(&mut store).unwrap();
                store.drop_without_writing();
                (actual, read_contents(&RaftStore::open(disk).unwrap()))
            });
            result_tx.send((description, result)).unwrap();
        }
    });
    let mut expected_after_write = model.clone();
    append_call(test_entries(331..=340, 9, 500), new_hard_state(9, 2, 290))
        .apply_to_model(&mut expected_after_write);
    let mut counts = CorruptionCounts::default();
    for number in 0..count {
        match result_rx.recv_timeout(Duration::from_secs(60)) {
            Ok((description, Ok((actual, after_write)))) => {
                assert!(actual.as_ref().is_ok_and(|actual| actual == model), "{description}: read otherwise");
                assert!(
                    after_write.is_ok_and(|after_write| after_write == expected_after_write),
                    "{description}: later read otherwise"
                );
                counts.intact += 1;
            }
            Ok((_, Err(StoreError::Corrupt(_)))) => counts.rejected += 1,
            Ok((description, Err(error))) => panic!("{description}: {error}"),
            Err(error) => panic!("image {number} hangs or panics: {error}"),
        }
    }
    worker.join().unwrap();
    counts
}

fn flip_bit(image: &[u8], bit: usize) -> (String, Vec<u8>) {
    let mut image = image.to_vec();
    image[bit / 8] ^= 1 << (bit % 8);
    (format!("bit {} of byte {}", bit % 8, bit / 8), image)
}

/// Returns true if `TIDEGATE_LONG` is set, as by `make soak`. The tests then try all cases, which takes
/// minutes.
fn is_soak_run() -> bool {
    std::env::var_os("TIDEGATE_LONG").is_some_and(|value| value != "0")
}

#[test]
fn header_bit_flips_are_detected_or_harmless() {
    // Fails without the checksum of Tidegate's header, or without its `CommitMarker`. redb rolls back one
    // transaction when a commit slot is damaged.
    let (images, model) = images_and_model();
    for image in images {
        let own_header_bytes = (0..40).chain(508..548).chain(1_020..1_060);
        // In a short run, flip only one bit per byte, at a varying position.
        let is_selected = |bit: &usize| is_soak_run() || bit % 8 == bit / 8 % 8;
        let bits = own_header_bytes
            .chain(4_096..4_096 + 330)
            .flat_map(|byte| byte * 8..byte * 8 + 8)
            .filter(is_selected);
        let bits: Vec<usize> = bits.collect();
        let count = bits.len();
        let counts = open_corrupted_images(&model, count, move |number| flip_bit(&image, bits[number]));
        assert!(counts.rejected > count / 4 && counts.intact > count / 40, "{counts:?}");
    }
}

#[test]
fn random_bit_flips_are_detected_or_harmless() {
    // Fails without the `CommitMarker`, or if both redb's integrity check on opening and the store's own
    // checksums are missing. Either of the two detects a single flipped bit. Otherwise, redb returns modified
    // bytes as they are.
    let flips = if is_soak_run() { 3_000 } else { 400 };
    let (images, model) = images_and_model();
    for (image, seed) in images.into_iter().zip([11, 12]) {
        let used_pages: Vec<usize> = image
            .chunks(4_096)
            .enumerate()
            .filter(|(_, p)| p.iter().any(|b| *b != 0))
            .map(|(number, _)| number * 4_096)
            .collect();
        let mut random = SeededRng::new(seed);
        let counts = open_corrupted_images(&model, flips, move |_| {
            let page = used_pages[random.below(used_pages.len())];
            flip_bit(&image, (page + random.below(4_096)) * 8 + random.below(8))
        });
        assert!(counts.rejected > flips / 4 && counts.intact > 0, "{counts:?}");
    }
}

#[test]
fn overwritten_ranges_are_detected_or_harmless() {
    // Overwrites ranges of 1 byte to 64 KiB with zeros or noise, as failing media do.
    const IMAGE_COUNT: usize = 600;
    let (images, model) = images_and_model();
    for (image, seed) in images.into_iter().zip([21, 22]) {
        let mut random = SeededRng::new(seed);
        let counts = open_corrupted_images(&model, IMAGE_COUNT, move |_| {
            let mut image = image.clone();
            let from = random.below(image.len());
            let to = (from + (1 << random.below(17))).min(image.len());
            let noise = random.below(2) == 0;
            image[from..to].iter_mut().for_each(|b| *b = if noise { random.next_u64() as u8 } else { 0 });
            (format!("bytes {from}..{to}, noise {noise}"), image)
        });
        assert!(counts.rejected > IMAGE_COUNT / 5, "{counts:?}");
    }
}

#[test]
fn truncation_is_detected_or_harmless() {
    // Fails if a file that ends after Tidegate's header is treated as a new store.
    let (images, model) = images_and_model();
    for image in images {
        let mut lengths: Vec<usize> = (0..4_096 + 400).step_by(37).collect();
        lengths.extend((0..image.len()).step_by(4_096));
        lengths.extend((0..image.len()).step_by(10_007));
        lengths.extend([image.len() - 1, 4_095, 4_096, 4_097, 8_192]);
        let counts = open_corrupted_images(&model, lengths.len(), move |number| {
            let length = lengths[number];
            (format!("cut to {length}"), image[..length].to_vec())
        });
        // A few truncations are harmless, because the removed part was unused.
        assert!(counts.rejected > 500 && counts.intact < 10, "{counts:?}");
    }
}

#[test]
fn rolled_back_database_is_detected() {
    // The sequence number in the `CommitMarker` is one ahead of the state record. Fails if the two are not
    // compared.
    let disk = TestDisk::default();
    let mut store = RaftStore::create(disk.clone(), STORE_ID).unwrap();
    let calls = lifecycle_calls();
    calls[..8].iter().for_each(|call| call.run(&mut store).unwrap());
    let old_image = disk.image();
    calls[8].run(&mut store).unwrap();
    store.drop_without_writing();
    let mixed = [&disk.image()[..4_096], &old_image[4_096..]].concat();
    let error = RaftStore::open(TestDisk::from_image(&mixed)).unwrap_err();
    assert!(
        matches!(&error, StoreError::Corrupt(text) if text.contains("should be at least number 7")),
        "{error}"
    );
}

#[test]
fn corruption_after_open_is_detected_on_read() {
    // Fails if reads trust redb, which returns or panics on data that was corrupted after opening.
    let (images, model) = images_and_model();
    let (mut random, mut detected) = (SeededRng::new(31), 0);
    for _ in 0..300 {
        let disk = TestDisk::from_image(&images[0]);
        let store = RaftStore::open_with_cache(disk.clone(), 0).unwrap();
        let at = 12_288 + random.below(images[0].len() - 12_288 - 64);
        redb::StorageBackend::write(&disk, at as u64, &[0x5A; 64]).unwrap();
        match read_contents(&store) {
            Ok(actual) => assert_eq!(actual, model),
            Err(error) => {
                assert!(error.to_string().contains("damaged"), "{error}");
                detected += 1;
                // The failure is permanent.
                assert!(read_contents(&store).is_err());
            }
        }
    }
    assert!(detected > 10, "only {detected} of 300 were noticed");
}
