//! Counts the packets that the XDP fast path redirected but the egress interface dropped
//! (bpf/redirect_drops.bpf.c).

use crate::error::PortError;
use crate::sys::load_despite_signals;
use aya::maps::{Array, HashMap, Map};
use aya::programs::BtfTracePoint;
use aya::{Btf, Ebpf, EbpfLoader};
use std::os::unix::fs::MetadataExt;
use tidegate_dataplane::route::PortId;

/// The object that build.rs compiled from bpf/redirect_drops.bpf.c.
static BPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/redirect_drops.bpf.o"));

const TRACEPOINT_PROGRAMS: [(&str, &str); 2] =
    [("tidegate_lost", "xdp_devmap_xmit"), ("tidegate_refused", "xdp_redirect_err")];

/// Owns the tracepoint programs that count the drops. Dropping the value detaches them.
pub(crate) struct RedirectDropMonitor {
    bpf: Ebpf,
}

impl RedirectDropMonitor {
    /// Attaches the tracepoint programs, which count drops in the calling thread's network namespace.
    pub(crate) fn attach() -> Result<RedirectDropMonitor, PortError> {
        let kernel_error = |source| PortError::KernelRequestFailed {
            context: "cannot count the frames that the XDP fast path fails to transmit".into(),
            source,
        };
        let namespace = std::fs::metadata("/proc/thread-self/ns/net").map_err(kernel_error)?.ino() as u32;
        let wrap_error = |e: &dyn std::error::Error| kernel_error(std::io::Error::other(e.to_string()));
        let btf = Btf::from_sys_fs().map_err(|e| wrap_error(&e))?;
        let mut loader = EbpfLoader::new();
        let loaded = loader.btf(Some(&btf)).override_global("namespace", &namespace, true).load(BPF_OBJECT);
        let mut bpf = loaded.map_err(|e| wrap_error(&e))?;
        for (name, tracepoint) in TRACEPOINT_PROGRAMS {
            let program = bpf.program_mut(name).ok_or_else(missing_program_error).map_err(kernel_error)?;
            let program: &mut BtfTracePoint = program.try_into().map_err(|e| wrap_error(&e))?;
            load_despite_signals(|| program.load(tracepoint, &btf)).map_err(|e| wrap_error(&e))?;
            program.attach().map_err(|e| wrap_error(&e))?;
        }
        Ok(RedirectDropMonitor { bpf })
    }

    /// Attributes drops on the interface with ifindex `ifindex` to `port`, instead of the port given earlier.
    /// The kernel does not report the VLAN of a dropped frame, so one port counts for the whole device.
    pub(crate) fn track_device(&mut self, ifindex: u32, port: PortId) {
        let devices = self.bpf.map_mut("port_of").and_then(|map| HashMap::<_, u32, u32>::try_from(map).ok());
        if let Some(mut devices) = devices
            && let Err(error) = devices.insert(ifindex, u32::from(port.0), 0)
        {
            tracing::error!(
                port = port.0,
                %error,
                reason = std::error::Error::source(&error).map(tracing::field::display),
                "cannot monitor XDP fast path transmit failures on the interface with ifindex {ifindex}, so \
                 its counters may miss some dropped packets"
            );
        }
    }

    /// Returns the number of redirected packets that the interface dropped.
    pub(crate) fn dropped_packets(&self, port: PortId) -> u64 {
        self.read_counter("lost", port)
    }

    /// Returns how often the interface's driver rejected an entire batch of redirected frames.
    pub(crate) fn batches_rejected_by_driver(&self, port: PortId) -> u64 {
        self.read_counter("refused", port)
    }

    fn read_counter(&self, map: &str, port: PortId) -> u64 {
        let counts = self.bpf.map(map).and_then(|map: &Map| Array::<_, u64>::try_from(map).ok());
        counts.and_then(|counts| counts.get(&u32::from(port.0), 0).ok()).unwrap_or_default()
    }
}

fn missing_program_error() -> std::io::Error {
    std::io::Error::other("the BPF program that counts drops is missing")
}
