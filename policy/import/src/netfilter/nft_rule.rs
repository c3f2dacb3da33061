//! Parses the statements of one nftables rule.

use super::encoding::{IpFamily, TCP};
use super::nft_effects::{self, MARK_NOT_IMPORTED};
use super::nft_json::{
    has_key_other_than, has_only_flags, parse_address_range, parse_port_range, single_key_and_value,
    str_or_empty,
};
use super::nft_match::NamedObjects;
use super::ruleset::{MatchCondition, MssClamp, NatTarget, Rule, Target};
use serde_json::Value;

/// Converts an nftables rule to an equivalent list of rules. A map produces one rule for each of its values.
/// A rule that uses an iptables extension becomes a single `Target::IptablesExtension` placeholder, which holds
/// as much of the rule as the JSON shows.
pub(super) fn parse_rule<'j>(
    statements: &'j [Value],
    location_id: u32,
    objects: &mut NamedObjects<'j>,
) -> Result<Vec<Rule>, String> {
    let rules: Vec<Rule> = parse_statements(statements, location_id, objects)?;
    if statements.iter().all(|statement| statement.get("xt").is_none()) {
        return Ok(rules);
    }
    Ok(vec![match rules.as_slice() {
        [rule] if !matches!(rule.target, Target::Unsupported(_)) => {
            Rule { target: Target::IptablesExtension(Some(Box::new(rule.target.clone()))), ..rule.clone() }
        }
        [rule] => Rule { target: Target::IptablesExtension(None), ..rule.clone() },
        _ => Rule { location_id, target: Target::IptablesExtension(None), ..Rule::default() },
    }])
}

fn parse_statements<'j>(
    statements: &'j [Value],
    location_id: u32,
    objects: &mut NamedObjects<'j>,
) -> Result<Vec<Rule>, String> {
    let mut rule: Rule = Rule { location_id, ..Rule::default() };
    // A `notrack` or packet modification in the middle of a rule takes effect regardless of later matches, so
    // it becomes a separate rule.
    let mut rules: Vec<Rule> = Vec::new();
    for (index, statement) in statements.iter().enumerate() {
        let (name, body): (&str, &Value) = single_key_and_value(statement);
        rule.list_additions
            .extend(objects.list_filled_by(statement).map(|list| (list, rule.conditions.len())));
        if nft_effects::apply_statement(statements, index, objects, &mut rule)? {
            continue;
        }
        rule.target = match name {
            "match" => {
                let condition = objects.parse_match(body, &mut rule.unimported_features)?;
                rule.conditions.push(condition);
                continue;
            }
            "xt" => parse_iptables_extension(body, index + 1 == statements.len(), &mut rule),
            "mangle" => {
                let is_last: bool = index + 1 == statements.len();
                let target: Option<Target> = nft_effects::apply_mangle(body, is_last, objects, &mut rule)?;
                rules.extend(target.map(|target| Rule { target, log: false, ..rule.clone() }));
                continue;
            }
            "notrack" => {
                rules.push(Rule { target: Target::unsupported(name), ..rule.clone() });
                continue;
            }
            _ if has_unknown_option(name, body) => Target::Unsupported(
                format!("the `{name}` statement has an unknown option; matching traffic is denied").into(),
            ),
            "vmap" => {
                for (condition, verdict) in
                    objects.parse_map_into_conditions(body, &mut rule.unimported_features)?
                {
                    let target: Target = match self::parse_verdict(verdict) {
                        Target::Continue if index + 1 < statements.len() => Target::Unsupported(
                            "the part of this rule after `vmap` cannot be imported. Traffic that would \
                             reach that part is now denied"
                                .into(),
                        ),
                        target => target,
                    };
                    rules.push(with_condition_and_target(&rule, condition, target));
                }
                return Ok(rules);
            }
            "dnat" | "snat" | "masquerade" | "redirect" => {
                rule.conditions.extend(family_condition(str_or_empty(&body["family"])));
                if let ("map", map) = single_key_and_value(&body["addr"]) {
                    for (condition, nat_address) in
                        objects.parse_map_into_conditions(map, &mut rule.unimported_features)?
                    {
                        rules.push(with_condition_and_target(
                            &rule,
                            condition,
                            parse_nat(name, body, nat_address),
                        ));
                    }
                    return Ok(rules);
                }
                parse_nat(name, body, &body["addr"])
            }
            "reject" => {
                // The reject type implies a family or protocol match, which nft omits from its output.
                let reject_type = str_or_empty(&body["type"]);
                rule.conditions.extend(
                    family_condition(reject_type)
                        .or((reject_type == "tcp reset").then(|| MatchCondition::protocol(TCP))),
                );
                Target::Reject
            }
            _ => parse_verdict(statement),
        };
        if rule.target != Target::Continue {
            break;
        }
    }
    rules.push(rule);
    Ok(rules)
}

