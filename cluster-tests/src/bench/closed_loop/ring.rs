//! One forwarder between the hosts of `bpf/closed_loop.bpf.c`.

use std::time::{Duration, Instant};

use aya::maps::{Array, MapData};
use aya::{Ebpf, EbpfLoader};

use crate::LabError;
use crate::bench::cpu::{ThreadSnapshot, ThreadTimes, find_ksoftirqd, pin_process};
use crate::bench::forwarder_lab::{
    ETHERNET_MTU, FORWARDER_CPU, ForwarderKind, ForwarderLab, forwarder_cpu, has_one_cpu, run_script,
};
use crate::bench::frames::{BenchFlows, attach_xdp, bpf_error, interface_mac, missing_symbol_error};
use crate::bench::netfilter::add_nft_rules;
use crate::bench::receive_thread::ReceiveThread;
use crate::bench::testbed::{NFT_SNAT_RULES, SNAT_POLICY_TOML};
use crate::bench::tunnels::testbed::ChildGuard;
use crate::bench::{nat64_lab, nptv6_lab};
use crate::lab::{Lab, VIRTUAL_GROUP_TOML, VIRTUAL_MAC, VIRTUAL_MAC_TOML};
use crate::sys::StopFlag;
use crate::traffic::PacketSocket;

const BPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/closed_loop.bpf.o"));
/// The indices in the map `variables`.
const LIMIT: u32 = 0;
const REQUESTS: u32 = 1;
const COLLECTED: u32 = 2;
const HAS_NEW_FLOWS: u32 = 3;
const OMITS_CHECKSUMS: u32 = 4;
/// A veth queue has 256 slots, so the test bed cannot lose a frame.
pub(in crate::bench) const CIRCULATING_FRAMES: u64 = 240;
/// The exchanges after which a flow is on the fast path.
const SETUP_PASSES: u32 = 4;
const ETHERNET_HEADER_LEN: usize = 14;
const HEADERS_LEN: usize = 42;
/// The longest UDP payload that fits into an IPv6 packet of 1,500 bytes.
const IPV6_PAYLOAD_LEN_MAX: usize = 1_452;
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(2);
const SETUP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The frame lengths of the simple IMIX (7:4:1), without the frame check sequence.
pub const IMIX: &[usize] = &[60, 590, 60, 590, 60, 1_514, 60, 590, 60, 590, 60, 60];

/// What the node does with the packets of an IPv6 client.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ipv6Translation {
    /// The kernel forwards through Tayga.
    Nat64,
    Nptv6,
}

/// Continues the permit rule with which the default policy ends.
const BANDWIDTH_TOML: &str = "limit = 'wide'\n[[limit]]\nname = 'wide'\n\
    bandwidth_per_source = { upload = '50G', download = '50G' }\nbandwidth = { upload = '99G', download = '99G' }\n";

#[derive(Clone, Copy)]
pub struct RingLoad {
    pub flows: u32,
    /// The lengths that the frames have in turn, in IPv4. IPv6 frames carry the same payload, as far as it fits.
    pub frame_lens: &'static [usize],
    pub has_nat: bool,
    /// Set if the client uses IPv6. Each circulating frame is then one flow.
    pub ipv6: Option<Ipv6Translation>,
    /// True if the hosts send to a virtual MAC address where the forwarder is Tidegate.
    pub has_virtual_mac: bool,
    /// True if Tidegate has a bandwidth limit, which the load does not reach.
    pub is_policed: bool,
}

pub struct Ring {
    // Drop order: XDP programs must be detached before their interfaces are removed.
    _hosts: Ebpf,
    variables: Array<MapData, u64>,
    injector: PacketSocket,
    frames: Vec<Vec<u8>>,
    host_pids: Vec<i32>,
    /// The processes whose CPU time counts.
    node_pids: Vec<i32>,
    tayga: Option<ChildGuard>,
    forwarder: ForwarderLab,
}

impl Ring {
    /// Creates the lab, and establishes all flows in both directions.
    pub fn start(kind: ForwarderKind, load: RingLoad, stop: &StopFlag) -> Result<Ring, LabError> {
        Ring::with_capacity(kind, load, (load.flows + load.flows / 3).max(10_000), stop)
    }

