//! Reads DoS policies, and determines the thresholds that apply to the flows from each zone.

use super::super::draft::DraftLimit;
use super::addresses::AddressFamily;
use super::output::ImportOutput;
use super::policy::ResolvedPolicy;
use super::tables::{ConfigEntry, Vdom};
use super::zones::{ANY_ZONE, ZoneTable};
use super::{UnsupportedConstruct, system_keys};
use std::collections::BTreeMap;

/// Maximum session count in a limit.
pub(super) const MAX_SESSION_COUNT: u32 = 50_000_000;
/// Maximum value of `new_per_source`, in sessions per second.
const MAX_SESSION_RATE: u32 = 100_000;

/// The values of a limit. `None` means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Thresholds {
    pub(super) sessions_per_source: Option<u32>,
    pub(super) sessions_per_destination: Option<u32>,
    pub(super) new_per_source_per_s: Option<u32>,
    pub(super) syn_flood: Option<u32>,
}

/// A limit, before it is written to the policy.
#[derive(Clone, Debug)]
pub(super) struct SourceLimit {
    pub(super) name: String,
    pub(super) line: u32,
    pub(super) thresholds: Thresholds,
}

impl Thresholds {
    /// Returns the stricter value of each threshold.
    pub(super) fn stricter(self, other: Thresholds) -> Thresholds {
        Thresholds {
            sessions_per_source: lower(self.sessions_per_source, other.sessions_per_source),
            sessions_per_destination: lower(self.sessions_per_destination, other.sessions_per_destination),
            new_per_source_per_s: lower(self.new_per_source_per_s, other.new_per_source_per_s),
            syn_flood: lower(self.syn_flood, other.syn_flood),
        }
    }

    pub(super) fn to_draft(self, name: String) -> DraftLimit {
        DraftLimit {
            name,
            sessions_per_source: self.sessions_per_source,
            sessions_per_destination: self.sessions_per_destination,
            new_per_source: self.new_per_source_per_s.map(|rate| format!("{rate}/s")),
            syn_flood: self.syn_flood,
            ..DraftLimit::default()
        }
    }
}

fn lower(a: Option<u32>, b: Option<u32>) -> Option<u32> {
    a.into_iter().chain(b).min()
}

