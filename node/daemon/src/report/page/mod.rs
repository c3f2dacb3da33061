//! The HTML status page on the metrics listener. It shows redundancy, the active nodes, load and recent
//! events. The page has no scripts and loads no external resources.
//!
//! | File | Responsibility |
//! |---|---|
//! | `picture` | The diagram of redundancy groups and members |
//! | `curves`, `chart` | Chart selection and drawing |
//! | `privacy` | Redaction of names and addresses |

mod chart;
mod curves;
mod picture;
mod privacy;

pub(crate) use curves::NodeLoad;

use crate::node::Node;
use crate::parts::drill::keep::PassedDrill;
use crate::parts::groups;
use chart::Window;
use data_encoding::BASE64;
use sha2::{Digest, Sha256};
use tidegate_api::markup::escaped;
use tidegate_api::moment::{rfc3339_s, unix_ms};
use tidegate_api::{ClusterOccupancy, EventKind, EventList, EventShow, GroupList, LoadSpan, Status};

const STYLE: &str = include_str!("page.css");
/// Number of recent events requested from each member. The page searches them for changes of active node, and
/// lists the newest.
pub(crate) const EVENTS: usize = 100;
/// Number of events listed on the page.
const EVENTS_SHOWN: usize = 15;

/// The data shown on the page.
struct Facts<'a> {
    status: Status,
    groups: GroupList,
    occupancy: ClusterOccupancy,
    /// The last successful drill that this node coordinated.
    proven: Option<PassedDrill>,
    nodes: &'a [NodeLoad],
    events: EventList,
    window: Window,
}

/// Renders the page, given the load and events collected from the members.
pub(crate) async fn page(node: &Node, span: LoadSpan, nodes: &[NodeLoad], events: EventList) -> String {
    let mut facts = look(node, span, nodes, events).await;
    if !node.core.config.show_names {
        facts.hide_names();
    }
    render(&facts)
}

async fn look<'a>(node: &Node, span: LoadSpan, nodes: &'a [NodeLoad], events: EventList) -> Facts<'a> {
    let moves_unix_s =
        events.events.iter().filter(|it| is_move(it)).map(|it| it.at_unix_ms / 1_000).collect();
    Facts {
        status: node.quick_status(&node.core.workers.numbers().await),
        groups: groups::report::list(&node.core, &node.redundancy, node.replication.view().as_deref()),
        occupancy: node.ageing.occupancy(),
        proven: node.drills.keeper.proven(),
        nodes,
        events,
        window: Window { span, now_unix_s: unix_ms() / 1_000, moves_unix_s },
    }
}

fn is_move(event: &EventShow) -> bool {
    event.kind == EventKind::Group && event.what == "taken" && event.from_id.is_some()
}

impl Facts<'_> {
    fn hide_names(&mut self) {
        let virtual_ones = self.groups.groups.iter().flat_map(|group| &group.addresses);
        let of_members = self.status.cluster.iter().flat_map(|it| &it.members).flat_map(|it| &it.addresses);
        let public: Vec<&str> =
            virtual_ones.map(|it| &it.address).chain(of_members).map(String::as_str).collect();
        let problems = self.status.failover.iter_mut().flat_map(|it| &mut it.problems);
        for sentence in problems.chain(&mut self.status.degraded) {
            *sentence = privacy::hostless(sentence, &public);
        }
        self.events.events = self.events.events.drain(..).map(privacy::nameless).collect();
    }
}

fn render(facts: &Facts<'_>) -> String {
    let status = &facts.status;
    let name = escaped(status.cluster.as_ref().map_or(&status.node, |cluster| &cluster.cluster));
    let style_sha256 = BASE64.encode(&Sha256::digest(STYLE));
    format!(
        "<!DOCTYPE html>\n<html lang=\"en\">\n<head>\n<meta charset=\"utf-8\">\n\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'sha256-{style_sha256}'; \
         base-uri 'none'; form-action 'none'\">\n\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <meta http-equiv=\"refresh\" content=\"10\">\n\
         <title>{name}</title>\n<style>{STYLE}</style>\n</head>\n<body>\n\
         <header><h1>{name}</h1><p class=\"muted small\">reported by {}, {}</p></header>\n{}\
         <div class=\"halves\"><section>\n{}</section><section>\n{}{}</section></div>\n{}{}</body>\n</html>\n",
        escaped(&status.node),
        when(&rfc3339_s(facts.window.now_unix_s)),
        verdict(status),
        picture::picture(status, &facts.groups.groups, &facts.occupancy),
        policy(status),
        past(facts),
        curves::curves(facts.nodes, &facts.window),
        events(&facts.events),
    )
}

fn verdict(status: &Status) -> String {
    let list = |items: &[String]| {
        let items: String = items.iter().map(|it| format!("<li>{}</li>\n", escaped(it))).collect();
        if items.is_empty() { items } else { format!("<ul>\n{items}</ul>\n") }
    };
    let failover = status.failover.as_ref().map(|it| match it.ok {
        true => "<p class=\"yes\"><b>Redundant: survives the loss of any one node</b></p>\n".to_owned(),
        false => format!("<p class=\"no\"><b>No redundancy</b></p>\n{}", list(&it.problems)),
    });
    let troubles = match status.degraded.is_empty() {
        true => format!("<p>{} is healthy.</p>\n", escaped(&status.node)),
        false => {
            format!("<p class=\"no\">{} is degraded:</p>\n{}", escaped(&status.node), list(&status.degraded))
        }
    };
    let is_well = status.degraded.is_empty() && status.failover.as_ref().is_none_or(|it| it.ok);
    let class = if is_well { "well" } else { "unwell" };
    format!("<div class=\"verdict {class}\">\n{}{troubles}</div>\n", failover.unwrap_or_default())
}

