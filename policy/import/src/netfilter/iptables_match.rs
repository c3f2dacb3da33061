//! Converts the iptables options that compare a field of a packet or of its flow.

use super::encoding::{self, ICMP, ICMPV6, IpFamily, MAX_PORT};
use super::iptables_options::{Extension, RuleOption, require_no_octal_numbers};
use super::ranges::RangeSet;
use super::ruleset::{ESSENTIAL_TCP_FLAG_COMBINATIONS, Guard, MatchCondition, PacketSide};
use std::net::IpAddr;

const FIN: u128 = 0x01;
const SYN: u128 = 0x02;
const RST: u128 = 0x04;
const ACK: u128 = 0x10;

/// Returns the condition for an option, without its negation. An unknown option is an unsupported condition.
pub(super) fn parse_condition(option: &RuleOption<'_>, family: IpFamily) -> Result<MatchCondition, String> {
    let side = match option.name {
        "-s" | "--source" | "--src" | "--src-range" | "-i" | "--in-interface" | "--sport"
        | "--source-port" | "--sports" | "--source-ports" | "--src-type" => PacketSide::Source,
        _ => PacketSide::Destination,
    };
    let any_of_list = |to_condition: &dyn Fn(&str) -> MatchCondition| {
        Ok::<_, String>(MatchCondition::any(option.parse_value(Some)?.split(',').map(to_condition)))
    };
    Ok(match option.name {
        "-s" | "--source" | "--src" | "-d" | "--destination" | "--dst" | "--src-range" | "--dst-range"
        | "--ctorigdst" => match option.parse_value(|text| parse_addresses(text, family))? {
            Some(addresses) if option.name == "--ctorigdst" => MatchCondition::OriginalAddress(addresses),
            Some(addresses) => MatchCondition::Address(side, addresses),
            None => MatchCondition::Unsupported("non-contiguous netmasks are not supported".into()),
        },
        "-i" | "--in-interface" | "-o" | "--out-interface" => {
            // The wildcard of iptables is `+`. It takes `*` literally, unlike `Condition::Interface`.
            let name: &str = option.parse_value(|name| Some(name).filter(|name| !name.ends_with('*')))?;
            MatchCondition::Interface(
                side,
                name.strip_suffix('+').map_or(name.to_owned(), |start| format!("{start}*")),
            )
        }
        "-p" | "--protocol" => match option.parse_value(require_no_octal_numbers)? {
            "all" | "ALL" | "0" => MatchCondition::Constant(true),
            name => encoding::parse_protocol(name)
                .map_or_else(|| MatchCondition::unsupported(&format!("-p {name}")), MatchCondition::protocol),
        },
        "--sport"
        | "--source-port"
        | "--sports"
        | "--source-ports"
        | "--dport"
        | "--destination-port"
        | "--dports"
        | "--destination-ports" => MatchCondition::Port(side, parse_ports(option)?),
        "--ports" => {
            let ports = parse_ports(option)?;
            MatchCondition::any(
                [PacketSide::Source, PacketSide::Destination]
                    .map(|side| MatchCondition::Port(side, ports.clone())),
            )
        }
        "--ctorigdstport" => MatchCondition::OriginalPort(parse_ports(option)?),
        "--icmp-type" | "--icmpv6-type" => {
            let protocol = if option.name == "--icmp-type" { ICMP } else { ICMPV6 };
            let text: &str = option.parse_value(require_no_octal_numbers)?;
            let (name, code) = text.split_once('/').unwrap_or((text, "0"));
            match encoding::parse_icmp_type(protocol, name) {
                _ if name == "any" || name == "255" && protocol == ICMP => MatchCondition::Constant(true),
                // Ordinary ICMP queries have code 0.
                Some(number) if code == "0" => {
                    MatchCondition::IcmpType(protocol, RangeSet::from_values([number]))
                }
                Some(number) => MatchCondition::All(vec![
                    MatchCondition::IcmpType(protocol, RangeSet::from_values([number])),
                    MatchCondition::violates(Guard::Other("the check of ICMP codes".to_owned())),
                ]),
                None => MatchCondition::unsupported(&format!("ICMP type {name}")),
            }
        }
        "--syn" => tcp_flags_condition(FIN | SYN | RST | ACK, SYN),
        "--tcp-flags" => {
            let parse_flags = |list: &&str| {
                list.split(',').try_fold(0, |bits, flag| Some(bits | encoding::parse_tcp_flag(flag)?))
            };
            match option.values.iter().map(parse_flags).collect::<Vec<_>>()[..] {
                [Some(mask), Some(set)] => tcp_flags_condition(mask, set),
                _ => return Err(option.parse_error_message()),
            }
        }
        "--state" | "--ctstate" => any_of_list(&|state| match state.to_ascii_uppercase().as_str() {
            "NEW" => MatchCondition::State { new: true, established: false },
            "ESTABLISHED" => MatchCondition::State { new: false, established: true },
            "RELATED" | "INVALID" | "UNTRACKED" => MatchCondition::State { new: false, established: false },
            "DNAT" => MatchCondition::Dnat,
            other => MatchCondition::unsupported(&format!("--ctstate {other}")),
        })?,
        "--ctdir" => {
            MatchCondition::Reply.negated_if(!option.parse_value(Some)?.eq_ignore_ascii_case("REPLY"))
        }
        "--src-type" | "--dst-type" => any_of_list(&|name| MatchCondition::from_address_type(side, name))?,
        "--pkt-type" => MatchCondition::from_packet_type(option.parse_value(Some)?),
        name => MatchCondition::unsupported(name),
    })
}

