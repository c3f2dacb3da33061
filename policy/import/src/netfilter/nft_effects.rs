//! Parses the nftables statements that have no verdict: limits, set updates, marks, helpers and accounting.
//!
//! Many of these statements are also conditions. If the kernel cannot evaluate an operand, such as a map that
//! lacks the key or an IPv4 address of an IPv6 packet, it skips the rest of the rule.

use super::encoding::TCP;
use super::nft_fields::with_protocol_dependencies;
use super::nft_guards;
use super::nft_json::{
    has_key_other_than, has_unknown_expression_key, list_items, single_key_and_value, str_or_empty,
    unsupported_condition,
};
use super::nft_match::{NamedObjects, is_accounting_statement, set_operation_and_name};
use super::ruleset::{MatchCondition, MssClamp, Rule, Target};
use serde_json::Value;

pub(super) const MARK_NOT_IMPORTED: &str = "the mark is not set: Tidegate has no marks, so routing and shaping that depend on them must be set up again";

/// Adds the conditions and unimported effects of the statement at `index` to `rule`. Returns false, without
/// changing the rule, if the statement is not one of those without a verdict.
pub(super) fn apply_statement<'j>(
    statements: &'j [Value],
    index: usize,
    objects: &mut NamedObjects<'j>,
    rule: &mut Rule,
) -> Result<bool, String> {
    let Some(statement) = statements.get(index) else { return Ok(false) };
    let (name, body): (&str, &Value) = single_key_and_value(statement);
    if name == "meter" || set_operation_and_name(statement).is_some() {
        apply_set_update(statement, objects, rule)?;
        return Ok(true);
    }
    match name {
        "log" => rule.log = true,
        // These statements cannot affect a verdict.
        "counter" | "last" | "secmark" => {}
        // The kernel skips the rest of the rule unless it offloads the flow, which must be established.
        "flow" => rule.conditions.extend([
            MatchCondition::State { new: false, established: true },
            MatchCondition::unsupported("flow add"),
        ]),
        "reset" if body.get("tcp option").is_some() => rule.conditions.push(MatchCondition::protocol(TCP)),
        "limit" | "ct count" | "quota" => rule.conditions.push(limit_condition(name, body, None, objects)),
        "ct helper" => rule.unimported_features.extend(describe_helper(body, statements, objects)),
        "ct timeout" => {
            rule.unimported_features
                .push("the conntrack timeouts are not imported; set `timeout` instead".into());
        }
        "ct expectation" => rule.unimported_features.push(
            "the conntrack expectation is not imported, so the related connections need their own rule"
                .into(),
        ),
        "dup" => rule.unimported_features.push("the duplication of packets is not imported".into()),
        _ => return Ok(false),
    }
    if index + 1 < statements.len() {
        // A map can select the named object, or the destination of `dup`.
        let operands: [&Value; 3] = [body, &body["addr"], &body["dev"]];
        for operand in operands.into_iter().filter(|operand| operand.get("map").is_some()) {
            let condition: MatchCondition = evaluation_condition(operand, objects, rule)?;
            rule.conditions.push(condition);
        }
    }
    Ok(true)
}

/// Converts a limit that is written inline or refers to a named object.
fn limit_condition(
    name: &str,
    body: &Value,
    key: Option<&Value>,
    objects: &NamedObjects<'_>,
) -> MatchCondition {
    let definition: Option<&Value> = body.as_str().map_or(Some(body), |object| objects.find(name, object));
    definition
        .and_then(|definition| nft_guards::parse_limit(name, definition, key))
        .unwrap_or_else(|| MatchCondition::unsupported(name))
}

/// Converts a meter or a statement that changes a set. With a limit for each element, the statement is a guard.
fn apply_set_update<'j>(
    statement: &'j Value,
    objects: &mut NamedObjects<'j>,
    rule: &mut Rule,
) -> Result<(), String> {
    let (name, body): (&str, &Value) = single_key_and_value(statement);
    let update: Option<(&str, &str)> = set_operation_and_name(statement);
    let (key, known_keys): (&Value, [&str; 4]) = match name {
        "meter" => (&body["key"], ["name", "key", "stmt", "size"]),
        _ => (&body["elem"], ["op", "elem", "set", "stmt"]),
    };
    let condition: MatchCondition = match key.is_null() || has_key_other_than(body, &known_keys) {
        true => MatchCondition::unsupported("the result of a set update"),
        false => evaluation_condition(key, objects, rule)?,
    };
    rule.conditions.push(condition);
    let element_statements: &[Value] = match (update, list_items(&body["stmt"])) {
        (Some(("delete", _)), _) => &[],
        (Some((_, set)), []) => objects.find("set", set).map_or(&[][..], |set| list_items(&set["stmt"])),
        (_, inline) => inline,
    };
    let limits: Vec<MatchCondition> = element_statements
        .iter()
        .filter(|statement| !is_accounting_statement(statement))
        .map(single_key_and_value)
        .map(|(name, body)| limit_condition(name, body, Some(key), objects))
        .collect();
    if let Some((_, set)) = update.filter(|_| limits.is_empty()) {
        rule.unimported_features
            .push(format!("the update of set {set} is not imported: Tidegate rules cannot change sets"));
    }
    rule.conditions.extend(limits);
    Ok(())
}

