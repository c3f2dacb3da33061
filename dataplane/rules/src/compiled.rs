//! The compiled policy. It is immutable, shared by all engines and replaced as a unit, so each packet sees a
//! commit atomically.

use crate::Action;
use crate::addr::{Addr, Tuple, proto};
use crate::aging::{AgingSettings, SessionLimitSettings};
use crate::applications::{Applications, MatchedApplicationProperties};
use crate::decision::{PolicyDecision, RuleInfo, ZoneInfo};
use crate::early_ageout::EarlyAgeoutClasses;
use crate::error::CompileError;
use crate::idle_timeout::{SessionTtlTable, TimeoutOverrides, timeout_class};
use crate::limits::{LimitId, LimitIndex, NamedLimit, RuleLimit};
use crate::lists::{AddressListConditionsByRule, AddressListSnapshot, AddressRanges, ListContents};
use crate::matcher::{FlowPrefixPositions, FlowToMatch, Matcher};
use crate::model::{PolicyFile, Timeouts};
use crate::names::{AppId, IdsExhausted, NameRegistry, RuleId, TimeoutClassId, ZoneId};
use crate::objects::{ApplicationRef, ConfiguredIdleTimeout};
use crate::replication::{ReplicationSettings, SetupAck};
use crate::schedule::ScheduleTime;
use crate::services::PingSources;
use crate::tcp::{TcpPolicy, compile_tcp_policy};
use crate::timed_rules::{RuleStates, TimedRules, Timetable};
use crate::timeouts::{TimeoutClass, TimeoutSource};
use siphasher::sip128::{Hasher128, SipHasher13};
use std::collections::BTreeMap;
use std::hash::Hasher;
use std::sync::Arc;

/// Maximum percentage of the session table for sessions with timeout `never`. Further sessions get a timeout
/// of 32 days ([`Policy::never_timeout_fallback`]) and are counted (F6).
pub const NEVER_EXPIRING_SESSIONS_PERCENT_MAX: u32 = 10;

/// The parts of a rule that `evaluate` reads.
#[derive(Debug)]
struct RuleVerdict {
    id: RuleId,
    action: Action,
    logs_sessions: bool,
    tcp_rst: bool,
    skips_tcp_checks: bool,
    replicates_sessions: Option<bool>,
    setup_ack: SetupAck,
    may_use_session_reserve: bool,
    limit: RuleLimit,
    requires_dnat: bool,
    /// True if the rule depends on address lists or on the time.
    is_dynamic: bool,
    session_ttl: Option<TimeoutClassId>,
    /// The application label of all the rule's flows, if the rule has a single application that does not
    /// restrict the source port.
    uniform_app_label: Option<MatchedApplicationProperties>,
}

/// What the rules see of a flow.
#[derive(Clone, Copy, Debug)]
pub struct Flow<'a> {
    /// The source and the destination zone.
    pub zones: [ZoneId; 2],
    pub tuple: &'a Tuple,
    /// True if the destination in `tuple` is the result of translating a public address.
    pub is_dnat: bool,
    /// For a NAT64 flow, the IPv6 address to which its client has sent. Blocks and the destinations of deny and
    /// reject rules apply to it, as well as to the server. It is ignored for any other flow.
    pub addressed: &'a Addr,
}

impl<'a> Flow<'a> {
    /// Describes a flow of which only the real addresses are known.
    #[inline]
    pub fn new(zones: [ZoneId; 2], tuple: &'a Tuple, is_dnat: bool) -> Flow<'a> {
        Flow { zones, tuple, is_dnat, addressed: &tuple.dst }
    }

    /// Describes a flow that arrives with the tuple `received`, and has the tuple `real` after NAT64 and
    /// destination NAT.
    #[inline]
    pub fn translated(zones: [ZoneId; 2], received: &'a Tuple, real: &'a Tuple) -> Flow<'a> {
        Flow { zones, tuple: real, is_dnat: real.is_dnat_of(received), addressed: &received.dst }
    }
}

