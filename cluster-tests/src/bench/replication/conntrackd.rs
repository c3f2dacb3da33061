//! Runs conntrackd on a lab's two nodes, configured as for a firewall pair: reliable netlink events, FTFW
//! over the sync network, and an external cache on the standby that `conntrackd -c` commits to the kernel.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use crate::LabError;
use crate::lab::{Lab, NodePlan};
use crate::sys::{Netns, StopFlag, read_file, run_in, write_file};

/// The timeout for a newly started daemon to respond.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// One conntrackd daemon per node. Dropping this value kills both.
pub(super) struct Conntrackd {
    nodes: Vec<ConntrackdNode>,
}

struct ConntrackdNode {
    number: u32,
    netns: Netns,
    config_path: PathBuf,
    log_path: PathBuf,
    child: Option<Child>,
}

impl Conntrackd {
    /// Fails with installation instructions if conntrackd is not installed.
    pub(super) fn require_installed() -> Result<(), LabError> {
        match run_in(None, "conntrackd", &["-v"]) {
            Ok(_) => Ok(()),
            Err(LabError::ProgramMissing { .. }) => Err(LabError::CheckFailed(
                "conntrackd is not installed: run `make bench`, which installs what benches compare with"
                    .into(),
            )),
            Err(other) => Err(other),
        }
    }

    /// Writes the configuration files and starts both daemons.
    pub(super) fn start(lab: &Lab, stop: &StopFlag) -> Result<Conntrackd, LabError> {
        let nodes = &lab.plan().nodes;
        let mut daemons = Conntrackd { nodes: Vec::new() };
        for (node, peer) in nodes.iter().zip(nodes.iter().rev()) {
            let config_path = config_file_path(node);
            write_file(&config_path, &render_config(node, sync_address(node)?, sync_address(peer)?))?;
            let netns = Netns::new(&node.netns);
            let log_path = node.dir.join("conntrackd.log");
            daemons.nodes.push(ConntrackdNode {
                number: node.number,
                netns,
                config_path,
                log_path,
                child: None,
            });
        }
        nodes.iter().try_for_each(|node| daemons.start_node(node.number, stop))?;
        // Let the daemons establish contact first. Connections tracked before that would be delayed.
        stop.sleep(Duration::from_secs(1))?;
        Ok(daemons)
    }

    /// Starts the daemon of a node and waits until it responds.
    pub(super) fn start_node(&mut self, number: u32, stop: &StopFlag) -> Result<(), LabError> {
        let node = self
            .nodes
            .iter_mut()
            .find(|node| node.number == number)
            .ok_or_else(|| no_daemon_error(number))?;
        let log = File::create(&node.log_path).and_then(|log| Ok([log.try_clone()?, log]));
        let [stdout, stderr] =
            log.map_err(|source| LabError::File { action: "write", path: node.log_path.clone(), source })?;
        let mut command = node.netns.command("conntrackd");
        command.arg("-C").arg(&node.config_path).stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        let child = command.spawn();
        node.child =
            Some(child.map_err(|source| LabError::ProgramMissing { program: "conntrackd".into(), source })?);
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            if self.run_command(number, &["-s"]).is_ok() {
                return Ok(());
            }
            stop.sleep(Duration::from_millis(5))?;
        }
        let log_text = self.find_node(number).map(|node| read_file(&node.log_path).unwrap_or_default());
        Err(LabError::CheckFailed(format!(
            "conntrackd of node {number} does not answer: {}",
            log_text.unwrap_or_default().trim()
        )))
    }

    /// Kills the daemon of a node.
    pub(super) fn kill_node(&mut self, number: u32) {
        for node in self.nodes.iter_mut().filter(|node| node.number == number) {
            node.kill();
        }
    }

    /// Returns the process ID of a node's daemon, if it has been started.
    pub(super) fn pid(&self, number: u32) -> Option<i32> {
        self.find_node(number)?.child.as_ref().map(|child| child.id() as i32)
    }

    /// Runs a client command such as `-s` against a node's daemon and returns the output.
    pub(super) fn run_command(&self, number: u32, request: &[&str]) -> Result<String, LabError> {
        let node = self.find_node(number).ok_or_else(|| no_daemon_error(number))?;
        let config = node.config_path.display().to_string();
        let mut arguments = vec!["-C", config.as_str()];
        arguments.extend(request);
        let output = run_in(Some(&node.netns), "conntrackd", &arguments)?;
        match output.success {
            true => Ok(output.stdout),
            false => {
                Err(LabError::CheckFailed(format!("conntrackd {}: {}", request.join(" "), output.stderr)))
            }
        }
    }

    /// Returns the number of the other node's sessions in this node's external cache.
    pub(super) fn external_cache_count(&self, number: u32) -> Result<u64, LabError> {
        let text = self.run_command(number, &["-s"])?;
        parse_external_cache_count(&text)
            .ok_or_else(|| LabError::CheckFailed(format!("conntrackd -s printed {text}")))
    }

    fn find_node(&self, number: u32) -> Option<&ConntrackdNode> {
        self.nodes.iter().find(|node| node.number == number)
    }
}

