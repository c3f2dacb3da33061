//! `rule_match`: an in-process benchmark of the rule lookup for a new flow, by number of rules.
//!
//! The baseline is the same lookup with 10 rules of the same shape and proportionally fewer prefixes. A
//! linear scan in file order, which is the reference semantics of a policy, is reported for information.
//! Before measuring, the benchmark checks that both methods agree on a sample of the flows.

use std::hint::black_box;
use std::net::Ipv4Addr;

use ipnet::IpNet;
use tidegate_dataplane::addr::{Addr, Tuple, proto};
use tidegate_dataplane::names::{Names, ZoneId};
use tidegate_rules::{AddressRef, Policy, PolicyFile, PrefixPlace};

use super::Scale;
use super::inproc::pin::Pinned;
use super::inproc::{alternate, seconds};
use super::report::{BenchRow, Better, Method};
use crate::policies::{self, Draw, FIRST_PORT, LAST_PORT, PolicyShape};

pub const NAME: &str = "rule_match";
/// The maximum ratio of the lookup cost with 10,000 rules to that with 10.
const GATE: f64 = 3.0;
const RULES: u32 = 10_000;
const RULES_FEW: u32 = 10;
/// The number of prefixes per rule.
const PREFIXES: u32 = 10;
/// The number of alternating runs per side. The runs are short, because cache interference on a machine lasts
/// a second or two.
const RUNS: u32 = 41;
const SEED: u64 = 0x7469_6465;
/// The number of flows per case. Their working set exceeds the L1 cache.
const FLOWS: usize = 8_192;
/// The number of flows per batched prefix lookup.
const BATCH: usize = 64;
/// The number of flows used to cross-check and to time the linear scan.
const CHECKED: usize = 128;
/// A destination port that no application matches.
const NO_PORT: u16 = 50_000;

const GENERATOR: &str = "seeded rules and flows, overlapping prefixes, 10 for each rule; place and evaluate_at, in \
                         batches of 64 as the engine asks";

/// The kind of flows in a case. Every flow takes its source and its destination from randomly chosen rules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FlowChoice {
    /// An equal mix of the other three kinds.
    All,
    /// Flows with the source, destination and service of one random rule, so that this rule or an earlier one
    /// matches.
    Any,
    /// Flows that match only the last rule.
    LastRule,
    /// Flows that match no rule.
    NoMatch,
}

/// Measures every case.
pub fn run(scale: &Scale, progress: &mut dyn FnMut(&str)) -> Vec<BenchRow> {
    let pinned = Pinned::to_last_cpu();
    let (runs, rounds) = if scale.gated { (RUNS, 50) } else { (scale.rounds, 10) };
    let bench = RuleMatchBench { scale, runs, rounds, placement: pinned.placement() };
    let mut rows = Vec::new();
    for shape in PolicyShape::ALL {
        progress(&format!("{NAME}: {} rules, shape {}", RULES, shape.name()));
        let (few, many) = (Rules::new(shape, RULES_FEW), Rules::new(shape, RULES));
        let cases: &[FlowChoice] = match shape {
            PolicyShape::Mixed => &[FlowChoice::Any, FlowChoice::LastRule, FlowChoice::NoMatch],
            _ => &[FlowChoice::All],
        };
        for flows in cases {
            rows.push(bench.ratio(&few, &many, *flows, Some(GATE)));
        }
        if shape == PolicyShape::Mixed {
            rows.push(bench.ratio(&few, &Rules::new(shape, 1_000), FlowChoice::All, None));
            rows.push(bench.naive(&many));
        }
    }
    rows
}

/// A policy under test, in parsed and compiled form.
struct Rules {
    shape: PolicyShape,
    rules: u32,
    file: PolicyFile,
    policy: Policy,
    zones: [ZoneId; 2],
}

struct RuleMatchBench<'a> {
    scale: &'a Scale,
    runs: u32,
    /// The number of passes over all flows per run.
    rounds: usize,
    placement: &'a str,
}

impl Rules {
    fn new(shape: PolicyShape, rules: u32) -> Self {
        let text = policies::policy(shape, rules, rules * PREFIXES, SEED);
        let file = tidegate_policy::check(&text, "bench").file.expect("the benches' policies have no errors");
        let mut names = Names::default();
        let policy = tidegate_rules::compile(&file, 1, &mut names).expect("the benches' policies compile");
        let zones = ["outside", "inside"].map(|zone| names.find_zone(zone).expect("the policy has the zone"));
        Rules { shape, rules, file, policy, zones }
    }

    /// Returns the index of the rule that the compiled policy selects for a flow.
    #[inline]
    fn find(&self, flow: &Tuple) -> Option<usize> {
        let rule = self.policy.evaluate(self.zones[0], self.zones[1], flow).rule?;
        self.policy.rules().iter().position(|info| info.id == rule)
    }

    /// Returns `FLOWS` random flows of the given kind.
    fn flows(&self, flows: FlowChoice) -> Vec<Tuple> {
        let mut draw = Draw::new(SEED + u64::from(self.rules));
        let last = self.policy.rules().last().map(|rule| rule.id);
        let wanted = |kind, flow: &Tuple| {
            let found = self.policy.evaluate(self.zones[0], self.zones[1], flow).rule;
            match kind {
                FlowChoice::LastRule => found == last,
                FlowChoice::NoMatch => found.is_none(),
                _ => true,
            }
        };
        let kinds = [FlowChoice::Any, FlowChoice::LastRule, FlowChoice::NoMatch];
        (0..FLOWS)
            .map(|n| {
                let kind = if flows == FlowChoice::All { kinds[n % 3] } else { flows };
                loop {
                    let flow = self.flow(kind, &mut draw);
                    if wanted(kind, &flow) {
                        return flow;
                    }
                }
            })
            .collect()
    }

