//! Tests imports from the operator's point of view: the traffic that the policy permits, and the messages
//! reported.

#[path = "../../../src/tests/fixture.rs"]
mod fixture;
mod fortios;
mod junos;
mod junos_formats;
mod junos_host;
mod junos_model;
mod junos_nat;
mod junos_nat_model;
mod junos_restrictions;
mod junos_statements;
mod netfilter;
mod netfilter_guards;
mod netfilter_iptables;
mod netfilter_lists;
mod netfilter_model;
mod netfilter_mss;
mod netfilter_nat;
mod netfilter_nft;
mod netfilter_nft_statements;
mod property;
mod schedules;
mod summary;
mod timeouts;

use super::{ImportError, ImportOptions, ImportResult, TrafficEffect, Vendor, import};
use fixture::{Fixture, tuple};
use proptest::prelude::*;
use tidegate_policy::{CheckReport, check};
use tidegate_rules::Action;
use tidegate_rules::PolicyFile;

const TCP: u8 = 6;

/// Imports a Junos configuration. Panics if it is rejected.
fn import_junos(text: &str) -> ImportResult {
    import(Vendor::Junos, text, &ImportOptions::default()).unwrap_or_else(|error| panic!("{error:?}\n{text}"))
}

fn junos_import_error(text: &str) -> ImportError {
    import(Vendor::Junos, text, &ImportOptions::default()).expect_err("it is refused")
}

/// Parses the imported policy and asserts that it has no errors.
fn parse_valid_policy(imported: &ImportResult) -> PolicyFile {
    let report = check(&imported.policy, "imported.toml");
    assert!(report.errors.is_empty(), "{:#?}\n{}", report.errors, imported.policy);
    report.parsed_policy.unwrap()
}

/// Returns the TCP ports among `ports` that the policy permits from zone `a` to zone `b`.
fn permitted_ports(imported: &ImportResult, (source, destination): (&str, &str), ports: &[u16]) -> Vec<u16> {
    let fixture = Fixture::new(&imported.policy);
    let is_permitted = |port: &u16| {
        let flow = tuple(source, destination, TCP, 40_000, *port);
        fixture.evaluate("a", "b", &flow).action == Action::Permit
    };
    ports.iter().copied().filter(is_permitted).collect()
}

/// Returns the services of a zone, each as its name followed by its sources if they are restricted.
fn zone_services(imported: &ImportResult, zone: &str) -> Vec<String> {
    parse_valid_policy(imported);
    let policy: toml::Table = imported.policy.parse().unwrap();
    let zone = policy["zone"].as_array().unwrap().iter().find(|entry| entry["name"].as_str() == Some(zone));
    let services: &toml::Value = &zone.unwrap()["services"];
    let describe = |service: &toml::Value| match service.as_str() {
        Some(name) => name.to_owned(),
        None => {
            let words = [&service["service"]].into_iter().chain(service["source"].as_array().unwrap());
            words.map(|word| word.as_str().unwrap()).collect::<Vec<_>>().join(" ")
        }
    };
    services.as_array().unwrap().iter().map(describe).collect()
}

#[track_caller]
fn assert_in_summary(imported: &ImportResult, text: &str) {
    let summary = imported.summary(false).to_string();
    assert!(summary.contains(text), "{text}\n{summary}");
}

fn unimported_lines(imported: &ImportResult) -> Vec<u32> {
    imported.not_imported.iter().map(|n| n.line).collect()
}

/// Builds `set` lines for policies from zone `a` to `b`. Each entry is a name, source, destination,
/// application and `then` clause.
fn junos_policies(entries: &[[&str; 5]]) -> String {
    let mut text = String::new();
    for [name, source, destination, application, then] in entries {
        let policy = format!("set security policies from-zone a to-zone b policy {name}");
        text += &format!(
            "{policy} match source-address {source} destination-address {destination}\n\
             {policy} match application {application}\n{policy} then {then}\n"
        );
    }
    text
}

/// Fails if text that is not a configuration causes a panic or is imported.
#[test]
fn invalid_input_is_rejected_with_reason() {
    let texts =
        ["", "x", "set", "set \"", "end\nnext\nedit", "deactivate security policies", "}", "a {", "{{{{"];
    for vendor in [Vendor::Junos, Vendor::FortiOs] {
        for text in texts {
            match import(vendor, text, &ImportOptions::default()) {
                Ok(imported) => panic!("{vendor:?} {text}: {imported:?}"),
                Err(error) => assert!(!error.message.is_empty()),
            }
        }
    }
    let deep = "x { ".repeat(200_000);
    assert!(junos_import_error(&deep).message.contains("levels deep"));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if a corrupted configuration makes the importer panic.
    #[test]
    fn corrupted_configurations_never_panic(
        sample in 0..3usize,
        edits in prop::collection::vec((any::<prop::sample::Index>(), 0..60usize, 0..CORRUPTION_FRAGMENTS.len()), 1..8),
    ) {
        let (vendor, text) = [
            (Vendor::Junos, junos_formats::SET_CONFIG),
            (Vendor::Junos, junos_formats::BRACES_CONFIG),
            (Vendor::FortiOs, fortios::SESSION_TTL_BLOCK),
        ][sample];
        let mut text = text.chars().collect::<Vec<_>>();
        for (position, removed_len, fragment) in edits {
            let at = position.index(text.len() + 1);
            let end = (at + removed_len).min(text.len());
            text.splice(at..end, CORRUPTION_FRAGMENTS[fragment].chars());
        }
        let text = text.into_iter().collect::<String>();
        if let Ok(imported) = import(vendor, &text, &ImportOptions::default()) {
            prop_assert!(!imported.summary(true).to_string().is_empty());
        }
    }
}

const CORRUPTION_FRAGMENTS: [&str; 16] =
    ["", "\"", "{", "}", "[", "]", ";", "\n", "\r", " ", "\\", "/*", "<*>", "\u{1b}[", "\u{8}", "ä"];
