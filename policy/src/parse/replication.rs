//! Parses `[replication]` and the per-rule replication settings. Checks the constraints in
//! `docs/internals/replication.md#inequalities-to-keep` that can be verified from the policy alone.

use crate::fields;
use crate::location::quote_for_message;
use crate::parse::keys::REPLICATION_KEYS;
use crate::reader::{SpannedValue, TomlSection, describe_type, start_offset};
use crate::report::DiagnosticCollector;
use crate::suggest::closest_name_with_budget;
use tidegate_rules::PolicyFile;
use tidegate_rules::{Action, ConfiguredIdleTimeout};
use tidegate_rules::{
    FAILURE_DETECTION_MS_MAX, ProtocolSet, ReplicationSettings, SetupAck, SetupAckTimeoutAction,
    URGENT_BATCH_DELAY_MS,
};
use toml::de::DeValue;

/// TCP's initial retransmission timeout (RFC 6298 section 2).
const TCP_INITIAL_RTO_MS: u32 = 1000;

pub(crate) fn parse_replication(
    root: &TomlSection<'_>,
    r: &mut DiagnosticCollector<'_>,
) -> ReplicationSettings {
    let mut settings = ReplicationSettings::default();
    let Some((at, table)) = root.subtable_with_offset("replication", r) else { return settings };
    let section = TomlSection::open(table, at, "[replication]".into(), REPLICATION_KEYS, r);
    for (key, value) in [
        ("heartbeat_interval_ms", &mut settings.heartbeat_interval_ms),
        ("heartbeat_misses", &mut settings.heartbeat_misses),
        ("setup_ack_timeout_ms", &mut settings.setup_ack_timeout_ms),
        ("min_age_s", &mut settings.min_age_s),
    ] {
        if let Some(n) = section.integer(key, r) {
            *value = n;
        }
    }
    settings.setup_ack = parse_setup_ack(&section, r).unwrap_or_default();
    let choices = [("release", SetupAckTimeoutAction::Release), ("drop", SetupAckTimeoutAction::Drop)];
    settings.setup_ack_on_timeout =
        parse_choice(&section, "setup_ack_on_timeout", &choices, r).unwrap_or_default();
    settings.park_ms = section.integer("park_ms", r);
    if let Some(value) = section.get("protocols")
        && let Some(protocols) = parse_protocols(value, r)
    {
        settings.replicated_protocols = protocols;
    }
    check_timing_constraints(&section, &settings, r);
    settings
}

/// Parses `setup_ack` in `[replication]` or in a rule. The setting holds a session's first packet until the
/// session's replication has been acknowledged.
fn parse_setup_ack(section: &TomlSection<'_>, r: &mut DiagnosticCollector<'_>) -> Option<SetupAck> {
    let choices = [("none", SetupAck::None), ("one", SetupAck::One), ("all", SetupAck::All)];
    parse_choice(section, "setup_ack", &choices, r)
}

fn parse_choice<T: Copy>(
    section: &TomlSection<'_>,
    key: &str,
    choices: &[(&str, T)],
    r: &mut DiagnosticCollector<'_>,
) -> Option<T> {
    let (at, text) = section.string_with_offset(key, r)?;
    if let Some((_, value)) = choices.iter().find(|(name, _)| *name == text) {
        return Some(*value);
    }
    let names: Vec<_> = choices.iter().map(|(name, _)| format!("{name:?}")).collect();
    let help = match closest_name_with_budget(
        text,
        choices.iter().map(|(name, _)| *name),
        &mut r.suggestion_comparisons_left,
    ) {
        Some(guess) => format!("did you mean \"{guess}\"?"),
        None => format!("write {}", names.join(" or ")),
    };
    let message = format!(
        "`{key}` in {} is {}, not {}",
        section.diagnostic_label,
        quote_for_message(text),
        names.join(" or ")
    );
    r.error(at, message, help);
    None
}

/// Parses `protocols`: a list of protocol names and numbers, or `"any"`.
fn parse_protocols(value: SpannedValue<'_>, r: &mut DiagnosticCollector<'_>) -> Option<ProtocolSet> {
    let items = match value.get_ref() {
        DeValue::String(text) if text == "any" => return Some(ProtocolSet::ALL),
        DeValue::Array(items) => items,
        _ => {
            let message = format!("`protocols` in [replication] is {}, not a list", describe_type(value));
            let help = "write protocols = [\"tcp\", \"udp\"], or \"any\"";
            r.error(start_offset(value), message, help.to_string());
            return None;
        }
    };
    if items.is_empty() {
        let message = "`protocols` in [replication] is empty: no session would be replicated";
        r.error(
            start_offset(value),
            message,
            "list at least one protocol; to turn off replication for a rule, set `sync = false` in that \
             rule"
                .to_string(),
        );
        return None;
    }
    let mut found = ProtocolSet::NONE;
    for item in items.iter() {
        let protocol = fields::parse_protocol(item, 0, "`protocols` of [replication]", r)?;
        if !found.insert(protocol) {
            let message = format!("protocol {protocol} is listed twice in `protocols` of [replication]");
            r.warn(start_offset(item), message, None);
        }
    }
    Some(found)
}

