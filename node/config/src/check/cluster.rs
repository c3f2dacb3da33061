//! Validates `[cluster]` and the restrictions that apply to a witness.

use crate::keys::CLUSTER_KEYS;
use crate::{ADDRESSES_PER_MEMBER_MAX, CLUSTER_DIRECTORY_DEFAULT, ClusterConfig, parse_socket_address};
use std::path::PathBuf;
use tidegate_policy::location::quote_for_message;
use tidegate_policy::reader::{TomlSection, start_offset};
use tidegate_policy::report::DiagnosticCollector;

/// Reports an error for every dataplane setting. A witness has no dataplane, and silently ignoring the
/// settings would be worse than rejecting them.
pub(crate) fn reject_dataplane_settings(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) {
    const WITNESS_KEY_HELP: &str = "remove it, because a witness does not forward traffic. If this member should be a \
                        firewall node, remove `role = \"witness\"` instead";
    for list in ["port", "multicast"] {
        for (at, _) in root.array_of_tables(list, list, r) {
            r.error(at, format!("a witness cannot have [[{list}]] entries"), WITNESS_KEY_HELP.to_owned());
        }
    }
    for key in ["workers", "table", "frames", "fragments", "group", "gateway", "express", "ready"] {
        if let Some(value) = root.get(key) {
            let message = format!("[{key}] does not apply to a witness, which has no dataplane");
            r.error(start_offset(value), message, WITNESS_KEY_HELP.to_owned());
        }
    }
    if let Some(value) = root.get("policy") {
        r.error(start_offset(value), "`policy` does not apply to a witness", WITNESS_KEY_HELP.to_owned());
    }
}

pub(crate) fn parse_cluster(root: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> ClusterConfig {
    let mut cluster =
        ClusterConfig { state_directory: CLUSTER_DIRECTORY_DEFAULT.into(), listen_addresses: Vec::new() };
    let Some(section) = root.open_subsection("cluster", "cluster", CLUSTER_KEYS, r) else { return cluster };
    if let Some((at, text)) = section.string_with_offset("directory", r) {
        cluster.state_directory = PathBuf::from(text);
        if !cluster.state_directory.is_absolute() {
            let message =
                format!("`directory` in [cluster] is {}, not an absolute path", quote_for_message(text));
            let help = format!("write an absolute path, such as {CLUSTER_DIRECTORY_DEFAULT}");
            r.error(at, message, help);
        }
    }
    let Some((at, addresses)) = section.strings_allow_empty("listen", r) else { return cluster };
    if addresses.is_empty() || addresses.len() > ADDRESSES_PER_MEMBER_MAX {
        let message =
            format!("`listen` in [cluster] has an invalid number of addresses ({})", addresses.len());
        r.error(at, message, format!("list 1 to {ADDRESSES_PER_MEMBER_MAX} addresses, or remove `listen`"));
    }
    for (at, text) in addresses {
        match parse_socket_address(text) {
            Ok(address) => cluster.listen_addresses.push(address),
            Err(help) => r.error(at, "`listen` in [cluster] contains an invalid address", help),
        }
    }
    cluster
}
