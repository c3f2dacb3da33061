//! Generates the configuration and policy files of a lab's members.

use std::borrow::Cow;

use super::plan::{METRICS_LISTEN, NodePlan};
use super::spec::{LabSpec, Routing};

/// The lab's default policy. It permits everything from the client to the server except port 9, and no new
/// connections in the other direction.
pub const DEFAULT_POLICY: &str = include_str!("default-policy.toml");
/// The redundancy group that is appended to the policy when hosts use virtual addresses.
pub const VIRTUAL_GROUP_TOML: &str = include_str!("virtual-group.toml");

/// A configuration fragment that allows all drill faults.
const ALLOW_DRILLS_TOML: &str = r#"
[drill]
allow = ["switchover", "exit", "freeze", "cut", "loss", "delay", "step-down", "fill"]
"#;

/// Returns the policy for all nodes of a lab.
pub(super) fn policy_text(spec: &LabSpec) -> Cow<'_, str> {
    match (&spec.policy, spec.routing) {
        (Some(text), _) => text.into(),
        (None, Routing::Virtual) => format!("{DEFAULT_POLICY}{VIRTUAL_GROUP_TOML}").into(),
        (None, _) => DEFAULT_POLICY.into(),
    }
}

/// Returns a member's `node.toml`. A witness has no interfaces, workers or policy.
pub(super) fn node_config(node: &NodePlan, ports: &[&str], spec: &LabSpec) -> String {
    let mut text = format!("# Written by tidegate-lab for lab {}, {}.\n", spec.name, node.name);
    let is_node = node.ports.is_some();
    if is_node && !spec.without_policy {
        text += &format!("policy = {}\n", toml_string(&node.policy_path.display().to_string()));
    }
    text += &format!("\n[node]\nname = {}\n", toml_string(&node.name));
    if !is_node {
        text += "role = \"witness\"\n";
    }
    text += "\n";
    if is_node {
        text += &dataplane_config(node, ports, spec);
    }
    // A standalone node also stores state in this directory, and must not use the machine's default one.
    text += &format!("[cluster]\ndirectory = {}\n\n", toml_string(&node.cluster_dir.display().to_string()));
    text += &format!("[control]\nsocket = {}\n\n", toml_string(&node.control_socket.display().to_string()));
    text += &format!("[metrics]\nlisten = {}\n", toml_string(METRICS_LISTEN));
    if is_node && spec.ready_file {
        text +=
            &format!("\n[ready]\nfile = {}\n", toml_string(&node.dir.join("ready").display().to_string()));
    }
    if spec.allow_drills {
        text += ALLOW_DRILLS_TOML;
    }
    if is_node { text + &spec.extra_node_config } else { text }
}

/// Returns the `[[port]]` table of an interface.
pub(super) fn port_config(node: &NodePlan, port: &str, zone: &str, spec: &LabSpec) -> String {
    let hook: &str = if spec.has_mixed_hooks && node.name == "node2" { "hook = \"tc\"\n" } else { "" };
    let (port, zone) = (toml_string(port), toml_string(zone));
    format!("[[port]]\nname = {port}\ninterface = {port}\nzone = {zone}\n{hook}{}\n", spec.extra_port_config)
}

fn dataplane_config(node: &NodePlan, ports: &[&str], spec: &LabSpec) -> String {
    let mut text = String::new();
    for port in ports {
        text += &port_config(node, port, if *port == "outside" { "outside" } else { "inside" }, spec);
    }
    text += &format!("[workers]\ncount = {}\n", spec.workers.unwrap_or(spec.queues));
    if let Some(cpus) = &spec.cpus {
        text += &format!("cpus = {cpus:?}\n");
    }
    if spec.keep_awake {
        text += "keep_awake = true\n";
    }
    if spec.no_fastpath_reason.is_some() {
        text += "\n[express]\nmode = \"off\"\n";
    }
    text + &format!("\n[table]\ncapacity = {}\n\n", spec.capacity)
}

/// Quotes `text` as a TOML basic string.
fn toml_string(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c.is_control() => out += &format!("\\u{:04X}", c as u32),
            c => out.push(c),
        }
    }
    out + "\""
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lab::plan::LabPlan;

    #[test]
    fn toml_strings_are_escaped() {
        assert_eq!(toml_string("a\"b\\c\n"), "\"a\\\"b\\\\c\\u000A\"");
    }

    #[test]
    fn worker_count_defaults_to_queue_count() {
        let mut spec = LabSpec { queues: 2, ..LabSpec::new("a") };
        let plan = LabPlan::new(&spec, std::path::Path::new("/x")).unwrap();
        assert!(node_config(&plan.nodes[0], &["outside", "inside"], &spec).contains("count = 2\n"));
        spec.workers = Some(1);
        assert!(node_config(&plan.nodes[0], &["outside", "inside"], &spec).contains("count = 1\n"));
    }
}
