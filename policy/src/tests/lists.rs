//! Tests `[[address_list]]` and the rules that refer to one.

use crate::check;
use std::sync::Arc;
use tidegate_rules::addr::{Addr, Tuple};
use tidegate_rules::names::NameRegistry;
use tidegate_rules::{Action, AddressListSnapshot, AddressRanges, compile};

const POLICY: &str = r#"
zone = [{ name = "a", services = ["any"] }]
address_list = [{ name = "bad" }, { name = "mirrors", dns = "10.0.2.53" }]
address_set = [{ name = "own", prefixes = "10.9.0.0/16" }]
rule = [
  { name = "bad", from = "a", to = "a", source = "bad", destination = "any", application = "any", action = "reject" },
  { name = "out", from = "a", to = "a", source = "any", destination = ["mirrors", "own"], application = "any", action = "permit" },
]
"#;

/// Fails if a list is treated as `any` or hides the other entries of its field, or if blocked addresses are
/// checked after the rules.
#[test]
fn rules_match_current_list_contents() {
    let report = check(POLICY, "p");
    assert_eq!(report.warnings, [], "a rule with a list covers no other");
    let (file, mut names) = (report.parsed_policy.unwrap(), NameRegistry::default());
    assert_eq!(file.source_and_destination_names(&file.rules[1]), [vec!["any"], vec!["mirrors", "own"]]);
    let empty = compile(&file, 1, &mut names).unwrap();
    let ranges = |prefix: &str| Arc::new(AddressRanges::from_prefixes(&[prefix.parse().unwrap()]));
    let lists =
        [("bad", "10.0.6.0/24"), ("mirrors", "192.0.2.0/24")].map(|(name, it)| (name.to_owned(), ranges(it)));
    let filled = empty.with_address_lists(&AddressListSnapshot {
        lists: lists.into(),
        blocked_addresses: ranges("10.9.9.9/32"),
        ..AddressListSnapshot::default()
    });
    let zone = names.find_zone("a").unwrap();
    for (src, dst, before, after) in [
        ([10, 0, 1, 1], [192, 0, 2, 1], Action::Deny, Action::Permit),
        ([10, 0, 6, 1], [10, 9, 0, 1], Action::Permit, Action::Reject),
        ([10, 0, 1, 1], [10, 9, 0, 1], Action::Permit, Action::Permit),
        ([10, 0, 1, 1], [192, 0, 3, 1], Action::Deny, Action::Deny),
        ([10, 0, 1, 1], [10, 9, 9, 9], Action::Permit, Action::Deny),
        ([10, 9, 9, 9], [10, 9, 0, 1], Action::Permit, Action::Deny),
    ] {
        let tuple =
            Tuple { src: Addr::from_v4(src), dst: Addr::from_v4(dst), protocol: 17, ..Tuple::default() };
        assert_eq!(
            [&empty, &filled].map(|it| it.evaluate(zone, zone, &tuple).action),
            [before, after],
            "{tuple:?}"
        );
    }
}

/// Fails if a list can open the node's own services, or if NAT treats a list as `any`.
#[test]
fn only_rules_may_reference_lists() {
    let services =
        POLICY.replace(r#"services = ["any"]"#, r#"services = [{ service = "ssh", source = "bad" }]"#);
    let nat = format!(
        r#"{POLICY}source_nat = [{{ name = "n", from = "a", to = "a", source = "bad", address = "keep" }}]"#
    );
    let duplicate_name = POLICY.replace("name = \"own\"", "name = \"bad\"");
    for (text, expected) in [
        (services, "can only be used in a [[rule]]"),
        (nat, "can only be used in a [[rule]]"),
        (duplicate_name, "is ambiguous"),
    ] {
        let errors = check(&text, "p").errors;
        assert!(errors.iter().any(|it| it.message.contains(expected)), "{expected}: {errors:?}");
    }
}
