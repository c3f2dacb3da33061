//! Parses `[replication]` and the per-rule replication settings. Checks the constraints in
//! `docs/internals/replication.md#inequalities-to-keep` that can be verified from the policy alone.

use crate::fields;
use crate::place::quote;
use crate::reader::{PlacedValue, Section, TableKeys, at, kind};
use crate::report::Reporter;
use crate::suggest::nearest_within;
use tidegate_rules::PolicyFile;
use tidegate_rules::{Action, Ttl};
use tidegate_rules::{DETECTION_MS_MAX, FLUSH_MS, OnTimeout, Protocols, ReplicationSettings, SetupAck};
use toml::de::DeValue;

const REPLICATION: TableKeys = TableKeys {
    known: &[
        "heartbeat_interval_ms",
        "heartbeat_misses",
        "setup_ack",
        "setup_ack_timeout_ms",
        "setup_ack_on_timeout",
        "park_ms",
        "protocols",
        "min_age_s",
    ],
    later: &[],
    node: &[],
};

/// TCP's initial retransmission timeout (RFC 6298 section 2).
const TCP_FIRST_RTO_MS: u32 = 1000;

pub(super) fn replication(root: &Section<'_>, r: &mut Reporter<'_>) -> ReplicationSettings {
    let mut s = ReplicationSettings::default();
    let Some((at, table)) = root.table("replication", r) else { return s };
    let section = Section::open(table, at, "[replication]".into(), REPLICATION, r);
    for (key, range, value) in [
        ("heartbeat_interval_ms", 5..=1000, &mut s.heartbeat_interval_ms),
        ("heartbeat_misses", 2..=100, &mut s.heartbeat_misses),
        ("setup_ack_timeout_ms", FLUSH_MS + 1..=5000, &mut s.setup_ack_timeout_ms),
        ("min_age_s", 0..=3600, &mut s.min_age_s),
    ] {
        if let Some(n) = section.integer(key, range, r) {
            *value = n;
        }
    }
    s.setup_ack = setup_ack(&section, r).unwrap_or_default();
    let choices = [("release", OnTimeout::Release), ("drop", OnTimeout::Drop)];
    s.setup_ack_on_timeout = one_of(&section, "setup_ack_on_timeout", &choices, r).unwrap_or_default();
    s.park_ms = section.integer("park_ms", 0..=1000, r);
    if let Some(value) = section.get("protocols")
        && let Some(protocols) = protocols(value, r)
    {
        s.protocols = protocols;
    }
    inequalities(&section, &s, r);
    s
}

/// Parses `setup_ack` in `[replication]` or in a rule.
fn setup_ack(section: &Section<'_>, r: &mut Reporter<'_>) -> Option<SetupAck> {
    let choices = [("none", SetupAck::None), ("one", SetupAck::One), ("all", SetupAck::All)];
    one_of(section, "setup_ack", &choices, r)
}

fn one_of<T: Copy>(
    section: &Section<'_>,
    key: &str,
    choices: &[(&str, T)],
    r: &mut Reporter<'_>,
) -> Option<T> {
    let (at, text) = section.string(key, r)?;
    if let Some((_, value)) = choices.iter().find(|(name, _)| *name == text) {
        return Some(*value);
    }
    let names: Vec<_> = choices.iter().map(|(name, _)| format!("{name:?}")).collect();
    let help = match nearest_within(text, choices.iter().map(|(name, _)| *name), &mut r.comparisons_left) {
        Some(guess) => format!("did you mean \"{guess}\"?"),
        None => format!("write {}", names.join(" or ")),
    };
    let message = format!("`{key}` in {} is {}, not {}", section.label, quote(text), names.join(" or "));
    r.error(at, message, help);
    None
}

