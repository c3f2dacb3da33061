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
use crate::sys::{Netns, ProcessId, run_in, write_file};

/// The timeout for a graceful shutdown.
const END_PATIENCE: Duration = Duration::from_secs(10);

/// One keepalived daemon per node. Dropping this value stops both.
pub(super) struct Keepalived {
    seats: Vec<KeepalivedNode>,
}

struct KeepalivedNode {
    number: u32,
    netns: Netns,
    dir: PathBuf,
    address: String,
    child: Option<Child>,
}

impl Keepalived {
    /// Fails with installation instructions if keepalived is not installed.
    pub(super) fn require() -> Result<(), LabError> {
        match run_in(None, "keepalived", &["--version"]) {
            Ok(_) => Ok(()),
            Err(LabError::Missing { .. }) => Err(LabError::Check(
                "keepalived is not installed: run `make bench`, which installs what benches compare with"
                    .into(),
            )),
            Err(other) => Err(other),
        }
    }

    /// Writes the configuration files and starts both daemons.
    pub(super) fn start(lab: &Lab) -> Result<Keepalived, LabError> {
        let plan = lab.plan();
        let mut all = Keepalived { seats: Vec::new() };
        for node in &plan.nodes {
            let script = node.dir.join("notify.sh");
            write_file(&script, &notify(&conntrackd::config_of(node)))?;
            set_permissions(&script, Permissions::from_mode(0o755)).map_err(|source| LabError::File {
                action: "make executable",
                path: script,
                source,
            })?;
            write_file(&node.dir.join("keepalived.conf"), &configuration(node, plan))?;
            all.seats.push(KeepalivedNode {
                number: node.number,
                netns: Netns::new(&node.netns),
                dir: node.dir.clone(),
                address: plan.gateways.outside.ipv4.clone(),
                child: None,
            });
        }
        plan.nodes.iter().try_for_each(|node| all.start_one(node.number))?;
        Ok(all)
    }

    /// Starts the daemon of a node.
    pub(super) fn start_one(&mut self, number: u32) -> Result<(), LabError> {
        self.seats.iter_mut().filter(|seat| seat.number == number).try_for_each(KeepalivedNode::start)
    }

    /// Stops the daemon of a node gracefully, so that it removes its virtual addresses from the node's
    /// interfaces.
    pub(super) fn end_one(&mut self, number: u32) {
        self.seats.iter_mut().filter(|seat| seat.number == number).for_each(KeepalivedNode::end);
    }

    /// Returns the node that has the client's gateway address, or `None` unless exactly one node has it.
    pub(super) fn holder(&self) -> Result<Option<u32>, LabError> {
        let mut holders = Vec::new();
        for seat in &self.seats {
            let listing = seat.netns.ip("-4 -o address show dev outside")?;
            if listing.contains(&format!(" {}/", seat.address)) {
                holders.push(seat.number);
            }
        }
        Ok(if let [one] = holders[..] { Some(one) } else { None })
    }
}

impl KeepalivedNode {
    fn start(&mut self) -> Result<(), LabError> {
        let path = self.dir.join("keepalived.log");
        let log = File::create(&path).and_then(|log| Ok([log.try_clone()?, log]));
        let [out, errors] = log.map_err(|source| LabError::File { action: "write", path, source })?;
        let mut command = self.netns.command("keepalived");
        command.args(["--dont-fork", "--log-console", "--vrrp"]);
        for (option, file) in
            [("--use-file", "keepalived.conf"), ("--pid", "keepalived.pid"), ("--vrrp_pid", "vrrp.pid")]
        {
            command.arg(option).arg(self.dir.join(file));
        }
        command.stdin(Stdio::null()).stdout(out).stderr(errors);
        let child = command.spawn();
        self.child =
            Some(child.map_err(|source| LabError::Missing { program: "keepalived".into(), source })?);
        Ok(())
    }

    fn end(&mut self) {
        if let Some(mut child) = self.child.take() {
            if let Some(process) = ProcessId::of(child.id() as i32) {
                process.stop(END_PATIENCE);
            }
            // The daemon may already have exited.
            let _ = child.wait();
        }
    }
}

impl Drop for Keepalived {
    fn drop(&mut self) {
        self.seats.iter_mut().for_each(KeepalivedNode::end);
    }
}

/// Returns the script that keepalived runs on each state change, as recommended by the conntrackd manual.
fn notify(conntrackd: &Path) -> String {
    let ask = format!("conntrackd -C {}", conntrackd.display());
    format!(
        "#!/bin/sh\ncase $1 in\n\
         holder) {ask} -c; {ask} -f; {ask} -R; {ask} -B ;;\n\
         standby) {ask} -t; {ask} -n ;;\n\
         esac\n"
    )
}

fn configuration(node: &NodePlan, plan: &LabPlan) -> String {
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