/// A compiled policy revision with a snapshot of its address lists and of the rules that are active. It is
/// immutable. Share it as `Arc<Policy>`.
#[derive(Debug)]
pub struct Policy {
    compiled: Arc<CompiledPolicy>,
    address_lists: ListContents,
    rule_states: Arc<RuleStates>,
    blocked_addresses: Option<Arc<AddressRanges>>,
    /// The same policy with the lists' retired addresses, if there are any.
    with_retired: Option<Box<Policy>>,
}

impl std::ops::Deref for Policy {
    type Target = CompiledPolicy;

    fn deref(&self) -> &CompiledPolicy {
        &self.compiled
    }
}

/// The part of a [`Policy`] that depends neither on the contents of address lists nor on the time.
#[derive(Debug)]
pub struct CompiledPolicy {
    revision: u32,
    list_conditions: AddressListConditionsByRule,
    timetable: Timetable,
    rule_matcher: Matcher,
    verdicts: Box<[RuleVerdict]>,
    /// The applications of each rule. They are kept separate from `verdicts`, which is read for every flow.
    rule_applications: Box<[Box<[ApplicationRef]>]>,
    applications: Applications,
    ttl_table: SessionTtlTable,
    tcp: TcpPolicy,
    replication: ReplicationSettings,
    aging: AgingSettings,
    limits: SessionLimitSettings,
    named_limits: Box<[NamedLimit]>,
    has_syn_flood_limit: bool,
    has_reverse_path_check: bool,
    groups: Vec<crate::RedundancyGroup>,
    uplinks: Vec<crate::Uplink>,
    virtual_services: Arc<crate::VirtualServices>,
    nat_rules: Option<Arc<crate::NatRules>>,
    gateway_settings: Option<Arc<crate::GatewaySettings>>,
    wireguard: Option<Arc<crate::WireGuardSettings>>,
    early_ageout_classes: EarlyAgeoutClasses,
    icmp_reply_timeout_class: TimeoutClassId,
    log_default_deny: bool,
    /// Index of each zone in the policy, by its `ZoneId`.
    zone_index_by_id: Box<[Option<u16>]>,
    zones: Box<[ZoneInfo]>,
    /// The sources that may ping virtual addresses, by zone index. `None` allows all sources.
    ping_sources_by_zone: Box<[Option<PingSources>]>,
    rules: Box<[RuleInfo]>,
    /// Index of each rule by its `RuleId`, or `u32::MAX` if this policy does not have the rule.
    rule_index_by_id: Box<[u32]>,
    never_timeout_fallbacks: BTreeMap<TimeoutClassId, TimeoutClassId>,
    timeout_classes: Arc<[TimeoutClass]>,
    name_registry_generation: u32,
    source_text: Arc<str>,
    fingerprint: u128,
    contents_hash: u64,
}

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
                checks_reverse_path: z.checks_reverse_path,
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
        has_reverse_path_check: file.zones.iter().any(|zone| zone.checks_reverse_path),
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
        ping_sources_by_zone: file.zones.iter().map(|zone| PingSources::from_zone(file, zone)).collect(),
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

fn contents_hash(text: &str) -> u64 {
    let mut hasher = SipHasher13::new();
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')) {
        hasher.write(line.as_bytes());
        hasher.write_u8(b'\n');
    }
    hasher.finish()
}

impl Policy {
    /// Returns this policy with new contents for its address lists, without recompiling the rules.
    pub fn with_address_lists(&self, addresses: &AddressListSnapshot) -> Policy {
        let build = |address_lists: ListContents, with_retired: Option<Box<Policy>>| Policy {
            compiled: self.compiled.clone(),
            address_lists,
            rule_states: self.rule_states.clone(),
            blocked_addresses: Some(addresses.blocked_addresses.clone()).filter(|it| !it.is_empty()),
            with_retired,
        };
        let retired: Option<ListContents> = self.list_conditions.resolve_lists_with_retired(addresses);
        build(self.list_conditions.resolve_lists(addresses), retired.map(|it| Box::new(build(it, None))))
    }

