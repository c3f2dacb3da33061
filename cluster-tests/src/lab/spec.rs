//! The caller's specification of a lab.

use serde::{Deserialize, Serialize};
use strum::VariantArray;

/// Maximum number of nodes in a lab.
pub const MAX_NODES: u32 = 4;
/// Maximum number of queues per interface.
pub const MAX_QUEUES: u32 = 16;

/// The options from which a lab's plan is derived.
#[derive(Debug, Clone)]
pub struct LabSpec {
    /// The lab's name, which is part of every namespace name.
    pub name: String,
    /// Number of nodes between client and server, at most [`MAX_NODES`].
    pub nodes: u32,
    /// Adds a witness: a member that votes but does not forward.
    pub witness: bool,
    /// If true, multiple members are joined into a cluster with the same commands that an operator would use.
    pub clustered: bool,
    /// Makes each node's `inside` address its second cluster address.
    pub second_cluster_address: bool,
    /// Makes each node keep the file `ready` in its directory while routers should use it.
    pub ready_file: bool,
    /// Policy text for every node. `None` selects the lab's default policy, plus a redundancy group if the
    /// routing is virtual. A cluster starts with the policy of node 1.
    pub policy: Option<String>,
    /// Omits the policy from the node configuration, so a node has no policy unless its cluster supplies one.
    pub without_policy: bool,
    /// Number of receive and transmit queues per interface.
    pub queues: u32,
    /// The MTU of every link.
    pub mtu: u32,
    /// The reason why this lab must not use the fast path.
    pub no_fastpath_reason: Option<&'static str>,
    /// Leaves GRO off on the veth peers, so that the nodes choose TC mode. `TIDEGATE_TC=1` makes this the default.
    pub uses_tc: bool,
    /// Puts node 2 into TC mode, whatever the other nodes use.
    pub has_mixed_hooks: bool,
    /// Further keys for every `[[port]]`.
    pub extra_port_config: &'static str,
    /// Value of `workers.keep_awake` in the node configuration.
    pub keep_awake: bool,
    /// Worker threads per node. `None` means one per queue.
    pub workers: Option<u32>,
    /// The CPU of each worker. `None` leaves the workers unpinned.
    pub cpus: Option<Vec<u32>>,
    /// Session table capacity of each node (J14).
    pub capacity: u32,
    /// Number of additional IPv4/IPv6 address pairs on the client.
    pub extra_client_addresses: u32,
    /// Adds a second interface towards the server (`inside2`) for testing route changes. Single-node labs
    /// only.
    pub second_path: bool,
    /// Gives the daemons scheduling priority over other programs, so that test results do not depend on
    /// machine load. Not for benchmarks.
    pub prioritize_daemons: bool,
    /// Text appended to each node's configuration.
    pub extra_node_config: String,
    /// Allows drills to inject every kind of fault into the members.
    pub allow_drills: bool,
    /// Initial routing of the client and server through the nodes.
    pub routing: Routing,
    pub forwarder: Forwarder,
}

/// Initial routing of the client and server in a lab with several nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, VariantArray)]
pub enum Routing {
    /// All traffic passes through the first node.
    Single,
    /// The client sends through the first node, and the server through the second.
    Asymmetric,
    /// Each host spreads its flows over all nodes.
    Ecmp,
    /// Both hosts use the policy's virtual addresses as gateways, so traffic passes through the active node.
    Virtual,
}

impl Routing {
    pub const ALL: [Routing; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns the name used on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Routing::Single => "single",
            Routing::Asymmetric => "asymmetric",
            Routing::Ecmp => "ecmp",
            Routing::Virtual => "virtual",
        }
    }
}

/// The component that forwards traffic between client and server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forwarder {
    /// The Tidegate daemons.
    Tidegate,
    /// The kernel in each node's namespace, as a baseline for comparison.
    Kernel,
    /// No forwarder. The caller starts its own.
    External,
}

impl LabSpec {
    /// Returns the number of members, including the witness.
    pub fn member_count(&self) -> u32 {
        self.nodes + u32::from(self.witness)
    }

    /// Returns the default specification for a lab called `name`.
    pub fn new(name: impl Into<String>) -> LabSpec {
        LabSpec {
            name: name.into(),
            nodes: 1,
            witness: false,
            clustered: true,
            second_cluster_address: false,
            ready_file: false,
            policy: None,
            without_policy: false,
            queues: 1,
            mtu: 1500,
            no_fastpath_reason: None,
            uses_tc: std::env::var_os("TIDEGATE_TC").is_some_and(|value| value != "0"),
            has_mixed_hooks: false,
            extra_port_config: "",
            keep_awake: false,
            workers: None,
            cpus: None,
            capacity: 262_144,
            extra_client_addresses: 0,
            second_path: false,
            prioritize_daemons: false,
            extra_node_config: String::new(),
            allow_drills: false,
            routing: Routing::Single,
            forwarder: Forwarder::Tidegate,
        }
    }
}
