//! Classifies the `set` keys of FortiOS entries by their effect on traffic. A key that is not listed here is
//! treated as an unsupported match condition.
//!
//! Each list is separated by whitespace. `key=value` matches only that value, and `prefix*` matches all keys
//! with that prefix.

use super::super::report::BANDWIDTH_ADVICE;
use super::UnsupportedConstruct;
use super::tables::ConfigEntry;
use std::collections::BTreeSet;
use std::sync::OnceLock;

/// Descriptive and management keys, which are valid in any entry and do not affect traffic.
const DESCRIPTIVE_KEYS: &str = "uuid comment comments description color visibility tagging tags label global-label \
    fabric-object fabric-object-source fabric-force-sync=disable category id";

/// The keys that apply a shaper.
const SHAPER_KEYS: [&str; 7] = [
    "traffic-shaper",
    "traffic-shaper-reverse",
    "max-bandwidth",
    "inbandwidth",
    "outbandwidth",
    "egress-shaping-profile",
    "ingress-shaping-profile",
];

/// The recognized settings of one type of entry.
#[derive(Debug)]
pub(super) struct KeySchema {
    /// Settings that the importer handles, or that do not affect which traffic is permitted.
    handled_keys: &'static str,
    /// Settings that affect how traffic is forwarded, but not which traffic matches. These are reported and
    /// ignored, unless `handled_keys` lists the key with the same value.
    reported_and_ignored_keys: &'static str,
    /// True if the keys in [`SECURITY_PROFILES`] are handled too.
    has_security_profiles: bool,
    handled_and_ignored_key_indexes: OnceLock<[KeyIndex; 2]>,
}

/// A key list, indexed for lookup.
#[derive(Debug)]
struct KeyIndex {
    /// Each key with its required value, or `None` for any value.
    keys_and_required_values: BTreeSet<(&'static str, Option<&'static str>)>,
    wildcard_key_prefixes: Vec<&'static str>,
}

/// The settings of an entry that are not imported.
#[derive(Debug, Default)]
pub(super) struct UnsupportedSettings {
    /// Unsupported match conditions. The entry may match less traffic than its other settings imply.
    pub(super) unsupported_match_conditions: Vec<UnsupportedConstruct>,
    /// Ignored settings that do not affect which traffic the entry matches.
    pub(super) ignored_settings: Vec<UnsupportedConstruct>,
}

/// FortiOS 5.4 itself spells one key `delay-tcp-npu-sessoin`.
pub(super) static POLICY_SCHEMA: KeySchema = KeySchema::new(
    "name status action srcintf dstintf srcaddr dstaddr srcaddr6 dstaddr6 service schedule \
     srcaddr-negate dstaddr-negate srcaddr6-negate dstaddr6-negate service-negate \
     nat ippool poolname poolname6 match-vip match-vip-only send-deny-packet session-ttl per-ip-shaper \
     utm-status ssl-ssh-profile profile-type profile-protocol-options inspection-mode \
     logtraffic logtraffic-start log-http-transaction custom-log-fields capture-packet traffic-log \
     auto-asic-offload np-acceleration delay-tcp-npu-session dynamic-shaping passive-wan-health-measurement \
     delay-tcp-npu-sessoin \
     fec schedule-timeout firewall-session-dirty replacemsg-override-group block-notification \
     fsso wsso fsso-agent-for-ntlm ntlm-guest auth-path auth-cert auth-redirect-addr captive-portal-exempt \
     radius-mac-auth-bypass radius-ip-auth-bypass geoip-anycast geoip-match port-preserve port-random \
     inbound outbound natinbound natoutbound vpntunnel wanopt-detection wanopt-passive-opt \
     ztna-tags-match-logic ztna-device-ownership=disable ztna-status=disable ztna-policy-redirect=disable \
     ztna-ems-tag-negate=disable skip-vrf-match=disable \
     reputation-direction reputation-direction6 reputation-minimum=0 reputation-minimum6=0 \
     internet-service=disable internet-service-src=disable internet-service6=disable \
     internet-service6-src=disable internet-service-negate internet-service-src-negate \
     internet-service6-negate internet-service6-src-negate internet-service-name internet-service-id \
     internet-service-src-name internet-service-src-id \
     tos tos-mask=0x00 tos-negate=disable dscp-match=disable dscp-negate dscp-value sgt-check=disable \
     policy-expiry=disable policy-expiry=enable policy-expiry-date policy-expiry-date-utc \
     nat46=disable nat64=disable \
     rsso=disable ntlm=disable disclaimer=disable email-collect=disable identity-based=disable \
     learning-mode=disable http-policy-redirect=disable ssh-policy-redirect=disable app-monitor=disable \
     diffservcode-forward diffservcode-rev \
     anti-replay=enable tcp-session-without-syn=disable tcp-mss-sender=0 tcp-mss-receiver=0 \
     timeout-send-rst fixedport=disable permit-any-host=disable permit-stun-host=disable \
     rtp-nat=disable natip=0.0.0.0 diffserv-forward=disable diffserv-reverse=disable diffserv-copy=disable \
     vlan-cos-fwd=255 vlan-cos-rev=255 wccp=disable wanopt=disable webcache=disable webcache-https=disable \
     dsri ssl-mirror=disable pcp-inbound=disable pcp-outbound=disable",
    "anti-replay tcp-session-without-syn tcp-mss-sender tcp-mss-receiver fixedport \
     permit-any-host permit-stun-host rtp-nat rtp-addr natip diffserv-* vlan-cos-* wccp wanopt* webcache* \
     ssl-mirror* decrypted-traffic-mirror pcp-* traffic-shaper*",
)
.with_security_profiles();

