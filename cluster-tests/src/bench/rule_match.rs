//! `rule_match`: an in-process benchmark of the rule lookup for a new flow, by number of rules.
//!
//! The baseline is the same lookup with 10 rules of the same shape and proportionally fewer prefixes. A
//! linear scan in file order, which is the reference semantics of a policy, is reported for information.
//! Before measuring, the benchmark checks that both methods agree on a sample of the flows.

use std::hint::black_box;
use std::net::Ipv4Addr;

use ipnet::IpNet;
use tidegate_dataplane::addr::{Addr, Tuple, proto};
use tidegate_dataplane::names::{NameRegistry, ZoneId};
use tidegate_rules::{AddressRef, FlowPrefixPositions, Policy, PolicyFile};

use super::BenchScale;
use super::inproc::pin::CpuPinGuard;
use super::inproc::{run_alternating, time_seconds};
use super::report::{BenchMethod, BenchRow, BetterWhen};
use crate::policies::{self, FIRST_APPLICATION_PORT, LAST_RULE_PORT, PolicyShape};
use tidegate_test_support::SeededRng;

pub const NAME: &str = "rule_match";
/// The maximum ratio of the lookup cost with 10,000 rules to that with 10.
const MAX_COST_RATIO: f64 = 3.0;
const LARGE_RULE_COUNT: u32 = 10_000;
const BASELINE_RULE_COUNT: u32 = 10;
/// The number of prefixes per rule.
const PREFIXES_PER_RULE: u32 = 10;
/// The number of alternating runs per side. The runs are short, because cache interference on a machine lasts
/// a second or two.
const RUN_COUNT: u32 = 41;
const SEED: u64 = 0x7469_6465;
/// The number of flows per case. Their working set exceeds the L1 cache.
const FLOWS_PER_CASE: usize = 8_192;
/// The number of flows per batched prefix lookup.
const BATCH_SIZE: usize = 64;
/// The number of flows used to cross-check and to time the linear scan.
const LINEAR_SCAN_FLOWS: usize = 128;
/// A destination port that no application matches.
const UNMATCHED_PORT: u16 = 50_000;

const GENERATOR_DESCRIPTION: &str = "seeded rules and flows, overlapping prefixes, 10 for each rule; place and evaluate_at, in \
                         batches of 64 as the engine asks";

/// The kind of flows in a case. Every flow takes its source and its destination from randomly chosen rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FlowKind {
    /// An equal mix of the other three kinds.
    Mixed,
    /// Flows with the source, destination and service of one random rule, so that this rule or an earlier one
    /// matches.
    RandomRule,
    /// Flows that match only the last rule.
    LastRule,
    /// Flows that match no rule.
    NoMatch,
}

/// Measures every case.
pub fn run(scale: &BenchScale, progress: &mut dyn FnMut(&str)) -> Vec<BenchRow> {
    let pinned = CpuPinGuard::pin_to_last_cpu();
    let (runs, passes) = if scale.is_full_run { (RUN_COUNT, 50) } else { (scale.rounds, 10) };
    let bench = RuleMatchBench { scale, runs, passes, cpu_placement: pinned.cpu_placement() };
    let mut rows = Vec::new();
    for shape in PolicyShape::ALL {
        progress(&format!("{NAME}: {} rules, shape {}", LARGE_RULE_COUNT, shape.name()));
        let (small, large) =
            (BenchPolicy::new(shape, BASELINE_RULE_COUNT), BenchPolicy::new(shape, LARGE_RULE_COUNT));
        let cases: &[FlowKind] = match shape {
            PolicyShape::Mixed => &[FlowKind::RandomRule, FlowKind::LastRule, FlowKind::NoMatch],
            _ => &[FlowKind::Mixed],
        };
        for flow_kind in cases {
            rows.push(bench.compare_sizes(&small, &large, *flow_kind, Some(MAX_COST_RATIO)));
        }
        if shape == PolicyShape::Mixed {
            rows.push(bench.compare_sizes(&small, &BenchPolicy::new(shape, 1_000), FlowKind::Mixed, None));
            rows.push(bench.compare_linear_scan(&large));
        }
    }
    rows
}

