//! Removes labs, including partially created ones.

use super::daemon;
use super::directory::base_dir;
use super::plan::{LabPlan, extra_host_netns_name};
use crate::LabError;
use crate::sys::{Netns, require_root};

/// Removes the named lab, even if it was only partially created. Succeeds if there is no such lab. Returns a
/// description of each item removed.
pub fn down(name: &str) -> Result<Vec<String>, LabError> {
    require_root()?;
    remove(&LabPlan::largest(name, &base_dir())?)
}

pub(super) fn remove(plan: &LabPlan) -> Result<Vec<String>, LabError> {
    let mut removed = Vec::new();
    if super::link::stop_relay(plan) {
        removed.push("relay of the sync link".to_owned());
    }
    let running: Vec<_> = plan.members().filter(|member| member.process_record_path.exists()).collect();
    daemon::stop_recorded_daemons(&running);
    removed.extend(running.iter().map(|member| format!("daemon of {}", member.name)));
    let names = plan.netns_names().into_iter().chain(extra_host_namespaces(plan));
    for netns in names.map(Netns::new).filter(Netns::exists) {
        let remaining_pids = netns.pids();
        if !remaining_pids.is_empty() {
            // Do not kill processes that the lab did not start. The namespace lives on without a name until
            // they exit, and would keep its interfaces alive.
            eprintln!("tidegate-lab: still running in {}: process {remaining_pids:?}", netns.name());
            remove_links(&netns);
        }
        netns.delete()?;
        removed.push(format!("namespace {}", netns.name()));
    }
    if plan.dir.exists() {
        std::fs::remove_dir_all(&plan.dir).map_err(|source| LabError::File {
            action: "remove",
            path: plan.dir.clone(),
            source,
        })?;
        removed.push(format!("{}", plan.dir.display()));
    }
    // This directory only exists for labs with a tunnel gateway.
    let _ = std::fs::remove_dir_all(super::tunnels::credentials_dir(&plan.name));
    Ok(removed)
}

/// Returns the namespaces of extra hosts that were attached next to the client. See
/// [`VpnClientHost`](super::VpnClientHost).
fn extra_host_namespaces(plan: &LabPlan) -> Vec<String> {
    let all = std::fs::read_dir("/run/netns").into_iter().flatten().flatten();
    all.filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| is_extra_host_namespace(plan, name))
        .collect()
}

fn is_extra_host_namespace(plan: &LabPlan, netns_name: &str) -> bool {
    netns_name.starts_with(&extra_host_netns_name(&plan.client.netns, ""))
}

/// Deletes the interfaces that a lab creates in a namespace. Most are already gone, because deleting one end
/// of a veth pair deletes the other.
fn remove_links(netns: &Netns) {
    // `wireguard-go` exits when its TUN device is deleted.
    for kind in ["veth", "bridge", "tun"] {
        let listing = netns.ip(&format!("-o link show type {kind}")).unwrap_or_default();
        for ifname in listing.lines().filter_map(parse_ifname) {
            let _ = netns.ip(&format!("link del {ifname}"));
        }
    }
}

/// Extracts the interface name from a line of `ip -o link`, for example `node1` from `7: node1@if2: <...`.
fn parse_ifname(line: &str) -> Option<&str> {
    let name = line.split_ascii_whitespace().nth(1)?.trim_end_matches(':');
    Some(name.split_once('@').map_or(name, |(name, _)| name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;

    /// Fails if removing the lab `a` also removes the namespaces of the lab `a-client`.
    #[test]
    fn extra_hosts_exclude_other_labs() {
        let [lab, other] = ["a", "a-client"].map(|name| LabPlan::largest(name, Path::new("/x")).unwrap());
        let router = extra_host_netns_name(&lab.client.netns, "router");
        assert!(is_extra_host_namespace(&lab, &router));
        assert!(is_extra_host_namespace(&lab, &extra_host_netns_name(&router, "desk")));

        let mut other_names = other.netns_names();
        other_names.push(extra_host_netns_name(&other.client.netns, "router"));
        for name in other_names {
            assert!(!is_extra_host_namespace(&lab, &name), "{name}");
        }
    }

    #[test]
    fn parses_ifname_with_or_without_peer() {
        assert_eq!(parse_ifname("7: node1@if2: <BROADCAST> mtu 1500"), Some("node1"));
        assert_eq!(parse_ifname("2: br0: <BROADCAST> mtu 1500"), Some("br0"));
        assert_eq!(parse_ifname(""), None);
    }
}
