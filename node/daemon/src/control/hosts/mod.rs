//! Handles `question::Hosts`: finds the top talkers by sessions, packets, bytes or refused connection
//! attempts.
//!
//! Each node aggregates the sessions that it owns, and the first packets that it drops while the query runs.
//! Nothing is counted between queries.

mod sums;

use super::error::{Answer, ApiError, StreamAnswer};
use super::everywhere::{by_one_view, passed_on, there};
use super::lines::{line, lines};
use super::relay::CUT_OFF;
use super::sessions::{self, meant, meant_by_member, only_here};
use super::taps::{DROPS_EVERY, NodeTaps, shown_ports};
use super::targets::{Targets, targets};
use super::whose::ListScope;
use crate::node::Node;
use crate::parts::members::{NoMemberAnswer, OtherMember, WALK_MAX};
use crate::parts::view::protocol_name;
use futures::FutureExt;
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use sums::Sums;
use tidegate_api::{Grouping, HostFigures, HostRow, HostsQuery, TopHosts, question};
use tidegate_dataplane::addr::{Addr, Tuple, proto};
use tidegate_dataplane::drops::DropReason;
use tidegate_dataplane::engine::{PacketFate, SessionFilter, SessionView, Whose};
use tidegate_dataplane::names::RuleId;
use tokio::time::{Instant, sleep, timeout};

/// Maximum number of rows in a response. Nodes send each other twice as many, because a host can rank first
/// overall without ranking first on any single node.
const ROWS_MAX: u16 = 1_000;
/// Maximum sampling period (one hour).
const OVER_MS_MAX: u64 = 3_600_000;

/// An aggregation key, before it is resolved to a name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Host(Addr),
    Rule(RuleId),
    /// A refused connection attempt that is not attributed to a rule. The flag is true if the default deny
    /// refused it.
    NoRule(bool),
    Port(u8, Option<u16>),
}

impl Key {
    fn of(by: Grouping, tuple: &Tuple, rule: Key) -> Key {
        match by {
            Grouping::Source => Key::Host(tuple.src),
            Grouping::Destination => Key::Host(tuple.dst),
            Grouping::Rule => rule,
            Grouping::Port if matches!(tuple.protocol, proto::ICMP | proto::ICMPV6) => {
                Key::Port(tuple.protocol, None)
            }
            Grouping::Port => Key::Port(tuple.protocol, shown_ports(tuple)[1]),
        }
    }
}

pub(super) async fn top(node: Arc<Node>, query: HostsQuery) -> Answer<TopHosts> {
    if !(1..=ROWS_MAX).contains(&query.limit) || query.over_ms > OVER_MS_MAX {
        return Err(ApiError::usage(format!(
            "the API request for top talkers is out of range: `limit` is {} and `over_ms` is {}\n  \
             help: `limit` must be 1 to {ROWS_MAX} rows, and `over_ms` must be at most {OVER_MS_MAX} \
             (one hour)",
            query.limit, query.over_ms
        )));
    }
    if only_here(&node, &query.filter)? {
        let looking = Looking::begin(&node, meant(&node, &query.filter, ListScope::Table)?).await?;
        return Ok(own(&node, &query, looking).await);
    }
    let Targets { here, others } = targets(&node, &query.filter)?;
    let filter = by_one_view(&node, query.filter.clone());
    let passed = HostsQuery { filter: passed_on(&filter), limit: 2 * ROWS_MAX, ..query };
    let filter = meant(&node, &filter, ListScope::Owned)?;
    let own = async {
        match here {
            true => Ok(own(&node, &passed, Looking::begin(&node, filter).await?).await),
            false => Ok::<_, ApiError>(TopHosts::default()),
        }
    };
    let asked = join_all(others.iter().map(|member| part_of(&node, member, &passed))).map(Ok);
    let (own, answers) = tokio::try_join!(own, asked)?;
    let (mut given, mut silent) = (Vec::new(), Vec::new());
    for (member, answer) in others.iter().zip(answers) {
        match answer {
            Ok(part) => {
                silent.extend(there(member, &part.unanswered_workers));
                given.push(part);
            }
            Err(why) => silent.push(member.unanswered(why)),
        }
    }
    let mut sums = Sums::new(query.most);
    for part in given.iter().chain([&own]) {
        sums.add_part(part.rows.iter().map(|row| (row.name.clone(), row.figures)), &part.total);
        sums.is_approximate |= part.is_approximate || part.rows.len() >= usize::from(passed.limit);
    }
    Ok(TopHosts { unanswered_nodes: silent, ..answer(&query, sums, |name| name, own.unanswered_workers) })
}

