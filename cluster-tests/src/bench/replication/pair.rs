//! A pair of nodes between a client and a server that replicate sessions to each other, using either Tidegate
//! or nf_conntrack with conntrackd. Both variants use the same segments, addresses and frames.
//!
//! Frames are addressed to the MAC address of the chosen node, so no routing changes are needed. Bridge and
//! neighbour entries are static, so no flooding or address resolution occurs during a measurement.

use super::super::forwarder_lab::format_mac;
use super::super::frames::{BenchFlows, FrameSink, XdpPassProgram, interface_mac};
use super::super::generator::FrameGenerator;
use super::super::netfilter::{conntrack_count, flush_conntrack};
use super::super::redirect::attach_redirect;
use super::super::testbed::{
    CLIENT_PREFIX, CONNTRACK_BUCKETS_SYSCTL, CONNTRACK_MAX_SYSCTL, GENERATOR_CPU, SysctlGuard, load_nft_rules,
};
use super::conntrackd::Conntrackd;
use super::probe::SessionProbe;
use crate::LabError;
use crate::bench::cpu::pin_process;
use crate::bench::testbed::LONG_TIMEOUTS_TOML;
use crate::lab::{DEFAULT_POLICY, Forwarder, Lab, LabSpec, set_kernel_forwarding};
use crate::sys::{HttpConnection, Netns, ProgramOutput, StopFlag, pin_to_cpu, run, run_in};
use aya::Ebpf;
use std::time::{Duration, Instant};

/// The number of sessions that unrelated traffic may create on a node.
pub(super) const MAX_UNRELATED_SESSIONS: u64 = 16;
/// The segments that carry traffic, each with the switch port of its host.
const HOST_PORTS: [(&str, &str); 2] = [("outside", "client"), ("inside", "server")];
/// The timeout for flushing both nodes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);

/// The implementation that forwards and replicates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Implementation {
    /// Two Tidegate nodes.
    Tidegate,
    /// nf_conntrack and conntrackd (FTFW).
    Conntrackd,
}

/// The configuration of a pair.
#[derive(Debug, Clone, Copy)]
pub(super) struct PairSpec {
    pub(super) implementation: Implementation,
    /// If false, the two nodes run independently of each other.
    pub(super) replicating: bool,
    /// The session table capacity of each node.
    pub(super) capacity: u32,
}

/// A pair of nodes that is ready for measurements.
pub(super) struct BenchPair {
    spec: PairSpec,
    conntrackd: Option<Conntrackd>,
    // Drop order: XDP programs must be detached before their interfaces are removed.
    server_sink: Option<FrameSink>,
    client_sink: Option<FrameSink>,
    pass_programs: Vec<XdpPassProgram>,
    bridge_bypass_programs: Vec<Ebpf>,
    _sysctls: Vec<SysctlGuard>,
    lab: Lab,
}

impl BenchPair {
    /// Creates the pair and waits until both nodes are ready.
    pub(super) fn start(spec: PairSpec, stop: &StopFlag) -> Result<BenchPair, LabError> {
        let mut pair: BenchPair = BenchPair::start_nodes(spec, stop)?;
        for (segment, switch_port) in HOST_PORTS {
            pair.pass_programs
                .push(XdpPassProgram::attach(&segment_netns(&pair.lab, segment)?, switch_port)?);
        }
        let sink_flows: BenchFlows = BenchFlows::through_lab(1);
        pair.server_sink = Some(FrameSink::attach(&pair.lab.server(), "eth0", &sink_flows)?);
        pair.client_sink = Some(FrameSink::attach(&pair.lab.client(), "eth0", &sink_flows)?);
        Ok(pair)
    }