/// Returns the condition for `-m set`. Only a test of one address can use an address list.
pub(super) fn parse_ipset_match(set: &Extension<'_>) -> Result<MatchCondition, String> {
    let Some(test) = set.find("--match-set").or(set.find("--set")) else {
        return Ok(MatchCondition::unsupported("-m set"));
    };
    let name: &str = test.require_first_value()?;
    let is_membership_test: bool = set.options.iter().all(|option| {
        option.name == test.name || matches!(option.name, "--update-counters" | "--update-subcounters")
    });
    let condition: MatchCondition = match test.values[..] {
        [_, "src"] if is_membership_test => MatchCondition::InIpset(PacketSide::Source, name.into()),
        [_, "dst"] if is_membership_test => MatchCondition::InIpset(PacketSide::Destination, name.into()),
        _ => MatchCondition::Unsupported(
            format!("the rule tests more than a single address against ipset {name}").into(),
        ),
    };
    Ok(condition.negated_if(test.negated))
}

/// Returns the condition that the TCP flags in `mask` equal `set`. A test that singles out only segments that
/// a connection does not need is a guard, unless Tidegate drops all of those segments anyway.
fn tcp_flags_condition(mask: u128, set: u128) -> MatchCondition {
    let results: [bool; 4] = ESSENTIAL_TCP_FLAG_COMBINATIONS.map(|flags| flags & mask == set);
    let is_valid =
        |flags: &u128| flags & (SYN | RST | ACK) != 0 && (flags & (FIN | SYN | RST)).count_ones() <= 1;
    let is_guard: bool = results == [results[0]; 4]
        && (0..=0xff_u128).filter(is_valid).any(|flags| (flags & mask == set) != results[0]);
    if is_guard {
        MatchCondition::violates(Guard::Other("the check of TCP flags".to_owned())).negated_if(results[0])
    } else {
        MatchCondition::TcpFlags(results)
    }
}

/// Parses a list of prefixes, ranges or addresses with netmasks. Returns `Some(None)` for a non-contiguous
/// netmask, and `None` for invalid input.
fn parse_addresses(list: &str, family: IpFamily) -> Option<Option<RangeSet>> {
    let mut ranges = Vec::new();
    for text in list.split(',') {
        if text.contains(':') != (family == IpFamily::V6) || require_no_octal_numbers(text).is_none() {
            return None;
        }
        let masked =
            text.split_once('/').and_then(|(address, mask)| Some((address, mask.parse::<IpAddr>().ok()?)));
        ranges.push(match (text.split_once('-'), masked) {
            (Some((first, last)), _) => (encoding::parse_prefix(first)?.0, encoding::parse_prefix(last)?.1),
            (None, Some((address, mask))) => match ipnet::ip_mask_to_prefix(mask) {
                Ok(length) => encoding::parse_prefix(&format!("{address}/{length}"))?,
                Err(_) => return Some(None),
            },
            (None, None) => encoding::parse_prefix(text)?,
        });
    }
    Some(Some(ranges.into_iter().collect::<RangeSet>().intersect(&family.all_encoded_addresses())))
}

/// Parses a port list such as `ssh,80,5000:5010`. A range may be open-ended.
fn parse_ports(option: &RuleOption<'_>) -> Result<RangeSet, String> {
    let parse_bound = |bound: &str, default: u128| -> Result<u128, String> {
        if bound.is_empty() {
            Ok(default)
        } else if bound.starts_with(|c: char| c.is_ascii_alphabetic()) {
            encoding::parse_service_name(bound)
                .ok_or_else(|| format!("unknown service name `{bound}`; use the port number instead"))
        } else {
            parse_port(bound).ok_or_else(|| option.parse_error_message())
        }
    };
    let mut ranges: Vec<(u128, u128)> = Vec::new();
    for text in option.parse_value(Some)?.split(',') {
        let (first, last): (&str, &str) = text.split_once(':').unwrap_or((text, text));
        let range: (u128, u128) = (parse_bound(first, 0)?, parse_bound(last, MAX_PORT)?);
        if text.is_empty() || range.0 > range.1 {
            return Err(option.parse_error_message());
        }
        ranges.push(range);
    }
    Ok(ranges.into_iter().collect())
}

pub(super) fn parse_port(text: &str) -> Option<u128> {
    require_no_octal_numbers(text)?.parse::<u16>().ok().map(u128::from)
}