/// Returns the rule's packet count, if it has a counter.
pub(super) fn packet_count(statements: &[Value], objects: &NamedObjects<'_>) -> Option<u64> {
    let counter = statements.iter().rev().find_map(|statement| statement.get("counter"))?;
    objects.find("counter", str_or_empty(counter)).unwrap_or(counter)["packets"].as_u64()
}

fn with_condition_and_target(rule: &Rule, condition: MatchCondition, target: Target) -> Rule {
    Rule { conditions: rule.conditions.iter().cloned().chain([condition]).collect(), target, ..rule.clone() }
}

fn family_condition(name: &str) -> Option<MatchCondition> {
    match name {
        "ip" | "icmp" => Some(MatchCondition::Family(IpFamily::V4)),
        "ip6" | "icmpv6" => Some(MatchCondition::Family(IpFamily::V6)),
        _ => None,
    }
}

/// Returns true if a NAT or `reject` statement has a key or flag that the import does not know. The known flags
/// only influence the choice of the public port and address.
fn has_unknown_option(name: &str, body: &Value) -> bool {
    match name {
        "dnat" | "snat" | "masquerade" | "redirect" => {
            has_key_other_than(body, &["family", "addr", "port", "flags", "type_flags"])
                || !has_only_flags(&body["flags"], &["random", "fully-random", "persistent", "netmap"])
                || !has_only_flags(&body["type_flags"], &["interval", "concat", "prefix"])
        }
        "reject" => has_key_other_than(body, &["type", "expr"]),
        _ => false,
    }
}

/// Reads an iptables match or target, of which the JSON shows at most the name. Returns the target, which is
/// `Continue` for a match. Old versions of nft do not show the type, but a target is always the last statement.
fn parse_iptables_extension(body: &Value, is_last: bool, rule: &mut Rule) -> Target {
    let name: &str = str_or_empty(&body["name"]);
    if body["type"] == "match" || !is_last {
        if name != "comment" {
            let reason: String = format!(
                "neither `nft -j` nor `iptables-save` shows the options of `-m {name}`. Move the rules that \
                 were created with nft to a separate table, and export the ruleset again"
            );
            rule.conditions.push(MatchCondition::Unsupported(reason.into()));
        }
        return Target::Continue;
    }
    match name {
        "LOG" | "NFLOG" => {
            rule.log = true;
            Target::Continue
        }
        "MARK" | "CONNMARK" => {
            rule.unimported_features.push(MARK_NOT_IMPORTED.to_owned());
            Target::Continue
        }
        "TCPMSS" => Target::ClampMss(MssClamp::Unknown),
        "REJECT" => Target::Reject,
        "MASQUERADE" => Target::Masquerade,
        _ => Target::unsupported(&format!("-j {name}")),
    }
}

fn parse_verdict(verdict: &Value) -> Target {
    match single_key_and_value(verdict) {
        ("accept", Value::Null) => Target::Accept,
        ("drop", _) => Target::Drop,
        ("return", Value::Null) => Target::Return,
        ("continue", Value::Null) => Target::Continue,
        (name @ ("jump" | "goto"), jump) if has_key_other_than(jump, &["target"]) => Target::unsupported(name),
        ("jump", jump) => Target::Jump(str_or_empty(&jump["target"]).to_owned()),
        ("goto", jump) => Target::Goto(str_or_empty(&jump["target"]).to_owned()),
        ("tproxy", _) => Target::unsupported_redirect(),
        ("", _) => Target::Unsupported(
            "the `nft -j` output does not show the rule's action; to be safe, matching traffic is denied. If the rule \
             jumps to an anonymous chain (`jump { ... }`), use a named chain instead and export the ruleset \
             again"
                .into(),
        ),
        (name, _) => Target::unsupported(name),
    }
}

/// Converts a NAT statement to a target. `nat_address` is an address, an address range, or an address with a port.
fn parse_nat(name: &str, body: &Value, nat_address: &Value) -> Target {
    let (address, port) = match nat_address["concat"].as_array().map(Vec::as_slice) {
        Some([address, port]) => (address, port),
        _ => (nat_address, &body["port"]),
    };
    let port_range = parse_port_range(port);
    let is_netmap =
        body["flags"].to_string().contains("netmap") || body["type_flags"].to_string().contains("prefix");
    let addresses = parse_address_range(address)
        .filter(|(first, last)| first <= last && !is_netmap && (port_range.is_some() || port.is_null()));
    match (name, addresses.map(|address_range| NatTarget { address_range, port_range })) {
        ("masquerade", _) => Target::Masquerade,
        ("redirect", _) => Target::unsupported_redirect(),
        ("dnat", Some(target)) => Target::Dnat(target),
        (_, Some(target)) => Target::Snat(target),
        (_, None) => Target::Unsupported(
            format!(
                "a `{name}` statement cannot be imported if it translates to a prefix, or takes the address \
                 or port from an expression; matching traffic is denied"
            )
            .into(),
        ),
    }
}