/// Parses `protocols`: a list of protocol names and numbers, or `"any"`.
fn protocols(value: PlacedValue<'_>, r: &mut Reporter<'_>) -> Option<Protocols> {
    let items = match value.get_ref() {
        DeValue::String(text) if text == "any" => return Some(Protocols::ALL),
        DeValue::Array(items) => items,
        _ => {
            let message = format!("`protocols` in [replication] is {}, not a list", kind(value));
            let help = "write protocols = [\"tcp\", \"udp\"], or \"any\"";
            r.error(at(value), message, help.to_string());
            return None;
        }
    };
    if items.is_empty() {
        let message = "`protocols` in [replication] is empty: no session would be replicated";
        r.error(
            at(value),
            message,
            "list at least one protocol; to turn off replication for a rule, set `sync = false` in that \
             rule"
                .to_string(),
        );
        return None;
    }
    let mut found = Protocols::NONE;
    for item in items.iter() {
        let protocol = fields::protocol(item, 0, "`protocols` of [replication]", r)?;
        if !found.add(protocol) {
            let message = format!("protocol {protocol} is listed twice in `protocols` of [replication]");
            r.warn(at(item), message, None);
        }
    }
    Some(found)
}

/// Checks the timing constraints among the replication settings. Round-trip times are unknown here and are
/// assumed to be zero.
fn inequalities(section: &Section<'_>, s: &ReplicationSettings, r: &mut Reporter<'_>) {
    let detection_ms = s.detection_ms();
    if detection_ms > DETECTION_MS_MAX {
        let message = format!(
            "detecting a failed node would take {detection_ms} ms (heartbeat_interval_ms x \
             heartbeat_misses); the maximum is {DETECTION_MS_MAX} ms"
        );
        r.error(
            place(section, HEARTBEAT),
            message,
            "reduce `heartbeat_interval_ms` or `heartbeat_misses`".to_string(),
        );
    }
    match s.park_ms {
        Some(ms @ 1..=FLUSH_MS) => {
            let message = format!(
                "`park_ms = {ms}` is too short. Packets that arrive before their firewall session is \
                 replicated would be dropped"
            );
            let help = "remove `park_ms`, and Tidegate chooses how long these packets may wait. Or set it \
                to 20 or more (0 turns the waiting off)";
            r.error(place(section, &["park_ms"]), message, help.to_string());
        }
        Some(ms @ 1..20) => {
            let message = format!(
                "`park_ms = {ms}` may be too short. Packets that arrive before their firewall session is \
                 replicated may be dropped"
            );
            let help = "remove `park_ms`, and Tidegate chooses how long these packets may wait";
            r.warn(place(section, &["park_ms"]), message, help.to_string());
        }
        _ => {}
    }
}

const HEARTBEAT: &[&str] = &["heartbeat_misses", "heartbeat_interval_ms"];

/// Returns the byte offset of the first of `keys` that is present, or the offset of the section if none is.
fn place(section: &Section<'_>, keys: &[&str]) -> usize {
    keys.iter().find_map(|key| section.get(key)).map_or(section.at, at)
}

