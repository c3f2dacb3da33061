//! Converts the iptables matches that ordinary traffic passes: limits, reverse-path checks, IPsec policies,
//! and checks for abnormal packets.

use super::encoding::IpFamily;
use super::iptables_options::{Extension, RuleOption, parse_options, require_no_octal_numbers, split_args};
use super::ruleset::{DynamicList, ESSENTIAL_TCP_FLAG_COMBINATIONS, Guard, MatchCondition};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The range of MSS values that ordinary hosts announce.
const ORDINARY_MSS: (u32, u32) = (537, 9000);
const DEFAULT_HASHLIMIT_BURST: u32 = 5;
/// Words that show that a ruleset uses conntrack.
const CONNTRACK_WORDS: [&str; 5] = ["--ctstate", "--state", "MASQUERADE", "--to-source", "--to-destination"];

/// Properties of a whole file that determine what a match means.
#[derive(Default)]
pub(super) struct FileFacts {
    /// True if the ruleset uses conntrack, which reassembles fragments before any rule sees them.
    uses_conntrack: bool,
    /// The `recent` lists that rules fill.
    filled_recent_lists: BTreeSet<String>,
}

impl FileFacts {
    /// Collects the facts. Invalid lines are skipped here, and rejected when their table is parsed.
    pub(super) fn scan(text: &str) -> FileFacts {
        let mut facts: FileFacts = FileFacts::default();
        for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
            facts.uses_conntrack =
                facts.uses_conntrack || line.split_whitespace().any(|word| CONNTRACK_WORDS.contains(&word));
            if line.contains("recent")
                && let Some(words) = line.find('-').and_then(|start| split_args(&line[start..]))
                && let Ok(options) = parse_options(&words)
            {
                facts.add_recent_lists(&options);
            }
        }
        facts
    }

    /// Records the lists that a rule fills.
    fn add_recent_lists(&mut self, options: &[RuleOption<'_>]) {
        for (index, option) in options.iter().enumerate().filter(|(_, option)| option.values == ["recent"]) {
            if let Ok(recent) = Extension::new(option, index, options)
                && recent.has("--set")
            {
                self.filled_recent_lists.insert(recent_list_name(&recent).to_owned());
            }
        }
    }
}

/// What the meaning of a rule depends on, besides its own text.
pub(super) struct RuleContext<'c> {
    pub(super) facts: &'c FileFacts,
    pub(super) family: IpFamily,
}

/// Returns the condition for a match that is evaluated as a unit. An unknown match is unsupported.
pub(super) fn parse_match(
    extension: &Extension<'_>,
    context: &RuleContext<'_>,
) -> Result<MatchCondition, String> {
    Ok(match extension.name {
        "limit" => MatchCondition::violates_other("the rate limit for all sources together")
            .negated_if(extension.find("--limit").is_none_or(|limit| !limit.negated)),
        "hashlimit" => parse_hashlimit(extension, context.family)?,
        "connlimit" => parse_connlimit(extension, context.family)?,
        "recent" => parse_recent(extension, context)?,
        "rpfilter" => {
            let violation: MatchCondition = match extension.has("--loose") {
                true => MatchCondition::violates_other("the loose reverse-path check"),
                false => MatchCondition::violates(Guard::ReversePath),
            };
            violation.negated_if(!extension.has("--invert"))
        }
        // Tidegate does not terminate IPsec, so no packet uses an IPsec policy.
        "policy" if extension.find("--pol").is_none_or(|policy| !policy.negated) => {
            MatchCondition::violates_other("the match on IPsec policies")
                .negated_if(extension.value("--pol") == Some("none"))
        }
        "rt" if matches_only_dropped_routing_headers(extension) => MatchCondition::Constant(false),
        "rt" => MatchCondition::violates_other("the check for IPv6 routing headers"),
        "frag" => MatchCondition::violates_other("the check for IPv6 fragments"),
        "tcpmss" => parse_tcpmss(extension)?,
        name => MatchCondition::unsupported(&format!("-m {name}")),
    })
}

