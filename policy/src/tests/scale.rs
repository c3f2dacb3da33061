//! Compares the matcher with a linear search, on rule sets that are large and varied enough to exercise rule
//! reordering, merged sets and lookup tables. The test flows lie on the boundaries of the rules' prefixes and
//! port ranges.

use super::oracle::rule_matches;
use super::{Fixture, tuple};
use crate::check;
use ipnet::IpNet;
use proptest::prelude::*;
use proptest::sample::Index;
use std::fmt::Write as _;
use tidegate_rules::addr::{Addr, Tuple};
use tidegate_rules::{AddressRef, FlowPrefixPositions, PolicyFile, Rule};
use tidegate_test_support::SeededRng;

fn random_prefix(rng: &mut SeededRng) -> String {
    // Use few distinct values for the high bits, so that prefixes nest deeply.
    let value: u32 = rng.below(4) << 24 | rng.below(1 << 12) << 8 | rng.below(256);
    let text = if rng.below(4) == 0 {
        format!("2001:db8:{:x}:{:x}::/{}", value >> 16, value & 0xffff, 36 + rng.below(93))
    } else {
        format!("{}/{}", std::net::Ipv4Addr::from(10 << 24 | value), 6 + rng.below(27))
    };
    text.parse::<IpNet>().unwrap().trunc().to_string()
}

/// Returns a rule's source or destination, which is `any` with probability `any_quarters` / 4.
fn random_side(rng: &mut SeededRng, any_quarters: u32) -> String {
    match rng.below(8) {
        n if n < any_quarters * 2 => "any".into(),
        n if n % 2 == 0 => format!("set-{}", rng.below(20)),
        _ => random_prefix(rng),
    }
}

/// Generates a policy. `any_quarters` gives the probability, in quarters, that a rule's source, destination and
/// application are `any`.
fn generate_policy(rule_count: u32, any_quarters: [u32; 3], seed: u64) -> String {
    let mut rng = SeededRng::new(seed);
    let mut text: String =
        ["a", "b", "c"].map(|z| format!("[[zone]]\nname = {z:?}\nservices = ['any']\n")).concat();
    for set in 0..20 {
        let list: Vec<_> = (0..40).map(|_| random_prefix(&mut rng)).collect();
        let _ = writeln!(text, "[[address_set]]\nname = \"set-{set}\"\nprefixes = {list:?}");
    }
    for app in 0..40 {
        let (first, protocol) = (rng.below(2000), if app % 2 == 0 { "tcp" } else { "udp" });
        let last = first + rng.below(3) * rng.below(900);
        let _ = writeln!(
            text,
            "[[application]]\nname = \"app-{app}\"\n[[application.term]]\nprotocol = \"{protocol}\"\n\
             destination_port = \"{first}-{last}\""
        );
    }
    for n in 0..rule_count {
        let zone = |rng: &mut SeededRng| ["a", "b", "c", "any"][rng.below(4) as usize];
        let (from, to) = (zone(&mut rng), zone(&mut rng));
        let (source, destination) =
            (random_side(&mut rng, any_quarters[0]), random_side(&mut rng, any_quarters[1]));
        let app =
            if rng.below(4) < any_quarters[2] { "any".into() } else { format!("app-{}", rng.below(40)) };
        let _ = writeln!(
            text,
            "[[rule]]\nname = \"r{n}\"\nfrom = {from:?}\nto = {to:?}\nsource = {source:?}\n\
             destination = {destination:?}\napplication = {app:?}\naction = \"permit\"\nenabled = {}",
            rng.below(50) > 0
        );
    }
    text
}