    /// Returns this policy with the rules that are active at `time`.
    pub fn at_time(&self, time: ScheduleTime) -> Policy {
        self.with_rule_states(&Arc::new(self.timetable.states_at(time)))
    }

    fn with_rule_states(&self, rule_states: &Arc<RuleStates>) -> Policy {
        Policy {
            compiled: self.compiled.clone(),
            address_lists: self.address_lists.clone(),
            rule_states: rule_states.clone(),
            blocked_addresses: self.blocked_addresses.clone(),
            with_retired: self.with_retired.as_ref().map(|it| Box::new(it.with_rule_states(rule_states))),
        }
    }

    /// Returns true if an enabled rule has `schedule` or `expires`.
    #[inline]
    pub fn has_timed_rules(&self) -> bool {
        !self.timetable.is_empty()
    }

    /// Returns true if the policy has timed rules, and no time to judge them by.
    pub fn is_time_unknown(&self) -> bool {
        !self.rule_states.is_time_known
    }

    /// Compares two results of [`Policy::at_time`] for one policy.
    pub fn has_same_active_rules(&self, other: &Policy) -> bool {
        self.rule_states == other.rule_states
    }

    /// Returns the file index of each rule that has switched since `before`, and whether it is active now. Both
    /// policies must come from one compilation.
    pub fn switched_rules(&self, before: &Policy) -> Vec<(u32, bool)> {
        self.timetable.differences(&before.rule_states, &self.rule_states)
    }

    /// Returns the variant of this policy that evaluates existing sessions. Its permit rules also match
    /// [`AddressListSnapshot::retired_addresses`].
    #[inline]
    pub fn for_existing_sessions(&self) -> &Policy {
        self.with_retired.as_deref().unwrap_or(self)
    }

    /// Returns true if all traffic from and to `address` is blocked.
    #[inline]
    pub fn is_blocked(&self, address: Addr) -> bool {
        self.blocked_addresses.as_ref().is_some_and(|blocked| blocked.contains(address))
    }

    /// Evaluates the policy for a flow from zone `from` to zone `to` whose first packet has `tuple`. A flow
    /// from or to a blocked address is denied. Otherwise the first enabled matching rule in file order
    /// decides (J1), and the idle timeout follows F5. A zone that the policy does not declare matches no
    /// rule, not even `any`. The addresses are of one family, except for NAT64 ([`Tuple::is_nat64`]).
    ///
    /// Engines call this method or one of its variants for each new flow, and on
    /// [`Policy::for_existing_sessions`] for existing flows after a commit. It does not allocate.
    pub fn evaluate(&self, from: ZoneId, to: ZoneId, tuple: &Tuple) -> PolicyDecision {
        self.evaluate_with_dnat_flag(from, to, tuple, false)
    }

    /// Like `evaluate`. `is_dnat` is true if the destination in `tuple` is the result of translating a public
    /// address. Only then can rules with `translated` match.
    pub fn evaluate_with_dnat_flag(
        &self,
        from: ZoneId,
        to: ZoneId,
        tuple: &Tuple,
        is_dnat: bool,
    ) -> PolicyDecision {
        self.evaluate_with_prefix_position(from, to, tuple, is_dnat, self.rule_matcher.prefix_position(tuple))
    }

    /// Looks up the addresses of `flows` in the prefix index and writes the results to `positions`, for use
    /// with `evaluate_with_prefix_position`. With many prefixes, each lookup causes a few cache misses, and batching
    /// lets the misses overlap.
    ///
    /// # Panics
    ///
    /// Panics if the slices differ in length.
    pub fn lookup_prefix_positions(&self, flows: &[Tuple], positions: &mut [FlowPrefixPositions]) {
        assert_eq!(flows.len(), positions.len());
        self.rule_matcher.lookup_prefix_positions(flows, positions);
    }

    /// Like [`Policy::evaluate_with_dnat_flag`], with the prefix lookup already done. `position` must come from this
    /// same policy.
    #[inline]
    pub fn evaluate_with_prefix_position(
        &self,
        from: ZoneId,
        to: ZoneId,
        tuple: &Tuple,
        is_dnat: bool,
        position: FlowPrefixPositions,
    ) -> PolicyDecision {
        self.search(Flow::new([from, to], tuple, is_dnat), position, TimedRules::Active)
    }

