//! Part 2 of the demo: a rule that is applied on one node is enforced on both.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use super::{DemoOutput, TIMEOUT, socket_address};
use crate::LabError;
use crate::lab::{Lab, VIRTUAL_HOP};
use crate::sys::StopFlag;
use crate::traffic::{TcpEcho, connect};

const TELNET_PORT: u16 = 23;
const DENY_TELNET_RULE: &str = r#"[[rule]]
name = "no-telnet"
from = "outside"
to = "inside"
source = "any"
destination = "any"
application = "telnet"
action = "deny"

"#;
/// The connect timeout for a connection that should be denied.
const DENIED_CONNECT_TIMEOUT: Duration = Duration::from_millis(800);

pub(super) fn change_policy(lab: &Lab, stop: &StopFlag, output: &DemoOutput) -> Result<(), LabError> {
    let server: SocketAddr = socket_address(&lab.plan().server.ipv4, TELNET_PORT)?;
    let _echo: TcpEcho = TcpEcho::start(&lab.server(), server)?;
    for node in [1, 2] {
        lab.route_via(node)?;
        if connect(&lab.client(), server, TIMEOUT).is_err() {
            return Err(LabError::CheckFailed(format!("telnet does not pass through node{node}")));
        }
    }
    output.print_passed("telnet passes through node1 and through node2");

    let active_policy: String = lab.member(2).tidegate(&["policy", "export"])?.stdout;
    let file: PathBuf = lab.member(2).write_file(
        "demo.toml",
        &active_policy.replacen("[[rule]]", &format!("{DENY_TELNET_RULE}[[rule]]"), 1),
    )?;
    output.print_step("node2$ tidegate policy apply policy.toml    # adds a rule that denies telnet");
    let applied: Value = lab.member(2).json(&["policy", "apply", &file.display().to_string()])?;
    for node in [1, 2] {
        if !applied["revision"].is_u64()
            || lab.member(node).status()?["policy_revision"] != applied["revision"]
        {
            return Err(LabError::CheckFailed(format!(
                "node{node} does not enforce the new policy: {applied}"
            )));
        }
    }
    output.print_passed(&format!("revision {} is committed, and active on both nodes", applied["revision"]));

    for node in [1, 2] {
        stop.check()?;
        lab.route_via(node)?;
        let before: u64 = lab.member(node).drop_count("policy_deny")?;
        if connect(&lab.client(), server, DENIED_CONNECT_TIMEOUT).is_ok()
            || lab.member(node).drop_count("policy_deny")? == before
        {
            return Err(LabError::CheckFailed(format!("node{node} does not deny telnet")));
        }
        output.print_passed(&format!("node{node} denies telnet"));
    }
    lab.route_via(VIRTUAL_HOP)
}