/// Returns the first or last address of one of the prefixes in `side`, or an address just outside it.
fn boundary_address(file: &PolicyFile, side: &[AddressRef], rng: &mut SeededRng) -> Addr {
    let prefixes = file.address_prefixes(&side[0]).unwrap_or_default();
    let Some(prefix) = prefixes.get(rng.below(prefixes.len().max(1) as u32) as usize) else {
        return Addr::from(std::net::IpAddr::from([10, rng.below(4) as u8, rng.below(16) as u8, 7]));
    };
    let (first, last): (Addr, Addr) = (prefix.network().into(), prefix.broadcast().into());
    let address = match rng.below(6) {
        0 => first.0.wrapping_sub(1),
        1 => last.0.wrapping_add(1),
        n if n % 2 == 0 => first.0,
        _ => last.0,
    };
    Addr(address)
}

/// Returns a flow on the boundaries of `rule`. The flow usually matches the rule.
fn boundary_flow(file: &PolicyFile, rule: &Rule, rng: &mut SeededRng) -> Tuple {
    let term = file.application_terms(rule.application[0]).and_then(|terms| terms.first().copied());
    let (protocol, port) = match (term, rng.below(5)) {
        (None, _) => ([6, 17, 47][rng.below(3) as usize], rng.below(3000) as u16),
        (Some(t), 0) => (t.protocol, t.destination_ports.last.wrapping_add(1)),
        (Some(t), n) => {
            (t.protocol, if n % 2 == 0 { t.destination_ports.first } else { t.destination_ports.last })
        }
    };
    let (src, dst) =
        (boundary_address(file, &rule.source, rng), boundary_address(file, &rule.destination, rng));
    let ports = if protocol == 47 { (0, 0) } else { (4000, port) };
    Tuple { src, dst, protocol, src_port: ports.0, dst_port: ports.1 }
}

fn assert_matches_linear_search(text: &str, rule_indexes: &[Index], seed: u64) -> Result<(), TestCaseError> {
    let fixture = Fixture::new(text);
    let file = check(text, "p").parsed_policy.unwrap();
    let mut rng = SeededRng::new(seed);
    // No packet mixes address families. About half of the flows pass this filter.
    let flows: Vec<Tuple> = rule_indexes
        .iter()
        .map(|i| boundary_flow(&file, &file.rules[i.index(file.rules.len())], &mut rng))
        .filter(|flow| flow.src.is_v4() == flow.dst.is_v4())
        .collect();
    let mut prefix_positions = vec![FlowPrefixPositions::default(); flows.len()];
    fixture.policy.lookup_prefix_positions(&flows, &mut prefix_positions);
    for (flow, prefix_position) in flows.iter().zip(prefix_positions) {
        for (from, to) in [(0, 1), (1, 2), (2, 2)] {
            let expected = file.rules.iter().position(|r| rule_matches(&file, r, from, to, flow));
            let expected = expected.map(|i| fixture.policy.rules()[i].id);
            let [a, b] = [from, to].map(|zone| fixture.zone(["a", "b", "c"][zone]));
            prop_assert_eq!(fixture.policy.evaluate(a, b, flow).rule, expected, "{:?} {} {}", flow, from, to);
            prop_assert_eq!(
                fixture.policy.evaluate_with_prefix_position(a, b, flow, false, prefix_position).rule,
                expected,
                "{:?}",
                flow
            );
        }
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if a reordered rule is lost or found too late, a search ends early, a merged set omits a rule,
    /// or a lookup table points to the wrong address range.
    #[test]
    fn random_rule_sets_agree_with_linear_search(
        rule_count in 1..1500u32,
        any_quarters in [0..4u32, 0..4u32, 0..4u32],
        seed: u64,
        rule_indexes in prop::collection::vec(any::<Index>(), 120),
    ) {
        assert_matches_linear_search(&generate_policy(rule_count, any_quarters, seed), &rule_indexes, seed)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3, failure_persistence: None, ..ProptestConfig::default() })]

    /// Compares the matcher with a linear search for 10,000 rules.
    #[test]
    fn ten_thousand_rules_agree_with_linear_search(
        any_quarters in [0..3u32, 0..3u32, 0..3u32],
        seed: u64,
        rule_indexes in prop::collection::vec(any::<Index>(), 80),
    ) {
        assert_matches_linear_search(&generate_policy(10_000, any_quarters, seed), &rule_indexes, seed)?;
    }
}