/// The policy keys that select a security profile, each with the name of the inspection feature that is lost.
pub(super) const SECURITY_PROFILES: [(&str, &str); 23] = [
    ("av-profile", "antivirus"),
    ("webfilter-profile", "web filter"),
    ("dnsfilter-profile", "DNS filter"),
    ("emailfilter-profile", "email filter"),
    ("spamfilter-profile", "email filter"),
    ("dlp-sensor", "data loss prevention"),
    ("dlp-profile", "data loss prevention"),
    ("file-filter-profile", "file filter"),
    ("cifs-profile", "file filter"),
    ("ips-sensor", "intrusion prevention"),
    ("ips-voip-filter", "intrusion prevention"),
    ("virtual-patch-profile", "intrusion prevention"),
    ("scan-botnet-connections", "botnet filter"),
    ("application-list", "application control"),
    ("casb-profile", "application control"),
    ("voip-profile", "VoIP inspection"),
    ("sctp-filter-profile", "SCTP filter"),
    ("diameter-filter-profile", "Diameter filter"),
    ("icap-profile", "ICAP"),
    ("videofilter-profile", "video filter"),
    ("waf-profile", "web application firewall"),
    ("ssh-filter-profile", "SSH filter"),
    ("profile-group", "profile group"),
];

pub(super) static ACL_SCHEMA: KeySchema =
    KeySchema::new("name status interface srcaddr dstaddr service fragment=pass", "");
pub(super) static ADDRESS_SCHEMA: KeySchema = KeySchema::new(
    "type subnet ip6 start-ip end-ip wildcard interface associated-interface allow-routing cache-ttl \
     clearpass-spt=unknown sub-type obj-type node-ip-only route-tag=0 subnet-name",
    "",
);
pub(super) static FQDN_ADDRESS_SCHEMA: KeySchema = KeySchema::new(
    "type fqdn associated-interface allow-routing cache-ttl clearpass-spt=unknown sub-type obj-type",
    "",
);
pub(super) static ADDRESS_GROUP_SCHEMA: KeySchema =
    KeySchema::new("type member exclude exclude-member allow-routing", "");
pub(super) static SERVICE_SCHEMA: KeySchema = KeySchema::new(
    "protocol protocol-number tcp-portrange udp-portrange sctp-portrange icmptype icmpcode session-ttl \
     proxy explicit-proxy iprange=0.0.0.0 app-service-type=disable helper=auto check-reset-range=default \
     tcp-halfclose-timer=0 tcp-halfopen-timer=0 tcp-timewait-timer=0 tcp-rst-timer=0 udp-idle-timer",
    "helper check-reset-range tcp-halfclose-timer tcp-halfopen-timer tcp-timewait-timer tcp-rst-timer",
);
pub(super) static SERVICE_GROUP_SCHEMA: KeySchema = KeySchema::new("member proxy explicit-proxy", "");
pub(super) static VIP_SCHEMA: KeySchema = KeySchema::new(
    "type=static-nat status extip extintf mappedip portforward protocol extport mappedport \
     portmapping-type=1-to-1 src-filter srcintf-filter service arp-reply gratuitous-arp-interval \
     nat-source-vip nat44=enable nat46=disable add-nat46-route src-vip-filter=disable \
     ssl-client-rekey-count http-redirect=disable ldb-method=static one-click-gslb-server=disable",
    "",
);
pub(super) static VIP_GROUP_SCHEMA: KeySchema = KeySchema::new("member interface", "");
pub(super) static POOL_SCHEMA: KeySchema = KeySchema::new(
    "startip endip type=overload arp-reply arp-intf associated-interface permit-any-host nat64=disable \
     add-nat64-route source-startip=0.0.0.0 source-endip=0.0.0.0 block-size num-blocks-per-user pba-* \
     port-per-user=0 privileged-port-use-pba",
    "type source-startip source-endip startport endport port-per-user",
);
pub(super) static SCHEDULE_SCHEMA: KeySchema = KeySchema::new("start end day label-day=none", "");
pub(super) static ONETIME_SCHEDULE_SCHEMA: KeySchema =
    KeySchema::new("start end start-utc end-utc expiration-days", "");
