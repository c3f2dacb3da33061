//! How long sessions may idle, as policy, the fill of the cluster's tables and the other nodes have it.
//!
//! Ageing has no list of who is to go: lookups and the sweep ask for the idle time that a timeout class allows, and
//! that gets shorter while ageing is aggressive (J21) or handshakes are too many.
//!
//! It gets longer again no faster than time passes. So what was over stays over, though the sweep may not have been there
//! yet; and what was not gets the longer time.

use super::half_open::{CUTOFF_MIN_MS, HalfOpen};
use crate::engine::book::counters::Reaped;
use crate::names::ClassId;
use crate::planted::{Fault, is_planted};
use crate::time::Now;
use tidegate_rules::Policy;
use tidegate_rules::timeouts::{TimeoutClass, TimeoutSource};

/// Classes from here on are kept timeouts, below `UNCLASSED` of `replica`.
const KEPT_FIRST: u16 = ClassId::END;
/// Most different ones that an engine knows. One more counts as the longest of them.
const KEPT_MAX: usize = (u16::MAX - KEPT_FIRST) as usize;

/// The longest that a packet stays untold, whatever the timeout.
const REFRESH_MAX_MS: u32 = 30_000;
/// What the sweep that finds a refresh due, and the way to the peer, may take.
const SWEEP_SLACK_MS: u32 = 1_500;

/// After so long the sweep has ended all that was over: what is left of the difference, which for `never` has no end, is
/// given at once.
const RISE_MAX_MS: u64 = 600_000;

/// How much older than its last telling a session's last packet may get before it is told again.
pub fn refresh_ms(timeout_ms: u32) -> u32 {
    (timeout_ms / 4).min(REFRESH_MAX_MS)
}

/// How much longer than its timeout a replica keeps a session of which it hears nothing: what its owner may leave
/// untold, and the time that a death takes to be noticed.
pub fn staleness_bound_ms(timeout_ms: u32, detection_ms: u32) -> u32 {
    refresh_ms(timeout_ms).saturating_add(detection_ms).saturating_add(SWEEP_SLACK_MS)
}

/// How long sessions of a class may idle, in milliseconds; `u32::MAX` is for good.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ClassAge {
    timeout_ms: u32,
    aggressive_ms: u32,
    refresh_ms: u32,
    /// The class of an unfinished handshake.
    is_initial: bool,
    /// It has a cutoff of its own (`aging.early`).
    has_cutoff: bool,
}