    /// Returns a random flow whose addresses are taken from the rules.
    fn flow(&self, kind: FlowChoice, draw: &mut Draw) -> Tuple {
        let rules = &self.file.rules;
        let mut rule = || &rules[draw.below(rules.len() as u32) as usize];
        let (a, b) = (rule(), rule());
        let service = self.file.terms(a.application[0]).and_then(|terms| terms.first().copied());
        let (protocol, dst_port) = match kind {
            FlowChoice::LastRule => (proto::UDP, LAST_PORT),
            FlowChoice::NoMatch => (proto::UDP, NO_PORT),
            _ => service.map_or((proto::TCP, FIRST_PORT), |term| (term.protocol, term.destination.first)),
        };
        // With its own destination, rule `a` is guaranteed to match the flow.
        let b = if kind == FlowChoice::Any { a } else { b };
        let (src, dst) = (self.address(&a.source, draw), self.address(&b.destination, draw));
        Tuple { src, dst, src_port: 1024 + draw.below(60_000) as u16, dst_port, protocol }
    }

    /// Returns a random address from a rule's source or destination list.
    fn address(&self, side: &[AddressRef], draw: &mut Draw) -> Addr {
        let prefixes = side.first().and_then(|entry| self.file.prefixes(entry)).unwrap_or_default();
        let random = draw.address();
        let address = match prefixes.len() as u32 {
            0 => random,
            count => match prefixes[draw.below(count) as usize] {
                IpNet::V4(net) => net.network().to_bits() | random & net.hostmask().to_bits(),
                IpNet::V6(_) => random,
            },
        };
        Addr::from_v4(Ipv4Addr::from_bits(address).octets())
    }

    /// Returns the index of the first matching rule, using a linear scan.
    fn walk(&self, flow: &Tuple) -> Option<usize> {
        self.file.rules.iter().position(|rule| {
            self.holds(&rule.source, flow.src)
                && self.holds(&rule.destination, flow.dst)
                && rule.application.iter().any(|application| match self.file.terms(*application) {
                    None => true,
                    Some(terms) => {
                        terms.iter().any(|t| t.matches(flow.protocol, flow.src_port, flow.dst_port))
                    }
                })
        })
    }

    fn holds(&self, side: &[AddressRef], address: Addr) -> bool {
        let ip = address.to_ip();
        side.iter().any(|entry| match self.file.prefixes(entry) {
            None => true,
            Some(prefixes) => prefixes.iter().any(|prefix| prefix.contains(&ip)),
        })
    }
}

impl RuleMatchBench<'_> {
    fn ratio(&self, few: &Rules, many: &Rules, flows: FlowChoice, gate: Option<f64>) -> BenchRow {
        let (few_flows, many_flows) = (few.flows(flows), many.flows(flows));
        for flow in &many_flows[..CHECKED] {
            assert_eq!(many.find(flow), many.walk(flow), "{flow:?}");
        }
        let runs = alternate(self.runs, || self.cost_ns(many, &many_flows), || self.cost_ns(few, &few_flows));
        let kind = match flows {
            FlowChoice::All => "all flows",
            FlowChoice::Any => "random rule",
            FlowChoice::LastRule => "last rule",
            FlowChoice::NoMatch => "no match",
        };
        let case = format!("{} rules, {}, {kind}", many.rules, many.shape.name());
        self.row(&case, "10 rules", gate.filter(|_| self.scale.gated), runs)
    }

    fn naive(&self, many: &Rules) -> BenchRow {
        let flows = many.flows(FlowChoice::All);
        let walk = || {
            let elapsed_s = seconds(|| {
                for flow in &flows[..CHECKED] {
                    black_box(many.walk(black_box(flow)));
                }
            });
            elapsed_s * 1e9 / CHECKED as f64
        };
        let runs = alternate(self.scale.rounds, || self.cost_ns(many, &flows), walk);
        self.row(
            &format!("{RULES} rules, {}, all flows", many.shape.name()),
            "walk along all rules",
            None,
            runs,
        )
    }

    /// Returns the lookup time per flow, in nanoseconds.
    fn cost_ns(&self, subject: &Rules, flows: &[Tuple]) -> f64 {
        let [from, to] = subject.zones;
        let elapsed_s = seconds(|| {
            let mut places = [PrefixPlace::default(); BATCH];
            for batch in (0..self.rounds).flat_map(|_| flows.chunks(BATCH)) {
                let places = &mut places[..batch.len()];
                subject.policy.place(black_box(batch), places);
                for (flow, place) in batch.iter().zip(places) {
                    black_box(subject.policy.evaluate_at(from, to, (flow, false), *place));
                }
            }
        });
        elapsed_s * 1e9 / (self.rounds * flows.len()) as f64
    }

    fn row(&self, case: &str, peer: &str, gate: Option<f64>, runs: Vec<super::report::BenchRun>) -> BenchRow {
        Method { name: NAME, generator: GENERATOR, sink: "none", cpu_placement: self.placement }.row(
            case,
            peer,
            "ns",
            Better::Lower,
            gate,
            runs,
        )
    }
}