/// Returns the condition for `-f`, which matches all fragments of a packet but the first.
pub(super) fn later_fragment(context: &RuleContext<'_>) -> MatchCondition {
    match context.facts.uses_conntrack {
        true => MatchCondition::Constant(false),
        false => MatchCondition::violates_other("the check for fragments"),
    }
}

/// Returns true if `-m rt` requires type 0 or remaining segments. Tidegate drops such packets itself.
fn matches_only_dropped_routing_headers(rt: &Extension<'_>) -> bool {
    rt.options.iter().any(|option| match (option.name, &option.values[..]) {
        ("--rt-type", ["0"]) => !option.negated,
        ("--rt-segsleft", ["0"]) => option.negated,
        _ => false,
    })
}

fn parse_tcpmss(tcpmss: &Extension<'_>) -> Result<MatchCondition, String> {
    let option: &RuleOption<'_> = tcpmss.find("--mss").ok_or("match tcpmss requires --mss")?;
    let (first, last): (u32, u32) = option.parse_value(|text| {
        let (first, last): (&str, &str) = text.split_once(':').unwrap_or((text, text));
        let parse_bound = |bound: &str, default: u32| match bound {
            "" => Some(default),
            _ => require_no_octal_numbers(bound)?.parse::<u32>().ok(),
        };
        Some((parse_bound(first, 0)?, parse_bound(last, 0xffff)?))
    })?;
    let violation: MatchCondition = MatchCondition::violates_other("the check for an abnormal TCP MSS");
    let in_range: MatchCondition = if last < ORDINARY_MSS.0 {
        violation
    } else if first <= ORDINARY_MSS.0 && last >= ORDINARY_MSS.1 {
        // Only segments with SYN have the MSS option.
        let has_syn: [bool; 4] = ESSENTIAL_TCP_FLAG_COMBINATIONS.map(|flags| flags & 0x02 != 0);
        MatchCondition::All(vec![MatchCondition::TcpFlags(has_syn), violation.negated_if(true)])
    } else {
        MatchCondition::unsupported("-m tcpmss")
    };
    Ok(in_range.negated_if(option.negated))
}

