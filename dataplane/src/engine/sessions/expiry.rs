//! Effective idle timeouts, derived from the policy, cluster-wide table occupancy and replication.
//!
//! There is no expiry queue. Lookups and the sweep compare a session's idle time with the effective timeout
//! of its class. That timeout shrinks during aggressive ageing (J21).
//!
//! Until the sweep has removed the expired sessions, the timeout grows back no faster than time passes. An
//! expired session therefore stays expired, while all other sessions get the longer timeout.

use super::counters::EarlyExpiryCounters;
use crate::injected_bug::{InjectedBug, is_injected};
use crate::names::TimeoutClassId;
use crate::time::Now;
use tidegate_rules::Policy;
use tidegate_rules::timeouts::{AGGRESSIVE_TIMEOUT_MS_MIN, AgeoutCutoff, TimeoutClass, TimeoutSource};

/// First class ID for timeouts that sessions retain from earlier policies. The range ends below
/// `TimeoutClassId(u16::MAX)`, which marks a replica without a class (`NO_TIMEOUT_CLASS`).
const FIRST_RETAINED_TIMEOUT_CLASS: u16 = TimeoutClassId::FIRST_PEER_TIMEOUT_CLASS_ID;
/// Maximum number of distinct retained timeouts. Any further timeout is mapped to the longest one stored.
const RETAINED_TIMEOUTS_MAX: usize = (u16::MAX - FIRST_RETAINED_TIMEOUT_CLASS) as usize;

/// Upper bound on the interval at which an active session is replicated again, whatever its timeout.
const REPLICA_REFRESH_INTERVAL_MAX_MS: u32 = 30_000;
/// Allowance for the sweep to find that a refresh is due and for the refresh to reach the peer.
const REFRESH_DELAY_ALLOWANCE_MS: u32 = 1_500;

/// Effective timeouts that are growing back jump to their target once this many passes of the sweep have ended
/// without finding a session that the jump would revive. The first of these passes is a partial one.
const RAMP_UP_QUIET_PASSES: u8 = 3;
/// The longest time for which the XDP fast path waits for a TCP handshake to complete.
const FASTPATH_HANDSHAKE_TIMEOUT_MAX_MS: u32 = 256;

/// Returns the refresh interval: how far a session's last-seen time may advance beyond the value last sent to
/// peers before it is sent again.
pub fn replica_refresh_interval_ms(timeout_ms: u32) -> u32 {
    (timeout_ms / 4).min(REPLICA_REFRESH_INTERVAL_MAX_MS)
}

/// Returns how long a replica is kept beyond its timeout when no updates arrive. This covers the owner's
/// refresh interval and the failure detection time.
pub fn replica_grace_period_ms(timeout_ms: u32, detection_ms: u32) -> u32 {
    replica_refresh_interval_ms(timeout_ms)
        .saturating_add(detection_ms)
        .saturating_add(REFRESH_DELAY_ALLOWANCE_MS)
}

/// The configured idle timeouts of one class, in milliseconds. `u32::MAX` means never.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct TimeoutClassDurations {
    timeout_ms: u32,
    aggressive_timeout_ms: u32,
    replica_refresh_interval_ms: u32,
    /// True for the class of half-open TCP connections.
    is_half_open: bool,
    /// True if the class has its own aggressive ageing timeout (`aging.early`).
    has_early_cutoff: bool,
    /// True for a rule's own `session_ttl` and for `never`.
    is_spared_when_idle: bool,
}

impl TimeoutClassDurations {
    fn new(class: &TimeoutClass, early_ageout_s: u32) -> Self {
        // Timeouts are at most 32 days (J2), so milliseconds fit in a `u32`. `never` means no timeout (F6).
        let ms = |t: Option<u64>| t.map_or(u32::MAX, |ms| u32::try_from(ms).unwrap_or(u32::MAX - 1));
        let timeout_ms = ms(class.timeout_ms);
        TimeoutClassDurations {
            timeout_ms,
            aggressive_timeout_ms: ms(class.aggressive_timeout_ms(early_ageout_s)),
            replica_refresh_interval_ms: replica_refresh_interval_ms(timeout_ms),
            is_half_open: class.source == TimeoutSource::TcpInitial,
            has_early_cutoff: class.early_ageout_cutoff.is_some(),
            is_spared_when_idle: class.source == TimeoutSource::Rule || class.timeout_ms.is_none(),
        }
    }
}

