//! The HTML status page on the metrics listener. It shows redundancy, the active nodes, load and recent
//! events. The page has no scripts and loads no external resources.
//!
//! | File | Responsibility |
//! |---|---|
//! | `banner` | Redundancy, problems and notes |
//! | `diagram` | The diagram of redundancy groups and members |
//! | `load_charts`, `chart` | Chart selection and drawing |
//! | `links` | Uplinks and interfaces |
//! | `privacy` | Redaction of names and addresses |

mod banner;
mod chart;
mod diagram;
mod links;
mod load_charts;
mod privacy;

pub(crate) use load_charts::NodeLoadHistory;

use crate::core::journal::keep_newest_events;
use crate::drill_state::reports::PassedDrill;
use crate::node::Node;
use crate::redundancy;
use banner::{render_health_banner, render_message};
use chart::TimeWindow;
use data_encoding::BASE64;
use sha2::{Digest, Sha256};
use tidegate_api::markup::escape_for_html;
use tidegate_api::timestamp::rfc3339_from_unix_s;
use tidegate_api::{ClusterOccupancy, EventInfo, EventKind, EventList, GroupList, LoadSpan, Status};
use tidegate_util::unix_ms;

const PAGE_CSS: &str = include_str!("page.css");
/// Number of recent events requested from each member. The page searches them for changes of active node, and
/// lists the newest.
pub(crate) const EVENTS_REQUESTED_PER_MEMBER: usize = 100;
/// Number of events listed on the page.
const EVENTS_SHOWN: usize = 15;

/// The data shown on the page.
struct ReportPageData<'a> {
    status: Status,
    groups: GroupList,
    ports: tidegate_api::PortList,
    occupancy: ClusterOccupancy,
    /// The last successful drill that this node coordinated.
    last_passed_drill: Option<PassedDrill>,
    node_loads: &'a [NodeLoadHistory],
    events: EventList,
    window: TimeWindow,
}

/// Renders the page, given the load and events collected from the members.
pub(crate) async fn render_status_page(
    node: &Node,
    span: LoadSpan,
    nodes: &[NodeLoadHistory],
    events: EventList,
) -> String {
    let mut data = collect_page_data(node, span, nodes, events).await;
    data.status.degraded_reasons = banner::causes(&data.status);
    if !node.core.config.show_names {
        data.redact_names();
    }
    render_page_html(&data)
}

async fn collect_page_data<'a>(
    node: &Node,
    span: LoadSpan,
    node_loads: &'a [NodeLoadHistory],
    events: EventList,
) -> ReportPageData<'a> {
    let active_node_changes_unix_s =
        events.events.iter().filter(|it| is_active_node_change(it)).map(|it| it.at_unix_ms / 1_000).collect();
    ReportPageData {
        status: node.local_status(&node.core.workers.fresh_metrics().await),
        groups: redundancy::report::group_list(
            &node.core,
            &node.redundancy,
            node.replication.cluster_view().as_deref(),
        ),
        ports: node.port_list(&tidegate_workers::dataplane::DataplaneMetrics::default()),
        occupancy: node.ageing.occupancy_report(),
        last_passed_drill: node.drills.report_store.last_passed(),
        node_loads,
        events,
        window: TimeWindow { span, now_unix_s: unix_ms() / 1_000, active_node_changes_unix_s },
    }
}

fn is_active_node_change(event: &EventInfo) -> bool {
    event.kind == EventKind::Group && event.event_type == "taken" && event.from_node_id.is_some()
}

impl ReportPageData<'_> {
    fn redact_names(&mut self) {
        let virtual_addresses = self.groups.groups.iter().flat_map(|group| &group.addresses);
        let member_addresses =
            self.status.cluster.iter().flat_map(|it| &it.members).flat_map(|it| &it.advertised_addresses);
        let visible_addresses: Vec<&str> =
            virtual_addresses.map(|it| &it.address).chain(member_addresses).map(String::as_str).collect();
        let problems = self.status.redundancy.iter_mut().flat_map(|it| &mut it.problems);
        for message in problems.chain(&mut self.status.degraded_reasons).chain(&mut self.status.notes) {
            if let Some(condition) = self.status.conditions.iter().find(|it| it.message == *message) {
                *message = privacy::redact_condition(condition);
            }
            if self.status.limit_episodes.iter().any(|episode| episode.message == *message) {
                *message = privacy::redact_source_prefixes(message);
            }
            *message = privacy::redact_host_addresses(message, &visible_addresses);
        }
        self.events.events = self.events.events.drain(..).map(privacy::redact_event).collect();
    }
}

