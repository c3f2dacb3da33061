//! Checks the process's capabilities at startup, so that a missing one produces advice instead of a bare
//! errno later.

/// The required capabilities, with their numbers from `linux/capability.h`.
///
/// CAP_BPF is not enough: creating a socket for an attached XDP program looks the program up by id, which
/// requires CAP_SYS_ADMIN.
const NEEDED: [(&str, u32); 3] = [("CAP_NET_ADMIN", 12), ("CAP_NET_RAW", 13), ("CAP_SYS_ADMIN", 21)];
const IPC_LOCK: u32 = 14;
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
pub(crate) struct Missing(pub Vec<String>);

/// Checks that the process has the required capabilities. A low locked-memory limit without CAP_IPC_LOCK only
/// causes a warning, because newer kernels account BPF memory differently and attaching may still succeed.
pub(crate) fn check() -> Result<(), Missing> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let limits = std::fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let effective = effective(&status);
    if effective >> IPC_LOCK & 1 == 0 && memlock_bytes(&limits) < MEMLOCK_BYTES_MIN {
        tracing::warn!(
            "locked memory is limited and CAP_IPC_LOCK is missing: attaching to interfaces may fail; set \
             `LimitMEMLOCK=infinity` in the systemd unit, or grant CAP_IPC_LOCK"
        );
    }
    let missing = missing(effective);
    if missing.is_empty() { Ok(()) } else { Err(Missing(missing)) }
}

fn effective(status: &str) -> u64 {
    let line = status.lines().find_map(|l| l.strip_prefix("CapEff:"));
    line.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0)
}

/// Parses the soft limit on locked memory from `/proc/self/limits`. Returns `u64::MAX` if it is unlimited or
/// not listed. Privileged code can still raise the limit.
fn memlock_bytes(limits: &str) -> u64 {
    let line = limits.lines().find_map(|l| l.strip_prefix("Max locked memory"));
    let soft = line.and_then(|l| l.split_whitespace().next()).unwrap_or("unlimited");
    soft.parse().unwrap_or(u64::MAX)
}

fn missing(effective: u64) -> Vec<String> {
    let has = |n: u32| effective >> n & 1 == 1;
    NEEDED.iter().filter(|(_, n)| !has(*n)).map(|(name, _)| (*name).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_capabilities_are_named() {
        // Fails if a capability is omitted from `NEEDED`.
        assert_eq!(missing(0), ["CAP_NET_ADMIN", "CAP_NET_RAW", "CAP_SYS_ADMIN"]);
        assert_eq!(missing(1 << 12 | 1 << 13), ["CAP_SYS_ADMIN"]);
        assert!(missing(1 << 12 | 1 << 13 | 1 << 21).is_empty());
    }

    #[test]
    fn the_kernels_words_are_read() {
        // A parser that misses the line would report every capability as missing.
        assert_eq!(effective("Name:\tx\nCapEff:\t0000000000003000\n"), 0x3000);
        assert_eq!(
            memlock_bytes("Max locked memory         8388608              8388608              bytes\n"),
            8_388_608
        );
        assert_eq!(
            memlock_bytes("Max locked memory         unlimited            unlimited            bytes\n"),
            u64::MAX
        );
    }
}