    /// Like [`Ring::start`], with a table for `capacity` sessions.
    pub fn with_capacity(
        kind: ForwarderKind,
        load: RingLoad,
        capacity: u32,
        stop: &StopFlag,
    ) -> Result<Ring, LabError> {
        let has_virtual_mac: bool =
            load.has_virtual_mac && matches!(kind, ForwarderKind::Tidegate | ForwarderKind::TcMode);
        let mut policy: String = if load.is_policed { BANDWIDTH_TOML } else { "" }.to_owned();
        if load.has_nat {
            policy += SNAT_POLICY_TOML;
        }
        if has_virtual_mac {
            policy += &format!("{VIRTUAL_GROUP_TOML}{VIRTUAL_MAC_TOML}");
        }
        let packet_lens = load.frame_lens.iter().map(|frame_len| (frame_len - ETHERNET_HEADER_LEN) as u32);
        let mtu: u32 = packet_lens.fold(ETHERNET_MTU, u32::max);
        let mut forwarder = ForwarderLab::start_with(kind, capacity, &policy, mtu, stop)?;
        if has_virtual_mac {
            run_script(
                &forwarder.lab().client(),
                "for _ in $(seq 20); do ping -c1 -W1 10.81.1.254 && exit; done; exit 1",
            )?;
        }
        let node = forwarder.lab().node();
        let mut node_pids = Vec::from_iter(find_ksoftirqd(forwarder_cpu())?);
        forwarder.receive_like_a_nic()?;
        match kind {
            ForwarderKind::BareRedirect | ForwarderKind::BareTcRedirect => {}
            ForwarderKind::Conntrack | ForwarderKind::Flowtable => {
                add_nft_rules(&node, if load.has_nat { NFT_SNAT_RULES } else { "" })?;
            }
            _ => node_pids.push(forwarder.lab_mut().daemon()?.process().pid),
        }
        let lab = forwarder.lab();
        let mut hosts = attach_hosts(lab, RingLoad { has_virtual_mac, ..load })?;
        let mut host_pids = Vec::new();
        for (host, port) in [(lab.client(), "outside"), (lab.server(), "inside")] {
            host_pids.push(ReceiveThread::start(&host, "eth0")?.pid);
            node_pids.push(ReceiveThread::start(&node, port)?.pid);
        }
        let injector = PacketSocket::open_sender(&node, "outside")?;
        let variables = hosts.take_map("variables").ok_or_else(|| missing_symbol_error("variables"))?;
        let variables = variables.try_into().map_err(bpf_error)?;
        let mut ring = Ring {
            _hosts: hosts,
            variables,
            injector,
            frames: Vec::new(),
            host_pids,
            node_pids,
            tayga: None,
            forwarder,
        };
        ring.set_load(load, stop)?;
        Ok(ring)
    }

    /// Changes the frames' lengths and their IP version, and establishes the flows. The MTU, source NAT and the IPv4 flows
    /// remain those of the first load. Each [`Ipv6Translation`] can be set only once.
    pub(in crate::bench) fn set_load(&mut self, load: RingLoad, stop: &StopFlag) -> Result<(), LabError> {
        match load.ipv6 {
            Some(Ipv6Translation::Nat64) => {
                self.tayga = nat64_lab::enable(self.lab(), stop)?;
                if let Some(tayga) = &self.tayga {
                    let pid: i32 = tayga.process()?.pid;
                    pin_process(pid, forwarder_cpu())?;
                    self.node_pids.push(pid);
                }
            }
            Some(Ipv6Translation::Nptv6) => nptv6_lab::enable(self.lab(), stop)?,
            None => {}
        }
        self.frames =
            first_replies([self.injector.mac(), interface_mac(&self.lab().client(), "eth0")?], load)?;
        if self.forwarder.kind().has_sessions() {
            self.establish_flows(load.flows.into(), stop)?;
        }
        Ok(())
    }

    /// Sets whether IPv4 frames are sent without a UDP checksum.
    pub(in crate::bench) fn set_omits_checksums(&mut self, omits_checksums: bool) -> Result<(), LabError> {
        self.variables.set(OMITS_CHECKSUMS, u64::from(omits_checksums), 0).map_err(bpf_error)
    }

    pub fn lab(&self) -> &Lab {
        self.forwarder.lab()
    }

