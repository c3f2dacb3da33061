//! Refreshes the addresses of the host names in address lists. One node resolves each name for the cluster,
//! because each node could get different answers. `host_schedule` decides which node that is.

use super::dns::{DnsClient, LookupResult};
use super::edits::ListEditor;
use super::host_health::HostNameHealth;
use super::host_schedule::{ClusterSurvey, ListAndHostName, PeerReport, RefreshOutcome};
use crate::core::NodeCore;
use crate::member_client::{RemoteMember, other_forwarding_nodes};
use crate::replication::NodeReplicationState;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};
use tidegate_api::HostNameReport;
use tidegate_api::request::{self, NoParams};
use tidegate_sync::cluster::lists::{
    ADDRESSES_PER_HOSTNAME_MAX, AddressLists, AddressesOfHostName, ListChange,
};
use tidegate_sync_net::cluster::LocalClusterMember;
use tidegate_util::unix_ms;
use tokio::time::{Interval, MissedTickBehavior};

/// Interval for checking which host names are due for a DNS lookup.
const DUE_DNS_LOOKUP_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Pause between two surveys of the cluster.
const SURVEY_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for the other nodes and the Raft leader to answer a survey.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which an address stays in the list after DNS stops returning it. Answers rotate, and clients
/// cache old ones.
const OLD_DNS_ANSWER_RETENTION_MS: u64 = 600_000;
/// Bounds on the TTL after which a name is resolved again. The upper bound keeps an old address from staying
/// much longer than intended.
const TTL_BOUNDS_S: (u32, u32) = (2, 300);
/// Retry delay after a failed lookup or update.
const HOST_REFRESH_RETRY_DELAY: Duration = Duration::from_secs(10);

pub(super) async fn refresh_hosts_periodically(
    core: &NodeCore,
    replication: &NodeReplicationState,
    editor: &ListEditor,
    health: &HostNameHealth,
) {
    tokio::join!(survey_periodically(core, replication, health), run_lookups(core, editor, health));
}

/// While host names exist, finds out whether this node can commit, and which names other nodes keep fresh.
async fn survey_periodically(core: &NodeCore, replication: &NodeReplicationState, health: &HostNameHealth) {
    loop {
        if health.schedule().is_empty() {
            tokio::time::sleep(DUE_DNS_LOOKUP_POLL_INTERVAL).await;
            continue;
        }
        let mut members: Vec<RemoteMember> = other_forwarding_nodes(core, replication);
        members.retain(RemoteMember::is_alive);
        let (peers, commit_error): (Vec<PeerReport>, Option<String>) =
            tokio::join!(join_all(members.iter().map(|it| request_report(core, it))), commit_error(core));
        health.schedule().set_survey(ClusterSurvey { local_id: core.id(), commit_error, peers });
        tokio::time::sleep(SURVEY_INTERVAL).await;
    }
}

async fn request_report(core: &NodeCore, member: &RemoteMember) -> PeerReport {
    let response = member.send_request(core, request::HostNames, &NoParams {}, SURVEY_TIMEOUT).await;
    let report: HostNameReport = response.unwrap_or_default();
    PeerReport { id: member.id, name: member.name.clone(), report }
}

/// Returns the reason why this node could not commit an address now. Every change to a list begins with the
/// same read.
async fn commit_error(core: &NodeCore) -> Option<String> {
    let cluster: LocalClusterMember = core.membership.cluster()?;
    let error: String = cluster.linearizable_read(SURVEY_TIMEOUT).await.err()?.to_string();
    Some(format!("this node cannot send or receive address updates: {error}"))
}

async fn run_lookups(core: &NodeCore, editor: &ListEditor, health: &HostNameHealth) {
    let client: &DnsClient = &DnsClient::default();
    let mut lookups: FuturesUnordered<_> = FuturesUnordered::new();
    let mut tick: Interval = tokio::time::interval(DUE_DNS_LOOKUP_POLL_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(()) = lookups.next() => {}
            _ = tick.tick() => {
                for (key, servers) in start_due_lookups(core, health) {
                    lookups.push(refresh_and_record(core, editor, health, client, key, servers));
                }
            }
        }
    }
}

