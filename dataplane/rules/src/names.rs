//! Names that live as long as the process: zones, rules and applications as small numbers.
//!
//! A session holds numbers; a record, a log line or a CLI shows names. A number keeps its meaning from one policy revision
//! to the next, so a session that was set up under an older one still says which rule let it in. When numbers become few,
//! those that neither the policy nor a session has are given out again: [`Names::make_room`].

use crate::timeouts::TimeoutClass;
use crate::used_numbers::{NumberKind, UsedNumbers};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// Number of a zone name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(transparent)]
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
pub struct ZoneId(pub u16);

/// Number of a rule name (a policy's rule, by its `from/to/name`).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(transparent)]
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
pub struct RuleId(pub u32);

/// Number of an application name. 0 is "none": no rule names an application for this flow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(transparent)]
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
pub struct AppId(pub u16);

/// Number of a timeout class: one (timeout, what set it) pair.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(transparent)]
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
pub struct ClassId(pub u16);

impl ClassId {
    /// Numbers from here on are no policy's: an engine gives them to timeouts that others have told it.
    pub const END: u16 = 0xff80;
}

/// Distinct values and their numbers.
#[derive(Clone, Debug)]
struct Numbered<T> {
    /// By number. A free one shows its last value until it has another.
    values: Vec<T>,
    index: BTreeMap<T, u32>,
    /// The one that has been free for the longest time comes first.
    free: VecDeque<u32>,
}

impl<T> Default for Numbered<T> {
    fn default() -> Self {
        Numbered { values: Vec::new(), index: BTreeMap::new(), free: VecDeque::new() }
    }
}

impl<T: Ord + Clone> Numbered<T> {
    /// The number of a value; a new one below `end` if it is new.
    fn number(&mut self, value: &T, end: u32) -> Result<u32, NamesFull> {
        if let Some(n) = self.index.get(value) {
            return Ok(*n);
        }
        let mut n = self.values.len() as u32;
        if n < end {
            self.values.push(value.clone());
        } else {
            n = self.free.pop_front().ok_or(NamesFull)?;
            self.values[n as usize] = value.clone();
        }
        self.index.insert(value.clone(), n);
        Ok(n)
    }

    /// How many new values there is room for.
    fn room(&self, end: u32) -> usize {
        end as usize - self.values.len() + self.free.len()
    }

    fn holds(&self, value: &T) -> bool {
        self.index.contains_key(value)
    }

    /// Frees all other numbers.
    fn keep(&mut self, is_kept: impl Fn(&T, u32) -> bool) {
        let free = &mut self.free;
        self.index.retain(|value, n| {
            let is_kept = is_kept(value, *n);
            if !is_kept {
                free.push_back(*n);
            }
            is_kept
        });
    }
}

/// More names of one kind than a process can number.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "there are too many different zones, rules, applications or timeouts. Earlier policies also count \
     towards this limit while their sessions are open\n  help: close old sessions with `tidegate session \
     clear`, or apply a smaller policy first"
)]
pub struct NamesFull;

/// Every name and timeout class that a policy or a session of this process uses, and many that were used before.
#[derive(Clone, Debug)]
pub struct Names {
    zones: Numbered<Arc<str>>,
    rules: Numbered<Arc<str>>,
    applications: Numbered<Arc<str>>,
    classes: Numbered<TimeoutClass>,
    /// How often numbers became free.
    turn: u32,
}

/// Numbers of each kind end there. Other nodes take no higher ones.
const ZONES_END: u32 = 0xffff;
const RULES_END: u32 = 1 << 20;
const APPLICATIONS_END: u32 = 0xffff;
const CLASSES_END: u32 = ClassId::END as u32;

/// Most that the checks of a policy allow it, by [`NumberKind`]. There is room for two.
const POLICY_MAX: [usize; NumberKind::ALL.len()] = [1_030, 65_535, 17_000, CLASSES_END as usize / 2];

impl Default for Names {
    fn default() -> Self {
        let mut names = Names {
            zones: Numbered::default(),
            rules: Numbered::default(),
            applications: Numbered::default(),
            classes: Numbered::default(),
            turn: 0,
        };
        // Number 0 of applications is "none".
        let _ = names.applications.number(&Arc::from(""), 1);
        names
    }
}

impl Names {
    /// The number of a zone name; a new one if it is new.
    pub fn zone(&mut self, name: &str) -> Result<ZoneId, NamesFull> {
        self.zones.number(&Arc::from(name), ZONES_END).map(|n| ZoneId(n as u16))
    }

    /// The number of a rule name; a new one if it is new.
    pub fn rule(&mut self, name: &str) -> Result<RuleId, NamesFull> {
        self.rules.number(&Arc::from(name), RULES_END).map(RuleId)
    }

    /// The number of an application name; a new one if it is new.
    pub fn application(&mut self, name: &str) -> Result<AppId, NamesFull> {
        self.applications.number(&Arc::from(name), APPLICATIONS_END).map(|n| AppId(n as u16))
    }

    /// The number of a timeout class; a new one if it is new.
    pub fn class(&mut self, class: TimeoutClass) -> Result<ClassId, NamesFull> {
        self.classes.number(&class, CLASSES_END).map(|n| ClassId(n as u16))
    }

    /// The zone of that name, if it was ever used.
    pub fn find_zone(&self, name: &str) -> Option<ZoneId> {
        self.zones.index.get(name).map(|n| ZoneId(*n as u16))
    }

