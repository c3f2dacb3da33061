//! Generates policies of any size from a seed. The same arguments always produce the same text.
//!
//! The shapes model typical firewall rule sets. In every shape, prefixes overlap and the last rule matches
//! any address, so a flow that matches the last rule must first be checked against all the others.

use std::fmt::{Display, Write as _};
use strum::VariantArray;

use tidegate_test_support::SeededRng;

/// Application of the last rule: UDP to [`LAST_RULE_PORT`].
const LAST_APPLICATION: &str = "last";
/// Destination port of the last rule's application. No other application includes this port.
pub const LAST_RULE_PORT: u16 = 40_000;
/// Number of other applications. Application `n` uses port [`FIRST_APPLICATION_PORT`] + `n`, and every fourth application
/// also uses the next nine ports.
const APPLICATION_COUNT: u32 = 200;
/// Lowest destination port of the generated applications.
pub const FIRST_APPLICATION_PORT: u16 = 1_000;

/// The kind of rules in a generated policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, VariantArray)]
pub enum PolicyShape {
    /// Source and destination are each an address set, a prefix or `any`, with equal probability. Most rules
    /// also name an application.
    Mixed,
    /// Source and destination are prefixes of varying length.
    Prefixes,
    /// Source and destination are large address sets.
    Sets,
    /// Any source, a narrow destination prefix and one application.
    Servers,
}

impl PolicyShape {
    pub const ALL: [PolicyShape; Self::VARIANTS.len()] = *Self::VARIANTS.as_array().unwrap();

    /// Returns the name used in reports.
    pub fn name(self) -> &'static str {
        match self {
            PolicyShape::Mixed => "mixed",
            PolicyShape::Prefixes => "prefixes",
            PolicyShape::Sets => "sets",
            PolicyShape::Servers => "servers",
        }
    }
}

/// Returns a random address in 10.0.0.0/8, the range that generated policies use.
pub fn random_address(rng: &mut SeededRng) -> u32 {
    10 << 24 | rng.below(1 << 24)
}

/// Generates a policy with `rule_count` rules from `outside` to `inside`, and about `prefix_count` prefixes in its
/// address sets. The last rule permits UDP to [`LAST_RULE_PORT`] between any addresses.
pub fn generate_policy(shape: PolicyShape, rule_count: u32, prefix_count: u32, seed: u64) -> String {
    let mut rng = SeededRng::new(seed);
    let mut text = String::from(
        "[[zone]]\nname = \"outside\"\nservices = ['any']\n\n[[zone]]\nname = \"inside\"\nservices = ['any']\n",
    );
    let set_count = (rule_count / 10).clamp(1, 1_000);
    for set in 0..set_count {
        let list: Vec<_> =
            (0..(prefix_count / set_count).max(1)).map(|_| random_set_prefix(&mut rng)).collect();
        let _ = write!(text, "\n[[address_set]]\nname = \"set-{set}\"\nprefixes = {list:?}\n");
    }
    for application in 0..APPLICATION_COUNT {
        let first = u32::from(FIRST_APPLICATION_PORT) + application;
        let ports =
            if application % 4 == 0 { format!("\"{first}-{}\"", first + 9) } else { first.to_string() };
        let protocol = if application % 2 == 0 { "tcp" } else { "udp" };
        self::append_application(&mut text, &format!("app-{application}"), protocol, ports);
    }
    append_application(&mut text, LAST_APPLICATION, "udp", LAST_RULE_PORT);
    for number in 0..rule_count - 1 {
        let [source, destination, application] = random_match_fields(shape, set_count, &mut rng);
        let action = if rng.below(3) == 0 { "deny" } else { "permit" };
        append_rule(&mut text, &format!("rule-{number}"), [&source, &destination, &application], action);
    }
    append_rule(&mut text, "last", ["any", "any", LAST_APPLICATION], "permit");
    text
}

/// Appends an `[[application]]` table. `ports` must be in policy syntax.
pub fn append_application(text: &mut String, name: &str, protocol: &str, ports: impl Display) {
    let _ = write!(
        text,
        "\n[[application]]\nname = \"{name}\"\nprotocol = \"{protocol}\"\ndestination_port = {ports}\n"
    );
}

/// Appends a rule from `outside` to `inside`.
pub fn append_rule(
    text: &mut String,
    name: &str,
    [source, destination, application]: [&str; 3],
    action: &str,
) {
    let _ = write!(
        text,
        "\n[[rule]]\nname = \"{name}\"\nfrom = \"outside\"\nto = \"inside\"\nsource = \"{source}\"\n\
         destination = \"{destination}\"\napplication = \"{application}\"\naction = \"{action}\"\n"
    );
}

/// Returns a random source, destination and application for a rule. At least one of them is not `any`.
fn random_match_fields(shape: PolicyShape, set_count: u32, rng: &mut SeededRng) -> [String; 3] {
    let application = |rng: &mut SeededRng| format!("app-{}", rng.below(APPLICATION_COUNT));
    let set = |rng: &mut SeededRng| format!("set-{}", rng.below(set_count));
    match shape {
        PolicyShape::Mixed => {
            let mut side = || match rng.below(3) {
                0 => "any".to_owned(),
                1 => random_prefix(rng, 12, 32),
                _ => set(rng),
            };
            let (source, destination) = (side(), side());
            let needs_application = source == "any" || destination == "any" || rng.below(3) > 0;
            let application = if needs_application { application(rng) } else { "any".to_owned() };
            [source, destination, application]
        }
        PolicyShape::Prefixes => [random_prefix(rng, 11, 32), random_prefix(rng, 11, 32), application(rng)],
        PolicyShape::Sets => [set(rng), set(rng), application(rng)],
        PolicyShape::Servers => ["any".to_owned(), random_prefix(rng, 20, 32), application(rng)],
    }
}

/// Returns a prefix for an address set. Most are hosts or small networks, and one in fifty is a large network
/// that contains many others.
fn random_set_prefix(rng: &mut SeededRng) -> String {
    if rng.below(50) == 0 { random_prefix(rng, 16, 23) } else { random_prefix(rng, 24, 32) }
}

/// Returns a random IPv4 prefix with a length in `shortest..=longest`.
fn random_prefix(rng: &mut SeededRng, min_length: u32, max_length: u32) -> String {
    let length = min_length + rng.below(max_length - min_length + 1);
    let network = random_address(rng) & u32::MAX << (32 - length);
    format!("{}/{length}", std::net::Ipv4Addr::from(network))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a generated policy is invalid, has too few rules, or is not determined by the seed.
    #[test]
    fn generated_policies_are_valid_and_deterministic() {
        for shape in PolicyShape::ALL {
            let text = generate_policy(shape, 300, 3_000, 7);
            let report = tidegate_policy::check(&text, "p");
            assert!(report.errors.is_empty(), "{:?}", report.errors);
            assert_eq!(report.parsed_policy.map(|file| file.rules.len()), Some(300));
            assert_eq!(text, generate_policy(shape, 300, 3_000, 7));
            assert_ne!(text, generate_policy(shape, 300, 3_000, 8));
        }
    }
}