/// Updates the schedule from the active lists. Returns the names to look up now, each with its DNS servers.
fn start_due_lookups(core: &NodeCore, health: &HostNameHealth) -> Vec<(ListAndHostName, Vec<SocketAddr>)> {
    let lists: AddressLists = core.address_lists.active_lists();
    let mut servers_by_name: BTreeMap<ListAndHostName, Vec<SocketAddr>> = BTreeMap::new();
    if let Some(policy) = core.policy.active_policy() {
        for list in &policy.policy_file.address_lists {
            for host in lists.lists.get(&*list.name).into_iter().flat_map(|entries| entries.hosts.keys()) {
                servers_by_name.insert((list.name.to_string(), host.clone()), list.dns_servers.clone());
            }
        }
    }
    let due: Vec<ListAndHostName> =
        health.schedule().start_due_lookups(servers_by_name.keys(), Instant::now());
    due.iter().filter_map(|key| servers_by_name.remove_entry(key)).collect()
}

async fn refresh_and_record(
    core: &NodeCore,
    editor: &ListEditor,
    health: &HostNameHealth,
    client: &DnsClient,
    key: ListAndHostName,
    servers: Vec<SocketAddr>,
) {
    let (list, host): (&str, &str) = (&key.0, &key.1);
    let outcome: RefreshOutcome = match client.resolve_host(host, &servers).await {
        Ok(result) => commit_addresses(core, editor, list, host, &result).await,
        Err(error) => failed_refresh(error.to_string()),
    };
    let is_new_failure: bool = health.schedule().finish_lookup(&key, &outcome, Instant::now());
    if let Some(error) = outcome.failure.filter(|_| is_new_failure) {
        tracing::warn!(
            list,
            host,
            "cannot resolve a host name from an [[address_list]] in the policy: {error}. The list keeps \
             any addresses that it already has for this host"
        );
    }
}

fn failed_refresh(error: String) -> RefreshOutcome {
    RefreshOutcome { next_lookup_in: HOST_REFRESH_RETRY_DELAY, failure: Some(error) }
}

/// Updates all nodes if the lookup has changed the name's addresses.
async fn commit_addresses(
    core: &NodeCore,
    editor: &ListEditor,
    list: &str,
    host: &str,
    result: &LookupResult,
) -> RefreshOutcome {
    let known: AddressesOfHostName = core
        .address_lists
        .active_lists()
        .lists
        .get(list)
        .and_then(|it| it.hosts.get(host).cloned())
        .unwrap_or_default();
    let addresses: AddressesOfHostName = merge_dns_answer(&known, result, unix_ms());
    if addresses != known {
        let change: ListChange =
            ListChange::SetResolvedAddresses { list: list.to_owned(), host: host.to_owned(), addresses };
        if let Err(error) = editor.submit_and_wait(change).await {
            return failed_refresh(format!("cannot store the new addresses: {error}"));
        }
    }
    outcome_of_answer(&known, result)
}

/// Decides whether an answer makes the name fresh. Some DNS servers never answer AAAA queries, so one failed
/// query counts only if the name has addresses of that family, or if the other query returned no address.
fn outcome_of_answer(known: &AddressesOfHostName, result: &LookupResult) -> RefreshOutcome {
    let ttl: Duration = Duration::from_secs(result.ttl_s.clamp(TTL_BOUNDS_S.0, TTL_BOUNDS_S.1).into());
    match &result.failed_query {
        Some(query)
            if result.addresses.is_empty() || known.keys().any(|ip| result.is_in_failed_family(*ip)) =>
        {
            RefreshOutcome {
                next_lookup_in: ttl.min(HOST_REFRESH_RETRY_DELAY),
                failure: Some(query.error.clone()),
            }
        }
        _ => RefreshOutcome { next_lookup_in: ttl, failure: None },
    }
}