fn render_page_html(data: &ReportPageData<'_>) -> String {
    let status = &data.status;
    let name = escape_for_html(status.cluster.as_ref().map_or(&status.node, |cluster| &cluster.cluster));
    let style_sha256 = BASE64.encode(&Sha256::digest(PAGE_CSS));
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'sha256-{style_sha256}'; \
         base-uri 'none'; form-action 'none'\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <meta http-equiv=\"refresh\" content=\"10\">\n\
         <title>{name}</title>\n<style>{PAGE_CSS}</style>\n</head>\n<body>\n\
         <header><h1>{name}</h1><p class=\"muted small\">reported by {}, {}</p></header>\n{}\
         <div class=\"halves\"><section>\n{}</section><section>\n{}{}</section></div>\n{}{}{}</body>\n</html>\n",
        escape_for_html(&status.node),
        render_time(&rfc3339_from_unix_s(data.window.now_unix_s)),
        render_health_banner(status),
        diagram::render_diagram(status, &data.groups.groups, &data.occupancy),
        render_policy(status),
        render_failover_history(data),
        links::render_links(status, &data.ports.ports),
        load_charts::render_load_charts(data.node_loads, &data.window),
        render_events(&data.events),
    )
}

fn render_policy(status: &Status) -> String {
    let revision =
        status.policy_revision.map_or("No active policy".to_owned(), |it| format!("Revision {it}"));
    let unconfirmed = status.cluster.as_ref().and_then(|cluster| cluster.policy.pending.as_ref());
    let unconfirmed = unconfirmed.map_or(String::new(), |it| {
        format!(", awaiting confirmation ({:.0} s left)", it.confirm_remaining_s)
    });
    format!("<h2>Policy</h2>\n<p>{revision}{unconfirmed}</p>\n")
}

fn render_failover_history(data: &ReportPageData<'_>) -> String {
    let last_change = data.events.events.iter().rfind(|it| is_active_node_change(it));
    let last_change = last_change.map(|it| {
        format!(
            "<p>Last change of active node: {}<br>{}: {}</p>\n",
            render_time(&it.time),
            escape_for_html(&it.node),
            render_event_text(it)
        )
    });
    let drill_html = match &data.last_passed_drill {
        Some(it) => {
            format!(
                "<p>Last passed drill: {}, {}</p>\n",
                escape_for_html(&it.name),
                render_time(&it.started_at)
            )
        }
        None => format!(
            "<p class=\"muted\">Node {} has no record of a successful failover drill.</p>\n",
            escape_for_html(&data.status.node)
        ),
    };
    format!("<h2>Failover</h2>\n{}{drill_html}", last_change.unwrap_or_default())
}

fn render_events(list: &EventList) -> String {
    let unresponsive = list.unanswered_nodes.iter();
    let unresponsive = unresponsive.map(|it| {
        format!(
            "<p class=\"no\">Member {} did not respond, so its events are missing.</p>\n",
            escape_for_html(&it.node)
        )
    });
    let row = |it: &EventInfo| {
        format!(
            "<li>{}<b>{}</b><span>{}</span></li>\n",
            render_time(&it.time),
            escape_for_html(&it.node),
            render_event_text(it)
        )
    };
    let mut shown: Vec<&EventInfo> = list.events.iter().collect();
    // Without their names and addresses, the events of a feed look alike. Keep the newest.
    shown.reverse();
    shown.dedup_by_key(|event| (event.node_id, event.text.clone(), event.cause.clone()));
    shown.reverse();
    keep_newest_events(&mut shown, EVENTS_SHOWN);
    let rows: String = shown.into_iter().rev().map(row).collect();
    format!(
        "<h2>Recent events</h2>\n{}<ol class=\"events\">\n{rows}</ol>\n",
        unresponsive.collect::<String>()
    )
}

/// Formats an event's text, duration and cause as HTML.
fn render_event_text(event: &EventInfo) -> String {
    let duration = event.took_ms.map_or(String::new(), |ms| format!(", {ms}&nbsp;ms"));
    // Only a role change has a machine-readable cause. Other causes are free text.
    let cause = event.cause_text();
    let cause = cause.map(|cause| format!(" <span class=\"muted\">({})</span>", render_message(cause)));
    format!("{}{duration}{}", render_message(&event.text), cause.unwrap_or_default())
}

