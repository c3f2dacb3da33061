//! Effective idle timeouts, derived from the policy, cluster-wide table occupancy and replication.
//!
//! There is no expiry queue. Lookups and the sweep compare a session's idle time with the effective timeout
//! of its class. That timeout shrinks during aggressive ageing (J21) or while there are too many half-open
//! connections.
//!
//! The timeout grows back no faster than time passes. An expired session therefore stays expired even if the
//! sweep has not removed it yet, while all other sessions get the longer timeout.

use super::half_open::{CUTOFF_MIN_MS, HalfOpen};
use crate::engine::book::counters::Reaped;
use crate::names::ClassId;
use crate::planted::{Fault, is_planted};
use crate::time::Now;
use tidegate_rules::Policy;
use tidegate_rules::timeouts::{TimeoutClass, TimeoutSource};

/// First class ID for timeouts that sessions retain from earlier policies. The range ends below
/// `ClassId(u16::MAX)`, which marks a replica without a class (`UNCLASSED`).
const KEPT_FIRST: u16 = ClassId::END;
/// Maximum number of distinct retained timeouts. Any further timeout is mapped to the longest one stored.
const KEPT_MAX: usize = (u16::MAX - KEPT_FIRST) as usize;

/// Upper bound on the interval at which an active session is replicated again, whatever its timeout.
const REFRESH_MAX_MS: u32 = 30_000;
/// Allowance for the sweep to find that a refresh is due and for the refresh to reach the peer.
const SWEEP_SLACK_MS: u32 = 1_500;

/// When effective timeouts have been growing back for this long, they jump to their target, because the sweep
/// has removed all expired sessions by then. A timeout of `never` would otherwise never be reached.
const RISE_MAX_MS: u64 = 600_000;

/// Returns the refresh interval: how far a session's last-seen time may advance beyond the value last sent to
/// peers before it is sent again.
pub fn refresh_ms(timeout_ms: u32) -> u32 {
    (timeout_ms / 4).min(REFRESH_MAX_MS)
}

/// Returns how long a replica is kept beyond its timeout when no updates arrive. This covers the owner's
/// refresh interval and the failure detection time.
pub fn staleness_bound_ms(timeout_ms: u32, detection_ms: u32) -> u32 {
    refresh_ms(timeout_ms).saturating_add(detection_ms).saturating_add(SWEEP_SLACK_MS)
}

/// The configured idle timeouts of one class, in milliseconds. `u32::MAX` means never.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ClassAge {
    timeout_ms: u32,
    aggressive_ms: u32,
    refresh_ms: u32,
    /// True for the class of half-open TCP connections.
    is_initial: bool,
    /// True if the class has its own aggressive ageing timeout (`aging.early`).
    has_cutoff: bool,
}

impl ClassAge {
    fn new(class: &TimeoutClass, early_ageout_s: u32) -> Self {
        // Timeouts are at most 32 days (J2), so milliseconds fit in a `u32`. `never` means no timeout (F6).
        let ms = |t: Option<u64>| t.map_or(u32::MAX, |ms| u32::try_from(ms).unwrap_or(u32::MAX - 1));
        let timeout_ms = ms(class.timeout_ms);
        ClassAge {
            timeout_ms,
            aggressive_ms: ms(class.aggressive_ms(early_ageout_s)),
            refresh_ms: refresh_ms(timeout_ms),
            is_initial: class.source == TimeoutSource::TcpInitial,
            has_cutoff: class.early.is_some(),
        }
    }
}

/// Tracks effective timeouts while they grow back to their target values.
#[derive(Clone, Copy, Default)]
struct Rise {
    /// Total increase so far.
    gained_ms: u64,
    /// True if the timeouts are growing because aggressive ageing has ended.
    after_epoch: bool,
}

/// The current effective timeouts of all classes.
#[derive(Default)]
pub(in crate::engine) struct ExpiryTimes {
    /// Configured timeouts, indexed by class ID.
    ages: Vec<ClassAge>,
    /// Effective idle timeouts, indexed by class ID.
    allowed_ms: Vec<u32>,
    /// Idle time after which lookups treat a session as expired, indexed by class ID, as `[local, shared]`.
    /// The second value applies to sessions that another node also has, and includes the staleness bound.
    expiries_ms: Vec<[u32; 2]>,
    /// Timeouts of earlier policies, received from other nodes.
    kept_ms: Vec<u32>,
    /// Set while any effective timeout is still growing.
    rise: Option<Rise>,
    /// Time of the last `pass_time` call.
    now: Now,
    early_ageout_s: u32,
    is_aggressive: bool,
    is_held: bool,
    /// Set when an effective timeout shrinks, which invalidates the XDP fast path entries. The half-open
    /// class is excluded, because its fast path timeout ([`ExpiryTimes::handshake_lane_ms`]) is already short
    /// enough.
    is_shortened: bool,
    /// Failure detection time of the cluster, or `None` if replication is disabled.
    detection_ms: Option<u32>,
    pub(super) half_open: HalfOpen,
}

