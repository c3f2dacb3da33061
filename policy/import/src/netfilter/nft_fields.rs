//! Converts comparisons of packet and connection fields in nftables rules to conditions.

use super::encoding::{self, ICMP, ICMPV6, IpFamily, PROTOCOLS_WITH_PORTS, TCP};
use super::nft_json::{
    element_value, list_items, numbers_satisfying, parse_address_range, parse_byte, parse_family,
    parse_port_range, parse_range, single_key_and_value, split_mask, str_or_empty, unsupported_condition,
};
use super::ranges::RangeSet;
use super::ruleset::{ESSENTIAL_TCP_FLAG_COMBINATIONS, Guard, MatchCondition, PacketSide};
use super::time_matches::parse_nft_time;
use serde_json::Value;

const WILDCARD_IN_SET_REASON: &str = "wildcard interface names (such as `eth*`) cannot be imported from a set. Write a \
    separate nftables rule for each wildcard, and import again";

/// Bit values of `ct state` and `ct status`.
const CT_STATES: [(&str, u128); 5] =
    [("invalid", 1), ("established", 2), ("related", 4), ("new", 8), ("untracked", 64)];
const CT_DNAT: u128 = 32;
/// The IPv6 extension headers that Tidegate skips to find a packet's protocol.
const IPV6_EXTENSION_HEADERS: [u128; 4] = [0, 43, 44, 60];

/// The field that the left operand of a comparison refers to.
#[derive(Clone, Copy)]
enum MatchField {
    Interface(PacketSide),
    Address(PacketSide, IpFamily),
    OriginalAddress(IpFamily),
    Port(PacketSide),
    OriginalPort,
    Protocol,
    Family,
    IcmpType(u128),
    IcmpCode,
    Direction,
    AddressType(PacketSide),
    PacketType,
}

fn parse_match_field(left: &Value) -> Option<MatchField> {
    let (name, body) = single_key_and_value(left);
    let side_of =
        |key: &str| if key.starts_with(['s', 'i']) { PacketSide::Source } else { PacketSide::Destination };
    let (header, key) = (
        str_or_empty(&body["protocol"]),
        str_or_empty(&body[if name == "payload" { "field" } else { "key" }]),
    );
    let is_original = body["dir"] == "original";
    Some(match (name, header, key) {
        ("meta", _, "iifname" | "oifname" | "iif" | "oif") => MatchField::Interface(side_of(key)),
        ("meta", _, "l4proto")
        | ("payload", "ip", "protocol")
        | ("payload", "ip6", "nexthdr")
        | ("ct", _, "protocol") => MatchField::Protocol,
        ("meta", _, "nfproto" | "protocol") => MatchField::Family,
        ("meta", _, "pkttype") => MatchField::PacketType,
        ("payload", _, "saddr" | "daddr") => MatchField::Address(side_of(key), parse_family(header)?),
        ("payload", "tcp" | "udp" | "sctp" | "dccp" | "udplite" | "th", "sport" | "dport") => {
            MatchField::Port(side_of(key))
        }
        ("payload", "icmp", "type") => MatchField::IcmpType(ICMP),
        ("payload", "icmpv6", "type") => MatchField::IcmpType(ICMPV6),
        ("payload", "icmp" | "icmpv6", "code") => MatchField::IcmpCode,
        ("ct", _, "ip daddr" | "ip6 daddr") if is_original => {
            MatchField::OriginalAddress(parse_family(key.split(' ').next()?)?)
        }
        ("ct", _, "proto-dst") if is_original => MatchField::OriginalPort,
        ("ct", _, "direction") => MatchField::Direction,
        ("fib", ..) if body["result"] == "type" => match list_items(&body["flags"]) {
            [flag] if flag == "saddr" || flag == "daddr" => {
                MatchField::AddressType(side_of(str_or_empty(flag)))
            }
            _ => return None,
        },
        _ => return None,
    })
}

/// Adds the implicit protocol dependencies of the left operand to `condition`. A packet without the required
/// headers never matches, even if the condition is negated.
pub(super) fn with_protocol_dependencies(left: &Value, condition: MatchCondition) -> MatchCondition {
    let mut conditions = Vec::new();
    for part in left["concat"].as_array().map_or(std::slice::from_ref(left), Vec::as_slice) {
        let part = part.get("&").map_or(part, |masked| &masked[0]);
        let header = str_or_empty(&part["payload"]["protocol"]);
        let required_family = match (header, parse_match_field(part)) {
            ("icmp", _) => Some(IpFamily::V4),
            ("icmpv6", _) => Some(IpFamily::V6),
            (_, Some(MatchField::OriginalAddress(family))) => Some(family),
            _ => parse_family(header),
        };
        conditions.extend(required_family.map(MatchCondition::Family));
        conditions.extend(encoding::parse_protocol(header).map(MatchCondition::protocol));
    }
    conditions.push(condition);
    MatchCondition::All(conditions)
}

