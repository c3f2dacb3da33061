//! Compares the compiled policy with a naive reference implementation, on random policy files.

use super::*;
use ipnet::IpNet;
use proptest::prelude::*;
use proptest::sample::select;
use tidegate_rules::timeouts::TimeoutSource as Source;
use tidegate_rules::{
    AddressRef, Application, ApplicationRef, ConfiguredIdleTimeout, PREDEFINED_APPLICATIONS, PolicyFile,
    Rule, ZoneRef,
};

const ZONES: [&str; 3] = ["a", "b", "c"];
const PREFIXES: [&str; 14] = [
    "10.0.0.0/30",
    "10.0.0.0/31",
    "10.0.0.2/31",
    "10.0.0.0",
    "10.0.0.1",
    "10.0.0.2",
    "10.0.0.3",
    "0.0.0.0/0",
    "10.0.0.0/8",
    "2001:db8::/127",
    "2001:db8::",
    "2001:db8::1",
    "::/0",
    "2000::/3",
];
/// One address from each equivalence class that `PREFIXES` defines.
const ADDRESSES: [&str; 10] = [
    "10.0.0.0",
    "10.0.0.1",
    "10.0.0.2",
    "10.0.0.3",
    "10.0.0.4",
    "11.0.0.0",
    "2001:db8::",
    "2001:db8::1",
    "2001:db8::2",
    "fe80::1",
];
const PROTOCOLS: [u8; 5] = [6, 17, 1, 47, 132];
const PORTS: [u16; 6] = [0, 21, 22, 23, 80, 65_535];

fn arb_application(i: usize) -> impl Strategy<Value = String> {
    let port = || select(PORTS.to_vec());
    let term = (select(PROTOCOLS.to_vec()), port(), port(), port(), port()).prop_map(|(p, a, b, c, d)| {
        let ports = format!(
            "destination_port = \"{}-{}\"\nsource_port = \"{}-{}\"\n",
            a.min(b),
            a.max(b),
            c.min(d),
            c.max(d)
        );
        format!("[[application.term]]\nprotocol = {p}\n{}", if matches!(p, 1 | 47) { "" } else { &ports })
    });
    let timeout =
        prop_oneof![Just(String::new()), (1u32..5).prop_map(|t| format!("inactivity_timeout = {t}\n"))];
    (timeout, prop::collection::vec(term, 1..4))
        .prop_map(move |(t, terms)| format!("[[application]]\nname = \"app{i}\"\n{t}{}", terms.concat()))
}

fn arb_list(items: Vec<&'static str>, any_weight: u32) -> impl Strategy<Value = String> {
    let subset = prop::collection::btree_set(select(items), 1..4)
        .prop_map(|set| format!("[{}]", set.iter().map(|s| format!("{s:?}")).collect::<Vec<_>>().join(", ")));
    prop_oneof![any_weight => Just("\"any\"".to_string()), 4 => subset]
}

fn arb_rule() -> impl Strategy<Value = String> {
    let zone = || select(vec!["a", "b", "c", "any"]);
    let addresses = || arb_list([PREFIXES.as_slice(), &["set0", "set1", "set2"]].concat(), 2);
    let applications = arb_list(vec!["app0", "app1", "app2", "http", "ping", "tcp-any", "any"], 2);
    let action = select(vec!["permit", "deny", "reject"]);
    let extra_lines = select(vec![
        "",
        "enabled = false\n",
        "session_ttl = 9\n",
        "session_ttl = \"never\"\n",
        "log = true\n",
    ]);
    (zone(), zone(), addresses(), addresses(), applications, action, extra_lines).prop_map(|(f, t, s, d, a, action, extra_lines)| {
        format!(
            "from = {f:?}\nto = {t:?}\nsource = {s}\ndestination = {d}\napplication = {a}\naction = {action:?}\n{extra_lines}"
        )
    })
}

fn arb_port_entries() -> impl Strategy<Value = String> {
    let ports = prop_oneof![
        Just(String::new()),
        (select(PORTS.to_vec()), select(PORTS.to_vec())).prop_map(|(a, b)| format!(
            "start_port = {}\nend_port = {}\n",
            a.min(b),
            a.max(b)
        ))
    ];
    let protocol = select(vec![0, 0, 6, 17, 132]);
    let entry = (protocol, ports, 1u32..5)
        .prop_map(|(p, ports, t)| format!("protocol = {p}\ntimeout = {t}\n{ports}"));
    prop::collection::vec(entry, 0..6).prop_map(|entries| {
        entries
            .iter()
            .enumerate()
            .map(|(i, e)| format!("[[session_ttl.port]]\nid = {}\n{e}", 100 - i))
            .collect()
    })
}

