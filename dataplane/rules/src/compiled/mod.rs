//! The compiled policy. It is immutable, shared by all engines and replaced as a unit, so each packet sees a
//! commit atomically.

mod build;
mod evaluate;

pub use build::{compile, contents_hash};
pub use evaluate::Flow;

use crate::Action;
use crate::addr::{Addr, Tuple, proto};
use crate::aging::{AgingSettings, SessionLimitSettings};
use crate::applications::{Applications, MatchedApplicationProperties};
use crate::decision::{RuleInfo, ZoneInfo};
use crate::early_ageout::EarlyAgeoutClasses;
use crate::idle_timeout::SessionTtlTable;
use crate::limits::{LimitId, LimitIndex, NamedLimit, RuleLimit};
use crate::lists::{AddressListConditionsByRule, AddressListSnapshot, AddressRanges, ListContents};
use crate::matcher::Matcher;
use crate::model::Timeouts;
use crate::names::{RuleId, TimeoutClassId, ZoneId};
use crate::objects::ApplicationRef;
use crate::replication::{ReplicationSettings, SetupAck};
use crate::schedule::ScheduleTime;
use crate::service_list::{NodePorts, ServiceList};
use crate::tcp::TcpPolicy;
use crate::timed_rules::{RuleStates, Timetable};
use crate::timeouts::{TimeoutClass, TimeoutSource};
use std::collections::BTreeMap;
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
    /// The `services` by zone index.
    services_by_zone: Box<[Option<Arc<ServiceList>>]>,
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

    #[inline]
    pub fn reverse_path(&self, zone: ZoneId) -> crate::ReversePath {
        self.find_zone(zone).map(|zone| zone.reverse_path).unwrap_or_default()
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
        let protocol = if source.is_v4() { crate::addr::proto::ICMP } else { crate::addr::proto::ICMPV6 };
        let ping = Tuple {
            src: source,
            dst: source,
            src_port: 0,
            dst_port: crate::addr::ICMP_ECHO_PSEUDO_PORT,
            protocol,
        };
        !self.is_blocked(source)
            && self
                .zone_services(zone)
                .is_none_or(|it| it.find_permitting(&NodePorts::default(), &ping).is_some())
    }

    /// Returns the zone's `services`, or `None` if the zone is unknown or has no list.
    pub fn zone_services(&self, zone: ZoneId) -> Option<&Arc<ServiceList>> {
        self.services_by_zone[usize::from(self.find_zone_index(zone)?)].as_ref()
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

    /// Returns the generation of the name IDs (`NameRegistry::id_reuse_generation`) when the policy was compiled.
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
}
