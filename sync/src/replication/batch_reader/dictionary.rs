//! Maps the zone, rule and application IDs in a peer's stream to local IDs, by name.

use crate::replication::RejectReason;
use crate::replication::message::{MAX_NAME_BYTES, PolicyObjectKind};
use crate::replication::record::WireSessionHeader;
use std::sync::Arc;
use tidegate_dataplane::names::{AppId, IdsExhausted, NameRegistry, RuleId, ZoneId};
use tidegate_rules::used_ids::PolicyObjectIdKind;

/// Interns names and assigns their local IDs.
///
/// An unknown name is added to the table, because a replicated session keeps its names regardless of the
/// local policy. The lookup methods return `None` if no more IDs are available.
pub trait NameTable {
    /// Returns the ID of a zone name, and true if the name was newly added.
    fn intern_zone(&mut self, name: &str) -> Option<(ZoneId, bool)>;
    /// Returns the ID of a rule name, and true if the name was newly added.
    fn intern_rule(&mut self, name: &str) -> Option<(RuleId, bool)>;
    /// Returns the ID of an application name, and true if the name was newly added.
    fn intern_application(&mut self, name: &str) -> Option<(AppId, bool)>;
    /// Returns the table, including newly added names.
    fn names(&self) -> &NameRegistry;
}

/// Maximum number of names that one peer may add before the daemon resets its count. Without a limit, peers
/// could exhaust the IDs that are needed to load a policy.
pub const MAX_LEARNED_NAMES_PER_PEER: u32 = 16_384;

/// A [`NameTable`] that adds a peer's names directly to `names`, up to [`MAX_LEARNED_NAMES_PER_PEER`]. The
/// daemon's links have their own implementation.
#[derive(Debug)]
pub struct PeerNameTable<'a> {
    pub names: &'a mut NameRegistry,
    /// Number of names added so far, which counts against [`MAX_LEARNED_NAMES_PER_PEER`].
    pub learned_name_count: &'a mut u32,
}

impl PeerNameTable<'_> {
    fn find_or_add_name_id<T>(
        &mut self,
        known: Option<T>,
        add: impl FnOnce(&mut NameRegistry) -> Result<T, IdsExhausted>,
    ) -> Option<(T, bool)> {
        if let Some(id) = known {
            return Some((id, false));
        }
        if *self.learned_name_count >= MAX_LEARNED_NAMES_PER_PEER {
            return None;
        }
        let id = add(self.names).ok()?;
        *self.learned_name_count += 1;
        Some((id, true))
    }
}

impl NameTable for PeerNameTable<'_> {
    fn intern_zone(&mut self, name: &str) -> Option<(ZoneId, bool)> {
        self.find_or_add_name_id(self.names.find_zone(name), |names| names.intern_zone(name))
    }

    fn intern_rule(&mut self, name: &str) -> Option<(RuleId, bool)> {
        self.find_or_add_name_id(self.names.find_rule(name), |names| names.intern_rule(name))
    }

    fn intern_application(&mut self, name: &str) -> Option<(AppId, bool)> {
        self.find_or_add_name_id(self.names.find_application(name), |names| names.intern_application(name))
    }

    fn names(&self) -> &NameRegistry {
        self.names
    }
}

/// Exclusive upper bound for IDs on the wire, indexed by [`PolicyObjectKind`]. It is the full ID range for zones and
/// applications, and more than any process uses for rules.
const WIRE_ID_LIMITS: [u32; PolicyObjectKind::ALL.len()] = [1 << 16, 1 << 20, 1 << 16];
/// Sentinel: the stream has not defined this ID.
const ID_UNDEFINED: u32 = u32::MAX;
/// Sentinel: no local ID was available for the name.
const NAME_TABLE_FULL_SENTINEL: u32 = u32::MAX - 1;
/// Sentinel: the name is not valid in any policy.
const ID_FOR_INVALID_NAME: u32 = u32::MAX - 2;

/// Sentinel: local IDs may have been reassigned, so the name must be looked up again.
const LOCAL_ID_NEEDS_LOOKUP: u32 = u32::MAX - 3;

/// The local mapping for one of the sender's IDs.
#[derive(Clone, Debug)]
struct NameMapping {
    /// The local ID, or one of the sentinels `ID_UNDEFINED`, `NAME_TABLE_FULL_SENTINEL`, `ID_FOR_INVALID_NAME` and
    /// `LOCAL_ID_NEEDS_LOOKUP`.
    local_id: u32,
    /// The name, if it was interned locally. Used to refresh a stale mapping.
    name: Option<Arc<str>>,
}

/// Returns the sender's zone, rule and application IDs from the header of a session record.
pub(super) fn zone_rule_and_application_ids(header: &WireSessionHeader) -> [(PolicyObjectKind, u32); 4] {
    let [from, to] = header.zone_name_indices.map(|zone| (PolicyObjectKind::Zone, zone.get().into()));
    let application = (PolicyObjectKind::Application, header.application_name_index.get().into());
    [from, to, (PolicyObjectKind::Rule, header.rule_name_index.get()), application]
}

/// The mappings from the sender's IDs to local IDs, indexed by [`PolicyObjectKind`] and then by the sender's ID.
#[derive(Debug, Default)]
pub(super) struct NameDictionary {
    mappings_by_kind: [Vec<NameMapping>; PolicyObjectKind::ALL.len()],
    /// The last seen generation of the local name table ([`NameRegistry::id_reuse_generation`]). It changes when IDs
    /// may have been reassigned.
    names_generation: u32,
    /// True once the generation has changed, so that mappings may be stale.
    may_have_stale_mappings: bool,
}