/// A policy under test, in parsed and compiled form.
struct BenchPolicy {
    shape: PolicyShape,
    rule_count: u32,
    file: PolicyFile,
    policy: Policy,
    zones: [ZoneId; 2],
}

struct RuleMatchBench<'a> {
    scale: &'a BenchScale,
    runs: u32,
    /// The number of passes over all flows per run.
    passes: usize,
    cpu_placement: &'a str,
}

impl BenchPolicy {
    fn new(shape: PolicyShape, rule_count: u32) -> Self {
        let text = policies::generate_policy(shape, rule_count, rule_count * PREFIXES_PER_RULE, SEED);
        let file = tidegate_policy::check(&text, "bench")
            .parsed_policy
            .expect("the benches' policies have no errors");
        let mut names = NameRegistry::default();
        let policy = tidegate_rules::compile(&file, 1, &mut names).expect("the benches' policies compile");
        let zones = ["outside", "inside"].map(|zone| names.find_zone(zone).expect("the policy has the zone"));
        BenchPolicy { shape, rule_count, file, policy, zones }
    }

    /// Returns the index of the rule that the compiled policy selects for a flow.
    #[inline]
    fn find_compiled(&self, flow: &Tuple) -> Option<usize> {
        let rule = self.policy.evaluate(self.zones[0], self.zones[1], flow).rule?;
        self.policy.rules().iter().position(|info| info.id == rule)
    }

    /// Returns `FLOWS_PER_CASE` random flows of the given kind.
    fn random_flows(&self, flows: FlowKind) -> Vec<Tuple> {
        let mut rng = SeededRng::new(SEED + u64::from(self.rule_count));
        let last_rule = self.policy.rules().last().map(|rule| rule.id);
        let is_of_kind = |kind, flow: &Tuple| {
            let found = self.policy.evaluate(self.zones[0], self.zones[1], flow).rule;
            match kind {
                FlowKind::LastRule => found == last_rule,
                FlowKind::NoMatch => found.is_none(),
                _ => true,
            }
        };
        let kinds = [FlowKind::RandomRule, FlowKind::LastRule, FlowKind::NoMatch];
        (0..FLOWS_PER_CASE)
            .map(|n| {
                let kind = if flows == FlowKind::Mixed { kinds[n % 3] } else { flows };
                loop {
                    let flow = self.random_flow(kind, &mut rng);
                    if is_of_kind(kind, &flow) {
                        return flow;
                    }
                }
            })
            .collect()
    }

    /// Returns a random flow whose addresses are taken from the rules.
    fn random_flow(&self, kind: FlowKind, rng: &mut SeededRng) -> Tuple {
        let rules = &self.file.rules;
        let mut random_rule = || &rules[rng.below(rules.len() as u32) as usize];
        let (a, b) = (random_rule(), random_rule());
        let service = self.file.application_terms(a.application[0]).and_then(|terms| terms.first().copied());
        let (protocol, dst_port) = match kind {
            FlowKind::LastRule => (proto::UDP, LAST_RULE_PORT),
            FlowKind::NoMatch => (proto::UDP, UNMATCHED_PORT),
            _ => service.map_or((proto::TCP, FIRST_APPLICATION_PORT), |term| {
                (term.protocol, term.destination_ports.first)
            }),
        };
        // With its own destination, rule `a` is guaranteed to match the flow.
        let b = if kind == FlowKind::RandomRule { a } else { b };
        let (src, dst) = (self.random_address(&a.source, rng), self.random_address(&b.destination, rng));
        Tuple { src, dst, src_port: 1024 + rng.below(60_000) as u16, dst_port, protocol }
    }

    /// Returns a random address from a rule's source or destination list.
    fn random_address(&self, addresses: &[AddressRef], rng: &mut SeededRng) -> Addr {
        let prefixes =
            addresses.first().and_then(|entry| self.file.address_prefixes(entry)).unwrap_or_default();
        let random = crate::policies::random_address(rng);
        let address = match prefixes.len() as u32 {
            0 => random,
            count => match prefixes[rng.below(count) as usize] {
                IpNet::V4(net) => net.network().to_bits() | random & net.hostmask().to_bits(),
                IpNet::V6(_) => random,
            },
        };
        Addr::from_v4(Ipv4Addr::from_bits(address).octets())
    }