    /// Returns the packets per second of the node's CPU time. Fails if a frame is lost.
    pub fn measure(&mut self, host_cpu: usize, window: Duration, stop: &StopFlag) -> Result<f64, LabError> {
        self.move_hosts(host_cpu)?;
        let requests_before = self.read(REQUESTS)?;
        let before = ThreadSnapshot::read(&self.node_pids)?;
        self.circulate(u64::MAX, |_| stop.sleep(window), stop)?;
        let cpu_ns: u64 = ThreadSnapshot::read(&self.node_pids)?.since(&before).values().sum();
        Ok(2e9 * (self.read(REQUESTS)? - requests_before) as f64 / cpu_ns as f64)
    }

    /// Passes exactly `count` requests and their replies, and returns the run times of the node's threads.
    pub(in crate::bench) fn run_exchanges(
        &mut self,
        count: u64,
        stop: &StopFlag,
    ) -> Result<ThreadTimes, LabError> {
        let limit: u64 = self.read(REQUESTS)? + count;
        let before = ThreadSnapshot::read(&self.node_pids)?;
        self.circulate(limit, |ring| ring.wait_for(REQUESTS, limit, SETUP_TIMEOUT, stop), stop)?;
        Ok(ThreadSnapshot::read(&self.node_pids)?.since(&before))
    }

    /// Like [`Ring::run_exchanges`], but each request starts a flow. Fails unless each gets a session.
    pub(in crate::bench) fn run_new_flows(
        &mut self,
        count: u64,
        stop: &StopFlag,
    ) -> Result<ThreadTimes, LabError> {
        let has_sessions: bool = self.forwarder.kind().has_sessions();
        let sessions_before: u64 = if has_sessions { self.forwarder.sessions_in_use()? } else { 0 };
        self.variables.set(HAS_NEW_FLOWS, 1, 0).map_err(bpf_error)?;
        let times: ThreadTimes = self.run_exchanges(count, stop)?;
        self.variables.set(HAS_NEW_FLOWS, 0, 0).map_err(bpf_error)?;
        if has_sessions {
            // The daemon's metrics lag, and a session of an earlier ping may have ended.
            stop.sleep(Duration::from_millis(100))?;
            self.require_sessions(sessions_before + count - 1)?;
        }
        Ok(times)
    }

    fn establish_flows(&mut self, flows: u64, stop: &StopFlag) -> Result<(), LabError> {
        let requests: u64 = self.read(REQUESTS)? + u64::from(SETUP_PASSES) * flows;
        self.circulate(u64::MAX, |ring| ring.wait_for(REQUESTS, requests, SETUP_TIMEOUT, stop), stop)?;
        self.require_sessions(flows)
    }

    fn require_sessions(&self, flows: u64) -> Result<(), LabError> {
        match self.forwarder.sessions_in_use()? {
            sessions if sessions >= flows => Ok(()),
            sessions => Err(self.failure(&format!("has {sessions} sessions for {flows} flows"))),
        }
    }

    /// On another CPU, the hosts poll on a timer, so that the node does not pay for waking them.
    fn move_hosts(&self, cpu: usize) -> Result<(), LabError> {
        let (polls, pause_ns) = if cpu == FORWARDER_CPU { (0, 0) } else { (100, 20_000) };
        let script = format!(
            "cd /sys/class/net/eth0; echo {polls} >napi_defer_hard_irqs; echo {pause_ns} >gro_flush_timeout"
        );
        [self.lab().client(), self.lab().server()].iter().try_for_each(|host| run_script(host, &script))?;
        self.host_pids.iter().try_for_each(|pid| pin_process(*pid, cpu))
    }

    /// Lets the frames circulate until `wait` returns, or until the client has sent `limit` requests in total.
    fn circulate(
        &mut self,
        limit: u64,
        wait: impl FnOnce(&Ring) -> Result<(), LabError>,
        stop: &StopFlag,
    ) -> Result<(), LabError> {
        self.variables.set(COLLECTED, 0, 0).map_err(bpf_error)?;
        self.variables.set(LIMIT, limit, 0).map_err(bpf_error)?;
        let injected = self.injector.send_all(self.frames.iter().map(Vec::as_slice));
        let result =
            injected.map_err(|error| LabError::system("inject the frames", error)).and_then(|()| wait(self));
        self.variables.set(LIMIT, 0, 0).map_err(bpf_error)?;
        result.and_then(|()| self.wait_for(COLLECTED, CIRCULATING_FRAMES, COLLECTION_TIMEOUT, stop))
    }