    /// Like [`BenchPair::start`], but leaves the hosts' interfaces free for other XDP programs, and connects the
    /// hosts to node 1 with XDP redirects. The bridges would take more time per packet than a firewall does.
    pub(super) fn start_with_direct_links(spec: PairSpec, stop: &StopFlag) -> Result<BenchPair, LabError> {
        let mut pair: BenchPair = BenchPair::start_nodes(spec, stop)?;
        if spec.implementation == Implementation::Conntrackd {
            for (segment, _) in HOST_PORTS {
                pair.pass_programs.push(XdpPassProgram::attach(&pair.lab.node(), segment)?);
            }
        }
        for ((segment, host_port), host) in HOST_PORTS.into_iter().zip([pair.lab.client(), pair.lab.server()])
        {
            let (switch, node) = (segment_netns(&pair.lab, segment)?, pair.lab.member(1));
            let (host_end, node_end) = ((&host, "eth0"), (&node.netns(), segment));
            pair.bridge_bypass_programs.extend([
                attach_redirect(&switch, [host_port, node.name()], [host_end, node_end], None)?,
                attach_redirect(&switch, [node.name(), host_port], [node_end, host_end], None)?,
            ]);
        }
        Ok(pair)
    }

    fn start_nodes(spec: PairSpec, stop: &StopFlag) -> Result<BenchPair, LabError> {
        if spec.implementation == Implementation::Conntrackd {
            Conntrackd::require_installed()?;
        }
        let lab = Lab::up(lab_spec(&spec), stop, |_| ())?;
        install_static_entries(&lab)?;
        let (mut sysctls, mut conntrackd): (Vec<SysctlGuard>, Option<Conntrackd>) = (Vec::new(), None);
        if spec.implementation == Implementation::Conntrackd {
            let tuples = u64::from(spec.capacity) * 2;
            sysctls = vec![
                SysctlGuard::raise_to(CONNTRACK_BUCKETS_SYSCTL, tuples)?,
                SysctlGuard::raise_to(CONNTRACK_MAX_SYSCTL, tuples)?,
            ];
            for node in lab.members().map(|member| member.netns()) {
                load_nft_rules(&node)?;
                node.set_sysctl("net/netfilter/nf_conntrack_udp_timeout", "3600")?;
            }
            if spec.replicating {
                conntrackd = Some(Conntrackd::start(&lab, stop)?);
            }
        }
        Ok(BenchPair {
            spec,
            conntrackd,
            server_sink: None,
            client_sink: None,
            pass_programs: Vec::new(),
            bridge_bypass_programs: Vec::new(),
            _sysctls: sysctls,
            lab,
        })
    }

    pub(super) fn implementation(&self) -> Implementation {
        self.spec.implementation
    }

    pub(super) fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Returns the conntrackd daemons. Fails if this pair has none.
    pub(super) fn conntrackd(&mut self) -> Result<&mut Conntrackd, LabError> {
        self.conntrackd.as_mut().ok_or_else(|| LabError::CheckFailed("no conntrackd runs here".into()))
    }

    /// Returns the process ID of a node's daemon: Tidegate, conntrackd, or none for a kernel that does not
    /// replicate.
    pub(super) fn daemon_pid(&self, number: u32) -> Option<i32> {
        match &self.conntrackd {
            Some(conntrackd) => conntrackd.pid(number),
            None => self.lab.member(number).pid(),
        }
    }

    /// Pins each node's daemon to its own CPU.
    pub(super) fn pin_nodes(&self, cpus: [usize; 2]) -> Result<(), LabError> {
        for (member, cpu) in self.lab.members().zip(cpus) {
            if let Some(pid) = self.daemon_pid(member.number()) {
                pin_process(pid, cpu)?;
            }
        }
        Ok(())
    }

    /// Sends the first frame of each of `count` flows through node `via`, evenly at `frames_per_s` per second.
    /// Returns the start and end times.
    pub(super) fn send_first_frames(
        &self,
        count: u32,
        frames_per_s: u32,
        via: u32,
        stop: &StopFlag,
    ) -> Result<[Instant; 2], LabError> {
        self.with_generator(count, via, |generator| generator.send_paced(count, frames_per_s, stop))
    }