    /// Returns the index of the first matching rule, using a linear scan.
    fn find_linear(&self, flow: &Tuple) -> Option<usize> {
        self.file.rules.iter().position(|rule| {
            self.contains_address(&rule.source, flow.src)
                && self.contains_address(&rule.destination, flow.dst)
                && rule.application.iter().any(|application| {
                    match self.file.application_terms(*application) {
                        None => true,
                        Some(terms) => {
                            terms.iter().any(|t| t.matches(flow.protocol, flow.src_port, flow.dst_port))
                        }
                    }
                })
        })
    }

    fn contains_address(&self, addresses: &[AddressRef], address: Addr) -> bool {
        let ip = address.to_ip();
        addresses.iter().any(|entry| match self.file.address_prefixes(entry) {
            None => true,
            Some(prefixes) => prefixes.iter().any(|prefix| prefix.contains(&ip)),
        })
    }
}

impl RuleMatchBench<'_> {
    fn compare_sizes(
        &self,
        small: &BenchPolicy,
        large: &BenchPolicy,
        flow_kind: FlowKind,
        threshold: Option<f64>,
    ) -> BenchRow {
        let (small_flows, large_flows) = (small.random_flows(flow_kind), large.random_flows(flow_kind));
        for flow in &large_flows[..LINEAR_SCAN_FLOWS] {
            assert_eq!(large.find_compiled(flow), large.find_linear(flow), "{flow:?}");
        }
        let runs = run_alternating(
            self.runs,
            || self.lookup_cost_ns(large, &large_flows),
            || self.lookup_cost_ns(small, &small_flows),
        );
        let kind = match flow_kind {
            FlowKind::Mixed => "all flows",
            FlowKind::RandomRule => "random rule",
            FlowKind::LastRule => "last rule",
            FlowKind::NoMatch => "no match",
        };
        let case = format!("{} rules, {}, {kind}", large.rule_count, large.shape.name());
        self.report_row(&case, "10 rules", threshold.filter(|_| self.scale.is_full_run), runs)
    }

    fn compare_linear_scan(&self, large: &BenchPolicy) -> BenchRow {
        let flows = large.random_flows(FlowKind::Mixed);
        let linear_cost_ns = || {
            let elapsed_s = time_seconds(|| {
                for flow in &flows[..LINEAR_SCAN_FLOWS] {
                    black_box(large.find_linear(black_box(flow)));
                }
            });
            elapsed_s * 1e9 / LINEAR_SCAN_FLOWS as f64
        };
        let runs = run_alternating(self.scale.rounds, || self.lookup_cost_ns(large, &flows), linear_cost_ns);
        self.report_row(
            &format!("{LARGE_RULE_COUNT} rules, {}, all flows", large.shape.name()),
            "walk along all rules",
            None,
            runs,
        )
    }

    /// Returns the lookup time per flow, in nanoseconds.
    fn lookup_cost_ns(&self, subject: &BenchPolicy, flows: &[Tuple]) -> f64 {
        let [from, to] = subject.zones;
        let elapsed_s = time_seconds(|| {
            let mut positions = [FlowPrefixPositions::default(); BATCH_SIZE];
            for batch in (0..self.passes).flat_map(|_| flows.chunks(BATCH_SIZE)) {
                let positions = &mut positions[..batch.len()];
                subject.policy.lookup_prefix_positions(black_box(batch), positions);
                for (flow, position) in batch.iter().zip(positions) {
                    black_box(subject.policy.evaluate_with_prefix_position(from, to, flow, false, *position));
                }
            }
        });
        elapsed_s * 1e9 / (self.passes * flows.len()) as f64
    }

    fn report_row(
        &self,
        case: &str,
        baseline: &str,
        threshold: Option<f64>,
        runs: Vec<super::report::BenchRun>,
    ) -> BenchRow {
        BenchMethod {
            name: NAME,
            generator: GENERATOR_DESCRIPTION,
            sink: "none",
            cpu_placement: self.cpu_placement,
        }
        .build_row(case, baseline, "ns", BetterWhen::Lower, threshold, runs)
    }
}
