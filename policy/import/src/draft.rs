//! Serializable model of the policy file that an import writes. Settings that the source configuration does
//! not determine are omitted.

use ipnet::IpNet;
use serde::{Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use tidegate_rules::ConfiguredIdleTimeout;

/// Maximum length of a name in a policy file.
const MAX_NAME_LEN: usize = 63;
/// Maximum length of a description in a policy file.
const MAX_DESCRIPTION_BYTES: usize = 255;

/// A timeout that serializes as a number of seconds or as `never`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct DraftTimeout(pub(super) ConfiguredIdleTimeout);

impl Serialize for DraftTimeout {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            ConfiguredIdleTimeout::Seconds(s) => serializer.serialize_u32(s),
            ConfiguredIdleTimeout::Never => serializer.serialize_str("never"),
        }
    }
}

/// The value of `tcp.time_wait`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum DraftTimeWait {
    Seconds(u32),
    /// The keyword `"ageout"`.
    Keyword(&'static str),
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftTcp {
    #[serde(rename = "initial_timeout", skip_serializing_if = "Option::is_none")]
    pub(crate) initial_timeout_s: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rst_invalidate: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fin_invalidate: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) time_wait: Option<DraftTimeWait>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) half_close_time_wait: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) syn_check: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) strict_syn_check: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sequence_check: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rst_sequence_check: Option<bool>,
}

/// The value of `mss.all_tcp`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum DraftMssLimit {
    Bytes(u32),
    /// The keyword `"mtu"`.
    Keyword(&'static str),
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct DraftMss {
    pub(crate) all_tcp: DraftMssLimit,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftAging {
    #[serde(rename = "high_watermark", skip_serializing_if = "Option::is_none")]
    pub(crate) high_watermark_percent: Option<u32>,
    #[serde(rename = "low_watermark", skip_serializing_if = "Option::is_none")]
    pub(crate) low_watermark_percent: Option<u32>,
    #[serde(rename = "early_ageout", skip_serializing_if = "Option::is_none")]
    pub(crate) early_ageout_s: Option<u32>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftProtocolTimeouts {
    #[serde(rename = "udp", skip_serializing_if = "Option::is_none")]
    pub(crate) udp_s: Option<u32>,
    #[serde(rename = "sctp", skip_serializing_if = "Option::is_none")]
    pub(crate) sctp_s: Option<u32>,
    #[serde(rename = "other", skip_serializing_if = "Option::is_none")]
    pub(crate) other_s: Option<u32>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftSessionTtl {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) default: Option<DraftTimeout>,
    #[serde(rename = "port", skip_serializing_if = "Vec::is_empty")]
    pub(crate) port_timeouts: Vec<DraftPortTtl>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftPortTtl {
    pub(crate) id: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) protocol: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) start_port: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) end_port: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timeout: Option<DraftTimeout>,
}

impl DraftPortTtl {
    pub(crate) fn new(id: u32, protocol: u8, (first, last): (u16, u16), timeout: DraftTimeout) -> Self {
        let (start_port, end_port) = (Some(first.into()), Some(last.into()));
        DraftPortTtl { id, protocol: Some(protocol.into()), start_port, end_port, timeout: Some(timeout) }
    }
}

/// A `[[zone]]` table, whose services may be restricted to certain source addresses.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftZone {
    pub(crate) name: String,
    pub(crate) services: Vec<DraftService>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) reverse_path: Option<bool>,
}

/// A `[[limit]]` table.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct DraftLimit {
    pub(crate) name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sessions_per_source: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sessions_per_destination: Option<u32>,
    /// A rate such as `50/s` or `30/m`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) new_per_source: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) burst: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) ipv6_prefix: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) syn_flood: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) log_only: bool,
}

/// Formats a port or range, such as `80` or `80-90`.
pub(crate) fn format_port_range<T: PartialEq + std::fmt::Display>((first, last): (T, T)) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

/// An `[[address_list]]` table. A policy only declares the list, so the summary explains how to fill it.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct DraftAddressList {
    pub(crate) name: String,
    #[serde(skip)]
    pub(crate) contents: ListContents,
}

/// The origin of an address list's entries.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum ListContents {
    /// The members of the ipset with this name.
    Ipset(String),
    /// These host names, each of which is a valid entry of an address list.
    HostNames(Vec<String>),
    /// The addresses of the FortiOS Internet services that these settings select.
    InternetServices(Vec<String>),
    /// The addresses of the FortiOS threat feed with this name.
    ThreatFeed(String),
}

