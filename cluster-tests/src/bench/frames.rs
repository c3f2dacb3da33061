//! The flows of the forwarding benchmarks and the sink that counts their frames. The sender is in
//! `generator`.

use std::net::Ipv4Addr;

use aya::maps::{Array, MapData, PerCpuArray};
use aya::programs::{Xdp, XdpMode};
use aya::{Ebpf, EbpfLoader};

use crate::LabError;
use crate::sys::Netns;

pub(super) const BPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/bench.bpf.o"));
/// The number of flows that the sink counts individually, spread evenly over all flows.
const SAMPLED_FLOW_COUNT: u32 = 16;
/// The number of flows per client address. Must match `PORT_BITS` in `bpf/frames.h`.
const FLOWS_PER_ADDRESS: u32 = 1 << 14;
const FIRST_CLIENT_PORT: u16 = 1024;

/// The flows of a benchmark: UDP tuples from many clients to one server port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BenchFlows {
    pub count: u32,
    /// The first client address. Each address is used for 16,384 flows.
    pub client_base: Ipv4Addr,
    pub server: Ipv4Addr,
    pub server_port: u16,
}

impl BenchFlows {
    /// Returns `count` flows from addresses behind the lab's client to the lab's server. These addresses are
    /// the same in every lab.
    pub const fn through_lab(count: u32) -> BenchFlows {
        BenchFlows {
            count,
            client_base: Ipv4Addr::new(10, 82, 0, 0),
            server: Ipv4Addr::new(10, 81, 2, 10),
            server_port: 5000,
        }
    }

    /// Returns the client address and port of a flow.
    pub fn client_endpoint(&self, number: u32) -> (Ipv4Addr, u16) {
        let address = u32::from(self.client_base) + number / FLOWS_PER_ADDRESS;
        (address.into(), FIRST_CLIENT_PORT + (number % FLOWS_PER_ADDRESS) as u16)
    }

    /// Returns the numbers of the flows that a sink counts individually.
    pub fn sampled_flows(&self) -> impl Iterator<Item = u32> + '_ {
        (0..SAMPLED_FLOW_COUNT.min(self.count)).map(|slot| slot * self.sample_stride())
    }

    fn sample_stride(&self) -> u32 {
        self.count.div_ceil(SAMPLED_FLOW_COUNT).max(1)
    }
}

/// An XDP program that counts and drops the generator's frames at their destination.
pub struct FrameSink {
    program: Ebpf,
    flows: BenchFlows,
}

impl FrameSink {
    /// Attaches a sink to an interface in a namespace. Dropping the sink detaches it.
    pub fn attach(netns: &Netns, ifname: &str, flows: &BenchFlows) -> Result<FrameSink, LabError> {
        let stride = flows.sample_stride();
        netns.run(|| {
            let mut loader = EbpfLoader::new();
            let mut program =
                loader.override_global("SAMPLE_EVERY", &stride, true).load(BPF_OBJECT).map_err(bpf_error)?;
            attach_xdp(&mut program, "sink", ifname)?;
            Ok(FrameSink { program, flows: *flows })
        })?
    }

    /// Returns the number of frames received so far.
    pub fn frame_count(&self) -> Result<u64, LabError> {
        let map = self.program.map("frames").ok_or_else(|| missing_symbol_error("frames"))?;
        let counts: PerCpuArray<&MapData, u64> = map.try_into().map_err(bpf_error)?;
        Ok(counts.get(&0, 0).map_err(bpf_error)?.iter().sum())
    }

    /// Returns the flow number and the number of frames received so far for each sampled flow.
    pub fn sampled_flow_counts(&self) -> Result<Vec<(u32, u64)>, LabError> {
        let slots = self.flows.sampled_flows().enumerate();
        slots.map(|(slot, flow)| Ok((flow, self.read_counter("samples", slot as u32)?))).collect()
    }
}

/// Support for probes, which are individually numbered frames (see `replication::probe`).
impl FrameSink {
    /// Returns the number of probes received so far.
    pub(super) fn probe_count(&self) -> Result<u64, LabError> {
        self.read_counter("probes_arrived", 0)
    }

    /// Returns true if the probe with this index has been received.
    pub(super) fn has_received_probe(&self, index: u32) -> Result<bool, LabError> {
        Ok(self.read_counter("probes", index)? != 0)
    }

    fn read_counter(&self, map: &str, index: u32) -> Result<u64, LabError> {
        let counters: Array<&MapData, u64> =
            self.program.map(map).ok_or_else(|| missing_symbol_error(map))?.try_into().map_err(bpf_error)?;
        counters.get(&index, 0).map_err(bpf_error)
    }
}

/// An XDP program that passes every frame. A veth interface needs it to deliver the generator's frames to the
/// kernel stack.
pub struct XdpPassProgram {
    _program: Ebpf,
}

impl XdpPassProgram {
    /// Attaches the program to an interface in a namespace. Dropping the result detaches it.
    pub fn attach(netns: &Netns, ifname: &str) -> Result<XdpPassProgram, LabError> {
        netns.run(|| {
            let mut program = EbpfLoader::new().load(BPF_OBJECT).map_err(bpf_error)?;
            attach_xdp(&mut program, "pass", ifname)?;
            Ok(XdpPassProgram { _program: program })
        })?
    }
}

pub(super) fn attach_xdp(program: &mut Ebpf, name: &str, ifname: &str) -> Result<(), LabError> {
    let program = xdp_program(program, name)?;
    program.load().map_err(bpf_error)?;
    program.attach(ifname, XdpMode::Driver).map(drop).map_err(bpf_error)
}

pub(super) fn xdp_program<'a>(program: &'a mut Ebpf, name: &str) -> Result<&'a mut Xdp, LabError> {
    program.program_mut(name).ok_or_else(|| missing_symbol_error(name))?.try_into().map_err(bpf_error)
}

/// Returns the MAC address of an interface in a namespace.
pub fn interface_mac(netns: &Netns, ifname: &str) -> Result<[u8; 6], LabError> {
    netns.run(|| mac_in_current_netns(ifname))?
}

pub(super) fn mac_in_current_netns(ifname: &str) -> Result<[u8; 6], LabError> {
    let addresses =
        nix::ifaddrs::getifaddrs().map_err(|errno| LabError::system("list the interfaces", errno))?;
    addresses
        .filter(|address| address.interface_name == ifname)
        .find_map(|address| address.address?.as_link_addr()?.addr())
        .ok_or_else(|| LabError::CheckFailed(format!("{ifname} has no MAC")))
}

pub(super) fn bpf_error(error: impl std::error::Error) -> LabError {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text += &format!(": {cause}");
        source = cause.source();
    }
    LabError::CheckFailed(format!("BPF: {text}"))
}

pub(super) fn missing_symbol_error(name: &str) -> LabError {
    LabError::CheckFailed(format!("the bench object has no {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flows(count: u32) -> BenchFlows {
        BenchFlows::through_lab(count)
    }

    #[test]
    fn flow_tuples_are_unique() {
        let flows = flows(100_000);
        let tuples: std::collections::BTreeSet<_> =
            (0..flows.count).map(|n| flows.client_endpoint(n)).collect();
        assert_eq!(tuples.len(), 100_000);
        assert_eq!(flows.client_endpoint(16_384), (Ipv4Addr::new(10, 82, 0, 1), 1024));
    }

    #[test]
    fn sampled_flows_are_in_range() {
        for count in [1, 5, 16, 1000, 1_000_000] {
            let flows = flows(count);
            assert!(flows.sampled_flows().all(|number| number < count), "{count}");
        }
    }
}
