//! A simulated disk that loses or tears unsynced writes in a crash.

use redb::StorageBackend;
use std::io::{Error, ErrorKind};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidegate_dataplane::splitmix::finalize as mix;

/// The unit of atomic writes, in bytes. A crash keeps all or none of a sector.
const SECTOR_BYTES: u64 = 512;

#[derive(Debug)]
enum UnsyncedWrite {
    Data(u64, Vec<u8>),
    SetLength(u64),
}

#[derive(Debug, Default)]
struct SimDiskState {
    /// The current contents, including unsynced writes.
    contents: Vec<u8>,
    /// The contents as of the last sync.
    durable: Vec<u8>,
    unsynced: Vec<UnsyncedWrite>,
    /// The number of crashes so far. Handles opened before the last crash are invalid.
    crash_count: u64,
    /// The number of writes or syncs that still succeed before the power fails.
    writes_until_failure: Option<u64>,
    failed: bool,
}

/// The number of unsynced writes that a crash lost, tore or kept.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct CrashLosses {
    pub(super) lost: u64,
    pub(super) torn: u64,
    pub(super) kept: u64,
}

/// A shared handle to a node's simulated disk.
#[derive(Clone, Debug, Default)]
pub(super) struct SimDisk(Arc<Mutex<SimDiskState>>);

impl SimDisk {
    fn lock(&self) -> MutexGuard<'_, SimDiskState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a storage backend that is valid until the next crash.
    pub(super) fn open(&self) -> DiskHandle {
        DiskHandle { crash_count: self.lock().crash_count, disk: self.clone() }
    }

    /// Returns a separate disk with the data that has been synced to this one.
    pub(super) fn snapshot(&self) -> SimDisk {
        let durable = self.lock().durable.clone();
        SimDisk(Arc::new(Mutex::new(SimDiskState {
            contents: durable.clone(),
            durable,
            ..SimDiskState::default()
        })))
    }

    /// Schedules a power failure after `writes` more writes or syncs.
    pub(super) fn fail_after(&self, writes: u64) {
        self.lock().writes_until_failure = Some(writes);
    }

    /// Returns true if the scheduled power failure has happened.
    pub(super) fn has_failed(&self) -> bool {
        self.lock().failed
    }

    /// Simulates a power failure. Synced data survives, and each unsynced write is kept, lost or torn. The
    /// outcome depends only on `nonce` and the write's offset.
    pub(super) fn crash(&self, nonce: u64) -> CrashLosses {
        let mut inner = self.lock();
        let mut losses = CrashLosses::default();
        let mut surviving = std::mem::take(&mut inner.durable);
        for write in std::mem::take(&mut inner.unsynced) {
            match write {
                UnsyncedWrite::SetLength(length) if mix(nonce ^ length).is_multiple_of(2) => {
                    surviving.resize(length as usize, 0);
                    losses.kept += 1;
                }
                UnsyncedWrite::SetLength(_) => losses.lost += 1,
                UnsyncedWrite::Data(offset, bytes) => match mix(nonce ^ mix(offset)) % 100 {
                    0..40 => {
                        write_at(&mut surviving, offset, &bytes);
                        losses.kept += 1;
                    }
                    40..75 => losses.lost += 1,
                    _ => write_torn(&mut surviving, offset, &bytes, nonce, &mut losses),
                },
            }
        }
        inner.contents.clone_from(&surviving);
        inner.durable = surviving;
        (inner.writes_until_failure, inner.failed) = (None, false);
        inner.crash_count += 1;
        losses
    }
}

fn write_at(data: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let end = offset as usize + bytes.len();
    if data.len() < end {
        data.resize(end, 0);
    }
    data[offset as usize..end].copy_from_slice(bytes);
}