    /// Runs `work` on the generator's CPU, with a generator that sends frames of `count` flows through node
    /// `via`.
    pub(super) fn with_generator<T: Send>(
        &self,
        count: u32,
        via: u32,
        work: impl FnOnce(&mut FrameGenerator) -> Result<T, LabError> + Send,
    ) -> Result<T, LabError> {
        let gateway_mac = interface_mac(&self.lab.member(via).netns(), "outside")?;
        self.lab.client().run(|| {
            pin_to_cpu(GENERATOR_CPU)?;
            let mut generator = FrameGenerator::load(&BenchFlows::through_lab(count), "eth0", gateway_mac)?;
            work(&mut generator)
        })?
    }

    /// Returns the number of frames that have reached the server so far.
    pub(super) fn frames_received(&self) -> Result<u64, LabError> {
        let sink: Option<&FrameSink> = self.server_sink.as_ref();
        sink.ok_or_else(|| LabError::CheckFailed("this pair has no sinks".into()))?.frame_count()
    }

    /// Makes a node's kernel process the frames that arrive on `ifname` on `cpu`, with RPS.
    pub(super) fn steer_receive_queue(&self, number: u32, ifname: &str, cpu: usize) -> Result<(), LabError> {
        let command: String = format!("echo {:x} > /sys/class/net/{ifname}/queues/rx-0/rps_cpus", 1 << cpu);
        let output: ProgramOutput = run_in(Some(&self.lab.member(number).netns()), "sh", &["-c", &command])?;
        match output.success {
            true => Ok(()),
            false => Err(LabError::CheckFailed(format!("steer the receive queue: {}", output.stderr))),
        }
    }

    /// Returns a node's external conntrackd cache, with one line per connection.
    pub(super) fn dump_external_cache(&self, number: u32) -> Result<String, LabError> {
        let daemons: Option<&Conntrackd> = self.conntrackd.as_ref();
        daemons
            .ok_or_else(|| LabError::CheckFailed("no conntrackd runs here".into()))?
            .run_command(number, &["-e"])
    }

    /// Opens a probe around node `via` for the given flow numbers, out of the first `count` flows.
    pub(super) fn open_probe(
        &self,
        via: u32,
        count: u32,
        flow_numbers: &[u32],
    ) -> Result<SessionProbe, LabError> {
        let node = self.lab.member(via);
        let [outside, inside] = ["outside", "inside"].map(|segment| segment_netns(&self.lab, segment));
        let macs = [interface_mac(&node.netns(), "inside")?, interface_mac(&self.lab.server(), "eth0")?];
        SessionProbe::open(
            [&inside?, &outside?],
            node.name(),
            macs,
            &BenchFlows::through_lab(count),
            flow_numbers,
        )
    }

    /// Returns a handle for polling a node's session count, including replicas.
    pub(super) fn session_counter(&self, number: u32) -> Result<SessionCounter<'_>, LabError> {
        let control = match self.spec.implementation {
            Implementation::Tidegate => {
                Some(HttpConnection::connect_unix(&self.lab.member(number).plan().control_socket)?)
            }
            Implementation::Conntrackd => None,
        };
        Ok(SessionCounter { pair: self, number, control })
    }

    /// Flushes the sessions on both nodes and waits until the tables are empty.
    pub(super) fn flush_sessions(&mut self, stop: &StopFlag) -> Result<(), LabError> {
        match self.spec.implementation {
            Implementation::Tidegate => {
                for member in self.lab.members() {
                    member.run_checked(&["--yes", "session", "clear", "--all"])?;
                }
            }
            Implementation::Conntrackd => {
                // Restart the daemons around the flush, so that they do not replicate the deletions.
                drop(self.conntrackd.take());
                for member in self.lab.members() {
                    member.netns().run(flush_conntrack)??;
                }
                if self.spec.replicating {
                    self.conntrackd = Some(Conntrackd::start(&self.lab, stop)?);
                }
            }
        }
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        for number in [1, 2] {
            let mut counter = self.session_counter(number)?;
            while counter.read()? > MAX_UNRELATED_SESSIONS {
                if Instant::now() >= deadline {
                    return Err(LabError::CheckFailed(format!(
                        "{} sessions are left at node {number}",
                        counter.read()?
                    )));
                }
                stop.sleep(Duration::from_millis(20))?;
            }
        }
        Ok(())
    }
}

