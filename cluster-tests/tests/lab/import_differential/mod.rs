//! Compares imported policies with the kernel. Whatever a policy permits, its original ruleset must permit.
//!
//! `TIDEGATE_IMPORT_SEEDS` sets the number of seeds, and `TIDEGATE_IMPORT_FIRST_SEED` sets the first seed.

mod generator;
mod imported;
mod kernel;
mod network;
mod templates;

use std::time::Duration;

use tidegate_test_support::SeededRng;

use crate::common::{sleep, wait_until};
use generator::{Ruleset, generate_iptables, generate_nftables};
use imported::{ImportFlags, ImportedPolicy};
use kernel::Router;
use network::{Flow, generate_flows};

/// The default number of seeds. Shorter runs are too small for the coverage check.
const DEFAULT_SEED_COUNT: u64 = 12;

struct Verdicts {
    flow: Flow,
    kernel_permits: bool,
    policy_permits: bool,
}

/// Returns a router that is known to pass every kind of flow while it has no rules.
fn start_router(test_name: &str) -> Router {
    let router = Router::new(test_name);
    router.load(&Ruleset::Nftables(String::new()));
    let flows = generate_flows(&mut SeededRng::new(0));
    wait_until("the router passes all flows", || !router.probe(&flows).contains(&false));
    router
}

/// Returns the verdicts on random flows. Panics if the import fails or opens a flow that the kernel drops.
fn compare(router: &Router, ruleset: &Ruleset, seed: u64) -> Vec<Verdicts> {
    let flags = ImportFlags { has_router_addresses: seed & 1 == 0, has_address_lists: seed & 2 == 0 };
    let policy = ImportedPolicy::import(ruleset, &router.load(ruleset), flags)
        .unwrap_or_else(|output| panic!("seed {seed}: the import failed\n{}\n{output}", ruleset.text()));
    let flows = generate_flows(&mut SeededRng::new(!seed));
    let find_opening = |passed: &[bool]| (0..flows.len()).find(|&i| !passed[i] && policy.permits(&flows[i]));
    let mut passed = router.probe(&flows);
    if find_opening(&passed).is_some() {
        // A busy kernel can defer or discard a packet before any rule sees it.
        sleep(Duration::from_secs(1));
        passed = router.probe(&flows);
    }
    if let Some(index) = find_opening(&passed) {
        let (flow, rules, output) = (&flows[index], ruleset.text(), &policy.output);
        panic!("seed {seed}: the policy permits a flow that the kernel drops\n{flow:?}\n\n{rules}\n{output}");
    }
    let verdicts = flows.into_iter().zip(passed);
    verdicts
        .map(|(flow, kernel_permits)| Verdicts {
            policy_permits: policy.permits(&flow),
            kernel_permits,
            flow,
        })
        .collect()
}

fn number_from_environment(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number")))
}

fn compare_generated_rulesets(test_name: &str, generate: fn(&mut SeededRng) -> Ruleset) {
    let first_seed = number_from_environment("TIDEGATE_IMPORT_FIRST_SEED", 0);
    let seed_count = number_from_environment("TIDEGATE_IMPORT_SEEDS", DEFAULT_SEED_COUNT);
    let router = start_router(test_name);
    let verdicts: Vec<Verdicts> = (first_seed..first_seed + seed_count)
        .flat_map(|seed| compare(&router, &generate(&mut SeededRng::new(seed)), seed))
        .collect();
    if seed_count >= DEFAULT_SEED_COUNT {
        assert_coverage(&verdicts);
    }
}

/// Panics unless each family and path has enough permits and drops. A policy that denies everything, or a
/// ruleset that permits everything, could never show an opening.
fn assert_coverage(verdicts: &[Verdicts]) {
    for (is_ipv4, is_transit) in [(true, true), (true, false), (false, true), (false, false)] {
        let class: Vec<&Verdicts> = verdicts
            .iter()
            .filter(|it| it.flow.source.is_ipv4() == is_ipv4 && it.flow.egress.is_some() == is_transit)
            .collect();
        let total = class.len();
        let permits = class.iter().filter(|it| it.policy_permits).count();
        let drops = class.iter().filter(|it| !it.kernel_permits).count();
        let summary = format!(
            "IPv4: {is_ipv4}, transit: {is_transit}: of {total} flows, the policies permit {permits} and the \
             kernel drops {drops}"
        );
        println!("{summary}");
        assert!(permits * 20 > total && drops * 5 > total, "the comparison proves too little. {summary}");
    }
}