/// Tracks effective timeouts while they grow back to their target values.
#[derive(Clone, Copy, Default)]
struct TimeoutRampUp {
    /// See `RAMP_UP_QUIET_PASSES`.
    quiet_passes: u8,
    /// True if the timeouts are growing because aggressive ageing has ended.
    after_aggressive_ageing: bool,
}

/// The current effective timeouts of all classes.
#[derive(Default)]
pub(in crate::engine) struct ExpiryTimes {
    /// Configured timeouts, indexed by class ID.
    configured_by_class: Vec<TimeoutClassDurations>,
    /// Effective idle timeouts, indexed by class ID.
    effective_timeout_ms_by_class: Vec<u32>,
    /// Idle time after which lookups treat a session as expired, indexed by class ID, as `[local, shared]`.
    /// The second value applies to sessions that another node also has, and includes the staleness bound.
    lookup_expiry_ms_by_class: Vec<[u32; 2]>,
    /// Timeouts of earlier policies, received from other nodes.
    retained_timeouts_ms: Vec<u32>,
    /// Set while any effective timeout is still growing.
    ramp_up: Option<TimeoutRampUp>,
    /// Time of the last `advance_clock` call.
    now: Now,
    early_ageout_s: u32,
    displace_idle: Option<AgeoutCutoff>,
    is_aggressive: bool,
    is_suspended: bool,
    /// Set when an effective timeout shrinks, which invalidates the XDP fast path entries. The half-open
    /// class is excluded, because its fast path timeout ([`ExpiryTimes::fastpath_handshake_timeout_ms`]) is
    /// already short enough.
    has_any_timeout_shrunk: bool,
    /// Failure detection time of the cluster, or `None` if replication is disabled.
    failure_detection_ms: Option<u32>,
}

impl ExpiryTimes {
    pub(super) fn set_policy(&mut self, policy: &Policy) {
        self.early_ageout_s = policy.aging().early_ageout_s;
        self.displace_idle = policy.aging().displace_idle;
        self.configured_by_class.clear();
        self.configured_by_class.extend(
            policy
                .timeout_classes()
                .iter()
                .map(|class| TimeoutClassDurations::new(class, self.early_ageout_s)),
        );
    }

    /// Enables or disables aggressive ageing.
    pub(super) fn set_aggressive(&mut self, is_aggressive: bool) {
        let after_aggressive_ageing = self.is_aggressive && !is_aggressive;
        self.is_aggressive = is_aggressive;
        self.recompute_effective_timeouts();
        if after_aggressive_ageing && let Some(ramp_up) = &mut self.ramp_up {
            *ramp_up = TimeoutRampUp { quiet_passes: 0, after_aggressive_ageing };
        }
    }

    /// Sets the failure detection time, which extends the expiry of shared sessions. `None` means that
    /// replication is disabled.
    pub(in crate::engine) fn set_failure_detection_ms(&mut self, detection_ms: Option<u32>) {
        self.failure_detection_ms = detection_ms;
        self.recompute_effective_timeouts();
    }