/// Merges a DNS answer into a name's known addresses. The addresses of a family whose query failed stay as
/// they are. If there are too many addresses, the oldest are removed early.
fn merge_dns_answer(known: &AddressesOfHostName, result: &LookupResult, unix_ms: u64) -> AddressesOfHostName {
    let mut kept: Vec<(IpAddr, Option<u64>)> = known
        .iter()
        .filter(|(ip, _)| !result.addresses.contains(ip))
        .filter_map(|(ip, missing_since)| {
            if result.is_in_failed_family(*ip) {
                return Some((*ip, *missing_since));
            }
            let missing_since: u64 = missing_since.unwrap_or(unix_ms);
            (unix_ms < missing_since + OLD_DNS_ANSWER_RETENTION_MS).then_some((*ip, Some(missing_since)))
        })
        .collect();
    kept.sort_unstable_by_key(|(ip, missing_since)| (missing_since.unwrap_or(u64::MAX), *ip));
    let resolved = result.addresses.iter().map(|ip| (*ip, None));
    resolved.chain(kept.into_iter().rev()).take(ADDRESSES_PER_HOSTNAME_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lists::dns::FailedQuery;

    fn answer(addresses: &[IpAddr]) -> LookupResult {
        LookupResult { addresses: addresses.to_vec(), ttl_s: 60, failed_query: None }
    }

    fn answer_without_aaaa(addresses: &[IpAddr]) -> LookupResult {
        let failed_query = Some(FailedQuery { is_ipv6: true, error: "timed out".to_owned() });
        LookupResult { failed_query, ..answer(addresses) }
    }

    /// Fails if a recently returned address is removed, if an old address never expires, or if an identical
    /// answer counts as a change.
    #[test]
    fn old_addresses_stay_for_ten_minutes() {
        let [a, b] = [1, 2].map(|n| IpAddr::from([192, 0, 2, n]));
        let first = merge_dns_answer(&AddressesOfHostName::new(), &answer(&[a]), 0);
        assert_eq!(merge_dns_answer(&first, &answer(&[a]), 9_000_000), first);
        let rotated = merge_dns_answer(&first, &answer(&[b]), 1_000);
        assert_eq!(rotated, [(a, Some(1_000)), (b, None)].into());
        assert_eq!(merge_dns_answer(&rotated, &answer(&[b]), 600_999), rotated);
        assert_eq!(merge_dns_answer(&rotated, &answer(&[b]), 601_000), [(b, None)].into());
        assert_eq!(merge_dns_answer(&rotated, &answer(&[a, b]), 2_000), [(a, None), (b, None)].into());
    }

    /// Fails if a failed AAAA query ages out IPv6 addresses, or keeps IPv4 addresses from changing.
    #[test]
    fn failed_family_keeps_its_addresses() {
        let [a, b, current, old] =
            ["192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2"].map(|it| it.parse::<IpAddr>().unwrap());
        let known: AddressesOfHostName = [(a, None), (current, None), (old, Some(0))].into();
        assert_eq!(
            merge_dns_answer(&known, &answer_without_aaaa(&[b]), 900_000),
            [(a, Some(900_000)), (b, None), (current, None), (old, Some(0))].into()
        );
    }

    /// Fails if an IPv4-only name goes stale because its server ignores AAAA queries, or if a name counts as
    /// fresh although the failed query is the one that matters.
    #[test]
    fn failed_query_counts_only_if_it_matters() {
        let [v4, v6] = ["192.0.2.1", "2001:db8::1"].map(|it| it.parse::<IpAddr>().unwrap());
        let fails = |known: IpAddr, result: LookupResult| {
            outcome_of_answer(&[(known, None)].into(), &result).failure.is_some()
        };
        assert!(!fails(v4, answer_without_aaaa(&[v4])));
        assert!(!fails(v4, answer(&[])));
        assert!(fails(v6, answer_without_aaaa(&[v4])));
        assert!(fails(v4, answer_without_aaaa(&[])));
    }
}