impl ClassAge {
    fn new(class: &TimeoutClass, early_ageout_s: u32) -> Self {
        // Timeouts end at 32 days (J2), so milliseconds fit; `never` is no timeout at all (F6).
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

/// Idle times on their way to what policy and epoch allow.
#[derive(Clone, Copy, Default)]
struct Rise {
    /// How much they have gained.
    gained_ms: u64,
    /// Aggressive ageing has ended meanwhile.
    after_epoch: bool,
}

/// The timeouts of all classes as they are now.
#[derive(Default)]
pub(in crate::engine) struct ExpiryTimes {
    /// Of the policy's classes, by number.
    ages: Vec<ClassAge>,
    /// How long their sessions may idle now, likewise.
    allowed_ms: Vec<u32>,
    /// When lookups take a session for expired, likewise: one of this node alone, and one that is shared.
    expiries_ms: Vec<[u32; 2]>,
    /// Timeouts of earlier policies that other nodes have told.
    kept_ms: Vec<u32>,
    /// Idle times get longer.
    rise: Option<Rise>,
    /// When time passed here last.
    now: Now,
    early_ageout_s: u32,
    is_aggressive: bool,
    is_held: bool,
    /// Some sessions may idle for a shorter time than a moment ago. Unfinished handshakes do not count: see
    /// [`ExpiryTimes::handshake_lane_ms`].
    is_shortened: bool,
    /// How long another node's death may go unnoticed; `None` while nothing is replicated.
    detection_ms: Option<u32>,
    pub(super) half_open: HalfOpen,
}

impl ExpiryTimes {
    pub(super) fn set_policy(&mut self, policy: &Policy) {
        self.early_ageout_s = policy.aging().early_ageout_s;
        self.ages.clear();
        self.ages.extend(policy.classes().iter().map(|class| ClassAge::new(class, self.early_ageout_s)));
    }

    /// Whether ageing is aggressive, and how many handshakes may be unfinished.
    pub(super) fn set_limits(&mut self, is_aggressive: bool, half_open_max: u32) {
        let after_epoch = self.is_aggressive && !is_aggressive;
        self.is_aggressive = is_aggressive;
        self.half_open.set_max(half_open_max);
        self.set_expiries();
        if let Some(rise) = &mut self.rise {
            rise.after_epoch |= after_epoch;
        }
    }

    /// Others have copies, and notice within that time when this node or another dies.
    pub(in crate::engine) fn set_detection(&mut self, detection_ms: Option<u32>) {
        self.detection_ms = detection_ms;
        self.set_expiries();
    }

    /// Nothing ages while it is held.
    pub(in crate::engine) fn hold(&mut self, is_held: bool) {
        self.is_held = is_held;
        self.set_expiries();
    }

    pub(in crate::engine) fn is_held(&self) -> bool {
        self.is_held
    }

    /// Time passes: idle times that were shorter get longer by as much.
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

    /// Follows what has changed: shorter at once, longer by and by.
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

    /// Whether that has happened since the last call.
    #[inline]
    pub(in crate::engine) fn take_shortened(&mut self) -> bool {
        std::mem::take(&mut self.is_shortened)
    }

    fn expiry_of(&self, age: &ClassAge, allowed_ms: u32) -> [u32; 2] {
        // Others tell of their packets as seldom as ever, however short an epoch makes the timeout (J21): a replica of
        // what is alive elsewhere must not vanish meanwhile.
        let stale_ms = self.detection_ms.map_or(0, |detection| staleness_bound_ms(age.timeout_ms, detection));
        if self.is_held { [u32::MAX; 2] } else { [allowed_ms, allowed_ms.saturating_add(stale_ms)] }
    }

    /// What policy and epoch allow.
    fn allowed_by(&self, age: &ClassAge) -> u32 {
        let by_epoch = if self.is_aggressive { age.aggressive_ms } else { age.timeout_ms };
        if age.is_initial { by_epoch.min(self.half_open.cutoff_ms()) } else { by_epoch }
    }

    /// The ages of a class: of the policy, or one that others have told.
    #[inline]
    fn age(&self, class: ClassId) -> Option<ClassAge> {
        self.ages.get(usize::from(class.0)).copied().or_else(|| self.kept_age(class))
    }

    /// The timeout of a class.
    #[inline]
    pub(in crate::engine) fn timeout_ms(&self, class: ClassId) -> u32 {
        self.age(class).map_or(0, |age| age.timeout_ms)
    }

    /// How long its sessions may idle as things are.
    pub(in crate::engine) fn allowed_ms(&self, class: ClassId) -> u32 {
        let known = self.allowed_ms.get(usize::from(class.0)).copied();
        known.or_else(|| self.kept_age(class).map(|age| self.allowed_by(&age))).unwrap_or(0)
    }

    /// How much older than its last telling their last packet may get; `None` for a class of no policy here.
    #[inline]
    pub(in crate::engine) fn refresh_ms(&self, class: ClassId) -> Option<u32> {
        self.ages.get(usize::from(class.0)).map(|age| age.refresh_ms)
    }

    /// How much longer idle times are than they were when time last passed here.
    #[inline]
    pub(in crate::engine) fn lead_ms(&self, now: Now) -> u32 {
        if self.rise.is_none() { 0 } else { u32::try_from(now.since(self.now)).unwrap_or(u32::MAX) }
    }

    /// When lookups take its sessions for expired: one of this node alone, and one that is shared.
    #[inline]
    pub(in crate::engine) fn expiry_ms(&self, class: ClassId) -> [u32; 2] {
        let known = self.expiries_ms.get(usize::from(class.0));
        known.copied().unwrap_or_else(|| self.foreign_expiry_ms(class))
    }

    /// For how long the express lane may wait for the end of a handshake: a time that neither a flood nor an epoch can
    /// shorten. `None` while unfinished handshakes are too many.
    pub(in crate::engine) fn handshake_lane_ms(&self, class: ClassId) -> Option<u32> {
        (!self.half_open.is_cut_off()).then(|| self.expiry_ms(class)[0].min(CUTOFF_MIN_MS))
    }

    /// When lookups take the sessions of each class of the policy for expired.
    pub(in crate::engine) fn expiries_ms(&self) -> &[[u32; 2]] {
        &self.expiries_ms
    }

    /// Of a class that no policy here has ever set: if others have told nothing of it, its sessions age by nothing but
    /// what their owner says, until a policy says more.
    #[cold]
    fn foreign_expiry_ms(&self, class: ClassId) -> [u32; 2] {
        self.kept_age(class).map_or([u32::MAX; 2], |age| self.expiry_of(&age, self.allowed_by(&age)))
    }

    /// A session was idle for so long when it ended by age: counts what ended it if that was not its timeout.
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

    /// The class of a timeout that a session keeps from an earlier policy.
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

    /// The timeout of such a class, as shown.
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

    /// The sweep has passed the whole table.
    pub(in crate::engine) fn end_pass(&mut self) {
        if self.half_open.end_pass() {
            self.set_expiries();
        }
    }
}
