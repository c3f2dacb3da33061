//! Runs keepalived on a lab's two nodes with kernel forwarding. VRRPv3 on both sides moves the lab's virtual
//! IPv4 addresses together, and a notify script makes conntrackd commit its sessions to the kernel of the new
//! active node.

use std::fs::{File, Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::Duration;

use super::conntrackd;
use crate::LabError;
use crate::lab::{Lab, LabPlan, NodePlan};
use crate::sys::{Netns, ProcessId, read_file, run_in, write_file};

/// The timeout for a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// One keepalived daemon per node. Dropping this value stops both.
pub(super) struct Keepalived {
    nodes: Vec<KeepalivedNode>,
}

struct KeepalivedNode {
    number: u32,
    netns: Netns,
    dir: PathBuf,
    virtual_address: String,
    child: Option<Child>,
}

impl Keepalived {
    /// Fails with installation instructions if keepalived is not installed.
    pub(super) fn require_installed() -> Result<(), LabError> {
        match run_in(None, "keepalived", &["--version"]) {
            Ok(_) => Ok(()),
            Err(LabError::ProgramMissing { .. }) => Err(LabError::CheckFailed(
                "keepalived is not installed: run `make bench`, which installs what benches compare with"
                    .into(),
            )),
            Err(other) => Err(other),
        }
    }

    /// Writes the configuration files and starts both daemons.
    pub(super) fn start(lab: &Lab) -> Result<Keepalived, LabError> {
        let plan = lab.plan();
        let mut daemons = Keepalived { nodes: Vec::new() };
        for node in &plan.nodes {
            let script = node.dir.join("notify.sh");
            write_file(&script, &notify_script(&conntrackd::config_file_path(node)))?;
            set_permissions(&script, Permissions::from_mode(0o755)).map_err(|source| LabError::File {
                action: "make executable",
                path: script,
                source,
            })?;
            write_file(&node.dir.join("keepalived.conf"), &render_config(node, plan))?;
            daemons.nodes.push(KeepalivedNode {
                number: node.number,
                netns: Netns::new(&node.netns),
                dir: node.dir.clone(),
                virtual_address: plan.gateways.outside.ipv4.clone(),
                child: None,
            });
        }
        plan.nodes.iter().try_for_each(|node| daemons.start_node(node.number))?;
        Ok(daemons)
    }

    /// Starts the daemon of a node.
    pub(super) fn start_node(&mut self, number: u32) -> Result<(), LabError> {
        self.nodes.iter_mut().filter(|node| node.number == number).try_for_each(KeepalivedNode::start)
    }

    /// Stops the daemon of a node gracefully, so that it removes its virtual addresses from the node's
    /// interfaces.
    pub(super) fn stop_node(&mut self, number: u32) {
        self.nodes.iter_mut().filter(|node| node.number == number).for_each(KeepalivedNode::stop);
    }

    /// Returns the IDs of the processes that speak VRRP. Their parents only wait for them.
    pub(super) fn pids(&self) -> Result<Vec<i32>, LabError> {
        let read_pid = |node: &KeepalivedNode| {
            let text = read_file(&node.dir.join("vrrp.pid"))?;
            text.trim().parse().map_err(|_| LabError::CheckFailed(format!("vrrp.pid contains {text:?}")))
        };
        self.nodes.iter().map(read_pid).collect()
    }

    /// Returns the node that has the client's gateway address, or `None` unless exactly one node has it.
    pub(super) fn active_node(&self) -> Result<Option<u32>, LabError> {
        let mut active_nodes = Vec::new();
        for node in &self.nodes {
            let listing = node.netns.ip("-4 -o address show dev outside")?;
            if listing.contains(&format!(" {}/", node.virtual_address)) {
                active_nodes.push(node.number);
            }
        }
        Ok(if let [only] = active_nodes[..] { Some(only) } else { None })
    }
}

impl KeepalivedNode {
    fn start(&mut self) -> Result<(), LabError> {
        let path = self.dir.join("keepalived.log");
        let log = File::create(&path).and_then(|log| Ok([log.try_clone()?, log]));
        let [stdout, stderr] = log.map_err(|source| LabError::File { action: "write", path, source })?;
        let mut command = self.netns.command("keepalived");
        command.args(["--dont-fork", "--log-console", "--vrrp"]);
        for (option, file) in
            [("--use-file", "keepalived.conf"), ("--pid", "keepalived.pid"), ("--vrrp_pid", "vrrp.pid")]
        {
            command.arg(option).arg(self.dir.join(file));
        }
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        let child = command.spawn();
        self.child =
            Some(child.map_err(|source| LabError::ProgramMissing { program: "keepalived".into(), source })?);
        Ok(())
    }

    fn stop(&mut self) {
        if let Some(mut child) = self.child.take() {
            if let Some(process) = ProcessId::from_pid(child.id() as i32) {
                process.stop(SHUTDOWN_TIMEOUT);
            }
            // The daemon may already have exited.
            let _ = child.wait();
        }
    }
}

impl Drop for Keepalived {
    fn drop(&mut self) {
        self.nodes.iter_mut().for_each(KeepalivedNode::stop);
    }
}

/// Returns the script that keepalived runs on each state change, as recommended by the conntrackd manual.
fn notify_script(conntrackd_config: &Path) -> String {
    let command = format!("conntrackd -C {}", conntrackd_config.display());
    format!(
        "#!/bin/sh\ncase $1 in\n\
         holder) {command} -c; {command} -f; {command} -R; {command} -B ;;\n\
         standby) {command} -t; {command} -n ;;\n\
         esac\n"
    )
}

fn render_config(node: &NodePlan, plan: &LabPlan) -> String {
    let script = node.dir.join("notify.sh").display().to_string();
    let priority = 200 - 50 * node.number;
    let instance = |name: &str, id: u32, address: &str| {
        format!(
            "vrrp_instance {name} {{
 state BACKUP
 nopreempt
 interface {name}
 virtual_router_id {id}
 priority {priority}
 advert_int 0.1
 version 3
 virtual_ipaddress {{
  {address}/24
 }}
}}
"
        )
    };
    let outside = instance("outside", 51, &plan.gateways.outside.ipv4);
    let inside = instance("inside", 52, &plan.gateways.inside.ipv4);
    format!(
        "global_defs {{
 script_user root
 enable_script_security
}}
vrrp_sync_group both {{
 group {{
  outside
  inside
 }}
 notify_master \"{script} holder\"
 notify_backup \"{script} standby\"
}}
{outside}{inside}"
    )
}
