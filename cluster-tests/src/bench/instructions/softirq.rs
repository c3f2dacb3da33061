//! Measures the softirqs that run on top of the node's receive threads.

use aya::maps::{Array, MapData};
use aya::programs::RawTracePoint;
use aya::{Ebpf, EbpfLoader};

use crate::LabError;
use crate::bench::frames::{bpf_error, missing_symbol_error};

const BPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/softirq.bpf.o"));

/// The programs of `bpf/softirq.bpf.c`. Dropping the clock detaches them.
pub(super) struct SoftirqClock(Ebpf);

impl SoftirqClock {
    pub(super) fn start(threads: [i32; 2]) -> Result<SoftirqClock, LabError> {
        let mut programs: Ebpf = EbpfLoader::new()
            .override_global("THREADS", &threads, true)
            .load(BPF_OBJECT)
            .map_err(bpf_error)?;
        for name in ["softirq_entry", "softirq_exit"] {
            let program = programs.program_mut(name).ok_or_else(|| missing_symbol_error(name))?;
            let program: &mut RawTracePoint = program.try_into().map_err(bpf_error)?;
            program.load().map_err(bpf_error)?;
            program.attach(name).map_err(bpf_error)?;
        }
        Ok(SoftirqClock(programs))
    }

    /// Returns a reading that wraps around. Only the difference between two readings has a meaning.
    pub(super) fn read_ns(&self) -> Result<u64, LabError> {
        let map = self.0.map("total_ns").ok_or_else(|| missing_symbol_error("total_ns"))?;
        let total: Array<&MapData, u64> = map.try_into().map_err(bpf_error)?;
        total.get(&0, 0).map_err(bpf_error)
    }
}