    /// Like [`Policy::evaluate_with_dnat_flag`], with a choice of timed rules.
    pub fn evaluate_with_timed_rules(&self, flow: Flow<'_>, timed_rules: TimedRules) -> PolicyDecision {
        self.search(flow, self.rule_matcher.prefix_position(flow.tuple), timed_rules)
    }

    /// The most general form of [`Policy::evaluate`].
    pub fn search(
        &self,
        flow: Flow<'_>,
        position: FlowPrefixPositions,
        timed_rules: TimedRules,
    ) -> PolicyDecision {
        let tuple: &Tuple = flow.tuple;
        let is_blocked = |blocked: &Arc<AddressRanges>| {
            blocked.contains(tuple.src)
                || blocked.contains(tuple.dst)
                || tuple.is_nat64() && blocked.contains(*flow.addressed)
        };
        if self.blocked_addresses.as_ref().is_some_and(is_blocked) {
            return PolicyDecision {
                is_address_blocked: true,
                should_log: false,
                ..self.default_deny(tuple)
            };
        }
        let Some(indexed) = self.with_zone_indices(flow) else { return self.default_deny(tuple) };
        let found = self.rule_matcher.first_match(indexed, position, u32::MAX, |rule| {
            self.label_if_matching(rule, flow, || self.admits(rule, timed_rules, tuple))
        });
        match found {
            Some((rule, label)) => self.build_decision(rule, label, indexed.from_zone, tuple),
            None => self.default_deny(tuple),
        }
    }

    /// Returns the file indices of the rules that would decide the flow if they were active, in file order.
    // Compiled in the caller's crate. A second copy of the matcher here would stop it from being inlined in `search`.
    #[inline]
    pub fn skipped_rules(&self, flow: Flow<'_>) -> Vec<u32> {
        let Some(indexed) = self.with_zone_indices(flow) else { return Vec::new() };
        let (position, mut skipped) = (self.rule_matcher.prefix_position(flow.tuple), Vec::new());
        let found = self.rule_matcher.first_match(indexed, position, u32::MAX, |rule| {
            self.label_if_matching(rule, flow, || true)?;
            let is_active = self.admits(rule, TimedRules::Active, flow.tuple);
            skipped.extend((!is_active).then_some(rule));
            is_active.then_some(())
        });
        skipped.retain(|rule| found.is_none_or(|(decisive, ())| *rule < decisive));
        skipped.sort_unstable();
        skipped
    }

