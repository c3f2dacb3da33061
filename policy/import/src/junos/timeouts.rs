//! Imports the idle timeouts that apply to all policies, and the `tcp-rst` option of zones.

use super::super::draft::{DraftPolicy, DraftPortTtl, DraftProtocolTimeouts, DraftTimeout};
use super::policies::RuleWriter;
use super::predefined::PREDEFINED_APPLICATIONS;
use super::terms;
use super::tree::{ConfigTree, StatementId};
use std::collections::BTreeMap;
use tidegate_rules::addr::proto;

/// The Junos default for protocols such as ESP, GRE and SCTP. Those for TCP, UDP and ICMP equal Tidegate's.
const OTHER_PROTOCOLS_TIMEOUT_S: u32 = 1800;

/// Writes the protocol defaults, and a port timeout for each TCP and UDP port range of a predefined application
/// with a changed timeout. Junos applies such a timeout even in a policy for `application any`.
pub(super) fn write_timeouts(tree: &ConfigTree<'_>, root: StatementId, draft: &mut DraftPolicy) {
    let other_s = Some(OTHER_PROTOCOLS_TIMEOUT_S);
    draft.timeouts = Some(DraftProtocolTimeouts { udp_s: None, sctp_s: other_s, other_s });
    // If applications share a port range, the longest timeout wins.
    let mut timeouts: BTreeMap<(u8, (u16, u16)), DraftTimeout> = BTreeMap::new();
    for id in tree.active_children_at(root, &["applications", "application"]) {
        let predefined = PREDEFINED_APPLICATIONS.iter().find(|(name, _)| *name == tree.word(id));
        let Some((_, term_list)) = predefined else { continue };
        // The ports of term `t1` are known only if the application has no other term.
        let only_term = tree.find_active_path(id, &["term", "t1"]).filter(|_| !term_list.contains(' '));
        let timeout_of = |id: StatementId| terms::parse_term(tree, id).timeout;
        let Some(timeout) = only_term.and_then(timeout_of).or_else(|| timeout_of(id)) else { continue };
        for (protocol, ports) in term_list.split_whitespace().filter_map(|term| term.split_once('/')) {
            if let Ok(protocol @ (proto::TCP | proto::UDP)) = protocol.parse()
                && let Some(ports) = terms::parse_port_range(ports)
            {
                let longest: &mut DraftTimeout = timeouts.entry((protocol, ports)).or_insert(timeout);
                longest.0 = longest.0.max(timeout.0);
            }
        }
    }
    for (id, ((protocol, ports), timeout)) in (1..).zip(timeouts) {
        let entry = DraftPortTtl::new(id, protocol, ports, timeout);
        draft.session_ttl.get_or_insert_default().port_timeouts.push(entry);
    }
}

/// Sets `tcp_rst` in the rules that permit traffic from a zone with `tcp-rst` (J7).
pub(super) fn write_tcp_rst(writer: &mut RuleWriter<'_, '_, '_>, root: StatementId) {
    let tree = writer.tree;
    for zone in tree.active_children_at(root, &["security", "zones", "security-zone"]) {
        let Some(statement) = tree.find_active_path(zone, &["tcp-rst"]) else { continue };
        if writer.draft_policy.tcp.as_ref().is_some_and(|tcp| tcp.syn_check == Some(false)) {
            let message =
                "`tcp-rst` is left out, because `no-syn-check` lets a connection outlive its session";
            writer.report.notes_with_line_numbers.push((tree.line(statement), message.to_owned()));
            continue;
        }
        let name: String = writer.get_or_create_zone(tree.word(zone));
        for rule in &mut writer.draft_policy.rule {
            rule.tcp_rst |= rule.action == "permit" && (rule.from_zone == name || rule.from_zone == "any");
        }
        let message = "`tcp-rst` is imported as `tcp_rst` in the rules that permit traffic from this zone. \
            These rules send resets to both endpoints, also when a session times out or is cleared";
        writer.report.notes_with_line_numbers.push((tree.line(statement), message.to_owned()));
    }
}
