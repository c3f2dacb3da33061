//! A lab with one kind of forwarder on its node, and uniform access to that forwarder's session table.

use std::path::Path;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use super::frames::{XdpPassProgram, interface_mac};
use super::netfilter::{
    NFT_FLOWTABLE_RULES, SysctlGuard, add_nft_rules, conntrack_count, conntrack_failures, flush_conntrack,
    prepare_conntrack,
};
use super::ovs::{OpenVSwitch, RoutedPort, RunGuard};
use super::redirect::{self, attach_redirect, attach_tc_redirect};
use crate::LabError;
use crate::lab::{DEFAULT_POLICY, Forwarder, Lab, LabHost, LabPlan, LabSpec};
use crate::sys::{Netns, ProgramOutput, StopFlag, read_file, run_in};

/// A policy fragment that keeps idle sessions alive for longer than any benchmark.
pub(super) const LONG_TIMEOUTS_TOML: &str = "\n[timeouts]\nudp = 3600\n";
/// The CPU that runs the forwarder.
pub const FORWARDER_CPU: usize = 1;
pub(super) const ETHERNET_MTU: u32 = 1_500;
/// Client addresses of the generator's flows.
pub(super) const CLIENT_PREFIX: &str = "10.82.0.0/15";
/// The number of sessions that unrelated packets may create right after a flush.
const MAX_STRAY_SESSIONS: u64 = 16;
/// The timeout for a flushed table to become empty. Tidegate leaves sessions that have already expired to its sweep.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns true in the emulated machine that counts instructions, where everything shares one CPU.
pub(super) fn has_one_cpu() -> bool {
    read_file(Path::new("/sys/devices/system/cpu/online")).is_ok_and(|cpus| cpus.trim() == "0")
}

/// Returns [`FORWARDER_CPU`] if the machine has it.
pub(super) fn forwarder_cpu() -> usize {
    if has_one_cpu() { 0 } else { FORWARDER_CPU }
}

/// The forwarder under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwarderKind {
    /// The daemon with its XDP fast path.
    Tidegate,
    /// The daemon in TC mode.
    TcMode,
    /// An XDP program that only rewrites MAC addresses.
    BareRedirect,
    /// The same at the TC hook.
    BareTcRedirect,
    /// No forwarder, for a caller that connects the hosts itself.
    Absent,
    /// The kernel with nf_conntrack and equivalent rules.
    Conntrack,
    /// The same, with an nftables flowtable for established flows.
    Flowtable,
    /// Open vSwitch with its userspace datapath, AF_XDP ports and equivalent rules.
    OpenVSwitch,
}

impl ForwarderKind {
    pub(super) fn has_sessions(self) -> bool {
        !matches!(self, ForwarderKind::Absent | ForwarderKind::BareRedirect | ForwarderKind::BareTcRedirect)
    }

    /// Returns the name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            ForwarderKind::Tidegate => "tidegate",
            ForwarderKind::TcMode => "tc_mode",
            ForwarderKind::BareRedirect => redirect::BASELINE_NAME,
            ForwarderKind::BareTcRedirect => "bare_tc_redirect",
            ForwarderKind::Absent => "absent",
            ForwarderKind::Conntrack => "nf_conntrack",
            ForwarderKind::Flowtable => "flowtable",
            ForwarderKind::OpenVSwitch => "openvswitch",
        }
    }
}

/// A lab whose node forwards on [`FORWARDER_CPU`] and routes [`CLIENT_PREFIX`] to the client. Neighbours are
/// resolved, and the hosts have no XDP programs.
pub(super) struct ForwarderLab {
    kind: ForwarderKind,
    // Drop order: processes and XDP programs must be gone before their interfaces are removed.
    ovs: Option<OpenVSwitch>,
    pass_programs: Vec<XdpPassProgram>,
    _redirect_programs: Vec<aya::Ebpf>,
    _sysctls: Vec<SysctlGuard>,
    lab: Lab,
}

