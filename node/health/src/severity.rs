//! How much a condition matters to an operator.

/// Ordered from most to least severe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// Traffic is being lost, or may bypass the policy.
    Critical,
    /// Traffic or the operation of the cluster is at risk.
    Warning,
    /// The node is not degraded.
    Note,
    /// `status` omits the condition, because it is normal or another condition describes it better.
    Hidden,
}

impl Severity {
    /// Returns the name used in JSON and metrics.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Note => "note",
            Severity::Hidden => "hidden",
        }
    }
}
