//! The best-case baseline for round-trip time and connection rate: an XDP program that rewrites the MAC
//! addresses and redirects, without inspecting packets or waking a thread.

use aya::{Ebpf, EbpfLoader};

use super::frames::{OBJECT, attach, bpf, mac_of};
use super::generator::mac_number;
use crate::LabError;
use crate::lab::{Forwarder, Lab, LabSpec};
use crate::sys::{Netns, Stop, run_in};

/// The name of this baseline in reports.
pub const PEER: &str = "bare_redirect";

/// A lab whose node redirects all IPv4 traffic from each interface to the other.
pub struct BareRedirect {
    // Drop order: XDP programs must be detached before their interfaces are removed.
    _programs: [Ebpf; 2],
    lab: Lab,
}

impl BareRedirect {
    /// Creates the lab, without CPU pinning.
    pub fn make(stop: &Stop) -> Result<BareRedirect, LabError> {
        let spec =
            LabSpec { forwarder: Forwarder::Nobody, ..LabSpec::new(format!("b{}-rr", std::process::id())) };
        let lab = Lab::up(spec, stop, |_| ())?;
        let (node, client, server) = (lab.node(), lab.client(), lab.server());
        for host in [&client, &server] {
            // Disable checksum offload, because nothing on the path would complete partial checksums.
            let set = run_in(Some(host), "ethtool", &["-K", "eth0", "tx", "off"])?;
            if !set.success {
                return Err(LabError::Check(format!("ethtool: {}", set.stderr)));
            }
        }
        let programs = [
            redirect(&node, "outside", ("inside", &server))?,
            redirect(&node, "inside", ("outside", &client))?,
        ];
        Ok(BareRedirect { _programs: programs, lab })
    }

    pub fn lab(&self) -> &Lab {
        &self.lab
    }
}

/// Attaches a program that redirects frames from the interface `port` to `host`, through the interface `out`.
fn redirect(node: &Netns, port: &str, (out, host): (&str, &Netns)) -> Result<Ebpf, LabError> {
    let (to, from) = (mac_number(mac_of(host, "eth0")?), mac_number(mac_of(node, out)?));
    node.run(|| {
        let ifindex = nix::net::if_::if_nametoindex(out)
            .map_err(|errno| LabError::system(format!("find {out}"), errno))?;
        let mut program = EbpfLoader::new()
            .override_global("OUT", &ifindex, true)
            .override_global("DESTINATION_MAC", &to, true)
            .override_global("SOURCE_MAC", &from, true)
            .load(OBJECT)
            .map_err(bpf)?;
        attach(&mut program, "redirect", port)?;
        Ok(program)
    })?
}
