//! Checks the process's capabilities at startup, so that a missing one produces advice instead of a bare
//! errno later.

use rustix::process::{Resource, getrlimit};
use rustix::thread::{CapabilitySet, capabilities};

/// CAP_BPF is not enough: creating a socket for an attached XDP program looks the program up by id, which
/// requires CAP_SYS_ADMIN.
const REQUIRED_CAPABILITIES: CapabilitySet =
    CapabilitySet::NET_ADMIN.union(CapabilitySet::NET_RAW).union(CapabilitySet::SYS_ADMIN);
/// The minimum locked memory for the AF_XDP rings and a small UMEM.
const MEMLOCK_BYTES_MIN: u64 = 256 << 20;

/// The names of the missing capabilities.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "cannot open AF_XDP sockets: the daemon is missing Linux capabilities ({})\n  help: run as root, or set \
     `AmbientCapabilities=CAP_NET_ADMIN CAP_NET_RAW CAP_SYS_ADMIN CAP_IPC_LOCK` in the systemd unit. In a \
     container, add NET_ADMIN, NET_RAW, SYS_ADMIN and IPC_LOCK to `cap_add`",
    .0.join(", ")
)]
pub(crate) struct MissingCapabilities(pub Vec<String>);

/// Checks that the process has the required capabilities. A low locked-memory limit without CAP_IPC_LOCK only
/// causes a warning, because newer kernels account BPF memory differently and attaching may still succeed.
pub(crate) fn check_capabilities() -> Result<(), MissingCapabilities> {
    let effective_caps = capabilities(None).map_or(CapabilitySet::empty(), |it| it.effective);
    let is_memlock_low = getrlimit(Resource::Memlock).current.is_some_and(|bytes| bytes < MEMLOCK_BYTES_MIN);
    if is_memlock_low && !effective_caps.contains(CapabilitySet::IPC_LOCK) {
        tracing::warn!(
            "locked memory is limited and CAP_IPC_LOCK is missing: attaching to interfaces may fail; set \
             `LimitMEMLOCK=infinity` in the systemd unit, or grant CAP_IPC_LOCK"
        );
    }
    let missing = missing_capabilities(effective_caps);
    if missing.is_empty() { Ok(()) } else { Err(MissingCapabilities(missing)) }
}

fn missing_capabilities(effective_caps: CapabilitySet) -> Vec<String> {
    (REQUIRED_CAPABILITIES - effective_caps).iter_names().map(|(name, _)| format!("CAP_{name}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_capabilities_are_named() {
        // Fails if a capability is omitted from `REQUIRED_CAPABILITIES`.
        assert_eq!(
            missing_capabilities(CapabilitySet::from_bits_retain(0)),
            ["CAP_NET_ADMIN", "CAP_NET_RAW", "CAP_SYS_ADMIN"]
        );
        assert_eq!(
            missing_capabilities(CapabilitySet::from_bits_retain(1 << 12 | 1 << 13)),
            ["CAP_SYS_ADMIN"]
        );
        assert!(
            missing_capabilities(CapabilitySet::from_bits_retain(1 << 12 | 1 << 13 | 1 << 21)).is_empty()
        );
    }
}
