//! Interns the names of zones, rules and applications as small, process-wide IDs.
//!
//! Sessions store IDs, whereas records, logs and the CLI show names. An ID keeps its meaning across policy
//! revisions, so a session created under an older revision still identifies the rule that permitted it. When
//! IDs run low, [`Names::make_room`] frees those that neither the active policy nor any session uses.

use crate::timeouts::TimeoutClass;
use crate::used_numbers::{NumberKind, UsedNumbers};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// The ID of a zone name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(transparent)]
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
pub struct ZoneId(pub u16);

/// The ID of a rule, which is named `from/to/name`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(transparent)]
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
pub struct RuleId(pub u32);

/// The ID of an application name. 0 means that the flow has no application.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(transparent)]
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
pub struct AppId(pub u16);

/// The ID of a timeout class, which is a timeout together with the setting that it came from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
#[repr(transparent)]
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
pub struct ClassId(pub u16);

impl ClassId {
    /// Policies only use IDs below this value. Engines use the remaining IDs for timeouts received from
    /// peers.
    pub const END: u16 = 0xff80;
}

/// An interner that assigns an ID to each distinct value.
#[derive(Clone, Debug)]
struct Numbered<T> {
    /// Indexed by ID. A freed ID keeps its last value until it is reused.
    values: Vec<T>,
    index: BTreeMap<T, u32>,
    /// Freed IDs, oldest first.
    free: VecDeque<u32>,
}

impl<T> Default for Numbered<T> {
    fn default() -> Self {
        Numbered { values: Vec::new(), index: BTreeMap::new(), free: VecDeque::new() }
    }
}

impl<T: Ord + Clone> Numbered<T> {
    /// Returns the ID of `value`, assigning one below `end` if the value is new.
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

    /// Returns the number of IDs that are still available.
    fn room(&self, end: u32) -> usize {
        end as usize - self.values.len() + self.free.len()
    }

    fn holds(&self, value: &T) -> bool {
        self.index.contains_key(value)
    }

    /// Frees every ID for which `is_kept` returns false.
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

/// The process has run out of IDs for one kind of name.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "there are too many different zones, rules, applications or timeouts. Earlier policies also count \
     towards this limit while their sessions are open\n  help: close old sessions with `tidegate session \
     clear`, or apply a smaller policy first"
)]
pub struct NamesFull;

/// The IDs of all names and timeout classes that a policy or session in this process uses. Entries that are
/// no longer used remain until `make_room` frees them.
#[derive(Clone, Debug)]
pub struct Names {
    zones: Numbered<Arc<str>>,
    rules: Numbered<Arc<str>>,
    applications: Numbered<Arc<str>>,
    classes: Numbered<TimeoutClass>,
    /// The number of times that unused IDs were freed.
    turn: u32,
}

/// Exclusive upper bounds for each kind of ID. Peers reject higher IDs.
const ZONES_END: u32 = 0xffff;
const RULES_END: u32 = 1 << 20;
const APPLICATIONS_END: u32 = 0xffff;
const CLASSES_END: u32 = ClassId::END as u32;

/// The maximum number of IDs that one valid policy can need, by [`NumberKind`]. Each ID space fits two such
/// policies.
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
        // Application ID 0 means "none".
        let _ = names.applications.number(&Arc::from(""), 1);
        names
    }
}

impl Names {
    /// Returns the ID of a zone name, assigning one if necessary.
    pub fn zone(&mut self, name: &str) -> Result<ZoneId, NamesFull> {
        self.zones.number(&Arc::from(name), ZONES_END).map(|n| ZoneId(n as u16))
    }

    /// Returns the ID of a rule name, assigning one if necessary.
    pub fn rule(&mut self, name: &str) -> Result<RuleId, NamesFull> {
        self.rules.number(&Arc::from(name), RULES_END).map(RuleId)
    }

    /// Returns the ID of an application name, assigning one if necessary.
    pub fn application(&mut self, name: &str) -> Result<AppId, NamesFull> {
        self.applications.number(&Arc::from(name), APPLICATIONS_END).map(|n| AppId(n as u16))
    }