fn policy(status: &Status) -> String {
    let revision =
        status.policy_revision.map_or("No active policy".to_owned(), |it| format!("Revision {it}"));
    let trial = status.cluster.as_ref().and_then(|cluster| cluster.policy.pending.as_ref());
    let trial =
        trial.map_or(String::new(), |it| format!(", awaiting confirmation ({:.0} s left)", it.remaining_s));
    format!("<h2>Policy</h2>\n<p>{revision}{trial}</p>\n")
}

fn past(facts: &Facts<'_>) -> String {
    let moved = facts.events.events.iter().rfind(|it| is_move(it));
    let moved = moved.map(|it| {
        format!(
            "<p>Last change of active node: {}<br>{}: {}</p>\n",
            when(&it.time),
            escaped(&it.node),
            told(it)
        )
    });
    let proven = match &facts.proven {
        Some(it) => {
            format!("<p>Last passed drill: {}, {}</p>\n", escaped(&it.name), when(&it.started_at))
        }
        None => format!(
            "<p class=\"muted\">Node {} has no record of a successful failover drill.</p>\n",
            escaped(&facts.status.node)
        ),
    };
    format!("<h2>Failover</h2>\n{}{proven}", moved.unwrap_or_default())
}

fn events(list: &EventList) -> String {
    let missing = list.unanswered_nodes.iter();
    let missing = missing.map(|it| {
        format!(
            "<p class=\"no\">Member {} did not respond, so its events are missing.</p>\n",
            escaped(&it.node)
        )
    });
    let row = |it: &EventShow| {
        format!("<li>{}<b>{}</b><span>{}</span></li>\n", when(&it.time), escaped(&it.node), told(it))
    };
    let rows: String = list.events.iter().rev().take(EVENTS_SHOWN).map(row).collect();
    format!("<h2>Recent events</h2>\n{}<ol class=\"events\">\n{rows}</ol>\n", missing.collect::<String>())
}

/// Formats an event's text, duration and cause as HTML.
fn told(event: &EventShow) -> String {
    let took = event.took_ms.map_or(String::new(), |ms| format!(", {ms}&nbsp;ms"));
    // Only a role change has a machine-readable cause. Other causes are free text.
    let why = event.cause_text();
    let why = why.map(|why| format!(" <span class=\"muted\">({})</span>", escaped(why)));
    format!("{}{took}{}", escaped(&event.text), why.unwrap_or_default())
}

/// Formats an RFC 3339 timestamp as a readable `<time>` element.
fn when(time: &str) -> String {
    let part = |range| time.get(range).map(escaped).unwrap_or_default();
    format!("<time>{} {} UTC</time>", part(0..10), part(11..19))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake;
    use tidegate_api::{GroupAddress, GroupShow, LoadStep};

    #[tokio::test]
    async fn banner_states_redundancy() {
        let (node, _tasks) = fake::node(&fake::folder("page-banner"), 1, 1_000, &[]);
        let mut status = look(&node, LoadSpan::Hour, &[], EventList::default()).await.status;
        for (ok, banner) in [(true, "Redundant: survives the loss of any one node"), (false, "No redundancy")]
        {
            status.failover = Some(tidegate_api::Failover { ok, problems: Vec::new() });
            assert!(verdict(&status).contains(&format!("<b>{banner}</b>")));
        }
    }

    #[test]
    fn failover_cause_is_described() {
        let (what, cause) = ("taken".to_owned(), Some("drained".to_owned()));
        let event = EventShow { kind: EventKind::Group, what, cause, ..EventShow::default() };
        assert!(told(&event).contains("(drained or stopped)"));
    }

    #[tokio::test]
    async fn names_and_troubles_stay_text() {
        // Any unescaped field would allow HTML injection, for example through a node's name.
        let (node, _tasks) = fake::node(&fake::folder("page"), 1, 1_000, &[]);
        let bad = || "<script>\"'&</script>".to_owned();
        let drops = [(bad(), u64::MAX), (String::new(), u64::MAX)].into();
        let step =
            LoadStep { unix_s: unix_ms() / 1_000, ms: 1, bytes: u64::MAX, drops, ..LoadStep::default() };
        let nodes = [NodeLoad { id: 1, name: bad(), steps: vec![step.clone(), step], is_silent: true }];
        let event =
            EventShow { node: bad(), text: bad(), time: bad(), cause: Some(bad()), ..EventShow::default() };
        let events = EventList { events: vec![event], ..EventList::default() };
        let mut facts = look(&node, LoadSpan::Hour, &nodes, events).await;
        assert!(render(&facts).contains("<b>n1</b>"));
        facts.status.node = bad();
        facts.status.degraded = vec![bad()];
        facts.status.failover = Some(tidegate_api::Failover { ok: false, problems: vec![bad()] });
        let addresses = vec![GroupAddress { port: bad(), address: bad() }];
        facts.groups.groups = vec![GroupShow { addresses, holder: Some(bad()), ..GroupShow::default() }];
        let page = render(&facts);
        assert!(
            !page.contains("<script") && page.matches("&lt;script&gt;&quot;&#39;&amp;").count() >= 20,
            "{page}"
        );
    }
}