pub(super) static SCHEDULE_GROUP_SCHEMA: KeySchema = KeySchema::new("member", "");
pub(super) static ZONE_SCHEMA: KeySchema = KeySchema::new("interface intrazone", "");

impl UnsupportedSettings {
    /// Returns the settings of both kinds, for an entry in which they have the same effect.
    pub(super) fn into_all(self) -> impl Iterator<Item = UnsupportedConstruct> {
        self.unsupported_match_conditions.into_iter().chain(self.ignored_settings)
    }
}

impl KeySchema {
    pub(super) const fn new(handled_keys: &'static str, reported_and_ignored_keys: &'static str) -> Self {
        KeySchema {
            handled_keys,
            reported_and_ignored_keys,
            has_security_profiles: false,
            handled_and_ignored_key_indexes: OnceLock::new(),
        }
    }

    const fn with_security_profiles(mut self) -> Self {
        self.has_security_profiles = true;
        self
    }

    /// Fails with the reason for the first setting of `entry` that is not imported.
    pub(super) fn require_all_handled(
        &self,
        entry: &ConfigEntry,
        entry_description: &str,
    ) -> Result<(), String> {
        self.find_unsupported(entry, entry_description).into_all().next().map_or(Ok(()), |it| Err(it.reason))
    }

    /// Returns the settings of `entry` that are not imported. `entry_description` describes the entry in messages, for
    /// example "a policy".
    pub(super) fn find_unsupported(
        &self,
        entry: &ConfigEntry,
        entry_description: &str,
    ) -> UnsupportedSettings {
        let [handled, ignored] = self.handled_and_ignored_key_indexes.get_or_init(|| {
            [
                KeyIndex::from_key_pattern_lists(&[self.handled_keys, DESCRIPTIVE_KEYS]),
                KeyIndex::from_key_pattern_lists(&[self.reported_and_ignored_keys]),
            ]
        });
        let mut unsupported = UnsupportedSettings::default();
        for (key, setting) in &entry.settings {
            // A nested table counts as one setting.
            let key = key.split(' ').next().unwrap_or(key);
            let value = setting.values.first().map_or("", String::as_str);
            if handled.contains(key, value)
                || self.has_security_profiles && SECURITY_PROFILES.iter().any(|(profile, _)| *profile == key)
            {
                continue;
            }
            let label = if key == "type" { format!("type {value}") } else { key.to_owned() };
            let advice: String =
                if SHAPER_KEYS.contains(&key) { format!(". {BANDWIDTH_ADVICE}") } else { String::new() };
            match ignored.contains(key, value) {
                true => unsupported.ignored_settings.push(UnsupportedConstruct::new(
                    setting.line,
                    format!("`set {label}` in {entry_description} is not supported and is ignored{advice}"),
                )),
                false => {
                    let reason = format!("`set {label}` in {entry_description} is not supported{advice}");
                    unsupported
                        .unsupported_match_conditions
                        .push(UnsupportedConstruct::new(setting.line, reason));
                }
            }
        }
        unsupported
    }
}

impl KeyIndex {
    fn from_key_pattern_lists(lists: &[&'static str]) -> Self {
        let patterns = || lists.iter().flat_map(|list| list.split_whitespace());
        let parse_pattern =
            |pattern: &'static str| pattern.split_once('=').map_or((pattern, None), |(k, v)| (k, Some(v)));
        let wildcard_key_prefixes = patterns().filter_map(|pattern| pattern.strip_suffix('*')).collect();
        KeyIndex { keys_and_required_values: patterns().map(parse_pattern).collect(), wildcard_key_prefixes }
    }

    fn contains(&self, key: &str, value: &str) -> bool {
        let keys: &BTreeSet<(&str, Option<&str>)> = &self.keys_and_required_values;
        keys.contains(&(key, None))
            || keys.contains(&(key, Some(value)))
            || self.wildcard_key_prefixes.iter().any(|prefix| key.starts_with(prefix))
    }
}