async fn part_of(node: &Node, member: &OtherMember, query: &HostsQuery) -> Result<TopHosts, String> {
    let mut lines =
        member.follow(&node.core, question::OwnHosts, query).await.map_err(NoMemberAnswer::why)?;
    let within = WALK_MAX + Duration::from_millis(query.over_ms);
    let line = timeout(within, lines.next()).await.map_err(|_| "the request timed out")??.ok_or(CUT_OFF)?;
    serde_json::from_slice(&line).map_err(|e| format!("cannot parse the response: {e}"))
}

/// Returns this node's top talkers to another member. The response is a one-line stream, because only a
/// stream is cancelled when its client disconnects.
pub(super) async fn top_own(node: Arc<Node>, query: HostsQuery) -> StreamAnswer {
    let query = HostsQuery { over_ms: query.over_ms.min(OVER_MS_MAX), ..query };
    let looking = Looking::begin(&node, meant_by_member(&node, &query.filter)).await?;
    Ok(lines(move |sender| async move {
        tokio::select! {
            part = own(&node, &query, looking) => drop(sender.send(Ok(line(&part))).await),
            () = sender.closed() => {}
        }
    }))
}

/// A query in progress, with the taps that observe dropped packets.
struct Looking {
    filter: SessionFilter,
    taps: NodeTaps,
}

impl Looking {
    async fn begin(node: &Node, filter: SessionFilter) -> Answer<Looking> {
        // A refused attempt has no session owner, so do not filter by owner.
        let taps =
            NodeTaps::for_drops(node, SessionFilter { whose: Whose::Anybodys, ..filter.clone() }).await?;
        Ok(Looking { filter, taps })
    }
}

/// Aggregates this node's refused attempts and sessions.
async fn own(node: &Node, query: &HostsQuery, Looking { filter, taps }: Looking) -> TopHosts {
    let mut sums = refused(taps, query).await;
    let add = |session: SessionView, _| {
        let [first, reply] = &session.wings;
        let figures = HostFigures {
            sessions: 1,
            packets: first.packets.saturating_add(reply.packets),
            bytes: first.bytes.saturating_add(reply.bytes),
            refused: 0,
        };
        sums.add(Key::of(query.by, &first.tuple, Key::Rule(session.rule)), &figures);
    };
    let silent = sessions::each(node, filter, add).await;
    let names = node.core.policy.names();
    let name = |key| match key {
        Key::Host(address) => address.to_string(),
        Key::Rule(rule) => names.rule_name(rule).to_owned(),
        Key::NoRule(is_default) => if is_default { "default" } else { "-" }.to_owned(),
        Key::Port(protocol, Some(port)) => format!("{}/{port}", protocol_name(protocol)),
        Key::Port(protocol, None) => protocol_name(protocol),
    };
    answer(query, sums, name, silent)
}

/// Counts the first packets of flows that are dropped during the sampling period.
async fn refused(mut taps: NodeTaps, query: &HostsQuery) -> Sums<Key> {
    let (began, over) = (Instant::now(), Duration::from_millis(query.over_ms));
    let mut sums = Sums::new(query.most);
    while let Some(left) = over.checked_sub(began.elapsed()) {
        sleep(left.min(DROPS_EVERY)).await;
        for take in taps.take(usize::MAX).await.unwrap_or_default() {
            sums.is_approximate |= take.left_out > 0;
            for (packet, _) in take.packets().filter(|(packet, _)| packet.seen.is_first) {
                let Some(tuple) = &packet.seen.tuple else { continue };
                let no_rule = Key::NoRule(packet.fate == PacketFate::Dropped(DropReason::PolicyDefault));
                let key = Key::of(query.by, tuple, packet.seen.rule.map_or(no_rule, Key::Rule));
                sums.add(key, &HostFigures { refused: 1, ..HostFigures::default() });
            }
        }
    }
    sums
}

fn answer<K: Ord>(
    query: &HostsQuery,
    sums: Sums<K>,
    name: impl Fn(K) -> String,
    silent: Vec<u16>,
) -> TopHosts {
    let (total, is_approximate) = (sums.total, sums.is_approximate);
    let rows =
        sums.first(query.limit.into()).into_iter().map(|(key, figures)| HostRow { name: name(key), figures });
    TopHosts {
        by: query.by,
        most: query.most,
        over_ms: query.over_ms,
        rows: rows.collect(),
        total,
        is_approximate,
        unanswered_workers: silent,
        unanswered_nodes: Vec::new(),
    }
}