/// Builds a policy with `size` port forwards, `size` rules, a pool of `size` addresses, and a set of `size`
/// prefixes that every rule refers to.
fn generate_nat_policy(size: u32) -> String {
    let ip = |first: u32, n: u32| std::net::Ipv4Addr::from(first << 24 | n << 1);
    let list = |first: u32| (0..size).map(|n| ip(first, n).to_string()).collect::<Vec<_>>();
    let mut text: String =
        ["outside", "inside"].map(|z| format!("[[zone]]\nname = {z:?}\nservices = ['any']\n")).concat();
    let _ = writeln!(text, "[[address_set]]\nname = \"cloud\"\nprefixes = {:?}", list(11));
    let _ = writeln!(text, "[[nat_pool]]\nname = \"pool\"\naddresses = {:?}", list(12));
    let _ = writeln!(
        text,
        "[[source_nat]]\nname = \"out\"\nfrom = \"inside\"\nto = \"outside\"\nsource = \"any\"\ndestination = \"any\"\n\
         address = \"pool\""
    );
    for n in 0..size {
        let _ = writeln!(
            text,
            "[[destination_nat]]\nname = \"d{n}\"\nfrom = \"outside\"\ndestination = \"198.18.0.1\"\nprotocol = \"tcp\"\n\
             destination_port = {}\naddress = \"{}\"",
            n + 1,
            ip(13, n)
        );
        let _ = writeln!(
            text,
            "[[rule]]\nname = \"r{n}\"\nfrom = \"outside\"\nto = \"inside\"\nsource = \"{}\"\ndestination = [\"cloud\", \
             \"{}\"]\napplication = \"any\"\naction = \"permit\"",
            ip(14, n),
            ip(15, n)
        );
    }
    text
}

/// Fails if the work of a check grows with the product of prefixes and NAT entries or rules. Ten times the
/// size would then take a hundred times the work.
#[test]
fn check_work_scales_linearly() {
    let work = |size| {
        crate::prefix_index::lookup_counter::take_count();
        let report = check(&generate_nat_policy(size), "p");
        assert!(report.parsed_policy.is_some(), "{:?}", report.errors);
        crate::prefix_index::lookup_counter::take_count()
    };
    let (small, large) = (work(25), work(250));
    assert!(small > 100 && large <= 15 * small, "{small} and {large} prefixes were looked at");
}

/// Checks prefixes at the lowest and highest addresses of the IPv4 and IPv6 address spaces.
#[test]
fn prefixes_match_at_address_space_boundaries() {
    let list: Vec<IpNet> =
        ["0.0.0.0/1", "255.255.255.255/32", "::/1", "ffff::/16"].map(|p| p.parse().unwrap()).into();
    for prefix in list {
        let text = format!(
            "[[zone]]\nname = \"a\"\nservices = ['any']\n[[zone]]\nname = \"b\"\nservices = ['any']\n\
             [[rule]]\nname = \"r\"\nfrom = \"a\"\nto = \"b\"\n\
             source = \"{prefix}\"\ndestination = \"any\"\napplication = \"any\"\naction = \"permit\"\n"
        );
        let fixture = Fixture::new(&text);
        for source in
            ["0.0.0.0", "127.255.255.255", "128.0.0.0", "255.255.255.255", "::", "7fff::", "ffff::", "8000::"]
        {
            let flow = tuple(source, if source.contains(':') { "2001:db8::1" } else { "192.0.2.1" }, 6, 1, 2);
            let is_in_prefix = prefix.contains(&source.parse::<std::net::IpAddr>().unwrap());
            assert_eq!(!fixture.matched_rule_name(&flow).is_empty(), is_in_prefix, "{source} in {prefix}");
        }
    }
}