/// Checks that a failed node is detected before the shortest idle timeout expires, and that the `setup_ack`
/// timeout settings are in use and suitable. Does nothing if the policy has no `[replication]`.
pub(super) fn check(root: &Section<'_>, file: &PolicyFile, r: &mut Reporter<'_>) {
    let Some(table) = root.get("replication") else { return };
    let written = |key: &str| table.get_ref().as_table().and_then(|t| t.get(key)).map(at);
    let s = &file.replication;
    let detection_ms = s.detection_ms();
    let heartbeat = HEARTBEAT.iter().find_map(|key| written(key)).unwrap_or_else(|| at(table));
    if let Some((seconds, what)) = shortest(file).filter(|(seconds, _)| seconds * 1000 <= detection_ms) {
        let message = format!(
            "detecting a failed node takes {detection_ms} ms, but the shortest idle timeout is only \
             {seconds} s ({what}): sessions would time out before another node could take them over"
        );
        r.error(
            heartbeat,
            message,
            "reduce `heartbeat_interval_ms` or `heartbeat_misses`, so that a failed node is detected \
             before the shortest idle timeout expires"
                .to_string(),
        );
    }
    let holds = |ack: SetupAck| ack != SetupAck::None;
    if holds(s.setup_ack) || file.rules.iter().any(|rule| rule.setup_ack.is_some_and(holds)) {
        held(&written, s, r);
    } else {
        for key in ["setup_ack_timeout_ms", "setup_ack_on_timeout"] {
            if let Some(at) = written(key) {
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
fn held(written: &dyn Fn(&str) -> Option<usize>, s: &ReplicationSettings, r: &mut Reporter<'_>) {
    let (timeout_ms, detection_ms) = (s.setup_ack_timeout_ms, s.detection_ms());
    let place = ["setup_ack_timeout_ms", "setup_ack_on_timeout", "setup_ack"].iter().find_map(|k| written(k));
    let place = place.unwrap_or(0);
    if timeout_ms >= TCP_FIRST_RTO_MS {
        let message = format!(
            "`setup_ack_timeout_ms` is {timeout_ms}, which is too long: a client may retransmit its SYN \
             while Tidegate still holds the first SYN for `setup_ack`"
        );
        r.warn(
            place,
            message,
            format!("use a value below {TCP_FIRST_RTO_MS}, TCP's initial retransmission timeout"),
        );
    }
    if s.setup_ack_on_timeout == OnTimeout::Drop && timeout_ms <= detection_ms {
        let message = format!(
            "`setup_ack_timeout_ms` is {timeout_ms}, but detecting a failed peer takes {detection_ms} ms. \
             If a node fails, new connections that use `setup_ack` may time out and be dropped until the \
             failure is detected"
        );
        let help = format!(
            "set `setup_ack_timeout_ms` above {detection_ms}, or set setup_ack_on_timeout = \"release\" \
             to forward them after the timeout"
        );
        r.warn(place, message, help);
    }
}

/// Returns the shortest idle timeout that may apply to replicated sessions, in seconds, and the name of the
/// setting that defines it. Timeouts of applications and `[[session_ttl.port]]` entries count even if their
/// protocol is not replicated. The ICMP timeouts in `[timeouts]` are ignored: if a query's session expires
/// early, the next query creates a new one.
fn shortest(file: &PolicyFile) -> Option<(u32, String)> {
    let seconds = |ttl: Option<Ttl>| match ttl {
        Some(Ttl::Seconds(s)) => Some(s),
        _ => None,
    };
    let t = &file.timeouts;
    let protocols = &file.replication.protocols;
    let by_protocol = [
        (protocols.holds(6), t.tcp_s, "timeouts.tcp"),
        (protocols.holds(6), file.tcp.initial_timeout_s, "tcp.initial_timeout"),
        (protocols.holds(17), t.udp_s, "timeouts.udp"),
        (protocols.holds(132), t.sctp_s, "timeouts.sctp"),
        (true, t.other_s, "timeouts.other"),
    ];
    let by_protocol =
        by_protocol.into_iter().filter(|(on, ..)| *on).map(|(_, s, what)| (s, what.to_string()));
    let ports = file.session_ttl.ports.iter();
    let ports = ports.filter_map(|p| Some((seconds(Some(p.timeout))?, format!("session_ttl.port {}", p.id))));
    let applications = file.applications.iter();
    let applications = applications
        .filter_map(|a| Some((seconds(a.inactivity_timeout)?, format!("application `{}`", a.name))));
    let rules = file.rules.iter().filter(|rule| rule.sync != Some(false));
    let rules = rules.filter_map(|r| Some((seconds(r.session_ttl)?, format!("rule `{}`", r.name))));
    by_protocol.chain(ports).chain(applications).chain(rules).min_by_key(|(s, _)| *s)
}

/// Parses the `sync` and `setup_ack` keys of a rule.
pub(super) fn of_rule(
    section: &Section<'_>,
    action: Option<Action>,
    r: &mut Reporter<'_>,
) -> (Option<bool>, Option<SetupAck>) {
    let sync = section.boolean("sync", r);
    let ack = setup_ack(section, r);
    for key in ["sync", "setup_ack"] {
        if let (Some(Action::Deny | Action::Reject), Some(value)) = (action, section.get(key)) {
            let message = format!("`{key}` in {} is only valid with action = \"permit\"", section.label);
            r.error(
                at(value),
                message,
                "remove the key: a rule that denies or rejects traffic creates no sessions".to_string(),
            );
        }
    }
    if let (Some(false), Some(SetupAck::One | SetupAck::All), Some(value)) =
        (sync, ack, section.get("setup_ack"))
    {
        let message =
            format!("`setup_ack` in {} requires replication, but the rule has sync = false", section.label);
        r.error(at(value), message, "set sync = true, or setup_ack = \"none\"".to_string());
    }
    (sync, ack)
}