/// An entry of a zone's `services` list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum DraftService {
    Name(String),
    Restricted { service: String, source: Vec<String> },
}

impl DraftService {
    /// Returns the entry that opens a service to these disjoint prefixes, or `None` if there are none.
    pub(crate) fn for_sources(service: &str, sources: &[IpNet]) -> Option<Self> {
        let service: String = service.to_owned();
        match sources {
            [] => None,
            [v4, v6] if v4.prefix_len() == 0 && v6.prefix_len() == 0 => Some(DraftService::Name(service)),
            _ => Some(DraftService::Restricted {
                service,
                source: sources.iter().map(IpNet::to_string).collect(),
            }),
        }
    }
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct DraftLog {
    pub(crate) default_deny: bool,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct DraftAddressSet {
    pub(crate) name: String,
    pub(crate) prefixes: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftApplication {
    pub(crate) name: String,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "serialize_description")]
    pub(crate) description: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) inactivity_timeout: Option<DraftTimeout>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) alg: Option<&'static str>,
    pub(crate) term: Vec<DraftTerm>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize)]
pub(crate) struct DraftTerm {
    pub(crate) protocol: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) source_port: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) destination_port: Option<String>,
    /// The ICMP type of a query, such as echo request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) icmp_type: Option<u32>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
pub(crate) struct DraftSchedule {
    pub(crate) name: String,
    pub(crate) time_zone: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) weekly: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) start: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) end: Option<String>,
}

/// The keys that limit a rule in time.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftTiming {
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "serialize_one_or_list")]
    pub(crate) schedule: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) expires: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) keep_sessions: Option<&'static str>,
}

impl DraftTiming {
    pub(crate) fn is_timed(&self) -> bool {
        !self.schedule.is_empty() || self.expires.is_some()
    }
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftRule {
    pub(crate) name: String,
    #[serde(rename = "from")]
    pub(crate) from_zone: String,
    #[serde(rename = "to")]
    pub(crate) to_zone: String,
    pub(crate) source: Vec<String>,
    pub(crate) destination: Vec<String>,
    pub(crate) application: Vec<String>,
    pub(crate) action: &'static str,
    #[serde(flatten)]
    pub(crate) timing: DraftTiming,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) session_ttl: Option<DraftTimeout>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) tcp_rst: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) limit: Option<String>,
    #[serde(rename = "translated", skip_serializing_if = "std::ops::Not::not")]
    pub(crate) matches_only_translated: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) log: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) enabled: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "serialize_description")]
    pub(crate) description: Option<String>,
    /// True if the rule denies more traffic than the source configuration did.
    #[serde(skip)]
    pub(crate) denies_more_than_original: bool,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct DraftGroup {
    pub(crate) id: u32,
    pub(crate) addresses: BTreeMap<String, Vec<String>>,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftNatPool {
    pub(crate) name: String,
    pub(crate) addresses: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) full_cone: bool,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct DraftSourceNat {
    pub(crate) name: String,
    #[serde(rename = "from")]
    pub(crate) from_zone: String,
    #[serde(rename = "to")]
    pub(crate) to_zone: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) source: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) destination: Vec<String>,
    #[serde(rename = "address")]
    pub(crate) translated_address: String,
}

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftDestinationNat {
    pub(crate) name: String,
    #[serde(rename = "from")]
    pub(crate) from_zone: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) source: Vec<String>,
    #[serde(serialize_with = "serialize_one_or_list")]
    pub(crate) destination: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "serialize_protocols")]
    pub(crate) protocol: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty", serialize_with = "serialize_one_or_list")]
    pub(crate) destination_port: Vec<String>,
    #[serde(rename = "address")]
    pub(crate) translated_address: String,
    #[serde(rename = "port", skip_serializing_if = "Option::is_none")]
    pub(crate) translated_port: Option<u16>,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct DraftStaticNat {
    pub(crate) name: String,
    pub(crate) zone: String,
    #[serde(rename = "outside")]
    pub(crate) public_address: String,
    #[serde(rename = "inside")]
    pub(crate) private_address: String,
}

/// Serializes a description as the single, short line that a policy allows.
fn serialize_description<S: Serializer>(text: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    let line: String = text.as_deref().unwrap_or_default().replace(char::is_control, " ");
    serializer.serialize_str(&line[..line.floor_char_boundary(MAX_DESCRIPTION_BYTES)])
}

