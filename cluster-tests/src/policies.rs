//! Generates policies of any size from a seed. The same arguments always produce the same text.
//!
//! The shapes model typical firewall rule sets. In every shape, prefixes overlap and the last rule matches
//! any address, so a flow that matches the last rule must first be checked against all the others.

use std::fmt::{Display, Write as _};

/// Application of the last rule: UDP to [`LAST_PORT`].
const LAST: &str = "last";
/// Destination port of the last rule's application. No other application includes this port.
pub const LAST_PORT: u16 = 40_000;
/// Number of other applications. Application `n` uses port [`FIRST_PORT`] + `n`, and every fourth application
/// also uses the next nine ports.
const APPLICATIONS: u32 = 200;
/// Lowest destination port of the generated applications.
pub const FIRST_PORT: u16 = 1_000;

/// The kind of rules in a generated policy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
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
    pub const ALL: [PolicyShape; 4] =
        [PolicyShape::Mixed, PolicyShape::Prefixes, PolicyShape::Sets, PolicyShape::Servers];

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

/// A seeded pseudorandom number generator (SplitMix64).
#[derive(Clone, Debug)]
pub struct Draw(u64);

impl Draw {
    pub fn new(seed: u64) -> Draw {
        Draw(seed)
    }

    /// Returns the next 64 random bits.
    pub fn any(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns a random number in `0..end`. `end` must not be 0.
    pub fn below(&mut self, end: u32) -> u32 {
        ((u128::from(self.any()) * u128::from(end)) >> 64) as u32
    }

    /// Returns a random address in 10.0.0.0/8, the range that generated policies use.
    pub fn address(&mut self) -> u32 {
        10 << 24 | self.below(1 << 24)
    }
}

/// Generates a policy with `rules` rules from `outside` to `inside`, and about `prefixes` prefixes in its
/// address sets. The last rule permits UDP to [`LAST_PORT`] between any addresses.
pub fn policy(shape: PolicyShape, rules: u32, prefixes: u32, seed: u64) -> String {
    let mut draw = Draw::new(seed);
    let mut text = String::from("[[zone]]\nname = \"outside\"\n\n[[zone]]\nname = \"inside\"\n");
    let sets = (rules / 10).clamp(1, 1_000);
    for set in 0..sets {
        let list: Vec<_> = (0..(prefixes / sets).max(1)).map(|_| member(&mut draw)).collect();
        let _ = write!(text, "\n[[address_set]]\nname = \"set-{set}\"\nprefixes = {list:?}\n");
    }
    for application in 0..APPLICATIONS {
        let first = u32::from(FIRST_PORT) + application;
        let ports =
            if application % 4 == 0 { format!("\"{first}-{}\"", first + 9) } else { first.to_string() };
        let protocol = if application % 2 == 0 { "tcp" } else { "udp" };
        self::application(&mut text, &format!("app-{application}"), protocol, ports);
    }
    application(&mut text, LAST, "udp", LAST_PORT);
    for number in 0..rules - 1 {
        let [source, destination, application] = sides(shape, sets, &mut draw);
        let action = if draw.below(3) == 0 { "deny" } else { "permit" };
        rule(&mut text, &format!("rule-{number}"), [&source, &destination, &application], action);
    }
    rule(&mut text, "last", ["any", "any", LAST], "permit");
    text
}

/// Appends an `[[application]]` table. `ports` must be in policy syntax.
pub fn application(text: &mut String, name: &str, protocol: &str, ports: impl Display) {
    let _ = write!(
        text,
        "\n[[application]]\nname = \"{name}\"\nprotocol = \"{protocol}\"\ndestination_port = {ports}\n"
    );
}

/// Appends a rule from `outside` to `inside`.
pub fn rule(text: &mut String, name: &str, [source, destination, application]: [&str; 3], action: &str) {
    let _ = write!(
        text,
        "\n[[rule]]\nname = \"{name}\"\nfrom = \"outside\"\nto = \"inside\"\nsource = \"{source}\"\n\
         destination = \"{destination}\"\napplication = \"{application}\"\naction = \"{action}\"\n"
    );
}

/// Returns a random source, destination and application for a rule. At least one of them is not `any`.
fn sides(shape: PolicyShape, sets: u32, draw: &mut Draw) -> [String; 3] {
    let application = |draw: &mut Draw| format!("app-{}", draw.below(APPLICATIONS));
    let set = |draw: &mut Draw| format!("set-{}", draw.below(sets));
    match shape {
        PolicyShape::Mixed => {
            let mut side = || match draw.below(3) {
                0 => "any".to_owned(),
                1 => prefix(draw, 12, 32),
                _ => set(draw),
            };
            let (source, destination) = (side(), side());
            let open = source == "any" || destination == "any" || draw.below(3) > 0;
            let application = if open { application(draw) } else { "any".to_owned() };
            [source, destination, application]
        }
        PolicyShape::Prefixes => [prefix(draw, 11, 32), prefix(draw, 11, 32), application(draw)],
        PolicyShape::Sets => [set(draw), set(draw), application(draw)],
        PolicyShape::Servers => ["any".to_owned(), prefix(draw, 20, 32), application(draw)],
    }
}

/// Returns a prefix for an address set. Most are hosts or small networks, and one in fifty is a large network
/// that contains many others.
fn member(draw: &mut Draw) -> String {
    if draw.below(50) == 0 { prefix(draw, 16, 23) } else { prefix(draw, 24, 32) }
}

/// Returns a random IPv4 prefix with a length in `shortest..=longest`.
fn prefix(draw: &mut Draw, shortest: u32, longest: u32) -> String {
    let length = shortest + draw.below(longest - shortest + 1);
    let network = draw.address() & u32::MAX << (32 - length);
    format!("{}/{length}", std::net::Ipv4Addr::from(network))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails if a generated policy is invalid, has too few rules, or is not determined by the seed.
    #[test]
    fn policies_are_valid_and_a_seed_decides_them() {
        for shape in PolicyShape::ALL {
            let text = policy(shape, 300, 3_000, 7);
            let report = tidegate_policy::check(&text, "p");
            assert!(report.errors.is_empty(), "{:?}", report.errors);
            assert_eq!(report.file.map(|file| file.rules.len()), Some(300));
            assert_eq!(text, policy(shape, 300, 3_000, 7));
            assert_ne!(text, policy(shape, 300, 3_000, 8));
        }
    }
}