    /// The rule of that name, if it was ever used.
    pub fn find_rule(&self, name: &str) -> Option<RuleId> {
        self.rules.index.get(name).map(|n| RuleId(*n))
    }

    /// The application of that name, if it was ever used.
    pub fn find_application(&self, name: &str) -> Option<AppId> {
        self.applications.index.get(name).map(|n| AppId(*n as u16))
    }

    /// The name of a zone, or "?" for a number that was never handed out.
    pub fn zone_name(&self, id: ZoneId) -> &str {
        self.zones.values.get(usize::from(id.0)).map_or("?", |n| n)
    }

    /// The name of a rule, or "?" for a number that was never handed out.
    pub fn rule_name(&self, id: RuleId) -> &str {
        self.rules.values.get(id.0 as usize).map_or("?", |n| n)
    }

    /// The name of an application ("" for none).
    pub fn application_name(&self, id: AppId) -> &str {
        self.applications.values.get(usize::from(id.0)).map_or("?", |n| n)
    }

    /// The text of a zone's, a rule's or an application's number, as it is held here.
    pub fn shared(&self, kind: NumberKind, number: u32) -> Option<&Arc<str>> {
        let names = match kind {
            NumberKind::Zone => &self.zones,
            NumberKind::Rule => &self.rules,
            NumberKind::Application => &self.applications,
            NumberKind::Class => return None,
        };
        names.values.get(number as usize)
    }

    /// Every timeout class, by number. Engines hold a copy, replaced with each policy revision.
    pub fn classes(&self) -> &[TimeoutClass] {
        &self.classes.values
    }

    /// The classes without a timeout whose numbers are not free.
    pub(crate) fn never_classes(&self) -> Vec<(ClassId, TimeoutClass)> {
        let never = self.classes.index.iter().filter(|(class, _)| class.timeout_ms.is_none());
        never.map(|(class, n)| (ClassId(*n as u16), *class)).collect()
    }

    /// Whether there is room for the names and timeouts of any other policy.
    pub fn have_room(&self) -> bool {
        let room = [
            self.zones.room(ZONES_END),
            self.rules.room(RULES_END),
            self.applications.room(APPLICATIONS_END),
            self.classes.room(CLASSES_END),
        ];
        room.iter().zip(POLICY_MAX).all(|(room, wanted)| *room >= wanted)
    }

    /// Frees the numbers that neither the policy in force nor a session uses. `policy` has the names of that policy alone.
    pub fn make_room(&mut self, policy: &Names, sessions: &UsedNumbers) {
        let is_used = |kind, n| sessions.has(kind, n);
        self.zones.keep(|name, n| policy.zones.holds(name) || is_used(NumberKind::Zone, n));
        self.rules.keep(|name, n| policy.rules.holds(name) || is_used(NumberKind::Rule, n));
        self.applications
            .keep(|name, n| policy.applications.holds(name) || is_used(NumberKind::Application, n));
        // A session without a timeout may get the one that stands in for it.
        let never =
            self.never_classes().into_iter().filter(|(id, _)| is_used(NumberKind::Class, id.0.into()));
        let stand_ins: Vec<TimeoutClass> = never.map(|(_, class)| class.fallback()).collect();
        self.classes.keep(|class, n| {
            policy.classes.holds(class) || is_used(NumberKind::Class, n) || stand_ins.contains(class)
        });
        self.turn += 1;
    }

    /// Changes whenever a number may get another meaning.
    pub fn turn(&self) -> u32 {
        self.turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_keeps_its_meaning() {
        let mut n = Names::default();
        let a = n.zone("trust").unwrap();
        let b = n.zone("untrust").unwrap();
        assert_ne!(a, b);
        assert_eq!(n.zone("trust").unwrap(), a);
        assert_eq!(n.zone_name(b), "untrust");
        assert_eq!(n.application_name(AppId(0)), "");
        assert_ne!(n.application("x").unwrap(), AppId(0));
    }

    fn timeout(s: u64) -> TimeoutClass {
        crate::idle_timeout::class(crate::Ttl::Seconds(s as u32), crate::timeouts::TimeoutSource::Rule)
    }

    #[test]
    fn what_no_policy_and_no_session_uses_makes_room() {
        // Red when a node must restart because policies have changed often, or when a session shows another rule's name.
        let mut names = Names::default();
        let kept = (names.rule("kept").unwrap(), names.class(timeout(1)).unwrap());
        let mut sessions = UsedNumbers::default();
        sessions.note(NumberKind::Rule, kept.0.0);
        sessions.note(NumberKind::Class, kept.1.0.into());
        const TIMEOUTS: u64 = 10_000;
        for policy in 0..200_u64 {
            let mut alone = Names::default();
            for names in [&mut names, &mut alone] {
                for n in 0..TIMEOUTS {
                    names.class(timeout(2 + policy * TIMEOUTS + n)).unwrap();
                }
                for n in 0..10_000 {
                    names.rule(&format!("{policy}/{n}")).unwrap();
                }
                for n in 0..1_000 {
                    names.application(&format!("{policy}/{n}")).unwrap();
                }
            }
            if !names.have_room() {
                names.make_room(&alone, &sessions);
                assert!(names.have_room());
            }
            assert!(names.find_rule(&format!("{policy}/7")).is_some());
        }
        assert!(names.turn() > 10 && names.turn() < 100, "{}", names.turn());
        assert_eq!((names.rule_name(kept.0), names.classes()[usize::from(kept.1.0)]), ("kept", timeout(1)));
    }
}
