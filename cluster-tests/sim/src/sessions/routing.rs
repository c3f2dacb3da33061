//! Models the surrounding routers, which select the node that receives each packet.

use super::flows::SimFlow;
use tidegate_dataplane::splitmix::finalize as mix;
use tidegate_test_support::SeededRng;

/// The distribution of traffic over the nodes. The values are node indices.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum SimRouting {
    /// All packets go through one node.
    Single(usize),
    /// Client packets go through the first node, and server packets through the second.
    Asymmetric(usize, usize),
    /// A hash with the given key selects a node for each direction of each flow.
    Ecmp(Vec<usize>, u64),
    /// Each packet goes through a random node.
    Spray(Vec<usize>),
}

impl SimRouting {
    /// Returns a random routing over `nodes`, which must not be empty.
    pub(super) fn random(nodes: &[usize], rng: &mut SeededRng) -> Self {
        let pick_node = |rng: &mut SeededRng| rng.pick(nodes).copied().unwrap_or_default();
        match rng.range(0, 10) {
            0..3 => SimRouting::Single(pick_node(rng)),
            3..6 => SimRouting::Asymmetric(pick_node(rng), pick_node(rng)),
            6..9 => SimRouting::Ecmp(nodes.to_vec(), rng.next_u64()),
            _ => SimRouting::Spray(nodes.to_vec()),
        }
    }

    /// Returns the index of the node that receives a packet. `from_client` means from the client to the server.
    pub(super) fn select_node(&self, flow: &SimFlow, from_client: bool, rng: &mut SeededRng) -> usize {
        let nth = |nodes: &[usize], n: u64| nodes.get(n as usize % nodes.len().max(1)).copied();
        match self {
            SimRouting::Single(node) => *node,
            SimRouting::Asymmetric(client_node, server_node) => {
                *if from_client { client_node } else { server_node }
            }
            SimRouting::Ecmp(nodes, key) => {
                let (client, server) = (flow.tuple.client, flow.tuple.server);
                let ports = u64::from(client.1) << 16 | u64::from(server.1);
                let host = u64::from(u32::from_be_bytes(client.0));
                nth(nodes, mix(key ^ ports ^ mix(host) ^ u64::from(from_client))).unwrap_or_default()
            }
            SimRouting::Spray(nodes) => nth(nodes, rng.next_u64()).unwrap_or_default(),
        }
    }
}
