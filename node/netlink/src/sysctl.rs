//! The kernel settings that affect forwarding.

use super::kernel::KernelLink;
use tidegate_dataplane::route::PortHashing;

const POLICY_LAYER_4: u32 = 1;
const POLICY_CUSTOM: u32 = 3;
/// The bits of the source and destination ports in `fib_multipath_hash_fields`.
const PORT_FIELDS: u32 = 0x30;

/// A kernel without `fib_multipath_hash_policy` hashes only addresses.
pub(super) fn read_port_hashing() -> PortHashing {
    let [ipv4, ipv6] = ["ipv4", "ipv6"].map(|family| {
        let read = |name: &str| read_setting(&format!("{family}/{name}"));
        match read("fib_multipath_hash_policy") {
            Some(POLICY_LAYER_4) => true,
            Some(POLICY_CUSTOM) => read("fib_multipath_hash_fields").is_some_and(|it| it & PORT_FIELDS != 0),
            _ => false,
        }
    });
    PortHashing { ipv4, ipv6 }
}

/// Returns true if the kernel skips the link's next hops in routes of this address family.
pub(super) fn are_next_hops_dead(link: &KernelLink, is_v4: bool) -> bool {
    let family: &str = if is_v4 { "ipv4" } else { "ipv6" };
    let ignores_routes = |name: &str| {
        read_setting(&format!("{family}/conf/{name}/ignore_routes_with_linkdown")).is_some_and(|it| it != 0)
    };
    !link.admin_up || !link.oper_up && (ignores_routes(&link.name) || is_v4 && ignores_routes("all"))
}

/// Returns the link's IPv6 MTU if it is lower than the link's own.
pub(super) fn read_ipv6_mtu(link: &KernelLink) -> Option<u32> {
    read_setting(&format!("ipv6/conf/{}/mtu", link.name)).filter(|mtu| *mtu < link.mtu)
}

/// Changes strict reverse-path filtering to loose on an interface. The kernel would otherwise drop the node's own
/// traffic on every uplink but the preferred one.
pub fn loosen_reverse_path_filter(interface: &str) -> std::io::Result<()> {
    let [all, own] = ["all", interface].map(|name| format!("ipv4/conf/{name}/rp_filter"));
    match read_setting(&all).max(read_setting(&own)) {
        Some(1) => std::fs::write(format!("/proc/sys/net/{own}"), "2"),
        _ => Ok(()),
    }
}

/// Returns the major and the minor version, or zeros if they are unknown.
pub(super) fn kernel_version() -> [u32; 2] {
    let release: String = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    [0, 1].map(|n| release.split(['.', '-']).nth(n).and_then(|it| it.parse().ok()).unwrap_or(0))
}

fn read_setting(name: &str) -> Option<u32> {
    std::fs::read_to_string(format!("/proc/sys/net/{name}")).ok()?.trim().parse().ok()
}