impl NameDictionary {
    /// Records the name for one of the sender's IDs. Returns `Some(true)` if the name was added to the local
    /// table, and `None` if `kind` or `wire_id` is out of range.
    pub(super) fn define_name(
        &mut self,
        kind: u8,
        wire_id: u32,
        text: &str,
        names: &mut dyn NameTable,
    ) -> Option<bool> {
        let kind = *PolicyObjectKind::ALL.get(usize::from(kind))?;
        if wire_id >= WIRE_ID_LIMITS[kind as usize] {
            return None;
        }
        let (mapping, is_new) = NameMapping::intern(kind, text, names);
        let mappings = &mut self.mappings_by_kind[kind as usize];
        if mappings.len() <= wire_id as usize {
            mappings.resize(wire_id as usize + 1, NameMapping { local_id: ID_UNDEFINED, name: None });
        }
        mappings[wire_id as usize] = mapping;
        Some(is_new)
    }

    /// Marks the mappings as stale if local IDs may have been reassigned. Call this at the start of each
    /// batch. A stale mapping is refreshed at its next use.
    pub(super) fn invalidate_mappings_on_id_reuse(&mut self, names: &NameRegistry) {
        if std::mem::replace(&mut self.names_generation, names.id_reuse_generation())
            != names.id_reuse_generation()
        {
            self.may_have_stale_mappings = true;
            let known = self.mappings_by_kind.iter_mut().flatten().filter(|it| it.name.is_some());
            known.for_each(|it| it.local_id = LOCAL_ID_NEEDS_LOOKUP);
        }
    }

    /// Refreshes the stale mappings among `used`. Returns true if this added a name to the local table.
    pub(super) fn refresh_stale_mappings(
        &mut self,
        used: &[(PolicyObjectKind, u32)],
        names: &mut dyn NameTable,
    ) -> bool {
        let mut added_names = false;
        let used = if self.may_have_stale_mappings { used } else { &[] };
        for (kind, wire_id) in used {
            let mapping = self.mappings_by_kind[*kind as usize].get_mut(*wire_id as usize);
            let Some(mapping) = mapping.filter(|it| it.local_id == LOCAL_ID_NEEDS_LOOKUP) else { continue };
            let Some(name) = mapping.name.take() else { continue };
            let (refreshed, is_new) = NameMapping::intern(*kind, &name, names);
            *mapping = NameMapping { name: Some(name), ..refreshed };
            added_names |= is_new;
        }
        added_names
    }

    pub(super) fn resolve_zone(&self, wire_id: u16) -> Result<ZoneId, RejectReason> {
        self.resolve(PolicyObjectKind::Zone, u32::from(wire_id)).map(|n| ZoneId(n as u16))
    }

    pub(super) fn resolve_rule(&self, wire_id: u32) -> Result<RuleId, RejectReason> {
        self.resolve(PolicyObjectKind::Rule, wire_id).map(RuleId)
    }

    pub(super) fn resolve_application(&self, wire_id: u16) -> Result<AppId, RejectReason> {
        self.resolve(PolicyObjectKind::Application, u32::from(wire_id)).map(|n| AppId(n as u16))
    }

    fn resolve(&self, kind: PolicyObjectKind, wire_id: u32) -> Result<u32, RejectReason> {
        match self.mappings_by_kind[kind as usize]
            .get(wire_id as usize)
            .map_or(ID_UNDEFINED, |it| it.local_id)
        {
            NAME_TABLE_FULL_SENTINEL => Err(RejectReason::NameTableFull),
            ID_UNDEFINED | ID_FOR_INVALID_NAME | LOCAL_ID_NEEDS_LOOKUP => Err(RejectReason::InvalidName),
            local_id => Ok(local_id),
        }
    }
}

impl NameMapping {
    /// Validates and interns a name. Returns its mapping, and true if the name was newly added.
    fn intern(kind: PolicyObjectKind, text: &str, names: &mut dyn NameTable) -> (NameMapping, bool) {
        let sentinel = |local_id| (NameMapping { local_id, name: None }, false);
        if !is_valid_name(kind, text) {
            return sentinel(ID_FOR_INVALID_NAME);
        }
        let (found, kind) = match kind {
            PolicyObjectKind::Zone => (
                names.intern_zone(text).map(|(id, is_new)| (u32::from(id.0), is_new)),
                PolicyObjectIdKind::Zone,
            ),
            PolicyObjectKind::Rule => {
                (names.intern_rule(text).map(|(id, is_new)| (id.0, is_new)), PolicyObjectIdKind::Rule)
            }
            PolicyObjectKind::Application => (
                names.intern_application(text).map(|(id, is_new)| (u32::from(id.0), is_new)),
                PolicyObjectIdKind::Application,
            ),
        };
        let Some((local_id, is_new)) = found else { return sentinel(NAME_TABLE_FULL_SENTINEL) };
        (NameMapping { local_id, name: names.names().interned_name(kind, local_id).cloned() }, is_new)
    }
}

/// Returns true if the name could occur in a policy. An empty application name is valid and means "no
/// application".
fn is_valid_name(kind: PolicyObjectKind, text: &str) -> bool {
    (!text.is_empty() || kind == PolicyObjectKind::Application)
        && text.len() <= MAX_NAME_BYTES
        && !text.chars().any(char::is_control)
}