/// Generates a valid policy with fewer than `rules_max` rules.
fn arb_policy(rules_max: usize) -> impl Strategy<Value = String> {
    let zones: String =
        ZONES.iter().map(|z| format!("[[zone]]\nname = {z:?}\nservices = ['any']\n")).collect();
    let sets = prop::collection::vec(prop::collection::btree_set(select(PREFIXES.to_vec()), 1..5), 3);
    let default = select(vec!["", "[session_ttl]\ndefault = 400\n"]);
    let applications = (arb_application(0), arb_application(1), arb_application(2));
    (sets, applications, default, arb_port_entries(), prop::collection::vec(arb_rule(), 0..rules_max))
        .prop_map(move |(sets, (x, y, z), default, ports, rules)| {
            let sets: String = sets
                .iter()
                .enumerate()
                .map(|(i, set)| {
                    format!("[[address_set]]\nname = \"set{i}\"\nprefixes = {set:?}\n")
                        .replace(['{'], "[")
                        .replace('}', "]")
                })
                .collect();
            let rules: String =
                rules.iter().enumerate().map(|(i, r)| format!("[[rule]]\nname = \"r{i}\"\n{r}")).collect();
            format!("{zones}{sets}{x}{y}{z}{default}{ports}{rules}")
        })
}

fn arb_flow() -> impl Strategy<Value = (usize, usize, Tuple)> {
    let address = || select(ADDRESSES.to_vec());
    let port = || select(PORTS.to_vec());
    (
        0..3usize,
        0..3usize,
        address(),
        address(),
        select([PROTOCOLS.as_slice(), &[0, 58]].concat()),
        port(),
        port(),
    )
        .prop_map(|(f, t, s, d, p, sp, dp)| (f, t, tuple(s, d, p, sp, dp)))
        // No packet mixes address families, and the matcher skips rules that only such a flow could match.
        .prop_filter("addresses of one family", |(_, _, t)| t.src.is_v4() == t.dst.is_v4())
}

fn address_matches(file: &PolicyFile, side: &[AddressRef], address: Addr) -> bool {
    let contains_address = |p: &IpNet| p.contains(&address.to_ip());
    side.iter().any(|a| match a {
        AddressRef::Any => true,
        AddressRef::Set(i) => file.address_sets[*i as usize].prefixes.iter().any(contains_address),
        AddressRef::Prefix(p) => contains_address(p),
    })
}

fn application_matches(file: &PolicyFile, application: ApplicationRef, t: &Tuple) -> bool {
    let matches_tuple = |terms: &[tidegate_rules::ApplicationTerm]| {
        terms.iter().any(|x| {
            x.protocol == t.protocol
                && (x.source_ports.first..=x.source_ports.last).contains(&t.src_port)
                && (x.destination_ports.first..=x.destination_ports.last).contains(&t.dst_port)
        })
    };
    match application {
        ApplicationRef::Any => true,
        ApplicationRef::Predefined(i) => matches_tuple(PREDEFINED_APPLICATIONS[usize::from(i)].terms),
        ApplicationRef::Custom(i) => matches_tuple(&file.applications[usize::from(i)].terms),
    }
}

pub(super) fn rule_matches(file: &PolicyFile, rule: &Rule, from: usize, to: usize, t: &Tuple) -> bool {
    let zone = |z: ZoneRef, i: usize| z == ZoneRef::Any || z == ZoneRef::Zone(i as u16);
    rule.enabled
        && zone(rule.from, from)
        && zone(rule.to, to)
        && address_matches(file, &rule.source, t.src)
        && address_matches(file, &rule.destination, t.dst)
        && rule.application.iter().any(|a| application_matches(file, *a, t))
}

