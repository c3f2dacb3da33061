//! A three-member etcd cluster, as the baseline for Raft commits. It runs in the namespaces of the lab's
//! nodes and uses their sync network.

use std::net::SocketAddr;
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::LabError;
use crate::lab::{Lab, NodePlan};
use crate::sys::{HttpConnection, Netns, StopFlag};

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

/// A running etcd cluster. Dropping it kills the members.
pub struct EtcdCluster {
    processes: Vec<Child>,
    leader: (Netns, SocketAddr),
}

impl EtcdCluster {
    /// Starts one member in each node's namespace and waits for a leader.
    pub fn start(lab: &Lab, stop: &StopFlag) -> Result<EtcdCluster, LabError> {
        let peers: Vec<_> = lab.plan().nodes.iter().map(member_name_and_address).collect::<Result<_, _>>()?;
        let first_netns = lab.member(1).netns();
        let mut etcd = EtcdCluster { processes: Vec::new(), leader: (first_netns, peers[0].1) };
        let initial_cluster: Vec<_> = peers
            .iter()
            .map(|(name, address)| format!("{name}=http://{}:{PEER_PORT}", address.ip()))
            .collect();
        for (node, (_, address)) in lab.plan().nodes.iter().zip(&peers) {
            etcd.processes.push(spawn_member(node, *address, &initial_cluster.join(","))?);
        }
        for _ in 0..300 {
            stop.sleep(Duration::from_millis(100))?;
            let members = lab.plan().nodes.iter().zip(&peers);
            let found = members.map(|(node, peer)| (Netns::new(&node.netns), peer.1)).find(is_leader);
            if let Some(leader) = found {
                etcd.leader = leader;
                return Ok(etcd);
            }
        }
        Err(LabError::CheckFailed("etcd has no leader within 30 s".into()))
    }

    /// Connects to the leader.
    pub fn connect(&self) -> Result<HttpConnection, LabError> {
        HttpConnection::connect_tcp(&self.leader.0, self.leader.1)
    }
}

impl Drop for EtcdCluster {
    fn drop(&mut self) {
        for child in &mut self.processes {
            // The member may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Writes a value and returns once it is committed.
pub fn put(connection: &mut HttpConnection, value: &str) -> Result<(), LabError> {
    // The key and value must be Base64. Callers pass text that is already valid Base64.
    connection.post("/v3/kv/put", &json!({"key": "YmVuY2g=", "value": value})).map(drop)
}

fn member_name_and_address(node: &NodePlan) -> Result<(String, SocketAddr), LabError> {
    let no_address = || LabError::CheckFailed(format!("{} has no sync address", node.name));
    let address = node.sync_port.as_ref().and_then(|sync| sync.ipv4.parse().ok()).ok_or_else(no_address)?;
    Ok((node.name.clone(), SocketAddr::new(address, CLIENT_PORT)))
}

fn spawn_member(node: &NodePlan, address: SocketAddr, initial_cluster: &str) -> Result<Child, LabError> {
    let (client, peer) = (format!("http://{address}"), format!("http://{}:{PEER_PORT}", address.ip()));
    let data_dir = node.dir.join("etcd").display().to_string();
    let mut command = Netns::new(&node.netns).command("etcd");
    command
        .args(["--name", &node.name, "--data-dir", &data_dir, "--log-level", "error", "--logger", "zap"])
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", initial_cluster, "--initial-cluster-state", "new"])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.spawn().map_err(|source| LabError::ProgramMissing { program: "etcd".into(), source })
}

fn is_leader(member: &(Netns, SocketAddr)) -> bool {
    let query_status = || -> Result<Value, LabError> {
        HttpConnection::connect_tcp(&member.0, member.1)?.post("/v3/maintenance/status", &json!({}))
    };
    query_status().is_ok_and(|status| {
        let leader = &status["leader"];
        leader.is_string() && *leader == status["header"]["member_id"]
    })
}