/// Returns the limit of each zone that has one, keyed by zone name. Reports what is not converted exactly.
pub(super) fn read_zone_limits(
    vdom: Vdom<'_>,
    zones: &ZoneTable<'_>,
    policies: &[ResolvedPolicy<'_>],
    out: &mut ImportOutput<'_>,
) -> BTreeMap<String, SourceLimit> {
    let by_family: [(AddressFamily, BTreeMap<String, SourceLimit>); 2] =
        [(AddressFamily::V4, ""), (AddressFamily::V6, "6")]
            .map(|(family, suffix)| (family, read_table(vdom, suffix, zones, out)));
    let mut merged: BTreeMap<String, SourceLimit> = BTreeMap::new();
    for (zone, limit) in by_family.iter().flat_map(|(_, limits)| limits) {
        let both: &mut SourceLimit = merged.entry(zone.clone()).or_insert_with(|| limit.clone());
        both.thresholds = both.thresholds.stricter(limit.thresholds);
    }
    for (family, limits) in &by_family {
        if !policies
            .iter()
            .any(|policy| policy.is_enabled && policy.is_permit() && policy.has_source_in(*family))
        {
            continue;
        }
        for (zone, both) in &merged {
            if limits.get(zone).is_none_or(|limit| limit.thresholds != both.thresholds) {
                let reason: String = format!(
                    "the DoS thresholds of zone {zone} now also apply to {}, because a limit covers both \
                     address families",
                    family.name()
                );
                out.report_missing_feature(&UnsupportedConstruct::new(both.line, reason));
            }
        }
    }
    merged
}

/// Returns the zone limits of the DoS policy table whose name ends with `suffix`. FortiOS applies only the
/// first matching entry, so a zone gets a limit only if its first entry matches all of its traffic.
fn read_table(
    vdom: Vdom<'_>,
    suffix: &str,
    zones: &ZoneTable<'_>,
    out: &mut ImportOutput<'_>,
) -> BTreeMap<String, SourceLimit> {
    let mut limits: BTreeMap<String, SourceLimit> = BTreeMap::new();
    // For each zone that has an entry: true if its first entry matches all of its traffic.
    let mut is_covered_by_zone: BTreeMap<&str, bool> = BTreeMap::new();
    for entry in vdom.enabled_entries(&format!("firewall DoS-policy{suffix}")) {
        let listed_zones: Vec<(&str, bool)> = match entry.value("interface") {
            Some(ANY_ZONE) => zones.iter().map(|zone| (zone.name.as_str(), true)).collect(),
            _ => entry
                .values("interface")
                .iter()
                .filter_map(|name| zones.find_by_zone_or_interface(name))
                .map(|(zone, is_entire_zone)| (zone.name.as_str(), is_entire_zone))
                .collect(),
        };
        let matches_all: bool = matches_all_traffic(entry);
        let mut is_missing: bool = listed_zones.is_empty();
        let mut thresholds: Option<Thresholds> = None;
        for (zone, is_entire_zone) in listed_zones {
            if let Some(is_covered) = is_covered_by_zone.get(zone) {
                is_missing |= !is_covered;
                continue;
            }
            is_covered_by_zone.insert(zone, matches_all && is_entire_zone);
            if !matches_all || !is_entire_zone {
                is_missing = true;
                continue;
            }
            let thresholds: Thresholds = *thresholds.get_or_insert_with(|| read_anomalies(entry, out));
            if thresholds != Thresholds::default() {
                let name: String = format!("dos{suffix}-{}", entry.name);
                limits.insert(zone.to_owned(), SourceLimit { name, line: entry.line, thresholds });
            }
        }
        if is_missing && blocking_anomalies(entry).next().is_some() {
            let reason: String = format!(
                "entry {} of `config firewall DoS-policy{suffix}` is not imported where it applies to only \
                 some traffic of a zone. Add a [[limit]] to the rules for that traffic",
                entry.name
            );
            out.report_missing_feature(&UnsupportedConstruct::new(entry.line, reason));
        }
    }
    limits
}

fn matches_all_traffic(entry: &ConfigEntry) -> bool {
    let contains = |key: &str, all: &str| entry.values(key).iter().any(|name| name == all);
    contains("srcaddr", "all")
        && contains("dstaddr", "all")
        && contains("service", "ALL")
        && system_keys::DOS_POLICY_SCHEMA.find_unsupported(entry, "a DoS policy").into_all().next().is_none()
}

/// Returns the anomalies that may drop traffic. The default action, `pass`, only logs.
fn blocking_anomalies(entry: &ConfigEntry) -> impl Iterator<Item = &ConfigEntry> {
    entry.entries("anomaly").filter(|anomaly| {
        anomaly.is_enabled("status") && anomaly.value("action").is_some_and(|action| action != "pass")
    })
}

/// Converts the anomalies of a DoS policy, and reports those that are approximate or have no equivalent.
fn read_anomalies(entry: &ConfigEntry, out: &mut ImportOutput<'_>) -> Thresholds {
    let mut remaining: BTreeMap<&str, &ConfigEntry> = BTreeMap::new();
    for anomaly in blocking_anomalies(entry) {
        remaining.insert(&anomaly.name, anomaly);
        for cause in system_keys::DOS_ANOMALY_SCHEMA.find_unsupported(anomaly, "a DoS anomaly").into_all() {
            out.report_missing_feature(&cause);
        }
    }
    let mut take = |name: &str, max: u32| -> Option<u32> {
        let threshold: u32 = remaining.get(name)?.value("threshold")?.parse().ok()?;
        if !(1..=max).contains(&threshold) {
            return None;
        }
        remaining.remove(name);
        Some(threshold)
    };
    let sessions_per_source: Option<u32> = take("ip_src_session", MAX_SESSION_COUNT);
    let sessions_per_destination: Option<u32> = take("ip_dst_session", MAX_SESSION_COUNT);
    let syn_flood: Option<u32> = take("tcp_syn_flood", MAX_SESSION_COUNT);
    // A limit counts all protocols together. A threshold for UDP alone, which may be very low, must not
    // restrict TCP.
    let mut take_sum = |tcp: &str, udp: &str, max: u32| -> Option<u32> {
        let tcp_threshold: u32 = take(tcp, max)?;
        Some((tcp_threshold + take(udp, max).unwrap_or(0)).min(max))
    };
    let per_protocol: Thresholds = Thresholds {
        sessions_per_source: take_sum("tcp_src_session", "udp_src_session", MAX_SESSION_COUNT),
        sessions_per_destination: take_sum("tcp_dst_session", "udp_dst_session", MAX_SESSION_COUNT),
        new_per_source_per_s: take_sum("tcp_port_scan", "udp_scan", MAX_SESSION_RATE),
        syn_flood: None,
    };
    let mut report =
        |reason: &str| out.report_missing_feature(&UnsupportedConstruct::new(entry.line, reason));
    if per_protocol != Thresholds::default() {
        report(
            "the limit for a DoS policy is approximate: FortiOS counts TCP and UDP separately, whereas the \
             limit applies the sum of both thresholds to all protocols together",
        );
    }
    if syn_flood.is_some() {
        report(
            "`syn_flood` is approximate: `tcp_syn_flood` counts SYNs per second, whereas Tidegate counts \
             unfinished handshakes and then challenges new clients",
        );
    }
    if !remaining.is_empty() {
        let names: Vec<&str> = remaining.into_keys().collect();
        report(&format!("these DoS anomalies are not imported: {}", names.join(", ")));
    }
    per_protocol.stricter(Thresholds {
        sessions_per_source,
        sessions_per_destination,
        new_per_source_per_s: None,
        syn_flood,
    })
}