fn parse_connlimit(connlimit: &Extension<'_>, family: IpFamily) -> Result<MatchCondition, String> {
    let (threshold, matches_below): (&RuleOption<'_>, bool) =
        find_threshold(connlimit, "--connlimit-above", &["--connlimit-upto"])?;
    let max: u32 = threshold.parse_number()?;
    let prefix_len: Option<u8> = parse_mask(connlimit.find("--connlimit-mask"), family)?;
    let violation: MatchCondition = match (connlimit.has("--connlimit-daddr"), prefix_len) {
        // The count includes the packet's own connection.
        _ if max == 0 => MatchCondition::Constant(true),
        (_, Some(0)) => MatchCondition::violates_other("the connection limit for all hosts together"),
        (false, _) => MatchCondition::violates(Guard::SessionsPerSource { max, prefix_len }),
        (true, None) => MatchCondition::violates(Guard::SessionsPerDestination { max }),
        (true, Some(_)) => MatchCondition::violates_other("the connection limit per destination network"),
    };
    Ok(violation.negated_if(matches_below))
}

fn parse_hashlimit(hashlimit: &Extension<'_>, family: IpFamily) -> Result<MatchCondition, String> {
    let (threshold, matches_below): (&RuleOption<'_>, bool) =
        find_threshold(hashlimit, "--hashlimit-above", &["--hashlimit-upto", "--hashlimit"])?;
    let rate: &str = threshold.parse_value(Some)?;
    let prefix_len: Option<u8> = parse_mask(hashlimit.find("--hashlimit-srcmask"), family)?;
    let is_per_source: bool = hashlimit.value("--hashlimit-mode") == Some("srcip") && prefix_len != Some(0);
    let violation: MatchCondition = match parse_packet_rate(rate) {
        Some((count, period_s)) if is_per_source && !hashlimit.has("--hashlimit-rate-match") => {
            let burst: u32 = hashlimit.number("--hashlimit-burst")?.unwrap_or(DEFAULT_HASHLIMIT_BURST);
            MatchCondition::violates(Guard::RatePerSource { count, period_s, burst, prefix_len })
        }
        None if rate.to_ascii_lowercase().contains("b/") => MatchCondition::violates(Guard::Bandwidth(
            format!("the bandwidth limit of {rate} (`-m hashlimit`)"),
        )),
        _ => MatchCondition::violates_other(&format!("the rate limit of {rate} (`-m hashlimit`)")),
    };
    Ok(violation.negated_if(matches_below))
}

fn parse_recent(recent: &Extension<'_>, context: &RuleContext<'_>) -> Result<MatchCondition, String> {
    if let Some(set) = recent.find("--set") {
        return Ok(MatchCondition::Constant(!set.negated));
    }
    let Some(check) = ["--update", "--rcheck", "--remove"].into_iter().find_map(|name| recent.find(name))
    else {
        return Ok(MatchCondition::unsupported("-m recent"));
    };
    let list: &str = recent_list_name(recent);
    let prefix_len: Option<u8> = parse_mask(recent.find("--mask"), context.family)?;
    let is_per_source: bool = !recent.has("--rdest") && prefix_len != Some(0);
    let in_list: MatchCondition = match (recent.number("--hitcount")?, recent.number("--seconds")?) {
        (Some(hits @ 2..), Some(period_s @ 1..)) if is_per_source => {
            // Usually an earlier rule has already counted the current packet, which is then the last hit.
            MatchCondition::violates(Guard::RatePerSource {
                count: hits - 1,
                period_s,
                burst: hits - 1,
                prefix_len,
            })
        }
        (Some(2..), _) => {
            MatchCondition::violates_other(&format!("the hit count of the `recent` list {list}"))
        }
        _ if context.facts.filled_recent_lists.contains(list) => MatchCondition::any([
            MatchCondition::violates_other(&format!("the check against the `recent` list {list}")),
            MatchCondition::AddedItself(recent_list(recent)),
        ]),
        _ => MatchCondition::Unsupported(
            format!("no rule fills the `recent` list {list}, so its contents are unknown").into(),
        ),
    };
    Ok(in_list.negated_if(check.negated))
}

pub(super) fn recent_list(recent: &Extension<'_>) -> DynamicList {
    DynamicList::new("the `recent` list", recent_list_name(recent), recent.has("--rdest"))
}

fn recent_list_name<'o>(recent: &Extension<'o>) -> &'o str {
    recent.value("--name").unwrap_or("DEFAULT")
}

/// Returns the option that sets a limit, and true if the match applies to traffic below the limit.
fn find_threshold<'o>(
    extension: &Extension<'o>,
    above: &str,
    below: &[&str],
) -> Result<(&'o RuleOption<'o>, bool), String> {
    match (extension.find(above), below.iter().find_map(|name| extension.find(name))) {
        (Some(option), None) => Ok((option, option.negated)),
        (None, Some(option)) => Ok((option, !option.negated)),
        _ => Err(format!("match {} requires either {above} or {}", extension.name, below.join(" or "))),
    }
}

/// Parses the prefix length or netmask that groups addresses. Returns `None` for single addresses.
fn parse_mask(option: Option<&RuleOption<'_>>, family: IpFamily) -> Result<Option<u8>, String> {
    let Some(option) = option else { return Ok(None) };
    let address_bits: u8 = if family == IpFamily::V4 { 32 } else { 128 };
    let prefix_len: u8 = option.parse_value(|text| match text.parse::<IpAddr>() {
        Ok(mask) => ipnet::ip_mask_to_prefix(mask).ok(),
        Err(_) => require_no_octal_numbers(text)?.parse::<u8>().ok(),
    })?;
    Ok((prefix_len < address_bits).then_some(prefix_len))
}

/// Parses a rate such as `10/min` into a packet count and a period in seconds. Returns `None` for a byte rate.
fn parse_packet_rate(text: &str) -> Option<(u32, u32)> {
    let (count, unit): (&str, &str) = text.split_once('/').unwrap_or((text, "second"));
    let (_, period_s): (&str, u32) = [("second", 1), ("minute", 60), ("hour", 3600), ("day", 86_400)]
        .into_iter()
        .find(|(name, _)| name.starts_with(&unit.to_ascii_lowercase()))?;
    Some((count.parse::<u32>().ok().filter(|count| *count > 0)?, period_s))
}
