//! Writes the `[[limit]]` tables: zone limits for DoS policies, and rule limits for per-IP shapers.

use super::super::draft::NameAllocator;
use super::super::parse_number;
use super::super::report::TrafficEffect;
use super::dos_policies::{MAX_SESSION_COUNT, SourceLimit, Thresholds};
use super::output::ImportOutput;
use super::policy::ResolvedPolicy;
use super::tables::{ConfigEntry, Vdom};
use super::zones::ANY_ZONE;
use super::{UnsupportedConstruct, system_keys};
use std::collections::BTreeMap;
use tidegate_rules::NAMED_LIMITS_MAX;

/// Writes each limit on first use.
#[derive(Debug)]
pub(super) struct LimitWriter<'t> {
    vdom: Vdom<'t>,
    limits_by_zone: BTreeMap<String, SourceLimit>,
    name_allocator: NameAllocator,
    /// The limits that have been written, each with its name in the policy file.
    written_limits: Vec<(SourceLimit, String)>,
}

impl<'t> LimitWriter<'t> {
    /// Writes the zone limits, and sets `limit` in the zones, which must already be in the draft.
    pub(super) fn new(
        vdom: Vdom<'t>,
        limits_by_zone: BTreeMap<String, SourceLimit>,
        out: &mut ImportOutput<'_>,
    ) -> Self {
        let mut writer: LimitWriter<'t> = LimitWriter {
            vdom,
            limits_by_zone: BTreeMap::new(),
            name_allocator: NameAllocator::default(),
            written_limits: Vec::new(),
        };
        for (zone_name, limit) in limits_by_zone {
            let Some(name) = writer.get_or_write(&limit, out) else { continue };
            if let Some(zone) = out.draft.zones.iter_mut().find(|zone| zone.name == zone_name) {
                zone.limit = Some(name);
            }
            writer.limits_by_zone.insert(zone_name, limit);
        }
        writer
    }

    /// Returns the `limit` of the policy's rules from one zone. Reports the parts of the policy's per-IP
    /// shaper that are not imported.
    pub(super) fn limit_for_rule(
        &mut self,
        policy: &ResolvedPolicy<'_>,
        from_zone: &str,
        out: &mut ImportOutput<'_>,
    ) -> Option<String> {
        let name: &str = policy.config_entry.value("per-ip-shaper").filter(|_| policy.is_permit())?;
        let line: u32 = policy.config_entry.line_of("per-ip-shaper");
        let mut differences: Vec<UnsupportedConstruct> = Vec::new();
        let mut limit: Option<SourceLimit> = match self.vdom.entry("firewall shaper per-ip-shaper", name) {
            Some(shaper) => read_shaper(shaper, &mut differences),
            None => {
                let reason: String = format!("per-IP shaper {name} is not defined in the file");
                differences.push(UnsupportedConstruct::new(line, reason));
                None
            }
        };
        if let Some(limit) = &mut limit {
            // A rule's limit replaces the limit of the zone, so it must include the zone's thresholds.
            if let Some(zone_limit) = self.limits_by_zone.get(from_zone) {
                limit.name = format!("{}-{}", limit.name, zone_limit.name);
                limit.thresholds = limit.thresholds.stricter(zone_limit.thresholds);
                let reason: &str = "the sessions of a policy with a per-IP shaper are now counted separately \
                    from the zone's other sessions, against the stricter values of the shaper and the \
                    DoS policy";
                differences.push(UnsupportedConstruct::new(line, reason));
            } else if from_zone == ANY_ZONE && !self.limits_by_zone.is_empty() {
                let reason: &str = "in a policy with `srcintf any`, the limit for the per-IP shaper replaces \
                    the limits for DoS policies";
                differences.push(UnsupportedConstruct::new(line, reason));
            }
        }
        for cause in differences.iter().filter(|_| policy.is_enabled) {
            out.report_rule_difference(cause, TrafficEffect::NotImported, &policy.name);
        }
        self.get_or_write(&limit?, out)
    }

    /// Returns the limit's name in the policy file, or reports that the policy has too many limits.
    fn get_or_write(&mut self, limit: &SourceLimit, out: &mut ImportOutput<'_>) -> Option<String> {
        let is_same = |other: &SourceLimit| other.name == limit.name && other.thresholds == limit.thresholds;
        if let Some((_, name)) = self.written_limits.iter().find(|(other, _)| is_same(other)) {
            return Some(name.clone());
        }
        if self.written_limits.len() == NAMED_LIMITS_MAX {
            let reason: String = format!(
                "limit {} is not imported, because a policy can have at most {NAMED_LIMITS_MAX} limits",
                limit.name
            );
            out.report_missing_feature(&UnsupportedConstruct::new(limit.line, reason));
            return None;
        }
        let name: String = self.name_allocator.allocate(&limit.name, |name| name != "none");
        out.draft.limit.push(limit.thresholds.to_draft(name.clone()));
        self.written_limits.push((limit.clone(), name.clone()));
        Some(name)
    }
}

/// Returns the session limit of a per-IP shaper, and appends its other effects to `differences`.
fn read_shaper(shaper: &ConfigEntry, differences: &mut Vec<UnsupportedConstruct>) -> Option<SourceLimit> {
    differences
        .extend(system_keys::PER_IP_SHAPER_SCHEMA.find_unsupported(shaper, "a per-IP shaper").into_all());
    let line: u32 = shaper.line_of("max-concurrent-session");
    match parse_number(shaper.value("max-concurrent-session")?, 0..=MAX_SESSION_COUNT) {
        Ok(0) => None,
        Ok(count) => Some(SourceLimit {
            name: shaper.name.clone(),
            line,
            thresholds: Thresholds { sessions_per_source: Some(count), ..Thresholds::default() },
        }),
        Err(error) => {
            let reason: String = format!("`set max-concurrent-session` is ignored: {error}");
            differences.push(UnsupportedConstruct::new(line, reason));
            None
        }
    }
}
