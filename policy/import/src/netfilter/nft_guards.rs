//! Recognises the nftables checks that ordinary traffic passes: limits, reverse-path checks, IPsec matches and
//! checks for abnormal packets.

use super::encoding::{IpFamily, TCP};
use super::nft_json::{
    element_value, find_unknown_object_key, has_only_flags, has_unknown_expression_key, list_items,
    numbers_satisfying, single_key_and_value, split_mask, str_or_empty,
};
use super::ranges::RangeSet;
use super::ruleset::{Guard, MatchCondition, PacketSide};
use serde_json::Value;
use std::net::IpAddr;

/// The burst that the kernel uses if a packet rate limit has none.
const DEFAULT_BURST: u32 = 5;
/// The MSS values that ordinary hosts announce, from tunnels to jumbo frames.
const ORDINARY_MSS_RANGE: (u128, u128) = (1200, 9000);
/// Flags in the `frag-off` field of IPv4.
const DONT_FRAGMENT: u128 = 0x4000;
const RESERVED_FLAG: u128 = 0x8000;

/// The traffic that shares one counter of a limit.
#[derive(Clone, Copy)]
enum LimitScope {
    AllTraffic,
    /// Each source address, or each source prefix of this length.
    Source(Option<u8>),
    Destination,
    /// Any other key, such as a combination of fields.
    OtherKey,
}

/// Converts the `limit` or `ct count` statement with this `name`. `key` is the key of the enclosing meter or set
/// statement, if there is one. Returns `None` for other statements and for unknown options.
pub(super) fn parse_limit(name: &str, body: &Value, key: Option<&Value>) -> Option<MatchCondition> {
    let scope: LimitScope = key.map_or(LimitScope::AllTraffic, limit_scope);
    let matches_excess: bool = body.get("inv").map_or(Some(false), Value::as_bool)?;
    let guard: Guard = match name {
        "limit" => rate_guard(body, scope)?,
        "ct count" if find_unknown_object_key(body, &["val", "inv"]).is_none() => {
            match (parse_u32(&body["val"])?, scope) {
                // The count includes the packet's own connection.
                (0, _) => return Some(MatchCondition::Constant(matches_excess)),
                (max, LimitScope::Source(prefix_len)) => Guard::SessionsPerSource { max, prefix_len },
                (max, LimitScope::Destination) => Guard::SessionsPerDestination { max },
                (_, scope) => guard_without_equivalent("connection limit", scope),
            }
        }
        _ => return None,
    };
    Some(MatchCondition::violates(guard).negated_if(!matches_excess))
}

fn rate_guard(body: &Value, scope: LimitScope) -> Option<Guard> {
    if find_unknown_object_key(body, &["rate", "per", "burst", "inv", "rate_unit", "burst_unit"]).is_some() {
        return None;
    }
    let count: u32 = parse_u32(&body["rate"]).filter(|count| *count > 0)?;
    let period_s: u32 = match str_or_empty(&body["per"]) {
        "second" => 1,
        "minute" => 60,
        "hour" => 3_600,
        "day" => 86_400,
        "week" => 604_800,
        _ => return None,
    };
    let burst: u32 = parse_u32(&body["burst"]).filter(|burst| *burst > 0).unwrap_or(DEFAULT_BURST);
    Some(match scope {
        _ if !has_only_flags(&body["rate_unit"], &["packets"]) => {
            Guard::Bandwidth("the bandwidth limit".to_owned())
        }
        LimitScope::Source(prefix_len) => Guard::RatePerSource { count, period_s, burst, prefix_len },
        _ => guard_without_equivalent("rate limit", scope),
    })
}

fn guard_without_equivalent(kind: &str, scope: LimitScope) -> Guard {
    Guard::Other(match scope {
        LimitScope::AllTraffic => format!("the {kind} for all sources together"),
        _ => format!("the {kind} with a key other than the source address"),
    })
}

fn limit_scope(key: &Value) -> LimitScope {
    let (field, mask): (&Value, Option<&Value>) = split_mask(element_value(key));
    let header: &Value = &field["payload"];
    if has_unknown_expression_key(field) || !matches!(str_or_empty(&header["protocol"]), "ip" | "ip6") {
        return LimitScope::OtherKey;
    }
    let address_bits: u8 = if header["protocol"] == "ip" { 32 } else { 128 };
    let prefix_len: Option<u8> = mask.map_or(Some(address_bits), |mask| {
        ipnet::ip_mask_to_prefix(mask.as_str()?.parse::<IpAddr>().ok()?).ok()
    });
    match (str_or_empty(&header["field"]), prefix_len) {
        (_, Some(0)) => LimitScope::AllTraffic,
        ("saddr", Some(length)) => LimitScope::Source((length < address_bits).then_some(length)),
        ("daddr", Some(length)) if length == address_bits => LimitScope::Destination,
        _ => LimitScope::OtherKey,
    }
}

fn parse_u32(value: &Value) -> Option<u32> {
    value.as_u64()?.try_into().ok()
}

