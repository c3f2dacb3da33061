//! Turns a validated policy file into a [`Policy`].

use super::{CompiledPolicy, Policy, RuleVerdict};
use crate::applications::Applications;
use crate::decision::{RuleInfo, ZoneInfo};
use crate::early_ageout::EarlyAgeoutClasses;
use crate::error::CompileError;
use crate::idle_timeout::{SessionTtlTable, timeout_class};
use crate::lists::{AddressListConditionsByRule, ListContents};
use crate::matcher::Matcher;
use crate::model::PolicyFile;
use crate::names::{IdsExhausted, NameRegistry, TimeoutClassId};
use crate::objects::ConfiguredIdleTimeout;
use crate::service_list::ServiceList;
use crate::tcp::compile_tcp_policy;
use crate::timed_rules::Timetable;
use crate::timeouts::TimeoutSource;
use siphasher::sip128::{Hasher128, SipHasher13};
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::sync::Arc;

/// Compiles a validated policy file as `revision`. New names are assigned IDs in `names`. On failure those
/// IDs stay assigned, which is harmless. The result takes the time to be unknown.
pub fn compile(file: &PolicyFile, revision: u32, names: &mut NameRegistry) -> Result<Policy, CompileError> {
    let rule_matcher = Matcher::new(file)?;
    let zones = file
        .zones
        .iter()
        .map(|z| {
            let (name, description) = (z.name.clone(), z.description.clone());
            Ok(ZoneInfo {
                id: names.intern_zone(&name)?,
                name,
                description,
                limit: z.limit,
                reverse_path: z.reverse_path,
            })
        })
        .collect::<Result<Box<[_]>, IdsExhausted>>()?;
    let mut zone_index = vec![None; zones.iter().map(|z| usize::from(z.id.0) + 1).max().unwrap_or(0)];
    for (i, zone) in zones.iter().enumerate() {
        zone_index[usize::from(zone.id.0)] = Some(i as u16);
    }
    let rules = build_rule_infos(file, names)?;
    let applications = Applications::new(file, names)?;
    let verdicts = compile_verdicts(file, &rules, &applications, names)?;
    let ttl_table = SessionTtlTable::new(file, names)?;
    let tcp = compile_tcp_policy(file, names)?;
    let icmp_reply_timeout_class = names.intern_class(timeout_class(
        ConfiguredIdleTimeout::Seconds(file.timeouts.icmp_reply_s),
        TimeoutSource::IcmpReply,
    ))?;
    let never_timeout_fallbacks = build_finite_fallback_classes(names)?;
    let used = ttl_table.timeout_classes().chain(applications.timeout_classes());
    let used = used
        .chain(verdicts.iter().filter_map(|v| v.session_ttl))
        .chain(tcp.timeout_classes())
        .chain([icmp_reply_timeout_class]);
    let nat_rules = crate::NatRules::new(file, names)?.map(Arc::new);
    let early_ageout_classes = EarlyAgeoutClasses::new(file, &used.collect(), names)?;
    let mut rule_indices = vec![u32::MAX; rules.iter().map(|rule| rule.id.0 as usize + 1).max().unwrap_or(0)];
    for (index, rule) in (0..).zip(&rules) {
        rule_indices[rule.id.0 as usize] = index;
    }
    let mut hasher = SipHasher13::new();
    hasher.write(file.text.as_bytes());
    let compiled = Arc::new(CompiledPolicy {
        revision,
        list_conditions: AddressListConditionsByRule::new(file),
        timetable: Timetable::new(file, &rules),
        rule_matcher,
        verdicts,
        rule_applications: file.rules.iter().map(|rule| rule.application.as_slice().into()).collect(),
        applications,
        ttl_table,
        tcp,
        replication: file.replication,
        aging: file.aging.clone(),
        limits: file.limits,
        named_limits: file.named_limits.as_slice().into(),
        has_syn_flood_limit: file.named_limits.iter().any(|limit| limit.syn_flood_handshakes > 0),
        groups: file.groups.clone(),
        uplinks: file.uplinks.clone(),
        virtual_services: file.virtual_services.clone(),
        nat_rules,
        gateway_settings: file.gateway.clone(),
        wireguard: file.wireguard.clone(),
        early_ageout_classes,
        icmp_reply_timeout_class,
        log_default_deny: file.log_settings.log_default_deny,
        zone_index_by_id: zone_index.into(),
        services_by_zone: file
            .zones
            .iter()
            .map(|zone| Some(Arc::new(ServiceList::resolve(file, zone.permitted_host_services.as_ref()?))))
            .collect(),
        zones,
        rules,
        rule_index_by_id: rule_indices.into(),
        never_timeout_fallbacks,
        timeout_classes: names.timeout_classes().into(),
        name_registry_generation: names.id_reuse_generation(),
        source_text: file.text.clone(),
        contents_hash: contents_hash(&file.text),
        fingerprint: hasher.finish128().as_u128(),
    });
    Ok(Policy {
        rule_states: Arc::new(compiled.timetable.states_at(None)),
        compiled,
        address_lists: ListContents::default(),
        blocked_addresses: None,
        with_retired: None,
    })
}

/// Returns the [`Policy::contents_hash`] of a policy with this text.
pub fn contents_hash(text: &str) -> u64 {
    let mut hasher = SipHasher13::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        hasher.write(line.as_bytes());
        hasher.write_u8(b'\n');
    }
    hasher.finish()
}

fn build_rule_infos(file: &PolicyFile, names: &mut NameRegistry) -> Result<Box<[RuleInfo]>, IdsExhausted> {
    file.rules
        .iter()
        .map(|r| {
            let (from, to) = (file.zone_name(r.from), file.zone_name(r.to));
            Ok(RuleInfo {
                id: names.intern_rule(&format!("{from}/{to}/{}", r.name))?,
                name: r.name.clone(),
                from_zone: from.into(),
                to_zone: to.into(),
                enabled: r.enabled,
                line: r.line,
            })
        })
        .collect()
}

fn compile_verdicts(
    file: &PolicyFile,
    infos: &[RuleInfo],
    applications: &Applications,
    names: &mut NameRegistry,
) -> Result<Box<[RuleVerdict]>, IdsExhausted> {
    file.rules
        .iter()
        .zip(infos)
        .map(|(rule, info)| {
            let ttl = rule.session_ttl.map(|t| names.intern_class(timeout_class(t, TimeoutSource::Rule)));
            Ok(RuleVerdict {
                id: info.id,
                action: rule.action,
                logs_sessions: rule.is_logging_enabled,
                tcp_rst: rule.tcp_rst,
                skips_tcp_checks: rule.skips_tcp_checks,
                replicates_sessions: rule.replicate_sessions,
                setup_ack: rule.setup_ack.unwrap_or(file.replication.setup_ack),
                may_use_session_reserve: rule.may_use_session_reserve,
                limit: rule.limit,
                requires_dnat: rule.matches_only_dnat_flows,
                is_dynamic: rule.is_dynamic(),
                session_ttl: ttl.transpose()?,
                uniform_app_label: applications.label_shared_by_all_matches(&rule.application),
            })
        })
        .collect()
}

/// Creates a fallback class with a finite timeout for every `never` class known to the process, including
/// those of older revisions.
fn build_finite_fallback_classes(
    names: &mut NameRegistry,
) -> Result<BTreeMap<TimeoutClassId, TimeoutClassId>, IdsExhausted> {
    names
        .never_expiring_classes()
        .into_iter()
        .map(|(id, c)| Ok((id, names.intern_class(c.finite_fallback_class())?)))
        .collect()
}
