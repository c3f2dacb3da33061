//! Checks a policy's virtual MAC addresses against the nodes' own, and against those of the active policy.

use super::interface_check::{fetch_node_ports, warning_at};
use crate::commands::error::ApiError;
use crate::node::Node;
use std::sync::Arc;
use tidegate_dataplane::addr::Mac;
use tidegate_policy::diagnostic::Diagnostic;
use tidegate_rules::{PolicyFile, RedundancyGroup};

/// Returns the warnings about new, changed and removed addresses.
///
/// # Errors
/// Fails if an address is a node's own, because that node would send from it as a standby.
pub(super) async fn check_virtual_macs(
    node: &Arc<Node>,
    file: &str,
    policy: &PolicyFile,
) -> Result<Vec<Diagnostic>, ApiError> {
    let macs: Vec<String> =
        policy.groups.iter().flat_map(|it| &it.virtual_macs).map(|(_, mac)| mac.to_string()).collect();
    let nodes = if macs.is_empty() { Vec::new() } else { fetch_node_ports(node).await };
    if let Some((name, mac)) =
        nodes.iter().find_map(|it| Some((&it.node, it.own_macs.iter().find(|own| macs.contains(own))?)))
    {
        return Err(ApiError::refused(format!(
            "{file}: the `virtual_mac` {mac} is the address of an interface of node {name}; nothing was changed\n  \
             help: first give that interface another MAC address, or choose another virtual one"
        )));
    }
    let active = node.core.policy.active_policy();
    let changes = describe_changes(active.as_ref().map_or(&[], |it| it.policy.groups()), &policy.groups);
    let to_warning = |(port, message, help): Change<'_>| {
        let reference = policy.network_references.interfaces.iter().find(|it| it.interface_name == port)?;
        Some(warning_at(file, reference.line_and_column, message).with_suggestion(help.to_owned()))
    };
    Ok(changes.into_iter().filter_map(to_warning).collect())
}

/// A port, a warning about it, and the help.
type Change<'p> = (&'p str, String, &'static str);

fn describe_changes<'p>(before: &'p [RedundancyGroup], after: &'p [RedundancyGroup]) -> Vec<Change<'p>> {
    let mut changes: Vec<Change<'p>> = Vec::new();
    for (id, (port, mac)) in
        after.iter().flat_map(|group| group.virtual_macs.iter().map(|it| (group.id.0, it)))
    {
        if before.iter().all(|group| group.virtual_mac_on(port) != Some(*mac)) {
            let message = format!(
                "hosts on `{port}` lose their gateway if a MAC filter or a hypervisor drops group {id}'s virtual MAC address {mac}"
            );
            changes.push((
                port,
                message,
                "allow the address on every node's switch port, and apply with `--confirm-within 5m`. Before you confirm, \
                 check that a host's neighbour entry shows the virtual address, and that hosts work and `tidegate status` \
                 says ok after a switchover to each node",
            ));
        }
    }
    for old_group in before {
        for (port, old_mac) in &old_group.virtual_macs {
            let old_addresses = || old_group.virtual_addresses.iter().filter(|(name, _)| name == port);
            let successors =
                after.iter().filter(|group| old_addresses().any(|it| group.virtual_addresses.contains(it)));
            let new_mac: Option<Option<Mac>> =
                successors.map(|group| group.virtual_mac_on(port)).find(|it| *it != Some(*old_mac));
            changes.extend(new_mac.map(|new_mac| {
                let change: String = new_mac.map_or("is removed".to_owned(), |mac| format!("changes to {mac}"));
                let message = format!(
                    "the virtual MAC address {old_mac} on `{port}` {change}, which cuts off the hosts that ignore announcements"
                );
                (&**port, message, "update their static entries, or set the present address in `virtual_mac`")
            }));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_changed_and_removed_addresses_are_reported() {
        let groups = |addresses: &str, key: &str| {
            let text = format!("[[group]]\nid = 1\naddresses.inside = [{addresses}]\n{key}");
            tidegate_policy::check(&text, "p").parsed_policy.unwrap().groups
        };
        let (key, one) = ("virtual_mac = ['inside']", "'10.0.2.1'");
        for (before, after, expected) in [
            (groups(one, ""), groups(one, key), &["MAC filter"][..]),
            (groups(one, key), groups(one, key), &[]),
            (groups(one, key), groups("'10.0.2.1', '10.0.2.2'", key), &[]),
            (groups(one, key), groups("'10.0.2.2', '10.0.2.1'", key), &["MAC filter", "changes to 02:"]),
            (groups(one, key), groups(one, ""), &["is removed"]),
            (groups(one, key), Vec::new(), &[]),
        ] {
            let found = describe_changes(&before, &after);
            assert_eq!(found.len(), expected.len(), "{found:?}");
            assert!(found.iter().zip(expected).all(|(it, words)| it.1.contains(words)), "{found:?}");
        }
    }
}
