//! Describes how blocked prefixes (`tidegate block`) and address lists affect a flow.

use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_rules::{Action, Flow, Policy, PolicyFile, RuleInfo, TimedRules};
use tidegate_sync::cluster::lists::AddressLists;

/// Describes the first blocked prefix that covers any of the addresses in `addresses`.
pub(super) fn describe_blocked_prefix(lists: &AddressLists, addresses: &[Addr]) -> Option<String> {
    let (number, block) = lists
        .blocked_prefixes
        .iter()
        .find(|(_, it)| addresses.iter().any(|address| it.prefix.contains(&address.to_ip())))?;
    let reason = if block.reason.is_empty() { String::new() } else { format!(": {}", block.reason) };
    let since = rfc3339_from_unix_ms(block.created_unix_ms);
    Some(format!(
        "{} was blocked at {since} by {}{reason}; `tidegate unblock {number:016x}` removes the block",
        block.prefix, block.created_by
    ))
}

/// Describes the address list entries through which `rule` matches the flow. The text is meant to be appended
/// to the rule's description.
pub(super) fn describe_matching_entries(
    file: &PolicyFile,
    lists: &AddressLists,
    rule: &RuleInfo,
    flow: &Tuple,
) -> String {
    let is_same_rule = |it: &&tidegate_rules::Rule| it.line == rule.line && it.name == rule.name;
    let sides = file
        .rules
        .iter()
        .find(is_same_rule)
        .into_iter()
        .flat_map(|it| it.list_conditions.iter().zip([flow.src, flow.dst]));
    let descriptions = sides.filter_map(|(side, address)| {
        side.as_ref()?.list_indices.iter().find_map(|index| {
            let name = &file.address_lists.get(*index as usize)?.name;
            let entry = lists.lists.get(&**name)?.matching_entry(address.to_ip())?;
            Some(format!("; {address} matches {entry} in list {name}"))
        })
    });
    descriptions.collect()
}

/// Returns a remark if the policy refuses a new flow but still permits the same flow's existing sessions, and
/// otherwise an empty string. The text is meant to be appended to the rule's description.
pub(super) fn describe_retired_match(policy: &Policy, flow: Flow<'_>) -> &'static str {
    let permits =
        |policy: &Policy| policy.evaluate_with_timed_rules(flow, TimedRules::Active).action == Action::Permit;
    if !permits(policy) && permits(policy.for_existing_sessions()) {
        "; existing sessions continue, because the address has only aged out of a list's DNS answers"
    } else {
        ""
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;
    use std::sync::Arc;
    use tidegate_dataplane::names::NameRegistry;
    use tidegate_rules::{AddressListSnapshot, AddressRanges};

    /// Fails if `explain` does not say why a session continues although its flow is now denied.
    #[test]
    fn retired_address_is_explained() {
        let text = r#"
zone = [{ name = "a", services = ["any"] }]
address_list = [{ name = "cdn" }]
rule = [{ name = "out", from = "a", to = "a", source = "any", destination = "cdn", application = "any", action = "permit" }]
"#;
        let (file, mut names) =
            (tidegate_policy::check(text, "p").parsed_policy.unwrap(), NameRegistry::default());
        let address = |last: u8| IpAddr::from([192, 0, 2, last]);
        let retired = Arc::new(AddressRanges::from_prefixes(&[address(1).into()]));
        let policy =
            tidegate_rules::compile(&file, 1, &mut names).unwrap().with_address_lists(&AddressListSnapshot {
                retired_addresses: [("cdn".to_owned(), retired)].into(),
                ..AddressListSnapshot::default()
            });
        let has_remark = |last: u8| {
            let (src, dst) = (address(9).into(), address(last).into());
            let flow = Tuple { src, dst, src_port: 4000, dst_port: 443, protocol: 6 };
            !describe_retired_match(&policy, Flow::new([names.find_zone("a").unwrap(); 2], &flow, false))
                .is_empty()
        };
        assert_eq!([1, 2].map(has_remark), [true, false]);
    }
}
