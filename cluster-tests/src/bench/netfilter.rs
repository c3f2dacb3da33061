//! The kernel baseline: nftables rules, and the settings and counters of nf_conntrack.

use std::io::{Read, Write};
use std::path::Path;

use socket2::{Domain, Protocol, Socket, Type};

use crate::LabError;
use crate::sys::{Netns, read_file, run_in, write_file};

/// The sysctl for the size of the nf_conntrack hash table. The benchmarks use one bucket per tuple, so that
/// the kernel does not walk long chains.
pub(super) const CONNTRACK_BUCKETS_SYSCTL: &str = "/proc/sys/net/netfilter/nf_conntrack_buckets";
/// The sysctl for the maximum number of nf_conntrack entries.
pub(super) const CONNTRACK_MAX_SYSCTL: &str = "/proc/sys/net/netfilter/nf_conntrack_max";

/// The nftables equivalent of the lab's default policy.
const NFT_RULES: &str = r#"
table inet firewall {
  chain forward {
    type filter hook forward priority filter; policy drop;
    ct state invalid drop
    ct state established,related accept
    iifname "outside" oifname "inside" tcp dport 9 drop
    iifname "outside" oifname "inside" udp dport 9 drop
    iifname "outside" oifname "inside" ct state new accept
  }
}
"#;

/// Adds a flowtable to `NFT_RULES`.
pub(super) const NFT_FLOWTABLE_RULES: &str = "
add flowtable inet firewall fast { hook ingress priority filter; devices = { outside, inside }; }
insert rule inet firewall forward ct state established flow add @fast
";

/// Loads the rules, sizes the conntrack table and enables RPS. As with Tidegate, one CPU then receives frames
/// and `cpu` forwards them.
pub(super) fn prepare_conntrack(
    node: &Netns,
    capacity: u32,
    cpu: usize,
) -> Result<Vec<SysctlGuard>, LabError> {
    load_nft_rules(node)?;
    let tuples = u64::from(capacity) * 2;
    let sysctls = vec![
        SysctlGuard::raise_to(CONNTRACK_BUCKETS_SYSCTL, tuples)?,
        SysctlGuard::raise_to(CONNTRACK_MAX_SYSCTL, tuples)?,
    ];
    let mask = format!("{:x}", 1 << cpu);
    // The default UDP timeout is 30 s, or 120 s after a reply. A million flows would expire before they are
    // measured.
    let rps = format!(
        "echo {mask} > /sys/class/net/outside/queues/rx-0/rps_cpus && \
         for timeout in udp_timeout udp_timeout_stream; do \
         echo 3600 > /proc/sys/net/netfilter/nf_conntrack_$timeout; done"
    );
    let output = run_in(Some(node), "sh", &["-c", &rps])?;
    match output.success {
        true => Ok(sysctls),
        false => Err(LabError::CheckFailed(format!("steer the receive queue: {}", output.stderr))),
    }
}

/// Loads the nftables equivalent of the default policy.
pub(super) fn load_nft_rules(node: &Netns) -> Result<(), LabError> {
    add_nft_rules(node, NFT_RULES)
}

/// Adds the tables in `text` to the node's nftables ruleset.
pub(super) fn add_nft_rules(node: &Netns, text: &str) -> Result<(), LabError> {
    let rules = tempfile::NamedTempFile::new()
        .map_err(|e| LabError::CheckFailed(format!("cannot create a file for the nftables rules: {e}")))?;
    write_file(rules.path(), text)?;
    let loaded = run_in(Some(node), "nft", &["-f", &rules.path().display().to_string()])?;
    if !loaded.success {
        return Err(LabError::CheckFailed(format!("nft: {}", loaded.stderr)));
    }
    Ok(())
}

/// A sysctl that all namespaces share. Dropping this guard restores the original value.
pub(super) struct SysctlGuard {
    path: &'static Path,
    original: Option<String>,
}

