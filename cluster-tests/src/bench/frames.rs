//! The flows of the forwarding benchmarks and the sink that counts their frames. The sender is in
//! `generator`.

use std::net::Ipv4Addr;

use aya::maps::{Array, MapData, PerCpuArray};
use aya::programs::{Xdp, XdpMode};
use aya::{Ebpf, EbpfLoader};

use crate::LabError;
use crate::sys::Netns;

pub(super) const OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/bench.bpf.o"));
/// The number of flows that the sink counts individually, spread evenly over all flows.
const SAMPLES: u32 = 16;
/// The number of flows per client address. Must match `PORT_BITS` in `bpf/bench.bpf.c`.
const FLOWS_PER_ADDRESS: u32 = 1 << 14;
const FIRST_PORT: u16 = 1024;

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
    pub fn client(&self, number: u32) -> (Ipv4Addr, u16) {
        let address = u32::from(self.client_base) + number / FLOWS_PER_ADDRESS;
        (address.into(), FIRST_PORT + (number % FLOWS_PER_ADDRESS) as u16)
    }

    /// Returns the numbers of the flows that a sink counts individually.
    pub fn sampled(&self) -> impl Iterator<Item = u32> + '_ {
        (0..SAMPLES.min(self.count)).map(|slot| slot * self.sample_every())
    }

    fn sample_every(&self) -> u32 {
        self.count.div_ceil(SAMPLES).max(1)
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
        let every = flows.sample_every();
        netns.run(|| {
            let mut loader = EbpfLoader::new();
            let mut program =
                loader.override_global("SAMPLE_EVERY", &every, true).load(OBJECT).map_err(bpf)?;
            attach(&mut program, "sink", ifname)?;
            Ok(FrameSink { program, flows: *flows })
        })?
    }

    /// Sets whether the sink reflects frames to the sender in addition to counting them.
    pub(super) fn answer(&mut self, answers: bool) -> Result<(), LabError> {
        let map = self.program.map_mut("answers").ok_or_else(|| missing("answers"))?;
        let mut map: Array<&mut MapData, u64> = map.try_into().map_err(bpf)?;
        map.set(0, u64::from(answers), 0).map_err(bpf)
    }

    /// Returns the number of frames received so far.
    pub fn frames(&self) -> Result<u64, LabError> {
        let map = self.program.map("frames").ok_or_else(|| missing("frames"))?;
        let counts: PerCpuArray<&MapData, u64> = map.try_into().map_err(bpf)?;
        Ok(counts.get(&0, 0).map_err(bpf)?.iter().sum())
    }

    /// Returns the flow number and the number of frames received so far for each sampled flow.
    pub fn samples(&self) -> Result<Vec<(u32, u64)>, LabError> {
        let slots = self.flows.sampled().enumerate();
        slots.map(|(slot, flow)| Ok((flow, self.number("samples", slot as u32)?))).collect()
    }
}

/// Support for probes, which are individually numbered frames (see `replication::probe`).
impl FrameSink {
    /// Returns the number of probes received so far.
    pub(super) fn probes_arrived(&self) -> Result<u64, LabError> {
        self.number("probes_arrived", 0)
    }

    /// Returns true if the probe with this index has been received.
    pub(super) fn has_arrived(&self, place: u32) -> Result<bool, LabError> {
        Ok(self.number("probes", place)? != 0)
    }

    fn number(&self, map: &str, place: u32) -> Result<u64, LabError> {
        let numbers: Array<&MapData, u64> =
            self.program.map(map).ok_or_else(|| missing(map))?.try_into().map_err(bpf)?;
        numbers.get(&place, 0).map_err(bpf)
    }
}

/// An XDP program that passes every frame. A veth interface needs it to deliver the generator's frames to the
/// kernel stack.
pub struct Pass {
    _program: Ebpf,
}

impl Pass {
    /// Attaches the program to an interface in a namespace. Dropping the result detaches it.
    pub fn attach(netns: &Netns, ifname: &str) -> Result<Pass, LabError> {
        netns.run(|| {
            let mut program = EbpfLoader::new().load(OBJECT).map_err(bpf)?;
            attach(&mut program, "pass", ifname)?;
            Ok(Pass { _program: program })
        })?
    }
}

pub(super) fn attach(program: &mut Ebpf, name: &str, ifname: &str) -> Result<(), LabError> {
    let program = xdp(program, name)?;
    program.load().map_err(bpf)?;
    program.attach(ifname, XdpMode::Driver).map(drop).map_err(bpf)
}

pub(super) fn xdp<'a>(program: &'a mut Ebpf, name: &str) -> Result<&'a mut Xdp, LabError> {
    program.program_mut(name).ok_or_else(|| missing(name))?.try_into().map_err(bpf)
}

/// Returns the MAC address of an interface in a namespace.
pub fn mac_of(netns: &Netns, ifname: &str) -> Result<[u8; 6], LabError> {
    netns.run(|| own_mac(ifname))?
}

pub(super) fn own_mac(ifname: &str) -> Result<[u8; 6], LabError> {
    let addresses =
        nix::ifaddrs::getifaddrs().map_err(|errno| LabError::system("list the interfaces", errno))?;
    addresses
        .filter(|address| address.interface_name == ifname)
        .find_map(|address| address.address?.as_link_addr()?.addr())
        .ok_or_else(|| LabError::Check(format!("{ifname} has no MAC")))
}

pub(super) fn bpf(error: impl std::error::Error) -> LabError {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text += &format!(": {cause}");
        source = cause.source();
    }
    LabError::Check(format!("BPF: {text}"))
}

pub(super) fn missing(name: &str) -> LabError {
    LabError::Check(format!("the bench object has no {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flows(count: u32) -> BenchFlows {
        BenchFlows::through_lab(count)
    }

    #[test]
    fn every_flow_has_a_tuple_of_its_own() {
        let flows = flows(100_000);
        let tuples: std::collections::BTreeSet<_> = (0..flows.count).map(|n| flows.client(n)).collect();
        assert_eq!(tuples.len(), 100_000);
        assert_eq!(flows.client(16_384), (Ipv4Addr::new(10, 82, 0, 1), 1024));
    }

    #[test]
    fn samples_are_flows_that_exist() {
        for count in [1, 5, 16, 1000, 1_000_000] {
            let flows = flows(count);
            assert!(flows.sampled().all(|number| number < count), "{count}");
        }
    }
}
