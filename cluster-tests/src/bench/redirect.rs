//! The best-case baseline for round-trip time and connection rate: an XDP program that rewrites the MAC
//! addresses and redirects, without inspecting packets or waking a thread.

use aya::maps::MapData;
use aya::maps::xdp::CpuMap;
use aya::programs::{ProgramFd, SchedClassifier, TcAttachType, Xdp};
use aya::{Ebpf, EbpfLoader};

use super::frames::{attach_xdp, bpf_error, interface_mac, missing_symbol_error, xdp_program};
use super::generator::mac_to_u64;
use crate::LabError;
use crate::lab::{Forwarder, Lab, LabSpec};
use crate::sys::{Netns, StopFlag, run_in};

/// The name of this baseline in reports.
pub const BASELINE_NAME: &str = "bare_redirect";
const BPF_OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/redirect.bpf.o"));
/// The length of the queue in which steered SYNs wait for their CPU.
const STEERING_QUEUE_FRAMES: u32 = 512;

/// A lab whose node redirects all IPv4 traffic from each interface to the other.
pub struct BareRedirect {
    // Drop order: XDP programs must be detached before their interfaces are removed.
    _programs: [Ebpf; 2],
    lab: Lab,
}

impl BareRedirect {
    /// Creates the lab, without CPU pinning.
    pub fn start(stop: &StopFlag) -> Result<BareRedirect, LabError> {
        BareRedirect::build(None, stop)
    }

    /// Creates a lab that forwards the client's TCP SYNs on `cpu`, as the other forwarders do. On veth, the
    /// rest of a generated connection stays on the CPU that forwarded its SYN.
    pub(super) fn start_with_syns_on(cpu: u32, stop: &StopFlag) -> Result<BareRedirect, LabError> {
        BareRedirect::build(Some(cpu), stop)
    }

    fn build(syn_cpu: Option<u32>, stop: &StopFlag) -> Result<BareRedirect, LabError> {
        let spec =
            LabSpec { forwarder: Forwarder::External, ..LabSpec::new(format!("b{}-rr", std::process::id())) };
        let lab = Lab::up(spec, stop, |_| ())?;
        let (node, client, server) = (lab.node(), lab.client(), lab.server());
        for host in [&client, &server] {
            // Disable checksum offload, because nothing on the path would complete partial checksums.
            let output = run_in(Some(host), "ethtool", &["-K", "eth0", "tx", "off"])?;
            if !output.success {
                return Err(LabError::CheckFailed(format!("ethtool: {}", output.stderr)));
            }
        }
        let programs = [
            attach_redirect(&node, ["outside", "inside"], [(&node, "inside"), (&server, "eth0")], syn_cpu)?,
            attach_redirect(&node, ["inside", "outside"], [(&node, "outside"), (&client, "eth0")], None)?,
        ];
        Ok(BareRedirect { _programs: programs, lab })
    }

    pub fn lab(&self) -> &Lab {
        &self.lab
    }
}

/// Attaches a program that redirects the IPv4 frames of `node` from the interface `ingress` to `egress`, with the MAC
/// addresses of the interfaces `source` and `destination`. If `syn_cpu` is set, the program forwards TCP SYNs on
/// that CPU.
pub(super) fn attach_redirect(
    node: &Netns,
    [ingress, egress]: [&str; 2],
    macs: [(&Netns, &str); 2],
    syn_cpu: Option<u32>,
) -> Result<Ebpf, LabError> {
    let mut program: Ebpf = load_programs(node, egress, macs, syn_cpu.unwrap_or(0))?;
    node.run(|| match syn_cpu {
        Some(cpu) => {
            enable_steering(&mut program, cpu)?;
            attach_xdp(&mut program, "steer_syns", ingress)
        }
        None => attach_xdp(&mut program, "redirect", ingress),
    })??;
    Ok(program)
}

/// Like [`attach_redirect`], but at the TC hook. It needs Linux 6.6.
pub(super) fn attach_tc_redirect(
    node: &Netns,
    [ingress, egress]: [&str; 2],
    macs: [(&Netns, &str); 2],
) -> Result<Ebpf, LabError> {
    let mut programs: Ebpf = load_programs(node, egress, macs, 0)?;
    let program = programs.program_mut("redirect_tc").ok_or_else(|| missing_symbol_error("redirect_tc"))?;
    let program: &mut SchedClassifier = program.try_into().map_err(bpf_error)?;
    program.load().map_err(bpf_error)?;
    node.run(|| program.attach(ingress, TcAttachType::Ingress))?.map_err(bpf_error)?;
    Ok(programs)
}

fn load_programs(
    node: &Netns,
    egress: &str,
    [source, destination]: [(&Netns, &str); 2],
    syn_cpu: u32,
) -> Result<Ebpf, LabError> {
    let source_mac: u64 = mac_to_u64(interface_mac(source.0, source.1)?);
    let destination_mac: u64 = mac_to_u64(interface_mac(destination.0, destination.1)?);
    let ifindex: u32 = node
        .run(|| nix::net::if_::if_nametoindex(egress))?
        .map_err(|errno| LabError::system(format!("find {egress}"), errno))?;
    EbpfLoader::new()
        .override_global("OUT", &ifindex, true)
        .override_global("DESTINATION_MAC", &destination_mac, true)
        .override_global("SOURCE_MAC", &source_mac, true)
        .override_global("SYN_CPU", &syn_cpu, true)
        .load(BPF_OBJECT)
        .map_err(bpf_error)
}

/// Starts the kernel thread that forwards steered frames on `cpu`.
fn enable_steering(program: &mut Ebpf, cpu: u32) -> Result<(), LabError> {
    let steered: &mut Xdp = xdp_program(program, "redirect_steered")?;
    steered.load().map_err(bpf_error)?;
    let steered: ProgramFd = steered.fd().map_err(bpf_error)?.try_clone().map_err(bpf_error)?;
    let mut cpus: CpuMap<&mut MapData> =
        program.map_mut("cpus").ok_or_else(|| missing_symbol_error("cpus"))?.try_into().map_err(bpf_error)?;
    cpus.set(cpu, STEERING_QUEUE_FRAMES, Some(&steered), 0).map_err(bpf_error)
}