/// Checks the timing constraints among the replication settings. Round-trip times are unknown here and are
/// assumed to be zero.
fn check_timing_constraints(
    section: &TomlSection<'_>,
    settings: &ReplicationSettings,
    r: &mut DiagnosticCollector<'_>,
) {
    let detection_ms = settings.failure_detection_ms();
    if detection_ms > FAILURE_DETECTION_MS_MAX {
        let message = format!(
            "detecting a failed node would take {detection_ms} ms (heartbeat_interval_ms x \
             heartbeat_misses); the maximum is {FAILURE_DETECTION_MS_MAX} ms"
        );
        r.error(
            first_key_offset(section, HEARTBEAT_KEYS),
            message,
            "reduce `heartbeat_interval_ms` or `heartbeat_misses`".to_string(),
        );
    }
    match settings.park_ms {
        Some(ms @ 1..=URGENT_BATCH_DELAY_MS) => {
            let message = format!(
                "`park_ms = {ms}` is too short. Packets that arrive before their firewall session is \
                 replicated would be dropped"
            );
            let help = "remove `park_ms`, and Tidegate chooses how long these packets may wait. Or set it \
                to 20 or more (0 turns the waiting off)";
            r.error(first_key_offset(section, &["park_ms"]), message, help.to_string());
        }
        Some(ms @ 1..20) => {
            let message = format!(
                "`park_ms = {ms}` may be too short. Packets that arrive before their firewall session is \
                 replicated may be dropped"
            );
            let help = "remove `park_ms`, and Tidegate chooses how long these packets may wait";
            r.warn(first_key_offset(section, &["park_ms"]), message, help.to_string());
        }
        _ => {}
    }
}

const HEARTBEAT_KEYS: &[&str] = &["heartbeat_misses", "heartbeat_interval_ms"];

/// Returns the byte offset of the first of `keys` that is present, or the offset of the section if none is.
fn first_key_offset(section: &TomlSection<'_>, keys: &[&str]) -> usize {
    keys.iter().find_map(|key| section.get(key)).map_or(section.header_offset, start_offset)
}

/// Checks that a failed node is detected before the shortest idle timeout expires, and that the `setup_ack`
/// timeout settings are in use and suitable. Does nothing if the policy has no `[replication]`.
pub(crate) fn check_replication(root: &TomlSection<'_>, file: &PolicyFile, r: &mut DiagnosticCollector<'_>) {
    let Some(table) = root.get("replication") else { return };
    let key_offset = |key: &str| table.get_ref().as_table().and_then(|t| t.get(key)).map(start_offset);
    let settings = &file.replication;
    let detection_ms = settings.failure_detection_ms();
    let heartbeat_offset =
        HEARTBEAT_KEYS.iter().find_map(|key| key_offset(key)).unwrap_or_else(|| start_offset(table));
    if let Some((seconds, setting_name)) =
        shortest_idle_timeout(file).filter(|(seconds, _)| seconds * 1000 <= detection_ms)
    {
        let message = format!(
            "detecting a failed node takes {detection_ms} ms, but the shortest idle timeout is only \
             {seconds} s ({setting_name}): sessions would time out before another node could take them over"
        );
        r.error(
            heartbeat_offset,
            message,
            "reduce `heartbeat_interval_ms` or `heartbeat_misses`, so that a failed node is detected \
             before the shortest idle timeout expires"
                .to_string(),
        );
    }
    let holds_first_packet = |ack: SetupAck| ack != SetupAck::None;
    if holds_first_packet(settings.setup_ack)
        || file.rules.iter().any(|rule| rule.setup_ack.is_some_and(holds_first_packet))
    {
        check_setup_ack_timeout(&key_offset, settings, r);
    } else {
        for key in ["setup_ack_timeout_ms", "setup_ack_on_timeout"] {
            if let Some(at) = key_offset(key) {
                let message = format!("`{key}` has no effect: `setup_ack` is not enabled for any traffic");
                r.warn(
                    at,
                    message,
                    "set setup_ack = \"one\" or \"all\", in [replication] or in a rule".to_string(),
                );
            }
        }
    }
}