/// Returns a condition for whether the left operand equals one of `elements`.
pub(super) fn equals_any_element_condition(left: &Value, elements: &[&Value]) -> MatchCondition {
    let values = || elements.iter().map(|element| element_value(element));
    if values().any(|value| value == "*") {
        return MatchCondition::Constant(true);
    }
    if let Some(parts) = left["concat"].as_array() {
        return MatchCondition::any(values().map(|value| {
            match value["concat"].as_array() {
                Some(values) if values.len() == parts.len() => MatchCondition::All(
                    parts
                        .iter()
                        .zip(values)
                        .map(|(part, value)| equals_any_element_condition(part, &[value]))
                        .collect(),
                ),
                _ => unsupported_condition(left),
            }
        }));
    }
    let Some(field) = parse_match_field(left) else {
        return parse_flags_comparison(left, "==", elements)
            .or_else(|| parse_nft_time(left, values()))
            .unwrap_or_else(|| unsupported_condition(left));
    };
    let ranges =
        |parse: &dyn Fn(&Value) -> Option<(u128, u128)>| values().map(parse).collect::<Option<RangeSet>>();
    let addresses =
        |family: IpFamily| Some(ranges(&parse_address_range)?.intersect(&family.all_encoded_addresses()));
    let bytes = |lookup_name: &dyn Fn(&str) -> Option<u128>| {
        ranges(&|value| parse_range(value, &|bound| parse_byte(bound, lookup_name)))
    };
    let any_of_names = |parse: &dyn Fn(&str) -> Option<MatchCondition>| {
        values().map(|value| parse(value.as_str()?)).collect::<Option<Vec<_>>>().map(MatchCondition::any)
    };
    let condition = match field {
        MatchField::Interface(side) => {
            Some(MatchCondition::any(values().map(|value| match str_or_empty(value) {
                name if name.is_empty() || name.contains('\\') => {
                    MatchCondition::Unsupported(WILDCARD_IN_SET_REASON.into())
                }
                name => MatchCondition::Interface(side, name.to_owned()),
            })))
        }
        MatchField::Address(side, family) => {
            addresses(family).map(|addresses| MatchCondition::Address(side, addresses))
        }
        MatchField::OriginalAddress(family) => addresses(family).map(MatchCondition::OriginalAddress),
        MatchField::Port(side) => ranges(&parse_port_range).map(|ports| port_condition(left, side, ports)),
        MatchField::OriginalPort => ranges(&parse_port_range).map(MatchCondition::OriginalPort),
        MatchField::Protocol => {
            bytes(&encoding::parse_protocol).map(|protocols| protocol_condition(left, protocols))
        }
        MatchField::IcmpType(protocol) => bytes(&|name| encoding::parse_icmp_type(protocol, name))
            .map(|types| MatchCondition::IcmpType(protocol, types)),
        // ICMP queries have code 0, which nft prints as `net-unreachable` (ICMP) or `no-route` (ICMPv6),
        // after the error code with that number.
        MatchField::IcmpCode => {
            bytes(&|name| Some(u128::from(!matches!(name, "net-unreachable" | "no-route"))))
                .map(|codes| MatchCondition::Constant(codes.contains(0)))
        }
        MatchField::Family => any_of_names(&|name| {
            Some(parse_family(name).map_or(MatchCondition::Constant(false), MatchCondition::Family))
        }),
        MatchField::Direction => {
            any_of_names(&|name| Some(MatchCondition::Reply.negated_if(name != "reply")))
        }
        MatchField::AddressType(side) => {
            any_of_names(&|name| Some(MatchCondition::from_address_type(side, name)))
        }
        MatchField::PacketType => any_of_names(&|name| Some(MatchCondition::from_packet_type(name))),
    };
    condition.unwrap_or_else(|| unsupported_condition(left))
}

/// Returns the condition for a port field. In a protocol without ports, `th` compares whatever bytes are at the
/// port's offset, so the result is unknown.
fn port_condition(left: &Value, side: PacketSide, ports: RangeSet) -> MatchCondition {
    let condition: MatchCondition = MatchCondition::Port(side, ports);
    if left["payload"]["protocol"] != "th" {
        return condition;
    }
    let reason: &str = "`th` also compares the headers of protocols that have no ports. Add \
        `meta l4proto { tcp, udp }` to the rule, and import again";
    let without_ports: MatchCondition = MatchCondition::All(vec![
        MatchCondition::Protocol(RangeSet::from_values(PROTOCOLS_WITH_PORTS)).negated_if(true),
        MatchCondition::Unsupported(reason.into()),
    ]);
    MatchCondition::any([condition, without_ports])
}