impl ForwarderLab {
    /// Creates the lab with a table for `capacity` sessions.
    pub(super) fn start(
        kind: ForwarderKind,
        capacity: u32,
        stop: &StopFlag,
    ) -> Result<ForwarderLab, LabError> {
        ForwarderLab::start_with(kind, capacity, "", ETHERNET_MTU, stop)
    }

    /// Creates the lab with `mtu` on its links, and appends `extra_policy` to Tidegate's policy. Other forwarders ignore it.
    pub(super) fn start_with(
        kind: ForwarderKind,
        capacity: u32,
        extra_policy: &str,
        mtu: u32,
        stop: &StopFlag,
    ) -> Result<ForwarderLab, LabError> {
        let lab: Lab = start_lab(kind, capacity, extra_policy, mtu, stop)?;
        let node: Netns = lab.node();
        let mut forwarder: ForwarderLab = ForwarderLab {
            kind,
            ovs: None,
            pass_programs: Vec::new(),
            _redirect_programs: Vec::new(),
            _sysctls: Vec::new(),
            lab,
        };
        match kind {
            ForwarderKind::Absent => return Ok(forwarder),
            ForwarderKind::Tidegate => {}
            ForwarderKind::BareRedirect | ForwarderKind::BareTcRedirect => {
                let hosts = [forwarder.lab.server(), forwarder.lab.client()];
                for (ports, host) in [["outside", "inside"], ["inside", "outside"]].into_iter().zip(&hosts) {
                    let macs = [(&node, ports[1]), (host, "eth0")];
                    forwarder._redirect_programs.push(match kind {
                        ForwarderKind::BareRedirect => attach_redirect(&node, ports, macs, None)?,
                        _ => attach_tc_redirect(&node, ports, macs)?,
                    });
                }
                return Ok(forwarder);
            }
            ForwarderKind::TcMode => forwarder.receive_with_gro()?,
            ForwarderKind::Conntrack | ForwarderKind::Flowtable => {
                forwarder._sysctls = prepare_conntrack(&node, capacity, forwarder_cpu())?;
                if kind == ForwarderKind::Flowtable {
                    add_nft_rules(&node, NFT_FLOWTABLE_RULES)?;
                }
                for port in ["outside", "inside"] {
                    forwarder.pass_programs.push(XdpPassProgram::attach(&node, port)?);
                }
            }
            ForwarderKind::OpenVSwitch => forwarder.ovs = Some(start_ovs(&forwarder.lab, capacity, stop)?),
        }
        node.ip(&format!("route add {CLIENT_PREFIX} via {} dev outside", forwarder.lab.plan().client.ipv4))?;
        forwarder.resolve_neighbours()?;
        Ok(forwarder)
    }

    /// Makes a forwarder in the kernel's stack receive as it would from a NIC: with GRO, on the CPU that has the frame,
    /// and without conntrack's own verification of checksums.
    pub(super) fn receive_like_a_nic(&mut self) -> Result<(), LabError> {
        match self.kind {
            ForwarderKind::Conntrack | ForwarderKind::Flowtable => {
                let script = "echo 0 >/proc/sys/net/netfilter/nf_conntrack_checksum; \
                    echo 0 >/sys/class/net/outside/queues/rx-0/rps_cpus";
                run_script(&self.lab.node(), script).and_then(|()| self.receive_with_gro())
            }
            ForwarderKind::BareTcRedirect => self.receive_with_gro(),
            _ => Ok(()),
        }
    }

    /// A veth accepts XDP frames only with GRO or an XDP program. Removes the programs that served only that purpose.
    pub(super) fn receive_with_gro(&mut self) -> Result<(), LabError> {
        self.pass_programs.clear();
        ["outside gro on", "inside gro on"]
            .iter()
            .try_for_each(|settings| set_offloads(&self.lab.node(), settings))
    }