impl ExpiryTimes {
    pub(super) fn set_policy(&mut self, policy: &Policy) {
        self.early_ageout_s = policy.aging().early_ageout_s;
        self.ages.clear();
        self.ages.extend(policy.classes().iter().map(|class| ClassAge::new(class, self.early_ageout_s)));
    }

    /// Enables or disables aggressive ageing, and sets the maximum number of half-open connections (0 for no
    /// limit).
    pub(super) fn set_limits(&mut self, is_aggressive: bool, half_open_max: u32) {
        let after_epoch = self.is_aggressive && !is_aggressive;
        self.is_aggressive = is_aggressive;
        self.half_open.set_max(half_open_max);
        self.set_expiries();
        if let Some(rise) = &mut self.rise {
            rise.after_epoch |= after_epoch;
        }
    }

    /// Sets the failure detection time, which extends the expiry of shared sessions. `None` means that
    /// replication is disabled.
    pub(in crate::engine) fn set_detection(&mut self, detection_ms: Option<u32>) {
        self.detection_ms = detection_ms;
        self.set_expiries();
    }

    /// Suspends or resumes ageing. No session expires while `is_held` is true.
    pub(in crate::engine) fn hold(&mut self, is_held: bool) {
        self.is_held = is_held;
        self.set_expiries();
    }

    pub(in crate::engine) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Advances the clock. Timeouts that are growing back increase by the elapsed time.
    #[inline]
    pub(in crate::engine) fn pass_time(&mut self, now: Now) {
        let step_ms = now.since(std::mem::replace(&mut self.now, now));
        if step_ms > 0 && self.rise.is_some() {
            self.rise_by(step_ms);
        }
    }

    #[cold]
    fn rise_by(&mut self, step_ms: u64) {
        let Some(rise) = &mut self.rise else { return };
        rise.gained_ms += step_ms;
        let step_ms =
            if rise.gained_ms < RISE_MAX_MS { u32::try_from(step_ms).unwrap_or(u32::MAX) } else { u32::MAX };
        self.allowed_ms.iter_mut().for_each(|ms| *ms = ms.saturating_add(step_ms));
        self.set_expiries();
    }

    /// Recomputes the effective timeouts. A decrease applies immediately, and an increase gradually.
    fn set_expiries(&mut self) {
        let (mut allowed_ms, mut is_rising) = (std::mem::take(&mut self.allowed_ms), false);
        allowed_ms.truncate(self.ages.len());
        for (place, age) in self.ages.iter().enumerate() {
            let wanted_ms = self.allowed_by(age);
            match allowed_ms.get_mut(place) {
                Some(ms) => {
                    let is_longer = *ms < wanted_ms && !is_planted(Fault::OverComesBack);
                    is_rising |= is_longer;
                    *ms = if is_longer { *ms } else { wanted_ms };
                }
                None => allowed_ms.push(wanted_ms),
            }
        }
        self.allowed_ms = allowed_ms;
        self.rise = is_rising.then(|| self.rise.unwrap_or_default());

        let mut expiries_ms = std::mem::take(&mut self.expiries_ms);
        let now = self.ages.iter().zip(&self.allowed_ms).map(|(age, ms)| self.expiry_of(age, *ms));
        let shorter = |((age, [now, _]), [before, _]): ((&ClassAge, [u32; 2]), &[u32; 2])| {
            !age.is_initial && now < *before
        };
        let is_shortened = self.ages.iter().zip(now.clone()).zip(&expiries_ms).any(shorter);
        expiries_ms.clear();
        expiries_ms.extend(now);
        self.expiries_ms = expiries_ms;
        self.is_shortened |= is_shortened;
    }

    /// Returns true if an effective timeout other than the half-open one has shrunk since the last call, and
    /// clears the flag.
    #[inline]
    pub(in crate::engine) fn take_shortened(&mut self) -> bool {
        std::mem::take(&mut self.is_shortened)
    }

    fn expiry_of(&self, age: &ClassAge, allowed_ms: u32) -> [u32; 2] {
        // Peers keep their normal refresh interval during aggressive ageing (J21). Base the staleness bound
        // on the normal timeout, so that the replica of a session that is active elsewhere does not expire.
        let stale_ms = self.detection_ms.map_or(0, |detection| staleness_bound_ms(age.timeout_ms, detection));
        if self.is_held { [u32::MAX; 2] } else { [allowed_ms, allowed_ms.saturating_add(stale_ms)] }
    }

    /// Returns the target timeout of a class, given the ageing mode and the half-open cutoff.
    fn allowed_by(&self, age: &ClassAge) -> u32 {
        let by_epoch = if self.is_aggressive { age.aggressive_ms } else { age.timeout_ms };
        if age.is_initial { by_epoch.min(self.half_open.cutoff_ms()) } else { by_epoch }
    }

    /// Returns the configured timeouts of a policy class or of a retained timeout class.
    #[inline]
    fn age(&self, class: ClassId) -> Option<ClassAge> {
        self.ages.get(usize::from(class.0)).copied().or_else(|| self.kept_age(class))
    }

