//! Counts the packets that the XDP fast path redirected but the egress interface dropped (bpf/lost.bpf.c).

use crate::error::PortError;
use aya::maps::{Array, HashMap, Map};
use aya::programs::BtfTracePoint;
use aya::{Btf, Ebpf, EbpfLoader};
use std::os::unix::fs::MetadataExt;
use tidegate_dataplane::route::PortId;

/// The object that build.rs compiled from bpf/lost.bpf.c.
static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/lost.bpf.o"));

const PROGRAMS: [(&str, &str); 2] =
    [("tidegate_lost", "xdp_devmap_xmit"), ("tidegate_refused", "xdp_redirect_err")];

/// Owns the tracepoint programs that count the drops. Dropping the value detaches them.
pub(crate) struct LaneLosses {
    bpf: Ebpf,
}

impl LaneLosses {
    /// Attaches the tracepoint programs, which count drops in the calling thread's network namespace.
    pub(crate) fn count() -> Result<LaneLosses, PortError> {
        let cannot = |source| PortError::Kernel {
            what: "cannot count the frames that the XDP fast path fails to transmit".into(),
            source,
        };
        let namespace = std::fs::metadata("/proc/thread-self/ns/net").map_err(cannot)?.ino() as u32;
        let other = |e: &dyn std::error::Error| cannot(std::io::Error::other(e.to_string()));
        let btf = Btf::from_sys_fs().map_err(|e| other(&e))?;
        let mut loader = EbpfLoader::new();
        let loaded = loader.btf(Some(&btf)).override_global("namespace", &namespace, true).load(OBJECT);
        let mut bpf = loaded.map_err(|e| other(&e))?;
        for (name, tracepoint) in PROGRAMS {
            let program = bpf.program_mut(name).ok_or_else(missing).map_err(cannot)?;
            let program: &mut BtfTracePoint = program.try_into().map_err(|e| other(&e))?;
            program.load(tracepoint, &btf).map_err(|e| other(&e))?;
            program.attach().map_err(|e| other(&e))?;
        }
        Ok(LaneLosses { bpf })
    }

    /// Attributes drops on the interface with ifindex `device` to `port`.
    pub(crate) fn follow(&mut self, device: u32, port: PortId) {
        let devices = self.bpf.map_mut("port_of").and_then(|map| HashMap::<_, u32, u32>::try_from(map).ok());
        if let Some(mut devices) = devices
            && let Err(error) = devices.insert(device, u32::from(port.0), 0)
        {
            tracing::error!(
                port = port.0,
                %error,
                reason = std::error::Error::source(&error).map(tracing::field::display),
                "cannot monitor XDP fast path transmit failures on the interface with ifindex {device}, so \
                 its counters may miss some dropped packets"
            );
        }
    }

    /// Returns the number of redirected packets that the interface dropped.
    pub(crate) fn of(&self, port: PortId) -> u64 {
        self.count_of("lost", port)
    }

    /// Returns how often the interface's driver rejected an entire batch of redirected frames.
    pub(crate) fn refusals(&self, port: PortId) -> u64 {
        self.count_of("refused", port)
    }

    fn count_of(&self, map: &str, port: PortId) -> u64 {
        let counts = self.bpf.map(map).and_then(|map: &Map| Array::<_, u64>::try_from(map).ok());
        counts.and_then(|counts| counts.get(&u32::from(port.0), 0).ok()).unwrap_or_default()
    }
}

fn missing() -> std::io::Error {
    std::io::Error::other("the BPF program that counts drops is missing")
}