    pub(super) fn kind(&self) -> ForwarderKind {
        self.kind
    }

    pub(super) fn lab(&self) -> &Lab {
        &self.lab
    }

    pub(super) fn lab_mut(&mut self) -> &mut Lab {
        &mut self.lab
    }

    /// Lets Open vSwitch run until the guard is dropped. Guards can be nested. Other forwarders always run.
    pub(super) fn resume(&self) -> Result<RunGuard<'_>, LabError> {
        self.ovs.as_ref().map_or_else(|| Ok(RunGuard::default()), OpenVSwitch::resume)
    }

    /// Runs `ovs-appctl` and returns its output. Fails unless the forwarder is Open vSwitch.
    pub(super) fn ovs_appctl(&self, args: &[&str]) -> Result<String, LabError> {
        self.ovs()?.appctl(args)
    }

    /// Flushes the session table and checks that it is empty.
    pub(super) fn flush_sessions(&self) -> Result<(), LabError> {
        match self.kind {
            ForwarderKind::Conntrack => self.lab.node().run(flush_conntrack)??,
            ForwarderKind::OpenVSwitch => {
                self.ovs_appctl(&["dpctl/flush-conntrack"])?;
            }
            _ => {
                self.lab.json(&["--yes", "session", "clear", "--all"])?;
            }
        }
        let deadline: Instant = Instant::now() + FLUSH_TIMEOUT;
        loop {
            match self.sessions_in_use()? {
                0..=MAX_STRAY_SESSIONS => return Ok(()),
                _ if Instant::now() < deadline => std::thread::sleep(FLUSH_TIMEOUT / 50),
                remaining => {
                    let name: &str = self.kind.name();
                    return Err(LabError::CheckFailed(format!("{name}: {remaining} sessions are left")));
                }
            }
        }
    }

    /// Returns the current number of sessions.
    pub(super) fn sessions_in_use(&self) -> Result<u64, LabError> {
        match self.kind {
            ForwarderKind::Conntrack | ForwarderKind::Flowtable => self.lab.node().run(conntrack_count)?,
            ForwarderKind::OpenVSwitch => self.ovs()?.connection_count(),
            _ => self.read_metric("tidegate_table_in_use_sessions"),
        }
    }

    /// Returns the number of sessions created so far. For the kernel and Open vSwitch this is the current
    /// number of entries, so their tables must have been empty at the start.
    pub(super) fn sessions_created(&self) -> Result<u64, LabError> {
        match self.kind {
            ForwarderKind::Conntrack | ForwarderKind::OpenVSwitch => self.sessions_in_use(),
            _ => self.read_metric("tidegate_sessions_created_total"),
        }
    }

    /// Returns the number of sessions so far that could not be created or were evicted.
    pub(super) fn sessions_failed_or_evicted(&self) -> Result<u64, LabError> {
        match self.kind {
            ForwarderKind::Conntrack => conntrack_failures(&self.lab.node()),
            ForwarderKind::OpenVSwitch => self.ovs()?.refused_connection_count(),
            _ => self.read_metric("tidegate_sessions_failed_total"),
        }
    }

    fn ovs(&self) -> Result<&OpenVSwitch, LabError> {
        self.ovs
            .as_ref()
            .ok_or_else(|| LabError::CheckFailed(format!("{} is not Open vSwitch", self.kind.name())))
    }

    fn read_metric(&self, name: &str) -> Result<u64, LabError> {
        let value: Option<f64> = self.lab.metrics()?.sum(name, &[]);
        value
            .map(|value| value as u64)
            .ok_or_else(|| LabError::CheckFailed(format!("the node has no metric {name}")))
    }

    fn resolve_neighbours(&self) -> Result<(), LabError> {
        let _running: RunGuard<'_> = self.resume()?;
        let server: &str = &self.lab.plan().server.ipv4;
        let ping: ProgramOutput =
            run_in(Some(&self.lab.client()), "ping", &["-c", "3", "-i", "0.1", "-W", "2", server])?;
        if ping.success {
            return Ok(());
        }
        Err(LabError::CheckFailed(format!("{}: ping does not pass: {}", self.kind.name(), ping.stdout)))
    }
}

