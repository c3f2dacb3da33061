//! A test network built from namespaces. [`Lab::up`] creates it, and dropping it removes it unless
//! [`Lab::detach`] was called.

mod bootstrap;
mod cable;
mod daemon;
mod describe;
mod directory;
mod files;
mod gateways;
mod groups;
mod lan;
pub mod link;
mod member;
mod observe;
mod plan;
mod removal;
mod route;
mod second_uplink;
mod spec;
mod tunnels;
mod wireguard;
mod wiring;

pub(crate) use daemon::RAISE_PRIORITY_SCRIPT;
pub use daemon::{Daemon, http_get};
pub use describe::LabDescription;
pub use directory::list;
pub use files::{DEFAULT_POLICY, VIRTUAL_GROUP_TOML};
pub use gateways::LabLink;
pub use gateways::VIRTUAL_HOP;
pub use gateways::{Gateway, VirtualGateways, has_groups};
pub use groups::{GatewayMode, GatewayMonitors, MemberGroupView, VIRTUAL_MAC, VIRTUAL_MAC_TOML};
pub use lan::{BALANCE_TOML, Lan, assign_to_node};
pub use member::LabMember;
pub use observe::ScrapedMetrics;
pub use plan::{
    CLUSTER_PORT, LabBridge, LabHost, LabPlan, LabPort, LabPorts, MAX_NAME_LEN, METRICS_LISTEN, NodePlan,
    WITNESS,
};
pub use removal::down;
pub use route::{HostRoute, reroute};
pub use spec::{Forwarder, LabSpec, MAX_NODES, MAX_QUEUES, Routing};
pub use tunnels::{GatewayCredentials, VpnClientHost};
pub use wireguard::{InProcessPeer, PeerKeys, WIREGUARD_ENDPOINT, WireGuardGo};
pub use wiring::{accept_xdp_redirects, set_kernel_forwarding};

use crate::LabError;
use crate::sys::{Netns, StopFlag, find_binary, require_root, write_file};
use directory::{base_dir, make_dir, reserve_lab_name};
use member::DaemonSlot;
use removal::remove;

/// A lab that this process created.
#[derive(Debug)]
pub struct Lab {
    plan: LabPlan,
    spec: LabSpec,
    /// One slot per member, in the order of the plan.
    daemon_slots: Vec<DaemonSlot>,
    detached: bool,
}

impl Lab {
    /// Creates a lab. If Tidegate is the forwarder, also starts the daemons and, as the specification
    /// requires, forms their cluster and waits until they are ready. Reports each step to `progress`. Removes
    /// everything again if a step fails or `stop` is set.
    pub fn up(spec: LabSpec, stop: &StopFlag, mut progress: impl FnMut(&str)) -> Result<Lab, LabError> {
        require_root()?;
        let runs_daemons = spec.forwarder == Forwarder::Tidegate;
        if runs_daemons {
            find_binary("tidegate", "TIDEGATE_BIN")?;
        }
        let plan = LabPlan::new(&spec, &base_dir())?;
        reserve_lab_name(&plan)?;
        let daemon_slots = plan.members().map(|_| DaemonSlot::default()).collect();
        // From here on, dropping `lab` removes everything that has been created.
        let lab = Lab { plan, spec, daemon_slots, detached: false };
        lab.write_files()?;
        progress("making namespaces and links");
        wiring::build_network(&lab.plan, &lab.spec, stop)?;
        if runs_daemons {
            lab.spawn_all(stop, &mut progress)?;
            let forms_cluster = lab.spec.clustered && lab.spec.member_count() > 1;
            if forms_cluster {
                lab.form_cluster(stop, &mut progress)?;
            }
            // A witness without a cluster, or a node without a policy, never becomes ready.
            if !lab.spec.without_policy && (forms_cluster || !lab.spec.witness) {
                lab.wait_all_ready(stop, &mut progress)?;
                if forms_cluster && lab.spec.routing == Routing::Virtual {
                    lab.wait_gateways_reachable(stop)?;
                    progress("the virtual addresses answer");
                }
            }
        }
        Ok(lab)
    }

    /// Starts all daemons, then waits until each is ready.
    pub fn start_all(&self, stop: &StopFlag) -> Result<(), LabError> {
        self.spawn_all(stop, &mut |_| ())?;
        self.wait_all_ready(stop, |_| ())
    }

    fn spawn_all(&self, stop: &StopFlag, progress: &mut impl FnMut(&str)) -> Result<(), LabError> {
        for member in self.members() {
            stop.check()?;
            progress(&format!("starting {}", member.name()));
            member.spawn()?;
        }
        self.members().try_for_each(|member| member.wait_alive(stop))
    }

    fn wait_all_ready(&self, stop: &StopFlag, mut progress: impl FnMut(&str)) -> Result<(), LabError> {
        for member in self.members() {
            member.wait_ready(stop)?;
            progress(&format!("{} is ready", member.name()));
        }
        Ok(())
    }

    /// Lets the lab outlive this process. Use `down` to remove it.
    pub fn detach(mut self) {
        self.detached = true;
    }

    pub fn spec(&self) -> &LabSpec {
        &self.spec
    }

    pub fn plan(&self) -> &LabPlan {
        &self.plan
    }

    fn daemon_slots(&self) -> &[DaemonSlot] {
        &self.daemon_slots
    }

    /// Returns the client's namespace.
    pub fn client(&self) -> Netns {
        Netns::new(&self.plan.client.netns)
    }

    /// Returns the server's namespace.
    pub fn server(&self) -> Netns {
        Netns::new(&self.plan.server.netns)
    }

    /// Returns the namespace of node 1.
    pub fn node(&self) -> Netns {
        self.member(1).netns()
    }

    /// Returns the daemon of node 1. Fails if there is none.
    pub fn daemon(&mut self) -> Result<&mut Daemon, LabError> {
        let slot = self.daemon_slots.first_mut().and_then(|slot| slot.get_mut().as_mut());
        slot.ok_or_else(|| LabError::CheckFailed("no daemon forwards in this lab".into()))
    }

    /// Restarts the daemon of node 1 after it has stopped, and waits until it is ready.
    pub fn restart_daemon(&mut self, stop: &StopFlag) -> Result<(), LabError> {
        self.member(1).start(stop)
    }

    /// Recreates the deleted veth pair of an interface in a single-node lab, including its addresses and
    /// routes.
    pub fn recreate_link(&self, port: &str) -> Result<(), LabError> {
        let link = self.plan.link(port).ok_or_else(|| LabError::CheckFailed(format!("no port {port}")))?;
        wiring::make_link(&self.node(), link, &self.spec)
    }

    fn write_files(&self) -> Result<(), LabError> {
        route::save_routing(&self.plan, self.spec.routing)?;
        let ports: Vec<_> = self.plan.links.iter().map(|link| link.port).collect();
        for member in self.plan.members() {
            make_dir(&member.dir)?;
            write_file(&member.config_path, &files::node_config(member, &ports, &self.spec))?;
            if member.ports.is_some() {
                write_file(&member.policy_path, &files::policy_text(&self.spec))?;
            }
        }
        Ok(())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.detached {
            return;
        }
        // A clean shutdown of a cluster takes seconds. Callers that need one stop the daemons themselves.
        for mut daemon in self.daemon_slots.iter_mut().filter_map(|slot| slot.get_mut().take()) {
            drop(daemon.kill());
        }
        if let Err(error) = remove(&self.plan) {
            eprintln!("tidegate-lab: {error}");
        }
    }
}