impl ConntrackdNode {
    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The daemon may already have exited.
            let _ = child.kill();
            let _ = child.wait();
            // A stale lock file or socket would prevent the next daemon from starting.
            for extension in ["lock", "sock"] {
                let _ = std::fs::remove_file(self.config_path.with_extension(extension));
            }
        }
    }
}

impl Drop for Conntrackd {
    fn drop(&mut self) {
        self.nodes.iter_mut().for_each(ConntrackdNode::kill);
    }
}

/// Returns the path of a node's conntrackd configuration file.
pub(super) fn config_file_path(node: &NodePlan) -> PathBuf {
    node.dir.join("conntrackd.conf")
}

/// Parses the connection count from the first line after `cache external:`.
fn parse_external_cache_count(text: &str) -> Option<u64> {
    let (_, external) = text.split_once("cache external:")?;
    external.lines().find(|line| !line.trim().is_empty())?.split_ascii_whitespace().last()?.parse().ok()
}

fn sync_address(node: &NodePlan) -> Result<&str, LabError> {
    let sync = node.sync_port.as_ref().map(|sync| sync.ipv4.as_str());
    sync.ok_or_else(|| LabError::CheckFailed(format!("{} has no sync address", node.name)))
}

fn no_daemon_error(number: u32) -> LabError {
    LabError::CheckFailed(format!("no conntrackd at node {number}"))
}

fn render_config(node: &NodePlan, local_address: &str, peer_address: &str) -> String {
    let path_with_extension =
        |extension| node.dir.join("conntrackd").with_extension(extension).display().to_string();
    let (lock, socket) = (path_with_extension("lock"), path_with_extension("sock"));
    format!(
        "Sync {{
 Mode FTFW {{
  ResendQueueSize 131072
  CommitTimeout 1800
  PurgeTimeout 60
 }}
 UDP {{
  IPv4_address {local_address}
  IPv4_Destination_Address {peer_address}
  Port 3780
  Interface sync
  SndSocketBuffer 24985600
  RcvSocketBuffer 24985600
  Checksum on
 }}
}}
General {{
 HashSize 262144
 HashLimit 2000000
 LogFile off
 Syslog off
 LockFile {lock}
 UNIX {{
  Path {socket}
 }}
 NetlinkBufferSize 20971520
 NetlinkBufferSizeMaxGrowth 83886080
 NetlinkEventsReliable On
 EventIterationLimit 1000
 Filter From Kernelspace {{
  Protocol Accept {{
   TCP
   UDP
  }}
 }}
}}
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if the internal cache (the node's own sessions) is mistaken for the external cache (the peer's).
    #[test]
    fn parses_external_cache_count_only() {
        let text = "cache internal:\ncurrent active connections:\t          7\n\n\
                    cache external:\ncurrent active connections:\t        175000\nconnections created:\t 1 failed:\t 2\n";
        assert_eq!(parse_external_cache_count(text), Some(175_000));
        assert_eq!(parse_external_cache_count("cache internal:\ncurrent active connections: 7\n"), None);
    }
}