    /// Returns the configured timeout of a class, or 0 if the class is unknown.
    #[inline]
    pub(in crate::engine) fn timeout_ms(&self, class: ClassId) -> u32 {
        self.age(class).map_or(0, |age| age.timeout_ms)
    }

    /// Returns the current effective timeout of a class, or 0 if the class is unknown.
    pub(in crate::engine) fn allowed_ms(&self, class: ClassId) -> u32 {
        let known = self.allowed_ms.get(usize::from(class.0)).copied();
        known.or_else(|| self.kept_age(class).map(|age| self.allowed_by(&age))).unwrap_or(0)
    }

    /// Returns the refresh interval of a class, or `None` if the class is not in the local policy.
    #[inline]
    pub(in crate::engine) fn refresh_ms(&self, class: ClassId) -> Option<u32> {
        self.ages.get(usize::from(class.0)).map(|age| age.refresh_ms)
    }

    /// Returns the time since the last `pass_time` call if any effective timeout is growing back, and 0
    /// otherwise. The stored timeouts do not include this growth yet.
    #[inline]
    pub(in crate::engine) fn lead_ms(&self, now: Now) -> u32 {
        if self.rise.is_none() { 0 } else { u32::try_from(now.since(self.now)).unwrap_or(u32::MAX) }
    }

    /// Returns the idle time after which lookups treat a session of this class as expired, as `[local,
    /// shared]`. The second value applies to sessions that another node also has, and includes the staleness
    /// bound.
    #[inline]
    pub(in crate::engine) fn expiry_ms(&self, class: ClassId) -> [u32; 2] {
        let known = self.expiries_ms.get(usize::from(class.0));
        known.copied().unwrap_or_else(|| self.foreign_expiry_ms(class))
    }

    /// Returns how long the XDP fast path may wait for a TCP handshake to complete. The value is short enough
    /// that neither a flood nor aggressive ageing can undercut it. Returns `None` while the half-open cutoff
    /// is active.
    pub(in crate::engine) fn handshake_lane_ms(&self, class: ClassId) -> Option<u32> {
        (!self.half_open.is_cut_off()).then(|| self.expiry_ms(class)[0].min(CUTOFF_MIN_MS))
    }

    /// Returns the `[local, shared]` expiry times of all policy classes.
    pub(in crate::engine) fn expiries_ms(&self) -> &[[u32; 2]] {
        &self.expiries_ms
    }

    /// Returns the expiry times of a class that no local policy has defined. Unless it is a retained timeout
    /// received from a peer, its sessions do not expire locally: only their owner ends them, until a policy
    /// assigns a class.
    #[cold]
    fn foreign_expiry_ms(&self, class: ClassId) -> [u32; 2] {
        self.kept_age(class).map_or([u32::MAX; 2], |age| self.expiry_of(&age, self.allowed_by(&age)))
    }

    /// If a session that expired after `idle_ms` did so before its normal timeout, counts the cause in
    /// `reaped`.
    pub(in crate::engine) fn count_reaped(&self, class: ClassId, idle_ms: u32, reaped: &mut Reaped) {
        let by_epoch = self.is_aggressive || self.rise.is_some_and(|rise| rise.after_epoch);
        match self.age(class) {
            None => {}
            Some(age) if idle_ms > age.timeout_ms => {}
            Some(age) if !by_epoch || idle_ms <= age.aggressive_ms => reaped.half_open += 1,
            Some(age) if age.has_cutoff => reaped.early += 1,
            Some(_) => reaped.early_ageout += 1,
        }
    }

    /// Returns the class for a timeout that a session retains from an earlier policy, allocating one if
    /// needed.
    pub(in crate::engine) fn keep(&mut self, timeout_ms: u32) -> ClassId {
        let known = self.kept_ms.iter().position(|ms| *ms == timeout_ms);
        let place = known.unwrap_or_else(|| {
            if self.kept_ms.len() < KEPT_MAX {
                self.kept_ms.push(timeout_ms);
                return self.kept_ms.len() - 1;
            }
            let longest = self.kept_ms.iter().enumerate().max_by_key(|(_, ms)| **ms);
            longest.map_or(0, |(place, _)| place)
        });
        ClassId(KEPT_FIRST + place as u16)
    }

    /// Returns the description of a retained timeout class, or `None` for any other class.
    #[cold]
    pub(in crate::engine) fn kept_class(&self, class: ClassId) -> Option<TimeoutClass> {
        let ms = *self.kept_ms.get(usize::from(class.0.checked_sub(KEPT_FIRST)?))?;
        let timeout_ms = (ms != u32::MAX).then_some(u64::from(ms));
        Some(TimeoutClass { timeout_ms, source: TimeoutSource::EarlierPolicy, early: None })
    }

    #[cold]
    fn kept_age(&self, class: ClassId) -> Option<ClassAge> {
        self.kept_class(class).map(|class| ClassAge::new(&class, self.early_ageout_s))
    }

    /// Updates the half-open cutoff. Call this after each complete pass of the sweep.
    pub(in crate::engine) fn end_pass(&mut self) {
        if self.half_open.end_pass() {
            self.set_expiries();
        }
    }
}
