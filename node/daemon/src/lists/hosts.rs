//! Refreshes the addresses of the host names in address lists. One node resolves them for the cluster,
//! because each node could get different answers.

use super::dns::{self, LookupResult};
use super::edits::ListEditor;
use crate::core::NodeCore;
use crate::member_client::other_forwarding_nodes;
use crate::replication::NodeReplicationState;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tidegate_sync::cluster::lists::{ADDRESSES_PER_HOSTNAME_MAX, AddressesOfHostName, ListChange};
use tidegate_util::unix_ms;
use tokio::time::Instant;

/// Interval for checking which host names are due for a DNS lookup.
const DUE_DNS_LOOKUP_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which an address stays in the list after DNS stops returning it. Answers rotate, and clients
/// cache old ones.
const OLD_DNS_ANSWER_RETENTION_MS: u64 = 600_000;
/// Bounds on the TTL after which a name is resolved again. The upper bound keeps an old address from staying
/// much longer than intended.
const TTL_BOUNDS_S: (u32, u32) = (2, 300);
/// Retry delay after a failed lookup or update.
const HOST_REFRESH_RETRY_DELAY: Duration = Duration::from_secs(10);
/// Maximum number of concurrent lookups.
const MAX_CONCURRENT_LOOKUPS: usize = 64;

/// A list name and a host name in that list.
type ListAndHostName = (String, String);

pub(super) async fn refresh_hosts_periodically(
    core: &NodeCore,
    replication: &NodeReplicationState,
    editor: &ListEditor,
) {
    // The next lookup time for each name, or `None` while a lookup is in progress.
    let mut next_lookup_at: BTreeMap<ListAndHostName, Option<Instant>> = BTreeMap::new();
    let (mut lookups, mut tick) =
        (FuturesUnordered::new(), tokio::time::interval(DUE_DNS_LOOKUP_POLL_INTERVAL));
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some((key, delay)) = lookups.next() => drop(next_lookup_at.insert(key, Some(Instant::now() + delay))),
            _ = tick.tick() => {
                let to_resolve = hosts_to_resolve(core, replication);
                next_lookup_at.retain(|key, at| at.is_none() || to_resolve.contains_key(key));
                for (key, servers) in to_resolve {
                    if lookups.len() < MAX_CONCURRENT_LOOKUPS && next_lookup_at.get(&key).is_none_or(|at| at.is_some_and(|at| at <= Instant::now())) {
                        next_lookup_at.insert(key.clone(), None);
                        lookups.push(async move {
                            let (list, host): ListAndHostName = key.clone();
                            (key, refresh_host(core, editor, list, host, &servers).await)
                        });
                    }
                }
            }
        }
    }
}

/// Returns the names to resolve, each with its DNS servers. The result is empty unless this is the live node
/// with the lowest number.
fn hosts_to_resolve(
    core: &NodeCore,
    replication: &NodeReplicationState,
) -> BTreeMap<ListAndHostName, Vec<SocketAddr>> {
    let is_lowest_live_node = || {
        !other_forwarding_nodes(core, replication)
            .iter()
            .any(|other| other.id < core.id() && other.is_alive())
    };
    let policy = core
        .policy
        .active_policy()
        .filter(|it| !it.policy_file.address_lists.is_empty() && is_lowest_live_node());
    let (lists, mut to_resolve) = (core.address_lists.active_lists().lists, BTreeMap::new());
    for list in policy.iter().flat_map(|policy| &policy.policy_file.address_lists) {
        let hosts = lists.get(&*list.name).into_iter().flat_map(|entries| entries.hosts.keys());
        to_resolve
            .extend(hosts.map(|host| ((list.name.to_string(), host.clone()), list.dns_servers.clone())));
    }
    to_resolve
}

/// Resolves a name and, if its addresses have changed, updates all nodes. Returns the delay until the next
/// lookup.
async fn refresh_host(
    core: &NodeCore,
    editor: &ListEditor,
    list: String,
    host: String,
    servers: &[SocketAddr],
) -> Duration {
    let LookupResult { addresses, ttl_s } = match dns::resolve_host(&host, servers).await {
        Ok(found) => found,
        Err(error) => {
            tracing::warn!(
                list,
                host,
                "cannot resolve a host name from an [[address_list]] in the policy: {error}. The list keeps \
                 any addresses that it already has for this host"
            );
            return HOST_REFRESH_RETRY_DELAY;
        }
    };
    let known = core
        .address_lists
        .active_lists()
        .lists
        .get(&list)
        .and_then(|it| it.hosts.get(&host).cloned())
        .unwrap_or_default();
    let addresses = merge_dns_answer(&known, &addresses, unix_ms());
    if addresses != known
        && editor.submit_and_wait(ListChange::SetResolvedAddresses { list, host, addresses }).await.is_err()
    {
        return HOST_REFRESH_RETRY_DELAY;
    }
    Duration::from_secs(ttl_s.clamp(TTL_BOUNDS_S.0, TTL_BOUNDS_S.1).into())
}

/// Merges a DNS answer into a name's known addresses. If there are too many, the oldest are removed early.
fn merge_dns_answer(known: &AddressesOfHostName, resolved: &[IpAddr], unix_ms: u64) -> AddressesOfHostName {
    let old = known
        .iter()
        .filter(|(ip, _)| !resolved.contains(ip))
        .map(|(ip, missing_since)| (missing_since.unwrap_or(unix_ms), *ip));
    let mut old: Vec<_> =
        old.filter(|(missing_since, _)| unix_ms < missing_since + OLD_DNS_ANSWER_RETENTION_MS).collect();
    old.sort_unstable();
    let old = old.into_iter().rev().map(|(missing_since, ip)| (ip, Some(missing_since)));
    resolved.iter().map(|ip| (*ip, None)).chain(old).take(ADDRESSES_PER_HOSTNAME_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a recently returned address is removed, if an old address never expires, or if an identical
    /// answer counts as a change.
    #[test]
    fn old_addresses_stay_for_ten_minutes() {
        let [a, b] = [1, 2].map(|n| IpAddr::from([192, 0, 2, n]));
        let first = merge_dns_answer(&AddressesOfHostName::new(), &[a], 0);
        assert_eq!(merge_dns_answer(&first, &[a], 9_000_000), first);
        let rotated = merge_dns_answer(&first, &[b], 1_000);
        assert_eq!(rotated, [(a, Some(1_000)), (b, None)].into());
        assert_eq!(merge_dns_answer(&rotated, &[b], 600_999), rotated);
        assert_eq!(merge_dns_answer(&rotated, &[b], 601_000), [(b, None)].into());
        assert_eq!(merge_dns_answer(&rotated, &[a, b], 2_000), [(a, None), (b, None)].into());
    }
}