/// Converts a comparison that tells abnormal packets from ordinary ones. Returns `None` for any other comparison.
/// `sees_fragments` is false if conntrack reassembles fragments before the rule sees them.
pub(super) fn parse_check(
    left: &Value,
    operator: &str,
    right: &Value,
    sees_fragments: bool,
) -> Option<MatchCondition> {
    let (field, mask): (&Value, Option<&Value>) = split_mask(left);
    let (name, body): (&str, &Value) = single_key_and_value(field);
    let (dependency, condition): (MatchCondition, MatchCondition) = match name {
        "payload" if body["protocol"] == "ip" && body["field"] == "frag-off" => (
            MatchCondition::Family(IpFamily::V4),
            fragment_check(mask, &numbers_satisfying(operator, right)?, sees_fragments)?,
        ),
        _ if mask.is_some() => return None,
        "fib" => return reverse_path_check(body, operator, right),
        "meta" | "rt" if body["key"] == "ipsec" || body["key"] == "secpath" => {
            return Some(
                MatchCondition::violates_other("the IPsec match")
                    .negated_if(!requires_presence(operator, right)?),
            );
        }
        // A packet without IPsec matches no comparison of a security association's fields.
        "ipsec" => return Some(MatchCondition::violates_other("the IPsec match")),
        "exthdr" => (
            MatchCondition::Family(IpFamily::V6),
            extension_header_check(body, operator, right, sees_fragments)?,
        ),
        "tcp option" if body["name"] == "maxseg" && body["field"] == "size" => {
            (MatchCondition::protocol(TCP), mss_check(&numbers_satisfying(operator, right)?)?)
        }
        _ => return None,
    };
    Some(MatchCondition::All(vec![dependency, condition]))
}

/// Returns true for a comparison that means `exists`, false for `missing`, and `None` for any other comparison.
fn requires_presence(operator: &str, right: &Value) -> Option<bool> {
    let exists: bool = right.as_bool().or((right == 0 || right == "0" || right == "").then_some(false))?;
    match operator {
        "==" => Some(exists),
        "!=" => Some(!exists),
        _ => None,
    }
}

/// Converts a lookup of the route to the packet's source. Without the `iif` flag, any route passes the check.
fn reverse_path_check(fib: &Value, operator: &str, right: &Value) -> Option<MatchCondition> {
    let has_flag = |name: &str| list_items(&fib["flags"]).iter().any(|flag| flag == name);
    if !has_flag("saddr")
        || !has_only_flags(&fib["flags"], &["saddr", "mark", "iif"])
        || !matches!(str_or_empty(&fib["result"]), "oif" | "oifname" | "check")
    {
        return None;
    }
    let fails: MatchCondition = match has_flag("iif") {
        true => MatchCondition::violates(Guard::ReversePath),
        false => MatchCondition::violates_other("the loose reverse-path check"),
    };
    if let Some(needs_route) = requires_presence(operator, right) {
        return Some(fails.negated_if(needs_route));
    }
    // With `iif`, a successful lookup always returns the ingress interface.
    let name: &str = right.as_str().filter(|name| !name.starts_with('@') && !name.contains(['\\', '*']))?;
    (has_flag("iif") && matches!(operator, "==" | "!=")).then(|| {
        let ingress: MatchCondition = MatchCondition::Interface(PacketSide::Source, name.to_owned());
        MatchCondition::All(vec![ingress, fails.negated_if(true)]).negated_if(operator == "!=")
    })
}

/// Converts a test of IPv4's `frag-off` field, unless the result depends on the Don't Fragment flag.
fn fragment_check(mask: Option<&Value>, values: &RangeSet, sees_fragments: bool) -> Option<MatchCondition> {
    let mask: u128 = mask.map_or(Some(0xffff), Value::as_u64)?.into();
    let matches_ordinary: bool = values.contains(0);
    if values.contains(DONT_FRAGMENT & mask) != matches_ordinary {
        return None;
    }
    Some(match sees_fragments || mask & RESERVED_FLAG != 0 {
        true => MatchCondition::violates_other("the check for fragments").negated_if(matches_ordinary),
        false => MatchCondition::Constant(matches_ordinary),
    })
}

/// Converts a test of an IPv6 extension header that ordinary packets do not have. A comparison of one of the
/// header's fields never matches a packet without the header.
fn extension_header_check(
    header: &Value,
    operator: &str,
    right: &Value,
    sees_fragments: bool,
) -> Option<MatchCondition> {
    let zero: RangeSet = RangeSet::from_values([0]);
    let values: Option<RangeSet> = numbers_satisfying(operator, right);
    let has_header: MatchCondition = match (str_or_empty(&header["name"]), str_or_empty(&header["field"])) {
        // Tidegate drops packets whose routing header is of type 0 or has segments left.
        ("rt", "type") if values.as_ref().is_some_and(|types| zero.covers(types)) => {
            MatchCondition::Constant(false)
        }
        ("rt", "seg-left") if values.as_ref().is_some_and(|counts| !counts.contains(0)) => {
            MatchCondition::Constant(false)
        }
        ("frag", _) if !sees_fragments => MatchCondition::Constant(false),
        ("frag", _) => MatchCondition::violates_other("the check for fragments"),
        ("rt" | "rt0" | "rt2" | "srh" | "hbh" | "dst", _) => {
            MatchCondition::violates_other("the check for IPv6 extension headers")
        }
        _ => return None,
    };
    Some(has_header.negated_if(header["field"].is_null() && !requires_presence(operator, right)?))
}

/// Converts a test of the MSS option that gives the same result for all ordinary values.
fn mss_check(values: &RangeSet) -> Option<MatchCondition> {
    let ordinary: RangeSet = RangeSet::from_range(ORDINARY_MSS_RANGE.0, ORDINARY_MSS_RANGE.1);
    let is_unusual: MatchCondition = MatchCondition::violates_other("the check for unusual MSS values");
    // Only SYN and SYN+ACK segments carry the option.
    let has_option: MatchCondition = MatchCondition::TcpFlags([true, true, false, false]);
    if !values.overlaps(&ordinary) {
        return Some(MatchCondition::All(vec![has_option, is_unusual]));
    }
    values.covers(&ordinary).then(|| MatchCondition::All(vec![has_option, is_unusual.negated_if(true)]))
}
