//! Maps the zone, rule and application IDs in a peer's stream to local IDs, by name.

use crate::replication::Doubt;
use crate::replication::message::{NAME_BYTES_MAX, NameKind};
use crate::replication::record::Head;
use std::sync::Arc;
use tidegate_dataplane::names::{AppId, Names, NamesFull, RuleId, ZoneId};
use tidegate_rules::used_numbers::NumberKind;

/// Interns names and assigns their local IDs.
///
/// An unknown name is added to the table, because a replicated session keeps its names regardless of the
/// local policy. The lookup methods return `None` if no more IDs are available.
pub trait NameTable {
    /// Returns the ID of a zone name, and true if the name was newly added.
    fn zone(&mut self, name: &str) -> Option<(ZoneId, bool)>;
    /// Returns the ID of a rule name, and true if the name was newly added.
    fn rule(&mut self, name: &str) -> Option<(RuleId, bool)>;
    /// Returns the ID of an application name, and true if the name was newly added.
    fn application(&mut self, name: &str) -> Option<(AppId, bool)>;
    /// Returns the table, including newly added names.
    fn known(&self) -> &Names;
}

/// Maximum number of names that one peer may add before the daemon resets its count. Without a limit, peers
/// could exhaust the IDs that are needed to load a policy.
pub const LEARNED_MAX: u32 = 16_384;

/// A [`NameTable`] that adds a peer's names directly to `names`, up to [`LEARNED_MAX`]. Tests use it; the
/// daemon has its own implementation.
#[derive(Debug)]
pub struct PeerNames<'a> {
    pub names: &'a mut Names,
    /// Number of names added so far, which counts against [`LEARNED_MAX`].
    pub learned: &'a mut u32,
}

impl PeerNames<'_> {
    fn find<T>(
        &mut self,
        known: Option<T>,
        add: impl FnOnce(&mut Names) -> Result<T, NamesFull>,
    ) -> Option<(T, bool)> {
        if let Some(id) = known {
            return Some((id, false));
        }
        if *self.learned >= LEARNED_MAX {
            return None;
        }
        let id = add(self.names).ok()?;
        *self.learned += 1;
        Some((id, true))
    }
}

impl NameTable for PeerNames<'_> {
    fn zone(&mut self, name: &str) -> Option<(ZoneId, bool)> {
        self.find(self.names.find_zone(name), |names| names.zone(name))
    }

    fn rule(&mut self, name: &str) -> Option<(RuleId, bool)> {
        self.find(self.names.find_rule(name), |names| names.rule(name))
    }

    fn application(&mut self, name: &str) -> Option<(AppId, bool)> {
        self.find(self.names.find_application(name), |names| names.application(name))
    }

    fn known(&self) -> &Names {
        self.names
    }
}

/// Exclusive upper bound for IDs on the wire, indexed by [`NameKind`]. It is the full ID range for zones and
/// applications, and more than any process uses for rules.
const NUMBERS_MAX: [u32; NameKind::ALL.len()] = [1 << 16, 1 << 20, 1 << 16];
/// Sentinel: the stream has not defined this ID.
const UNKNOWN: u32 = u32::MAX;
/// Sentinel: no local ID was available for the name.
const FULL: u32 = u32::MAX - 1;
/// Sentinel: the name is not valid in any policy.
const BAD: u32 = u32::MAX - 2;

/// Sentinel: local IDs may have been reassigned, so the name must be looked up again.
const STALE: u32 = u32::MAX - 3;

/// The local mapping for one of the sender's IDs.
#[derive(Clone, Debug)]
struct Meaning {
    /// The local ID, or one of the sentinels `UNKNOWN`, `FULL`, `BAD` and `STALE`.
    here: u32,
    /// The name, if it was interned locally. Used to refresh a stale mapping.
    name: Option<Arc<str>>,
}

/// Returns the sender's zone, rule and application IDs from the header of a session record.
pub(super) fn numbers(copy: &Head) -> [(NameKind, u32); 4] {
    let [from, to] = copy.zones.map(|zone| (NameKind::Zone, zone.get().into()));
    let application = (NameKind::Application, copy.application.get().into());
    [from, to, (NameKind::Rule, copy.rule.get()), application]
}

