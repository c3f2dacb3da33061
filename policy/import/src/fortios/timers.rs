//! Imports the session timers and `reset-sessionless-tcp` from `config system global`.

use super::super::draft::{DraftPolicy, DraftPortTtl, DraftProtocolTimeouts, DraftTimeWait, DraftTimeout};
use super::super::parse_number;
use super::super::report::{ImportReport, TrafficEffect};
use super::tables::{ConfigEntry, Vdom};
use std::ops::RangeInclusive;
use tidegate_rules::addr::proto;
use tidegate_rules::{ConfiguredIdleTimeout, Timeouts};

pub(super) const UDP_IDLE_TIMER_RANGE_S: RangeInclusive<u32> = 1..=86_400;
const DEFAULT_UDP_IDLE_TIMER_S: u32 = 180;
const DEFAULT_HALF_OPEN_TIMER_S: u32 = 10;
const DEFAULT_HALF_CLOSE_TIMER_S: u32 = 120;
const DNS_PORT: u16 = 53;

/// Adds the settings to a draft that already has its rules and port timeouts. Returns the imported lines.
pub(super) fn write_global_timers(
    vdom: Vdom<'_>,
    draft: &mut DraftPolicy,
    report: &mut ImportReport,
) -> Vec<u32> {
    let no_settings = ConfigEntry::default();
    let global = vdom.table("system global").map_or(&no_settings, |table| &table.top_level_settings);
    let mut imported_lines: Vec<u32> = Vec::new();
    // A timer at its default counts as unset, so that `show` and `show full-configuration` give the same policy.
    let mut changed_timer = |key: &str, default_s: u32, range: RangeInclusive<u32>| {
        let line: u32 = global.line_of(key);
        match parse_number(global.value(key)?, range) {
            Ok(seconds) if seconds == default_s => None,
            Ok(seconds) => {
                imported_lines.push(line);
                Some(seconds)
            }
            Err(error) => {
                let message = format!("`set {key}` in `config system global` is ignored: {error}");
                // As for all global settings, only a file with policies gets a finding.
                if vdom.has_rules() {
                    report.add_finding(line, &message, TrafficEffect::NotImported, None);
                }
                report.not_imported_lines_with_reasons.push((line, message));
                None
            }
        }
    };
    if let Some(seconds) = changed_timer("tcp-halfopen-timer", DEFAULT_HALF_OPEN_TIMER_S, 4..=300) {
        draft.tcp.get_or_insert_default().initial_timeout_s = Some(seconds);
    }
    if let Some(seconds) = changed_timer("tcp-halfclose-timer", DEFAULT_HALF_CLOSE_TIMER_S, 2..=600) {
        let tcp = draft.tcp.get_or_insert_default();
        tcp.time_wait = Some(DraftTimeWait::Seconds(seconds));
        tcp.half_close_time_wait = Some(true);
    }
    let udp_s: u32 = changed_timer("udp-idle-timer", DEFAULT_UDP_IDLE_TIMER_S, UDP_IDLE_TIMER_RANGE_S)
        .unwrap_or(DEFAULT_UDP_IDLE_TIMER_S);
    draft.timeouts = Some(DraftProtocolTimeouts { udp_s: Some(udp_s), sctp_s: None, other_s: None });
    keep_dns_displaceable(udp_s, &mut draft.session_ttl.get_or_insert_default().port_timeouts, report);
    if vdom.has_rules() && global.is_enabled("reset-sessionless-tcp") {
        draft.rule.iter_mut().for_each(|rule| rule.tcp_rst = rule.action == "permit");
        imported_lines.push(global.line_of("reset-sessionless-tcp"));
    }
    imported_lines
}

/// Keeps DNS at Tidegate's default timeout, unless a port entry covers it. A UDP session with a longer timeout is
/// never displaced, so finished DNS queries could exhaust the NAT ports.
fn keep_dns_displaceable(udp_s: u32, entries: &mut Vec<DraftPortTtl>, report: &mut ImportReport) {
    let dns_s: u32 = Timeouts::default().udp_s;
    let covers_dns = |entry: &DraftPortTtl| {
        [0, proto::UDP.into()].contains(&entry.protocol.unwrap_or(0))
            && (entry.start_port.unwrap_or(0)..=entry.end_port.unwrap_or(u32::MAX))
                .contains(&u32::from(DNS_PORT))
    };
    if udp_s <= dns_s || entries.iter().any(covers_dns) {
        return;
    }
    let Some(id) = (1..=65_535).find(|id| entries.iter().all(|entry| entry.id != *id)) else { return };
    let timeout = DraftTimeout(ConfiguredIdleTimeout::Seconds(dns_s));
    entries.push(DraftPortTtl::new(id, proto::UDP, (DNS_PORT, DNS_PORT), timeout));
    report.remarks.push(format!(
        "UDP port {DNS_PORT} has an idle timeout of {dns_s} s instead of {udp_s} s, so that new flows can \
         displace finished DNS queries. Do the same for other ports with many single queries, such as SNMP"
    ));
}