/// Serializes a single value as a scalar, and several values as a list.
fn serialize_one_or_list<S: Serializer>(values: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    match values {
        [one] => one.serialize(serializer),
        _ => values.serialize(serializer),
    }
}

/// Serializes like [`serialize_one_or_list`], but writes numeric protocols as integers instead of strings.
fn serialize_protocols<S: Serializer>(values: &[String], serializer: S) -> Result<S::Ok, S::Error> {
    let to_value = |text: &String| text.parse().map_or_else(|_| text.as_str().into(), toml::Value::Integer);
    match values {
        [one] => to_value(one).serialize(serializer),
        _ => serializer.collect_seq(values.iter().map(to_value)),
    }
}

/// The imported policy, with every table that an import can set.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct DraftPolicy {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tcp: Option<DraftTcp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mss: Option<DraftMss>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) log: Option<DraftLog>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) aging: Option<DraftAging>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) timeouts: Option<DraftProtocolTimeouts>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) session_ttl: Option<DraftSessionTtl>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) limit: Vec<DraftLimit>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) group: Vec<DraftGroup>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) nat_pool: Vec<DraftNatPool>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) static_nat: Vec<DraftStaticNat>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) destination_nat: Vec<DraftDestinationNat>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) source_nat: Vec<DraftSourceNat>,
    #[serde(rename = "zone", skip_serializing_if = "Vec::is_empty")]
    pub(crate) zones: Vec<DraftZone>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) address_set: Vec<DraftAddressSet>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) address_list: Vec<DraftAddressList>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) application: Vec<DraftApplication>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) schedule: Vec<DraftSchedule>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) rule: Vec<DraftRule>,
}

impl DraftPolicy {
    /// Returns the policy as TOML.
    pub(crate) fn to_toml(&self) -> String {
        // Serialization cannot fail for strings, numbers and lists of them.
        toml::to_string(self).unwrap_or_default()
    }

    /// Returns a summary of the contents, such as `2 rules, 3 zones`.
    pub(crate) fn describe_contents(&self) -> String {
        let (default_timeouts, port_timeouts) = self
            .session_ttl
            .as_ref()
            .map_or((0, 0), |ttl| (ttl.default.iter().len(), ttl.port_timeouts.len()));
        let counts = [
            (self.rule.len(), "rule"),
            (self.zones.len(), "zone"),
            (self.address_set.len(), "address set"),
            (self.address_list.len(), "address list"),
            (self.application.len(), "application"),
            (self.schedule.len(), "schedule"),
            (self.limit.len(), "limit"),
            (self.static_nat.len() + self.destination_nat.len() + self.source_nat.len(), "NAT rule"),
            (default_timeouts, "default timeout"),
            (port_timeouts, "port timeout"),
        ];
        let parts = counts.iter().filter(|(count, _)| *count > 0);
        let parts =
            parts.map(|(count, noun)| format!("{count} {noun}{}", if *count == 1 { "" } else { "s" }));
        let parts = parts.collect::<Vec<_>>().join(", ");
        if parts.is_empty() { "settings".to_owned() } else { parts }
    }
}

/// Allocates unique names that are valid in a policy file.
#[derive(Debug, Default)]
pub(crate) struct NameAllocator {
    allocated_names: BTreeSet<String>,
    /// The next numeric suffix to try for each base name.
    next_suffix_by_base_name: BTreeMap<String, u32>,
}

impl NameAllocator {
    /// Allocates and returns a name based on `preferred`. Replaces invalid characters, and appends a numeric
    /// suffix if the name is already used or reserved. `is_allowed` must return false for reserved names.
    pub(crate) fn allocate(&mut self, preferred: &str, is_allowed: impl Fn(&str) -> bool) -> String {
        let sanitize = |c: char| if c.is_ascii_alphanumeric() || "_-.".contains(c) { c } else { '_' };
        let mut base: String = preferred.chars().map(sanitize).take(MAX_NAME_LEN).collect();
        if !base.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '_') {
            base.insert(0, '_');
            base.truncate(MAX_NAME_LEN);
        }
        let mut name = base.clone();
        while name == "any" || !is_allowed(&name) || self.allocated_names.contains(&name) {
            let next = self.next_suffix_by_base_name.entry(base.clone()).or_insert(2);
            let suffix = format!("_{next}");
            *next += 1;
            name = base.chars().take(MAX_NAME_LEN - suffix.len()).chain(suffix.chars()).collect();
        }
        self.allocated_names.insert(name.clone());
        name
    }
}