/// Polls a node's session count. With conntrackd, the count for node 2 is the size of its external cache.
pub(super) struct SessionCounter<'a> {
    pair: &'a BenchPair,
    number: u32,
    control: Option<HttpConnection>,
}

impl SessionCounter<'_> {
    /// Returns the current session count.
    pub(super) fn read(&mut self) -> Result<u64, LabError> {
        if let Some(control) = &mut self.control {
            let status = control.get("/v1/status")?;
            let in_use = status["table"]["in_use"].as_u64();
            return in_use.ok_or_else(|| LabError::CheckFailed(format!("no table in {status}")));
        }
        match (&self.pair.conntrackd, self.number) {
            (Some(conntrackd), 2) => conntrackd.external_cache_count(2),
            (_, number) => self.pair.lab.member(number).netns().run(conntrack_count)?,
        }
    }
}

fn lab_spec(spec: &PairSpec) -> LabSpec {
    let (forwarder, short_name) = match spec.implementation {
        Implementation::Tidegate => (Forwarder::Tidegate, "t"),
        Implementation::Conntrackd => (Forwarder::Kernel, "k"),
    };
    let name = format!("b{}-{short_name}{}", std::process::id(), if spec.replicating { "on" } else { "off" });
    LabSpec {
        forwarder,
        nodes: 2,
        clustered: spec.replicating,
        capacity: spec.capacity,
        policy: Some(format!("{DEFAULT_POLICY}{LONG_TIMEOUTS_TOML}")),
        ..LabSpec::new(name)
    }
}

/// Installs static bridge entries, neighbour entries and routes for the hosts and nodes.
fn install_static_entries(lab: &Lab) -> Result<(), LabError> {
    let plan = lab.plan();
    // No host owns the flows' addresses, so a host with forwarding enabled would send their packets back to a
    // node.
    set_kernel_forwarding(&lab.client(), false)?;
    set_kernel_forwarding(&lab.server(), false)?;
    let hosts = [
        ("outside", "client", lab.client(), &plan.client.ipv4),
        ("inside", "server", lab.server(), &plan.server.ipv4),
    ];
    for (segment, switch_port, host, address) in hosts {
        let switch = segment_netns(lab, segment)?;
        let mac = format_mac(interface_mac(&host, "eth0")?);
        add_static_fdb_entry(&switch, switch_port, &mac)?;
        for member in lab.members() {
            let node = member.netns();
            add_static_fdb_entry(&switch, member.name(), &format_mac(interface_mac(&node, segment)?))?;
            node.ip(&format!("neigh replace {address} lladdr {mac} dev {segment} nud permanent"))?;
            if segment == "outside" {
                node.ip(&format!("route add {CLIENT_PREFIX} via {address} dev outside"))?;
            }
        }
    }
    Ok(())
}

/// Adds a static forwarding entry for `mac` on the bridge port `switch_port`.
fn add_static_fdb_entry(switch: &Netns, switch_port: &str, mac: &str) -> Result<(), LabError> {
    run("bridge", &["-n", switch.name(), "fdb", "replace", mac, "dev", switch_port, "master", "static"])
        .map(drop)
}

fn segment_netns(lab: &Lab, name: &str) -> Result<Netns, LabError> {
    let found = lab.plan().segments.iter().find(|segment| segment.name == name);
    found
        .map(|segment| Netns::new(&segment.netns))
        .ok_or_else(|| LabError::CheckFailed(format!("no segment {name}")))
}