fn start_lab(
    kind: ForwarderKind,
    capacity: u32,
    extra_policy: &str,
    mtu: u32,
    stop: &StopFlag,
) -> Result<Lab, LabError> {
    let forwarder = match kind {
        ForwarderKind::Tidegate | ForwarderKind::TcMode => Forwarder::Tidegate,
        ForwarderKind::Absent
        | ForwarderKind::BareRedirect
        | ForwarderKind::BareTcRedirect
        | ForwarderKind::OpenVSwitch => Forwarder::External,
        ForwarderKind::Conntrack | ForwarderKind::Flowtable => Forwarder::Kernel,
    };
    // Two labs of one kind can run side by side.
    static NEXT_NUMBER: AtomicU8 = AtomicU8::new(0);
    let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
    let short_name = kind.name().split('_').next().unwrap_or_default();
    let spec = LabSpec {
        forwarder,
        capacity,
        mtu,
        // The sinks' XDP programs would make the node choose native XDP.
        extra_port_config: if kind == ForwarderKind::TcMode { "hook = \"tc\"\n" } else { "" },
        cpus: Some(vec![forwarder_cpu() as u32]),
        policy: Some(format!("{DEFAULT_POLICY}{extra_policy}{LONG_TIMEOUTS_TOML}")),
        ..LabSpec::new(format!("b{}-{short_name}{number}", std::process::id()))
    };
    Lab::up(spec, stop, |_| ())
}

/// Starts Open vSwitch on the node.
fn start_ovs(lab: &Lab, capacity: u32, stop: &StopFlag) -> Result<OpenVSwitch, LabError> {
    let plan: &LabPlan = lab.plan();
    let mut outside: RoutedPort = connect_host(lab, "outside", &plan.client, &plan.gateways.outside.ipv4)?;
    outside.destinations.push(CLIENT_PREFIX.to_owned());
    let inside: RoutedPort = connect_host(lab, "inside", &plan.server, &plan.gateways.inside.ipv4)?;
    OpenVSwitch::start(&plan.nodes[0], [&outside, &inside], FORWARDER_CPU, capacity, stop)
}

/// Returns the route to `host` through the node's interface `ifname`. Also gives the host a static neighbour
/// entry for its gateway, because the OpenFlow rules do not answer ARP.
fn connect_host(lab: &Lab, ifname: &str, host: &LabHost, gateway: &str) -> Result<RoutedPort, LabError> {
    let netns: Netns = Netns::new(&host.netns);
    let mac: String = format_mac(interface_mac(&lab.node(), ifname)?);
    netns.ip(&format!("neigh replace {gateway} lladdr {mac} dev {} nud permanent", host.ifname))?;
    let next_hop_mac: String = format_mac(interface_mac(&netns, &host.ifname)?);
    Ok(RoutedPort { mac, next_hop_mac, destinations: vec![host.ipv4.clone()] })
}

pub(super) fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

pub(super) fn run_script(netns: &Netns, script: &str) -> Result<(), LabError> {
    let output = run_in(Some(netns), "sh", &["-ec", script])?;
    output.success.then_some(()).ok_or_else(|| LabError::CheckFailed(format!("{script}: {}", output.stderr)))
}

/// Runs `ethtool -K` with the space-separated `settings`.
pub(super) fn set_offloads(netns: &Netns, settings: &str) -> Result<(), LabError> {
    let output = run_in(
        Some(netns),
        "ethtool",
        &["-K"].into_iter().chain(settings.split(' ')).collect::<Vec<&str>>(),
    )?;
    output.success.then_some(()).ok_or_else(|| LabError::CheckFailed(format!("ethtool: {}", output.stderr)))
}
