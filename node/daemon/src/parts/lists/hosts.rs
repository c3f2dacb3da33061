//! Refreshes the addresses of the host names in address lists. One node resolves them for the cluster,
//! because each node could get different answers.

use super::dns::{self, Found};
use super::edits::ListEditor;
use crate::parts::core::NodeCore;
use crate::parts::members::others;
use crate::parts::replicate::Replication;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tidegate_api::moment::unix_ms;
use tidegate_sync::cluster::lists::{HOST_ADDRESSES_MAX, HostAddresses, ListChange};
use tokio::time::Instant;

/// Interval for checking which host names are due for a DNS lookup.
const LOOK: Duration = Duration::from_millis(250);
/// Time for which an address stays in the list after DNS stops returning it. Answers rotate, and clients
/// cache old ones.
const OLD_STAYS_MS: u64 = 600_000;
/// Bounds on the TTL after which a name is resolved again. The upper bound keeps an old address from staying
/// much longer than intended.
const TTL_S: (u32, u32) = (2, 300);
/// Retry delay after a failed lookup or update.
const RETRY: Duration = Duration::from_secs(10);
/// Maximum number of concurrent lookups.
const AT_ONCE: usize = 64;

/// A list name and a host name in that list.
type Listed = (String, String);

pub(super) async fn follow(core: &NodeCore, replication: &Replication, editor: &ListEditor) {
    // The next lookup time for each name, or `None` while a lookup is in progress.
    let mut due: BTreeMap<Listed, Option<Instant>> = BTreeMap::new();
    let (mut asked, mut look) = (FuturesUnordered::new(), tokio::time::interval(LOOK));
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some((listed, pause)) = asked.next() => drop(due.insert(listed, Some(Instant::now() + pause))),
            _ = look.tick() => {
                let wanted = wanted(core, replication);
                due.retain(|listed, at| at.is_none() || wanted.contains_key(listed));
                for (listed, servers) in wanted {
                    if asked.len() < AT_ONCE && due.get(&listed).is_none_or(|at| at.is_some_and(|at| at <= Instant::now())) {
                        due.insert(listed.clone(), None);
                        asked.push(async move { (listed.clone(), refresh(core, editor, listed, &servers).await) });
                    }
                }
            }
        }
    }
}

/// Returns the names to resolve, each with its DNS servers. The result is empty unless this is the live node
/// with the lowest number.
fn wanted(core: &NodeCore, replication: &Replication) -> BTreeMap<Listed, Vec<SocketAddr>> {
    let is_first = || !others(core, replication).iter().any(|other| other.id < core.id() && other.is_there());
    let policy = core.policy.current().filter(|it| !it.file.address_lists.is_empty() && is_first());
    let (lists, mut wanted) = (core.lists.in_force().lists, BTreeMap::new());
    for list in policy.iter().flat_map(|policy| &policy.file.address_lists) {
        let hosts = lists.get(&*list.name).into_iter().flat_map(|entries| entries.hosts.keys());
        wanted.extend(hosts.map(|host| ((list.name.to_string(), host.clone()), list.dns.clone())));
    }
    wanted
}

/// Resolves a name and, if its addresses have changed, updates all nodes. Returns the delay until the next
/// lookup.
async fn refresh(
    core: &NodeCore,
    editor: &ListEditor,
    (list, host): Listed,
    servers: &[SocketAddr],
) -> Duration {
    let Found { addresses, ttl_s } = match dns::look_up(&host, servers).await {
        Ok(found) => found,
        Err(why) => {
            tracing::warn!(
                list,
                host,
                "cannot resolve a host name from an [[address_list]] in the policy: {why}. The list keeps \
                 any addresses that it already has for this host"
            );
            return RETRY;
        }
    };
    let known = core
        .lists
        .in_force()
        .lists
        .get(&list)
        .and_then(|it| it.hosts.get(&host).cloned())
        .unwrap_or_default();
    let addresses = renewed(&known, &addresses, unix_ms());
    if addresses != known && editor.change(ListChange::Resolved { list, host, addresses }).await.is_err() {
        return RETRY;
    }
    Duration::from_secs(ttl_s.clamp(TTL_S.0, TTL_S.1).into())
}

/// Merges a DNS answer into a name's known addresses. If there are too many, the oldest are removed early.
fn renewed(known: &HostAddresses, named: &[IpAddr], unix_ms: u64) -> HostAddresses {
    let old =
        known.iter().filter(|(ip, _)| !named.contains(ip)).map(|(ip, gone)| (gone.unwrap_or(unix_ms), *ip));
    let mut old: Vec<_> = old.filter(|(gone, _)| unix_ms < gone + OLD_STAYS_MS).collect();
    old.sort_unstable();
    let old = old.into_iter().rev().map(|(gone, ip)| (ip, Some(gone)));
    named.iter().map(|ip| (*ip, None)).chain(old).take(HOST_ADDRESSES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a recently returned address is removed, if an old address never expires, or if an identical
    /// answer counts as a change.
    #[test]
    fn old_addresses_stay_for_ten_minutes() {
        let [a, b] = [1, 2].map(|n| IpAddr::from([192, 0, 2, n]));
        let first = renewed(&HostAddresses::new(), &[a], 0);
        assert_eq!(renewed(&first, &[a], 9_000_000), first);
        let rotated = renewed(&first, &[b], 1_000);
        assert_eq!(rotated, [(a, Some(1_000)), (b, None)].into());
        assert_eq!(renewed(&rotated, &[b], 600_999), rotated);
        assert_eq!(renewed(&rotated, &[b], 601_000), [(b, None)].into());
        assert_eq!(renewed(&rotated, &[a, b], 2_000), [(a, None), (b, None)].into());
    }
}
