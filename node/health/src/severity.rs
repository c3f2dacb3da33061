//! How much a condition matters to an operator.

/// Ordered from most to least severe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case", const_into_str)]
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