/// Checks how long `setup_ack` may hold a first packet, against TCP's retransmission timeout and the failure
/// detection time.
fn check_setup_ack_timeout(
    key_offset: &dyn Fn(&str) -> Option<usize>,
    settings: &ReplicationSettings,
    r: &mut DiagnosticCollector<'_>,
) {
    let (timeout_ms, detection_ms) = (settings.setup_ack_timeout_ms, settings.failure_detection_ms());
    let offset =
        ["setup_ack_timeout_ms", "setup_ack_on_timeout", "setup_ack"].iter().find_map(|k| key_offset(k));
    let offset = offset.unwrap_or(0);
    if timeout_ms >= TCP_INITIAL_RTO_MS {
        let message = format!(
            "`setup_ack_timeout_ms` is {timeout_ms}, which is too long: a client may retransmit its SYN \
             while Tidegate still holds the first SYN for `setup_ack`"
        );
        r.warn(
            offset,
            message,
            format!("use a value below {TCP_INITIAL_RTO_MS}, TCP's initial retransmission timeout"),
        );
    }
    if settings.setup_ack_on_timeout == SetupAckTimeoutAction::Drop && timeout_ms <= detection_ms {
        let message = format!(
            "`setup_ack_timeout_ms` is {timeout_ms}, but detecting a failed peer takes {detection_ms} ms. \
             If a node fails, new connections that use `setup_ack` may time out and be dropped until the \
             failure is detected"
        );
        let help = format!(
            "set `setup_ack_timeout_ms` above {detection_ms}, or set setup_ack_on_timeout = \"release\" \
             to forward them after the timeout"
        );
        r.warn(offset, message, help);
    }
}

/// Returns the shortest idle timeout that may apply to replicated sessions, in seconds, and the name of the
/// setting that defines it. Timeouts of applications and `[[session_ttl.port]]` entries count even if their
/// protocol is not replicated. The ICMP timeouts in `[timeouts]` are ignored: if a query's session expires
/// early, the next query creates a new one.
fn shortest_idle_timeout(file: &PolicyFile) -> Option<(u32, String)> {
    let seconds = |ttl: Option<ConfiguredIdleTimeout>| match ttl {
        Some(ConfiguredIdleTimeout::Seconds(s)) => Some(s),
        _ => None,
    };
    let timeouts = &file.timeouts;
    let protocols = &file.replication.replicated_protocols;
    let by_protocol = [
        (protocols.contains(6), timeouts.tcp_s, "timeouts.tcp"),
        (protocols.contains(6), file.tcp.initial_timeout_s, "tcp.initial_timeout"),
        (protocols.contains(17), timeouts.udp_s, "timeouts.udp"),
        (protocols.contains(132), timeouts.sctp_s, "timeouts.sctp"),
        (true, timeouts.other_s, "timeouts.other"),
    ];
    let by_protocol = by_protocol
        .into_iter()
        .filter(|(is_replicated, ..)| *is_replicated)
        .map(|(_, s, setting_name)| (s, setting_name.to_string()));
    let ports = file.session_ttl.port_entries.iter();
    let ports = ports.filter_map(|p| Some((seconds(Some(p.timeout))?, format!("session_ttl.port {}", p.id))));
    let applications = file.applications.iter();
    let applications = applications
        .filter_map(|a| Some((seconds(a.inactivity_timeout)?, format!("application `{}`", a.name))));
    let rules = file.rules.iter().filter(|rule| rule.replicate_sessions != Some(false));
    let rules = rules.filter_map(|r| Some((seconds(r.session_ttl)?, format!("rule `{}`", r.name))));
    by_protocol.chain(ports).chain(applications).chain(rules).min_by_key(|(s, _)| *s)
}

/// Parses the `sync` and `setup_ack` keys of a rule.
pub(crate) fn parse_rule_replication(
    section: &TomlSection<'_>,
    action: Option<Action>,
    r: &mut DiagnosticCollector<'_>,
) -> (Option<bool>, Option<SetupAck>) {
    let sync = section.boolean("sync", r);
    let ack = parse_setup_ack(section, r);
    for key in ["sync", "setup_ack"] {
        if let (Some(Action::Deny | Action::Reject), Some(value)) = (action, section.get(key)) {
            let message =
                format!("`{key}` in {} is only valid with action = \"permit\"", section.diagnostic_label);
            r.error(
                start_offset(value),
                message,
                "remove the key: a rule that denies or rejects traffic creates no sessions".to_string(),
            );
        }
    }
    if let (Some(false), Some(SetupAck::One | SetupAck::All), Some(value)) =
        (sync, ack, section.get("setup_ack"))
    {
        let message = format!(
            "`setup_ack` in {} requires replication, but the rule has sync = false",
            section.diagnostic_label
        );
        r.error(start_offset(value), message, "set sync = true, or setup_ack = \"none\"".to_string());
    }
    (sync, ack)
}