/// Formats an RFC 3339 timestamp as a readable `<time>` element.
fn render_time(time: &str) -> String {
    let part = |range| time.get(range).map(escape_for_html).unwrap_or_default();
    format!("<time>{} {} UTC</time>", part(0..10), part(11..19))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake;
    use tidegate_api::{GroupAddress, GroupDetails, LoadStep};

    #[tokio::test]
    async fn banner_states_redundancy() {
        let dir = fake::create_temp_dir("page-banner");
        let (node, _tasks) = fake::build_node(dir.path(), 1, 1_000, &[]);
        let mut status = collect_page_data(&node, LoadSpan::Hour, &[], EventList::default()).await.status;
        for (ok, banner) in [(true, "Redundant: survives the loss of any one node"), (false, "No redundancy")]
        {
            status.redundancy =
                Some(tidegate_api::RedundancyStatus { is_redundant: ok, problems: Vec::new() });
            assert!(render_health_banner(&status).contains(&format!("<b>{banner}</b>")));
        }
    }

    #[tokio::test]
    async fn banner_has_notes_and_one_line_per_cause() {
        use tidegate_health::condition::Condition;
        let dir = fake::create_temp_dir("page-notes");
        let (node, _tasks) = fake::build_node(dir.path(), 1, 1_000, &[]);
        let mut data = collect_page_data(&node, LoadSpan::Hour, &[], EventList::default()).await;
        let reasons = [
            Condition::MemberDisconnected("node b is not connected: timeout".into()),
            Condition::PeerOutOfSync("node b is down: taken over".into()),
            Condition::MemberDisconnected("node c is not connected: timeout".into()),
            Condition::PortDown("port wan is down: no carrier".into()),
            Condition::UplinkDown("uplink one is down: port wan is down or missing".into()),
            Condition::UplinkDown("uplink two is down: no replies".into()),
        ];
        data.status.conditions = reasons.iter().map(|it| it.describe().into()).collect();
        data.status.degraded_reasons = reasons.iter().map(|it| it.describe().message).collect();
        data.status.degraded_reasons = banner::causes(&data.status);
        data.status.notes = vec!["run `ip <rule>` for 10.0.0.7".into(), "stale: a.example".into()];
        data.status.conditions = vec![Condition::StaleHostNames("stale: a.example".into()).describe().into()];
        data.redact_names();
        let banner = render_health_banner(&data.status);
        assert_eq!(
            ["node b", "node c", "port wan", "uplink two", "a.example"].map(|it| banner.matches(it).count()),
            [1, 1, 1, 1, 0]
        );
        assert!(banner.contains("<li>run <code>ip &lt;rule&gt;</code> for (address)</li>"), "{banner}");
    }

    #[tokio::test]
    async fn refused_sources_are_redacted() {
        use tidegate_dataplane::engine::{EngineEvent, LimitHit, LimitKind};
        let dir = fake::create_temp_dir("page-limits");
        let (node, _tasks) = fake::build_node(dir.path(), 1, 1_000, &[]);
        for source in ["10.0.0.7", "2001:db8::7"] {
            let hit = LimitHit { ipv6_prefix_len: 64, ..fake::limit_hit(LimitKind::SourceShare, source) };
            node.worker_event_handler.handle_event(EngineEvent::LimitReached { hit, flows: 1 });
        }
        let page = render_status_page(&node, LoadSpan::Hour, &[], EventList::default()).await;
        assert_eq!(page.matches("refusing new flows from (address)").count(), 2, "{page}");
        assert!(!page.contains("10.0.0.7") && !page.contains("2001:db8"), "{page}");
    }

    #[test]
    fn failover_cause_is_described() {
        let (event_type, cause) = ("taken".to_owned(), Some("drained".to_owned()));
        let event = EventInfo { kind: EventKind::Group, event_type, cause, ..EventInfo::default() };
        assert!(render_event_text(&event).contains("(drained or stopped)"));
    }

    #[tokio::test]
    async fn names_and_problems_are_html_escaped() {
        // Any unescaped field would allow HTML injection, for example through a node's name.
        let dir = fake::create_temp_dir("page");
        let (node, _tasks) = fake::build_node(dir.path(), 1, 1_000, &[]);
        let injection = || "<script>\"'&</script>".to_owned();
        let drops = [(injection(), u64::MAX), (String::new(), u64::MAX)].into();
        let step = LoadStep {
            start_unix_s: unix_ms() / 1_000,
            covered_ms: 1,
            bytes: u64::MAX,
            drops,
            ..LoadStep::default()
        };
        let nodes = [NodeLoadHistory {
            id: 1,
            name: injection(),
            load_samples: vec![step.clone(), step],
            is_unresponsive: true,
        }];
        let event = EventInfo {
            node: injection(),
            text: injection(),
            time: injection(),
            cause: Some(injection()),
            ..EventInfo::default()
        };
        let events = EventList { events: vec![event], ..EventList::default() };
        let mut data = collect_page_data(&node, LoadSpan::Hour, &nodes, events).await;
        assert!(render_page_html(&data).contains("<b>n1</b>"));
        data.status.node = injection();
        data.status.degraded_reasons = vec![injection()];
        data.status.redundancy =
            Some(tidegate_api::RedundancyStatus { is_redundant: false, problems: vec![injection()] });
        let addresses = vec![GroupAddress { interface: injection(), address: injection() }];
        data.groups.groups =
            vec![GroupDetails { addresses, active_node: Some(injection()), ..GroupDetails::default() }];
        let page = render_page_html(&data);
        assert!(
            !page.contains("<script") && page.matches("&lt;script&gt;&quot;&#39;&amp;").count() >= 20,
            "{page}"
        );
    }
}