/// Describes the loss of a conntrack helper. Returns `None` for FTP on port 21, which Tidegate always tracks.
fn describe_helper(body: &Value, statements: &[Value], objects: &NamedObjects<'_>) -> Option<String> {
    let helper: Option<&str> = objects.find("ct helper", str_or_empty(body)).and_then(|h| h["type"].as_str());
    let is_ftp_port = |statement: &Value| {
        let comparison: &Value = &statement["match"];
        comparison["left"]["payload"]["field"] == "dport"
            && comparison["op"] == "=="
            && comparison["right"] == 21
    };
    if helper == Some("ftp") && statements.iter().any(is_ftp_port) {
        return None;
    }
    let name: String = helper.or(body.as_str()).map_or(String::new(), |name| format!(" `{name}`"));
    Some(format!(
        "the conntrack helper{name} is not imported, so the related connections need their own rule"
    ))
}

/// Adds the conditions and unimported effects of a statement that sets a field to `rule`. Returns the target that
/// corresponds to the modification, or `None` if the modification does not affect the flow.
pub(super) fn apply_mangle<'j>(
    body: &'j Value,
    is_last: bool,
    objects: &mut NamedObjects<'j>,
    rule: &mut Rule,
) -> Result<Option<Target>, String> {
    let (key, value): (&Value, &Value) = (&body["key"], &body["value"]);
    let (kind, details): (&str, &Value) = single_key_and_value(key);
    let field: &str = str_or_empty(&details[if matches!(kind, "meta" | "ct") { "key" } else { "field" }]);
    let unsupported: Target = Target::unsupported(&format!("{kind} {field} set").replace("payload ", ""));
    if has_key_other_than(body, &["key", "value"]) || has_unknown_expression_key(key) {
        return Ok(Some(unsupported));
    }
    rule.conditions.push(match kind {
        "tcp option" => MatchCondition::protocol(TCP),
        _ => with_protocol_dependencies(key, MatchCondition::Constant(true)),
    });
    if !is_last {
        let condition: MatchCondition = evaluation_condition(value, objects, rule)?;
        rule.conditions.push(condition);
    }
    let lost_effect: &str = match (kind, field) {
        ("tcp option", "size") => {
            let clamp: MssClamp = match value.as_u64().and_then(|mss| mss.try_into().ok()) {
                Some(mss) => MssClamp::Fixed(mss),
                None if value["rt"]["key"] == "mtu" => MssClamp::PathMtu,
                None => MssClamp::Unknown,
            };
            return Ok(Some(Target::ClampMss(clamp)));
        }
        // These fields cannot affect a verdict. A rule that matches on one of them is unsupported.
        ("meta", "priority" | "nftrace" | "secmark")
        | ("ct", "event" | "secmark")
        | ("payload", "dscp" | "ecn" | "flowlabel") => return Ok(None),
        // The kernel does not forward a packet of another type, or one whose TTL runs out.
        ("meta", "pkttype") if value == "host" || value == "unicast" => return Ok(None),
        ("payload", "ttl" | "hoplimit") if value.as_u64().is_some_and(|hops| hops > 1) => return Ok(None),
        ("meta" | "ct", "mark") | ("ct", "label") => MARK_NOT_IMPORTED,
        ("ct", "zone") => "the conntrack zone is not imported: Tidegate has one session table",
        ("ct", "helper") => {
            "the conntrack helper is not imported, so the related connections need their own rule"
        }
        _ => return Ok(Some(unsupported)),
    };
    rule.unimported_features.push(lost_effect.to_owned());
    Ok(None)
}

/// Returns the condition under which the kernel can evaluate an operand, and so continues with the rule.
fn evaluation_condition<'j>(
    operand: &'j Value,
    objects: &mut NamedObjects<'j>,
    rule: &mut Rule,
) -> Result<MatchCondition, String> {
    let (name, body): (&str, &Value) = single_key_and_value(operand);
    Ok(match (name, str_or_empty(&body[if name == "payload" { "protocol" } else { "key" }])) {
        _ if has_unknown_expression_key(operand) => unsupported_condition(operand),
        ("" | "numgen", _)
        | ("meta", "mark" | "l4proto" | "iifname" | "oifname" | "iif" | "oif")
        | ("ct", "mark")
        | ("rt", "mtu") => MatchCondition::Constant(true),
        ("payload", "ip" | "ip6" | "tcp" | "udp" | "th") => {
            with_protocol_dependencies(operand, MatchCondition::Constant(true))
        }
        ("elem", _) if !has_key_other_than(body, &["val", "timeout", "expires", "comment"]) => {
            evaluation_condition(&body["val"], objects, rule)?
        }
        ("concat" | "&" | "|" | "^" | "<<" | ">>", _) => MatchCondition::All(
            list_items(body)
                .iter()
                .map(|part| evaluation_condition(part, objects, rule))
                .collect::<Result<Vec<MatchCondition>, String>>()?,
        ),
        ("map", _) => MatchCondition::any(
            objects
                .parse_map_into_conditions(body, &mut rule.unimported_features)?
                .into_iter()
                .map(|(condition, _)| condition),
        ),
        _ => unsupported_condition(operand),
    })
}
