//! Describes how blocked prefixes (`tidegate block`) and address lists affect a flow.

use tidegate_api::timestamp::rfc3339_from_unix_ms;
use tidegate_dataplane::addr::{Addr, Tuple};
use tidegate_rules::{PolicyFile, RuleInfo};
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