    fn wait_for(
        &self,
        variable: u32,
        frames: u64,
        timeout: Duration,
        stop: &StopFlag,
    ) -> Result<(), LabError> {
        let deadline = Instant::now() + timeout;
        while self.read(variable)? < frames {
            if Instant::now() > deadline {
                return Err(
                    self.failure(&format!("returned only {} of {frames} frames", self.read(variable)?))
                );
            }
            stop.sleep(POLL_INTERVAL)?;
        }
        Ok(())
    }

    fn read(&self, variable: u32) -> Result<u64, LabError> {
        self.variables.get(&variable, 0).map_err(bpf_error)
    }

    fn failure(&self, predicate: &str) -> LabError {
        LabError::CheckFailed(format!("{} {predicate}", self.forwarder.kind().name()))
    }
}

/// Returns the frames that the client turns into its first requests.
fn first_replies([source, destination]: [[u8; 6]; 2], load: RingLoad) -> Result<Vec<Vec<u8>>, LabError> {
    let build = |(number, frame_len): (u64, &usize)| {
        let (link, mut frame) = (etherparse::PacketBuilder::ethernet2(source, destination), Vec::new());
        let ip = match load.ipv6 {
            Some(Ipv6Translation::Nat64) => {
                link.ipv6(nat64_lab::SERVER.octets(), nat64_lab::CLIENT.octets(), 1)
            }
            Some(Ipv6Translation::Nptv6) => {
                link.ipv6(nptv6_lab::SERVER.octets(), nptv6_lab::CLIENT.octets(), 1)
            }
            None => link.ipv4([0; 4], [0; 4], 1),
        };
        let payload_len_max: usize = if load.ipv6.is_some() { IPV6_PAYLOAD_LEN_MAX } else { usize::MAX };
        let flows: BenchFlows = BenchFlows::through_lab(load.flows);
        ip.udp(flows.server_port, flows.client_endpoint(number as u32).1)
            .write(&mut frame, &vec![0; payload_len_max.min(frame_len - HEADERS_LEN)])
            .map_err(|error| LabError::CheckFailed(format!("cannot build a frame: {error}")))?;
        Ok(frame)
    };
    (0..CIRCULATING_FRAMES).zip(load.frame_lens.iter().cycle()).map(build).collect()
}

fn attach_hosts(lab: &Lab, load: RingLoad) -> Result<Ebpf, LabError> {
    let flows: BenchFlows = BenchFlows::through_lab(load.flows);
    let [a, b, c, d, e, f] = if load.has_virtual_mac { VIRTUAL_MAC } else { [0; 6] };
    let mut programs = EbpfLoader::new()
        .override_global("GATEWAY_MAC", &u64::from_ne_bytes([a, b, c, d, e, f, 0, 0]), true)
        .override_global("CLIENT_BASE", &u32::from(flows.client_base), true)
        .override_global("SERVER", &u32::from(flows.server), true)
        .override_global("SERVER_PORT", &u32::from(flows.server_port), true)
        .override_global("FLOWS", &flows.count, true)
        .override_global("SETUP_PASSES", &SETUP_PASSES, true)
        .override_global("REDIRECTS", &u32::from(has_one_cpu()), true)
        .load(BPF_OBJECT)
        .map_err(bpf_error)?;
    lab.client().run(|| attach_xdp(&mut programs, "client", "eth0"))??;
    lab.server().run(|| attach_xdp(&mut programs, "server", "eth0"))??;
    Ok(programs)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the circulating frames are not mixed 7:4:1, or if an IPv6 frame exceeds the MTU.
    #[test]
    fn imix_keeps_its_shares_in_both_ip_versions() {
        for (ipv6, lens) in [(None, [60, 590, 1_514]), (Some(Ipv6Translation::Nat64), [80, 610, 1_514])] {
            let load = RingLoad {
                flows: 240,
                frame_lens: IMIX,
                has_nat: false,
                ipv6,
                has_virtual_mac: false,
                is_policed: false,
            };
            let frames: Vec<Vec<u8>> = first_replies([[2; 6], [4; 6]], load).unwrap();
            assert_eq!(lens.map(|len| frames.iter().filter(|it| it.len() == len).count()), [140, 80, 20]);
        }
    }
}
