//! Recognises a fault that follows the active role: it appears soon after the node takes a group over, and
//! disappears soon after the node hands the group on. A notify command is the usual cause.

use crate::issue::{ReadinessIssue, new_issues_after_failover};
use tidegate_dataplane::time::Now;

/// A fault that appears later after a takeover is unrelated to it. Routes and neighbours take seconds to count as failed.
const MAX_ONSET_MS: u64 = 10_000;
/// Replaces `MAX_ONSET_MS` for a failed interface, which is detected at once.
const MAX_PORT_ONSET_MS: u64 = 2_000;
/// A fault that lasts longer after a handover does not depend on the role.
const MAX_RECOVERY_MS: u64 = 5_000;
/// Number of consecutive takeovers with a fault that rules out a coincidence.
const TAKEOVERS_TO_CONFIRM: u32 = 3;
/// Initial and maximum time for which a standby remembers the fault. The time doubles with each recurrence.
const RETENTION_RANGE_MS: (u64, u64) = (60_000, 3_600_000);

#[derive(Default)]
pub(crate) struct RoleFaultDetector {
    is_active: bool,
    role_changed_at: Now,
    faults_as_standby: Vec<ReadinessIssue>,
    /// The faults that appeared soon after the latest takeover.
    suspects: Vec<ReadinessIssue>,
    /// Number of consecutive takeovers before the latest that were followed by such faults.
    recurrences: u32,
}

impl RoleFaultDetector {
    /// Records the node's current role and faults. On the active node, returns true if all its new faults follow
    /// the role. On a standby, returns true if a takeover would bring such a fault back.
    pub(crate) fn update(&mut self, is_active: bool, faults: &[ReadinessIssue], now: Now) -> bool {
        if std::mem::replace(&mut self.is_active, is_active) != is_active {
            self.role_changed_at = now;
            if is_active {
                self.recurrences = if self.suspects.is_empty() { 0 } else { self.recurrences + 1 };
                self.suspects.clear();
            }
        }
        let in_role_ms: u64 = now.ms_since(self.role_changed_at);
        if is_active {
            let new_faults: Vec<ReadinessIssue> = new_issues_after_failover(faults, &self.faults_as_standby);
            let is_suspect = |fault: &&ReadinessIssue| {
                self.is_suspect(fault)
                    || in_role_ms
                        <= if fault.failed_port().is_some() { MAX_PORT_ONSET_MS } else { MAX_ONSET_MS }
            };
            self.suspects = new_faults.iter().filter(is_suspect).cloned().collect();
            self.faults_as_standby.retain(|old| faults.iter().any(|fault| fault.is_same_issue(old)));
            return self.is_confirmed() && self.suspects.len() == new_faults.len();
        }
        if in_role_ms > MAX_RECOVERY_MS && faults.iter().any(|fault| self.is_suspect(fault)) {
            self.suspects.clear();
        }
        self.faults_as_standby = new_issues_after_failover(faults, &self.suspects);
        let doublings: u32 = (self.recurrences + 1).saturating_sub(TAKEOVERS_TO_CONFIRM).min(16);
        self.is_confirmed() && in_role_ms < (RETENTION_RANGE_MS.0 << doublings).min(RETENTION_RANGE_MS.1)
    }

    fn is_suspect(&self, fault: &ReadinessIssue) -> bool {
        self.suspects.iter().any(|suspect| suspect.is_same_issue(fault))
    }

    /// A virtual address that is assigned right after a takeover is never a coincidence.
    fn is_confirmed(&self) -> bool {
        let is_certain =
            |fault: &ReadinessIssue| matches!(fault, ReadinessIssue::AddressAssignedLocally { .. });
        !self.suspects.is_empty()
            && (self.recurrences + 1 >= TAKEOVERS_TO_CONFIRM || self.suspects.iter().all(is_certain))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port_fault() -> ReadinessIssue {
        ReadinessIssue::NotForwarding { port: "lan".into() }
    }

    #[test]
    fn only_a_prompt_and_repeated_fault_follows_the_role() {
        // Fails if an operator who pulls cables in turn ends up without a failover.
        for (onset_ms, recovery_ms, is_confirmed) in
            [(500, 500, true), (3_000, 500, false), (500, 6_000, false)]
        {
            let mut detector = RoleFaultDetector::default();
            let results = [0, 20_000, 40_000].map(|start| {
                detector.update(true, &[], Now(start));
                let result = detector.update(true, &[port_fault()], Now(start + onset_ms));
                detector.update(false, &[port_fault()], Now(start + 4_000));
                detector.update(false, &[port_fault()], Now(start + 4_000 + recovery_ms));
                detector.update(false, &[], Now(start + 4_001 + recovery_ms));
                result
            });
            assert_eq!(results, [false, false, is_confirmed], "{onset_ms} {recovery_ms}");
        }
    }

    #[test]
    fn further_fault_or_time_ends_the_damping() {
        let address = || ReadinessIssue::AddressAssignedLocally { address: "10.0.0.1".into() };
        let mut detector = RoleFaultDetector::default();
        assert!(detector.update(true, &[address()], Now(0)));
        assert!(!detector.update(true, &[address(), port_fault()], Now(30_000)));
        assert!(detector.update(false, &[], Now(31_000)));
        assert!(!detector.update(false, &[], Now(31_000 + RETENTION_RANGE_MS.0)));
    }
}
