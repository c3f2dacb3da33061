//! A compiled policy for tests. The tests of `tidegate-import` include this file too.

use super::{CheckReport, check};
use std::net::IpAddr;
use tidegate_rules::addr::{Addr, Tuple};
use tidegate_rules::names::{NameRegistry, ZoneId};
use tidegate_rules::timeouts::TimeoutClass;
use tidegate_rules::{Policy, compile};

/// A compiled policy and its name table.
pub(super) struct Fixture {
    pub(super) policy: Policy,
    pub(super) names: NameRegistry,
}

impl Fixture {
    /// Compiles `text`. Panics if it has errors.
    pub(super) fn new(text: &str) -> Self {
        let report = check(text, "policy.toml");
        let Some(file) = report.parsed_policy else { panic!("{text}\n{}", format_diagnostics(&report)) };
        let mut names = NameRegistry::default();
        let policy = compile(&file, 7, &mut names).unwrap();
        Fixture { policy, names }
    }

    pub(super) fn zone(&self, name: &str) -> ZoneId {
        self.names.find_zone(name).unwrap()
    }

    pub(super) fn evaluate(&self, from: &str, to: &str, tuple: &Tuple) -> tidegate_rules::PolicyDecision {
        self.policy.evaluate(self.zone(from), self.zone(to), tuple)
    }

    /// Returns the name of the rule that matches a flow from `a` to `b`, or "" for the default deny.
    pub(super) fn matched_rule_name(&self, tuple: &Tuple) -> String {
        let decision = self.evaluate("a", "b", tuple);
        decision.rule.map(|id| self.names.rule_name(id).to_string()).unwrap_or_default()
    }

    /// Returns the timeout class of a flow from `a` to `b`.
    pub(super) fn timeout_class(&self, tuple: &Tuple) -> TimeoutClass {
        self.policy.timeout_classes()[usize::from(self.evaluate("a", "b", tuple).timeout_class.0)]
    }
}

/// Formats all diagnostics as they are shown to the user.
pub(super) fn format_diagnostics(report: &CheckReport) -> String {
    report.errors.iter().chain(&report.warnings).map(|d| format!("{d}\n")).collect()
}

pub(super) fn tuple(src: &str, dst: &str, protocol: u8, src_port: u16, dst_port: u16) -> Tuple {
    let addr = |s: &str| Addr::from(s.parse::<IpAddr>().unwrap());
    Tuple { src: addr(src), dst: addr(dst), src_port, dst_port, protocol }
}
