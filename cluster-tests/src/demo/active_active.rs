//! Part 1 of the demo: a connection sends its requests through one node, and gets its replies through the other.

use std::time::Duration;

use super::{DemoOutput, STREAM_PORT, socket_address, wait_for};
use crate::LabError;
use crate::lab::Lab;
use crate::sys::StopFlag;
use crate::traffic::EchoStreams;

/// Group 1 is the client's gateway and prefers node1. Group 2 is the server's gateway and prefers node2.
pub(super) const GROUPS_TOML: &str = r#"
[[group]]
id = 1
addresses = { outside = ["10.81.1.254", "fd81:1::254"] }
priority = { node1 = 200 }

[[group]]
id = 2
addresses = { inside = ["10.81.2.254", "fd81:2::254"] }
priority = { node2 = 200 }
"#;
/// More packets than a handshake has.
const PACKETS_PER_NODE: f64 = 10.0;

/// Opens the interactive TCP stream that runs through the rest of the demo.
pub(super) fn open_stream(lab: &Lab, stop: &StopFlag, output: &DemoOutput) -> Result<EchoStreams, LabError> {
    activate_both_nodes(lab, stop)?;
    output.print_passed("node1 is the client's gateway, and node2 is the server's");
    let server = socket_address(&lab.plan().server.ipv6, STREAM_PORT)?;
    let stream = EchoStreams::open(&lab.client(), &lab.server(), server, 1, Duration::from_millis(50))?;
    output.print_passed(&format!("one TCP stream (IPv6): {}", watch_both_nodes_forward(lab, stop)?));
    Ok(stream)
}

/// Waits until both nodes have forwarded packets of the stream, which must be the only traffic. Describes their counts.
fn watch_both_nodes_forward(lab: &Lab, stop: &StopFlag) -> Result<String, LabError> {
    let forwarded = |node: u32| -> Result<f64, LabError> {
        Ok(lab.member(node).metrics()?.sum("tidegate_forwarded_packets_total", &[]).unwrap_or(0.0))
    };
    let before = [forwarded(1)?, forwarded(2)?];
    wait_for("both nodes forward", stop, || {
        let [requests, replies] = [forwarded(1)? - before[0], forwarded(2)? - before[1]];
        Ok((requests.min(replies) >= PACKETS_PER_NODE).then(|| {
            format!("{requests} packets went out through node1, and {replies} came back through node2")
        }))
    })
}

/// Moves each group to the node with the same number.
pub(super) fn activate_both_nodes(lab: &Lab, stop: &StopFlag) -> Result<(), LabError> {
    for number in [1, 2] {
        let (node, group) = (lab.member(number), number.to_string());
        node.json(&["cluster", "switchover", "--if-needed", "--group", &group, "--to", node.name()])?;
        wait_until_active(lab, number, number, stop)?;
    }
    Ok(())
}

pub(super) fn wait_until_active(lab: &Lab, group: u32, node: u32, stop: &StopFlag) -> Result<(), LabError> {
    wait_for(&format!("node{node} is active for group {group}"), stop, || {
        Ok((lab.member(node).group_view(group)?.active_node == Some(node)).then_some(()))
    })
}
