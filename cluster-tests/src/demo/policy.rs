//! Part 1 of the demo: a rule that is applied on one node is enforced on both.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::Value;

use super::{Show, TIMEOUT, socket_address};
use crate::LabError;
use crate::lab::{Lab, VIRTUAL};
use crate::sys::Stop;
use crate::traffic::{TcpEcho, connect};

const TELNET_PORT: u16 = 23;
const DENY_TELNET: &str = r#"[[rule]]
name = "no-telnet"
from = "outside"
to = "inside"
source = "any"
destination = "any"
application = "telnet"
action = "deny"

"#;
/// The connect timeout for a connection that should be denied.
const DENIED_WAIT: Duration = Duration::from_millis(800);

pub(super) fn change_policy(lab: &Lab, stop: &Stop, show: &Show) -> Result<(), LabError> {
    let server: SocketAddr = socket_address(&lab.plan().server.ipv4, TELNET_PORT)?;
    let _echo: TcpEcho = TcpEcho::start(&lab.server(), server)?;
    for node in [1, 2] {
        lab.route_via(node)?;
        if connect(&lab.client(), server, TIMEOUT).is_err() {
            return Err(LabError::Check(format!("telnet does not pass through node{node}")));
        }
    }
    show.passed("telnet passes through node1 and through node2: both nodes forward");

    let active: String = lab.at(2).tidegate(&["policy", "export"])?.stdout;
    let file: PathBuf =
        lab.at(2).file("demo.toml", &active.replacen("[[rule]]", &format!("{DENY_TELNET}[[rule]]"), 1))?;
    show.say("node2$ tidegate policy apply policy.toml    # adds a rule that denies telnet");
    let applied: Value = lab.at(2).json(&["policy", "apply", &file.display().to_string()])?;
    for node in [1, 2] {
        if !applied["revision"].is_u64()
            || lab.at(node).json(&["status"])?["policy_revision"] != applied["revision"]
        {
            return Err(LabError::Check(format!("node{node} does not enforce the new policy: {applied}")));
        }
    }
    show.passed(&format!("revision {} is committed, and active on both nodes", applied["revision"]));

    for node in [1, 2] {
        stop.check()?;
        lab.route_via(node)?;
        let before: u64 = lab.at(node).drops("policy_deny")?;
        if connect(&lab.client(), server, DENIED_WAIT).is_ok() || lab.at(node).drops("policy_deny")? == before
        {
            return Err(LabError::Check(format!("node{node} does not deny telnet")));
        }
        show.passed(&format!("node{node} denies telnet"));
    }
    lab.route_via(VIRTUAL)
}