    /// Suspends or resumes ageing. No session expires while `is_suspended` is true.
    pub(in crate::engine) fn set_ageing_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
        self.recompute_effective_timeouts();
    }

    pub(in crate::engine) fn is_ageing_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Returns true while new flows may displace idle sessions (`aging.displace_idle`).
    #[inline]
    pub(in crate::engine) fn is_displacing_idle(&self) -> bool {
        self.is_aggressive && self.displace_idle.is_some() && !self.is_suspended
    }

    /// Returns the idle time beyond which a session of the class may be displaced, or `None` if it is spared.
    #[inline]
    pub(in crate::engine) fn displaceable_after_ms(&self, class: TimeoutClassId) -> Option<u64> {
        let timeout_ms = self.class_timeouts(class).filter(|it| !it.is_spared_when_idle)?.timeout_ms;
        let lag_ms: u32 = self.replica_lag_ms(class);
        Some(self.displace_idle?.ms_of(timeout_ms.into()).max(lag_ms.into()).max(AGGRESSIVE_TIMEOUT_MS_MIN))
    }

    /// Returns the time by which a replica's last packet can lag behind.
    pub(in crate::engine) fn replica_lag_ms(&self, class: TimeoutClassId) -> u32 {
        self.failure_detection_ms
            .map_or(0, |it| replica_grace_period_ms(self.configured_timeout_ms(class), it))
    }

    /// Advances the clock. Timeouts that are growing back increase by the elapsed time.
    #[inline]
    pub(in crate::engine) fn advance_clock(&mut self, now: Now) {
        let step_ms = now.ms_since(std::mem::replace(&mut self.now, now));
        if step_ms > 0 && self.ramp_up.is_some() {
            self.ramp_up_timeouts_by(step_ms);
        }
    }

    /// Records that the sweep has found an expired session that it may not be able to remove at once.
    pub(in crate::engine) fn note_expired_session(&mut self, class: TimeoutClassId, idle_ms: u32) {
        if idle_ms <= self.configured_timeout_ms(class)
            && let Some(ramp_up) = &mut self.ramp_up
        {
            ramp_up.quiet_passes = 0;
        }
    }

    /// Records the end of a pass of the sweep, which may restore the full timeouts.
    pub(in crate::engine) fn finish_sweep_pass(&mut self) {
        let Some(ramp_up) = self.ramp_up.as_mut().filter(|_| !self.is_suspended) else { return };
        ramp_up.quiet_passes += 1;
        if ramp_up.quiet_passes == RAMP_UP_QUIET_PASSES {
            self.ramp_up_timeouts_by(u64::MAX);
        }
    }

    /// Returns true while aggressive ageing shortens the timeouts, or they are still growing back.
    pub(in crate::engine) fn are_timeouts_reduced(&self) -> bool {
        self.is_aggressive || self.ramp_up.is_some_and(|ramp_up| ramp_up.after_aggressive_ageing)
    }

    #[cold]
    fn ramp_up_timeouts_by(&mut self, step_ms: u64) {
        let step_ms: u32 = u32::try_from(step_ms).unwrap_or(u32::MAX);
        self.effective_timeout_ms_by_class.iter_mut().for_each(|ms| *ms = ms.saturating_add(step_ms));
        self.recompute_effective_timeouts();
    }

    /// Recomputes the effective timeouts. A decrease applies immediately, and an increase gradually.
    fn recompute_effective_timeouts(&mut self) {
        let (mut effective_ms, mut is_ramping_up) =
            (std::mem::take(&mut self.effective_timeout_ms_by_class), false);
        effective_ms.truncate(self.configured_by_class.len());
        for (index, timeouts) in self.configured_by_class.iter().enumerate() {
            let target_ms = self.target_timeout_ms(timeouts);
            match effective_ms.get_mut(index) {
                Some(ms) => {
                    let is_longer = *ms < target_ms && !is_injected(InjectedBug::ExpiredSessionRevived);
                    is_ramping_up |= is_longer;
                    *ms = if is_longer { *ms } else { target_ms };
                }
                None => effective_ms.push(target_ms),
            }
        }
        self.effective_timeout_ms_by_class = effective_ms;
        self.ramp_up = is_ramping_up.then(|| self.ramp_up.unwrap_or_default());

        let mut expiries_ms = std::mem::take(&mut self.lookup_expiry_ms_by_class);
        let new_expiries = self
            .configured_by_class
            .iter()
            .zip(&self.effective_timeout_ms_by_class)
            .map(|(timeouts, ms)| self.compute_local_shared_expiry_ms(timeouts, *ms));
        let is_shorter =
            |((timeouts, [new_ms, _]), [old_ms, _]): ((&TimeoutClassDurations, [u32; 2]), &[u32; 2])| {
                !timeouts.is_half_open && new_ms < *old_ms
            };
        let has_shrunk =
            self.configured_by_class.iter().zip(new_expiries.clone()).zip(&expiries_ms).any(is_shorter);
        expiries_ms.clear();
        expiries_ms.extend(new_expiries);
        self.lookup_expiry_ms_by_class = expiries_ms;
        self.has_any_timeout_shrunk |= has_shrunk;
    }

    /// Returns true if an effective timeout other than the half-open one has shrunk since the last call, and
    /// clears the flag.
    #[inline]
    pub(in crate::engine) fn take_timeout_shrunk_flag(&mut self) -> bool {
        std::mem::take(&mut self.has_any_timeout_shrunk)
    }

    fn compute_local_shared_expiry_ms(
        &self,
        timeouts: &TimeoutClassDurations,
        effective_ms: u32,
    ) -> [u32; 2] {
        // Peers keep their normal refresh interval during aggressive ageing (J21). Base the staleness bound
        // on the normal timeout, so that the replica of a session that is active elsewhere does not expire.
        let stale_ms = self
            .failure_detection_ms
            .map_or(0, |detection| replica_grace_period_ms(timeouts.timeout_ms, detection));
        if self.is_suspended { [u32::MAX; 2] } else { [effective_ms, effective_ms.saturating_add(stale_ms)] }
    }

    /// Returns the target timeout of a class in the current ageing mode.
    fn target_timeout_ms(&self, timeouts: &TimeoutClassDurations) -> u32 {
        if self.is_aggressive { timeouts.aggressive_timeout_ms } else { timeouts.timeout_ms }
    }

    /// Returns the configured timeouts of a policy class or of a retained timeout class.
    #[inline]
    fn class_timeouts(&self, class: TimeoutClassId) -> Option<TimeoutClassDurations> {
        self.configured_by_class
            .get(usize::from(class.0))
            .copied()
            .or_else(|| self.retained_class_timeouts(class))
    }

    /// Returns the configured timeout of a class, or 0 if the class is unknown.
    #[inline]
    pub(in crate::engine) fn configured_timeout_ms(&self, class: TimeoutClassId) -> u32 {
        self.class_timeouts(class).map_or(0, |timeouts| timeouts.timeout_ms)
    }

    /// Returns the configured timeout that a class would have under `policy`, and its timeout in the current ageing mode.
    /// Both are "never" if the class is unknown.
    pub(in crate::engine) fn timeouts_ms_under(&self, policy: &Policy, class: TimeoutClassId) -> [u32; 2] {
        let known: Option<TimeoutClass> = policy.timeout_classes().get(usize::from(class.0)).copied();
        known.or_else(|| self.retained_timeout_class(class)).map_or([u32::MAX; 2], |class| {
            let timeouts = TimeoutClassDurations::new(&class, policy.aging().early_ageout_s);
            [timeouts.timeout_ms, self.target_timeout_ms(&timeouts)]
        })
    }

    /// Returns the current effective timeout of a class, or 0 if the class is unknown.
    pub(in crate::engine) fn effective_timeout_ms(&self, class: TimeoutClassId) -> u32 {
        let known = self.effective_timeout_ms_by_class.get(usize::from(class.0)).copied();
        known
            .or_else(|| self.retained_class_timeouts(class).map(|timeouts| self.target_timeout_ms(&timeouts)))
            .unwrap_or(0)
    }

    /// Returns the refresh interval of a class, or `None` if the class is not in the local policy.
    #[inline]
    pub(in crate::engine) fn replica_refresh_interval_ms(&self, class: TimeoutClassId) -> Option<u32> {
        self.configured_by_class
            .get(usize::from(class.0))
            .map(|timeouts| timeouts.replica_refresh_interval_ms)
    }

    /// Returns the time since the last `advance_clock` call if any effective timeout is growing back, and 0
    /// otherwise. The stored timeouts do not include this growth yet.
    #[inline]
    pub(in crate::engine) fn pending_ramp_up_ms(&self, now: Now) -> u32 {
        if self.ramp_up.is_none() { 0 } else { u32::try_from(now.ms_since(self.now)).unwrap_or(u32::MAX) }
    }

    /// Returns the idle time after which lookups treat a session of this class as expired, as `[local,
    /// shared]`. The second value applies to sessions that another node also has, and includes the staleness
    /// bound.
    #[inline]
    pub(in crate::engine) fn local_and_shared_expiry_ms(&self, class: TimeoutClassId) -> [u32; 2] {
        let known = self.lookup_expiry_ms_by_class.get(usize::from(class.0));
        known.copied().unwrap_or_else(|| self.unknown_class_expiry_ms(class))
    }

    /// Returns how long the XDP fast path may wait for a TCP handshake to complete. The value is short enough
    /// that aggressive ageing cannot undercut it.
    pub(in crate::engine) fn fastpath_handshake_timeout_ms(&self, class: TimeoutClassId) -> u32 {
        self.local_and_shared_expiry_ms(class)[0].min(FASTPATH_HANDSHAKE_TIMEOUT_MAX_MS)
    }

    /// Returns the `[local, shared]` expiry times of all policy classes.
    pub(in crate::engine) fn expiry_ms_by_class(&self) -> &[[u32; 2]] {
        &self.lookup_expiry_ms_by_class
    }

    /// Returns the expiry times of a class that no local policy has defined. Unless it is a retained timeout
    /// received from a peer, its sessions do not expire locally: only their owner ends them, until a policy
    /// assigns a class.
    #[cold]
    fn unknown_class_expiry_ms(&self, class: TimeoutClassId) -> [u32; 2] {
        self.retained_class_timeouts(class).map_or([u32::MAX; 2], |timeouts| {
            self.compute_local_shared_expiry_ms(&timeouts, self.target_timeout_ms(&timeouts))
        })
    }

    /// If a session that expired after `idle_ms` did so before its normal timeout, counts the cause in
    /// `reaped`.
    pub(in crate::engine) fn count_early_expiry(
        &self,
        class: TimeoutClassId,
        idle_ms: u32,
        reaped: &mut EarlyExpiryCounters,
    ) {
        match self.class_timeouts(class) {
            None => {}
            Some(timeouts) if idle_ms > timeouts.timeout_ms => {}
            Some(timeouts) if !self.are_timeouts_reduced() || idle_ms <= timeouts.aggressive_timeout_ms => {
                reaped.half_open += 1
            }
            Some(timeouts) if timeouts.has_early_cutoff => reaped.early_cutoff += 1,
            Some(_) => reaped.early_ageout += 1,
        }
    }

    /// Returns the class for a timeout that a session retains from an earlier policy, allocating one if
    /// needed.
    pub(in crate::engine) fn intern_retained_timeout(&mut self, timeout_ms: u32) -> TimeoutClassId {
        let known = self.retained_timeouts_ms.iter().position(|ms| *ms == timeout_ms);
        let index = known.unwrap_or_else(|| {
            if self.retained_timeouts_ms.len() < RETAINED_TIMEOUTS_MAX {
                self.retained_timeouts_ms.push(timeout_ms);
                return self.retained_timeouts_ms.len() - 1;
            }
            let longest = self.retained_timeouts_ms.iter().enumerate().max_by_key(|(_, ms)| **ms);
            longest.map_or(0, |(index, _)| index)
        });
        TimeoutClassId(FIRST_RETAINED_TIMEOUT_CLASS + index as u16)
    }

    /// Returns the description of a retained timeout class, or `None` for any other class.
    #[cold]
    pub(in crate::engine) fn retained_timeout_class(&self, class: TimeoutClassId) -> Option<TimeoutClass> {
        let ms = *self
            .retained_timeouts_ms
            .get(usize::from(class.0.checked_sub(FIRST_RETAINED_TIMEOUT_CLASS)?))?;
        let timeout_ms = (ms != u32::MAX).then_some(u64::from(ms));
        Some(TimeoutClass { timeout_ms, source: TimeoutSource::EarlierPolicy, early_ageout_cutoff: None })
    }

    #[cold]
    fn retained_class_timeouts(&self, class: TimeoutClassId) -> Option<TimeoutClassDurations> {
        self.retained_timeout_class(class)
            .map(|class| TimeoutClassDurations::new(&class, self.early_ageout_s))
    }
}
