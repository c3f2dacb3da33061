//! Tests `policy restore` on a cluster that carries traffic.

use std::time::Duration;

use serde_json::json;
use tidegate_lab::traffic::{TcpEcho, check_echo, connect};

use crate::common::WAIT_TIMEOUT;
use crate::common::cluster::start_cluster;
use crate::common::lists::{list_blocks, policy_with_list};

/// The list changes from a deny list to a permit list and back. Both states deny the client's IPv4 address and
/// permit its IPv6 address, and every mixture of them does the opposite. Fails if a mixture is ever active, or if a
/// block that `tidegate block` would refuse stops the restore.
#[lab_test]
fn restore_never_mixes_old_and_new_state() {
    let lab = start_cluster("restore", 2, false, |_| ());
    let (node, client) = (lab.member(2), &lab.plan().client);
    let restore = |policy: &str, listed: &str| {
        let blocks =
            json!([{"prefix": "10.90.0.0/24", "why": "members"}, {"prefix": "192.0.2.7/32", "why": ""}]);
        let backup = json!({"tidegate_backup": 1, "revision": 9, "policy": policy, "lists": {"bad": [listed]}, "blocks": blocks});
        let file = node.write_file("backup.json", &backup.to_string()).unwrap();
        node.json(&["policy", "restore", file.to_str().unwrap()]).unwrap()["revision"].as_u64().unwrap()
    };
    let denying = policy_with_list();
    let permitting = denying.replace("\"permit\"", "\"deny\"").replacen("\"deny\"", "\"permit\"", 1);
    assert_eq!(restore(&denying, &client.ipv4), 2, "a new list needs no interim revision");
    let denied = lab.start_numbered_flow(lab.server_v4(4000), Duration::from_millis(1));
    let _echo = TcpEcho::start(&lab.server(), lab.server_v6(7000)).unwrap();
    let mut permitted = connect(&lab.client(), lab.server_v6(7000), WAIT_TIMEOUT).unwrap();
    for (policy, listed) in [(&permitting, &client.ipv6), (&denying, &client.ipv4)] {
        let interim = (restore(policy, listed) - 1).to_string();
        check_echo(&mut permitted, b"still connected", WAIT_TIMEOUT).unwrap();
        assert_eq!(node.tidegate(&["policy", "rollback", &interim]).unwrap().code, Some(4));
    }
    assert_eq!(denied.received_count(), 0);
    assert_eq!(list_blocks(lab.member(1)).len(), 2);
    assert_eq!(node.json(&["list", "show"]).unwrap()["lists"].as_array().unwrap().len(), 1);
}