/// The mappings from the sender's IDs to local IDs, indexed by [`NameKind`] and then by the sender's ID.
#[derive(Debug, Default)]
pub(super) struct Dictionary {
    numbers: [Vec<Meaning>; NameKind::ALL.len()],
    /// The last seen generation of the local name table ([`Names::turn`]). It changes when IDs may have been
    /// reassigned.
    turn: u32,
    /// True once the generation has changed, so that mappings may be stale.
    has_turned: bool,
}

impl Dictionary {
    /// Records the name for one of the sender's IDs. Returns `Some(true)` if the name was added to the local
    /// table, and `None` if `kind` or `number` is out of range.
    pub(super) fn learn(
        &mut self,
        kind: u8,
        number: u32,
        text: &str,
        names: &mut dyn NameTable,
    ) -> Option<bool> {
        let kind = *NameKind::ALL.get(usize::from(kind))?;
        if number >= NUMBERS_MAX[kind as usize] {
            return None;
        }
        let (meaning, new) = Meaning::of(kind, text, names);
        let numbers = &mut self.numbers[kind as usize];
        if numbers.len() <= number as usize {
            numbers.resize(number as usize + 1, Meaning { here: UNKNOWN, name: None });
        }
        numbers[number as usize] = meaning;
        Some(new)
    }

    /// Marks the mappings as stale if local IDs may have been reassigned. Call this at the start of each
    /// batch. A stale mapping is refreshed at its next use.
    pub(super) fn follow(&mut self, names: &Names) {
        if std::mem::replace(&mut self.turn, names.turn()) != names.turn() {
            self.has_turned = true;
            let known = self.numbers.iter_mut().flatten().filter(|it| it.name.is_some());
            known.for_each(|it| it.here = STALE);
        }
    }

    /// Refreshes the stale mappings among `used`. Returns true if this added a name to the local table.
    pub(super) fn refresh(&mut self, used: &[(NameKind, u32)], names: &mut dyn NameTable) -> bool {
        let mut learned = false;
        let used = if self.has_turned { used } else { &[] };
        for (kind, number) in used {
            let meaning = self.numbers[*kind as usize].get_mut(*number as usize);
            let Some(meaning) = meaning.filter(|it| it.here == STALE) else { continue };
            let Some(name) = meaning.name.take() else { continue };
            let (now, new) = Meaning::of(*kind, &name, names);
            *meaning = Meaning { name: Some(name), ..now };
            learned |= new;
        }
        learned
    }

    pub(super) fn zone(&self, number: u16) -> Result<ZoneId, Doubt> {
        self.find(NameKind::Zone, u32::from(number)).map(|n| ZoneId(n as u16))
    }

    pub(super) fn rule(&self, number: u32) -> Result<RuleId, Doubt> {
        self.find(NameKind::Rule, number).map(RuleId)
    }

    pub(super) fn application(&self, number: u16) -> Result<AppId, Doubt> {
        self.find(NameKind::Application, u32::from(number)).map(|n| AppId(n as u16))
    }

    fn find(&self, kind: NameKind, number: u32) -> Result<u32, Doubt> {
        match self.numbers[kind as usize].get(number as usize).map_or(UNKNOWN, |it| it.here) {
            FULL => Err(Doubt::NamesFull),
            UNKNOWN | BAD | STALE => Err(Doubt::Name),
            here => Ok(here),
        }
    }
}

impl Meaning {
    /// Validates and interns a name. Returns its mapping, and true if the name was newly added.
    fn of(kind: NameKind, text: &str, names: &mut dyn NameTable) -> (Meaning, bool) {
        let without = |here| (Meaning { here, name: None }, false);
        if !is_plausible(kind, text) {
            return without(BAD);
        }
        let (found, kind) = match kind {
            NameKind::Zone => (names.zone(text).map(|(id, new)| (u32::from(id.0), new)), NumberKind::Zone),
            NameKind::Rule => (names.rule(text).map(|(id, new)| (id.0, new)), NumberKind::Rule),
            NameKind::Application => {
                (names.application(text).map(|(id, new)| (u32::from(id.0), new)), NumberKind::Application)
            }
        };
        let Some((here, new)) = found else { return without(FULL) };
        (Meaning { here, name: names.known().shared(kind, here).cloned() }, new)
    }
}

/// Returns true if the name could occur in a policy. An empty application name is valid and means "no
/// application".
fn is_plausible(kind: NameKind, text: &str) -> bool {
    (!text.is_empty() || kind == NameKind::Application)
        && text.len() <= NAME_BYTES_MAX
        && !text.chars().any(char::is_control)
}
