//! Reports how the rules imported from a policy differ from that policy.

use super::super::report::TrafficEffect;
use super::UnsupportedConstruct;
use super::output::ImportOutput;
use super::policy::ResolvedPolicy;

/// The import problems found in one policy.
#[derive(Debug, Default)]
pub(super) struct PolicyImportProblems {
    /// Unsupported conditions that restrict when the policy matches.
    pub(super) unsupported_conditions: Vec<UnsupportedConstruct>,
    /// Members of the policy's lists that cannot be resolved exactly.
    pub(super) unsupported_list_members: Vec<UnsupportedConstruct>,
    /// Ignored settings that do not affect which traffic the policy matches.
    pub(super) ignored_settings: Vec<UnsupportedConstruct>,
}

impl PolicyImportProblems {
    /// Reports how the imported rules differ from the FortiOS policy. `deny_reason` is the reason why a permit
    /// was replaced with a deny, if it was.
    pub(super) fn report_policy_differences(
        self,
        policy: &ResolvedPolicy<'_>,
        deny_reason: Option<UnsupportedConstruct>,
        out: &mut ImportOutput<'_>,
    ) {
        let (effect, causes) = match (deny_reason, policy.is_permit()) {
            (Some(deny_reason), _) => (
                TrafficEffect::ImportedAsDeny,
                [vec![deny_reason], self.unsupported_conditions, self.unsupported_list_members].concat(),
            ),
            (_, false) => (
                TrafficEffect::DeniesMore,
                [self.unsupported_conditions, self.unsupported_list_members].concat(),
            ),
            _ if policy.can_match_some_flow() => (TrafficEffect::PermitsLess, self.unsupported_list_members),
            _ => (
                TrafficEffect::PermitSkipped,
                [self.unsupported_conditions, self.unsupported_list_members].concat(),
            ),
        };
        for cause in &causes {
            if policy.is_enabled {
                out.report_rule_difference(cause, effect, &policy.name)
            } else {
                out.mark_not_imported(cause)
            }
        }
        for cause in &self.ignored_settings {
            let affects_traffic = policy.is_enabled && policy.is_permit() && policy.can_match_some_flow();
            if affects_traffic {
                out.report_rule_difference(cause, TrafficEffect::NotImported, &policy.name)
            } else {
                out.mark_not_imported(cause)
            }
        }
        if !policy.can_match_some_flow() {
            out.mark_not_imported(&UnsupportedConstruct::new(
                policy.config_entry.line,
                "this FortiOS policy is skipped: its interfaces, addresses or services are empty or cannot \
                 be imported",
            ));
        }
    }
}