    #[inline(always)]
    fn with_zone_indices<'a>(
        &self,
        Flow { zones: [from, to], tuple, addressed, .. }: Flow<'a>,
    ) -> Option<FlowToMatch<'a>> {
        Some(FlowToMatch {
            from_zone: self.find_zone_index(from)?,
            to_zone: self.find_zone_index(to)?,
            tuple,
            addressed,
        })
    }

    /// Checks the conditions of a rule that the matcher does not cover.
    #[inline(always)]
    fn label_if_matching(
        &self,
        rule: u32,
        Flow { tuple, is_dnat, addressed, .. }: Flow<'_>,
        is_admitted: impl FnOnce() -> bool,
    ) -> Option<MatchedApplicationProperties> {
        let verdict = &self.verdicts[rule as usize];
        let conditions_match = (is_dnat || !verdict.requires_dnat)
            && (!verdict.is_dynamic
                || is_admitted()
                    && self.list_conditions.matches(
                        rule,
                        verdict.action,
                        tuple,
                        addressed,
                        &self.address_lists,
                    ));
        self.application_label(rule, tuple).filter(|_| conditions_match)
    }

    #[inline(never)]
    fn admits(&self, rule: u32, timed_rules: TimedRules, tuple: &Tuple) -> bool {
        self.timetable.admits(rule, &self.rule_states, timed_rules, tuple.protocol)
    }

    /// Like [`Policy::evaluate`], but skips the search because this same policy has already matched the flow
    /// to `rule`. Returns `None` if the policy has no such rule, or if the rule's applications do not match.
    pub fn evaluate_already_matched_rule(
        &self,
        rule: RuleId,
        from: ZoneId,
        tuple: &Tuple,
    ) -> Option<PolicyDecision> {
        let rule = self.rule_index_by_id.get(rule.0 as usize).copied().filter(|index| *index != u32::MAX)?;
        let label = self.application_label(rule, tuple)?;
        Some(self.build_decision(rule, label, self.find_zone_index(from)?, tuple))
    }

    /// Returns the label of the rule's application that matches the flow, or `None` if none matches.
    #[inline]
    fn application_label(&self, rule: u32, tuple: &Tuple) -> Option<MatchedApplicationProperties> {
        let verdict = &self.verdicts[rule as usize];
        verdict
            .uniform_app_label
            .or_else(|| self.applications.first_matching_label(&self.rule_applications[rule as usize], tuple))
    }

    fn build_decision(
        &self,
        rule: u32,
        label: MatchedApplicationProperties,
        from_zone_index: u16,
        tuple: &Tuple,
    ) -> PolicyDecision {
        let verdict = &self.verdicts[rule as usize];
        let levels = TimeoutOverrides {
            custom_application_timeout: label.custom_timeout,
            rule_session_ttl: verdict.session_ttl,
            predefined_application_timeout: label.predefined_timeout,
        };
        let is_replicated = verdict
            .replicates_sessions
            .unwrap_or_else(|| self.replication.replicated_protocols.contains(tuple.protocol));
        PolicyDecision {
            action: verdict.action,
            rule: Some(verdict.id),
            should_log: verdict.logs_sessions,
            tcp_rst: verdict.tcp_rst,
            skips_tcp_checks: verdict.skips_tcp_checks,
            is_replicated,
            setup_ack: if is_replicated { verdict.setup_ack } else { SetupAck::None },
            may_use_session_reserve: verdict.may_use_session_reserve,
            limit: verdict.limit.or_zone_limit(self.zones[usize::from(from_zone_index)].limit),
            application: label.id,
            timeout_class: self.early_ageout_classes.early_ageout_class_for_flow(
                self.ttl_table.class_for_flow(tuple, levels),
                label.id,
                tuple.protocol,
                &self.timeout_classes,
            ),
            is_ftp_control: verdict.action == Action::Permit
                && label.is_ftp_control(tuple)
                && !tuple.is_nat64(),
            is_address_blocked: false,
        }
    }

    /// Returns true if the policy permits the flow.
    pub fn permits(&self, from: ZoneId, to: ZoneId, tuple: &Tuple) -> bool {
        self.evaluate(from, to, tuple).action == Action::Permit
    }

    #[inline]
    pub fn revision(&self) -> u32 {
        self.revision
    }

    /// Returns true if a setting gives UDP sessions of this class more than the usual timeout.
    pub fn is_udp_timeout_lengthened(&self, class: &TimeoutClass) -> bool {
        let configured: &TimeoutClass =
            &self.timeout_classes[usize::from(self.protocol_timeout_class(proto::UDP).0)];
        let usual_ms: u64 =
            configured.timeout_ms.unwrap_or(u64::MAX).min(u64::from(Timeouts::default().udp_s) * 1000);
        class.source != TimeoutSource::PredefinedApplication
            && class.timeout_ms.is_none_or(|ms| ms > usual_ms)
    }

    /// Returns the default timeout class of a protocol (J2), ignoring more specific settings.
    #[inline]
    pub fn protocol_timeout_class(&self, protocol: u8) -> TimeoutClassId {
        self.ttl_table.protocol_timeout_class(protocol)
    }

    #[inline]
    pub fn tcp(&self) -> &TcpPolicy {
        &self.tcp
    }

    #[inline]
    pub fn replication(&self) -> &ReplicationSettings {
        &self.replication
    }

    /// Returns the ageing settings (J20 to J22).
    #[inline]
    pub fn aging(&self) -> &AgingSettings {
        &self.aging
    }

    /// Returns the session table limits.
    #[inline]
    pub fn limits(&self) -> &SessionLimitSettings {
        &self.limits
    }

    /// Returns the `[[limit]]` tables, in file order.
    pub fn named_limits(&self) -> &[NamedLimit] {
        &self.named_limits
    }

    #[inline]
    pub fn named_limit(&self, index: LimitIndex) -> Option<&NamedLimit> {
        self.named_limits.get(usize::from(index.0))
    }

    pub fn find_named_limit(&self, id: LimitId) -> Option<&NamedLimit> {
        self.named_limits.iter().find(|limit| limit.id == id)
    }

    /// Returns true if any named limit sets `syn_flood`.
    #[inline]
    pub fn has_syn_flood_limit(&self) -> bool {
        self.has_syn_flood_limit
    }

    /// Returns true if the zone sets `reverse_path = true`.
    #[inline]
    pub fn checks_reverse_path(&self, zone: ZoneId) -> bool {
        self.has_reverse_path_check && self.find_zone(zone).is_some_and(|zone| zone.checks_reverse_path)
    }

    /// Returns the zone with this ID, or `None` if the policy does not declare it.
    #[inline]
    pub fn find_zone(&self, id: ZoneId) -> Option<&ZoneInfo> {
        self.zones.get(usize::from(self.find_zone_index(id)?))
    }

    pub fn virtual_services(&self) -> &crate::VirtualServices {
        &self.virtual_services
    }

    /// Returns the virtual service to which a flow is addressed.
    pub fn virtual_service_for(&self, flow: &Tuple) -> Option<&crate::VirtualService> {
        self.virtual_services.get(&crate::ServiceEndpoint::destination_of(flow))
    }

    pub fn uplinks(&self) -> &[crate::Uplink] {
        &self.uplinks
    }

    /// Returns the redundancy groups.
    pub fn groups(&self) -> &[crate::RedundancyGroup] {
        &self.groups
    }

    /// Returns the compiled NAT rules, or `None` if the policy has none.
    #[inline]
    pub fn nat_rules(&self) -> Option<&Arc<crate::NatRules>> {
        self.nat_rules.as_ref()
    }

    /// Returns the NAT64 prefixes that hosts in the named zone may use, in file order.
    pub fn nat64_prefixes_from(&self, zone: &str) -> Vec<crate::Nat64Prefix> {
        let zone: Option<&ZoneInfo> = self.zones.iter().find(|it| *it.name == *zone);
        self.nat_rules
            .as_ref()
            .zip(zone)
            .map(|(nat, zone)| nat.nat64().prefixes_from(zone.id))
            .unwrap_or_default()
    }

    pub fn gateway(&self) -> Option<&Arc<crate::GatewaySettings>> {
        self.gateway_settings.as_ref()
    }

    pub fn wireguard(&self) -> Option<&Arc<crate::WireGuardSettings>> {
        self.wireguard.as_ref()
    }

    /// Returns the redundancy group and UDP ports of the VPN gateways, or `None` if the policy has no
    /// gateway.
    pub fn gateway_binding(&self) -> Option<crate::GatewayListenConfig> {
        crate::GatewayListenConfig::from_settings(self.gateway_settings.as_deref(), self.wireguard.as_deref())
    }

    /// Returns the timeout class that has the timeout of `class` and the aggressive-ageing cutoff of
    /// `service_class`, which is the class that the policy assigned to the session (J22).
    #[inline]
    pub fn class_with_ageout_cutoff(
        &self,
        class: TimeoutClassId,
        service_class: TimeoutClassId,
    ) -> TimeoutClassId {
        self.early_ageout_classes.class_with_service_cutoff(class, service_class)
    }

    /// Returns the class of `timeouts.icmp_reply` (J2), which applies only to answered ICMP queries that use
    /// the protocol's default timeout. See [`Policy::answered_icmp_timeout_class`].
    pub fn icmp_reply_timeout_class(&self) -> TimeoutClassId {
        self.icmp_reply_timeout_class
    }

    /// Returns the timeout class of an answered ICMP query to which the policy assigned the class
    /// `service_class`. `timeouts.icmp_reply` is a protocol-level setting, so any more specific timeout takes
    /// precedence (F5).
    pub fn answered_icmp_timeout_class(&self, service_class: TimeoutClassId) -> TimeoutClassId {
        match self.timeout_classes.get(usize::from(service_class.0)).map(|c| c.source) {
            Some(TimeoutSource::Protocol) => self.icmp_reply_timeout_class,
            _ => service_class,
        }
    }

    /// Returns the class that replaces a `never` class once such sessions fill [`NEVER_EXPIRING_SESSIONS_PERCENT_MAX`] of the
    /// session table (F6). It is attributed to the same setting and has a timeout of 2764800 s (32 days).
    /// Returns `None` for any other class.
    pub fn never_timeout_fallback(&self, class: TimeoutClassId) -> Option<TimeoutClassId> {
        self.never_timeout_fallbacks.get(&class).copied()
    }

    /// Returns true if `class` replaces a `never` class.
    pub fn is_never_timeout_fallback(&self, class: TimeoutClassId) -> bool {
        self.never_timeout_fallbacks.values().any(|fallback| *fallback == class)
    }

    /// Returns all timeout classes known to the process when this revision was compiled, indexed by
    /// `TimeoutClassId`.
    #[inline]
    pub fn timeout_classes(&self) -> &Arc<[TimeoutClass]> {
        &self.timeout_classes
    }

    /// Returns the declared zones, in file order.
    pub fn zones(&self) -> &[ZoneInfo] {
        &self.zones
    }

    /// Returns true if virtual addresses answer pings from `source` in `zone`.
    pub fn answers_ping(&self, zone: ZoneId, source: Addr) -> bool {
        let ping_sources =
            self.find_zone_index(zone).and_then(|zone| self.ping_sources_by_zone[usize::from(zone)].as_ref());
        !self.is_blocked(source) && ping_sources.is_none_or(|ping_sources| ping_sources.contains(source))
    }

    /// Returns all rules in file order, including disabled ones.
    pub fn rules(&self) -> &[RuleInfo] {
        &self.rules
    }

    /// Returns the highest `RuleId` in this policy plus one.
    pub fn max_rule_id_plus_one(&self) -> usize {
        self.rule_index_by_id.len()
    }

    pub fn has_rule(&self, rule: RuleId) -> bool {
        self.rule_index_by_id.get(rule.0 as usize).is_some_and(|index| *index != u32::MAX)
    }

    /// Returns the generation of the name IDs ([`NameRegistry::id_reuse_generation`]) when the policy was compiled.
    /// IDs from another generation may have been reused for other names.
    pub fn name_registry_generation(&self) -> u32 {
        self.name_registry_generation
    }

    pub fn source_text(&self) -> &Arc<str> {
        &self.source_text
    }

    /// Returns a hash of the policy text without its comment lines, blank lines and indentation.
    pub fn contents_hash(&self) -> u64 {
        self.contents_hash
    }

    /// Returns a hash of the policy text for `show` output and logs. It is an unkeyed 128-bit SipHash-1-3,
    /// not a signature.
    pub fn fingerprint(&self) -> u128 {
        self.fingerprint
    }

    #[inline]
    fn find_zone_index(&self, id: ZoneId) -> Option<u16> {
        self.zone_index_by_id.get(usize::from(id.0)).copied().flatten()
    }

    fn default_deny(&self, tuple: &Tuple) -> PolicyDecision {
        PolicyDecision {
            action: Action::Deny,
            rule: None,
            should_log: self.log_default_deny,
            tcp_rst: false,
            skips_tcp_checks: false,
            is_replicated: false,
            setup_ack: SetupAck::None,
            may_use_session_reserve: false,
            limit: None,
            application: AppId::default(),
            timeout_class: self.ttl_table.class_for_flow(tuple, TimeoutOverrides::default()),
            is_ftp_control: false,
            is_address_blocked: false,
        }
    }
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
