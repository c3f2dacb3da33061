//! Reads `fib_multipath_hash_policy`, which decides whether ports affect the choice of a next hop.

use std::path::Path;
use tidegate_dataplane::route::PortHashing;

const POLICY_LAYER_4: u32 = 1;
const POLICY_CUSTOM: u32 = 3;
/// The bits of the source and destination ports in `fib_multipath_hash_fields`.
const PORT_FIELDS: u32 = 0x30;

/// `sysctl_root` is `/proc/sys/net`. A kernel without the setting hashes only addresses.
pub(super) fn read_port_hashing(sysctl_root: &Path) -> PortHashing {
    let [ipv4, ipv6] = ["ipv4", "ipv6"].map(|family| {
        let read = |name: &str| -> Option<u32> {
            std::fs::read_to_string(sysctl_root.join(family).join(name)).ok()?.trim().parse().ok()
        };
        match read("fib_multipath_hash_policy") {
            Some(POLICY_LAYER_4) => true,
            Some(POLICY_CUSTOM) => read("fib_multipath_hash_fields").is_some_and(|it| it & PORT_FIELDS != 0),
            _ => false,
        }
    });
    PortHashing { ipv4, ipv6 }
}