/// Returns the condition for a protocol field. `ip6 nexthdr` can also name an extension header.
fn protocol_condition(left: &Value, protocols: RangeSet) -> MatchCondition {
    let checks_extensions: bool = left["payload"]["field"] == "nexthdr"
        && protocols.overlaps(&RangeSet::from_values(IPV6_EXTENSION_HEADERS));
    let condition: MatchCondition = MatchCondition::Protocol(protocols);
    if !checks_extensions {
        return condition;
    }
    let guard: Guard = Guard::Other("the check for IPv6 extension headers".to_owned());
    MatchCondition::any([condition, MatchCondition::violates(guard)])
}

/// Converts a port comparison with `<`, `<=`, `>` or `>=`. Returns `None` for any other comparison.
pub(super) fn parse_port_comparison(left: &Value, operator: &str, right: &Value) -> Option<MatchCondition> {
    match (parse_match_field(left)?, operator) {
        (MatchField::Port(side), "<" | "<=" | ">" | ">=") => {
            Some(port_condition(left, side, numbers_satisfying(operator, right)?))
        }
        _ => None,
    }
}

/// Converts a comparison of the bitmask fields `ct state`, `ct status` or `tcp flags`. Returns `None` for
/// other fields or unsupported bits.
pub(super) fn parse_flags_comparison(
    left: &Value,
    operator: &str,
    elements: &[&Value],
) -> Option<MatchCondition> {
    let (field, mask): (&Value, Option<&Value>) = split_mask(left);
    let is_tcp = field["payload"]["protocol"] == "tcp" && field["payload"]["field"] == "flags";
    let key = if is_tcp { "flags" } else { str_or_empty(&field["ct"]["key"]) };
    let lookup_name: fn(&str) -> Option<u128> = match key {
        "flags" if is_tcp => encoding::parse_tcp_flag,
        "state" => |name| CT_STATES.iter().find(|(known, _)| *known == name).map(|(_, bit)| *bit),
        "status" => |name| (name == "dnat").then_some(CT_DNAT),
        _ => return None,
    };
    let mask = mask.map_or(Some(u128::MAX), |mask| parse_bitmask(mask, lookup_name))?;
    let values = elements
        .iter()
        .map(|element| parse_bitmask(element_value(element), lookup_name))
        .collect::<Option<Vec<_>>>()?;
    let is_equality = matches!(operator, "==" | "!=");
    let compare: fn(u128, u128) -> bool = match operator {
        "==" | "!=" => |bits, value| bits == value,
        "in" | "!" => |bits, value| bits & value != 0,
        "<" if is_tcp => |bits, value| bits < value,
        "<=" if is_tcp => |bits, value| bits <= value,
        ">" if is_tcp => |bits, value| bits > value,
        ">=" if is_tcp => |bits, value| bits >= value,
        _ => return None,
    };
    let is_match = |packet_bits: u128| {
        values.iter().any(|value| compare(packet_bits & mask, *value)) != matches!(operator, "!=" | "!")
    };
    Some(match key {
        "flags" => MatchCondition::All(vec![MatchCondition::protocol(TCP), tcp_flags_condition(&is_match)]),
        "state" => MatchCondition::State { new: is_match(8), established: is_match(2) },
        // Give up if the result could depend on status bits other than `dnat`.
        _ if is_equality && mask != CT_DNAT || !is_equality && values != [CT_DNAT] => return None,
        _ if is_match(CT_DNAT) == is_match(0) => MatchCondition::Constant(is_match(0)),
        _ => MatchCondition::Dnat.negated_if(is_match(0)),
    })
}

/// Converts a test of the TCP flags. A test that singles out only unusual segments is a guard, unless Tidegate
/// drops all of those segments as malformed.
fn tcp_flags_condition(is_match: &dyn Fn(u128) -> bool) -> MatchCondition {
    let results: [bool; 4] = ESSENTIAL_TCP_FLAG_COMBINATIONS.map(is_match);
    let usual_result: bool = results[0];
    if results.contains(&!usual_result) {
        return MatchCondition::TcpFlags(results);
    }
    if (0..=0xff).filter(|flags| are_tcp_flags_valid(*flags)).all(|flags| is_match(flags) == usual_result) {
        return MatchCondition::Constant(usual_result);
    }
    MatchCondition::violates(Guard::Other("the check for unusual TCP flags".to_owned()))
        .negated_if(usual_result)
}

/// Returns true if Tidegate's packet parser accepts these flags: at most one of FIN, SYN and RST, and ACK unless
/// SYN or RST is set.
fn are_tcp_flags_valid(flags: u128) -> bool {
    match flags & 0x07 {
        0x02 | 0x04 => true,
        0x00 | 0x01 => flags & 0x10 != 0,
        _ => false,
    }
}

/// Parses a bitmask given as a name, a number, a list, or values joined by `|`.
fn parse_bitmask(value: &Value, lookup_name: fn(&str) -> Option<u128>) -> Option<u128> {
    match value.get("|").unwrap_or(value).as_array() {
        Some(parts) => parts.iter().try_fold(0, |all, part| Some(all | parse_bitmask(part, lookup_name)?)),
        None => parse_byte(value, &lookup_name),
    }
}