/// Reference implementation of timeout precedence, following the specification's table (F5).
fn reference_timeout_class(file: &PolicyFile, rule: Option<&Rule>, t: &Tuple) -> TimeoutClass {
    let class = |ttl: ConfiguredIdleTimeout, source| TimeoutClass {
        timeout_ms: ttl.timeout_ms(),
        source,
        early_ageout_cutoff: None,
    };
    let matched = rule.and_then(|r| r.application.iter().copied().find(|a| application_matches(file, *a, t)));
    if let Some(ApplicationRef::Custom(i)) = matched {
        let Application { inactivity_timeout, .. } = &file.applications[usize::from(i)];
        if let Some(ttl) = inactivity_timeout {
            return class(*ttl, Source::Application);
        }
    }
    if let Some(ttl) = rule.and_then(|r| r.session_ttl) {
        return class(ttl, Source::Rule);
    }
    let has_ports = matches!(t.protocol, 6 | 17 | 132);
    let covering = file.session_ttl.port_entries.iter().filter(|e| {
        (e.protocol == 0 || e.protocol == t.protocol)
            && e.ports.is_none_or(|p| has_ports && p.first <= t.dst_port && t.dst_port <= p.last)
    });
    let width = |e: &tidegate_rules::SessionTtlPortEntry| e.ports.map_or(65_536, |p| p.port_count());
    if let Some(e) = covering.min_by_key(|e| (e.protocol == 0, width(e), e.id)) {
        return class(e.timeout, Source::SessionTtlPortEntry(e.id));
    }
    if let (Some(ttl), 6 | 132) = (file.session_ttl.default, t.protocol) {
        return class(ttl, Source::SessionTtlDefault);
    }
    let is_http_port = t.protocol == 6 && t.dst_port == 80;
    let is_http_application = match matched {
        Some(ApplicationRef::Any) => true,
        Some(ApplicationRef::Predefined(i)) => PREDEFINED_APPLICATIONS[usize::from(i)].name == "http",
        _ => false,
    };
    if is_http_port && is_http_application {
        return class(ConfiguredIdleTimeout::Seconds(300), Source::PredefinedApplication);
    }
    class(ConfiguredIdleTimeout::Seconds(if t.protocol == 6 { 1800 } else { 60 }), Source::Protocol)
}

fn assert_matches_reference(text: &str, flows: &[(usize, usize, Tuple)]) -> Result<(), TestCaseError> {
    let fixture = Fixture::new(text);
    let file = check(text, "p").parsed_policy.unwrap();
    for (from, to, t) in flows {
        let expected = file.rules.iter().position(|r| rule_matches(&file, r, *from, *to, t));
        let actual = fixture.evaluate(ZONES[*from], ZONES[*to], t);
        prop_assert_eq!(actual.rule, expected.map(|i| fixture.policy.rules()[i].id), "{:?}\n{}", t, text);
        let rule = expected.map(|i| &file.rules[i]);
        prop_assert_eq!(actual.action, rule.map_or(tidegate_rules::Action::Deny, |r| r.action));
        prop_assert_eq!(actual.should_log, rule.is_some_and(|r| r.is_logging_enabled));
        let class = fixture.policy.timeout_classes()[usize::from(actual.timeout_class.0)];
        prop_assert_eq!(class, reference_timeout_class(&file, rule, t), "{:?}\n{}", t, text);
    }
    Ok(())
}

/// Returns one single-family flow for each combination of zones and address classes that `policy` can
/// distinguish.
fn all_flow_classes() -> Vec<(usize, usize, Tuple)> {
    let mut flows = Vec::new();
    for (from, to) in [(0, 0), (0, 1), (0, 2), (1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2)] {
        for src in ADDRESSES {
            for dst in ADDRESSES.iter().filter(|d| d.contains(':') == src.contains(':')) {
                flows.push((from, to, tuple(src, dst, 0, 0, 0)));
            }
        }
    }
    flows
}

fn all_service_classes() -> Vec<(u8, u16, u16)> {
    // One port from each equivalence class that `PORTS` defines.
    let ports = [0, 1, 21, 22, 23, 24, 80, 81, 65_535];
    let mut all = vec![(0, 0, 0), (58, 0, 0), (58, 0, 65_535)];
    for protocol in PROTOCOLS {
        all.extend(ports.iter().flat_map(|s| ports.iter().map(move |d| (protocol, *s, *d))));
    }
    all
}