impl SysctlGuard {
    pub(super) fn raise_to(path: &'static str, value: u64) -> Result<SysctlGuard, LabError> {
        let current = read_file(Path::new(path))?;
        match current.trim().parse::<u64>().is_ok_and(|current| current >= value) {
            true => Ok(SysctlGuard { path: Path::new(path), original: None }),
            false => SysctlGuard::set(path, value),
        }
    }

    fn set(path: &'static str, value: u64) -> Result<SysctlGuard, LabError> {
        let path = Path::new(path);
        let original = read_file(path)?.trim().to_owned();
        write_file(path, &value.to_string())?;
        Ok(SysctlGuard { path, original: Some(original) })
    }
}

impl Drop for SysctlGuard {
    fn drop(&mut self) {
        if let Some(original) = &self.original
            && let Err(error) = write_file(self.path, original)
        {
            eprintln!("tidegate-lab: {error}");
        }
    }
}

/// Returns the number of conntrack entries in the current namespace.
pub(super) fn conntrack_count() -> Result<u64, LabError> {
    let text = read_file(Path::new("/proc/sys/net/netfilter/nf_conntrack_count"))?;
    text.trim().parse().map_err(|error| LabError::CheckFailed(format!("nf_conntrack_count: {error}")))
}

/// Returns the number of entries that the kernel has so far failed to create, or has evicted, in a namespace.
pub(super) fn conntrack_failures(node: &Netns) -> Result<u64, LabError> {
    let stat: String = node.read_proc_net("stat/nf_conntrack")?;
    Ok(sum_stat_columns(&stat, &["insert_failed", "drop", "early_drop"]))
}

/// Sums the named hexadecimal columns of `/proc/net/stat/nf_conntrack` over all CPUs.
fn sum_stat_columns(stat: &str, columns: &[&str]) -> u64 {
    let mut lines = stat.lines();
    let names: Vec<&str> = lines.next().unwrap_or_default().split_ascii_whitespace().collect();
    let value = |(name, value): (&&str, &str)| match columns.contains(name) {
        true => u64::from_str_radix(value, 16).unwrap_or_default(),
        false => 0,
    };
    lines.map(|line| names.iter().zip(line.split_ascii_whitespace()).map(value).sum::<u64>()).sum()
}

/// Flushes the conntrack table of the current namespace. Sends `IPCTNL_MSG_CT_DELETE` without a tuple over
/// netlink, and waits for the acknowledgement.
pub(super) fn flush_conntrack() -> Result<(), LabError> {
    const AF_NETLINK: i32 = 16;
    const NETLINK_NETFILTER: i32 = 12;
    let fail = |source| LabError::system("empty the connection tracking table", source);
    let mut socket =
        Socket::new(Domain::from(AF_NETLINK), Type::RAW, Some(Protocol::from(NETLINK_NETFILTER)))
            .map_err(fail)?;
    let mut message = Vec::new();
    // nlmsghdr: length, type (subsystem 1, message 2), flags (request, ack), sequence number, port ID.
    // nfgenmsg: family, version, resource ID.
    message.extend(20u32.to_ne_bytes());
    message.extend(0x0102u16.to_ne_bytes());
    message.extend(0x0005u16.to_ne_bytes());
    message.extend([0; 8]);
    message.extend([0; 4]);
    socket.write_all(&message).map_err(fail)?;
    let mut response = [0; 256];
    let length = socket.read(&mut response).map_err(fail)?;
    // The response is an `NLMSG_ERROR`. Its code follows the header, and 0 means success.
    let code = response[..length].get(16..20).and_then(|code| code.try_into().ok()).map(i32::from_ne_bytes);
    match code {
        Some(0) => Ok(()),
        code => {
            Err(LabError::CheckFailed(format!("the kernel does not empty its connection tracking: {code:?}")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_named_columns_over_all_cpus() {
        let stat = "entries found early_drop drop\n00000010 00000001 00000002 0000000a\n\
                    00000010 00000001 00000000 00000001\n";
        assert_eq!(sum_stat_columns(stat, &["early_drop", "drop"]), 13);
        assert_eq!(sum_stat_columns(stat, &["nothing"]), 0);
    }
}
