//! The OpenVPN baseline: Debian's build on a node with kernel forwarding. It uses UDP, a TUN device and
//! otherwise default settings.

use std::process::Command;

use super::stand::{DEVICE, Program, Stand, until};
use crate::LabError;
use crate::lab::{Forwarder, GatewayKit, Lab, LabSpec};
use crate::sys::{Netns, Stop, read_file, run_in};

const PORT: &str = "1194";
const LOG: &str = "openvpn.log";
/// The text that the server logs once for each fully configured client.
const SERVED: &str = "'PUSH_REPLY";

/// Fails with installation instructions if OpenVPN is not installed.
pub(super) fn require() -> Result<(), LabError> {
    match run_in(None, "openvpn", &["--version"]) {
        Ok(_) => Ok(()),
        Err(LabError::Missing { .. }) => Err(LabError::Check(
            "openvpn is not installed: run `make bench`, which installs what benches compare with".into(),
        )),
        Err(other) => Err(other),
    }
}

impl Stand {
    /// Starts a lab whose node runs an OpenVPN server.
    pub(super) fn theirs(stop: &Stop) -> Result<Stand, LabError> {
        let name = format!("b{}-openvpn", std::process::id());
        let kit = GatewayKit::new(&name)?;
        let lab = Lab::up(LabSpec { forwarder: Forwarder::Kernel, ..LabSpec::new(name) }, stop, |_| ())?;
        let mut command = openvpn(&kit, &lab.node());
        command.args(["--server", "10.98.0.0", "255.255.0.0", "--dev", DEVICE, "--port", PORT]);
        // All clients share one certificate.
        command.args(["--dh", "none", "--duplicate-cn", "--log"]).arg(kit.file(LOG));
        let server = Program::start(command)?;
        let stand = Stand { server: server.process()?, programs: vec![server], stock: Vec::new(), kit, lab };
        until("OpenVPN serves clients", stop, || {
            stand.has_said(LOG, "Initialization Sequence Completed", 1)
        })?;
        Ok(stand)
    }

    /// Connects the lab's client and routes the server's subnet through the tunnel.
    pub(super) fn connect_theirs(&mut self, stop: &Stop) -> Result<(), LabError> {
        let mut command = self.their_client();
        command.args(["--dev", DEVICE, "--route", "10.81.2.0", "255.255.255.0", "--log"]);
        self.programs.push(Program::start({
            command.arg(self.kit.file("client.log"));
            command
        })?);
        until("their tunnel is up", stop, || {
            self.has_said("client.log", "Initialization Sequence Completed", 1)
        })
    }

    /// Connects `count` clients without TUN devices, and waits until the server has configured all of them.
    pub(super) fn connect_many_theirs(&mut self, count: u32, stop: &Stop) -> Result<(), LabError> {
        for _ in 0..count {
            let mut command = self.their_client();
            command.args(["--dev", "null", "--ifconfig-noexec", "--route-noexec"]);
            self.programs.push(Program::start(command)?);
        }
        until("all clients of OpenVPN are served", stop, || self.has_said(LOG, SERVED, count))
    }

    fn their_client(&self) -> Command {
        let mut command = openvpn(&self.kit, &self.lab.client());
        let server = &self.lab.plan().gateways.outside.ipv4;
        command.args(["--client", "--nobind", "--remote", server, PORT]);
        command
    }

    fn has_said(&self, log: &str, what: &str, times: u32) -> Result<bool, LabError> {
        // The log file may not exist yet.
        let text = read_file(&self.kit.file(log)).unwrap_or_default();
        Ok(text.matches(what).count() >= times as usize)
    }
}

/// Returns an `openvpn` command with the options that clients and server have in common.
fn openvpn(kit: &GatewayKit, netns: &Netns) -> Command {
    let mut command = netns.command("openvpn");
    command.args(["--dev-type", "tun", "--proto", "udp4", "--verb", "3"]);
    command.arg("--ca").arg(kit.ca()).arg("--cert").arg(kit.ca()).arg("--key").arg(kit.file("key.pem"));
    command
}