/// Persists a pseudorandom subset of the write's sectors.
fn write_torn(data: &mut Vec<u8>, offset: u64, bytes: &[u8], nonce: u64, losses: &mut CrashLosses) {
    let (mut kept, mut lost, mut from) = (false, false, offset);
    let end = offset + bytes.len() as u64;
    while from < end {
        let to = ((from / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
        if mix(nonce ^ mix(from).rotate_left(7)).is_multiple_of(2) {
            write_at(data, from, &bytes[(from - offset) as usize..(to - offset) as usize]);
            kept = true;
        } else {
            lost = true;
        }
        from = to;
    }
    match (kept, lost) {
        (true, true) => losses.torn += 1,
        (true, false) => losses.kept += 1,
        _ => losses.lost += 1,
    }
}

/// A storage backend for one run of a node. All operations fail after the next crash.
#[derive(Clone, Debug)]
pub(super) struct DiskHandle {
    crash_count: u64,
    disk: SimDisk,
}

impl DiskHandle {
    fn lock_if_powered(&self) -> Result<MutexGuard<'_, SimDiskState>, Error> {
        let inner = self.disk.lock();
        match inner.crash_count == self.crash_count && !inner.failed {
            true => Ok(inner),
            false => Err(Error::other("the power has failed")),
        }
    }

    fn lock_for_write(&self) -> Result<MutexGuard<'_, SimDiskState>, Error> {
        let mut inner = self.lock_if_powered()?;
        match &mut inner.writes_until_failure {
            Some(0) => {
                inner.failed = true;
                return Err(Error::other("the power fails"));
            }
            Some(remaining) => *remaining -= 1,
            None => {}
        }
        Ok(inner)
    }
}

impl StorageBackend for DiskHandle {
    fn len(&self) -> Result<u64, Error> {
        Ok(self.lock_if_powered()?.contents.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), Error> {
        let inner = self.lock_if_powered()?;
        let from = offset as usize;
        let bytes =
            inner.contents.get(from..from + out.len()).ok_or(Error::from(ErrorKind::UnexpectedEof))?;
        out.copy_from_slice(bytes);
        Ok(())
    }

    fn set_len(&self, length: u64) -> Result<(), Error> {
        let mut inner = self.lock_for_write()?;
        inner.contents.resize(length as usize, 0);
        inner.unsynced.push(UnsyncedWrite::SetLength(length));
        Ok(())
    }

    fn sync_data(&self) -> Result<(), Error> {
        let mut inner = self.lock_for_write()?;
        for write in std::mem::take(&mut inner.unsynced) {
            match write {
                UnsyncedWrite::Data(offset, bytes) => write_at(&mut inner.durable, offset, &bytes),
                UnsyncedWrite::SetLength(length) => inner.durable.resize(length as usize, 0),
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), Error> {
        let mut inner = self.lock_for_write()?;
        write_at(&mut inner.contents, offset, data);
        inner.unsynced.push(UnsyncedWrite::Data(offset, data.to_vec()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crash_loses_only_unsynced_writes() {
        // Fails if a crash restores `contents` instead of `durable`, so that no write is ever lost.
        let (mut lost, mut torn) = (0, 0);
        for nonce in 0..200 {
            let disk = SimDisk::default();
            let handle = disk.open();
            handle.write(0, &[1; 4_096]).unwrap();
            handle.sync_data().unwrap();
            handle.write(1_024, &[2; 2_048]).unwrap();
            let losses = disk.crash(nonce);
            lost += losses.lost;
            torn += losses.torn;
            assert!(handle.read(0, &mut [0]).is_err(), "the run before is over");
            let mut after = [0; 4_096];
            disk.open().read(0, &mut after).unwrap();
            assert!(after[..1_024].iter().chain(&after[3_072..]).all(|b| *b == 1));
            assert!(after.chunks(512).all(|sector| sector.iter().all(|b| *b == sector[0])));
        }
        assert!(lost > 40 && torn > 20, "{lost} lost, {torn} torn");
    }

    #[test]
    fn scheduled_power_failure_fails_later_writes() {
        let disk = SimDisk::default();
        let handle = disk.open();
        disk.fail_after(1);
        handle.write(0, &[1]).unwrap();
        assert!(handle.sync_data().is_err() && handle.write(0, &[1]).is_err());
        assert!(disk.has_failed());
        disk.crash(1);
        assert!(!disk.has_failed() && disk.open().sync_data().is_ok());
    }
}
