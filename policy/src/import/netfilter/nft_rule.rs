//! Parses the statements of one nftables rule.

use super::nft_match::{NamedObjects, address_range, kind, port_range, text};
use super::numbers::{IpFamily, TCP};
use super::ruleset::{LIMIT, NatTarget, Rule, Target, Test};
use serde_json::Value;

/// Converts an nftables rule to an equivalent list of rules. A map produces one rule for each of its values.
/// A rule that uses an iptables extension becomes a single `Target::Hidden` placeholder.
pub(super) fn read<'j>(
    statements: &'j [Value],
    place: u32,
    objects: &mut NamedObjects<'j>,
) -> Result<Vec<Rule>, String> {
    let mut rule = Rule { place, ..Rule::default() };
    if statements.iter().any(|statement| statement.get("xt").is_some()) {
        let visible: Option<Target> =
            statements.last().map(verdict).filter(|target| !matches!(target, Target::Unknown(_)));
        return Ok(vec![Rule { target: Target::Hidden(visible.map(Box::new)), ..rule }]);
    }
    // A `notrack` or packet modification in the middle of a rule takes effect regardless of later matches, so
    // it becomes a separate rule.
    let mut rules = Vec::new();
    for (index, statement) in statements.iter().enumerate() {
        let (name, body) = kind(statement);
        rule.target = match name {
            "match" => {
                let test = objects.test(body, &mut rule.missing)?;
                rule.tests.push(test);
                continue;
            }
            "log" => {
                rule.log = true;
                continue;
            }
            "counter" | "flow" | "ct helper" | "ct timeout" | "secmark" | "last" => continue,
            "limit" | "ct count" | "quota" => {
                limit(name, body, objects, &mut rule);
                continue;
            }
            "set" | "map" | "meter" => {
                let inner =
                    body["stmt"].as_array().map_or(std::slice::from_ref(&body["stmt"]), Vec::as_slice);
                let of_set = objects.find("set", text(&body["set"]).trim_start_matches('@'));
                let inner =
                    inner.iter().chain(of_set.and_then(|set| set["stmt"].as_array()).into_iter().flatten());
                for (name, body) in inner.map(kind).filter(|(name, _)| !matches!(*name, "" | "counter")) {
                    limit(name, body, objects, &mut rule);
                }
                continue;
            }
            "mangle" => {
                rules.extend(mangle(body).map(|target| Rule { target, log: false, ..rule.clone() }));
                continue;
            }
            "notrack" => {
                rules.push(Rule { target: Target::unknown(name), ..rule.clone() });
                continue;
            }
            "vmap" => {
                for (test, verdict) in objects.map(body, &mut rule.missing)? {
                    let target: Target = match self::verdict(verdict) {
                        Target::Continue if index + 1 < statements.len() => Target::Unknown(
                            "the part of this rule after `vmap` cannot be imported. Traffic that would \
                             reach that part is now denied"
                                .into(),
                        ),
                        target => target,
                    };
                    rules.push(with(&rule, test, target));
                }
                return Ok(rules);
            }
            "dnat" | "snat" | "masquerade" | "redirect" => {
                rule.tests.extend(family(text(&body["family"])));
                if let ("map", map) = kind(&body["addr"]) {
                    for (test, to) in objects.map(map, &mut rule.missing)? {
                        rules.push(with(&rule, test, nat(name, body, to)));
                    }
                    return Ok(rules);
                }
                nat(name, body, &body["addr"])
            }
            "reject" => {
                // The reject type implies a family or protocol match, which nft omits from its output.
                let answer = text(&body["type"]);
                rule.tests.extend(family(answer).or((answer == "tcp reset").then(|| Test::protocol(TCP))));
                Target::Reject
            }
            _ => verdict(statement),
        };
        if rule.target != Target::Continue {
            break;
        }
    }
    rules.push(rule);
    Ok(rules)
}

