//! Parses one iptables rule. Each option is converted, is known to be harmless, or becomes an unsupported
//! condition or target.

use super::iptables_guards::{self, RuleContext};
use super::iptables_match::{parse_condition, parse_ipset_match};
use super::iptables_options::{Extension, RuleOption, parse_options};
use super::iptables_target::parse_target;
use super::ruleset::{DynamicList, MatchCondition, Rule, Table, Target};
use super::time_matches::parse_iptables_time;

/// Match extensions whose name alone imposes no condition. Their options are parsed individually.
const EXTENSIONS_WITHOUT_IMPLICIT_CONDITION: [&str; 15] = [
    "tcp",
    "udp",
    "sctp",
    "dccp",
    "udplite",
    "icmp",
    "icmp6",
    "icmpv6",
    "multiport",
    "iprange",
    "state",
    "conntrack",
    "comment",
    "addrtype",
    "pkttype",
];

/// The options that the kernel checks before all match extensions, wherever they stand in the rule.
const HEADER_OPTIONS: [&str; 12] = [
    "-s",
    "--source",
    "--src",
    "-d",
    "--destination",
    "--dst",
    "-i",
    "--in-interface",
    "-o",
    "--out-interface",
    "-p",
    "--protocol",
];

/// A rule, with the details that its table and its source location need.
#[derive(Default)]
pub(super) struct ParsedRule {
    pub(super) rule: Rule,
    pub(super) comment: Option<String>,
    /// The ipset that the rule adds addresses to.
    pub(super) filled_ipset: Option<String>,
    /// True if `-s` or `-d` lists several addresses. iptables creates one rule for each.
    pub(super) has_several_addresses: bool,
}

/// Parses the words of a rule that follow its chain name. Fails with an error message.
pub(super) fn parse_rule(
    args: &[String],
    table: &Table,
    context: &RuleContext<'_>,
) -> Result<ParsedRule, String> {
    let options: Vec<RuleOption<'_>> = parse_options(args)?;
    let mut parsed: ParsedRule = ParsedRule::default();
    let mut has_target: bool = false;
    let mut target_list: Option<DynamicList> = None;
    let is_address_type_per_interface: bool =
        options.iter().any(|option| option.name.starts_with("--limit-i"));
    for (index, option) in
        options.iter().enumerate().filter(|(_, option)| option.owning_match_or_target_index.is_none())
    {
        let condition: MatchCondition = match option.name {
            "-j" | "--jump" | "-g" | "--goto" => {
                if std::mem::replace(&mut has_target, true) {
                    return Err("the rule has more than one target".to_owned());
                }
                let target: Extension<'_> = Extension::new(option, index, &options)?;
                parsed.rule.log = matches!(target.name, "LOG" | "NFLOG" | "ULOG");
                parsed.filled_ipset = target.value("--add-set").map(str::to_owned);
                target_list = target.find("--add-set").and_then(|option| {
                    Some(DynamicList::new(
                        "ipset",
                        option.values.first()?,
                        option.values.get(1) == Some(&"dst"),
                    ))
                });
                parsed.rule.target = if matches!(option.name, "-g" | "--goto") {
                    Target::Goto(target.name.to_owned())
                } else if table.chains.contains_key(target.name) {
                    Target::Jump(target.name.to_owned())
                } else {
                    parse_target(&target, &mut parsed.rule.unimported_features)?
                };
                continue;
            }
            "-m" | "--match" => {
                let extension: Extension<'_> = Extension::new(option, index, &options)?;
                if extension.name == "recent" && extension.has("--set") {
                    let list: DynamicList = iptables_guards::recent_list(&extension);
                    parsed.rule.list_additions.push((list, parsed.rule.conditions.len()));
                }
                match extension.name {
                    name if EXTENSIONS_WITHOUT_IMPLICIT_CONDITION.contains(&name) => continue,
                    "set" => parse_ipset_match(&extension)?,
                    "time" if extension.has("--monthdays") => {
                        MatchCondition::unsupported("-m time --monthdays")
                    }
                    "time" => parse_iptables_time(&extension).unwrap_or_else(|| {
                        MatchCondition::Unsupported("the import cannot read the options of `-m time`".into())
                    }),
                    _ => iptables_guards::parse_match(&extension, context)?,
                }
            }
            "--comment" => {
                parsed.comment = Some(option.require_first_value()?.to_owned());
                continue;
            }
            "-c" | "--set-counters" => continue,
            "-f" | "--fragment" => iptables_guards::later_fragment(context).negated_if(option.negated),
            "--src-type" | "--dst-type" if is_address_type_per_interface => {
                MatchCondition::unsupported("-m addrtype --limit-iface")
            }
            name => {
                parsed.has_several_addresses |=
                    matches!(name, "-s" | "--source" | "--src" | "-d" | "--destination" | "--dst")
                        && option.values.iter().any(|value| value.contains(','));
                parse_condition(option, context.family)?.negated_if(option.negated)
            }
        };
        if HEADER_OPTIONS.contains(&option.name)
            && let Some((_, first_count)) = parsed.rule.list_additions.first()
        {
            parsed.rule.conditions.insert(*first_count, condition);
            parsed.rule.list_additions.iter_mut().for_each(|(_, count)| *count += 1);
        } else {
            parsed.rule.conditions.push(condition);
        }
    }
    parsed.rule.list_additions.extend(target_list.map(|list| (list, parsed.rule.conditions.len())));
    Ok(parsed)
}