/// Panics unless the policy and the kernel agree on every transit flow, and each family has a permitted flow.
fn assert_same_transit_verdicts(test_name: &str, ruleset: &Ruleset) {
    let mut verdicts = compare(&start_router(test_name), ruleset, 0);
    verdicts.retain(|it| it.flow.egress.is_some() && it.kernel_permits);
    for it in &verdicts {
        assert!(it.policy_permits, "the policy denies a flow that the kernel permits: {:?}", it.flow);
    }
    assert!(verdicts.iter().any(|it| it.flow.source.is_ipv4()));
    assert!(verdicts.iter().any(|it| it.flow.source.is_ipv6()));
}

/// Fails if the import skips an option that follows the target, or ignores a negation or an unknown match.
#[lab_test]
fn generated_iptables_rulesets_open_nothing() {
    compare_generated_rulesets("iptables", generate_iptables);
}

/// Fails if the import treats `goto` as `jump`, or ignores a negation or an unknown match.
#[lab_test]
fn generated_nftables_rulesets_open_nothing() {
    compare_generated_rulesets("nftables", generate_nftables);
}

/// Fails if the import skips an option that follows the target, `-m limit` or `-m recent`.
#[lab_test]
fn late_options_restrict_their_rule() {
    let rules = "*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
-A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
-A INPUT -p tcp -j ACCEPT --dport 22
-A FORWARD -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
-A FORWARD -i eth0 -p tcp -j ACCEPT --dport 443
-A FORWARD -i eth1 -p udp -m limit --limit 10000/sec --limit-burst 10000 --dport 53 -j ACCEPT
-A FORWARD -i dmz0 -p tcp -m recent --set --dport 80 -j ACCEPT
COMMIT
";
    assert_same_transit_verdicts("order", &Ruleset::Iptables([rules.to_owned(), rules.to_owned()]));
}

/// The ruleset has the structure of firewalld's defaults. Fails if the reverse-path check closes IPv6.
#[lab_test]
fn firewalld_style_ruleset_keeps_lan_connected() {
    let rules = "table inet zones {
  chain prerouting {
    type filter hook prerouting priority 10; policy accept;
    icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept
    meta nfproto ipv6 fib saddr . mark . iif oif missing drop
  }
  chain forward {
    type filter hook forward priority 10; policy accept;
    ct state { established, related } accept
    ct status dnat accept
    ct state invalid drop
    iifname eth1 goto internal
    reject with icmpx admin-prohibited
  }
  chain internal {
    oifname eth0 accept
    reject with icmpx admin-prohibited
  }
}
";
    assert_same_transit_verdicts("firewalld", &Ruleset::Nftables(rules.to_owned()));
}

mod smoke {
    use super::*;

    /// The ruleset has the structure of ufw's defaults. Fails if the check for routing headers closes IPv6.
    #[lab_test]
    fn ufw_style_ruleset_keeps_lan_connected() {
        let rules = |family_rules: &str| {
            format!(
                "*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
:before - [0:0]
:user - [0:0]
-A FORWARD -j before
-A FORWARD -m limit --limit 3/min --limit-burst 10 -j LOG --log-prefix \"[BLOCK] \"
{family_rules}
-A before -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A before -j user
-A user -i eth1 -o eth0 -j ACCEPT
COMMIT
"
            )
        };
        let ipv4 = rules("-A before -p icmp -m icmp --icmp-type 8 -j ACCEPT");
        let ipv6 = rules("-A before -m rt --rt-type 0 -j DROP");
        assert_same_transit_verdicts("ufw", &Ruleset::Iptables([ipv4, ipv6]));
    }
}
