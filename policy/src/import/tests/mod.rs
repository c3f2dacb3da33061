//! Tests imports from the operator's point of view: the traffic that the policy permits, and the messages
//! reported.

mod fortios;
mod junos;
mod junos_forms;
mod junos_host;
mod junos_nat;
mod junos_nat_model;
mod junos_statements;
mod netfilter;
mod netfilter_model;
mod netfilter_nft;
mod property;
mod source;

use super::super::check;
use super::super::tests::{Fixture, tuple};
use super::{Effect, ImportRefusal, Imported, Options, Vendor, import};
use proptest::prelude::*;
use tidegate_rules::Action;
use tidegate_rules::PolicyFile;

const TCP: u8 = 6;

/// Imports a Junos configuration. Panics if it is rejected.
fn junos(text: &str) -> Imported {
    import(Vendor::Junos, text, &Options::default()).unwrap_or_else(|refusal| panic!("{refusal:?}\n{text}"))
}

fn refused(text: &str) -> ImportRefusal {
    import(Vendor::Junos, text, &Options::default()).expect_err("it is refused")
}

/// Parses the imported policy and asserts that it has no errors.
fn checked(imported: &Imported) -> PolicyFile {
    let report = check(&imported.policy, "imported.toml");
    assert!(report.errors.is_empty(), "{:#?}\n{}", report.errors, imported.policy);
    report.file.unwrap()
}

/// Returns the TCP ports among `ports` that the policy permits from zone `a` to zone `b`.
fn open(imported: &Imported, (source, destination): (&str, &str), ports: &[u16]) -> Vec<u16> {
    let fixture = Fixture::new(&imported.policy);
    let passes = |port: &u16| {
        let flow = tuple(source, destination, TCP, 40_000, *port);
        fixture.judge("a", "b", &flow).action == Action::Permit
    };
    ports.iter().copied().filter(passes).collect()
}

/// Returns the services of a zone, each as its name followed by its sources if they are restricted.
fn node_services(imported: &Imported, zone: &str) -> Vec<String> {
    checked(imported);
    let policy: toml::Table = imported.policy.parse().unwrap();
    let zone = policy["zone"].as_array().unwrap().iter().find(|one| one["name"].as_str() == Some(zone));
    let Some(services) = zone.unwrap().get("services") else { return vec!["everything".to_owned()] };
    let text = |service: &toml::Value| match service.as_str() {
        Some(name) => name.to_owned(),
        None => {
            let words = [&service["service"]].into_iter().chain(service["source"].as_array().unwrap());
            words.map(|word| word.as_str().unwrap()).collect::<Vec<_>>().join(" ")
        }
    };
    services.as_array().unwrap().iter().map(text).collect()
}

#[track_caller]
fn assert_in_summary(imported: &Imported, text: &str) {
    let summary = imported.summary(false).to_string();
    assert!(summary.contains(text), "{text}\n{summary}");
}

fn lines(imported: &Imported) -> Vec<u32> {
    imported.not_taken.iter().map(|n| n.line).collect()
}

/// Builds `set` lines for policies from zone `a` to `b`. Each entry is a name, source, destination,
/// application and `then` clause.
fn policies(all: &[[&str; 5]]) -> String {
    let mut text = String::new();
    for [name, source, destination, application, then] in all {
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
fn nonsense_is_refused_with_a_reason() {
    let texts =
        ["", "x", "set", "set \"", "end\nnext\nedit", "deactivate security policies", "}", "a {", "{{{{"];
    for vendor in [Vendor::Junos, Vendor::FortiOs] {
        for text in texts {
            match import(vendor, text, &Options::default()) {
                Ok(imported) => panic!("{vendor:?} {text}: {imported:?}"),
                Err(refusal) => assert!(!refusal.message.is_empty()),
            }
        }
    }
    let deep = "x { ".repeat(200_000);
    assert!(refused(&deep).message.contains("levels deep"));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if a corrupted configuration makes the importer panic.
    #[test]
    fn broken_configurations_never_panic(
        form in 0..3usize,
        edits in prop::collection::vec((any::<prop::sample::Index>(), 0..60usize, 0..PIECES.len()), 1..8),
    ) {
        let (vendor, text) = [
            (Vendor::Junos, junos_forms::SET),
            (Vendor::Junos, junos_forms::BRACES),
            (Vendor::FortiOs, fortios::BLOCK),
        ][form];
        let mut text = text.chars().collect::<Vec<_>>();
        for (place, cut, piece) in edits {
            let at = place.index(text.len() + 1);
            let end = (at + cut).min(text.len());
            text.splice(at..end, PIECES[piece].chars());
        }
        let text = text.into_iter().collect::<String>();
        if let Ok(imported) = import(vendor, &text, &Options::default()) {
            prop_assert!(!imported.summary(true).to_string().is_empty());
        }
    }
}

const PIECES: [&str; 16] =
    ["", "\"", "{", "}", "[", "]", ";", "\n", "\r", " ", "\\", "/*", "<*>", "\u{1b}[", "\u{8}", "ä"];