/// Returns true if `b` matches at least one flow and `a` matches every flow that `b` does. Uses exhaustive
/// search.
fn covers(
    file: &PolicyFile,
    a: &Rule,
    b: &Rule,
    flows: &[(usize, usize, Tuple)],
    services: &[(u8, u16, u16)],
) -> bool {
    let mut matches_any_flow = false;
    // A rule's applications are independent of its zones and addresses, so they are checked separately.
    let with_any_application = |r: &Rule| Rule { application: vec![ApplicationRef::Any], ..r.clone() };
    let (address_only_a, address_only_b) = (with_any_application(a), with_any_application(b));
    for (from, to, t) in flows {
        if rule_matches(file, &address_only_b, *from, *to, t) {
            matches_any_flow = true;
            if !rule_matches(file, &address_only_a, *from, *to, t) {
                return false;
            }
        }
    }
    let matches_tuple = |r: &Rule, t: &Tuple| r.application.iter().any(|x| application_matches(file, *x, t));
    matches_any_flow
        && services.iter().all(|(p, s, d)| {
            let t = Tuple { protocol: *p, src_port: *s, dst_port: *d, ..Tuple::default() };
            // Only `any` matches protocol 0, which distinguishes it from any list of terms.
            !matches_tuple(b, &t) || matches_tuple(a, &t)
        })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 150, failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if the matcher or the timeout table differs from a linear search in any result.
    #[test]
    fn evaluate_agrees_with_linear_search(text in arb_policy(12), flows in prop::collection::vec(arb_flow(), 40)) {
        assert_matches_reference(&text, &flows)?;
    }

    /// Fails if a shadowed rule is missed, another rule is reported as shadowed, or the warning does not name
    /// the first covering rule.
    #[test]
    fn shadow_check_agrees_with_exhaustive_search(text in arb_policy(7)) {
        let report = check(&text, "p");
        let file = report.parsed_policy.as_ref().unwrap();
        let (flows, services) = (all_flow_classes(), all_service_classes());
        let mut expected = Vec::new();
        for (i, rule) in file.rules.iter().enumerate().filter(|(_, r)| r.enabled) {
            let covering_rule = file.rules[..i].iter().find(|a| a.enabled && covers(file, a, rule, &flows, &services));
            expected.extend(covering_rule.map(|covering_rule| {
                format!("rule `{}` never matches: it is shadowed by rule `{}`", rule.name, covering_rule.name)
            }));
        }
        let actual: Vec<_> = report.warnings.iter().filter_map(|w| w.message.split(" on line").next())
            .filter(|m| m.contains("never matches: it is shadowed by rule")).map(String::from).collect();
        prop_assert_eq!(actual, expected, "{}", text);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 6, failure_persistence: None, ..ProptestConfig::default() })]

    /// Repeats the comparison with enough rules to span several bitmap and summary words. Fails if rules
    /// beyond the 64th or the 4,096th are lost or misnumbered.
    #[test]
    fn many_rules_agree_with_linear_search(
        text in arb_policy(80),
        flows in prop::collection::vec(arb_flow(), 60),
        filler_count in 0..4200usize,
    ) {
        let filler: String = (0..filler_count).map(|i| format!(
            "[[rule]]\nname = \"f{i}\"\nfrom = \"a\"\nto = \"a\"\nsource = \"172.16.0.1\"\ndestination = \"any\"\n\
             application = \"ssh\"\naction = \"deny\"\n")).collect();
        let at = text.find("[[rule]]").unwrap_or(text.len());
        assert_matches_reference(&format!("{}{filler}{}", &text[..at], &text[at..]), &flows)?;
    }
}

/// Fragments that are inserted into a file to corrupt it.
const CORRUPTING_FRAGMENTS: [&str; 22] = [
    "[[rule]]\n",
    "[tcp]\n",
    "=",
    "\"",
    "'''",
    "[",
    "]",
    "{",
    "}",
    "\n",
    "never",
    "any",
    "-1",
    "0x",
    "1e400",
    "\u{0}",
    "é",
    ".",
    "2764801",
    "99999999999999999999",
    "true",
    "#",
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, failure_persistence: None, ..ProptestConfig::default() })]

    /// Fails if a corrupted file makes the check panic, or passes the check but does not compile.
    #[test]
    fn broken_files_never_panic(edits in prop::collection::vec((any::<prop::sample::Index>(), 0..40usize, 0..40usize), 1..6)) {
        let mut text: Vec<char> = include_str!("../../../deploy/examples/policy.toml").chars().collect();
        for (position, delete_len, fragment_index) in edits {
            let at = position.index(text.len());
            let end = (at + delete_len).min(text.len());
            let insert: Vec<char> = CORRUPTING_FRAGMENTS.get(fragment_index).unwrap_or(&"").chars().collect();
            text.splice(at..end, insert);
        }
        let text: String = text.into_iter().collect();
        let report = check(&text, "p");
        prop_assert_eq!(report.parsed_policy.is_some(), report.errors.is_empty());
        if let Some(file) = report.parsed_policy {
            let mut names = NameRegistry::default();
            let policy = compile(&file, 1, &mut names).unwrap();
            policy.evaluate(ZoneId(0), ZoneId(1), &tuple("192.0.2.1", "192.0.2.2", 6, 1, 22));
        }
    }

    /// Fails if arbitrary text makes the check panic.
    #[test]
    fn arbitrary_text_never_panics(text in "\\PC{0,200}", bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        check(&text, "p");
        check(&String::from_utf8_lossy(&bytes), "p");
    }
}

/// Fails if deep nesting overflows the stack.
#[test]
fn deep_nesting_is_rejected_without_crash() {
    let depth = 200_000;
    assert!(!check(&format!("a = {}", "[".repeat(depth)), "p").errors.is_empty());
    assert!(!check(&format!("a = {}", "{a=".repeat(depth)), "p").errors.is_empty());
    assert!(!check(&format!("[{}a]\n", "a.".repeat(depth)), "p").errors.is_empty());
    assert!(!check(&format!("{}a = 1\n", "a.".repeat(depth)), "p").errors.is_empty());
}