/// Returns the rule's packet count, if it has a counter.
pub(super) fn packets(statements: &[Value], objects: &NamedObjects<'_>) -> Option<u64> {
    let counter = statements.iter().rev().find_map(|statement| statement.get("counter"))?;
    objects.find("counter", text(counter)).unwrap_or(counter)["packets"].as_u64()
}

fn with(rule: &Rule, test: Test, target: Target) -> Rule {
    Rule { tests: rule.tests.iter().cloned().chain([test]).collect(), target, ..rule.clone() }
}

fn family(name: &str) -> Option<Test> {
    match name {
        "ip" | "icmp" => Some(Test::Family(IpFamily::V4)),
        "ip6" | "icmpv6" => Some(Test::Family(IpFamily::V6)),
        _ => None,
    }
}

fn limit(name: &str, body: &Value, objects: &NamedObjects<'_>, rule: &mut Rule) {
    let limit = if body.is_object() {
        Some(body).filter(|body| body.get("map").is_none())
    } else {
        objects.find(name, text(body))
    };
    match limit.filter(|_| name == "limit" || name == "ct count") {
        Some(limit) => {
            rule.tests.push(Test::Is(limit["inv"] != true));
            rule.missing.push(LIMIT.to_owned());
        }
        None => rule.tests.push(Test::unknown(name)),
    }
}

fn verdict(verdict: &Value) -> Target {
    match kind(verdict) {
        ("accept", _) => Target::Accept,
        ("drop", _) => Target::Drop,
        ("return", _) => Target::Return,
        ("continue", _) => Target::Continue,
        ("jump", to) => Target::Jump(text(&to["target"]).to_owned()),
        ("goto", to) => Target::Goto(text(&to["target"]).to_owned()),
        ("tproxy", _) => Target::redirect(),
        ("", _) => Target::Unknown(
            "the `nft -j` output does not show the rule's action; to be safe, matching traffic is denied. If the rule \
             jumps to an anonymous chain (`jump { ... }`), use a named chain instead and export the ruleset \
             again"
                .into(),
        ),
        (name, _) => Target::unknown(name),
    }
}

/// Returns the target that corresponds to a packet modification, or `None` if the modification does not
/// affect the flow.
fn mangle(body: &Value) -> Option<Target> {
    let (name, key) = kind(&body["key"]);
    match (name, text(&key["field"])) {
        ("tcp option", "size") => {
            Some(Target::Mss(body["value"].as_u64().and_then(|mss| mss.try_into().ok())))
        }
        ("meta" | "ct" | "tcp option", _)
        | ("payload", "dscp" | "ecn" | "ttl" | "hoplimit" | "flowlabel") => None,
        (_, field) => Some(Target::unknown(&format!("{field} set"))),
    }
}

/// Converts a NAT statement to a target. `to` is an address, an address range, or an address with a port.
fn nat(name: &str, body: &Value, to: &Value) -> Target {
    let (address, port) = match to["concat"].as_array().map(Vec::as_slice) {
        Some([address, port]) => (address, port),
        _ => (to, &body["port"]),
    };
    let ports = port_range(port);
    let is_netmap =
        body["flags"].to_string().contains("netmap") || body["type_flags"].to_string().contains("prefix");
    let to = address_range(address)
        .filter(|(first, last)| first <= last && !is_netmap && (ports.is_some() || port.is_null()));
    match (name, to.map(|addresses| NatTarget { addresses, ports })) {
        ("masquerade", _) => Target::Masquerade,
        ("redirect", _) => Target::redirect(),
        ("dnat", Some(to)) => Target::Dnat(to),
        (_, Some(to)) => Target::Snat(to),
        (_, None) => Target::Unknown(
            format!(
                "a `{name}` statement cannot be imported if it translates to a prefix, or takes the address \
                 or port from an expression; matching traffic is denied"
            )
            .into(),
        ),
    }
}