    /// Returns the ID of a timeout class, assigning one if necessary.
    pub fn class(&mut self, class: TimeoutClass) -> Result<ClassId, NamesFull> {
        self.classes.number(&class, CLASSES_END).map(|n| ClassId(n as u16))
    }

    /// Returns the ID of a zone name, if it currently has one.
    pub fn find_zone(&self, name: &str) -> Option<ZoneId> {
        self.zones.index.get(name).map(|n| ZoneId(*n as u16))
    }

    /// Returns the ID of a rule name, if it currently has one.
    pub fn find_rule(&self, name: &str) -> Option<RuleId> {
        self.rules.index.get(name).map(|n| RuleId(*n))
    }

    /// Returns the ID of an application name, if it currently has one.
    pub fn find_application(&self, name: &str) -> Option<AppId> {
        self.applications.index.get(name).map(|n| AppId(*n as u16))
    }

    /// Returns the name of a zone, or "?" for an ID that was never assigned.
    pub fn zone_name(&self, id: ZoneId) -> &str {
        self.zones.values.get(usize::from(id.0)).map_or("?", |n| n)
    }

    /// Returns the name of a rule, or "?" for an ID that was never assigned.
    pub fn rule_name(&self, id: RuleId) -> &str {
        self.rules.values.get(id.0 as usize).map_or("?", |n| n)
    }

    /// Returns the name of an application: "" for ID 0, or "?" for an ID that was never assigned.
    pub fn application_name(&self, id: AppId) -> &str {
        self.applications.values.get(usize::from(id.0)).map_or("?", |n| n)
    }

    /// Returns the interned name for a zone, rule or application ID. Timeout classes have no name.
    pub fn shared(&self, kind: NumberKind, number: u32) -> Option<&Arc<str>> {
        let names = match kind {
            NumberKind::Zone => &self.zones,
            NumberKind::Rule => &self.rules,
            NumberKind::Application => &self.applications,
            NumberKind::Class => return None,
        };
        names.values.get(number as usize)
    }

    /// Returns all timeout classes, indexed by ID. Engines keep a snapshot, which is replaced with each
    /// policy revision.
    pub fn classes(&self) -> &[TimeoutClass] {
        &self.classes.values
    }

    /// Returns the classes with timeout `never` whose IDs have not been freed.
    pub(crate) fn never_classes(&self) -> Vec<(ClassId, TimeoutClass)> {
        let never = self.classes.index.iter().filter(|(class, _)| class.timeout_ms.is_none());
        never.map(|(class, n)| (ClassId(*n as u16), *class)).collect()
    }

    /// Returns true if enough IDs are available for any further valid policy.
    pub fn have_room(&self) -> bool {
        let room = [
            self.zones.room(ZONES_END),
            self.rules.room(RULES_END),
            self.applications.room(APPLICATIONS_END),
            self.classes.room(CLASSES_END),
        ];
        room.iter().zip(POLICY_MAX).all(|(room, wanted)| *room >= wanted)
    }

    /// Frees the IDs that neither the active policy nor any session uses. `policy` must contain the names of
    /// the active policy and no others.
    pub fn make_room(&mut self, policy: &Names, sessions: &UsedNumbers) {
        let is_used = |kind, n| sessions.has(kind, n);
        self.zones.keep(|name, n| policy.zones.holds(name) || is_used(NumberKind::Zone, n));
        self.rules.keep(|name, n| policy.rules.holds(name) || is_used(NumberKind::Rule, n));
        self.applications
            .keep(|name, n| policy.applications.holds(name) || is_used(NumberKind::Application, n));
        // Keep the finite fallback class of each `never` class that sessions use, because such a session may
        // still be moved to the fallback.
        let never =
            self.never_classes().into_iter().filter(|(id, _)| is_used(NumberKind::Class, id.0.into()));
        let stand_ins: Vec<TimeoutClass> = never.map(|(_, class)| class.fallback()).collect();
        self.classes.keep(|class, n| {
            policy.classes.holds(class) || is_used(NumberKind::Class, n) || stand_ins.contains(class)
        });
        self.turn += 1;
    }

    /// Returns a generation counter that changes whenever IDs are freed and may thus be reused.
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
        // Fails if frequent policy changes exhaust the IDs and force a restart, or if a session ends up with
        // another rule's name.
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
